//! VictoriaMetrics vmagent from Debian testing, installed by `tests/tools/programs testing`.

use std::path::PathBuf;
use std::process::Command;

use ::tests::process::Process;
use ::tests::programs::of_testing;

use super::rival::{Place, Program, Rival, WayIn, WayOut};

pub(super) const RIVAL: Rival = Rival {
    name: "vmagent",
    package: Some("victoria-metrics"),
    program,
    durability: "`kill -9` loses a second or more. It keeps blocks in memory first, and syncs the file of its queue once a second. \
                 Lines leave as samples of Prometheus' remote write, in no order.",
    way_in: WayIn::Plaintext,
    way_out: WayOut::RemoteWrite,
    lines: 4_000_000,
    paced_rate: 10_000,
    forgets: false,
    server: || Program::server("vmagent", command),
};

fn program() -> PathBuf {
    of_testing("usr/bin/vmagent")
}

fn command(environment: &Place) -> Command {
    let mut command = Process::command(program());
    command
        .arg(format!("-graphiteListenAddr={}", environment.input.address()))
        .arg(format!("-httpListenAddr={}", environment.other.address()))
        .arg(format!("-remoteWrite.url=http://{}/api/v1/write", environment.output.address()))
        .arg(format!("-remoteWrite.tmpDataPath={}", environment.data().display()))
        // The sink does not support the VictoriaMetrics protocol.
        .arg("-remoteWrite.forcePromProto")
        .arg("-loggerLevel=ERROR");
    command
}
