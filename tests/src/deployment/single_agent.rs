//! A single-agent fixture: ports, a directory, and a counting Graphite sink as the next hop. The fixture outlives the
//! process, so a test can kill and restart the agent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::deployment::Deployment;
use crate::deployment::running_agent::QUEUE;
use crate::mocks::graphite::Sink;
use crate::packetboat::Packetboat;
use crate::scratch::Scratch;
use crate::wait::{until, when};

/// The name of the agent's only link, which forwards to the sink.
pub const LINK: &str = "sink";

const EXIT_LIMIT: Duration = Duration::from_secs(30);
const DRAIN_LIMIT: Duration = Duration::from_secs(120);

/// Everything that an agent called `edge` needs, except its process.
#[derive(Debug)]
pub struct AgentFixture {
    /// The counting Graphite sink. Use its proxy to inject link failures.
    pub sink: Sink,
    deployment: Deployment,
}

impl AgentFixture {
    /// Reserves the ports and starts the sink. `name` becomes part of the directory name.
    pub fn new(name: &str) -> Self {
        Self { sink: Sink::alone(), deployment: Deployment::new(name, &["edge"]) }
    }

    /// The directory for the topology, the log and, by default, the spool.
    pub fn scratch(&self) -> &Scratch {
        self.deployment.scratch()
    }

    /// The agent's STOMP address.
    pub fn stomp(&self) -> SocketAddr {
        self.deployment.node("edge").stomp()
    }

    /// The agent's plaintext address, for TCP and UDP.
    pub fn graphite(&self) -> SocketAddr {
        self.deployment.node("edge").graphite()
    }

    /// The agent's HTTP address.
    pub fn http(&self) -> SocketAddr {
        self.deployment.node("edge").http()
    }

    /// The default spool directory.
    pub fn spool(&self) -> PathBuf {
        self.deployment.path("spool")
    }

    /// Writes a topology with this `spool`, such as `dir: /somewhere, max_size: 16MiB`, and the link to the
    /// sink.
    pub fn topology(&self, spool: &str) -> PathBuf {
        self.topology_with(spool, &format!("name: {LINK}, to: \"graphite://{}\"", self.sink.address()))
    }

    /// Writes a topology with this `spool` and this `forward`.
    pub fn topology_with(&self, spool: &str, forward: &str) -> PathBuf {
        let entry = self.deployment.agent_entry("edge").spool(spool);
        let forward = format!("forward: {{ {forward} }}");
        self.deployment.topology().queue(QUEUE).custom_agent(&entry, &[&forward]).write()
    }

    /// Starts the agent and waits until it is ready.
    pub fn agent(&self, topology: &Path) -> Packetboat {
        self.deployment.start_agent("edge", topology)
    }

    /// Starts the agent without waiting for it. A `wrapper` works as in [`Packetboat::start`].
    pub fn start(&self, topology: &Path, wrapper: &[&str]) -> Packetboat {
        Packetboat::start(&["agent", "edge"], topology, self.http(), self.deployment.scratch(), wrapper)
    }

    /// Waits until the agent's backlog is empty.
    pub fn drained(&self, agent: &Packetboat) {
        until(DRAIN_LIMIT, "an empty backlog", || {
            let backlog = agent.backlog(LINK);
            when(backlog == 0, backlog)
        });
    }
}

/// Starts the agent, asserts that it exits with the `expected` code, and returns its log.
#[track_caller]
pub fn refusal(fixture: &AgentFixture, topology: &Path, expected: i32) -> String {
    let mut agent = fixture.start(topology, &[]);
    let status = agent.wait(EXIT_LIMIT);
    assert_eq!(status.code(), Some(expected), "{}", agent.log());
    agent.log()
}

/// Asserts that the output contains all `parts`.
#[track_caller]
pub fn assert_says(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "no `{part}` in: {output}");
    }
}
