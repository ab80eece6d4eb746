//! Sends a reader's replies to the agents whose messages it gets from one broker.
//!
//! A reply lists what has happened since the previous one. Every few seconds it also repeats, from the spool's records,
//! everything that the agent is still waiting for. A lost reply, or a restart at either end, therefore causes no resend.

use std::collections::BTreeMap;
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
/// A reader asks for more watermarks after this long without one.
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

impl Sender {
    fn new(now: Instant) -> Self {
        let (done, arrived, wanted) = Default::default();
        Self {
            done,
            arrived,
            wanted,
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
    fn reply_within(&mut self, interval: Duration, hurry: &Notify) {
        if self.replied_at + interval < self.reply_at {
            self.reply_at = self.replied_at + interval;
            hurry.notify_one();
        }
    }

    /// Builds the next reply. Also returns the numbers from which it must repeat the acknowledgements.
    fn take_reply(&mut self, reader: &str, pending: NumberSet, now: Instant) -> (Reply, NumberSet) {
        let take = |runs: &mut BTreeMap<_, _>| {
            NumberSet::from_iter(
                std::mem::take(runs).into_iter().map(|(run, number)| SendSeq { run, number }),
            )
        };
        let mut wanted = NumberSet::default();
        if now >= self.repeat_at && !self.wanted.is_empty() {
            (wanted, self.repeat_at) = (take(&mut self.wanted), now + REPEAT);
        }
        self.replied_at = now;
        self.reply_at = now + if pending.is_empty() && self.wanted.is_empty() { KEEPALIVE } else { LAZY };
        let done = std::mem::take(&mut self.done).into_iter().collect();
        let messages = Acknowledgement { done, pending, arrived: self.arrived.each_mut().map(take) };
        let wants_watermark = now >= self.watermark_at + WATERMARK_OVERDUE;

        let mut reply = Reply { reader: reader.to_owned(), wants_watermark, messages, ..Reply::default() };
        if reply.runs().next().is_none() {
            reply.runs = self.recent_runs.iter().map(Epoch::to_string).collect();
        }
        (reply, wanted)
    }
}

impl Replier {
    /// Creates the replier for a subscription at `broker`. It starts by greeting the agents that expect replies.
    pub(crate) fn new(broker: &str, watermark_tracker: WatermarkTracker, replays: Replays) -> Self {
        let plan = watermark_tracker.plan();
        let feeds = plan.feeds.iter().filter(|it| it.is_acknowledged && it.broker.as_deref() == Some(broker));
        let senders =
            Arc::new(Mutex::new(feeds.map(|it| (it.sender.clone(), Sender::new(Instant::now()))).collect()));
        Self { broker: broker.to_owned(), watermark_tracker, replays, senders, hurry: Arc::default() }
    }

    /// Records the arrival of a message. The caller has checked that its sender is in the topology.
    pub(crate) fn arrived(&self, Envelope { sender, send_seq, lane, is_heartbeat, request }: Envelope<'_>) {
        let (mut senders, now) = (self.senders.lock(), Instant::now());
        let Some(request) = request else { return drop(senders.remove(sender)) };
        let sender = senders.entry(sender.to_owned()).or_insert_with(|| {
            self.hurry.notify_one();
            Sender::new(now)
        });
        sender.requested_at = now;
        sender.recent_runs.retain(|&run| run != send_seq.run);
        sender.recent_runs.insert(0, send_seq.run);
        sender.recent_runs.truncate(ECHOED_RUNS_MAX);
        if is_heartbeat {
            sender.watermark_at = now;
        }
        sender.urgent = request.is_urgent.then_some(send_seq).or(sender.urgent);
        raise(&mut sender.arrived[lane as usize], send_seq);
        request.oldest.into_iter().for_each(|oldest| raise(&mut sender.wanted, oldest));
        sender.reply_within(LAZY, &self.hurry);
    }

    /// Records that a message from `sender` is in the database or in this node's spool.
    pub(crate) fn done(&self, sender: &str, send_seq: SendSeq) {
        if let Some(sender) = self.senders.lock().get_mut(sender) {
            sender.done.extend((sender.done.len() < RANGES_MAX).then_some(send_seq));
            let is_urgent = sender.urgent.is_some_and(|it| it.run == send_seq.run && it >= send_seq);
            sender.reply_within(if is_urgent { PROMPT } else { LAZY }, &self.hurry);
        }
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
            sleep(LOOKUP_TIMEOUT + CLOSE_TIMEOUT).await;
        };
        let replies = async {
            let mut sessions = Sessions::new(connect, acks, &self.broker, Direction::Send);
            while let Some(connection) = stop.run_until_cancelled(self.open_when_needed(&mut sessions)).await
            {
                if let Err(end) = self.reply(connection, &mut sessions, spool, clock, &stop).await {
                    sessions.failed(end);
                }
            }
        };
        tokio::select! {
            biased;
            () = replies => {}
            () = subscription => {}
        }
    }

    async fn open_when_needed<C: Connect>(&self, sessions: &mut Sessions<'_, C>) -> C::Session {
        while self.next_reply_at().is_none() {
            sessions.accepted();
            self.hurry.notified().await;
        }
        sessions.open().await
    }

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
        if let Some(greeted) = stop.run_until_cancelled(self.greet(&mut connection, spool, clock)).await {
            greeted?;
            sessions.accepted();
        }

        let mut better = pin!(sessions.better());
        while self.next_reply_at().is_some() {
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = &mut better => break,
                sent = self.send_until_receipt(&mut connection, SILENCE_MAX, spool, clock) => sent?,
            }
        }

        let last_replies = self.send_all(&mut connection, spool, clock).await;
        let deadline = Instant::now() + CLOSE_TIMEOUT / 2;
        for _ in 0..last_replies {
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
        for _ in 0..self.send_all(connection, spool, clock).await {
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
                    for (queue, reply) in self.take_replies(false, spool, clock).await {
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
        let replies = self.take_replies(true, spool, clock).await;
        for (queue, reply) in &replies {
            reply.send(connection, queue, true, clock.now());
        }
        replies.len()
    }

    /// Builds `all` replies, or those that are due. Returns each with its queue.
    async fn take_replies(&self, all: bool, spool: &SpoolHandle, clock: &Clock) -> Vec<(String, Reply)> {
        let (plan, now) = (self.watermark_tracker.plan(), Instant::now());
        let take = |(name, sender): (&String, &mut Sender)| {
            (name.clone(), sender.take_reply(&plan.node, self.watermark_tracker.in_progress(name), now))
        };
        let due = Vec::from_iter(
            self.senders.lock().iter_mut().filter(|(_, it)| all || it.reply_at <= now).map(take),
        );
        let mut replies = Vec::new();
        for (sender, (mut reply, wanted)) in due {
            let queue = reply_queue(&plan.mesh, &sender);
            reply.spool = self.watermark_tracker.own_spool(&sender);
            reply.replays = self.replays.requests_for(&sender, clock.now());

            // No message has arrived since this node started, but its records have the agent's earlier runs.
            if reply.runs().next().is_none() {
                let sender = sender.clone();
                let lookup = spool.inspect(move |spool| spool.redeemed_runs(&sender));
                if let Ok(Ok(runs)) = timeout_at(now + LOOKUP_TIMEOUT, lookup).await {
                    reply.runs = runs.iter().map(Epoch::to_string).collect();
                }
            }

            if !wanted.is_empty() {
                let lookup = spool.read_at(ReadConsistency::Recent, move |spool: &mut Spool| {
                    spool.redeemed(&sender, &wanted, RANGES_MAX)
                });
                if let Ok(Ok(recorded)) = timeout_at(now + LOOKUP_TIMEOUT, lookup).await {
                    repeat(&mut reply.messages, &recorded);
                }
            }
            replies.push((queue, reply));
        }
        replies
    }
}

/// Raises the number of a run to `send_seq`.
fn raise(runs: &mut BTreeMap<Epoch, u64>, SendSeq { run, number }: SendSeq) {
    if runs.len() < RUNS_MAX {
        runs.entry(run).and_modify(|it| *it = number.max(*it)).or_insert(number);
    }
}

/// Adds the `recorded` messages to a reply. If their list was cut short, the agent must not count the rest as lost.
fn repeat(messages: &mut Acknowledgement, recorded: &NumberSet) {
    messages.done = messages.done.union(recorded);
    for run in recorded.firsts().filter_map(|(run, _)| Epoch::parse(run)) {
        if let Some(&(first, _)) = recorded.ranges(run).get(RANGES_MAX - 1) {
            messages.pending = messages.pending.union(&NumberSet::of_epoch(run, vec![(first, SEND_SEQ_MAX)]));
        }
    }
}
