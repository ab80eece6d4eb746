//! The path of a metric through a node, from validated lines to the proof that the database has them.
//!
//! ```text
//! inputs --> ingest --> spool --> links --> next hop
//!                         ^                    |
//!                         '----- delivery <----'
//! ```
//!
//! [`ingest`] seals lines into batches, and [`links`] sends them with the `forwarder` crate. [`delivery`] tracks them
//! beyond the next hop, and [`peers`] records what the senders report. Each of these four lists its whole API. This crate
//! has no listeners, and does not judge its state.

mod blocking;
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
mod self_metrics;

pub use self::blocking::block_in_place_if;
pub use self::commit_metrics::count_commits_in;
pub use self::self_metrics::{SelfMetricLineTotals, SelfMetricsReporter};
