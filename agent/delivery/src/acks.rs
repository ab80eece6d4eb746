//! End-to-end acknowledgements through a broker.
//!
//! ```text
//!  agent                            broker                  reader (consumer or collecting agent)
//!  spool --> `source` --> sink ---> data queue -----------> subscription --> database or spool
//!    ^          ^                                                |
//!    '----- `receiver` <----------- reply queue <----------- `replier`
//! ```
//!
//! The queue decides the contract (`queue_choice`):
//!
//! | | named queue | private queue |
//! |---|---|---|
//! | is read by | any program | the nodes of the mesh |
//! | carries | text | columnar messages |
//! | a metric is delivered at | the broker's receipt | a reader's reply |
//! | a missing message is | reported by the readers | resent |
//!
//! With `acks: end-to-end`, only a reply counts on either queue. Replies use separate connections, so a failure there
//! never interrupts the metrics.
//!
//! The spool retains the batches and decides what is lost. This module holds the rest of the sender's state: the
//! `window` that paces each link, and what is known about the readers.
//!
//! Other users of the broker may be able to publish to a reply queue. A reply therefore counts only if it names one of
//! the agent's runs. A run is one start of a link on one queue. Its ID is 128 random bits, which on the private queue
//! only the readers see.

pub(crate) mod link;
mod named_acks;
pub(crate) mod private_queues;
mod queue_choice;
mod reader_pace;
pub(crate) mod receiver;
pub(crate) mod replier;
pub(crate) mod reply;
pub(crate) mod session;
pub(crate) mod source;
mod window;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use forwarder::endpoints::EndpointHealth;
use forwarder::pace::CatchUpPacer;
use forwarder::wire::SendSeqCounter;
use forwarder::{Epoch, Lane};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spool::{LinkMode, SeqRangeSet};
use tokio::sync::Notify;
use tokio::time::Instant;
use topology::model::NodeMeshContext;

use self::named_acks::NamedQueueAcks;
use self::private_queues::PrivateQueueStore;
use self::queue_choice::QueueChoice;
use self::reader_pace::ReaderPaces;
use self::reply::AckReply;
use self::window::{AckWindow, ReaderAckProgress};
use crate::timeouts::{ESTABLISHMENT_DELAY, FIRST_REPLY_DELAY, READER_SILENCE_TIMEOUT};

/// The number of copies of a watermark if a reader has been missing them.
const MAX_WATERMARK_COPIES: usize = 32;

/// The acknowledgement state of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct AckTracker {
    state: Arc<Mutex<AckTrackerState>>,
    /// Notified after each reply, and when a broker starts or stops refusing a queue.
    changed: Arc<Notify>,
    /// Which links use their private queue.
    pub private_queues: PrivateQueueStore,
}

#[derive(Debug, Default)]
struct AckTrackerState {
    /// By backlog name.
    links: BTreeMap<String, LinkAckState>,
    /// The broker's error, by broker and direction.
    rejections: BTreeMap<(String, ReplyQueueDirection), String>,
    /// The errors with which brokers refuse this node's subscriptions to private queues, by broker and queue.
    private_refusals: BTreeMap<(String, String), String>,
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
    /// The links that send to their private queue.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub private_links: Vec<String>,
    /// For each link on its named queue, the readers that do not read the private queue, if no other reader does.
    #[serde(skip)]
    pub readers_without_private_queue: BTreeMap<String, Vec<String>>,
    /// The private queues that this node may not use, each with its destination.
    #[serde(skip)]
    pub private_queue_refusals: Vec<(String, ReplyQueueRejection)>,
    /// The brokers without an `acks` setting. Their receipts count as delivery on the named queue.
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
    /// Whether some of them cannot query each other.
    has_isolated_readers: bool,
    choice: QueueChoice,
    named_acks: NamedQueueAcks,
    /// The broker's name and the destination of the private queue, once the link has started.
    broker: String,
    private_queue: String,
    /// The total of rejected lines in the last reply of each reader.
    rejected_lines: BTreeMap<String, u64>,
    /// The current run, once the link has started.
    run: Option<Epoch>,
    send_seqs: Option<SendSeqCounter>,
    /// When the run was first ready to send.
    ready_since: Option<Instant>,
    /// The send sequence number of the latest watermark.
    watermark_seq: Option<u64>,
    /// Whether the last reply has listed unfinished messages of the run.
    is_reader_busy: bool,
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
    /// Applies a topology.
    pub fn reconfigure(&self, mesh: &NodeMeshContext) {
        let links = &mesh.end_to_end_backlogs;
        let mut state = self.state.lock();
        state.negotiating_brokers.clone_from(&mesh.negotiating_brokers);
        state.links.retain(|name, _| links.contains_key(name));

        for (name, readers) in links {
            let link = state.links.entry(name.clone()).or_default();
            link.has_isolated_readers = mesh.backlogs_with_isolated_readers.contains(name);
            link.readers.retain(|reader, _| readers.contains(reader));
            link.choice.readers.retain(|reader, _| readers.contains(reader));
            for reader in readers {
                link.readers.entry(reader.clone()).or_default();
                link.choice.readers.entry(reader.clone()).or_default();
            }
        }
        self.changed.notify_waiters();
    }

    /// Whether the watermarks of `backlog` need no longer list the messages on the named queue. Either the readers have
    /// had the final list for a while, or they could never verify it, so that only the broker's receipts remain.
    pub fn may_forget_named_messages(&self, backlog: &str) -> bool {
        self.state.lock().links.get(backlog).is_some_and(|link| {
            link.is_established() || (link.has_isolated_readers && link.choice.mode() == LinkMode::Denied)
        })
    }

    /// What the readers have acknowledged on the named queue, for a watermark of `backlog` that lists `send_seqs`.
    pub fn named_queue_acks(&self, backlog: &str, send_seqs: &SeqRangeSet) -> SeqRangeSet {
        let mut state = self.state.lock();
        let link = state.links.get_mut(backlog).filter(|link| !link.is_established());
        link.map(|link| link.named_acks.for_watermark(send_seqs))
            .unwrap_or_default()
    }

    /// The mode of `backlog`. `None` if it asks for no acknowledgements.
    pub fn mode(&self, backlog: &str) -> Option<LinkMode> {
        Some(self.state.lock().links.get(backlog)?.choice.mode())
    }

    /// Whether messages from `backlog` are arriving at a reader. `None` if the link accepts no replay requests.
    pub fn is_queue_read(&self, backlog: &str) -> Option<bool> {
        let state = self.state.lock();
        let link = state.links.get(backlog)?;
        let gets_no_requests = link.choice.is_reply_queue_refused && link.choice.counts_receipts;
        (!gets_no_requests).then(|| is_within_silence_timeout(link.last_arrival_at))
    }

    /// Whether `broker` does not let this node use reply queues.
    pub(crate) fn is_reply_queue_rejected(&self, broker: &str, direction: ReplyQueueDirection) -> bool {
        self.state
            .lock()
            .rejections
            .contains_key(&(broker.to_owned(), direction))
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
            view.modes.insert(name.clone(), link.choice.mode());
            if link.choice.is_private {
                view.private_links.push(name.clone());
            } else if !link.choice.is_offered() && !link.choice.is_reply_queue_refused {
                let readers = link.choice.readers_without_private_queue().cloned().collect();
                view.readers_without_private_queue.insert(name.clone(), readers);
            }
            if let Some(error) = link.choice.refusal.clone()
                && !link.choice.is_reply_queue_refused
            {
                let direction = ReplyQueueDirection::Send;
                let refusal = ReplyQueueRejection { broker: link.broker.clone(), direction, error };
                view.private_queue_refusals
                    .push((link.private_queue.clone(), refusal));
            }
            if link.window.has_blocked_recently(Instant::now()) || link.is_about_to_move() {
                view.paced_links.push(name.clone());
            }
            let unheard_readers = link.readers.iter().filter(|(_, replied_at)| replied_at.is_none());
            view.unheard_readers
                .extend(unheard_readers.map(|(reader, _)| reader.clone()));
            view.silent_readers
                .insert(name.clone(), link.silent_readers().cloned().collect());
        }

        for ((broker, direction), error) in state.rejections.clone() {
            view.refusals.push(ReplyQueueRejection { broker, direction, error });
        }
        for ((broker, queue), error) in state.private_refusals.clone() {
            let direction = ReplyQueueDirection::Receive;
            view.private_queue_refusals
                .push((queue, ReplyQueueRejection { broker, direction, error }));
        }
        for (broker, since) in &state.blocked_since {
            view.blocking_brokers.insert(broker.clone(), since.elapsed());
        }
        view
    }

    /// Records or clears the `error` with which `broker` refuses this node's subscription to the private `queue`.
    pub(crate) fn set_private_refusal(&self, broker: &str, queue: &str, error: Option<String>) {
        let refusals = &mut self.state.lock().private_refusals;
        let key = (broker.to_owned(), queue.to_owned());
        refusals.remove(&key);
        refusals.extend(error.map(|error| (key, error)));
    }

    /// Records that `broker` has confirmed no reply `since` then. An earlier start is kept.
    fn mark_blocking(&self, broker: &str, since: Instant) {
        let blocked_since = &mut self.state.lock().blocked_since;
        blocked_since.entry(broker.to_owned()).or_insert(since);
    }

    fn clear_blocking(&self, broker: &str) {
        self.state.lock().blocked_since.remove(broker);
    }

    /// Records or clears the `error` with which `broker` rejects the use of a reply queue.
    fn set_reply_queue_rejection(&self, broker: &str, direction: ReplyQueueDirection, error: Option<String>) {
        let mut state = self.state.lock();
        let key = (broker.to_owned(), direction);
        if let Some(error) = error {
            state.rejections.insert(key, error);
        } else {
            state.rejections.remove(&key);
        }
        self.changed.notify_waiters();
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

    /// The runs of a named queue are public, so `reply` needs no authentication for this.
    fn record_named_queue_acks(&self, reply: &AckReply) {
        for link in self.state.lock().links.values_mut() {
            link.named_acks.record(&reply.done);
        }
    }

    /// Applies a `reply` to all links, and wakes those that are waiting for their window.
    fn on_reply(&self, reply: &AckReply) {
        for link in self.state.lock().links.values_mut() {
            link.on_reply(reply, Instant::now());
        }
        self.changed.notify_waiters();
    }
}

impl LinkAckState {
    fn is_established(&self) -> bool {
        self.established_at
            .is_some_and(|time| time.elapsed() >= ESTABLISHMENT_DELAY)
    }

    /// Whether `lane` may send another batch.
    fn poll_may_send(&mut self, lane: Lane) -> bool {
        // If the readers are running, a new link moves before it has sent anything. Otherwise the backlog waits for the
        // move, which also lets the named queue drain.
        let is_new = self.ready_since.get_or_insert_with(Instant::now).elapsed() < FIRST_REPLY_DELAY;
        let may_move = !self.choice.is_private && !self.choice.is_denied();
        if (is_new && may_move) || (lane == Lane::Backlog && self.is_about_to_move()) {
            return false;
        }

        // The readers of the named queue may be unable to reply.
        let expects_replies = self.choice.is_private || self.readers.values().any(Option::is_some);
        if !expects_replies || self.choice.mode() != LinkMode::EndToEnd {
            return true;
        }
        self.discount_outages();
        self.window.poll_may_send(lane, Instant::now())
    }

    /// Whether the link only waits for its messages to leave the named queue, from which a reader is taking them.
    fn is_about_to_move(&self) -> bool {
        let is_queue_read = is_within_silence_timeout(self.last_arrival_at);
        !self.choice.is_private && self.choice.is_offered() && !self.choice.is_denied() && is_queue_read
    }

    /// Whether the latest watermark has passed through the named queue. The readers take a watermark as evidence that
    /// earlier messages are lost, so none may overtake a long queue. In strict order, no message may overtake another.
    fn has_named_queue_drained(&self, is_ordered: bool) -> bool {
        let (Some(watermark_seq), Some(send_seqs)) = (self.watermark_seq, &self.send_seqs) else {
            return false;
        };
        let is_finished = watermark_seq == send_seqs.peek().number && !self.is_reader_busy;
        self.window.latest_arrival(Lane::Backlog) >= watermark_seq && (is_finished || !is_ordered)
    }

    fn on_reply(&mut self, reply: &AckReply, now: Instant) {
        let Some(run) = self.run else { return };

        let latest_arrivals = reply.arrived.each_ref().map(|lane| lane.highest_message(run));
        let has_arrival = latest_arrivals.iter().any(Option::is_some);
        let has_acknowledgement = reply.done.highest(run).is_some();

        match self.readers.get_mut(&reply.reader) {
            Some(replied_at) => *replied_at = Some(now),
            // The reader may be missing from this agent's topology so far.
            None if has_arrival || has_acknowledgement => {}
            None => return,
        }

        if let Some(reads) = reply.reads_private_queue(&self.private_queue)
            && let Some(entry) = self.choice.readers.get_mut(&reply.reader)
        {
            *entry = Some(reads);
        }

        // The readers can set the pace only through the window.
        let is_end_to_end = self.choice.mode() == LinkMode::EndToEnd;
        let feedback = self.reader_paces.on_reply(&reply.reader, reply.pace, now);
        self.pacer.set_feedback(feedback.filter(|_| is_end_to_end));

        if reply.wants_watermark {
            self.is_watermark_wanted = true;
        }
        if has_arrival {
            self.last_arrival_at = Some(now);
        }

        // Watermarks have backlog priority, so only that lane shows that they reach a reader.
        if is_end_to_end && latest_arrivals[Lane::Backlog as usize].is_some() {
            self.established_at.get_or_insert(now);
        }

        self.is_reader_busy = reply.pending.highest(run).is_some();
        let progress = ReaderAckProgress {
            acked_ranges: reply.done.ranges(run),
            latest_arrivals,
            is_busy: self.is_reader_busy,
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
        } else if has_new_watermark && self.choice.mode() != LinkMode::EndToEnd {
            // The readers may be running, and only unable to reply.
            self.readers.len()
        } else {
            1
        };

        if has_new_watermark {
            self.watermark_seq = self.send_seqs.as_ref().map(|send_seqs| send_seqs.peek().number);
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
