//! The range of the metric timestamps in a batch.

/// The earliest and the latest timestamp of a batch's metrics, in seconds since the Unix epoch.
///
/// The parsers and [`RawBatch`](crate::RawBatch) represent it as the pair `(earliest, latest)`.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BatchTimestampBounds {
    pub(crate) earliest: i64,
    pub(crate) latest: i64,
}

impl BatchTimestampBounds {
    /// The smallest bounds that contain both `self` and `other`.
    pub(crate) fn union(self, other: Self) -> Self {
        Self {
            earliest: self.earliest.min(other.earliest),
            latest: self.latest.max(other.latest),
        }
    }
}

impl From<(i64, i64)> for BatchTimestampBounds {
    fn from((earliest, latest): (i64, i64)) -> Self {
        Self { earliest, latest }
    }
}

impl From<BatchTimestampBounds> for (i64, i64) {
    fn from(bounds: BatchTimestampBounds) -> Self {
        (bounds.earliest, bounds.latest)
    }
}
