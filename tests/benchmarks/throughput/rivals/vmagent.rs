//! VictoriaMetrics vmagent from Debian testing, installed by `tests/tools/programs testing`.

use std::path::PathBuf;
use std::process::Command;

use ::tests::process::ChildProcess;
use ::tests::programs::debian_testing_path;

use super::rival::{
    RivalConfig, RivalEnvironment, RivalInputProtocol, RivalOutputProtocol, SingleProcessRival,
};

pub(super) const RIVAL: RivalConfig = RivalConfig {
    name: "vmagent",
    package: Some("victoria-metrics"),
    program,
    durability: "`kill -9` loses a second or more. It keeps blocks in memory first, and syncs the file of its queue once a second. \
                 Lines leave as samples of Prometheus' remote write, in no order.",
    input: RivalInputProtocol::Plaintext,
    output: RivalOutputProtocol::RemoteWrite,
    lines: 4_000_000,
    paced_rate: 10_000,
    loses_backlog_on_exit: false,
    server: || SingleProcessRival::server("vmagent", command),
};

fn program() -> PathBuf {
    debian_testing_path("usr/bin/vmagent")
}

fn command(environment: &RivalEnvironment) -> Command {
    let mut command = ChildProcess::command(program());
    command
        .arg(format!("-graphiteListenAddr={}", environment.input.address()))
        .arg(format!("-httpListenAddr={}", environment.other.address()))
        .arg(format!("-remoteWrite.url=http://{}/api/v1/write", environment.output.address()))
        .arg(format!("-remoteWrite.tmpDataPath={}", environment.data_dir().display()))
        // The sink does not support the VictoriaMetrics protocol.
        .arg("-remoteWrite.forcePromProto")
        .arg("-loggerLevel=ERROR");
    command
}
