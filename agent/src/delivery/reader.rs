//! The reader's side of end-to-end delivery.
//!
//! A subscription reports each message when it arrives and when it is done. The observer passes these events to the
//! watermark tracker and the replier, and records the sequence numbers of finished messages in the spool. In a
//! consumer, it also recognizes batches that were written before.

use std::sync::Arc;
use std::time::Duration;

use forwarder::source::subscription::{BatchId, DeliveryObserver, MessageGuard, Numbers};
use forwarder::stomp::Connection;
use forwarder::wire::{Envelope, News};
use forwarder::{Clock, Connect, Label};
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

    /// Reports to the watermark tracker that a consumer has written a message from a broker.
    fn report_written_message(&self, record: &Numbers) {
        let message = WrittenMessage {
            accepted_at: record.accepted_at.last,
            lines: record.lines,
            sender_backlog: record.waiting.map(|backlog| backlog.lines.unsigned_abs()),
        };
        self.delivery.watermarks.written(&record.label, message, self.clock.now());
    }

    /// Returns a future that writes `record` to the spool. If that fails or times out, the watermark tracker still
    /// learns that the message was processed.
    fn persist_record(&self, sender: Arc<str>, record: Numbers) -> BoxFuture<'static, ()> {
        let intake = self.intake.clone();
        let watermarks = self.delivery.watermarks.clone();
        let send_seq = record.send_seq;

        Box::pin(async move {
            let result = timeout(RECORDED_WITHIN, intake.record(record)).await;
            let is_recorded = result == Ok(Ok(()));
            if !is_recorded && let Some(send_seq) = send_seq {
                watermarks.redeem_unrecorded(&sender, send_seq);
            }
        })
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
        let watermarks = &self.delivery.watermarks;
        if self.is_upstream_agent || !watermarks.expects(envelope.sender) {
            return None;
        }

        let guard: Option<MessageGuard> = if envelope.is_heartbeat {
            None
        } else {
            Some(Box::new(watermarks.begin(envelope.sender, envelope.send_seq)))
        };
        self.replier.arrived(envelope);
        guard
    }

    fn on_batch_arrived(&self, origin: &Label, sender_status: News) {
        let now = self.clock.read();
        self.delivery.watermarks.received(origin, now.wall);

        if self.is_upstream_agent {
            self.peers.heard(&self.upstream_name, sender_status, now);
        } else if let Some(sender) = origin.hops.last()
            && let Some(sender_time) = sender_status.clock
        {
            self.peers.clocks().heard_through(&self.upstream_name, sender, origin.lane, sender_time, now);
            self.peers.heard_through_broker(sender, sender_status, now);
        }
    }

    fn on_watermark_arrived(&self, watermark: &[u8], sender_status: News) {
        if self.is_upstream_agent {
            return;
        }

        if let Some(sender) = self.delivery.watermarks.received_watermark(watermark, self.clock.now()) {
            self.peers.heard_through_broker(&sender, sender_status, self.clock.read());
            self.delivery.replays.on_watermark(watermark, self.clock.now());
        }
    }

    fn apply_watermark(&self, watermark: &[u8]) {
        let direct_sender = if self.is_upstream_agent { Some(self.upstream_name.as_str()) } else { None };
        self.delivery.watermarks.heard(direct_sender, watermark, self.clock.now());
    }

    fn record_message(&self, mut record: Numbers) -> Option<BoxFuture<'static, ()>> {
        if let ReaderRole::Consumer(written) = &self.role {
            written.insert(self.known_as(&record.label.origin), &record.parts);
            if !self.is_upstream_agent {
                self.report_written_message(&record);
            }
        }

        // Only senders and origins that the topology expects are recorded in the spool.
        let watermarks = &self.delivery.watermarks;
        let sender = record.label.hops.last()?.clone();
        if !watermarks.expects(&sender) {
            return None;
        }
        if !watermarks.expects(&record.label.origin) {
            record.parts.clear();
        }

        // Send sequence numbers apply only to messages that came through a broker.
        if self.is_upstream_agent {
            record.send_seq = None;
        }
        if let Some(send_seq) = record.send_seq {
            self.replier.done(&sender, send_seq);
            watermarks.note_size(&sender, record.lines);
        }

        if record.parts.is_empty() && record.send_seq.is_none() {
            return None;
        }
        Some(self.persist_record(sender, record))
    }
}
