//! Packetboat itself, measured in the same way as the rivals.

use std::process::Command;

use ::tests::packetboat::binary;
use ::tests::process::Process;

use super::rival::{Place, Program, Rival, WayIn, WayOut};
use crate::lines::QUEUE;

const OURS: Rival = Rival {
    name: "Packetboat",
    package: None,
    program: binary,
    durability: "",
    way_in: WayIn::Plaintext,
    way_out: WayOut::StompUpstream,
    lines: 4_000_000,
    paced_rate: 10_000,
    forgets: false,
    server: || Program::server("packetboat", |environment| command(environment, "graphite")),
};

pub(super) const RIVALS: [Rival; 3] = [
    Rival {
        name: "Packetboat, plaintext",
        durability: "Nothing is lost. The half-close is answered once all is synced (SQLite, WAL, synchronous=FULL), and a line is deleted on \
                     the receipt of the next hop only.",
        ..OURS
    },
    Rival {
        name: "Packetboat, 500 lines a message",
        durability: "Nothing is lost. A receipt means synced.",
        way_in: WayIn::Stomp { lines_per_message: 500 },
        server: || Program::server("packetboat", |environment| command(environment, "stomp")),
        ..OURS
    },
    Rival {
        name: "Packetboat, 1 line a message",
        durability: "Nothing is lost. A receipt means synced.",
        way_in: WayIn::Stomp { lines_per_message: 1 },
        lines: 1_000_000,
        server: || Program::server("packetboat", |environment| command(environment, "stomp")),
        ..OURS
    },
];

fn command(environment: &Place, listener: &str) -> Command {
    let topology = environment.write("topology.yaml", &topology(environment, listener));
    let mut command = Process::command(binary());
    command.args(["agent", "edge", "-t"]).arg(topology);
    command
}

fn topology(environment: &Place, listener: &str) -> String {
    format!(
        "mesh: bench\nself_metrics: off\nqueue: {QUEUE}\n\
         brokers:\n  up:\n    urls: [\"stomp://{output}\"]\n\
         agents:\n  edge:\n    listen: {{ {listener}: \"{input}\", http: \"{http}\" }}\n    \
         spool: {{ dir: {folder} }}\n    forward: {{ to: up }}\n",
        output = environment.output.address(),
        input = environment.input.address(),
        http = environment.other.address(),
        folder = environment.data().display(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topology_of_packetboat_is_valid() {
        for listener in ["graphite", "stomp"] {
            let text = topology(&Place::new(), listener);
            topology::Topology::parse(&text).unwrap();
        }
    }
}
