//! The sink of a pump: a session with a STOMP upstream, a pool of connections to Graphite, Prometheus remote write, or a
//! store.
//!
//! A sink is connected when the pump gets it, and it ends once. It neither connects nor retries.

mod failed_endpoints;
pub mod graphite;

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;

pub use self::failed_endpoints::FailedEndpoints;
use crate::batch::{Lease, Receipt};
use crate::dial::Progress;
use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};

pub mod prometheus;
pub mod stomp;
pub mod store;

/// An event of a sink. It concerns one lease, or the sink itself.
#[derive(Debug)]
pub enum Event {
    /// The next hop has the batch.
    Confirmed(Lease, Receipt),
    /// The next hop refuses exactly this batch, for this reason. Set the batch aside.
    Refused(Lease, String),
    /// The next hop has `taken_lines` of this batch, and takes the rest later. The lease has only the rest.
    PutOff {
        /// The lines that the next hop did not take.
        lease: Lease,
        /// Why it did not take them.
        reason: String,
        /// The number of the lines that it has.
        taken_lines: u64,
    },
    /// These batches were lost together, and the sink goes on. Send them again.
    Lost {
        /// In the order in which they were sent.
        leases: Vec<Lease>,
        /// Whether one of them may be the cause, because the next hop closed the connection when it got them.
        may_be_at_fault: bool,
    },
    /// The sink has room again. It had none for a reason other than the batches in flight.
    Room,
}

/// Why a sink ended. The sink drops its remaining leases, which releases the batches.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SinkEnd {
    /// No receipt within the deadline, or no heart-beat.
    #[error("silent for {}", Rounded(*.0))]
    Silent(Duration),
    /// The upstream answered with an error: its text, and the cause that it names.
    #[error("the upstream says: {0}")]
    Error(String, FaultKind),
    /// The connection was closed or broke.
    #[error("connection lost: {0}")]
    Closed(String),
    /// Every endpoint has failed. The text tells how the last one did.
    #[error("{0}")]
    Unavailable(String, LinkFault),
}

impl Fault for SinkEnd {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Silent(_) => FaultKind::Silent.into(),
            Self::Error(_, kind) => (*kind).into(),
            Self::Closed(_) => LinkFault::default(),
            Self::Unavailable(_, fault) => fault.clone(),
        }
    }
}

/// Takes batches and reports what became of them.
pub trait Sink: Send {
    /// Puts the lease on the wire. Returns when more may be sent. The receipt comes later, through
    /// [`Sink::event`]. Not cancel-safe.
    fn send(&mut self, lease: Lease) -> impl Future<Output = Result<(), SinkEnd>> + Send;

    /// Waits for the next event. Cancel-safe. This call also keeps the session alive with heart-beats and
    /// checks deadlines, so poll it at all times.
    fn event(&mut self) -> impl Future<Output = Result<Event, SinkEnd>> + Send;

    /// Since when the oldest batch waits for its receipt. If receipts take their time, as those of Graphite do:
    /// since when the sink has no room. `None` if none waits, or if this sink cannot tell.
    fn waits_since(&self) -> Option<Instant> {
        None
    }

    /// How long the next hop has lately paused, and then gone on. A silence of that length is no stall.
    fn usual_pause(&self) -> Duration {
        Duration::ZERO
    }

    /// Lets the sink tell `progress` while its batches are on their way over a slow path.
    fn report_to(&mut self, _progress: Progress) {}

    /// A live view of the endpoints that have failed, for a sink that has several.
    fn failed_endpoints(&self) -> FailedEndpoints {
        FailedEndpoints::default()
    }

    /// Whether one more lease fits into the window. If there is no room, it comes back
    /// only with an [`Event`], so a caller that waits for events notices it.
    fn has_room(&self) -> bool;

    /// Returns the leases that the sink still had when it ended, in the order in which they were sent, if one
    /// of them may be the cause.
    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        Vec::new()
    }

    /// Tells the sink that no more batches come, or none before it has confirmed some. The sink then collects
    /// outstanding receipts at once, even if it usually waits for more batches first. Holds until the next batch comes.
    fn hurry(&mut self) {}

    /// Closes the connections in order, within a time limit of its own. Batches that
    /// are still in flight are released.
    fn close(self) -> impl Future<Output = ()> + Send
    where
        Self: Sized,
    {
        async { drop(self) }
    }
}
