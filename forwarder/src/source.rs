//! The source of a pump: the spool of an agent, or a STOMP subscription. It does
//! not know where its batches go.

mod retry_queue;
pub mod subscription;

use std::future::Future;

use tokio::time::Instant;

use crate::batch::{Lease, Receipt};
use crate::fault::{Fault, FaultKind, LinkFault};
pub use retry_queue::{BackoffPolicy, RetryQueue};

/// Why a source leases no more batches.
#[derive(Debug, thiserror::Error)]
pub enum SourceEnd {
    /// The source was told to stop, and has nothing more to lease. Or it has returned its batches, and the next hop takes
    /// them again. The caller may open a new one at once.
    #[error("the source was closed")]
    Closed,
    /// The source failed. The caller may open a new one later.
    #[error("the source was lost: {0}")]
    Lost(String),
    /// Like [`Self::Lost`], because the upstream answered with an error: its text, and the cause that it names.
    #[error("the source was lost: {0}")]
    Error(String, FaultKind),
}

impl Fault for SourceEnd {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Closed => LinkFault::default(),
            Self::Lost(_) => LinkFault { is_of_source: true, ..LinkFault::default() },
            Self::Error(_, kind) => LinkFault { is_of_source: true, ..(*kind).into() },
        }
    }
}

/// Leases batches, oldest first, and ends their leases.
///
/// If the same source leases a batch again, the batch keeps its [`crate::LeaseKey`]. The spool uses the id of
/// the batch's first part as the key.
pub trait Source: Send {
    /// Waits for the next batch and leases it. Cancel-safe: the batch is leased
    /// only once the future is ready.
    fn lease(&mut self) -> impl Future<Output = Result<Lease, SourceEnd>> + Send;

    /// Ends the lease because the next hop has the batch. The source may delete the
    /// batch later, together with others.
    fn confirm(
        &mut self,
        lease: Lease,
        receipt: Receipt,
    ) -> impl Future<Output = Result<(), SourceEnd>> + Send;

    /// Learns since when the next hop keeps the oldest batch waiting; `None` if no batch waits.
    fn next_hop_waits(&mut self, _since: Option<Instant>) {}

    /// The next hop has taken nothing for a while. A source that others share lets them have its batches.
    fn hand_over(&mut self) {}

    /// Whether no batch comes before some of the leased ones are confirmed.
    fn needs_receipts(&self) -> bool {
        false
    }

    /// Takes the batch back because it may be at fault. The source leases it again after
    /// a rest; see [`RetryQueue`].
    fn back_off(&mut self, lease: Lease);

    /// Sets the batch aside with the reason, so that later batches can go on.
    fn set_aside(&mut self, lease: Lease, reason: &str)
    -> impl Future<Output = Result<(), SourceEnd>> + Send;

    /// Keeps the batch for later, because the next hop takes only a part of it now. A source that cannot set the batch
    /// aside without losing it lets it rest.
    fn put_off(&mut self, lease: Lease, _reason: &str) -> impl Future<Output = Result<(), SourceEnd>> + Send {
        self.back_off(lease);
        std::future::ready(Ok(()))
    }
}
