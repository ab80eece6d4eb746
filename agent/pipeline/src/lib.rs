//! The path of a metric through a node, from validated lines to the proof that the database has them.
//!
//! ```text
//! inputs --> ingest --> spool --> links --> next hop
//!                         ^                    |
//!                         '----- delivery <----'
//! ```
//!
//! [`ingest`] seals lines into batches, and [`links`] sends them with the `forwarder` crate. [`delivery`] tracks them
//! beyond the next hop. This crate has no listeners, and does not know how its state is displayed.

pub mod blocking;
mod commit_metrics;
pub mod delivery;
#[cfg(test)]
mod formats;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/pipeline/mod.rs"]
pub mod fuzz;
pub mod ingest;
pub mod links;
pub mod peers;
pub mod self_metrics;
pub mod state_file;

pub use commit_metrics::count_commits_in;
