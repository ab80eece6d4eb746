//! The spool configuration: directory, names and limits.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forwarder::DatabaseTag;
use topology::humanize::ShellWord;
use topology::model::{HoldRetention, LinkFilter, OverflowPolicy, RingShard, ShardLinkName};

use crate::ids::LinkIndex;

/// The spool configuration. Its names come from a validated topology.
#[derive(Debug, Clone, PartialEq)]
pub struct SpoolConfig {
    /// The directory that holds the spool.
    pub dir: PathBuf,
    /// The node that owns the spool. It is the origin of the lines that it ingests.
    pub node: String,
    /// The queues that metrics are sent to.
    pub queues: Vec<SpoolQueueConfig>,
    /// The links, with their own limits.
    pub links: Vec<SpoolLinkConfig>,
    /// Every set of links that a batch can be routed to.
    pub link_sets: Vec<LinkSet>,
    /// The origins that route all their batches to this node. Only for these origins does a gap in the sequence numbers
    /// mean that a batch is missing.
    pub fully_routed_origins: Vec<String>,
    /// The agents and brokers in the topology, if known. The spool deletes the records of all other nodes.
    pub nodes: Option<Vec<String>>,
    /// Limit on pages in use plus write-ahead log. `None` means 4 GiB, but at most
    /// half of the free disk space.
    pub max_size_bytes: Option<u64>,
    /// Whether a full spool rejects new metrics or drops the oldest ones.
    pub when_full: OverflowPolicy,
    /// Whether the links were read from the spool file instead of a topology.
    pub is_from_spool_file: bool,
}

impl SpoolConfig {
    /// A spool of 64 MiB in `dir`, with one queue and one link.
    pub fn with_one_link(dir: &Path, node: &str, link: &str) -> Self {
        Self {
            dir: dir.to_owned(),
            node: node.to_owned(),
            queues: vec![SpoolQueueConfig { name: "/queue/graphite".to_owned(), reject_at_bytes: None }],
            links: vec![SpoolLinkConfig { name: link.to_owned(), ..SpoolLinkConfig::default() }],
            link_sets: vec![LinkSet { queue: 0, links: vec![LinkIndex::FIRST] }],
            fully_routed_origins: Vec::new(),
            nodes: None,
            max_size_bytes: Some(64 << 20),
            when_full: OverflowPolicy::Refuse,
            is_from_spool_file: false,
        }
    }

    /// The index of a link set that contains `link`. Every link is in at least one set, and all its sets carry the same
    /// queue.
    pub(super) fn first_link_set_containing(&self, link: LinkIndex) -> usize {
        self.link_sets
            .iter()
            .position(|set| set.links.contains(&link))
            .unwrap_or(0)
    }

    /// The links of `link_set` that get a replay for `database`. A competing reader may know that database under another
    /// name, in which case all databases of its kind get the replay.
    pub(super) fn links_for_replay(&self, link_set: usize, database: DatabaseTag) -> Vec<LinkIndex> {
        let is_known = self.links.iter().any(|link| link.database == Some(database));
        let is_selected = |tag: DatabaseTag| {
            if is_known {
                tag == database
            } else {
                tag.is_graphite() == database.is_graphite()
            }
        };

        let mut links = self.link_sets[link_set].links.clone();
        let is_for_other_nodes = database == DatabaseTag::ANY_GRAPHITE;
        links.retain(|&link| self.links[link].database.map_or(is_for_other_nodes, is_selected));
        links
    }

    /// The name of the queue that `link` carries.
    pub(super) fn queue_name(&self, link: LinkIndex) -> &str {
        let link_set = self.link_sets.get(self.first_link_set_containing(link));
        let queue_index = link_set.map_or(0, |set| set.queue);
        &self.queues[queue_index].name
    }

    /// The command that moves the orphaned backlog of `from`. Its target is the placeholder `LINK` unless `queue` has
    /// exactly one link or ring. Also returns the valid values for `LINK`.
    pub(super) fn suggest_move_command(&self, from: &str, queue: &str) -> (String, Vec<String>) {
        let queue_links = LinkIndex::enumerate(&self.links)
            .filter(|(index, _)| self.queue_name(*index) == queue)
            .map(|(_, link)| link.name.as_str());
        let queue_targets = ShardLinkName::spool_move_targets(queue_links);

        let (target, choices) = match queue_targets.as_slice() {
            [target] => (target.as_str(), Vec::new()),
            [] => {
                ("LINK", ShardLinkName::spool_move_targets(self.links.iter().map(|link| link.name.as_str())))
            }
            targets => ("LINK", targets.to_vec()),
        };

        let dir = ShellWord::from_path(&self.dir);
        let from = ShellWord::new(from);
        let to = ShellWord::new(target);
        let command = format!("packetboat spool move --dir {dir} --from {from} --to {to}");
        (command, choices)
    }
}

/// The spool's settings for a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpoolQueueConfig {
    /// Its name.
    pub name: String,
    /// The spool stops accepting metrics for the queue once one of its links has a backlog of this many stored bytes.
    pub reject_at_bytes: Option<u64>,
}

/// The links that a batch is routed to. They all carry the same queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSet {
    /// Index into [`SpoolConfig::queues`].
    pub queue: usize,
    /// The links.
    pub links: Vec<LinkIndex>,
}

/// The spool's settings for a link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpoolLinkConfig {
    /// Its name. It identifies the backlog.
    pub name: String,
    /// The comma-separated nodes that may receive its batches. Empty for a database.
    pub downstream_nodes: String,
    /// Its database, if it writes to one.
    pub database: Option<DatabaseTag>,
    /// The sequence that numbers its batches. All links in a set use the same sequence.
    pub sequence: u8,
    /// Selects the metrics that it carries. Subscribers use the default.
    pub filter: LinkFilter,
    /// Its shard, if it belongs to a ring.
    pub ring: Option<RingShard>,
    /// Once the backlog exceeds this many stored bytes, the link drops its own oldest batches.
    pub max_size_bytes: Option<u64>,
    /// Whether fresh batches are sent ahead of the backlog. Otherwise all batches are sent in strict order.
    pub fresh_first: bool,
    /// Whether strict order applies only within each site.
    pub is_ordered_per_site: bool,
    /// Whether the next hop rejects duplicates. If so, its receipts are committed immediately, so that few batches are
    /// resent after a crash.
    pub rejects_duplicates: bool,
    /// Whether it sends uncompressed bodies over STOMP. The next hop may read them faster than one core can decode
    /// them.
    pub is_uncompressed: bool,
    /// Whether its metrics end up only in Graphite, which could not store the buckets of a native histogram anyway.
    pub leads_only_to_graphite: bool,
    /// What it does about the values that its backlog or a late message may have overwritten.
    pub late_data: LateDataPolicy,
    /// The `replay_window`, if it writes to Graphite.
    pub replay_window: Option<Duration>,
    /// Batches that were accepted longer ago than this are dropped.
    pub max_age: Option<Duration>,
    /// How long to keep confirmed batches. With `None` they are deleted immediately.
    pub hold: Option<HoldRetention>,
    /// Identifies the broker and the queue that it sends to. Its send sequence numbers are recorded under this name.
    pub broker_queue: Option<Arc<str>>,
    /// Whether it retains each batch until a reader of that queue acknowledges it.
    pub awaits_acks: bool,
}

/// When a link sends values again that older ones may have overwritten in Graphite.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LateDataPolicy {
    /// The link does not lead to Graphite, or an aggregator would count the values twice.
    Ignore,
    /// The link keeps strict order, or may have only some of the values of a series. It corrects only its replays, at once.
    #[default]
    CorrectReplays,
    /// The next hop keeps the order in which it gets the batches, so only fresh batches can overtake a backlog.
    CorrectIfOvertaken,
    /// Competing readers or parallel connections can also reorder the backlog itself.
    Correct,
}

impl LateDataPolicy {
    pub(crate) fn corrects_delays(self) -> bool {
        matches!(self, Self::CorrectIfOvertaken | Self::Correct)
    }
}

impl SpoolLinkConfig {
    /// The `broker_queue`, if the link awaits acknowledgements from its readers.
    pub fn acknowledged_queue(&self) -> Option<&str> {
        self.broker_queue.as_deref().filter(|_| self.awaits_acks)
    }
}
