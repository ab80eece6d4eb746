//! An agent that listens on every input and keeps all metrics, so that a test can read what it has stored.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::deployment::Deployment;
use crate::deployment::node::NodeFixture;
use crate::packetboat::{Packetboat, command};
use crate::ports::Port;
use crate::scratch::Scratch;

/// The running agent `edge`. Fields are dropped in order.
#[derive(Debug)]
pub struct OpenAgent {
    /// Its process.
    pub process: Packetboat,
    post: Port,
    deployment: Deployment,
}

impl OpenAgent {
    /// Starts it in `scratch`. `settings` holds further keys of the agent.
    pub fn start(scratch: Scratch, settings: &[&str]) -> Self {
        let deployment = Deployment::with_scratch(scratch, &["edge"]);
        let post = Port::free();

        let entry = deployment
            .agent_entry("edge")
            .listen("post", post.address())
            .listen("unix", deployment.path("edge.sock").display());
        let topology = deployment
            .topology()
            .setting("queues: [billing, /queue/größe]")
            .custom_agent(&entry, settings)
            .write();

        let process = deployment.start_agent("edge", &topology);
        Self { process, post, deployment }
    }

    /// Its ports for STOMP, Graphite and HTTP.
    pub fn ports(&self) -> &NodeFixture {
        self.deployment.node("edge")
    }

    /// The directory for the topology, the log and, by default, the spool.
    pub fn scratch(&self) -> &Scratch {
        self.deployment.scratch()
    }

    /// Its address for HTTP POST.
    pub fn post(&self) -> SocketAddr {
        self.post.address()
    }

    /// Its Unix socket.
    pub fn unix(&self) -> PathBuf {
        self.deployment.path("edge.sock")
    }

    /// The lines in its spool.
    pub fn stored(&self) -> String {
        self.spool("export")
    }

    /// Its dead letters, as an operator sees them.
    pub fn dead_letters(&self) -> String {
        self.spool("dead-letters")
    }

    /// The problems in its status.
    pub fn problems(&self) -> String {
        self.process.status()["problems"].to_string()
    }

    fn spool(&self, subcommand: &str) -> String {
        let output = command(&["spool", subcommand, "--dir", self.deployment.path("edge").to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}
