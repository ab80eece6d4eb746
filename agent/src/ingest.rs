//! Ingests metrics. Listeners read lines, `line` validates them, and `intake` seals them into batches for the spool.

pub(crate) mod cardinality;
mod dead_letters;
mod decisions;
pub mod graphite;
pub mod intake;
mod name_list;
mod open_batch;
pub(crate) mod otlp;
pub(crate) mod poll;
pub(crate) mod post;
pub(crate) mod refused_samples;
pub(crate) mod remote_write;
pub(crate) mod requests;
pub mod route;
pub mod rules;
pub(crate) mod self_metrics;
pub(crate) mod taps;
pub(crate) mod transit;
