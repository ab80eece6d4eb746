//! Write requests for the spool thread, and the permits that bound their memory.

use std::sync::Arc;

use forwarder::batch::{BATCH_OVERHEAD_BYTES, MAX_BATCH_RAW_BYTES};
use forwarder::source::subscription::ReceivedMessageInfo;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use super::SpoolThreadCommand;
use crate::commit_policy::PendingWriteKind;
use crate::{CommitError, PeerBatch, SealedBatch, SharedCommitResult, SpoolClosedError, SubscriberDelivery};

/// Batches from another node count as part of a burst if their request weighs more than this.
const BURST_THRESHOLD_BYTES: usize = MAX_BATCH_RAW_BYTES / 2;

/// Batches and acknowledgements that are committed atomically.
#[derive(Debug, Default)]
pub struct SpoolWriteRequest {
    /// Lines that this node ingested.
    pub own_batches: Vec<SealedBatch>,
    /// Batches from other nodes.
    pub peer_batches: Vec<PeerBatch>,
    /// Copies of what a consumer has passed to its database. The link of each set holds them for a replay.
    pub delivered_batches: Vec<SealedBatch>,
    /// Deliveries that subscribers have acknowledged.
    pub(crate) acked_deliveries: Vec<SubscriberDelivery>,
    /// The sequence numbers of a message, which must be recorded before its ACK is sent.
    pub(crate) processed_message: Option<Box<ReceivedMessageInfo>>,
    /// Why the request is submitted now.
    pub trigger: CommitTrigger,
}

/// Why a [`SpoolWriteRequest`] is handed to the spool now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CommitTrigger {
    /// A single sender is waiting for the result, and resends if the request is rejected.
    #[default]
    Request,
    /// A batch shared by all senders is needed now, usually because one of them is waiting.
    Urgent,
    /// A shared batch is full, or a poll is complete. It got its first line at this time.
    Full(Instant),
    /// The flush interval has elapsed. The batches of other links and the pending acks share the commit.
    FlushInterval,
}

impl From<SealedBatch> for SpoolWriteRequest {
    fn from(sealed: SealedBatch) -> Self {
        Self::from(vec![sealed])
    }
}

impl From<Vec<SealedBatch>> for SpoolWriteRequest {
    fn from(own_batches: Vec<SealedBatch>) -> Self {
        Self { own_batches, ..Self::default() }
    }
}

impl From<Vec<PeerBatch>> for SpoolWriteRequest {
    fn from(peer_batches: Vec<PeerBatch>) -> Self {
        Self { peer_batches, ..Self::default() }
    }
}

impl From<ReceivedMessageInfo> for SpoolWriteRequest {
    fn from(message: ReceivedMessageInfo) -> Self {
        Self {
            processed_message: Some(Box::new(message)),
            ..Self::default()
        }
    }
}

impl SpoolWriteRequest {
    /// Adds deliveries that subscribers have acknowledged. Do not await between this call and
    /// [`SpoolHandle::append`](super::SpoolHandle::append): from here on, only a successful commit ends their leases,
    /// and only a failed commit releases the batches.
    pub fn take_over_acked_deliveries(&mut self, deliveries: Vec<SubscriberDelivery>) {
        for delivery in deliveries {
            if let Some(delivery) = delivery.begin_ack() {
                self.acked_deliveries.push(delivery);
            }
        }
    }

    /// Every batch that the request appends if none is a duplicate.
    pub(super) fn all_batches(&self) -> impl Iterator<Item = &SealedBatch> {
        self.own_batches
            .iter()
            .chain(&self.delivered_batches)
            .chain(self.peer_batches.iter().flat_map(PeerBatch::sealed_batches))
    }

    /// Classifies the request for the commit policy.
    pub(super) fn write_kind(&self, commit: &SharedCommitResult) -> PendingWriteKind {
        if self.is_unawaited_relay() {
            return PendingWriteKind::Relayed { weight: self.weight() };
        }

        let stored_bytes = self.all_batches().map(SealedBatch::stored_bytes).sum();
        let is_burst = !self.peer_batches.is_empty() && self.weight() > BURST_THRESHOLD_BYTES;

        match self.trigger {
            CommitTrigger::Request if is_burst => PendingWriteKind::Burst { stored_bytes },
            CommitTrigger::FlushInterval => PendingWriteKind::Flushed,
            CommitTrigger::Full(since) if !commit.is_awaited() => {
                PendingWriteKind::Full { stored_bytes, since }
            }
            _ => PendingWriteKind::Awaited { stored_bytes },
        }
    }

    /// Whether the request comes from another node, which has marked its batches as unawaited.
    fn is_unawaited_relay(&self) -> bool {
        if self
            .processed_message
            .as_ref()
            .is_some_and(|message| message.origin.is_unawaited)
        {
            return true;
        }

        let has_only_peer_batches = self.own_batches.is_empty() && self.has_batches();
        has_only_peer_batches && self.all_batches().all(|batch| batch.is_unawaited)
    }

    /// The length of the content, plus a fixed overhead.
    pub(super) fn weight(&self) -> usize {
        let raw_bytes: usize = self.all_batches().map(|batch| batch.raw_bytes as usize).sum();
        BATCH_OVERHEAD_BYTES + raw_bytes
    }

    pub(super) fn has_batches(&self) -> bool {
        self.all_batches().next().is_some()
    }

    pub(super) fn finish_subscriber_acks(self, is_committed: bool) {
        for delivery in self.acked_deliveries {
            delivery.finish_ack(is_committed);
        }
    }
}

/// A permit to append one batch without waiting. A sealed batch contains lines from many senders, so it must not be
/// lost when one task is cancelled.
#[derive(Debug)]
pub struct WritePermit {
    pub(super) memory: WriteMemoryPermit,
    /// `None` if the spool thread has exited.
    pub(super) inbox: Option<mpsc::OwnedPermit<SpoolThreadCommand>>,
}

/// Counts one batch against the memory limit for uncommitted batches.
#[derive(Debug)]
pub(super) struct WriteMemoryPermit(
    #[expect(dead_code, reason = "kept until the batch is committed")] pub(super) OwnedSemaphorePermit,
);

/// A write request that is waiting for its commit.
pub(super) struct QueuedWrite {
    pub(super) request: SpoolWriteRequest,
    guard: CommitResultGuard,
}

impl QueuedWrite {
    pub(super) fn new(request: SpoolWriteRequest, guard: CommitResultGuard) -> Self {
        Self { request, guard }
    }

    /// The commit that the senders wait for.
    pub(super) fn commit_status(&self) -> &SharedCommitResult {
        &self.guard.0
    }

    /// Ends or releases the acknowledged leases, and reports `result` to the senders.
    pub(super) fn respond(self, result: Result<(), CommitError>) {
        self.request.finish_subscriber_acks(result.is_ok());
        self.guard.0.set_result(result);
    }
}

/// Guarantees that the senders of a commit get a result. If it is dropped without one, it reports that the spool is
/// closed, so that no sender waits forever.
#[derive(Debug)]
pub(super) struct CommitResultGuard(pub(super) Arc<SharedCommitResult>);

impl Drop for CommitResultGuard {
    fn drop(&mut self) {
        // This does nothing if there is a result already.
        self.0
            .set_result(Err(CommitError::Failed(SpoolClosedError.to_string())));
    }
}
