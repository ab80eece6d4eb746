//! The configuration of a spool: its directory, its names and its limits.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use topology::model::{Hold, LinkFilter, RingPlace, ShardLink, WhenFull};

use crate::humanize::ShellWord;

/// The configuration of a spool. Its names come from a checked topology.
#[derive(Debug, Clone, PartialEq)]
pub struct SpoolConfig {
    /// The directory that holds the spool.
    pub dir: PathBuf,
    /// The node that owns the spool. It is the origin of the lines that it takes in.
    pub node: String,
    /// The queues that metrics are sent to.
    pub queues: Vec<QueueConfig>,
    /// The links, with their own limits.
    pub links: Vec<LinkConfig>,
    /// Each set of links that a batch can be for.
    pub link_sets: Vec<LinkSet>,
    /// The origins whose batches all come to this node. Only for these does a gap in the numbers mean that a
    /// batch is missing.
    pub gathered: Vec<String>,
    /// The agents and brokers of the topology, if it is known. The spool forgets the records of other nodes.
    pub nodes: Option<Vec<String>>,
    /// Limit on pages in use plus write-ahead log. `None` means 4 GiB, but at most
    /// half of the free disk space.
    pub max_size_bytes: Option<u64>,
    /// Whether a full spool refuses new metrics or drops its oldest.
    pub when_full: WhenFull,
    /// Whether the links come from the file and not from a topology.
    pub is_from_file: bool,
}

impl SpoolConfig {
    /// The number of a set that has link number `link`. Each link is in a set, and all its sets carry the same queue.
    pub(super) fn set_of(&self, link: usize) -> usize {
        self.link_sets.iter().position(|set| set.links.contains(&link)).unwrap_or(0)
    }

    /// The name of the queue that link number `link` carries.
    pub(super) fn queue_of(&self, link: usize) -> &str {
        &self.queues[self.link_sets.get(self.set_of(link)).map_or(0, |set| set.queue)].name
    }

    /// The command that moves the orphaned backlog of `from`. Unless `queue` has exactly one link or ring, the command
    /// has `LINK` as its target. Also returns the names that may replace `LINK`.
    pub(super) fn move_command(&self, from: &str, queue: &str) -> (String, Vec<String>) {
        let links = self.links.iter().enumerate().filter(|(link, _)| self.queue_of(*link) == queue);
        let of_queue = ShardLink::targets(links.map(|(_, it)| &*it.name));
        let (to, choices) = match &*of_queue {
            [only] => (&**only, Vec::new()),
            [] => ("LINK", ShardLink::targets(self.links.iter().map(|it| &*it.name))),
            several => ("LINK", several.to_vec()),
        };
        let dir = ShellWord::path(&self.dir);
        let [from, to] = [from, to].map(ShellWord::of);
        (format!("packetboat spool move --dir {dir} --from {from} --to {to}"), choices)
    }
}

/// A queue as the spool knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueueConfig {
    /// Its name.
    pub name: String,
    /// Once one of its links has this many stored bytes waiting, the spool takes nothing more for the queue.
    pub refuse_at_bytes: Option<u64>,
}

/// The links that a batch is for. All of them carry the same queue.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSet {
    /// Index into [`SpoolConfig::queues`].
    pub queue: usize,
    /// Indices into [`SpoolConfig::links`].
    pub links: Vec<usize>,
}

/// The name of a backlog, as the spool stores it and as the pages show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BacklogName<'a> {
    /// The backlog of a link that the node dials. The name ends with `:QUEUE`, unless that is the default queue.
    Link(&'a str),
    /// The backlog for the subscribers of this queue. No link may be called `subscribers`.
    Subscribers(&'a str),
}

impl<'a> BacklogName<'a> {
    pub(crate) fn of(name: &'a str) -> Self {
        name.strip_prefix("subscribers:").map_or(Self::Link(name), Self::Subscribers)
    }
}

impl fmt::Display for BacklogName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(name) => f.write_str(name),
            Self::Subscribers(queue) => write!(f, "subscribers:{queue}"),
        }
    }
}

/// A link as the spool knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkConfig {
    /// Its name. It identifies the backlog.
    pub name: String,
    /// The nodes that may take its batches, joined by commas; empty for a database.
    pub leads_to: String,
    /// The series from which its batches get their numbers. It is the same for all links of a set.
    pub sequence: u8,
    /// The metrics that it takes. Subscribers have the default.
    pub takes: LinkFilter,
    /// Its store, if it belongs to a ring.
    pub ring: Option<RingPlace>,
    /// Once the backlog exceeds this many stored bytes, the link drops its own oldest batches.
    pub max_size_bytes: Option<u64>,
    /// Whether fresh batches go ahead of the backlog. Otherwise all go in strict order.
    pub fresh_first: bool,
    /// Whether strict order holds only among the batches of each site.
    pub is_by_site: bool,
    /// Whether the next hop refuses metrics that it has already. Then its receipts are written at once, so that few are
    /// sent again after a crash.
    pub refuses_repeats: bool,
    /// Whether it sends plain bodies over STOMP. The next hop may take them faster than one core decodes them.
    pub is_plain: bool,
    /// Batches that were accepted longer ago are dropped.
    pub max_age: Option<Duration>,
    /// How long to keep confirmed batches. Without it they are deleted at once.
    pub hold: Option<Hold>,
}

#[cfg(test)]
impl SpoolConfig {
    /// A spool in `dir` for tests: one link, called `eu`, and 64 MiB.
    pub(crate) fn for_test(dir: &std::path::Path) -> Self {
        Self {
            dir: dir.to_owned(),
            node: "us-east".to_owned(),
            queues: vec![QueueConfig { name: "/queue/graphite".to_owned(), refuse_at_bytes: None }],
            links: vec![LinkConfig { name: "eu".to_owned(), ..LinkConfig::default() }],
            link_sets: vec![LinkSet { queue: 0, links: vec![0] }],
            gathered: vec!["web".to_owned()],
            nodes: None,
            max_size_bytes: Some(64 << 20),
            when_full: WhenFull::Refuse,
            is_from_file: false,
        }
    }
}
