//! carbon-c-relay, as Debian packages it.

use std::process::Command;

use ::tests::process::Process;

use super::rival::{Place, Program, Rival, WayIn, WayOut, installed};

/// The size of its queue in lines. The benchmark sends fewer.
const QUEUE: &str = "8000000";

pub(super) const RIVAL: Rival = Rival {
    name: "carbon-c-relay",
    package: Some("carbon-c-relay"),
    program: || installed("carbon-c-relay"),
    durability: "Everything is lost. Nothing is on disk: its queue is in memory (8 M lines here; 25,000 unless told otherwise), and is lost with \
                 the process.",
    way_in: WayIn::Plaintext,
    way_out: WayOut::Plaintext,
    lines: 2_000_000,
    paced_rate: 10_000,
    forgets: true,
    server: || Program::server("carbon-c-relay", command),
};

fn command(environment: &Place) -> Command {
    let configuration = format!(
        "listen type linemode {} proto tcp;\ncluster up forward {};\nmatch * send to up stop;\n",
        environment.input.address(),
        environment.output.address(),
    );
    let configuration = environment.write("relay.conf", &configuration);

    let mut command = Process::command(installed("carbon-c-relay"));
    // `-s` turns its own statistics off. `-E` keeps idle connections open.
    command.arg("-f").arg(configuration).args(["-s", "-E", "-w", "2", "-b", "2500", "-q", QUEUE]);
    command
}
