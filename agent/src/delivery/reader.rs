//! The reader's side of end-to-end delivery.
//!
//! A subscription reports each message when it arrives and when it is done. The observer passes these events to the
//! watermark tracker and the replier, and records the sequence numbers of finished messages in the spool. In a
//! consumer, it also recognizes batches that were written before.

use std::time::Duration;

use forwarder::source::subscription::{BatchId, DeliveryObserver, MessageGuard, Numbers};
use forwarder::stomp::Connection;
use forwarder::wire::{Envelope, News};
use forwarder::{Clock, Connect, Label};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use spool::CommitObserver as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use topology::model::StompUpstream;

use crate::delivery::DeliveryState;
use crate::delivery::acks::replier::Replier;
use crate::delivery::watermark::WrittenMessage;
use crate::ingest::intake::Intake;
use crate::peers::Neighbours;

pub(crate) mod written;

use written::WrittenBatches;

/// How long an ACK waits for its message to be recorded. A hung disk must not stop a consumer.
const RECORDED_WITHIN: Duration = Duration::from_secs(2);

/// The kind of node that reads a queue.
pub(crate) enum ReaderRole {
    /// Writes to a database, and skips the batches that it has written before.
    Consumer(WrittenBatches),
    /// Writes to its spool, which deduplicates batches itself.
    Collector,
}

/// Tracks the messages that a reader receives from one upstream. All lanes share it.
pub(crate) struct ReaderDeliveryObserver {
    /// The agent or the broker that sends the messages.
    upstream_name: String,
    is_upstream_agent: bool,
    role: ReaderRole,
    intake: Intake,
    peers: Neighbours,
    delivery: DeliveryState,
    replier: Replier,
    clock: Clock,
}

impl ReaderDeliveryObserver {
    /// Creates an observer that reports each message to `peers` and `delivery`, and records it through `intake`.
    pub(crate) fn new(
        upstream_name: &str,
        upstream: &StompUpstream,
        role: ReaderRole,
        intake: Intake,
        peers: Neighbours,
        delivery: DeliveryState,
        clock: Clock,
    ) -> Self {
        let replier = Replier::new(upstream_name, delivery.watermarks.clone(), delivery.replays.clone());
        Self {
            upstream_name: upstream_name.to_owned(),
            is_upstream_agent: upstream.is_agent,
            role,
            intake,
            peers,
            delivery,
            replier,
            clock,
        }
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
        if self.delivery.watermarks.expects(origin) { origin } else { &self.upstream_name }
    }
}

impl DeliveryObserver for ReaderDeliveryObserver {
    fn is_written(&self, origin: &str, batch: BatchId) -> bool {
        match &self.role {
            ReaderRole::Consumer(written) => written.contains(self.known_as(origin), batch),
            ReaderRole::Collector => false,
        }
    }

    fn on_duplicate(&self, origin: &str) {
        self.intake.metrics().duplicate(self.known_as(origin));
    }

    fn on_message_arrived(&self, envelope: Envelope<'_>) -> Option<MessageGuard> {
        let watermark_tracker = &self.delivery.watermarks;
        if self.is_upstream_agent || !watermark_tracker.expects(envelope.sender) {
            return None;
        }
        let guard =
            (!envelope.is_heartbeat).then(|| watermark_tracker.begin(envelope.sender, envelope.send_seq));
        self.replier.arrived(envelope);
        Some(Box::new(guard?))
    }

    fn on_batch_arrived(&self, label: &Label, news: News) {
        let now = self.clock.read();
        self.delivery.watermarks.received(label, now.wall);
        if self.is_upstream_agent {
            self.peers.heard(&self.upstream_name, news, now);
        } else if let (Some(node), Some(clock_ms)) = (label.hops.last(), news.clock) {
            self.peers.clocks().heard_through(&self.upstream_name, node, label.lane, clock_ms, now);
            self.peers.heard_through_broker(node, news, now);
        }
    }

    fn on_watermark_arrived(&self, watermark: &[u8], news: News) {
        if !self.is_upstream_agent
            && let Some(node) = self.delivery.watermarks.received_watermark(watermark, self.clock.now())
        {
            self.peers.heard_through_broker(&node, news, self.clock.read());
            self.delivery.replays.on_watermark(watermark, self.clock.now());
        }
    }

    fn apply_watermark(&self, watermark: &[u8]) {
        self.delivery.watermarks.heard(
            self.is_upstream_agent.then_some(&*self.upstream_name),
            watermark,
            self.clock.now(),
        );
    }

    fn record_message(&self, mut numbers: Numbers) -> Option<BoxFuture<'static, ()>> {
        if let ReaderRole::Consumer(written) = &self.role {
            written.insert(self.known_as(&numbers.label.origin), &numbers.parts);
        }
        let (intake, watermark_tracker) = (self.intake.clone(), self.delivery.watermarks.clone());
        if !self.is_upstream_agent && matches!(self.role, ReaderRole::Consumer(_)) {
            let sender_backlog = numbers.waiting.map(|waiting| waiting.lines.unsigned_abs());
            let message = WrittenMessage {
                accepted_at: numbers.accepted_at.last,
                lines: numbers.lines,
                sender_backlog,
            };
            watermark_tracker.written(&numbers.label, message, self.clock.now());
        }
        let sender = numbers.label.hops.last().filter(|sender| watermark_tracker.expects(sender)).cloned()?;
        numbers.send_seq.take_if(|_| self.is_upstream_agent);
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
}
