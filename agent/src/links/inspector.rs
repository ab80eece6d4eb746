//! Validates the lines in the messages of a subscription, and stores rejected lines as dead letters. Also records the
//! sequence numbers of completed messages, and acknowledges them to their senders.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::source::subscription::{
    BadLines, BatchId, Inspect, InspectError, Inspected, MessageGuard, Numbers,
};
use forwarder::stomp::Connection;
use forwarder::wire::{Envelope, News};
use forwarder::{Batch, Clock, Connect, Label, remote_write};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use line::Checked;
use line::{Input, Sender};
use spool::CommitObserver as _;
use spool::{DropReason, NewDeadLetter};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use topology::model::StompUpstream;

use crate::delivery::DeliveryState;
use crate::delivery::acks::replier::Replier;
use crate::delivery::watermark::WrittenMessage;
use crate::ingest::intake::Intake;
use crate::links::written::WrittenBatches;
use crate::peers::Neighbours;

/// The maximum number of messages with invalid lines that may wait for free disk space. The upstream limits
/// unacknowledged messages, so more would block the valid lines. Beyond this limit, invalid lines are only counted.
const WAITING_MAX: usize = 256;
/// How long an ACK waits for its message to be recorded. A hung disk must not stop a consumer.
const RECORDED_WITHIN: Duration = Duration::from_secs(2);

/// Validates lines, and stores rejected lines as dead letters. In a collecting agent it skips batches from nodes,
/// because [`Intake::accept_peer_batch`] validates them.
#[derive(Clone)]
pub(crate) struct Inspector {
    intake: Intake,
    input: Input,
    clock: Clock,
    waiting: Arc<Semaphore>,
    /// The agent or the broker that sends the messages.
    upstream: String,
    is_agent: bool,
    neighbours: Neighbours,
    delivery: DeliveryState,
    written: WrittenBatches,
    replier: Replier,
}

impl Inspector {
    /// Creates an inspector for messages from the node `name` at `upstream`. It stores dead letters through `intake`,
    /// attributes them to `input`, and reports each batch to `neighbours` and `delivery`.
    pub(crate) fn new(
        (name, upstream): (&str, &StompUpstream),
        intake: Intake,
        input: Input,
        neighbours: Neighbours,
        delivery: DeliveryState,
        clock: Clock,
    ) -> Self {
        let waiting = Arc::new(Semaphore::new(WAITING_MAX));
        Self {
            intake,
            input,
            clock,
            waiting,
            upstream: name.to_owned(),
            is_agent: upstream.is_agent,
            replier: Replier::new(name, delivery.watermarks.clone(), delivery.replays.clone()),
            neighbours,
            delivery,
            written: WrittenBatches::default(),
        }
    }

    /// Enables deduplication: the inspector skips batches in `written`, and adds each batch that it records.
    pub(crate) fn skipping(self, written: WrittenBatches) -> Self {
        Self { written, ..self }
    }

    /// Runs `subscription`, and sends the end-to-end acknowledgements for its messages over the sessions of `broker`.
    pub(crate) async fn acknowledge<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        subscription: impl Future<Output = ()>,
        broker: impl Connect<Session = Connection<S>>,
    ) {
        self.replier
            .run_beside(subscription, broker, &self.delivery.acks, self.intake.spool(), &self.clock)
            .await;
    }

    /// The key for tracking and counting batches from `origin`. Origins that the topology does not expect share the
    /// upstream's name, which bounds the cardinality.
    fn known_as<'a>(&'a self, origin: &'a str) -> &'a str {
        if self.delivery.watermarks.expects(origin) { origin } else { &self.upstream }
    }

    fn from(&self, sender: &str) -> Sender {
        Sender { input: self.input, peer: sender.into() }
    }

    /// Counts the rejected lines, and stores as many as the limits allow.
    fn keep_refused(&self, sender: &str, checked: &mut Checked) -> Option<BadLines> {
        if checked.line_count() == u64::from(checked.count()) {
            return None;
        }
        let waiting = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if waiting.is_none() && self.intake.full().all() {
            checked.keep_refused(0);
        }
        let dead_letters = self.intake.dead_letters(&self.from(sender), checked);
        (!dead_letters.is_empty()).then(|| self.keep(dead_letters, waiting))
    }

    fn keep(&self, dead_letters: Vec<NewDeadLetter>, waiting: Option<OwnedSemaphorePermit>) -> BadLines {
        let intake = self.intake.clone();
        let bytes = dead_letters.iter().map(|dead_letter| dead_letter.line.len()).sum();
        let saved = async move {
            let _waiting = waiting;
            intake.keep(dead_letters).await.map_err(|error| InspectError(error.to_string()))
        };
        BadLines { bytes, saved: saved.boxed() }
    }
}

impl Inspect for Inspector {
    fn inspect(&self, body: &[u8], sender: &str, of_node: bool) -> Inspected {
        if of_node && let Ok((pieces, mut taken)) = self.intake.sort(body) {
            let bad_lines = self.keep_refused(sender, &mut taken.refused);
            self.intake.lose_broken(taken.broken, &taken.refused);
            return Inspected {
                lines: remote_write::join(pieces.into_iter().map(|routed| routed.piece)).into(),
                bad_lines,
            };
        }
        // Most bodies pass unchanged except for a trailing LF. The exact capacity matters, because a consumer buffers
        // thousands of bodies.
        let mut checked = Checked::with_capacity(body.len() + 1);
        let check = if of_node { line::check_accepted } else { line::check };
        check(body, self.clock.now_seconds(), &mut checked);
        // A consumer's lines bypass the intake, so the rules are applied here.
        let broken = if self.sink_checks_batches() { 0 } else { self.intake.rules().apply(&mut checked) };
        let mut lines = std::mem::take(&mut checked.lines);
        lines.shrink_to_fit();
        let bad_lines = self.keep_refused(sender, &mut checked);
        self.intake.lose_broken(broken, &checked);
        Inspected { lines: Bytes::from(lines), bad_lines }
    }

    fn sink_checks_batches(&self) -> bool {
        self.input == Input::Collect
    }

    fn is_written(&self, origin: &str, batch: BatchId) -> bool {
        self.written.contains(self.known_as(origin), batch)
    }

    fn skipped(&self, origin: &str) {
        self.intake.metrics().duplicate(self.known_as(origin));
    }

    fn arrived(&self, envelope: Envelope<'_>) -> Option<MessageGuard> {
        let watermark_tracker = &self.delivery.watermarks;
        if self.is_agent || !watermark_tracker.expects(envelope.sender) {
            return None;
        }
        let guard =
            (!envelope.is_heartbeat).then(|| watermark_tracker.begin(envelope.sender, envelope.send_seq));
        self.replier.arrived(envelope);
        Some(Box::new(guard?))
    }

    fn heard(&self, label: &Label, news: News) {
        let now = self.clock.read();
        self.delivery.watermarks.received(label, now.wall);
        if self.is_agent {
            self.neighbours.heard(&self.upstream, news, now);
        } else if let (Some(node), Some(clock_ms)) = (label.hops.last(), news.clock) {
            self.neighbours.clocks().heard_through(&self.upstream, node, label.lane, clock_ms, now);
            self.neighbours.heard_through_broker(node, news, now);
        }
    }

    fn heard_with_watermark(&self, watermark: &[u8], news: News) {
        if !self.is_agent
            && let Some(node) = self.delivery.watermarks.received_watermark(watermark, self.clock.now())
        {
            self.neighbours.heard_through_broker(&node, news, self.clock.read());
            self.delivery.replays.on_watermark(watermark, self.clock.now());
        }
    }

    fn on_watermark(&self, watermark: &[u8]) {
        self.delivery.watermarks.heard(self.is_agent.then_some(&*self.upstream), watermark, self.clock.now());
    }

    fn record(&self, mut numbers: Numbers) -> Option<BoxFuture<'static, ()>> {
        self.written.insert(self.known_as(&numbers.label.origin), &numbers.parts);
        let (intake, watermark_tracker) = (self.intake.clone(), self.delivery.watermarks.clone());
        if !self.is_agent && !self.sink_checks_batches() {
            let sender_backlog = numbers.waiting.map(|waiting| waiting.lines.unsigned_abs());
            let message = WrittenMessage {
                accepted_at: numbers.accepted_at.last,
                lines: numbers.lines,
                sender_backlog,
            };
            watermark_tracker.written(&numbers.label, message, self.clock.now());
        }
        let sender = numbers.label.hops.last().filter(|sender| watermark_tracker.expects(sender)).cloned()?;
        numbers.send_seq.take_if(|_| self.is_agent);
        if !watermark_tracker.expects(&numbers.label.origin) {
            numbers.parts.clear();
        }
        let send_seq = numbers.send_seq;
        if let Some(send_seq) = send_seq {
            self.replier.done(&sender, send_seq);
            watermark_tracker.note_size(&sender, numbers.lines);
        }
        if numbers.parts.is_empty() && send_seq.is_none() {
            return None;
        }
        let recorded = async move {
            let recorded = timeout(RECORDED_WITHIN, intake.record(numbers)).await;
            if let Some(send_seq) = send_seq.filter(|_| recorded != Ok(Ok(()))) {
                watermark_tracker.redeem_unrecorded(&sender, send_seq);
            }
        };
        Some(recorded.boxed())
    }

    fn keep_for_later(&self, batch: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
        let (intake, batch, upstream) = (self.intake.clone(), batch.clone(), self.upstream.clone());
        let kept = async move { intake.keep_for_later(&batch, &upstream).await };
        Some(kept.map(|kept| kept.map_err(|error| InspectError(error.to_string()))).boxed())
    }

    fn set_aside(&self, body: &[u8], reason: &str, sender: &str) -> BadLines {
        let waiting = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if waiting.is_none() && self.intake.full().all() {
            let lines = body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).count();
            self.intake.lose(DropReason::Refused, u32::try_from(lines).unwrap_or(u32::MAX));
            return BadLines { bytes: 0, saved: async { Ok(()) }.boxed() };
        }
        let dead_letter = NewDeadLetter {
            at: self.clock.now(),
            from: self.from(sender),
            reason: reason.to_owned().into(),
            line: body.to_vec(),
        };
        self.keep(vec![dead_letter], waiting)
    }
}
