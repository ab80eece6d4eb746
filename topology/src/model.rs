//! The mesh, as the other crates see it. Only `check` creates one, so it is always valid.
//!
//! Names are resolved: a [`Link`] carries the addresses of the node it leads to. No other code looks them up.

mod expression;
mod feeds;
mod label_template;
mod link_filter;
mod listen;
mod lookup;
mod machine;
mod name_template;
mod new_name;
mod node;
mod paths;
mod pattern;
mod pattern_list;
mod ring;
mod roster;
mod routes;
mod rule;
mod shard_link;
mod upstream;
mod view;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use feeds::Feeds;
pub use feeds::{Feed, backlog_name};
pub(crate) use label_template::LabelPart;
pub use label_template::{LabelTemplate, Series};
pub use link_filter::{LinkFilter, takes_metrics_of};
pub use listen::*;
pub use lookup::NoSuchNode;
pub(crate) use machine::{ListenerIndex, Machine, is_loopback};
pub(crate) use name_template::NamePart;
pub use name_template::{LABELS, LABELS_AS_WRITTEN, NameTemplate, OtlpNames, write_path, write_word};
pub use new_name::NewName;
pub use node::{Entry, Node};
pub use paths::Paths;
pub use pattern::{Pattern, PatternError};
pub use pattern_list::PatternList;
pub(crate) use ring::Relay;
pub use ring::{Ring, RingHash, RingPlace, Shard, Shards};
pub use roster::{ListedBroker, ListedDatabase, Member, Roster};
pub(crate) use routes::untagged;
pub use routes::{QueueLink, Routes, StoredName};
pub use rule::{Action, Rule, Ruling, apply_rules, try_rules};
pub use shard_link::{ShardLink, heirs_of_shards};
pub use upstream::*;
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

/// One store-and-forward agent.
#[derive(Debug, Clone, Default, PartialEq)]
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
    /// How it names the metrics of OpenTelemetry.
    pub otlp_names: OtlpNames,
    /// Whether clients may subscribe to its queues.
    pub serve: bool,
    /// The rules for all metrics that come in, in order.
    pub rules: Vec<Rule>,
    /// Whether the file has it under `consumers`. A consumer with a ring needs a spool, so it is an agent that collects.
    pub is_consumer: bool,
}

impl Agent {
    /// Its systemd unit.
    pub fn unit(&self) -> String {
        format!("packetboat{}@{}", if self.is_consumer { "-consumer" } else { "" }, self.name)
    }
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
    /// The value of the label `job`. With it, its series also get stale markers.
    pub job: Option<String>,
    /// The names of its metrics. `None`: labels become tags.
    pub name: Option<NameTemplate>,
    /// How to connect to https://.
    pub tls: TlsClient,
    /// The user for Basic authentication.
    pub login: Option<String>,
    /// The file with the passcode. Without a login, it has a bearer token.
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
    /// Maximum number of series per client. The agent refuses the new series of a client that has so many.
    pub series_per_client: Option<u32>,
}

/// How fast a link or a consumer may send, and in which order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pacing {
    /// Whether fresh metrics go ahead of the backlog. Otherwise all go in strict order.
    pub fresh_first: bool,
    /// Whether the file says so. Otherwise it follows from the database at the end of the way.
    pub is_order_given: bool,
    /// Maximum number of lines per second.
    pub max_rate: Option<u32>,
}

impl Pacing {
    /// Whether only the metrics of each site keep their order, so that one site does not wait for the backlog of another.
    pub fn is_by_site(self) -> bool {
        !self.fresh_first && !self.is_order_given
    }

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
    /// list, a `match`, or several nodes that fetch from it.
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

/// The default limit of a spool, in bytes. The limit is lower if half of the free disk space is less than
/// this.
pub const SPOOL_BYTES_DEFAULT: u64 = 4 << 30;

/// The durable queue of one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpoolSettings {
    /// The directory of the spool. Only one process may own it at a time.
    pub dir: PathBuf,
    /// Limit on pages in use plus WAL, in bytes. `None`: see [`SPOOL_BYTES_DEFAULT`].
    pub max_size_bytes: Option<u64>,
    /// How the spool acts at the limit.
    pub when_full: WhenFull,
    /// The longest time that lines wait for others to share their commit. `None`: the agent chooses.
    pub commit_interval: Option<Duration>,
}

/// How a spool, queue or link acts at its limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WhenFull {
    /// Accept nothing more until there is room.
    #[default]
    Refuse,
    /// Drop the oldest unleased batch, and count it.
    DropOldest,
}

/// A link from an agent to the next node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Link {
    /// The `to` label of its metrics, and the name of its backlog. Unique within the agent.
    pub name: String,
    /// The names of the nodes it leads to, in failover order. Empty for a Graphite.
    pub to: Vec<String>,
    /// The far end.
    pub upstream: Upstream,
    /// The metrics that it takes.
    pub takes: LinkFilter,
    /// Its store, if it is one of the links that a `ring` stands for. It takes only the names that the ring gives to this store.
    pub ring: Option<RingPlace>,
    /// The queues that it carries, each over a connection of its own. Never empty. All links that carry every queue share
    /// one list.
    pub queues: Arc<[LinkQueue]>,
    /// The encoding of message bodies.
    pub encoding: Encoding,
    /// Whether the file says so. Otherwise it follows from the kind of the far end.
    pub is_encoding_given: bool,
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

/// The encoding of message bodies on a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Encoding {
    /// Newline-joined lines without a final LF, for any consumer.
    #[default]
    Plain,
    /// The zstd frames as they are stored. Only Packetboat can read them.
    Zstd,
    /// The same, and requests of remote write stay requests. The releases up to `4ca7728` leave these at a broker.
    RemoteWrite,
}

/// A process that fetches a queue of a broker or agent, and writes it into a database.
#[derive(Debug, Clone, PartialEq)]
pub struct Consumer {
    /// The key under `consumers`.
    pub name: String,
    /// The name or address of the machine that it runs on.
    pub host: Option<String>,
    /// The name of the node that it fetches from.
    pub from: String,
    /// How to connect to the broker or agent that `from` names.
    pub broker: StompUpstream,
    /// The queue that it fetches.
    pub queue: String,
    /// The database that it writes to.
    pub database: Database,
    /// The rules for all metrics that it fetches, in order.
    pub rules: Vec<Rule>,
    /// How fast it may write, and in which order.
    pub pacing: Pacing,
    /// The addresses of its pages.
    pub listen: Listen,
    /// The certificate for its `https` listener.
    pub tls: Option<TlsServer>,
    /// The CAs that it trusts, and the certificate that it shows, when it asks other nodes for their state.
    pub client_tls: TlsClient,
}
