//! A standalone agent with a listener for each protocol and optional links.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::certificates::{Authority, Certificate};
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
    stomp: Port,
    graphite: Port,
    http: Port,
    https: Port,
    tls: Option<Tls>,
    scratch: Scratch,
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
        let own = mutual.then(|| ca.sign("client", &["DNS:client.test"], 30));
        let tls = Tls { ca: ca.pem(), own };
        Self::begin(scratch, "", "[]", Some(tls))
    }

    /// Starts it and waits until it is ready. `brokers` holds entries of that section in the topology.
    /// `forward` is the value of that key in the agent's entry.
    pub fn start(scratch: Scratch, brokers: &str, forward: &str) -> Self {
        Self::begin(scratch, brokers, forward, None)
    }

    fn begin(scratch: Scratch, brokers: &str, forward: &str, tls: Option<Tls>) -> Self {
        let [stomp, graphite, http, https] = std::array::from_fn(|_| Port::free());
        let brokers = if brokers.is_empty() { String::new() } else { format!("brokers:\n{brokers}") };
        let dir = scratch.path().display();
        let (listener, over_tls, files) = match &tls {
            None => ("stomp", String::new(), String::new()),
            Some(Tls { ca, own }) => {
                let client_ca =
                    own.as_ref().map_or_else(String::new, |_| format!(", client_ca: {}", ca.display()));
                (
                    "stomp+tls",
                    format!(", https: \"{}\"", https.address()),
                    format!("    tls: {{ cert: {dir}/edge.pem, key: {dir}/edge.key{client_ca} }}\n"),
                )
            }
        };
        let text = format!(
            "mesh: test\nself_metrics: off\nqueue: {QUEUE}\n{brokers}agents:\n  edge:\n    \
             listen: {{ {listener}: \"{}\", graphite: \"{}\", http: \"{}\"{over_tls} }}\n{files}    \
             spool: {{ dir: {dir}/spool }}\n    forward: {forward}\n",
            stomp.address(),
            graphite.address(),
            http.address(),
        );
        let topology = scratch.write("topology.yaml", &text);
        let agent = Packetboat::agent("edge", &topology, http.address(), &scratch);
        Self { agent, stomp, graphite, http, https, tls, scratch }
    }

    /// Its STOMP address.
    pub fn stomp(&self) -> SocketAddr {
        self.stomp.address()
    }

    /// Its HTTP address.
    pub fn http(&self) -> SocketAddr {
        self.http.address()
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
        self.graphite.address()
    }

    /// The spool directory.
    pub fn spool(&self) -> PathBuf {
        self.scratch.path().join("spool")
    }

    /// A directory for other test files.
    pub fn scratch(&self) -> &Scratch {
        &self.scratch
    }

    /// Waits until subscribers have received `delivered` lines in total, and `backlog` lines are queued for them.
    pub fn subscribers_had(&self, delivered: i64, backlog: i64) {
        until(DRAIN_LIMIT, "the counters of the subscribers", || {
            let counters = self.agent.link_status(SUBSCRIBERS);
            let is_so = (&counters["delivered"]["lines"], &counters["backlog"]["lines"])
                == (&delivered.into(), &backlog.into());
            when(is_so, counters)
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
