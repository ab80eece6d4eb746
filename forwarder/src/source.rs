//! The source of a pump: an agent's spool or a STOMP subscription. A source is independent of where its batches are
//! sent.

mod retry_queue;
pub mod subscription;

use std::future::Future;

use tokio::time::Instant;

use crate::batch::{Lease, Receipt};
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
pub use retry_queue::{BackoffPolicy, RetryQueue};

/// Why a source stopped leasing batches.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The source was stopped and has nothing left to lease, or it returned its batches to the upstream and the next
    /// hop has since recovered. The caller may open a new source immediately.
    #[error("the source was closed")]
    Closed,
    /// The source failed. The caller may open a new one later.
    #[error("the source failed: {0}")]
    Failed(String),
    /// Like [`Self::Failed`], but caused by an error response from the upstream. Contains the error text and its cause.
    #[error("the source failed: {0}")]
    Upstream(String, LinkErrorKind),
}

impl ClassifyLinkError for SourceError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Closed => LinkErrorCause::default(),
            Self::Failed(_) => LinkErrorCause { is_at_source: true, ..LinkErrorCause::default() },
            Self::Upstream(_, kind) => LinkErrorCause { is_at_source: true, ..(*kind).into() },
        }
    }
}

/// Leases batches, oldest first, and ends their leases.
///
/// If the same source leases a batch again, the batch keeps its [`crate::LeaseKey`]. The spool uses the id of
/// the batch's first part as the key.
///
/// No method has a default, so that a wrapper cannot forget to pass one on.
pub trait Source: Send {
    /// Waits for the next batch and leases it. Cancel-safe: the batch is leased
    /// only once the future is ready.
    fn lease(&mut self) -> impl Future<Output = Result<Lease, SourceError>> + Send;

    /// Ends the lease because the next hop confirmed the batch. The source may defer and group deletions.
    fn confirm(
        &mut self,
        lease: Lease,
        receipt: Receipt,
    ) -> impl Future<Output = Result<(), SourceError>> + Send;

    /// Reports when the oldest batch started waiting for the next hop, or `None` if no batch is waiting.
    fn set_waiting_since(&mut self, since: Option<Instant>);

    /// Whether the source is blocked until some leased batches are confirmed.
    fn is_blocked_on_receipts(&self) -> bool;

    /// Whether only some batches of a message have been leased. A stopping pump sends the rest, because the upstream would
    /// otherwise redeliver the whole message.
    fn has_partly_leased_message(&self) -> bool {
        false
    }

    /// Returns a batch that may have caused a failure. The source leases it again after a retry backoff; see
    /// [`RetryQueue`].
    fn back_off(&mut self, lease: Lease);

    /// Sets the batch aside with the reason, so that it does not block later batches.
    fn set_aside(
        &mut self,
        lease: Lease,
        reason: &str,
    ) -> impl Future<Output = Result<(), SourceError>> + Send;

    /// Defers a batch that the next hop only partly accepted. A source that cannot set the batch aside without losing
    /// it uses retry backoff instead.
    fn defer_remainder(
        &mut self,
        lease: Lease,
        reason: &str,
    ) -> impl Future<Output = Result<(), SourceError>> + Send;
}

/// A source that competes with other consumers for its batches.
pub trait SharedSource: Source {
    /// Returns a function that releases all batches to the other consumers. It works even while the pump is blocked.
    fn release_trigger(&self) -> ReleaseTrigger;
}

/// The function that [`SharedSource::release_trigger`] returns.
pub type ReleaseTrigger = Box<dyn FnOnce() + Send>;
