//! The engine that forwards batches over one hop. It leases them from a [`Source`], sends them to a [`Sink`], and
//! confirms each lease once the next hop has returned a receipt.
//!
//! This crate depends on neither SQLite nor the agent. Delivery is never assumed: only a sink can create a [`Receipt`],
//! and confirming a lease requires one.

pub mod batch;
mod clock;
pub mod connect;
mod database_tag;
mod duration;
pub mod endpoints;
#[cfg(any(fuzzing, clippy))]
#[path = "../../tests/fuzz/forwarder/mod.rs"]
pub mod fuzz;
pub mod http;
pub mod link_error;
pub mod log_throttle;
pub mod pace;
mod pump;
pub mod remote_write;
pub mod series_codec;
pub mod sink;
mod sizes;
pub mod source;
pub mod stomp;
pub mod tls;
pub mod window;
pub mod wire;

pub use batch::{
    Batch, BatchEncoding, BatchOrigin, BatchPart, Epoch, Lane, Lease, LeaseKey, LeaseOwner, Receipt, crc,
};
pub use clock::{Clock, ClockOffset, ClockReading, SteadyTime, TimeRange, WallTime};
pub use connect::TcpOrTlsStream;
pub use database_tag::DatabaseTag;
pub use duration::RoundedDuration;
pub use log_throttle::LogThrottle;
pub use pump::{Connect, LATE_AGE, LinkObserver, LinkState, LinkStatus, LinkWatch, PumpExit};
pub use pump::{
    LinkPacer, PacedSource, PoisonDetector, ReconnectBackoff, consume_with_reconnect, pump,
    pump_with_reconnect,
};
pub use sink::{Sink, SinkError, SinkEvent};
pub use source::{BackoffPolicy, RetryQueue, SharedSource, Source, SourceError};
