//! The mesh, as the other crates see it. Only `check` creates one, so it is always valid.
//!
//! Names are resolved: a [`Link`] carries the addresses of the node it leads to. No other code looks them up.

mod label_template;
mod lookup;
mod name_template;
mod paths;
mod pattern;
mod roster;
mod view;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use label_template::LabelPart;
pub use label_template::{LabelTemplate, Series};
pub use lookup::NoSuchNode;
pub(crate) use name_template::NamePart;
pub use name_template::{NameTemplate, write_path, write_word};
pub use paths::Paths;
pub use pattern::{Pattern, PatternError, takes_metrics_of};
pub use roster::{ListedBroker, Member, Roster};
pub use view::MeshView;

/// A whole mesh: every node of one topology file.
#[derive(Debug, Clone, PartialEq)]
pub struct Mesh {
    /// The name that travels in headers and metrics.
    pub name: String,
    /// The default destination, such as `/queue/graphite`.
    pub queue: String,
    /// All queues that agents accept metrics for. Never empty; the first one is `queue`.
    pub queues: Vec<Queue>,
    /// Whether each agent sends its own figures as metrics, over its links.
    pub self_metrics: bool,
    /// In the order of the file.
    pub brokers: Vec<Broker>,
    /// In the order of the file.
    pub agents: Vec<Agent>,
    /// In the order of the file.
    pub consumers: Vec<Consumer>,
}

/// A queue of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Queue {
    /// The destination, such as `/queue/graphite`.
    pub name: String,
    /// Maximum size of each backlog of this queue, in stored bytes.
    pub max_size_bytes: Option<u64>,
    /// How the queue acts at that limit.
    pub when_full: WhenFull,
}

/// A STOMP server that is not a Packetboat agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Broker {
    /// The key under `brokers`.
    pub name: String,
    /// How to connect and log in.
    pub stomp: StompUpstream,
    /// RabbitMQ's management API. `None`: the length of its queues is not known.
    pub management: Option<Management>,
}

/// How to ask RabbitMQ's management API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Management {
    /// The addresses, without `/api`. The first one that answers counts. Never empty.
    pub urls: Vec<HttpUrl>,
    /// A user with the tag `monitoring`.
    pub login: String,
    /// A file whose first line is the passcode; read for each question.
    pub passcode_file: PathBuf,
    /// How to connect to https://.
    pub tls: TlsClient,
}

/// How to connect to a STOMP upstream, and which headers to send there.
#[derive(Debug, Clone, PartialEq)]
pub struct StompUpstream {
    /// In failover order, never empty.
    pub endpoints: Vec<Endpoint>,
    /// The `host` header of CONNECT.
    pub vhost: String,
    /// `None`: CONNECT carries no login.
    pub login: Option<String>,
    /// A file whose first line is the passcode; read at each connect.
    pub passcode_file: Option<PathBuf>,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Extra headers for each SUBSCRIBE.
    pub subscribe_headers: Vec<(String, String)>,
    /// `None`: the connection is not encrypted.
    pub tls: Option<TlsClient>,
    /// Whether to return to the first endpoint as soon as it accepts sessions again.
    pub prefer_first: bool,
    /// Whether the endpoints are Packetboat agents.
    pub is_agent: bool,
}

/// The TLS settings of a client. The files are read at each connect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsClient {
    /// PEM file of the CAs to trust. `None`: the CAs of the system.
    pub ca: Option<PathBuf>,
    /// The client certificate. `None`: the client shows none.
    pub identity: Option<TlsIdentity>,
}

/// A certificate and its key, as PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsIdentity {
    /// The certificate chain, the leaf first.
    pub cert: PathBuf,
    /// The private key of the leaf.
    pub key: PathBuf,
}

/// The TLS settings for the listeners of a node. The files are read again when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsServer {
    /// The certificate that the node shows.
    pub identity: TlsIdentity,
    /// PEM file of the CAs to trust for client certificates. `None`: clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// A host and a port. The host is resolved at each connect, never in this crate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Endpoint {
    /// A DNS name, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// One store-and-forward agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Agent {
    /// The key under `agents`. It is the origin of all batches that the agent numbers.
    pub name: String,
    /// The region, for information only.
    pub region: Option<String>,
    /// The name or address by which other nodes reach it.
    pub host: Option<String>,
    /// The addresses that it listens on.
    pub listen: Listen,
    /// The certificate for its TLS listeners.
    pub tls: Option<TlsServer>,
    /// The CAs that it trusts, and the certificate that it shows, when it asks other nodes for their state.
    pub client_tls: TlsClient,
    /// Limits on its clients.
    pub limits: Limits,
    /// The STOMP users and their rights. Empty: every client may do everything.
    pub users: Vec<User>,
    /// The settings of its spool.
    pub spool: SpoolSettings,
    /// Its links to the next nodes, in the order of the file. Empty: it keeps its metrics.
    pub forward: Vec<Link>,
    /// Its links that fetch metrics from other nodes, in the order of the file.
    pub collect: Vec<Collect>,
    /// The programs that it asks for their metrics, in the order of the file.
    pub poll: Vec<Poll>,
    /// Whether clients may subscribe to its queues.
    pub serve: bool,
}

/// A program that an agent asks for its metrics, again and again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poll {
    /// The time between two questions.
    pub every: Duration,
    /// The program.
    pub target: PollTarget,
}

/// A program that tells its metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PollTarget {
    /// A munin-node.
    Munin {
        /// Its address.
        node: Endpoint,
        /// The names of its metrics.
        name: NameTemplate,
        /// Whether its counters become rates per second.
        rate: bool,
    },
    /// An exporter for Prometheus.
    Prometheus(Exporter),
}

/// An exporter for Prometheus.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exporter {
    /// The page with its metrics.
    pub url: HttpUrl,
    /// Its name: host and port. If other exporters share them, the path belongs to the name.
    pub instance: String,
    /// The names of its metrics. `None`: labels become tags.
    pub name: Option<NameTemplate>,
    /// How to connect to https://.
    pub tls: TlsClient,
    /// The user for Basic authentication.
    pub login: Option<String>,
    /// The file with the passcode. Without a login, it holds a bearer token.
    pub passcode_file: Option<PathBuf>,
}

impl PollTarget {
    /// Its host and port.
    pub fn endpoint(&self) -> &Endpoint {
        match self {
            Self::Munin { node, .. } => node,
            Self::Prometheus(Exporter { url, .. }) => &url.endpoint,
        }
    }

    /// The word that operators use for such a program.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Munin { .. } => "munin-node",
            Self::Prometheus(_) => "exporter",
        }
    }
}

/// Its address, which no other program of the agent has.
impl fmt::Display for PollTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Munin { node, .. } => node.fmt(f),
            Self::Prometheus(Exporter { url, .. }) => url.fmt(f),
        }
    }
}

/// The address of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpUrl {
    /// Whether it begins with https://.
    pub is_tls: bool,
    /// Host and port.
    pub endpoint: Endpoint,
    /// The path, with a query if there is one.
    pub path: String,
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}{}", if self.is_tls { "https" } else { "http" }, self.endpoint, self.path)
    }
}

/// Limits on the clients of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of connections to one listener, for all clients together.
    pub connections: usize,
    /// Maximum number of connections per client address or local user. `None`: a quarter of `connections`, but no
    /// limit for loopback.
    pub connections_per_client: Option<usize>,
    /// Maximum number of lines per second and client. The agent reads more slowly from a client that
    /// sends more.
    pub lines_per_second: Option<u32>,
}

/// How fast a link or a consumer may send, and in which order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pacing {
    /// Whether fresh metrics go ahead of the backlog. Otherwise all go in strict order.
    pub fresh_first: bool,
    /// Maximum number of lines per second.
    pub max_rate: Option<u32>,
}

impl Pacing {
    /// The same rate in strict order.
    pub(crate) fn strict(self) -> Self {
        Self { fresh_first: false, ..self }
    }
}

/// A node that dials an agent over a declared link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// The origins whose batches it may send: itself, and all agents whose metrics pass through it. Empty if
    /// it only subscribes.
    pub origins: Vec<String>,
}

/// An agent that sends metrics to another agent, with no broker in between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Neighbour {
    /// Its name.
    pub name: String,
    /// Whether its own figures come here every minute. They may go elsewhere if it has a choice: a failover
    /// list, a `match`, or several nodes that drain it.
    pub reports: bool,
}

/// A link over which an agent fetches metrics from another agent or a broker.
#[derive(Debug, Clone, PartialEq)]
pub struct Collect {
    /// The `to` label of its metrics: unique among the links of the agent.
    pub name: String,
    /// The name of the agent or broker that it fetches from.
    pub from: String,
    /// How to connect and log in.
    pub upstream: StompUpstream,
    /// The queue to fetch. The metrics go into the queue of the same name here.
    pub queue: String,
    /// How fast it may fetch, and in which order.
    pub pacing: Pacing,
}

/// A user of the STOMP listeners of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The key under `users`.
    pub login: String,
    /// The hash that its passcode must match.
    pub passcode: Option<PasscodeHash>,
    /// A name in the client certificate that logs the user in without a passcode.
    pub certificate: Option<String>,
    /// The queues that it may SEND to.
    pub send: Vec<String>,
    /// The allowed prefixes of its metric names. Empty: every name is allowed.
    pub prefixes: Vec<String>,
    /// The queues that it may SUBSCRIBE to.
    pub subscribe: Vec<String>,
    /// The node of the mesh that logs in as this user. The agent accepts `packetboat-*` headers from it.
    pub node: Option<String>,
}

/// Upper bounds on the cost of checking a passcode: KiB of memory, passes and lanes. An agent checks two
/// passcodes at a time, and a check at these bounds takes about a second. Other tools could not check a hash
/// with more lanes.
pub const PASSCODE_COSTS_MAX: [u32; 3] = [64 * 1024, 10, 16];

/// A hashed passcode. Its `Debug` does not show the hash.
#[derive(Clone, PartialEq, Eq)]
pub enum PasscodeHash {
    /// A PHC string of argon2.
    Text(String),
    /// A file whose first line is a PHC string. It is read again when it changes.
    File(PathBuf),
}

impl fmt::Debug for PasscodeHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PasscodeHash::Text(_) => f.write_str("Text(..)"),
            PasscodeHash::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// The longest path that fits into the address of a Unix socket, in bytes.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// The listeners of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listen {
    /// STOMP.
    pub stomp: Option<SocketAddr>,
    /// STOMP over TLS.
    pub stomp_tls: Option<SocketAddr>,
    /// Graphite plaintext, TCP and UDP on the same port.
    pub graphite: Option<SocketAddr>,
    /// Graphite plaintext over TLS.
    pub graphite_tls: Option<SocketAddr>,
    /// Metric lines by HTTP POST.
    pub post: Option<SocketAddr>,
    /// The same over TLS.
    pub post_tls: Option<SocketAddr>,
    /// Graphite plaintext on a Unix socket.
    pub unix: Option<PathBuf>,
    /// `/metrics`, `/status.json`, `/healthz`, `/readyz`.
    pub http: Option<SocketAddr>,
    /// The same over TLS.
    pub https: Option<SocketAddr>,
}

/// The default limit of a spool, in bytes. The limit is lower if half of the free disk space is less than
/// this.
pub const SPOOL_BYTES_DEFAULT: u64 = 4 << 30;

/// The durable queue of one agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpoolSettings {
    /// The directory of the spool. Only one process may own it at a time.
    pub dir: PathBuf,
    /// Limit on pages in use plus WAL, in bytes. `None`: see [`SPOOL_BYTES_DEFAULT`].
    pub max_size_bytes: Option<u64>,
    /// How the spool acts at the limit.
    pub when_full: WhenFull,
    /// With a backlog, the spool seals an open batch after this time at the latest.
    pub commit_interval: Duration,
}

/// How a spool, queue or link acts at its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenFull {
    /// Accept nothing more until there is room.
    Refuse,
    /// Drop the oldest unleased batch, and count it.
    DropOldest,
}

/// A link from an agent to the next node.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// The `to` label of its metrics, and the name of its backlog. Unique within the agent.
    pub name: String,
    /// The names of the nodes it leads to, in failover order. Empty for a Graphite.
    pub to: Vec<String>,
    /// The far end.
    pub upstream: Upstream,
    /// Metric name patterns. Empty: the link takes the metrics that no other link's `match` takes.
    pub patterns: Vec<Pattern>,
    /// The queues that it carries, each over a connection of its own. Never empty. All links that carry every queue share
    /// one list.
    pub queues: Arc<[LinkQueue]>,
    /// The encoding of message bodies.
    pub encoding: Encoding,
    /// The link's own limit, in bytes. It is at most the limit of the spool.
    pub max_size_bytes: Option<u64>,
    /// How the link acts at its own limit. Without such a limit, this is the setting of the spool.
    pub when_full: WhenFull,
    /// How fast it may send, and in which order.
    pub pacing: Pacing,
    /// Batches that were accepted longer ago are dropped. `None`: no batch is too old.
    pub max_age: Option<Duration>,
    /// How long to keep batches that the next node has confirmed. `None`: they are deleted at once.
    pub hold: Option<Hold>,
}

/// How long a link keeps confirmed batches, to send them again on request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hold {
    /// The time since the next node confirmed them.
    pub time: Duration,
    /// Their limit in stored bytes. `None`: only that of the spool.
    pub max_size_bytes: Option<u64>,
}

/// A queue on a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkQueue {
    /// Its name in this agent.
    pub queue: String,
    /// Its name at the far end.
    pub destination: String,
}

/// The far end of a link.
#[derive(Debug, Clone, PartialEq)]
pub enum Upstream {
    /// A broker or another agent.
    Stomp(StompUpstream),
    /// A database, without a broker in between.
    Database(Database),
}

/// A database that keeps metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Database {
    /// A Graphite.
    Graphite(GraphiteUpstream),
    /// A Prometheus, or another database that takes its remote write.
    Prometheus(PrometheusUpstream),
}

impl Database {
    /// Its addresses. Never empty.
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Self::Graphite(graphite) => &graphite.endpoints,
            Self::Prometheus(prometheus) => std::slice::from_ref(&prometheus.url.endpoint),
        }
    }

    /// The name of its kind.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Graphite(_) => "Graphite",
            Self::Prometheus(_) => "Prometheus",
        }
    }
}

/// Where and how to send by Prometheus remote write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrometheusUpstream {
    /// The address that takes the samples.
    pub url: HttpUrl,
    /// `None`: the passcode, if there is one, is a bearer token.
    pub login: Option<String>,
    /// A file whose first line is the passcode; read at each connect.
    pub passcode_file: Option<PathBuf>,
    /// How to connect to https://.
    pub tls: TlsClient,
    /// Extra headers for each request.
    pub headers: Vec<(String, String)>,
    /// The first that fits makes labels of a name. A name that fits none stays as it is.
    pub labels: Vec<LabelTemplate>,
}

impl PrometheusUpstream {
    /// Remote write to `url` without any settings.
    pub(crate) fn plain(url: HttpUrl) -> Self {
        let (tls, headers, labels) = Default::default();
        Self { url, login: None, passcode_file: None, tls, headers, labels }
    }
}

/// A Graphite and the pool of connections to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphiteUpstream {
    /// Interchangeable addresses, such as two carbon-clickhouse of one ClickHouse. Never empty.
    pub endpoints: Vec<Endpoint>,
    /// The number of connections to keep open.
    pub connections: usize,
    /// The signal that counts as Graphite's receipt.
    pub confirm: GraphiteConfirm,
}

/// The signal that counts as Graphite's receipt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GraphiteConfirm {
    /// Graphite answers our half-close with a FIN: its process has read every byte.
    HalfClose,
    /// The receiver's kernel has every byte (`SIOCOUTQ` is zero).
    Kernel,
}

/// The encoding of message bodies on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Newline-joined lines without a final LF, for any consumer.
    Plain,
    /// The zstd frames as they are stored. Only Packetboat can read them.
    Zstd,
}

/// A process that drains a queue of a broker or agent into a database.
#[derive(Debug, Clone, PartialEq)]
pub struct Consumer {
    /// The key under `consumers`.
    pub name: String,
    /// The name or address of the machine that it runs on.
    pub host: Option<String>,
    /// The name of the node it drains.
    pub from: String,
    /// How to connect to the broker or agent that `from` names.
    pub broker: StompUpstream,
    /// The queue it drains.
    pub queue: String,
    /// The database that it writes to.
    pub database: Database,
    /// How fast it may write, and in which order.
    pub pacing: Pacing,
    /// The listener for `/metrics`, `/status.json`, `/healthz` and `/readyz`.
    pub http: Option<SocketAddr>,
    /// The same over TLS.
    pub https: Option<SocketAddr>,
    /// The certificate for its `https` listener.
    pub tls: Option<TlsServer>,
    /// The CAs that it trusts, and the certificate that it shows, when it asks other nodes for their state.
    pub client_tls: TlsClient,
}
