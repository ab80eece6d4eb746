//! The inputs, one module per protocol. Each one reads metrics, validates them, and passes them to [`pipeline::ingest`].
//!
//! An input acknowledges metrics only after their commit (I1). The [`stomp`] server also delivers metrics to subscribers.

#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/inputs/mod.rs"]
pub mod fuzz;
pub mod graphite;
pub mod otlp;
pub mod poll;
pub mod post;
pub mod remote_write;
pub mod stomp;
