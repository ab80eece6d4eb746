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
//! `window` that paces each link, what is known about the readers, and the `negotiation` of the link's mode.
//!
//! Other users of the broker may be able to publish to a reply queue. A reply therefore counts only if it names one of
//! the agent's runs. A run is one start of a link. Its ID is 128 random bits, which only the readers of the data queue
//! see.

mod negotiation;
mod reader_pace;
pub(crate) mod receiver;
pub(crate) mod replier;
pub(crate) mod reply;
pub(crate) mod session;
pub(crate) mod source;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use forwarder::endpoints::EndpointHealth;
use forwarder::pace::CatchUpPacer;
use forwarder::wire::UPGRADE_REMEDY;
use forwarder::{Epoch, Lane};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spool::LinkMode;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::negotiation::ModeNegotiation;
use self::reader_pace::ReaderPaces;
use self::reply::AckReply;
use self::window::{AckWindow, ReaderAckProgress};

/// A reader counts as silent after this long without a reply. That is two missed keepalives.
const READER_SILENCE_TIMEOUT: Duration = Duration::from_secs(35);
/// A reader that has been silent for this long has missed a keepalive, and may not have lost its session yet.
const FAILING_READER_SILENCE: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(180);
/// After this long, the readers have received a watermark and saved it.
const ESTABLISHMENT_DELAY: Duration = Duration::from_secs(90);
/// The number of copies of a watermark if a reader has been missing them.
const MAX_WATERMARK_COPIES: usize = 32;

/// The acknowledgement state of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct AckTracker {
    state: Arc<Mutex<AckTrackerState>>,
    /// Notified after each reply, and when a broker accepts or rejects the use of a reply queue.
    reply_received: Arc<Notify>,
}

#[derive(Debug, Default)]
struct AckTrackerState {
    /// By backlog name.
    links: BTreeMap<String, LinkAckState>,
    /// The broker's error, by broker and direction.
    rejections: BTreeMap<(String, ReplyQueueDirection), String>,
    /// The brokers that have accepted the use of a reply queue, and have not rejected it since.
    acceptances: BTreeSet<(String, ReplyQueueDirection)>,
    /// The brokers without an `acks` setting.
    negotiating_brokers: BTreeSet<String>,
    /// When each broker has stopped confirming this node's replies.
    blocked_since: BTreeMap<String, Instant>,
}

/// Whether a node sends replies or receives them.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ReplyQueueDirection {
    /// A reader sends replies to an agent's queue.
    Send,
    /// An agent reads its own reply queue.
    Receive,
}

/// The acknowledgement state in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcksView {
    /// The mode of each link that asks for acknowledgements.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub modes: BTreeMap<String, LinkMode>,
    /// The brokers without an `acks` setting. Their links fall back if the replies fail.
    #[serde(skip)]
    pub negotiating_brokers: BTreeSet<String>,
    /// For each link that expects acknowledgements, the readers that are not sending any.
    pub silent_readers: BTreeMap<String, Vec<String>>,
    /// The links that are waiting for acknowledgements before they send more.
    pub paced_links: Vec<String>,
    /// The reply queues that this node may not use.
    pub refusals: Vec<ReplyQueueRejection>,
    /// For how long each broker has kept this reader's session open without confirming its replies.
    #[serde(skip)]
    pub blocking_brokers: BTreeMap<String, Duration>,
    /// The silent readers that have never replied.
    #[serde(skip)]
    pub unheard_readers: BTreeSet<String>,
}

/// A broker that does not let this node use a reply queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyQueueRejection {
    /// The broker's name in the topology.
    pub broker: String,
    /// What the node has tried to do.
    pub direction: ReplyQueueDirection,
    /// The broker's error message.
    pub error: String,
}

/// The state of one backlog that expects acknowledgements.
#[derive(Debug, Default)]
struct LinkAckState {
    /// The readers in the topology, each with the time of its last reply.
    readers: BTreeMap<String, Option<Instant>>,
    /// Whether the log has named a reader that is too old for this release.
    has_reported_old_reader: bool,
    /// `None` with an explicit `acks: end-to-end`.
    negotiation: Option<ModeNegotiation>,
    /// Whether a reply has arrived that the negotiation has yet to see.
    has_new_reply: bool,
    /// The total of rejected lines in the last reply of each reader.
    rejected_lines: BTreeMap<String, u64>,
    /// The current run, once the link has started.
    run: Option<Epoch>,
    window: AckWindow,
    reader_paces: ReaderPaces,
    /// The link's pacer, once the link has started.
    pacer: CatchUpPacer,
    /// The link's record of its outages, once it has started.
    endpoint_health: EndpointHealth,
    /// When a message from this link last arrived at a reader.
    last_arrival_at: Option<Instant>,
    /// When a message with backlog priority, such as a watermark, first arrived.
    established_at: Option<Instant>,
    /// Whether a reader has reported that it gets no watermarks.
    is_watermark_wanted: bool,
    /// When heartbeats without a new watermark were last sent.
    last_heartbeat_at: Option<Instant>,
}

impl AckTracker {
    /// Applies a topology. `links` contains the readers of each backlog that expects acknowledgements.
    pub fn reconfigure(&self, links: &BTreeMap<String, Vec<String>>, negotiating_brokers: &BTreeSet<String>) {
        let mut state = self.state.lock();
        state.negotiating_brokers.clone_from(negotiating_brokers);
        state.links.retain(|name, _| links.contains_key(name));

        for (name, readers) in links {
            let link = state.links.entry(name.clone()).or_default();
            link.readers.retain(|reader, _| readers.contains(reader));
            for reader in readers {
                link.readers.entry(reader.clone()).or_insert(None);
            }
        }
    }

    /// Whether the readers of `backlog` have been receiving its watermarks for a while.
    pub fn are_watermarks_established(&self, backlog: &str) -> bool {
        let established_at = self
            .state
            .lock()
            .links
            .get(backlog)
            .and_then(|link| link.established_at);
        established_at.is_some_and(|time| time.elapsed() >= ESTABLISHMENT_DELAY)
    }

    /// The mode of `backlog`. `None` if it asks for no acknowledgements.
    pub fn mode(&self, backlog: &str) -> Option<LinkMode> {
        Some(self.state.lock().links.get(backlog)?.mode())
    }

    /// Whether messages from `backlog` are arriving at a reader. `None` if there is no sign of a reader that can reply.
    pub(crate) fn is_queue_read(&self, backlog: &str) -> Option<bool> {
        let state = self.state.lock();
        let link = state.links.get(backlog)?;
        match link.mode() {
            LinkMode::Unanswered | LinkMode::Denied => None,
            _ => Some(is_within_silence_timeout(link.last_arrival_at)),
        }
    }

    /// Whether `broker` lets this node use reply queues. `None` until it has responded.
    pub(crate) fn may_use_reply_queues(&self, broker: &str, direction: ReplyQueueDirection) -> Option<bool> {
        let state = self.state.lock();
        let key = (broker.to_owned(), direction);
        if state.rejections.contains_key(&key) {
            return Some(false);
        }
        state.acceptances.contains(&key).then_some(true)
    }

    /// Waits until `broker` has accepted or rejected the use of a reply queue. Cancel-safe.
    pub(crate) async fn wait_for_reply_queue_verdict(&self, broker: &str, direction: ReplyQueueDirection) {
        loop {
            // Subscribe before polling, so that a change in between is not missed.
            let next_change = self.reply_received.notified();
            if self.may_use_reply_queues(broker, direction).is_some() {
                return;
            }
            next_change.await;
        }
    }

    fn is_negotiating(&self, broker: &str) -> bool {
        self.state.lock().negotiating_brokers.contains(broker)
    }

    /// The current state, for the status.
    pub fn view(&self) -> AcksView {
        let state = self.state.lock();
        let mut view = AcksView {
            negotiating_brokers: state.negotiating_brokers.clone(),
            ..AcksView::default()
        };

        for (name, link) in &state.links {
            view.modes.insert(name.clone(), link.mode());
            if link.window.has_blocked_recently(Instant::now()) {
                view.paced_links.push(name.clone());
            }
            view.silent_readers
                .insert(name.clone(), link.silent_readers().cloned().collect());
            for (reader, replied_at) in &link.readers {
                if replied_at.is_none() {
                    view.unheard_readers.insert(reader.clone());
                }
            }
        }

        for ((broker, direction), error) in state.rejections.clone() {
            view.refusals.push(ReplyQueueRejection { broker, direction, error });
        }
        for (broker, since) in &state.blocked_since {
            view.blocking_brokers.insert(broker.clone(), since.elapsed());
        }
        view
    }

    /// Records that `broker` has confirmed no reply `since` then. An earlier start is kept.
    fn mark_blocking(&self, broker: &str, since: Instant) {
        self.state
            .lock()
            .blocked_since
            .entry(broker.to_owned())
            .or_insert(since);
    }

    fn clear_blocking(&self, broker: &str) {
        self.state.lock().blocked_since.remove(broker);
    }

    /// Records or clears the `error` with which `broker` rejects the use of a reply queue.
    fn set_reply_queue_rejection(&self, broker: &str, direction: ReplyQueueDirection, error: Option<String>) {
        let mut state = self.state.lock();
        let key = (broker.to_owned(), direction);
        if let Some(error) = error {
            state.acceptances.remove(&key);
            state.rejections.insert(key, error);
        } else {
            state.rejections.remove(&key);
        }
        self.reply_received.notify_waiters();
    }

    fn record_reply_queue_acceptance(&self, broker: &str, direction: ReplyQueueDirection) {
        self.state.lock().acceptances.insert((broker.to_owned(), direction));
        self.set_reply_queue_rejection(broker, direction, None);
    }

    /// The lines that the reader has rejected since its previous `reply`, for each backlog that it reads.
    fn count_new_rejections(&self, reply: &AckReply) -> Vec<(String, u64)> {
        let mut rejections = Vec::new();
        for (backlog, link) in &mut self.state.lock().links {
            if !link.readers.contains_key(&reply.reader) {
                continue;
            }

            let total = reply.rejected_lines;
            let previous_total = link
                .rejected_lines
                .insert(reply.reader.clone(), total)
                .unwrap_or(total);
            // A reader that has restarted counts from zero.
            let new_lines = total.checked_sub(previous_total).unwrap_or(total);
            if new_lines > 0 {
                rejections.push((backlog.clone(), new_lines));
            }
        }
        rejections
    }

    /// Applies a `reply` to all links, and wakes those that are waiting for their window.
    fn on_reply(&self, reply: &AckReply) {
        for link in self.state.lock().links.values_mut() {
            link.on_reply(reply, Instant::now());
        }
        self.reply_received.notify_waiters();
    }
}

impl LinkAckState {
    fn mode(&self) -> LinkMode {
        self.negotiation
            .as_ref()
            .map_or(LinkMode::EndToEnd, ModeNegotiation::mode)
    }

    /// Whether messages are arriving at the readers, and nothing suggests that another program gets any.
    fn is_read_only_by_nodes(&self) -> bool {
        match &self.negotiation {
            Some(negotiation) => {
                negotiation.allows_columnar(Instant::now()) && is_within_silence_timeout(self.last_arrival_at)
            }
            None => true,
        }
    }

    /// Whether a reader has stopped replying so recently that it may still have messages, which the broker will
    /// redeliver.
    fn has_failing_reader(&self) -> bool {
        let mut reply_times = self.readers.values().flatten();
        reply_times.any(|time| FAILING_READER_SILENCE.contains(&time.elapsed()))
    }

    fn on_reply(&mut self, reply: &AckReply, now: Instant) {
        let Some(run) = self.run else { return };

        // Such a reader counts as silent, so that a link with the default settings sends it text.
        if !reply.reads_columnar {
            if !std::mem::replace(&mut self.has_reported_old_reader, true) {
                tracing::warn!(node = reply.reader, "a reader runs an unsupported release: {UPGRADE_REMEDY}");
            }
            return;
        }

        let messages = &reply.messages;
        let latest_arrivals = messages.arrived.each_ref().map(|lane| lane.highest(run));
        let has_arrival = latest_arrivals.iter().any(Option::is_some);
        let has_acknowledgement = messages.done.highest(run).is_some();

        match self.readers.get_mut(&reply.reader) {
            Some(replied_at) => *replied_at = Some(now),
            // The reader may be missing from this agent's topology so far.
            None if has_arrival || has_acknowledgement => {}
            None => return,
        }

        self.has_new_reply = true;

        // The readers can set the pace only through the window, which a shared queue does without.
        let feedback = self.reader_paces.on_reply(&reply.reader, reply.pace, now);
        if self.mode() != LinkMode::Shared {
            self.pacer.set_feedback(feedback);
        }

        if reply.wants_watermark {
            self.is_watermark_wanted = true;
        }
        if has_arrival {
            self.last_arrival_at = Some(now);
        }

        // Watermarks have backlog priority, so only that lane shows that they reach a reader.
        if latest_arrivals[Lane::Backlog as usize].is_some() {
            self.established_at.get_or_insert(now);
        }

        let progress = ReaderAckProgress {
            acked_ranges: messages.done.ranges(run),
            latest_arrivals,
            is_busy: messages.pending.highest(run).is_some(),
            has_competitor_without_replies: self.readers.values().any(Option::is_none),
        };
        self.discount_outages();
        self.window.on_reply(&progress, now);
    }

    /// Keeps the window from blaming the readers for the time in which their replies could not arrive.
    fn discount_outages(&mut self) {
        if let Some(time) = self.endpoint_health.cut_off_at() {
            self.window.on_cut_off_until(time);
        }
    }

    /// The readers that have not replied recently.
    fn silent_readers(&self) -> impl Iterator<Item = &String> {
        self.readers
            .iter()
            .filter(|(_, replied_at)| !is_within_silence_timeout(**replied_at))
            .map(|(name, _)| name)
    }

    fn has_silent_reader(&self) -> bool {
        self.silent_readers().next().is_some()
    }

    /// The heartbeats to send while the `unacked_lanes` have messages at the broker.
    ///
    /// The spool suspects that a message is lost only when a later message of the same lane reaches a reader.
    /// Heartbeats serve as those later messages when the link has nothing else to send.
    ///
    /// A broker hands each message to one reader in turn, so consecutive copies reach all readers. Their number varies,
    /// so that a reader that is missing from the topology gets its turn too.
    fn take_due_heartbeats(&mut self, has_new_watermark: bool, unacked_lanes: Vec<Lane>) -> Vec<Lane> {
        let is_queue_read = is_within_silence_timeout(self.last_arrival_at);
        let mut copies = if is_queue_read {
            self.readers.len() + fastrand::usize(..2)
        } else if has_new_watermark && self.negotiation.is_some() {
            // The readers may be running, and only unable to reply.
            self.readers.len()
        } else {
            1
        };

        if has_new_watermark {
            if self.is_watermark_wanted && is_queue_read {
                copies = copies.max(MAX_WATERMARK_COPIES);
            }
            self.is_watermark_wanted = false;

            // A watermark has backlog priority, so the fresh lane needs its own heartbeat.
            let mut heartbeats = vec![Lane::Backlog; copies];
            if is_queue_read {
                heartbeats.extend(unacked_lanes.into_iter().filter(|&lane| lane == Lane::Fresh));
            }
            return heartbeats;
        }

        // Heartbeats would only pile up in a queue that nobody reads.
        if !is_queue_read && is_within_silence_timeout(self.last_heartbeat_at) {
            return Vec::new();
        }

        self.last_heartbeat_at = Some(Instant::now());
        unacked_lanes.repeat(copies)
    }
}

fn is_within_silence_timeout(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < READER_SILENCE_TIMEOUT)
}
