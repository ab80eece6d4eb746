//! A standalone agent with a listener for each protocol and optional links.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::certificates::{Authority, Certificate};
use crate::deployment::{AgentEntry, Deployment};
use crate::packetboat::Packetboat;
use crate::ports::Port;
use crate::scratch::Scratch;
use crate::wait::{until, when};

/// The default STOMP queue, which legacy producers hard-code.
pub const QUEUE: &str = "/queue/graphite";

/// The name of the subscriber backlog in `/status.json`, for an agent that keeps its metrics for subscribers.
pub const SUBSCRIBERS: &str = "subscribers:/queue/graphite";

const DRAIN_LIMIT: Duration = Duration::from_secs(60);

/// An agent named `edge`. Fields are dropped in order, so the process exits before its ports and directory are
/// released.
#[derive(Debug)]
pub struct Edge {
    /// The process.
    pub agent: Packetboat,
    https: Port,
    tls: Option<Tls>,
    deployment: Deployment,
}

/// The files that clients need if the agent accepts STOMP only over TLS.
#[derive(Debug)]
pub struct Tls {
    /// The certificate of the authority that signed the agent's certificate.
    pub ca: PathBuf,
    /// The client certificate, if the agent requires mTLS.
    pub own: Option<Certificate>,
}

impl Edge {
    /// Starts it with one link, called `graphite`, to the Graphite at this address.
    pub fn before_graphite(address: SocketAddr) -> Self {
        let forward = format!("{{ name: graphite, to: \"graphite://{address}\" }}");
        Self::start(Scratch::new("edge"), "", &forward)
    }

    /// Starts it without a link. It keeps its metrics for subscribers.
    pub fn keeping() -> Self {
        Self::start(Scratch::new("edge"), "", "[]")
    }

    /// Like [`Edge::keeping`], but over TLS. With `mutual`, the agent requires client certificates.
    pub fn keeping_over_tls(mutual: bool) -> Self {
        let scratch = Scratch::new("edge");
        let ca = Authority::new(scratch.path(), "ca");
        ca.sign("edge", &["IP:127.0.0.1"], 30);
        let client_certificate =
            if mutual { Some(ca.sign("client", &["DNS:client.test"], 30)) } else { None };

        let tls = Tls { ca: ca.pem(), own: client_certificate };
        Self::begin(scratch, "", "[]", Some(tls))
    }

    /// Starts it and waits until it is ready. `brokers` holds entries of that section in the topology.
    /// `forward` is the value of that key in the agent's entry.
    pub fn start(scratch: Scratch, brokers: &str, forward: &str) -> Self {
        Self::begin(scratch, brokers, forward, None)
    }

    fn begin(scratch: Scratch, brokers: &str, forward: &str, tls: Option<Tls>) -> Self {
        let deployment = Deployment::with_scratch(scratch, &["edge"]);
        let node = deployment.node("edge");
        let https = Port::free();

        let stomp_protocol = if tls.is_some() { "stomp+tls" } else { "stomp" };
        let mut entry = AgentEntry::new("edge")
            .listen(stomp_protocol, node.stomp())
            .listen("graphite", node.graphite())
            .listen("http", node.http())
            .spool_dir(&deployment.path("spool"));
        let forward = format!("forward: {forward}");

        let mut topology = deployment.topology().queue(QUEUE).custom_brokers(brokers);
        if let Some(tls) = &tls {
            let dir = deployment.scratch().path().display();
            let mut files = format!("cert: {dir}/edge.pem, key: {dir}/edge.key");
            if tls.own.is_some() {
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
    pub fn stomp(&self) -> SocketAddr {
        self.deployment.node("edge").stomp()
    }

    /// Its HTTP address.
    pub fn http(&self) -> SocketAddr {
        self.deployment.node("edge").http()
    }

    /// Its HTTPS address, if it accepts STOMP over TLS.
    pub fn https(&self) -> SocketAddr {
        self.https.address()
    }

    /// The files that its clients need, if it accepts STOMP over TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Its plaintext address.
    pub fn graphite(&self) -> SocketAddr {
        self.deployment.node("edge").graphite()
    }

    /// The spool directory.
    pub fn spool(&self) -> PathBuf {
        self.deployment.path("spool")
    }

    /// A directory for other test files.
    pub fn scratch(&self) -> &Scratch {
        self.deployment.scratch()
    }

    /// Waits until subscribers have received `delivered` lines in total, and `backlog` lines are queued for them.
    pub fn subscribers_had(&self, delivered: i64, backlog: i64) {
        until(DRAIN_LIMIT, "the counters of the subscribers", || {
            let counters = self.agent.link_status(SUBSCRIBERS);
            let is_expected =
                counters["delivered"]["lines"] == delivered && counters["backlog"]["lines"] == backlog;
            when(is_expected, counters)
        });
    }

    /// Waits until no link has a backlog.
    pub fn drained(&self) {
        until(DRAIN_LIMIT, "an empty backlog", || {
            let backlog = self.agent.metrics().sum("packetboat_backlog_metrics");
            when(backlog == Some(0.0), format!("{backlog:?}"))
        });
    }
}
