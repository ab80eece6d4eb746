//! The inputs, one module per protocol. Each one reads metrics, validates them, and passes them to [`crate::ingest`].
//!
//! The STOMP server also delivers metrics to subscribers, so it has a module of its own, [`crate::stomp`].

pub mod graphite;
pub(crate) mod otlp;
pub(crate) mod poll;
pub(crate) mod post;
pub(crate) mod remote_write;
pub(crate) mod self_metrics;
