//! A loss that carbon or a relay has reported, which is repaired like a break in contact.

use forwarder::{TimeRange, WallTime};

use super::state::ContactBreakCause;

/// A period in which metrics were lost behind a connection that stayed open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReportedLoss {
    pub(crate) cause: ContactBreakCause,
    /// The name of the cache or the relay.
    pub(crate) instance: String,
    /// The timestamp of the last report that shows it.
    pub(crate) last_report: i64,
    /// On this node's clock. Its end can be in the future, because carbon's current interval counts in full.
    pub(crate) range: TimeRange,
}

/// How far the reports of carbon and the relays go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReportCoverage {
    /// The counters show all drops until this time.
    pub(crate) counted_until: WallTime,
    /// Since when a cache has been silent that may be behind a relay. That becomes a loss if the contact lasts.
    pub(crate) silent_since: Option<WallTime>,
}
