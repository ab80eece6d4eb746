//! Packetboat itself, measured in the same way as the rivals.

use std::process::Command;

use ::tests::packetboat::binary_path;
use ::tests::process::ChildProcess;

use super::rival::{
    RivalConfig, RivalEnvironment, RivalInputProtocol, RivalOutputProtocol, SingleProcessRival,
};
use crate::lines::QUEUE;

const PACKETBOAT_DEFAULTS: RivalConfig = RivalConfig {
    name: "Packetboat",
    package: None,
    program: binary_path,
    durability: "",
    input: RivalInputProtocol::Plaintext,
    output: RivalOutputProtocol::StompUpstream,
    lines: 4_000_000,
    paced_rate: 10_000,
    loses_backlog_on_exit: false,
    server: || SingleProcessRival::server("packetboat", |environment| command(environment, "graphite")),
};

pub(super) const RIVALS: [RivalConfig; 3] = [
    RivalConfig {
        name: "Packetboat, plaintext",
        durability: "Nothing is lost. The half-close is answered once all is synced (SQLite, WAL, synchronous=FULL), and a line is deleted on \
                     the receipt of the next hop only.",
        ..PACKETBOAT_DEFAULTS
    },
    RivalConfig {
        name: "Packetboat, 500 lines a message",
        durability: "Nothing is lost. A receipt means synced.",
        input: RivalInputProtocol::Stomp { lines_per_message: 500 },
        server: || SingleProcessRival::server("packetboat", |environment| command(environment, "stomp")),
        ..PACKETBOAT_DEFAULTS
    },
    RivalConfig {
        name: "Packetboat, 1 line a message",
        durability: "Nothing is lost. A receipt means synced.",
        input: RivalInputProtocol::Stomp { lines_per_message: 1 },
        lines: 1_000_000,
        server: || SingleProcessRival::server("packetboat", |environment| command(environment, "stomp")),
        ..PACKETBOAT_DEFAULTS
    },
];

fn command(environment: &RivalEnvironment, listener: &str) -> Command {
    let topology = environment.write_file("topology.yaml", &topology_yaml(environment, listener));
    let mut command = ChildProcess::command(binary_path());
    command.args(["agent", "edge", "-t"]).arg(topology);
    command
}

fn topology_yaml(environment: &RivalEnvironment, listener: &str) -> String {
    format!(
        "mesh: bench\nself_metrics: off\nqueue: {QUEUE}\n\
         brokers:\n  up:\n    urls: [\"stomp://{output}\"]\n\
         agents:\n  edge:\n    listen: {{ {listener}: \"{input}\", http: \"{http}\" }}\n    \
         spool: {{ dir: {folder} }}\n    forward: {{ to: up, max_rate: unlimited }}\n",
        output = environment.output.address(),
        input = environment.input.address(),
        http = environment.other.address(),
        folder = environment.data_dir().display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topology_of_packetboat_is_valid() {
        for listener in ["graphite", "stomp"] {
            let text = topology_yaml(&RivalEnvironment::new(), listener);
            topology::Topology::parse(&text).unwrap();
        }
    }
}
