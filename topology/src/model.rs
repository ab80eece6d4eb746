//! The mesh model used by the other crates. Only `check` creates it, so it is valid by construction.
//!
//! Node names are already resolved: a [`Link`] contains the addresses of its next hop. No other code looks them up.

mod acks;
mod aggregate;
mod backlog_id;
mod expected_senders;
mod feeds;
mod graph;
mod label_template;
mod link_filter;
mod listen;
mod logins;
mod lookup;
mod machine;
mod name_regex;
mod name_template;
mod node;
mod origins;
mod otlp;
mod pattern;
mod pattern_list;
mod pattern_prefilter;
mod prefixes;
mod rename_template;
mod ring;
mod roster;
mod routes;
mod rule;
mod shard_link;
mod succession;
mod upstream;
mod url;
mod view;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use acks::{BrokerAckMode, PRIVATE_QUEUE_PREFIX, private_queue_name, reply_queue_name};
pub use aggregate::{
    Aggregate, AggregateFunction, AggregateOutput, DEFAULT_AGGREGATE_MEMORY_BYTES, ResultTimestamp,
    aggregation_delay, default_aggregate_wait, is_cumulative_series_name, longest_waits,
};
pub(crate) use backlog_id::SUBSCRIBERS_LINK_NAME;
pub use backlog_id::{BacklogId, is_same_or_parent_link};
pub(crate) use expected_senders::ClientSelector;
pub use expected_senders::{ClientSelectorList, SenderWarningExemptions};
pub use feeds::InboundFeed;
pub(crate) use feeds::is_topic_or_exchange;
pub(crate) use graph::canonical_queue_name;
pub use graph::{MeshGraph, Subscription};
pub(crate) use label_template::LabelTemplateSegment;
pub use label_template::{LabelExtractionTemplate, LabeledSeries};
pub use link_filter::LinkFilter;
pub use listen::*;
pub use logins::{BrokerLogins, LoginScope, USER_ID_HEADER};
pub use lookup::UnknownNodeError;
pub use machine::is_loopback;
pub(crate) use machine::{DeclaredMachine, ListenerIndex, find_reachable_status_address};
pub(crate) use name_regex::example_match;
pub(crate) use name_template::MetricNameTemplatePart;
pub use name_template::{
    LABELS_AS_WRITTEN_PLACEHOLDER, LABELS_PLACEHOLDER, MetricNameTemplate, write_dotted_path,
    write_sanitized_segment,
};
pub use node::{AgentOrConsumer, NodeSettingsRef};
pub use otlp::{OtlpNamingScheme, OtlpSettings};
pub use pattern::{NamePattern, PatternError};
pub use pattern_list::PatternListMatcher;
pub use pattern_prefilter::PatternPrefilter;
pub use prefixes::{NamePrefixes, self_metric_prefix};
pub use rename_template::RenameTemplate;
pub(crate) use ring::RelayFlavor;
pub use ring::{CarbonRingShard, HashRing, RingHashFunction, RingShard, ShardMask};
pub use roster::{BrokerToSurvey, MeshRoster, RosterDatabase, RosterMember};
pub use routes::{MetricLinkRouter, RoutableLink};
pub use rule::{Rule, RuleAction, RuleOutcome, apply_rules, apply_rules_uncompiled, split_final_tag_edits};
pub use shard_link::ShardLinkName;
pub use succession::{BacklogSuccessor, NewBacklog, OldBacklog, find_successors};
pub use upstream::*;
pub use url::*;
pub use view::NodeMeshContext;

/// The default `replay_window`. At its default rate of 500 updates per second, carbon needs this long for two passes over
/// 150,000 series.
pub const DEFAULT_REPLAY_WINDOW: Duration = Duration::from_secs(600);
/// Maximum line length in bytes, excluding the LF.
pub const MAX_LINE_BYTES: usize = 4096;

/// A whole mesh: every node of one topology file.
#[derive(Debug, Clone, PartialEq)]
pub struct Mesh {
    /// The mesh name, included in headers and metrics.
    pub name: String,
    /// The default destination, such as `/queue/graphite`.
    pub queue: String,
    /// All queues that agents accept metrics for. Never empty; the first one is `queue`.
    pub queues: Vec<QueueSettings>,
    /// Whether each agent sends self-metrics over its links.
    pub self_metrics: bool,
    /// In file order.
    pub brokers: Vec<Broker>,
    /// In file order.
    pub agents: Vec<Agent>,
    /// In file order.
    pub consumers: Vec<Consumer>,
}

/// A queue of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueSettings {
    /// The destination, such as `/queue/graphite`.
    pub name: String,
    /// Maximum size of each backlog of this queue, in stored bytes.
    pub max_size_bytes: Option<u64>,
    /// The overflow policy at that limit.
    pub when_full: OverflowPolicy,
}

/// A STOMP server that is not a Packetboat agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Broker {
    /// The key under `brokers`.
    pub name: String,
    /// How to connect and log in.
    pub stomp: StompUpstream,
    /// RabbitMQ's management API. Without it, queue depths are unknown.
    pub management: Option<RabbitMqApiSettings>,
    /// `None` if the key is not set. Each link then uses the strongest mode that works.
    pub acks: Option<BrokerAckMode>,
    /// Whether agents name their login in each message, and readers check it.
    pub verifies_senders: bool,
}

/// Connection settings for RabbitMQ's management API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RabbitMqApiSettings {
    /// The URLs, without `/api`. The first one that responds is used. Never empty.
    pub urls: Vec<HttpUrl>,
    /// A user with the tag `monitoring`.
    pub login: String,
    /// A file whose first line is the passcode; read for each query.
    pub passcode_file: PathBuf,
    /// TLS settings for HTTPS.
    pub tls: TlsClientSettings,
}

/// Client TLS settings. The files are read on every connection attempt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsClientSettings {
    /// PEM file of trusted CAs. `None`: use the system CAs.
    pub ca: Option<PathBuf>,
    /// The client certificate, if any.
    pub identity: Option<TlsIdentityFiles>,
}

/// A certificate and its key, as PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsIdentityFiles {
    /// The certificate chain, the leaf first.
    pub cert: PathBuf,
    /// The private key of the leaf.
    pub key: PathBuf,
}

/// TLS settings for a node's listeners. The files are reloaded when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsServerSettings {
    /// The server certificate.
    pub identity: TlsIdentityFiles,
    /// PEM file of the CAs to trust for client certificates. `None`: clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// One store-and-forward agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Agent {
    /// The key under `agents`. It is the origin of every batch that the agent assigns a sequence number to.
    pub name: String,
    /// The region, for information only.
    pub region: Option<String>,
    /// The name or address by which other nodes reach it.
    pub host: Option<String>,
    /// The addresses that it listens on.
    pub listen: ListenSettings,
    /// The certificate for its TLS listeners.
    pub tls: Option<TlsServerSettings>,
    /// The trusted CAs and client certificate for querying the status of other nodes.
    pub client_tls: TlsClientSettings,
    /// Limits on its clients.
    pub limits: ClientLimits,
    /// The STOMP users and their permissions. Empty: every client has full access.
    pub users: Vec<User>,
    /// The settings of its spool.
    pub spool: SpoolSettings,
    /// Links to next hops, in file order. Empty: metrics stay in the spool.
    pub forward: Vec<Link>,
    /// Links that pull metrics from other nodes, in file order.
    pub collect: Vec<CollectLink>,
    /// Poll targets, in file order.
    pub poll: Vec<PollSettings>,
    /// The sender warnings that are suppressed.
    pub expected_senders: SenderWarningExemptions,
    /// How OpenTelemetry metrics are converted.
    pub otlp: OtlpSettings,
    /// Whether clients may subscribe to its queues.
    pub serve: bool,
    /// The rules applied to all incoming metrics, in order.
    pub rules: Vec<Rule>,
    /// The names that its producers may use, after `rules`.
    pub prefixes: NamePrefixes,
    /// The aggregates of the metrics that producers send to it. They apply after `rules`.
    pub aggregates: Vec<Aggregate>,
    /// The memory limit for their output series. `None` means [`DEFAULT_AGGREGATE_MEMORY_BYTES`].
    pub aggregate_memory_bytes: Option<u64>,
    /// Whether it is declared under `consumers`. A consumer with several databases or a ring needs a spool, so it runs
    /// as an agent with `collect`.
    pub is_consumer: bool,
}

impl Agent {
    /// Whether it accepts remote write or OTLP, or scrapes an exporter.
    pub fn has_prometheus_inputs(&self) -> bool {
        self.listen.has_protocol(ListenProtocol::RemoteWrite)
            || self.listen.has_protocol(ListenProtocol::Otlp)
            || self
                .poll
                .iter()
                .any(|poll| matches!(poll.target, PollTarget::Prometheus(_)))
    }

    /// Its systemd unit.
    pub fn systemd_unit(&self) -> String {
        let template = if self.is_consumer {
            "packetboat-consumer"
        } else {
            "packetboat"
        };
        format!("{template}@{}", self.name)
    }
}

/// A target that an agent polls periodically.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PollSettings {
    /// The poll interval.
    pub every: Duration,
    /// The target.
    pub target: PollTarget,
}

/// A service that exposes metrics for polling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PollTarget {
    /// A munin-node.
    Munin {
        /// Its address.
        node: Endpoint,
        /// The metric name template.
        name: MetricNameTemplate,
        /// Whether to convert counters to per-second rates.
        rate: bool,
        /// The host in the metric names if the node calls itself `localhost`.
        fallback_host: String,
    },
    /// A Prometheus exporter.
    Prometheus(ExporterScrapeSettings),
}

/// A Prometheus exporter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExporterScrapeSettings {
    /// The metrics endpoint.
    pub url: HttpUrl,
    /// The instance name: host and port, plus the path if its query selects a target, or if other exporters share the host and
    /// port.
    pub instance: String,
    /// The `job` label. Setting it also enables stale markers.
    pub job: Option<String>,
    /// The metric name template. `None`: labels become tags.
    pub name: Option<MetricNameTemplate>,
    /// TLS settings for HTTPS.
    pub tls: TlsClientSettings,
    /// The user for Basic authentication.
    pub login: Option<String>,
    /// The passcode file. Without a login, it contains a bearer token.
    pub passcode_file: Option<PathBuf>,
}

impl PollTarget {
    /// Its host and port.
    pub fn endpoint(&self) -> &Endpoint {
        match self {
            Self::Munin { node, .. } => node,
            Self::Prometheus(ExporterScrapeSettings { url, .. }) => &url.endpoint,
        }
    }

    /// The user-facing name of this kind of target.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Munin { .. } => "munin-node",
            Self::Prometheus(_) => "exporter",
        }
    }
}

/// Formats the address, which is unique among the agent's poll targets.
impl fmt::Display for PollTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Munin { node, .. } => node.fmt(f),
            Self::Prometheus(ExporterScrapeSettings { url, instance, .. }) => {
                write!(f, "{url}{}", instance.find('#').map_or("", |start| &instance[start..]))
            }
        }
    }
}

/// Limits on the clients of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// Maximum total number of connections per listener.
    pub connections: usize,
    /// Maximum number of connections per client address or local user. `None`: a quarter of `connections`, but no
    /// limit for loopback.
    pub connections_per_client: Option<usize>,
    /// Maximum lines per second per client. The agent applies backpressure to faster clients.
    pub lines_per_second: Option<u32>,
    /// Cardinality limit per client. The agent rejects new series from a client that has reached it.
    pub series_per_client: Option<u32>,
}

/// The rate limit and ordering of a link or a consumer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkPacing {
    /// Whether fresh metrics are sent ahead of the backlog. Otherwise metrics are sent in strict order.
    pub fresh_first: bool,
    /// Whether `fresh_first` is set explicitly. Otherwise it is derived from the destination database.
    pub is_order_explicit: bool,
    /// Maximum number of lines per second.
    pub max_rate: Option<u32>,
    /// Whether `max_rate` is set, even to `unlimited`. It then replaces the default pace of a catch-up.
    pub is_rate_explicit: bool,
}

impl LinkPacing {
    /// Whether order is preserved only per site, so that one site does not wait for another site's backlog.
    pub fn is_ordered_only_per_site(self) -> bool {
        !self.fresh_first && !self.is_order_explicit
    }

    /// The same rate, in strict order if `database` requires that.
    pub(crate) fn for_database(self, database: &DatabaseUpstream) -> Self {
        if database.requires_ordered_samples() {
            Self { fresh_first: false, is_order_explicit: false, ..self }
        } else {
            self
        }
    }
}

/// A node that connects to an agent over a declared link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboundPeer {
    /// Its name.
    pub name: String,
    /// The origins whose batches it may send: itself, and all agents whose metrics pass through it. Empty if
    /// it only subscribes.
    pub origins: Vec<String>,
}

/// An agent that sends metrics to another agent, with no broker in between.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendingPeer {
    /// Its name.
    pub name: String,
    /// Whether its self-metrics are expected here every minute. They may take another route if it has a failover list,
    /// a `match`, or competing consumers.
    pub sends_self_metrics: bool,
}

/// A link over which an agent fetches metrics from another agent or a broker.
#[derive(Debug, Clone, PartialEq)]
pub struct CollectLink {
    /// The `to` label of its metrics: unique among the links of the agent.
    pub name: String,
    /// The name of the agent or broker that it fetches from.
    pub from: String,
    /// How to connect and log in.
    pub upstream: StompUpstream,
    /// The queue to fetch. The metrics go into the queue of the same name here.
    pub queue: String,
    /// The private queue that it also fetches, if agents can send there in place of `queue`.
    pub private_queue: Option<String>,
    /// The rate limit and ordering.
    pub pacing: LinkPacing,
}

/// A user of the STOMP listeners of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The key under `users`.
    pub login: String,
    /// The hash that its passcode must match.
    pub passcode: Option<PasscodeHashSetting>,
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
pub const MAX_PASSCODE_COSTS: [u32; 3] = [64 * 1024, 10, 16];

/// A hashed passcode. Its `Debug` does not show the hash.
#[derive(Clone, PartialEq, Eq)]
pub enum PasscodeHashSetting {
    /// A PHC string of argon2.
    Text(String),
    /// A file whose first line is a PHC string. It is read again when it changes.
    File(PathBuf),
}

impl fmt::Debug for PasscodeHashSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PasscodeHashSetting::Text(_) => f.write_str("Text(..)"),
            PasscodeHashSetting::File(path) => f.debug_tuple("File").field(path).finish(),
        }
    }
}

/// The default limit of a spool, in bytes. The limit is lower if half of the free disk space is less than
/// this.
pub const DEFAULT_SPOOL_BYTES: u64 = 4 << 30;

/// The durable queue of one agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpoolSettings {
    /// The directory of the spool. Only one process may own it at a time.
    pub dir: PathBuf,
    /// Limit on used database pages plus WAL, in bytes. `None`: see [`DEFAULT_SPOOL_BYTES`].
    pub max_size_bytes: Option<u64>,
    /// The overflow policy at that limit.
    pub when_full: OverflowPolicy,
    /// The maximum time that lines wait for a group commit. `None`: the agent chooses.
    pub commit_interval: Option<Duration>,
}

/// The overflow policy of a spool, queue or link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OverflowPolicy {
    /// Apply backpressure until space is available.
    #[default]
    Refuse,
    /// Drop the oldest unleased batch, and count it.
    DropOldest,
}

/// A link from an agent to its next hop.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Link {
    /// The `to` label of its metrics, and the name of its backlog. Unique within the agent.
    pub name: String,
    /// The next-hop node names, in failover order. Empty for a database.
    pub to: Vec<String>,
    /// The next hop.
    pub upstream: Upstream,
    /// Selects the metrics for this link.
    pub filter: LinkFilter,
    /// The shard, if this link was expanded from a `ring`. The link only receives metrics that hash to this shard.
    pub ring: Option<RingShard>,
    /// The queues that it carries, each over a separate connection. Never empty. All links that carry every queue share
    /// one list.
    pub queues: Arc<[LinkQueueMapping]>,
    /// The encoding of message bodies.
    pub encoding: LinkEncoding,
    /// Whether `encoding` is set explicitly. Otherwise it depends on the kind of next hop, and a link to a broker
    /// switches to columnar messages while end-to-end acknowledgements are in effect.
    pub is_encoding_explicit: bool,
    /// Whether the next hop is a broker without an `acks` setting.
    pub negotiates_acks: bool,
    /// Whether its metrics reach a remote write database through other nodes of the mesh.
    pub leads_to_remote_write: bool,
    /// Whether its metrics reach Graphite, and no other database of the mesh.
    pub leads_only_to_graphite: bool,
    /// Whether its metrics reach a remote write database through other nodes of the mesh, and no Graphite.
    pub leads_only_to_remote_write: bool,
    /// The per-link size limit, in bytes. Never exceeds the spool limit.
    pub max_size_bytes: Option<u64>,
    /// The overflow policy at the link's limit. Inherited from the spool if the link has no limit.
    pub when_full: OverflowPolicy,
    /// The rate limit and ordering.
    pub pacing: LinkPacing,
    /// The `max_bandwidth` setting.
    pub max_bits_per_second: Option<u64>,
    /// Batches are dropped this long after they were accepted. `None`: no age limit.
    pub max_age: Option<Duration>,
    /// Retention of confirmed batches. `None`: they are deleted immediately.
    pub hold: Option<HoldRetention>,
    /// Whether `hold` is set explicitly. Otherwise a remote write link holds nothing for a database that is known to be
    /// durable.
    pub is_hold_explicit: bool,
}

impl Link {
    /// Whether the link only copies metrics to a database, and drops its oldest ones rather than fill the spool.
    pub fn is_best_effort_copy(&self) -> bool {
        let is_bounded = self.max_age.is_some()
            || (self.max_size_bytes.is_some() && self.when_full == OverflowPolicy::DropOldest);
        self.filter.is_copy && is_bounded && self.upstream.database().is_some()
    }

    /// The bandwidth budget that limits this link's catch-up. The shards of a ring get equal shares. A link that
    /// preserves order has none, because it would delay fresh metrics.
    pub fn catch_up_bits_per_second(&self) -> Option<u64> {
        if !self.pacing.fresh_first {
            return None;
        }

        let shards = self.ring.as_ref().map_or(1, |shard| shard.ring.shards().len());
        Some(self.max_bits_per_second? / shards as u64)
    }
}

/// Retention of confirmed batches for replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldRetention {
    /// The retention time, counted from the next hop's confirmation.
    pub time: Duration,
    /// The size limit in stored bytes. `None`: only the spool limit applies.
    pub max_size_bytes: Option<u64>,
}

impl HoldRetention {
    /// The retention that `hold: on` selects, and the default of a link to Graphite or to a broker.
    pub const DEFAULT: Self = Self { time: Duration::from_secs(6 * 3600), max_size_bytes: None };

    /// The default retention of a link to `database`.
    pub(crate) fn for_link_to(database: &DatabaseUpstream) -> Option<Self> {
        match database {
            DatabaseUpstream::Graphite(_) => Some(Self::DEFAULT),
            DatabaseUpstream::Prometheus(_) => Self::for_automatic_replay(database),
        }
    }

    /// The retention that suffices for an automatic replay to `database`, if it has such replays.
    pub(crate) fn for_automatic_replay(database: &DatabaseUpstream) -> Option<Self> {
        let time = match database {
            // A replay starts one window before the last delivery, and may be requested one window after it.
            DatabaseUpstream::Graphite(graphite) => graphite.replay_window?.saturating_mul(5) / 2,
            DatabaseUpstream::Prometheus(_) => Duration::from_secs(5 * 60),
        };
        Some(Self { time, max_size_bytes: None })
    }
}

/// A queue on a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkQueueMapping {
    /// Its name in this agent.
    pub queue: String,
    /// Its name at the next hop.
    pub destination: String,
}

/// The encoding of message bodies on a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LinkEncoding {
    /// Newline-joined lines without a final LF, for any consumer.
    #[default]
    Plain,
    /// The zstd frames as they are stored. Only Packetboat can read them.
    Zstd,
    /// Like `Zstd`, but remote write requests are not converted to lines.
    RemoteWrite,
    /// Like `RemoteWrite`, but several batches are compressed together, column by column.
    Columnar,
}

/// A process that reads a queue from a broker or agent and writes the metrics to a database.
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
    /// The private queue that it also fetches, if agents can send there in place of `queue`.
    pub private_queue: Option<String>,
    /// The database that it writes to.
    pub database: DatabaseUpstream,
    /// Retention of the metrics that no agent can replay for it. `None`: it keeps no copies.
    pub hold: Option<HoldRetention>,
    /// The rules for all metrics that it fetches, in order.
    pub rules: Vec<Rule>,
    /// The rate limit and ordering.
    pub pacing: LinkPacing,
    /// Its HTTP listeners.
    pub listen: ListenSettings,
    /// The certificate for its `https` listener.
    pub tls: Option<TlsServerSettings>,
    /// The trusted CAs and client certificate for querying the status of other nodes.
    pub client_tls: TlsClientSettings,
}
