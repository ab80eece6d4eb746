//! One node of a deployment: its ports and, for an agent, its default topology entry.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::deployment::AgentEntry;
use crate::packetboat::Packetboat;
use crate::ports::Port;
use crate::scratch::Scratch;
use crate::wait::{until, when};

const DRAIN_LIMIT: Duration = Duration::from_secs(180);

/// Everything that a node of this name needs, except its process.
#[derive(Debug)]
pub struct NodeFixture {
    name: String,
    stomp: Port,
    graphite: Port,
    http: Port,
}

impl NodeFixture {
    /// Reserves the ports of a node with this name.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), stomp: Port::free(), graphite: Port::free(), http: Port::free() }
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

    /// Its entry under `agents` in the topology. `settings` holds further keys, such as `forward: { to: eu }`.
    pub fn entry(&self, scratch: &Scratch, settings: &[&str]) -> String {
        self.default_entry(scratch).to_yaml(settings)
    }

    /// An entry with all three listeners, and a spool directory named after the agent.
    pub(super) fn default_entry(&self, scratch: &Scratch) -> AgentEntry {
        AgentEntry::new(&self.name)
            .listen("stomp", self.stomp())
            .listen("graphite", self.graphite())
            .listen("http", self.http())
            .spool_dir(&scratch.path().join(&self.name))
    }

    /// Starts the agent, and waits until it is ready.
    pub fn start(&self, topology: &Path, scratch: &Scratch) -> Packetboat {
        Packetboat::agent(&self.name, topology, self.http.address(), scratch)
    }
}

/// Waits until the backlog of `link` is empty.
pub fn drained(agent: &Packetboat, link: &str) {
    until(DRAIN_LIMIT, &format!("an empty backlog of {link}"), || {
        let backlog = agent.backlog(link);
        when(backlog == 0, backlog)
    });
}
