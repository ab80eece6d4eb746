//! A single-agent fixture: ports, a directory, and a counting Graphite sink as the next hop. The fixture outlives the
//! process, so a test can kill and restart the agent.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::deployment::running_agent::QUEUE;
use crate::mocks::graphite::Sink;
use crate::packetboat::Packetboat;
use crate::ports::Port;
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
    /// The directory for the topology, the log and, by default, the spool.
    pub scratch: Scratch,
    stomp: Port,
    graphite: Port,
    http: Port,
}

impl AgentFixture {
    /// Reserves the ports and starts the sink. `name` becomes part of the directory name.
    pub fn new(name: &str) -> Self {
        let [stomp, graphite, http] = std::array::from_fn(|_| Port::free());
        Self { sink: Sink::alone(), scratch: Scratch::new(name), stomp, graphite, http }
    }

    /// The agent's STOMP address.
    pub fn stomp(&self) -> SocketAddr {
        self.stomp.address()
    }

    /// The agent's plaintext address, for TCP and UDP.
    pub fn graphite(&self) -> SocketAddr {
        self.graphite.address()
    }

    /// The agent's HTTP address.
    pub fn http(&self) -> SocketAddr {
        self.http.address()
    }

    /// The default spool directory.
    pub fn spool(&self) -> PathBuf {
        self.scratch.path().join("spool")
    }

    /// Writes a topology with this `spool`, such as `dir: /somewhere, max_size: 16MiB`, and the link to the
    /// sink.
    pub fn topology(&self, spool: &str) -> PathBuf {
        self.topology_with(spool, &format!("name: {LINK}, to: \"graphite://{}\"", self.sink.address()))
    }

    /// Writes a topology with this `spool` and this `forward`.
    pub fn topology_with(&self, spool: &str, forward: &str) -> PathBuf {
        let text = format!(
            "mesh: test\nself_metrics: off\nqueue: {QUEUE}\nagents:\n  edge:\n    listen: {{ stomp: \"{}\", graphite: \"{}\", http: \"{}\" }}\n    \
             spool: {{ {spool} }}\n    forward: {{ {forward} }}\n",
            self.stomp(),
            self.graphite(),
            self.http(),
        );
        self.scratch.write("topology.yaml", &text)
    }

    /// Starts the agent and waits until it is ready.
    pub fn agent(&self, topology: &Path) -> Packetboat {
        Packetboat::agent("edge", topology, self.http(), &self.scratch)
    }

    /// Starts the agent without waiting for it. A `wrapper` works as in [`Packetboat::start`].
    pub fn start(&self, topology: &Path, wrapper: &[&str]) -> Packetboat {
        Packetboat::start(&["agent", "edge"], topology, self.http(), &self.scratch, wrapper)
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
pub fn assert_says(said: &str, parts: &[&str]) {
    for part in parts {
        assert!(said.contains(part), "no `{part}` in: {said}");
    }
}
