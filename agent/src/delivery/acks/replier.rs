//! Sends a reader's replies to the agents whose messages it gets from one broker.
//!
//! A reply lists what has happened since the previous one. Every few seconds it also repeats, from the spool's records,
//! everything that the agent is still waiting for. A lost reply, or a restart at either end, therefore causes no resend.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use forwarder::stomp::{Connection, StompEnd};
use forwarder::wire::{Envelope, SEND_SEQ_MAX, SendSeq};
use forwarder::{Clock, Connect, Epoch};
use parking_lot::Mutex;
use spool::{Acknowledgement, NumberSet, ReadConsistency, Spool, SpoolHandle};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::model::reply_queue;

use super::reply::{self, Reply};
use super::session::{CLOSE_TIMEOUT, Sessions};
use super::{Acks, Direction};
use crate::delivery::replay::Replays;
use crate::delivery::watermark::WatermarkTracker;

/// The interval between replies while an agent's backlog is waiting for them.
const PROMPT: Duration = Duration::from_millis(250);
/// The interval while there is anything else to report.
const LAZY: Duration = Duration::from_secs(2);
/// The interval between empty replies, which show that this reader can acknowledge.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// The interval between repetitions.
const REPEAT: Duration = Duration::from_secs(4);
/// Replies request a receipt once the last receipt is this old.
const RECEIPT_INTERVAL: Duration = Duration::from_secs(10);
/// A session fails after this long without a receipt, because a broker may send heartbeats but accept no messages.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Replies to an agent stop once only other agents have sent requests for this long, which bounds the queue of an agent
/// that is gone. During a database outage no requests arrive, and the replies keep the agents' windows closed.
const ACTIVE_FOR: Duration = Duration::from_secs(3600);
/// A reader requests more watermarks after this long without one.
const WATERMARK_OVERDUE: Duration = Duration::from_secs(25);
/// A hung disk must not stop the replies.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of repeated ranges per run, and of new acknowledgements per reply.
const RANGES_MAX: usize = 4096;
/// Maximum number of runs per reply.
const RUNS_MAX: usize = 64;
/// Maximum number of runs that an otherwise empty reply echoes.
const ECHOED_RUNS_MAX: usize = 4;

/// Collects and sends the replies for one subscription. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Replier {
    broker: String,
    watermark_tracker: WatermarkTracker,
    replays: Replays,
    /// By agent name.
    senders: Arc<Mutex<BTreeMap<String, Sender>>>,
    /// Notified when a reply becomes due earlier than planned.
    hurry: Arc<Notify>,
}

/// The content and schedule of the next reply to one agent.
struct Sender {
    /// The messages to acknowledge.
    done: Vec<SendSeq>,
    /// Per lane, the latest arrival of each run.
    arrived: [BTreeMap<Epoch, u64>; 2],
    /// For each run, the number from which to repeat.
    wanted: BTreeMap<Epoch, u64>,
    /// The runs whose messages arrived last, newest first.
    recent_runs: Vec<Epoch>,
    /// The latest message whose request was urgent.
    urgent: Option<SendSeq>,

    requested_at: Instant,
    watermark_at: Instant,
    replied_at: Instant,
    reply_at: Instant,
    repeat_at: Instant,
}

/// A reply that still lacks the information from the spool.
struct ReplyDraft {
    reply: Reply,
    /// The numbers from which it must repeat the acknowledgements.
    repeat_from: NumberSet,
}

/// Which agents get a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplyRecipients {
    All,
    /// Only the agents whose reply is due.
    Due,
}

impl Sender {
    fn new(now: Instant) -> Self {
        Self {
            done: Vec::new(),
            arrived: Default::default(),
            wanted: BTreeMap::new(),
            recent_runs: Vec::new(),
            urgent: None,
            requested_at: now,
            watermark_at: now,
            replied_at: now,
            reply_at: now,
            repeat_at: now,
        }
    }

    /// Sends the next reply at most `interval` after the last.
    fn reply_within(&mut self, interval: Duration, schedule_changed: &Notify) {
        let deadline = self.replied_at + interval;
        if deadline < self.reply_at {
            self.reply_at = deadline;
            schedule_changed.notify_one();
        }
    }

    /// Builds the next reply, and schedules the one after it.
    fn take_reply(&mut self, reader: &str, in_progress: NumberSet, now: Instant) -> ReplyDraft {
        let mut repeat_from = NumberSet::default();
        if now >= self.repeat_at && !self.wanted.is_empty() {
            repeat_from = take_send_seqs(&mut self.wanted);
            self.repeat_at = now + REPEAT;
        }

        let is_idle = in_progress.is_empty() && self.wanted.is_empty();
        let interval = if is_idle { KEEPALIVE } else { LAZY };
        self.replied_at = now;
        self.reply_at = now + interval;

        let messages = Acknowledgement {
            done: std::mem::take(&mut self.done).into_iter().collect(),
            pending: in_progress,
            arrived: self.arrived.each_mut().map(take_send_seqs),
        };
        let wants_watermark = now >= self.watermark_at + WATERMARK_OVERDUE;
        let mut reply = Reply { reader: reader.to_owned(), wants_watermark, messages, ..Reply::default() };

        // The agent ignores a reply that names none of its runs.
        if !reply.has_runs() {
            reply.runs = self.recent_runs.iter().map(Epoch::to_string).collect();
        }
        ReplyDraft { reply, repeat_from }
    }
}

impl Replier {
    /// Creates the replier for a subscription at `broker`. It starts by greeting the agents that expect replies.
    pub(crate) fn new(broker: &str, watermark_tracker: WatermarkTracker, replays: Replays) -> Self {
        let mut senders = BTreeMap::new();
        for feed in &watermark_tracker.plan().feeds {
            if feed.is_acknowledged && feed.broker.as_deref() == Some(broker) {
                senders.insert(feed.sender.clone(), Sender::new(Instant::now()));
            }
        }

        Self {
            broker: broker.to_owned(),
            watermark_tracker,
            replays,
            senders: Arc::new(Mutex::new(senders)),
            hurry: Arc::default(),
        }
    }

    /// Records the arrival of a message. The caller has checked that its sender is in the topology.
    pub(crate) fn arrived(&self, envelope: Envelope<'_>) {
        let mut senders = self.senders.lock();
        let now = Instant::now();

        let Some(request) = envelope.request else {
            // The agent does not want replies, or no longer does.
            senders.remove(envelope.sender);
            return;
        };

        let state = match senders.entry(envelope.sender.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                // The first reply is due at once.
                self.hurry.notify_one();
                entry.insert(Sender::new(now))
            }
        };
        state.requested_at = now;

        let send_seq = envelope.send_seq;
        state.recent_runs.retain(|&run| run != send_seq.run);
        state.recent_runs.insert(0, send_seq.run);
        state.recent_runs.truncate(ECHOED_RUNS_MAX);

        if envelope.is_heartbeat {
            state.watermark_at = now;
        }
        if request.is_urgent {
            state.urgent = Some(send_seq);
        }

        raise(&mut state.arrived[envelope.lane as usize], send_seq);
        for oldest_unacked in request.oldest {
            raise(&mut state.wanted, oldest_unacked);
        }
        state.reply_within(LAZY, &self.hurry);
    }

    /// Records that a message from `sender` is in the database or in this node's spool.
    pub(crate) fn done(&self, sender: &str, send_seq: SendSeq) {
        let mut senders = self.senders.lock();
        let Some(state) = senders.get_mut(sender) else { return };

        // Beyond the limit, a later reply repeats the acknowledgement from the spool's records.
        if state.done.len() < RANGES_MAX {
            state.done.push(send_seq);
        }

        // An urgent request also covers the earlier messages of its run.
        let is_urgent =
            state.urgent.is_some_and(|urgent_seq| urgent_seq.run == send_seq.run && urgent_seq >= send_seq);
        let interval = if is_urgent { PROMPT } else { LAZY };
        state.reply_within(interval, &self.hurry);
    }

    /// Sends replies while `subscription` runs, and the last ones once it has finished.
    pub(crate) async fn run_beside<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        subscription: impl Future<Output = ()>,
        connect: impl Connect<Session = Connection<S>>,
        acks: &Acks,
        spool: &SpoolHandle,
        clock: &Clock,
    ) {
        let stop = CancellationToken::new();
        let subscription = async {
            subscription.await;
            stop.cancel();

            // This bounds the time for the last replies.
            sleep(LOOKUP_TIMEOUT + CLOSE_TIMEOUT).await;
        };

        let replies = async {
            let mut sessions = Sessions::new(connect, acks, &self.broker, Direction::Send);
            while let Some(connection) = stop.run_until_cancelled(self.open_when_needed(&mut sessions)).await
            {
                if let Err(error) = self.reply(connection, &mut sessions, spool, clock, &stop).await {
                    sessions.failed(error);
                }
            }
        };

        tokio::select! {
            biased;
            () = replies => {}
            () = subscription => {}
        }
    }

    /// Opens a session once an agent wants replies.
    async fn open_when_needed<C: Connect>(&self, sessions: &mut Sessions<'_, C>) -> C::Session {
        while self.next_reply_at().is_none() {
            // An earlier rejection no longer matters.
            sessions.accepted();
            self.hurry.notified().await;
        }
        sessions.open().await
    }

    /// Forgets the agents that are gone, and returns when the next reply is due. `None` if no agent wants replies.
    fn next_reply_at(&self) -> Option<Instant> {
        let mut senders = self.senders.lock();
        let latest_request = senders.values().map(|sender| sender.requested_at).max()?;
        senders.retain(|_, sender| latest_request < sender.requested_at + ACTIVE_FOR);
        senders.values().map(|sender| sender.reply_at).min()
    }

    /// Sends replies over one session until `stop`, a failback, or until no agent wants any.
    async fn reply<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut connection: Connection<S>,
        sessions: &mut Sessions<'_, impl Connect>,
        spool: &SpoolHandle,
        clock: &Clock,
        stop: &CancellationToken,
    ) -> Result<(), StompEnd> {
        if let Some(result) = stop.run_until_cancelled(self.greet(&mut connection, spool, clock)).await {
            result?;
            sessions.accepted();
        }

        let mut failback = pin!(sessions.better());
        while self.next_reply_at().is_some() {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = &mut failback => break,
                result = self.send_until_receipt(&mut connection, SILENCE_MAX, spool, clock) => result?,
            }
        }

        let expected_receipts = self.send_all(&mut connection, spool, clock).await;
        let receipt_timeout = CLOSE_TIMEOUT / 2;
        let deadline = Instant::now() + receipt_timeout;
        for _ in 0..expected_receipts {
            let Ok(receipt) = timeout_at(deadline, connection.next()).await else { break };
            receipt?;
        }
        connection.close(CLOSE_TIMEOUT).await
    }

    /// Sends a reply to every agent, and returns once the broker has sent that many receipts. RabbitMQ 4.4 sends none
    /// for a queue that does not exist, so other replies continue in the meantime, and their receipts count too.
    async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: &mut Connection<S>,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Result<(), StompEnd> {
        let expected_receipts = self.send_all(connection, spool, clock).await;
        for _ in 0..expected_receipts {
            self.send_until_receipt(connection, reply::RESPONSE_TIMEOUT, spool, clock).await?;
        }
        Ok(())
    }

    /// Sends the replies as they become due, until a receipt arrives or no agent wants any. Fails after `timeout`.
    async fn send_until_receipt<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: &mut Connection<S>,
        timeout: Duration,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Result<(), StompEnd> {
        let started_at = Instant::now();
        while let Some(reply_at) = self.next_reply_at() {
            let receipt = tokio::select! {
                biased;
                () = sleep_until(reply_at) => {
                    let wants_receipt = started_at.elapsed() >= RECEIPT_INTERVAL;
                    for (queue, reply) in self.take_replies(ReplyRecipients::Due, spool, clock).await {
                        reply.send(connection, &queue, wants_receipt, clock.now());
                    }
                    connection.flushed(0).await?
                }
                () = self.hurry.notified() => None,
                incoming = connection.next() => Some(incoming?),
                () = sleep_until(started_at + timeout) => return Err(StompEnd::Silent(timeout)),
            };

            if receipt.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Queues a reply to every agent, each with a request for a receipt. Returns their number.
    async fn send_all<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: &mut Connection<S>,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> usize {
        let replies = self.take_replies(ReplyRecipients::All, spool, clock).await;
        for (queue, reply) in &replies {
            reply.send(connection, queue, true, clock.now());
        }
        replies.len()
    }

    /// Builds the replies to the `recipients`. Returns each with its queue.
    async fn take_replies(
        &self,
        recipients: ReplyRecipients,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Vec<(String, Reply)> {
        let plan = self.watermark_tracker.plan();
        let now = Instant::now();

        // Draft all replies first, because the lock cannot be held during the spool lookups.
        let mut drafts = Vec::new();
        for (sender, state) in self.senders.lock().iter_mut() {
            if recipients == ReplyRecipients::All || state.reply_at <= now {
                let in_progress = self.watermark_tracker.in_progress(sender);
                drafts.push((sender.clone(), state.take_reply(&plan.node, in_progress, now)));
            }
        }

        let lookup_deadline = now + LOOKUP_TIMEOUT;
        let mut replies = Vec::new();
        for (sender, ReplyDraft { mut reply, repeat_from }) in drafts {
            let queue = reply_queue(&plan.mesh, &sender);
            reply.spool = self.watermark_tracker.own_spool(&sender);
            reply.replays = self.replays.requests_for(&sender, clock.now());

            // No message has arrived since this node started, but its records have the agent's earlier runs.
            if !reply.has_runs() {
                let sender = sender.clone();
                let lookup = spool.inspect(move |spool| spool.redeemed_runs(&sender));
                if let Ok(Ok(runs)) = timeout_at(lookup_deadline, lookup).await {
                    reply.runs = runs.iter().map(Epoch::to_string).collect();
                }
            }

            if !repeat_from.is_empty() {
                let lookup = spool.read_at(ReadConsistency::Recent, move |spool: &mut Spool| {
                    spool.redeemed(&sender, &repeat_from, RANGES_MAX)
                });
                if let Ok(Ok(processed_seqs)) = timeout_at(lookup_deadline, lookup).await {
                    repeat(&mut reply.messages, &processed_seqs);
                }
            }

            replies.push((queue, reply));
        }
        replies
    }
}

/// Raises the number of a run to `send_seq`.
fn raise(seqs_by_run: &mut BTreeMap<Epoch, u64>, send_seq: SendSeq) {
    if seqs_by_run.len() < RUNS_MAX {
        let highest = seqs_by_run.entry(send_seq.run).or_default();
        *highest = send_seq.number.max(*highest);
    }
}

/// Empties `seqs_by_run` into a set.
fn take_send_seqs(seqs_by_run: &mut BTreeMap<Epoch, u64>) -> NumberSet {
    std::mem::take(seqs_by_run).into_iter().map(|(run, number)| SendSeq { run, number }).collect()
}

/// Adds the `processed_seqs` from the spool's records to a reply.
fn repeat(messages: &mut Acknowledgement, processed_seqs: &NumberSet) {
    messages.done = messages.done.union(processed_seqs);

    // A list that reaches the limit may be truncated, and the agent must not count the rest as lost.
    for run in processed_seqs.firsts().filter_map(|(run, _)| Epoch::parse(run)) {
        if let Some(&(first, _)) = processed_seqs.ranges(run).get(RANGES_MAX - 1) {
            let remainder = NumberSet::of_epoch(run, vec![(first, SEND_SEQ_MAX)]);
            messages.pending = messages.pending.union(&remainder);
        }
    }
}
