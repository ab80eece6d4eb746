//! A single-agent fixture: ports, a directory, and a counting Graphite sink as the next hop. The fixture outlives the
//! process, so a test can kill and restart the agent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::deployment::Deployment;
use crate::deployment::running_agent::QUEUE;
use crate::mocks::graphite::MockGraphite;
use crate::packetboat::PacketboatProcess;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

/// The name of the agent's only link, which forwards to the sink.
pub const LINK: &str = "sink";

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Everything that an agent called `edge` needs, except its process.
#[derive(Debug)]
pub struct AgentFixture {
    /// The counting Graphite sink. Use its proxy to inject link failures.
    pub sink: MockGraphite,
    deployment: Deployment,
}

impl AgentFixture {
    /// Reserves the ports and starts the sink. `name` becomes part of the directory name.
    pub fn new(name: &str) -> Self {
        Self {
            sink: MockGraphite::standalone(),
            deployment: Deployment::new(name, &["edge"]),
        }
    }

    /// The directory for the topology, the log and, by default, the spool.
    pub fn scratch(&self) -> &ScratchDir {
        self.deployment.scratch()
    }

    /// The agent's STOMP address.
    pub fn stomp_address(&self) -> SocketAddr {
        self.deployment.node("edge").stomp_address()
    }

    /// The agent's plaintext address, for TCP and UDP.
    pub fn graphite_address(&self) -> SocketAddr {
        self.deployment.node("edge").graphite_address()
    }

    /// The agent's HTTP address.
    pub fn http_address(&self) -> SocketAddr {
        self.deployment.node("edge").http_address()
    }

    /// The default spool directory.
    pub fn spool_dir(&self) -> PathBuf {
        self.deployment.path("spool")
    }

    /// Writes a topology with this `spool`, such as `dir: /somewhere, max_size: 16MiB`, and the link to the
    /// sink.
    pub fn write_topology(&self, spool: &str) -> PathBuf {
        self.write_topology_with_link(
            spool,
            &format!("name: {LINK}, to: \"graphite://{}\"", self.sink.address()),
        )
    }

    /// Writes a topology with this `spool` and this `forward`.
    pub fn write_topology_with_link(&self, spool: &str, forward: &str) -> PathBuf {
        let entry = self.deployment.agent_entry("edge").spool(spool);
        let forward = format!("forward: {{ {forward} }}");
        self.deployment
            .topology()
            .queue(QUEUE)
            .custom_agent(&entry, &[&forward])
            .write()
    }

    /// Starts the agent and waits until it is ready.
    pub fn start_agent(&self, topology: &Path) -> PacketboatProcess {
        self.deployment.start_agent("edge", topology)
    }

    /// Starts the agent without waiting for it. A `wrapper` works as in [`PacketboatProcess::spawn`].
    pub fn spawn_agent(&self, topology: &Path, wrapper: &[&str]) -> PacketboatProcess {
        self.deployment.spawn_agent("edge", topology, wrapper)
    }

    /// Waits until the agent's backlog is empty.
    pub fn wait_for_empty_backlog(&self, agent: &PacketboatProcess) {
        poll_until(DRAIN_TIMEOUT, "an empty backlog", || {
            let backlog = agent.backlog(LINK);
            ok_if(backlog == 0, backlog)
        });
    }
}

/// Starts the agent, asserts that it exits with the `expected` code, and returns its log.
#[track_caller]
pub fn expect_startup_failure(fixture: &AgentFixture, topology: &Path, expected: i32) -> String {
    let mut agent = fixture.spawn_agent(topology, &[]);
    let status = agent.wait_for_exit(EXIT_TIMEOUT);
    assert_eq!(status.code(), Some(expected), "{}", agent.log());
    agent.log()
}

/// Asserts that the output contains all `parts`.
#[track_caller]
pub fn assert_contains_all(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "no `{part}` in: {output}");
    }
}
