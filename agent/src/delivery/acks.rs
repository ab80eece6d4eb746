//! End-to-end acknowledgements through a broker.
//!
//! ```text
//!  agent                            broker                  reader (consumer or collecting agent)
//!  spool --> `source` --> sink ---> data queue -----------> subscription --> database or spool
//!    ^          ^                                                |
//!    '----- `receiver` <----------- reply queue <----------- `replier`
//! ```
//!
//! Readers acknowledge whenever a message requests it, whatever their own topology says, so the mode can be switched
//! node by node. Replies use separate connections, so a failure there never interrupts the metrics.
//!
//! The spool retains the batches and decides what is lost. This module holds the rest of the sender's state: the
//! `window` that paces each link, and what is known about the readers.
//!
//! Other users of the broker may be able to publish to a reply queue. A reply therefore counts only if it names one of
//! the agent's runs. A run is 128 random bits, which only the readers of the data queue see.

pub(crate) mod receiver;
pub(crate) mod replier;
pub(crate) mod reply;
mod session;
pub(crate) mod source;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Epoch, Lane};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::reply::Reply;
use self::window::{AckWindow, ReaderProgress};

/// A reader counts as silent after this long without a reply. That is two missed keepalives.
const SILENT_AFTER: Duration = Duration::from_secs(35);
/// After this long, the readers have received a watermark and saved it.
const ESTABLISHED_AFTER: Duration = Duration::from_secs(90);
/// The number of copies of a watermark if a reader has been missing them.
const COPIES_MAX: usize = 32;

/// The acknowledgement state of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Acks {
    state: Arc<Mutex<State>>,
    /// Notified after each reply.
    replied: Arc<Notify>,
}

#[derive(Debug, Default)]
struct State {
    /// By backlog name.
    links: BTreeMap<String, LinkAcks>,
    /// The broker's error, by broker and direction.
    refusals: BTreeMap<(String, Direction), String>,
}

/// Whether a node sends replies or receives them.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Direction {
    Send,
    Receive,
}

/// The acknowledgement state in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AcksShown {
    /// For each link that expects acknowledgements, the readers that are not sending any.
    pub(crate) silent_readers: BTreeMap<String, Vec<String>>,
    /// The links that are waiting for acknowledgements before they send more.
    pub(crate) paced_links: Vec<String>,
    pub(crate) refusals: Vec<AckRefusal>,
}

/// A broker that does not let this node use a reply queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AckRefusal {
    pub(crate) broker: String,
    pub(crate) direction: Direction,
    pub(crate) error: String,
}

/// The state of one backlog that expects acknowledgements.
#[derive(Debug, Default)]
struct LinkAcks {
    /// The readers in the topology, each with the time of its last reply.
    readers: BTreeMap<String, Option<Instant>>,
    run: Option<Epoch>,
    window: AckWindow,
    /// When a message from this link last arrived at a reader.
    arrived_at: Option<Instant>,
    /// When a message with backlog priority, such as a watermark, first arrived.
    established_at: Option<Instant>,
    is_watermark_wanted: bool,
    heartbeat_at: Option<Instant>,
}

impl Acks {
    /// Applies a topology. `links` contains the readers of each backlog that expects acknowledgements.
    pub(crate) fn follow(&self, links: &BTreeMap<String, Vec<String>>) {
        let mut state = self.state.lock();
        state.links.retain(|name, _| links.contains_key(name));
        for (name, readers) in links {
            let known = &mut state.links.entry(name.clone()).or_default().readers;
            *known = readers.iter().map(|it| (it.clone(), known.get(it).copied().flatten())).collect();
        }
    }

    /// Whether the readers of `backlog` have been receiving its watermarks for a while.
    pub(crate) fn is_established(&self, backlog: &str) -> bool {
        let since = self.state.lock().links.get(backlog).and_then(|link| link.established_at);
        since.is_some_and(|since| since.elapsed() >= ESTABLISHED_AFTER)
    }

    pub(crate) fn shown(&self) -> AcksShown {
        let state = self.state.lock();
        let silent = |link: &LinkAcks| {
            link.readers.iter().filter(|(_, at)| !is_recent(**at)).map(|(name, _)| name.clone()).collect()
        };
        let refusal = |((broker, direction), error)| AckRefusal { broker, direction, error };
        let paced = state.links.iter().filter(|(_, link)| link.window.is_blocking(Instant::now()));
        AcksShown {
            paced_links: paced.map(|(name, _)| name.clone()).collect(),
            silent_readers: state.links.iter().map(|(name, link)| (name.clone(), silent(link))).collect(),
            refusals: state.refusals.clone().into_iter().map(refusal).collect(),
        }
    }

    /// Records or clears the `error` with which `broker` rejects the use of a reply queue.
    fn set_refusal(&self, broker: &str, direction: Direction, error: Option<String>) {
        let (refusals, key) = (&mut self.state.lock().refusals, (broker.to_owned(), direction));
        match error {
            Some(error) => refusals.insert(key, error),
            None => refusals.remove(&key),
        };
    }

    fn received(&self, reply: &Reply) {
        self.state.lock().links.values_mut().for_each(|link| link.received(reply, Instant::now()));
        self.replied.notify_waiters();
    }
}

impl LinkAcks {
    fn received(&mut self, Reply { reader, wants_watermark, messages, .. }: &Reply, now: Instant) {
        let Some(run) = self.run else { return };
        let arrived = messages.arrived.each_ref().map(|lane| lane.highest(run));
        let (done, has_arrival) = (messages.done.highest(run), arrived != [None; 2]);
        match self.readers.get_mut(reader) {
            Some(replied_at) => *replied_at = Some(now),
            // The reader may be missing from this agent's topology so far.
            None if has_arrival || done.is_some() => {}
            None => return,
        }
        self.is_watermark_wanted |= wants_watermark;
        if has_arrival {
            self.arrived_at = Some(now);
        }
        if arrived[Lane::Backlog as usize].is_some() {
            self.established_at.get_or_insert(now);
        }

        let progress = ReaderProgress {
            done: messages.done.ranges(run),
            arrived,
            is_busy: messages.pending.highest(run).is_some(),
            has_mute_competitor: self.readers.values().any(Option::is_none),
        };
        self.window.on_reply(&progress, now);
    }

    fn has_silent_reader(&self) -> bool {
        self.readers.values().any(|&replied_at| !is_recent(replied_at))
    }

    /// The heartbeats to send while the `unacknowledged` lanes have messages at the broker.
    ///
    /// A broker hands each message to one reader in turn, so consecutive copies reach all readers. Their number varies,
    /// so that a reader that is missing from the topology gets its turn too.
    fn heartbeats(&mut self, has_new_watermark: bool, unacknowledged: Vec<Lane>) -> Vec<Lane> {
        let is_read = is_recent(self.arrived_at);
        let mut copies = if is_read { self.readers.len() + fastrand::usize(..2) } else { 1 };
        if has_new_watermark {
            if std::mem::take(&mut self.is_watermark_wanted) && is_read {
                copies = copies.max(COPIES_MAX);
            }
            let fresh = unacknowledged.into_iter().filter(|&lane| is_read && lane == Lane::Fresh);
            return [Lane::Backlog].repeat(copies).into_iter().chain(fresh).collect();
        }
        // Heartbeats would only pile up in a queue that nobody reads.
        if !is_read && is_recent(self.heartbeat_at) {
            return Vec::new();
        }
        self.heartbeat_at = Some(Instant::now());
        unacknowledged.repeat(copies)
    }
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < SILENT_AFTER)
}
