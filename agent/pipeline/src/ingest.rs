//! The pipeline between the inputs and the spool. It does not depend on any input.
//!
//! ```text
//! validated lines --> rules --> cardinality limit --> aggregates --> routing --> open batch --> spool
//! ```
//!
//! [`Intake`] is its entry point. The lines come from the `inputs` crate and from subscriptions.

pub(crate) mod aggregation;
pub(crate) mod bucket_writer;
pub(crate) mod cardinality;
pub(crate) mod collisions;
pub(crate) mod database_rejections;
mod dead_letters;
mod decisions;
pub(crate) mod intake;
mod loop_detector;
mod name_list;
mod open_batch;
pub(crate) mod repeated_timestamps;
pub(crate) mod requests;
pub(crate) mod route;
pub(crate) mod rules;
pub(crate) mod taps;
pub(crate) mod transit;

pub use self::aggregation::skipped::{REPORT_DURATION, SkipReason, SkippedPointsView};
pub use self::aggregation::{AggregationSettings, AggregationView};
pub use self::bucket_writer::BucketWriter;
pub use self::cardinality::{CardinalityTallyView, CardinalityView};
pub use self::collisions::RuleCollisionView;
pub use self::database_rejections::NoopRejectionObserver;
pub use self::intake::{
    CommitWaiter, DEFAULT_QUEUE, Intake, IntakeRejections, IntakeTransaction, RoutingLockGuard,
};
pub use self::requests::{RemoteWriteRequestStats, RemoteWriteSeriesRouter};
pub use self::route::{LineRouter, RoutedLines};
pub use self::rules::{MAX_RULES_SHOWN, NodeMetricRules, RuleMatchCountView, most_matched_rules};
pub use self::taps::{MAX_TAPS, TapRecordHeader, TapStream};
pub use self::transit::check_for_routing_loop;
