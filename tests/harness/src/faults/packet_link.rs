//! A link between two hosts that is bad at the packet level. `benchmarks/scenarios/packet_link.py` relays the packets.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use super::network::VirtualHost;

use crate::manual::REPOSITORY_ROOT;

/// A point-to-point link. It starts without faults, and with a round trip of 100 ms.
#[derive(Debug)]
pub struct PacketLink {
    relay: Child,
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
}

impl PacketLink {
    /// The address of the far host on this link.
    pub const FAR_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);

    /// Connects two hosts. `seed` decides which packets are lost.
    ///
    /// # Panics
    /// If the hosts cannot have a tun device.
    pub fn between(near: &VirtualHost, far: &VirtualHost, seed: u64) -> Self {
        let mut relay = Command::new("python3")
            .arg(Path::new(REPOSITORY_ROOT).join("tests/benchmarks/scenarios/packet_link.py"))
            .args([near.namespace_path(), far.namespace_path()])
            .args(["0", &seed.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 is installed by tests/run");
        let commands = relay.stdin.take().expect("it is piped");
        let responses = BufReader::new(relay.stdout.take().expect("it is piped"));

        let mut link = Self { relay, commands, responses };
        link.set_conditions(&json!({}));
        link
    }

    /// Replaces all conditions. The keys are the fields of the script's `Conditions`, such as `loss` and `mtu`.
    pub fn set_conditions(&mut self, conditions: &Value) {
        self.run_command(&conditions.to_string());
    }

    /// Makes the link's firewall drop all further packets of the current connections.
    pub fn forget_connections(&mut self) {
        self.run_command("forget");
    }

    fn run_command(&mut self, command: &str) {
        // The relay reads one line at a time, so the line must arrive in one piece.
        self.commands
            .write_all(format!("{command}\n").as_bytes())
            .expect("the relay is running");

        let mut response = String::new();
        self.responses.read_line(&mut response).expect("it writes text");
        assert!(!response.is_empty(), "the relay has exited at `{command}`");
    }
}

impl Drop for PacketLink {
    fn drop(&mut self) {
        self.relay.kill().ok();
        self.relay.wait().ok();
    }
}
