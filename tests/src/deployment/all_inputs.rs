//! An agent that listens on every input and keeps all metrics, so that a test can read what it has stored.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::deployment::node::MeshAgentFixture;
use crate::packetboat::{Packetboat, command};
use crate::ports::Port;
use crate::scratch::Scratch;

/// The running agent `edge`. Fields are dropped in order.
#[derive(Debug)]
pub struct OpenAgent {
    /// Its process.
    pub process: Packetboat,
    /// Its ports for STOMP, Graphite and HTTP.
    pub ports: MeshAgentFixture,
    post: Port,
    /// Its temporary directory.
    pub scratch: Scratch,
}

impl OpenAgent {
    /// Starts it in `scratch`. `rest` holds further keys of the agent.
    pub fn start(scratch: Scratch, rest: &[&str]) -> Self {
        let (ports, post) = (MeshAgentFixture::new("edge"), Port::free());
        let more =
            format!("listen: {{ post: \"{}\", unix: {}/edge.sock,", post.address(), scratch.path().display());
        let entry = ports.entry(&scratch, rest).replace("listen: {", &more);
        let text =
            format!("mesh: test\nself_metrics: off\nqueues: [billing, /queue/größe]\nagents:\n{entry}");
        let process = ports.start(&scratch.write("topology.yaml", &text), &scratch);
        Self { process, ports, post, scratch }
    }

    /// Its address for HTTP POST.
    pub fn post(&self) -> SocketAddr {
        self.post.address()
    }

    /// Its Unix socket.
    pub fn unix(&self) -> PathBuf {
        self.scratch.path().join("edge.sock")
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
        let output =
            command(&["spool", subcommand, "--dir", &format!("{}/edge", self.scratch.path().display())]);
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}
