//! One node of a deployment: its ports and, for an agent, its default topology entry.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use crate::deployment::AgentEntry;
use crate::packetboat::PacketboatProcess;
use crate::ports::TestPort;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);

/// Everything that a node of this name needs, except its process.
#[derive(Debug)]
pub struct NodeFixture {
    name: String,
    stomp: TestPort,
    graphite: TestPort,
    http: TestPort,
}

impl NodeFixture {
    /// Reserves the ports of a node with this name.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            stomp: TestPort::reserve(),
            graphite: TestPort::reserve(),
            http: TestPort::reserve(),
        }
    }

    /// The agent's STOMP address.
    pub fn stomp_address(&self) -> SocketAddr {
        self.stomp.address()
    }

    /// The agent's plaintext address.
    pub fn graphite_address(&self) -> SocketAddr {
        self.graphite.address()
    }

    /// The agent's HTTP address.
    pub fn http_address(&self) -> SocketAddr {
        self.http.address()
    }

    /// Its entry under `agents` in the topology. `settings` holds further keys, such as `forward: { to: eu }`.
    pub fn topology_entry(&self, scratch: &ScratchDir, settings: &[&str]) -> String {
        self.default_entry(scratch).to_yaml(settings)
    }

    /// An entry with all three listeners, and a spool directory named after the agent.
    pub(super) fn default_entry(&self, scratch: &ScratchDir) -> AgentEntry {
        AgentEntry::new(&self.name)
            .listen("stomp", self.stomp_address())
            .listen("graphite", self.graphite_address())
            .listen("http", self.http_address())
            .spool_dir(&scratch.path().join(&self.name))
    }

    /// Starts the agent, and waits until it is ready.
    pub fn start(&self, topology: &Path, scratch: &ScratchDir) -> PacketboatProcess {
        PacketboatProcess::start_agent(&self.name, topology, self.http.address(), scratch)
    }
}

/// Waits until the backlog of `link` is empty.
pub fn wait_for_empty_backlog(agent: &PacketboatProcess, link: &str) {
    poll_until(DRAIN_TIMEOUT, &format!("an empty backlog of {link}"), || {
        let backlog = agent.backlog(link);
        ok_if(backlog == 0, backlog)
    });
}
