//! The reader's side of end-to-end delivery.
//!
//! A subscription reports each message when it arrives and when it is done. The observer passes these events to the
//! watermark tracker and the replier, and records the sequence numbers of finished messages in the spool. In a
//! consumer, it also recognizes batches that were written before, and keeps `copies` of those that no agent can replay.

use std::sync::Arc;

use forwarder::endpoints::EndpointHealth;
use forwarder::pace::CatchUpPacer;
use forwarder::source::subscription::{
    BoxedMessageInProgressGuard, DedupKey, DeliveryObserver, ReceivedMessageInfo, ReceivedWatermark,
};
use forwarder::stomp::StompClientConnection;
use forwarder::wire::{BrokerMessageEnvelope, SenderStatus};
use forwarder::{Batch, BatchOrigin, Clock, Connect, DatabaseTag, Lane};
use futures_util::future::BoxFuture;
use metrics::NodeMetrics;
use spool::{CommitError, SharedCommitResult, SpoolHandle};
use tokio::time::timeout;
use topology::model::StompUpstream;

use crate::DeliveryTrackers;
use crate::acks::ReplyQueueDirection;
use crate::acks::replier::AckReplier;
use crate::peers::PeerTracker;
use crate::timeouts::DISK_TIMEOUT;
use crate::watermark::WatermarkMessage;

pub(crate) mod copies;
pub(crate) mod written;

use copies::OwnCopies;
use written::WrittenBatchIdCache;

/// The kind of node that reads a queue.
pub enum ReaderDedupStrategy {
    /// Writes to a database, and skips the batches that it has written before.
    Consumer(WrittenBatchIdCache),
    /// Writes to its spool, which deduplicates batches itself.
    Collector,
}

/// The parts of a node that a reader reports to.
pub struct ReaderContext {
    /// Records the finished messages.
    pub spool: SpoolHandle,
    /// The node's clock.
    pub clock: Clock,
    /// Counts the duplicates.
    pub metrics: Arc<NodeMetrics>,
    /// Records the agents whose metrics arrive.
    pub peers: PeerTracker,
    /// Receives the watermarks, and sends the acknowledgements.
    pub delivery: DeliveryTrackers,
}

/// Tracks the messages that a reader receives from one upstream. All lanes share it.
pub struct ReaderDeliveryObserver {
    /// The agent or the broker that sends the messages.
    upstream_name: String,
    is_upstream_agent: bool,
    role: ReaderDedupStrategy,
    spool: SpoolHandle,
    clock: Clock,
    metrics: Arc<NodeMetrics>,
    peers: PeerTracker,
    delivery: DeliveryTrackers,
    replier: AckReplier,
    /// Set in a consumer.
    copies: Option<OwnCopies>,
}

impl ReaderDeliveryObserver {
    /// Creates an observer that reports each message to `context`.
    pub fn new(
        upstream_name: &str,
        upstream: &StompUpstream,
        private_queue: String,
        role: ReaderDedupStrategy,
        context: ReaderContext,
    ) -> Self {
        let ReaderContext { spool, clock, metrics, peers, delivery } = context;
        let replier = AckReplier::new(
            upstream_name,
            private_queue,
            delivery.watermarks.clone(),
            delivery.replays.clone(),
        );
        Self {
            upstream_name: upstream_name.to_owned(),
            is_upstream_agent: upstream.is_agent,
            role,
            spool,
            clock,
            metrics,
            peers,
            delivery,
            replier,
            copies: None,
        }
    }

    /// Tells the agents in each reply how the consumer's `pacer` limits their backlogs.
    #[must_use]
    pub fn with_pacer(mut self, pacer: CatchUpPacer) -> Self {
        self.replier.pacer = Some(pacer);
        self
    }

    /// Lets a consumer keep its own `copies`.
    #[must_use]
    pub fn with_copies(mut self, copies: OwnCopies) -> Self {
        self.copies = Some(copies);
        self
    }

    /// Runs `subscription`, and sends the end-to-end acknowledgements for its messages over the sessions of `broker`.
    pub async fn run_with_acks(
        &self,
        subscription: impl Future<Output = ()>,
        broker: impl Connect<Session = StompClientConnection> + Clone,
        health: &EndpointHealth,
    ) {
        self.replier
            .run_with_subscription(
                subscription,
                broker,
                health,
                &self.delivery.acks,
                &self.spool,
                &self.clock,
            )
            .await;
    }

    /// Tells the agents whether this node reads the private queue.
    pub fn set_reads_private_queue(&self, is_reading: bool) {
        self.replier.set_reads_private_queue(is_reading);
    }

    /// Records or clears the `error` with which the broker refuses the private queue.
    pub fn set_private_refusal(&self, error: Option<String>) {
        self.delivery
            .acks
            .set_private_refusal(&self.upstream_name, &self.replier.private_queue, error);
    }

    /// Whether the broker does not let this node send replies.
    fn is_denied_replies(&self) -> bool {
        self.delivery
            .acks
            .is_reply_queue_rejected(&self.upstream_name, ReplyQueueDirection::Send)
    }

    /// The key for tracking and counting batches from `origin`. Origins that the topology does not expect share the
    /// upstream's name, which bounds the cardinality.
    fn origin_key<'a>(&'a self, origin: &'a str) -> &'a str {
        if self.delivery.watermarks.is_expected_origin(origin) {
            origin
        } else {
            &self.upstream_name
        }
    }

    /// Returns a future that writes `record` to the spool. If that fails or times out, the watermark tracker still
    /// learns that the message was processed.
    fn persist_record(&self, sender: Arc<str>, record: ReceivedMessageInfo) -> BoxFuture<'static, ()> {
        let spool = self.spool.clone();
        let watermarks = self.delivery.watermarks.clone();
        let send_seq = record.send_seq;

        Box::pin(async move {
            let result = timeout(DISK_TIMEOUT, commit_record(&spool, record)).await;
            let is_recorded = result == Ok(Ok(()));
            if !is_recorded && let Some(send_seq) = send_seq {
                watermarks.mark_processed_without_record(&sender, send_seq);
            }
        })
    }
}

/// Commits `record` with the next group commit.
async fn commit_record(spool: &SpoolHandle, record: ReceivedMessageInfo) -> Result<(), CommitError> {
    if spool.full_queues().are_all_full() {
        return Err(CommitError::Full);
    }

    let commit = Arc::<SharedCommitResult>::default();
    let permit = spool.acquire_write_permit_for(0).await;
    spool.append(record, Arc::clone(&commit), permit);
    commit.wait_for_result().await
}

impl DeliveryObserver for ReaderDeliveryObserver {
    fn is_written(&self, origin: &str, batch: DedupKey) -> bool {
        match &self.role {
            ReaderDedupStrategy::Consumer(written) => written.contains(self.origin_key(origin), batch),
            ReaderDedupStrategy::Collector => false,
        }
    }

    fn on_duplicate(&self, origin: &str) {
        self.metrics.on_duplicate(self.origin_key(origin));
    }

    fn on_message_arrived(&self, envelope: BrokerMessageEnvelope<'_>) -> Option<BoxedMessageInProgressGuard> {
        let watermarks = &self.delivery.watermarks;
        if self.is_upstream_agent || !watermarks.is_expected_origin(envelope.sender) {
            return None;
        }

        let guard: Option<BoxedMessageInProgressGuard> = if envelope.is_heartbeat {
            None
        } else {
            Some(Box::new(watermarks.mark_in_progress(envelope.sender, envelope.send_seq)))
        };
        self.replier.on_message_received(envelope);
        guard
    }

    fn on_batch_arrived(&self, origin: &BatchOrigin, sender_status: SenderStatus) {
        let now = self.clock.read();
        self.delivery.watermarks.on_batch_received(origin);

        if self.is_upstream_agent {
            self.peers.on_direct_batch(&self.upstream_name, sender_status, now);
        } else if let Some(sender) = origin.hops.last()
            && let Some(sender_time) = sender_status.clock
        {
            self.peers.clocks().on_frame_through_broker(
                &self.upstream_name,
                sender,
                origin.lane,
                sender_time,
                now,
            );
            self.peers.on_status_through_broker(sender, sender_status, now);
        }
    }

    fn parse_watermark(self: Arc<Self>, json: &[u8]) -> Option<Box<dyn ReceivedWatermark>> {
        let watermark = WatermarkMessage::decode(json)?;
        if watermark.mesh != self.delivery.watermarks.plan().mesh {
            return None;
        }
        Some(Box::new(SubscriptionWatermark { reader: self, watermark }))
    }

    fn keep_copy_if_needed(
        &self,
        batch: &Batch,
        ack_requester: Option<&str>,
    ) -> Option<BoxFuture<'static, ()>> {
        // A request for a replay travels in a reply.
        let site = ack_requester.filter(|_| !self.is_denied_replies());
        if site.is_none() && matches!(self.role, ReaderDedupStrategy::Collector) {
            self.delivery.replays.on_batch_without_site_copy(self.clock.now());
        }
        self.copies.as_ref()?.keep_if_needed(batch, site)
    }

    fn is_for_other_database(&self, origin: &BatchOrigin) -> bool {
        // A spool routes such a batch itself.
        matches!(self.role, ReaderDedupStrategy::Consumer(_))
            && DatabaseTag::from_epoch(origin.epoch)
                .is_some_and(|tag| !self.delivery.replays.has_database_like(tag))
    }

    fn record_delivered_message(&self, mut record: ReceivedMessageInfo) -> Option<BoxFuture<'static, ()>> {
        if let ReaderDedupStrategy::Consumer(written) = &self.role {
            written.insert(self.origin_key(&record.origin.node), &record.parts);
            if !self.is_upstream_agent {
                self.delivery
                    .watermarks
                    .on_message_written(&record.origin, record.accepted_at.last);
            }
        }

        let watermarks = &self.delivery.watermarks;
        let now = self.clock.read();
        let site_clock = self.peers.clocks().offset_of(record.origin.site(), now);
        watermarks.on_batch_processed(&record.origin, record.accepted_at, site_clock, now.wall);

        // Only senders and origins that the topology expects are recorded in the spool.
        let sender = record.origin.hops.last()?.clone();
        if !watermarks.is_expected_origin(&sender) {
            return None;
        }
        if !watermarks.is_expected_origin(&record.origin.node) {
            record.parts.clear();
        }

        // Send sequence numbers apply only to messages that came through a broker.
        if self.is_upstream_agent {
            record.send_seq = None;
        }
        if let Some(send_seq) = record.send_seq {
            self.replier
                .on_message_processed(&sender, send_seq, record.rejected_lines);
            watermarks.record_message_size(&sender, record.lines);
        }

        if record.parts.is_empty() && record.send_seq.is_none() {
            return None;
        }
        Some(self.persist_record(sender, record))
    }
}

/// A watermark that a subscription has received.
struct SubscriptionWatermark {
    reader: Arc<ReaderDeliveryObserver>,
    watermark: WatermarkMessage,
}

impl ReceivedWatermark for SubscriptionWatermark {
    fn sender(&self) -> &str {
        &self.watermark.sender
    }

    fn on_arrival(&self, sender_status: SenderStatus) {
        let ReaderDeliveryObserver { upstream_name, peers, delivery, clock, .. } = &*self.reader;
        if self.reader.is_upstream_agent {
            return;
        }

        let now = clock.read();
        let sender = self.sender();
        let clocks = peers.clocks();
        if let Some(sent_at) = sender_status.clock {
            clocks.on_frame_through_broker(upstream_name, &sender.into(), Lane::Backlog, sent_at, now);
            if let Some(&reply_offset) =
                self.watermark.reader_offsets_ms.get(&delivery.watermarks.plan().node)
            {
                clocks.on_round_trip(sender, reply_offset, sent_at, now);
            }
        }

        peers.on_status_through_broker(sender, sender_status, now);
        delivery
            .watermarks
            .on_watermark_arrived(&self.watermark, clocks.offset_of(sender, now), now.wall);
        delivery.replays.on_watermark(&self.watermark, now.wall);
        if self.reader.is_denied_replies() {
            delivery.replays.on_source_unreachable(sender);
        }
    }

    fn apply(self: Box<Self>) {
        let Self { reader, mut watermark } = *self;
        if watermark.replays.is_none() || reader.is_denied_replies() {
            reader
                .delivery
                .watermarks
                .trust_receipts_if_unverifiable(&mut watermark);
        }

        let direct_sender = if reader.is_upstream_agent {
            Some(reader.upstream_name.as_str())
        } else {
            None
        };

        let now = reader.clock.read();
        let sender_clock = reader.peers.clocks().offset_of(&watermark.sender, now);
        reader
            .delivery
            .watermarks
            .process_watermark(direct_sender, watermark, sender_clock, now.wall);
    }
}
