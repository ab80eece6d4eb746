//! An overflow of carbon's cache, which is replayed like a break in contact.

use forwarder::TimeRange;

/// A period in which a carbon instance has dropped metrics because its cache was full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CacheOverflow {
    pub(crate) instance: String,
    /// The timestamp of the last report that shows it.
    pub(crate) last_report: i64,
    /// On this node's clock. Its end can be in the future, because carbon's current interval counts in full.
    pub(crate) range: TimeRange,
}

impl CacheOverflow {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.last_report = self.last_report.max(other.last_report);
        self.range.first = self.range.first.min(other.range.first);
        self.range.last = self.range.last.max(other.range.last);
    }
}
