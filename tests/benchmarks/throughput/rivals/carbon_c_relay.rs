//! carbon-c-relay, as Debian packages it.

use std::process::Command;

use ::tests::process::ChildProcess;

use super::rival::{
    RivalConfig, RivalEnvironment, RivalInputProtocol, RivalOutputProtocol, SingleProcessRival, find_program,
};

/// The size of its queue in lines. The benchmark sends fewer.
const QUEUE_LINES: &str = "8000000";

pub(super) const RIVAL: RivalConfig = RivalConfig {
    name: "carbon-c-relay",
    package: Some("carbon-c-relay"),
    program: || find_program("carbon-c-relay"),
    durability: "Everything is lost. Nothing is on disk: its queue is in memory (8 M lines here; 25,000 unless told otherwise), and is lost with \
                 the process.",
    input: RivalInputProtocol::Plaintext,
    output: RivalOutputProtocol::Plaintext,
    lines: 2_000_000,
    paced_rate: 10_000,
    loses_backlog_on_exit: true,
    server: || SingleProcessRival::server("carbon-c-relay", command),
};

fn command(environment: &RivalEnvironment) -> Command {
    let configuration = format!(
        "listen type linemode {} proto tcp;\ncluster up forward {};\nmatch * send to up stop;\n",
        environment.input.address(),
        environment.output.address(),
    );
    let configuration = environment.write_file("relay.conf", &configuration);

    let mut command = ChildProcess::command(find_program("carbon-c-relay"));
    // `-s` turns its own statistics off. `-E` keeps idle connections open.
    command
        .arg("-f")
        .arg(configuration)
        .args(["-s", "-E", "-w", "2", "-b", "2500", "-q", QUEUE_LINES]);
    command
}
