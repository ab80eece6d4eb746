//! The engine that forwards batches over one hop. It leases them from a [`Source`], sends them to a [`Sink`], and
//! confirms each lease once the next hop has returned a receipt.
//!
//! This crate depends on neither SQLite nor the agent. Delivery is never assumed: only a sink can create a [`Receipt`],
//! and confirming a lease requires one.

pub mod batch;
#[cfg(test)]
#[path = "../../tests/tools/cases.rs"]
mod cases;
mod clock;
pub mod dial;
mod duration;
pub mod fault;
pub mod http;
pub mod humanize;
pub mod log_throttle;
mod pump;
pub mod remote_write;
pub mod series_code;
pub mod sink;
mod sizes;
pub mod source;
pub mod stomp;
pub mod tls;
pub mod window;
pub mod wire;

pub use batch::{Batch, Encoding, Epoch, Label, Lane, Lease, LeaseKey, LeaseOwner, Part, Receipt, crc};
pub use clock::{Clock, Offset, Period, Reading, Steady, Wall};
pub use dial::Transport;
pub use duration::Rounded;
pub use log_throttle::LogThrottle;
pub use pump::{Blame, Pace, Paced, Retry, keep_fetching, keep_pumping, pump};
pub use pump::{Connect, End, LinkObserver, LinkState, LinkStatus, LinkWatch};
pub use sink::{Event, Sink, SinkEnd};
pub use source::{BackoffPolicy, RetryQueue, Source, SourceEnd};
