//! Builds and schedules a reader's replies to the agents whose messages it gets from one broker.
//!
//! A reply lists what has happened since the previous one. Every few seconds it also repeats, from the spool's records,
//! everything that the agent is still waiting for. A lost reply, or a restart at either end, therefore causes no resend.

mod sending;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use forwarder::pace::CatchUpPacer;
use forwarder::wire::{BrokerMessageEnvelope, MAX_SEND_SEQ, SendSeq};
use forwarder::{Clock, Epoch};
use parking_lot::Mutex;
use spool::{ReadConsistency, SeqRangeSet, Spool, SpoolHandle};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use topology::model::reply_queue_name;

use super::reader_pace::ReaderPace;
use super::reply::AckReply;
use crate::replay::ReplayManager;
use crate::timeouts::{
    KEEPALIVE_INTERVAL, LOOKUP_TIMEOUT, REPEAT_INTERVAL, REPLY_INTERVAL, URGENT_REPLY_INTERVAL,
    WATERMARK_TIMEOUT,
};
use crate::watermark::WatermarkTracker;

/// Replies to an agent stop once only other agents have sent requests for this long, which bounds the queue of an agent
/// that is gone. During a database outage no requests arrive, and the replies keep the agents' windows closed.
const INACTIVE_AGENT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum number of repeated ranges per run.
const MAX_REPEATED_RANGES: usize = 4096;
/// Maximum number of new acknowledgements per reply.
const MAX_NEW_ACKS_PER_REPLY: usize = 4096;
/// Maximum number of runs per reply.
const MAX_RUNS_PER_REPLY: usize = 64;
/// Maximum number of runs that an otherwise empty reply echoes.
const MAX_ECHOED_RUNS: usize = 4;

/// Collects and sends the replies for one subscription. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AckReplier {
    broker: String,
    watermark_tracker: WatermarkTracker,
    replays: ReplayManager,
    /// Set in a consumer.
    pub(crate) pacer: Option<CatchUpPacer>,
    /// The destination of the private queue that stands in for the subscription's queue.
    pub(crate) private_queue: String,
    /// `None` until the broker has responded to the subscription.
    reads_private_queue: Arc<Mutex<Option<bool>>>,
    /// By agent name.
    senders: Arc<Mutex<BTreeMap<String, PendingEndToEndAckReply>>>,
    /// Notified when a reply becomes due earlier than planned.
    schedule_changed: Arc<Notify>,
}

/// The content and schedule of the next reply to one agent.
struct PendingEndToEndAckReply {
    /// The messages to acknowledge.
    processed_seqs: Vec<SendSeq>,
    /// All lines of the agent that this reader has rejected. A total survives the loss of a reply.
    rejected_lines: u64,
    /// Per lane, the latest arrival of each run.
    latest_arrivals: [BTreeMap<Epoch, u64>; 2],
    /// For each run, the oldest message that the agent reports as unacknowledged. Replies can be lost, so the
    /// acknowledgements from this number on are repeated from the spool's records.
    repeat_from: BTreeMap<Epoch, u64>,
    /// The runs whose messages arrived last, newest first.
    recent_runs: Vec<Epoch>,
    /// The latest message whose request was urgent.
    latest_urgent_seq: Option<SendSeq>,

    last_request_at: Instant,
    last_watermark_at: Instant,
    last_reply_at: Instant,
    next_reply_at: Instant,
    next_repeat_at: Instant,
}

/// A reply that still lacks the information from the spool.
struct AckReplyDraft {
    reply: AckReply,
    /// The numbers from which it must repeat the acknowledgements.
    repeat_from: SeqRangeSet,
}

/// Which agents get a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AckReplyRecipients {
    All,
    /// Only the agents whose reply is due.
    Due,
}

impl PendingEndToEndAckReply {
    fn new(now: Instant) -> Self {
        Self {
            processed_seqs: Vec::new(),
            rejected_lines: 0,
            latest_arrivals: Default::default(),
            repeat_from: BTreeMap::new(),
            recent_runs: Vec::new(),
            latest_urgent_seq: None,
            last_request_at: now,
            last_watermark_at: now,
            last_reply_at: now,
            next_reply_at: now,
            next_repeat_at: now,
        }
    }

    /// Sends the next reply at most `interval` after the last.
    fn cap_reply_interval(&mut self, interval: Duration, schedule_changed: &Notify) {
        let deadline = self.last_reply_at + interval;
        if deadline < self.next_reply_at {
            self.next_reply_at = deadline;
            schedule_changed.notify_one();
        }
    }

    /// Builds the next reply, and schedules the one after it.
    fn take_reply(&mut self, reader: &str, in_progress: SeqRangeSet, now: Instant) -> AckReplyDraft {
        let mut repeat_from = SeqRangeSet::default();
        if now >= self.next_repeat_at && !self.repeat_from.is_empty() {
            repeat_from = take_send_seqs(&mut self.repeat_from);
            self.next_repeat_at = now + REPEAT_INTERVAL;
        }

        let is_idle = in_progress.is_empty() && self.repeat_from.is_empty();
        let interval = if is_idle { KEEPALIVE_INTERVAL } else { REPLY_INTERVAL };
        self.last_reply_at = now;
        self.next_reply_at = now + interval;

        let mut reply = AckReply {
            reader: reader.to_owned(),
            wants_watermark: now >= self.last_watermark_at + WATERMARK_TIMEOUT,
            reads_columnar: true,
            rejected_lines: self.rejected_lines,
            done: std::mem::take(&mut self.processed_seqs).into_iter().collect(),
            pending: in_progress,
            arrived: self.latest_arrivals.each_mut().map(take_send_seqs),
            ..AckReply::default()
        };

        // The agent ignores a reply that names none of its runs.
        if !reply.has_runs() {
            reply.runs = self.recent_runs.iter().map(Epoch::to_string).collect();
        }
        AckReplyDraft { reply, repeat_from }
    }
}

impl AckReplier {
    /// Creates the replier for a subscription at `broker`. It starts by greeting the agents that expect replies.
    pub(crate) fn new(
        broker: &str,
        private_queue: String,
        watermark_tracker: WatermarkTracker,
        replays: ReplayManager,
    ) -> Self {
        let mut senders = BTreeMap::new();
        for feed in &watermark_tracker.plan().feeds {
            if feed.has_end_to_end_acks && feed.broker.as_deref() == Some(broker) {
                senders.insert(feed.sender.clone(), PendingEndToEndAckReply::new(Instant::now()));
            }
        }

        Self {
            broker: broker.to_owned(),
            watermark_tracker,
            replays,
            pacer: None,
            private_queue,
            reads_private_queue: Arc::default(),
            senders: Arc::new(Mutex::new(senders)),
            schedule_changed: Arc::default(),
        }
    }

    /// Records whether this node reads the private queue, and tells the agents about a change at once.
    pub(crate) fn set_reads_private_queue(&self, is_reading: bool) {
        if self.reads_private_queue.lock().replace(is_reading) == Some(is_reading) {
            return;
        }
        for state in self.senders.lock().values_mut() {
            state.cap_reply_interval(Duration::ZERO, &self.schedule_changed);
        }
    }

    /// Records the arrival of a message. The caller has checked that its sender is in the topology.
    pub(crate) fn on_message_received(&self, envelope: BrokerMessageEnvelope<'_>) {
        let mut senders = self.senders.lock();
        let now = Instant::now();

        let Some(request) = envelope.ack_request else {
            // On the named queue, a link asks only in its heartbeats, to learn whether it can move.
            if envelope.is_heartbeat || !self.watermark_tracker.expects_replies(envelope.sender) {
                senders.remove(envelope.sender);
            }
            return;
        };

        let state = match senders.entry(envelope.sender.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                // The first reply is due at once.
                self.schedule_changed.notify_one();
                entry.insert(PendingEndToEndAckReply::new(now))
            }
        };
        state.last_request_at = now;

        let send_seq = envelope.send_seq;
        state.recent_runs.retain(|&run| run != send_seq.run);
        state.recent_runs.insert(0, send_seq.run);
        state.recent_runs.truncate(MAX_ECHOED_RUNS);

        if envelope.is_heartbeat {
            state.last_watermark_at = now;
        }
        if request.is_urgent {
            state.latest_urgent_seq = Some(send_seq);
        }

        record_highest_seq(&mut state.latest_arrivals[envelope.lane as usize], send_seq);
        for oldest_unacked in request.oldest_unacked {
            record_highest_seq(&mut state.repeat_from, oldest_unacked);
        }
        state.cap_reply_interval(REPLY_INTERVAL, &self.schedule_changed);
    }

    /// Records that a message from `sender` is in the database or in this node's spool, apart from its `rejected_lines`.
    pub(crate) fn on_message_processed(&self, sender: &str, send_seq: SendSeq, rejected_lines: u64) {
        let mut senders = self.senders.lock();
        let Some(state) = senders.get_mut(sender) else { return };
        state.rejected_lines += rejected_lines;

        // Beyond the limit, a later reply repeats the acknowledgement from the spool's records.
        if state.processed_seqs.len() < MAX_NEW_ACKS_PER_REPLY {
            state.processed_seqs.push(send_seq);
        }

        // An urgent request also covers the earlier messages of its run.
        let is_urgent = state
            .latest_urgent_seq
            .is_some_and(|urgent_seq| urgent_seq.run == send_seq.run && urgent_seq >= send_seq);
        let interval = if is_urgent {
            URGENT_REPLY_INTERVAL
        } else {
            REPLY_INTERVAL
        };
        state.cap_reply_interval(interval, &self.schedule_changed);
    }

    /// Forgets the agents that are gone, and returns when the next reply is due. `None` if no agent wants replies.
    fn prune_and_find_next_reply_time(&self) -> Option<Instant> {
        let mut senders = self.senders.lock();
        let latest_request = senders.values().map(|sender| sender.last_request_at).max()?;
        senders.retain(|_, sender| latest_request < sender.last_request_at + INACTIVE_AGENT_TIMEOUT);
        senders.values().map(|sender| sender.next_reply_at).min()
    }

    /// Builds the replies to the `recipients`. Returns each with its queue.
    async fn take_replies(
        &self,
        recipients: AckReplyRecipients,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Vec<(String, AckReply)> {
        let plan = self.watermark_tracker.plan();
        let now = Instant::now();

        // Draft all replies first, because the lock cannot be held during the spool lookups.
        let mut drafts = Vec::new();
        for (sender, state) in self.senders.lock().iter_mut() {
            if recipients == AckReplyRecipients::All || state.next_reply_at <= now {
                let in_progress = self.watermark_tracker.in_progress_seqs(sender);
                drafts.push((sender.clone(), state.take_reply(&plan.node, in_progress, now)));
            }
        }

        let lookup_deadline = now + LOOKUP_TIMEOUT;
        let mut replies = Vec::new();
        for (sender, AckReplyDraft { mut reply, repeat_from }) in drafts {
            let queue = reply_queue_name(&plan.mesh, &sender);
            let offer = self
                .reads_private_queue
                .lock()
                .map(|reads| (self.private_queue.clone(), reads));
            reply.private_queues = Some(BTreeMap::from_iter(offer));
            reply.sent_ms = Some(clock.now());
            reply.spool = self.watermark_tracker.describe_own_spool(&sender);
            reply.pace = self.pacer.as_ref().and_then(ReaderPace::from_pacer);

            let requests = self.replays.requests_for(&sender, clock.now()).into_iter();
            (reply.replays, reply.database_replays) =
                requests.partition(|request| request.database.is_none());

            // No message has arrived since this node started, but its records have the agent's earlier runs.
            if !reply.has_runs() {
                let sender = sender.clone();
                let lookup = spool.run_on_thread(move |spool| spool.processed_runs(&sender));
                if let Ok(Ok(runs)) = timeout_at(lookup_deadline, lookup).await {
                    reply.runs = runs.iter().map(Epoch::to_string).collect();
                }
            }

            if !repeat_from.is_empty() {
                let lookup =
                    spool.read_with_consistency(ReadConsistency::Recent, move |spool: &mut Spool| {
                        spool.processed_send_seqs(&sender, &repeat_from, MAX_REPEATED_RANGES)
                    });
                if let Ok(Ok(processed_seqs)) = timeout_at(lookup_deadline, lookup).await {
                    add_repeated_acks(&mut reply, &processed_seqs);
                }
            }

            replies.push((queue, reply));
        }
        replies
    }
}

/// Raises the number of a run to `send_seq`.
fn record_highest_seq(seqs_by_run: &mut BTreeMap<Epoch, u64>, send_seq: SendSeq) {
    if seqs_by_run.len() < MAX_RUNS_PER_REPLY {
        let highest = seqs_by_run.entry(send_seq.run).or_default();
        *highest = send_seq.number.max(*highest);
    }
}

/// Empties `seqs_by_run` into a set.
fn take_send_seqs(seqs_by_run: &mut BTreeMap<Epoch, u64>) -> SeqRangeSet {
    std::mem::take(seqs_by_run)
        .into_iter()
        .map(|(run, number)| SendSeq { run, number })
        .collect()
}

/// Adds the `processed_seqs` from the spool's records to a reply.
fn add_repeated_acks(reply: &mut AckReply, processed_seqs: &SeqRangeSet) {
    reply.done = reply.done.union(processed_seqs);

    // The lookup returns at most `MAX_REPEATED_RANGES` ranges per run, so a full list may omit processed messages. The
    // agent resends overtaken messages that are neither done nor pending, so report the rest as pending.
    for run in processed_seqs
        .lowest_per_epoch()
        .filter_map(|(run, _)| Epoch::parse(run))
    {
        if let Some(&(first, _)) = processed_seqs.ranges(run).get(MAX_REPEATED_RANGES - 1) {
            let remainder = SeqRangeSet::from_ranges(run, vec![(first, MAX_SEND_SEQ)]);
            reply.pending = reply.pending.union(&remainder);
        }
    }
}
