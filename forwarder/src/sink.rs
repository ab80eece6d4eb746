//! The sink of a pump: a STOMP session, a Graphite connection pool, a Prometheus remote write client, or a store.
//!
//! A sink is already connected when the pump gets it, and is not reused after it fails. The caller reconnects and
//! retries.

pub mod graphite;
pub mod prometheus;
pub mod stomp;
pub mod store;

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

use crate::batch::{Lease, Receipt};
use crate::connect::SendProgressCallback;
use crate::duration::RoundedDuration;
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind, NetworkFailure};

/// An event about a lease or about the sink itself.
#[derive(Debug)]
pub enum SinkEvent {
    /// The next hop accepted the batch.
    Confirmed(Lease, Receipt),
    /// The next hop rejected this specific batch for this reason. Set the batch aside.
    Rejected(Lease, String),
    /// The next hop accepted some lines of this batch. The lease contains only the remainder, to be retried later.
    PartiallyAccepted {
        /// The rejected lines.
        lease: Lease,
        /// Why they were rejected.
        reason: String,
        /// The number of accepted lines.
        accepted_lines: u64,
    },
    /// These batches were lost together, but the sink is still usable. Resend them.
    Lost {
        /// In the order in which they were sent.
        leases: Vec<Lease>,
        /// Whether one of them may be the cause, because the next hop closed the connection on receiving them.
        may_be_poison: bool,
    },
    /// The sink has capacity again, after being blocked by something other than its in-flight batches.
    CapacityAvailable,
    /// The sink has no batches in flight, and has asked for a receipt to see whether the next hop accepts messages.
    ProbeSent,
    /// The next hop has sent that receipt.
    ProbeConfirmed,
}

/// Why a sink failed. The sink drops its remaining leases, which releases the batches.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SinkError {
    /// A receipt or heartbeat timed out.
    #[error("no response for {}", RoundedDuration(*.0))]
    Timeout(Duration),
    /// The upstream responded with an error. Contains the error text and its cause.
    #[error("upstream error: {0}")]
    Upstream(String, LinkErrorKind),
    /// The connection was closed or broke.
    #[error("connection lost: {0}")]
    Closed(String),
    /// The network has failed, so neither the next hop nor a batch is at fault.
    #[error("network failure: {0}")]
    Network(NetworkFailure),
    /// Every endpoint has failed. The text describes the last failure.
    #[error("{0}")]
    Unavailable(String, LinkErrorCause),
}

impl ClassifyLinkError for SinkError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Timeout(_) => LinkErrorKind::Unresponsive.into(),
            Self::Upstream(_, kind) => (*kind).into(),
            Self::Closed(_) => LinkErrorCause::default(),
            Self::Network(_) => LinkErrorKind::PacketsDropped.into(),
            Self::Unavailable(_, fault) => fault.clone(),
        }
    }
}

/// Sends batches and reports their outcomes.
pub trait Sink: Send {
    /// Puts the lease on the wire. Returns when more may be sent. The receipt comes later, through
    /// [`Sink::next_event`]. Not cancel-safe.
    fn send(&mut self, lease: Lease) -> impl Future<Output = Result<(), SinkError>> + Send;

    /// Waits for the next event. Cancel-safe. This call also sends heartbeats and checks deadlines, so poll it
    /// continuously.
    fn next_event(&mut self) -> impl Future<Output = Result<SinkEvent, SinkError>> + Send;

    /// When the oldest batch started waiting for its receipt. A sink with deferred receipts, such as Graphite, returns
    /// when it became full instead. `None` if nothing is waiting or the sink does not track this.
    fn waiting_since(&self) -> Option<Instant> {
        None
    }

    /// The length of recent pauses from which the next hop recovered. A silence of that length is not a stall.
    fn recovered_stall_duration(&self) -> Duration {
        Duration::ZERO
    }

    /// Registers `progress`, which the sink notifies while batches are in transit over a slow path.
    fn report_progress_to(&mut self, _progress: SendProgressCallback) {}

    /// Whether one more lease fits into the window. Capacity only returns together with a [`SinkEvent`], so a caller
    /// that waits for events cannot miss it.
    fn has_capacity(&self) -> bool;

    /// Returns the leases that the sink still had when it ended, in the order in which they were sent, if one
    /// of them may be the cause.
    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        Vec::new()
    }

    /// Signals that no more batches will follow, at least until some are confirmed. The sink then requests outstanding
    /// receipts immediately instead of waiting for more batches. Applies until the next batch is sent.
    fn request_receipts(&mut self) {}

    /// Closes the connections gracefully, with a timeout. Batches that are still in flight are released.
    fn close(self) -> impl Future<Output = ()> + Send
    where
        Self: Sized,
    {
        async { drop(self) }
    }
}
