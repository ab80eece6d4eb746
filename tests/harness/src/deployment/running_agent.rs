//! A standalone agent with a listener for each protocol and optional links.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::certificates::{CertificateAuthority, IssuedCertificate};
use crate::deployment::{AgentEntry, Deployment};
use crate::packetboat::PacketboatProcess;
use crate::ports::TestPort;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

/// The default STOMP queue, which legacy producers hard-code.
pub const QUEUE: &str = "/queue/graphite";

/// The name of the subscriber backlog in `/status.json`, for an agent that keeps its metrics for subscribers.
pub const SUBSCRIBER_LINK: &str = "subscribers:/queue/graphite";

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent named `edge`. Fields are dropped in order, so the process exits before its ports and directory are
/// released.
#[derive(Debug)]
pub struct RunningAgent {
    /// The process.
    pub agent: PacketboatProcess,
    https: TestPort,
    tls: Option<ClientTlsPaths>,
    deployment: Deployment,
}

/// The files that clients need if the agent accepts STOMP only over TLS.
#[derive(Debug)]
pub struct ClientTlsPaths {
    /// The certificate of the authority that signed the agent's certificate.
    pub ca: PathBuf,
    /// The client certificate, if the agent requires mTLS.
    pub client_certificate: Option<IssuedCertificate>,
}

impl RunningAgent {
    /// Starts it with one link, called `graphite`, to the Graphite at this address.
    pub fn forwarding_to_graphite(address: SocketAddr) -> Self {
        let forward = format!("{{ name: graphite, to: \"graphite://{address}\" }}");
        Self::start(ScratchDir::new("edge"), "", &forward)
    }

    /// Starts it without a link. It keeps its metrics for subscribers.
    pub fn for_subscribers() -> Self {
        Self::start(ScratchDir::new("edge"), "", "[]")
    }

    /// Like [`RunningAgent::for_subscribers`], but over TLS. With `mutual`, the agent requires client certificates.
    pub fn for_tls_subscribers(mutual: bool) -> Self {
        let scratch = ScratchDir::new("edge");
        let ca = CertificateAuthority::new(scratch.path(), "ca");
        ca.issue("edge", &["IP:127.0.0.1"], 30);
        let client_certificate = if mutual {
            Some(ca.issue("client", &["DNS:client.test"], 30))
        } else {
            None
        };

        let tls = ClientTlsPaths { ca: ca.cert_path(), client_certificate };
        Self::start_with_optional_tls(scratch, "", "[]", Some(tls))
    }

    /// Starts it and waits until it is ready. `brokers` holds entries of that section in the topology.
    /// `forward` is the value of that key in the agent's entry.
    pub fn start(scratch: ScratchDir, brokers: &str, forward: &str) -> Self {
        Self::start_with_optional_tls(scratch, brokers, forward, None)
    }

    fn start_with_optional_tls(
        scratch: ScratchDir,
        brokers: &str,
        forward: &str,
        tls: Option<ClientTlsPaths>,
    ) -> Self {
        let deployment = Deployment::with_scratch(scratch, &["edge"]);
        let node = deployment.node("edge");
        let https = TestPort::reserve();

        let stomp_protocol = if tls.is_some() { "stomp+tls" } else { "stomp" };
        let mut entry = AgentEntry::new("edge")
            .listen(stomp_protocol, node.stomp_address())
            .listen("graphite", node.graphite_address())
            .listen("http", node.http_address())
            .spool_dir(&deployment.path("spool"));
        let forward = format!("forward: {forward}");

        let mut topology = deployment.topology().queue(QUEUE).custom_brokers(brokers);
        if let Some(tls) = &tls {
            let dir = deployment.scratch().path().display();
            let mut files = format!("cert: {dir}/edge.pem, key: {dir}/edge.key");
            if tls.client_certificate.is_some() {
                files += &format!(", client_ca: {}", tls.ca.display());
            }

            entry = entry.listen("https", https.address());
            topology = topology.custom_agent(&entry, &[&format!("tls: {{ {files} }}"), &forward]);
        } else {
            topology = topology.custom_agent(&entry, &[&forward]);
        }

        let agent = deployment.start_agent("edge", &topology.write());
        Self { agent, https, tls, deployment }
    }

    /// Its STOMP address.
    pub fn stomp_address(&self) -> SocketAddr {
        self.deployment.node("edge").stomp_address()
    }

    /// Its HTTP address.
    pub fn http_address(&self) -> SocketAddr {
        self.deployment.node("edge").http_address()
    }

    /// Its HTTPS address, if it accepts STOMP over TLS.
    pub fn https_address(&self) -> SocketAddr {
        self.https.address()
    }

    /// The files that its clients need, if it accepts STOMP over TLS.
    pub fn tls(&self) -> Option<&ClientTlsPaths> {
        self.tls.as_ref()
    }

    /// Its plaintext address.
    pub fn graphite_address(&self) -> SocketAddr {
        self.deployment.node("edge").graphite_address()
    }

    /// The spool directory.
    pub fn spool_dir(&self) -> PathBuf {
        self.deployment.path("spool")
    }

    /// A directory for other test files.
    pub fn scratch(&self) -> &ScratchDir {
        self.deployment.scratch()
    }

    /// Waits until subscribers have received `delivered` lines in total, and `backlog` lines are queued for them.
    pub fn wait_for_subscriber_counts(&self, delivered: i64, backlog: i64) {
        poll_until(DRAIN_TIMEOUT, "the counters of the subscribers", || {
            let counters = self.agent.link_status(SUBSCRIBER_LINK);
            let is_expected =
                counters["delivered"]["lines"] == delivered && counters["backlog"]["lines"] == backlog;
            ok_if(is_expected, counters)
        });
    }

    /// Waits until no link has a backlog.
    pub fn wait_for_empty_backlog(&self) {
        poll_until(DRAIN_TIMEOUT, "an empty backlog", || {
            let backlog = self.agent.metrics().sum("packetboat_backlog_metrics");
            ok_if(backlog == Some(0.0), format!("{backlog:?}"))
        });
    }
}
