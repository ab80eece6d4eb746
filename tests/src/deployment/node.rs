//! A fixture for one agent in a multi-agent mesh: its ports, its spool and its entry in the shared topology.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::packetboat::Packetboat;
use crate::ports::Port;
use crate::scratch::Scratch;
use crate::wait::{until, when};

const DRAIN_LIMIT: Duration = Duration::from_secs(180);

/// Everything that an agent of this name needs, except its process.
#[derive(Debug)]
pub struct MeshAgentFixture {
    name: &'static str,
    stomp: Port,
    graphite: Port,
    http: Port,
}

impl MeshAgentFixture {
    /// Reserves the ports of an agent with this name.
    pub fn new(name: &'static str) -> Self {
        let [stomp, graphite, http] = std::array::from_fn(|_| Port::free());
        Self { name, stomp, graphite, http }
    }

    /// The agent's STOMP address.
    pub fn stomp(&self) -> SocketAddr {
        self.stomp.address()
    }

    /// The agent's plaintext address.
    pub fn graphite(&self) -> SocketAddr {
        self.graphite.address()
    }

    /// The agent's HTTP address.
    pub fn http(&self) -> SocketAddr {
        self.http.address()
    }

    /// Its entry under `agents` in the topology. `rest` holds further keys, such as `forward: { to: eu }`.
    pub fn entry(&self, scratch: &Scratch, rest: &[&str]) -> String {
        let mut entry = format!(
            "  {}:\n    listen: {{ stomp: \"{}\", graphite: \"{}\", http: \"{}\" }}\n    spool: {{ dir: {} }}\n",
            self.name,
            self.stomp(),
            self.graphite(),
            self.http.address(),
            scratch.path().join(self.name).display(),
        );
        for line in rest {
            entry += &format!("    {line}\n");
        }
        entry
    }

    /// Starts the agent, and waits until it is ready.
    pub fn start(&self, topology: &Path, scratch: &Scratch) -> Packetboat {
        Packetboat::agent(self.name, topology, self.http.address(), scratch)
    }
}

/// Waits until the backlog of `link` is empty.
pub fn drained(agent: &Packetboat, link: &str) {
    until(DRAIN_LIMIT, &format!("an empty backlog of {link}"), || {
        let backlog = agent.backlog(link);
        when(backlog == 0, backlog)
    });
}
