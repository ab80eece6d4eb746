//! The pipeline between the inputs and the spool. It does not depend on any input.
//!
//! ```text
//! validated lines --> rules --> cardinality limit --> aggregates --> routing --> open batch --> spool
//! ```
//!
//! [`intake::Intake`] is its entry point. The lines come from the `inputs` crate and from subscriptions.

pub mod aggregation;
pub mod bucket_writer;
pub mod cardinality;
pub mod collisions;
pub mod database_rejections;
mod dead_letters;
mod decisions;
pub mod intake;
mod name_list;
mod open_batch;
pub mod requests;
pub mod route;
pub mod rules;
pub mod taps;
pub mod transit;
