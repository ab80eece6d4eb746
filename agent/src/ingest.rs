//! The pipeline between the inputs and the spool. It does not depend on any input.
//!
//! ```text
//! validated lines --> rules --> cardinality limit --> aggregates --> routing --> open batch --> spool
//! ```
//!
//! [`intake::Intake`] is its entry point. The lines come from [`crate::inputs`], [`crate::stomp`] and subscriptions.

pub(crate) mod aggregation;
pub(crate) mod bucket_writer;
pub(crate) mod cardinality;
pub(crate) mod collisions;
pub(crate) mod database_rejections;
mod dead_letters;
mod decisions;
pub mod intake;
mod name_list;
mod open_batch;
pub(crate) mod requests;
pub mod route;
pub mod rules;
pub(crate) mod taps;
pub(crate) mod transit;
