//! An agent that listens on every input and keeps all metrics, so that a test can read what it has stored.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::deployment::Deployment;
use crate::deployment::node::NodeFixture;
use crate::packetboat::{PacketboatProcess, run_packetboat};
use crate::ports::TestPort;
use crate::scratch::ScratchDir;

/// The running agent `edge`. Fields are dropped in order.
#[derive(Debug)]
pub struct AllInputsAgent {
    /// Its process.
    pub process: PacketboatProcess,
    post_port: TestPort,
    deployment: Deployment,
}

impl AllInputsAgent {
    /// Starts it in `scratch`. `settings` holds further keys of the agent.
    pub fn start(scratch: ScratchDir, settings: &[&str]) -> Self {
        let deployment = Deployment::with_scratch(scratch, &["edge"]);
        let post_port = TestPort::reserve();

        let entry = deployment
            .agent_entry("edge")
            .listen("post", post_port.address())
            .listen("unix", deployment.path("edge.sock").display());
        let topology = deployment
            .topology()
            .setting("queues: [billing, /queue/größe]")
            .custom_agent(&entry, settings)
            .write();

        let process = deployment.start_agent("edge", &topology);
        Self { process, post_port, deployment }
    }

    /// Its ports for STOMP, Graphite and HTTP.
    pub fn ports(&self) -> &NodeFixture {
        self.deployment.node("edge")
    }

    /// The directory for the topology, the log and, by default, the spool.
    pub fn scratch(&self) -> &ScratchDir {
        self.deployment.scratch()
    }

    /// Its address for HTTP POST.
    pub fn post_address(&self) -> SocketAddr {
        self.post_port.address()
    }

    /// Its Unix socket.
    pub fn unix_socket_path(&self) -> PathBuf {
        self.deployment.path("edge.sock")
    }

    /// The lines in its spool.
    pub fn stored_lines(&self) -> String {
        self.run_spool_command("export")
    }

    /// Its dead letters, as an operator sees them.
    pub fn dead_letters(&self) -> String {
        self.run_spool_command("dead-letters")
    }

    /// The problems in its status.
    pub fn problems_text(&self) -> String {
        self.process.status()["problems"].to_string()
    }

    fn run_spool_command(&self, subcommand: &str) -> String {
        let output =
            run_packetboat(&["spool", subcommand, "--dir", self.deployment.path("edge").to_str().unwrap()]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}
