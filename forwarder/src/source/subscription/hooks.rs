//! The traits through which a subscription calls its node.
//!
//! A [`LineValidator`] handles the content of a message: what to forward, and where to store the rest. A
//! [`DeliveryObserver`] handles its identity: who sent it, whether it is a duplicate, and when it is done.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::SenderPolicy;
use crate::WallTime;
use crate::batch::{Batch, BatchOrigin, Epoch};
use crate::clock::TimeRange;
use crate::wire::{BrokerMessageEnvelope, SendSeq, SenderStatus};

/// The parts of its node that a subscription calls. Cheap to clone.
#[derive(Clone)]
pub struct SubscriptionHooks {
    /// Validates the lines of each message.
    pub validator: Arc<dyn LineValidator>,
    /// Tracks the delivery of each message.
    pub observer: Arc<dyn DeliveryObserver>,
    /// Decides what each publisher may send. `None` allows everything.
    pub senders: Option<Arc<dyn SenderPolicy>>,
}

/// Who has published a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodySource {
    /// A node, which has already accepted the lines.
    Node,
    /// Another program.
    Producer {
        /// The time in the message's headers, for lines without a timestamp.
        published_at: Option<WallTime>,
    },
}

/// Validates received lines, and stores what cannot be forwarded.
pub trait LineValidator: Send + Sync {
    /// Validates each line of `body`. `sender` is a human-readable description of its source.
    fn validate(&self, body: &[u8], sender: &str, source: BodySource) -> ValidatedBody;

    /// Whether the sink validates batches from nodes itself. The subscription then leases them unchanged, so that the
    /// sink can deduplicate them by sequence number.
    fn sink_validates_batches(&self) -> bool;

    /// Stores a batch that the database currently rejects, for a later retry. Returns `None` if this node cannot store
    /// it.
    fn store_for_retry(&self, batch: &Batch) -> Option<BoxFuture<'static, Result<(), DeadLetterWriteError>>>;

    /// Stores a whole body as a dead letter, because it cannot be forwarded.
    fn store_dead_letter(&self, body: &[u8], reason: &str, sender: &str) -> DeadLetterWrite;
}

/// Tracks the messages of a subscription for deduplication, watermarks and end-to-end acknowledgements.
pub trait DeliveryObserver: Send + Sync {
    /// Whether [`Self::record_delivered_message`] has recorded this batch of `origin` before.
    fn is_written(&self, origin: &str, batch: DedupKey) -> bool;

    /// Called when a batch from `origin` is skipped as a duplicate.
    fn on_duplicate(&self, origin: &str);

    /// Called when a broker delivers a message from an agent. The guard is dropped once the message is done or has
    /// returned to the broker.
    fn on_message_arrived(&self, envelope: BrokerMessageEnvelope<'_>) -> Option<BoxedMessageInProgressGuard>;

    /// Called when a batch from `origin` arrives. `sender_status` describes its last hop.
    fn on_batch_arrived(&self, origin: &BatchOrigin, sender_status: SenderStatus);

    /// Parses the watermark in a message. `None` if it is invalid, is only a probe, or belongs to another mesh.
    fn parse_watermark(self: Arc<Self>, json: &[u8]) -> Option<Box<dyn ReceivedWatermark>>;

    /// Whether the batches of `origin` are a replay for a database that this reader lacks. They count as rejected.
    fn is_for_other_database(&self, _origin: &BatchOrigin) -> bool {
        false
    }

    /// Called before `batch` first goes to the next hop. `ack_requester` is the agent that has asked for an
    /// acknowledgement of its message. The ACK waits for the future, which must complete within seconds.
    fn keep_copy_if_needed(
        &self,
        _batch: &Batch,
        _ack_requester: Option<&str>,
    ) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Records a finished message. Its ACK waits for the future, which must complete within seconds.
    fn record_delivered_message(&self, record: ReceivedMessageInfo) -> Option<BoxFuture<'static, ()>>;
}

/// A watermark that the node has parsed. It has no effect until these methods are called.
pub trait ReceivedWatermark: Send {
    /// The agent that it claims to be from.
    fn sender(&self) -> &str;

    /// Called as soon as that claim is accepted.
    fn on_arrival(&self, sender_status: SenderStatus);

    /// Called once all earlier messages are done.
    fn apply(self: Box<Self>);
}

/// The result of checking a body.
pub struct ValidatedBody {
    /// The valid lines, each terminated by LF, or the valid part of a remote write chunk. Empty if nothing is valid.
    pub lines: Bytes,
    /// Saves the invalid lines. `None` if there are none to save.
    pub dead_letters: Option<DeadLetterWrite>,
}

/// Invalid lines that are being written to disk. Their message is acknowledged afterwards, which can take hours if the
/// disk is full.
pub struct DeadLetterWrite {
    /// The memory that the lines use until they are saved.
    pub bytes: usize,
    /// Completes once the lines are durable.
    pub write: BoxFuture<'static, Result<(), DeadLetterWriteError>>,
}

/// Dead letters, or a batch to retry later, could not be saved on this node. Their message must not be acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeadLetterWriteError(pub String);

/// Identifies a batch. The checksum is needed because a machine restored from a memory snapshot reuses sequence
/// numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct DedupKey {
    /// The epoch of its origin.
    pub epoch: Epoch,
    /// Its sequence number in that epoch.
    pub seq: u64,
    /// The CRC32C of its uncompressed content.
    pub checksum: u32,
}

/// The sequence numbers and metadata of a message from a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedMessageInfo {
    /// The origin of its batch.
    pub origin: BatchOrigin,
    /// Its parts, including duplicates. Empty if the [sink validates batches](LineValidator::sink_validates_batches).
    pub parts: Vec<DedupKey>,
    /// When its lines were accepted.
    pub accepted_at: TimeRange,
    /// The number of its lines that are not duplicates.
    pub lines: u64,
    /// The number of those lines that have become dead letters.
    pub rejected_lines: u64,
    /// Its send sequence number, if it came through a broker.
    pub send_seq: Option<SendSeq>,
}

/// Lives as long as this node is working on a message.
pub type BoxedMessageInProgressGuard = Box<dyn Send + Sync>;
