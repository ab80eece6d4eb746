//! The path of a metric through a node, from validated lines to the next hop.
//!
//! ```text
//! inputs --> ingest --> spool --> links --> next hop
//! ```
//!
//! [`ingest`] seals lines into batches, and [`links`] sends them with the `forwarder` crate. Both list their whole API.
//! The `delivery` crate tracks the batches beyond the next hop. This crate has no listeners, and does not judge its state.

mod blocking;
mod commit_metrics;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/pipeline/mod.rs"]
pub mod fuzz;
pub mod ingest;
pub mod links;
mod self_metrics;

pub use self::blocking::block_in_place_if;
pub use self::commit_metrics::count_commits_in;
pub use self::self_metrics::{SelfMetricLineTotals, SelfMetricsReporter};
