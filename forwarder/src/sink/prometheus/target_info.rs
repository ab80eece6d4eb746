//! Decides which samples of a generated `target_info` series are needed. Does no I/O.
//!
//! For OTLP input, an agent generates this series to carry the attributes of a resource. If some points of the resource
//! lag behind others, the generated samples are out of order too. Their value never changes, so a sample only matters
//! if a query for one of those points would otherwise find none.

use std::collections::BTreeSet;

/// How long a sample stays visible to Prometheus queries by default.
const LOOKBACK_MS: i64 = 5 * 60 * 1000;

/// The latest period in which queries find a stored sample of a series.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TargetInfoQueryablePeriod {
    first_ms: i64,
    last_ms: i64,
}

impl TargetInfoQueryablePeriod {
    /// Records a stored sample. Only the recent past is remembered, so that a replay writes the series again.
    pub(super) fn record_sample(&mut self, time_ms: i64) {
        let follows_gap = time_ms > self.last_ms + LOOKBACK_MS;
        if follows_gap {
            self.first_ms = time_ms;
        }

        self.last_ms = self.last_ms.max(time_ms);
        self.first_ms = self.first_ms.max(self.last_ms - LOOKBACK_MS);
    }

    pub(super) fn contains(self, time_ms: i64) -> bool {
        (self.first_ms..=self.last_ms).contains(&time_ms)
    }

    pub(super) fn ends_before(self, time_ms: i64) -> bool {
        self.last_ms < time_ms
    }
}

/// Whether a query for any of these points would find a sample at `time_ms`.
pub(super) fn is_within_lookback_of_any(points_ms: &BTreeSet<i64>, time_ms: i64) -> bool {
    points_ms.range(time_ms..time_ms + LOOKBACK_MS).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_covers_only_the_time_after_it() {
        let mut coverage = TargetInfoQueryablePeriod::default();
        for time_ms in [1_000_000, 2_000_000, 2_060_000] {
            coverage.record_sample(time_ms);
        }
        assert!(!coverage.contains(1_999_999));
        assert!(coverage.contains(2_045_000));
        assert!(!coverage.contains(2_060_001));

        let points_ms = BTreeSet::from([300_000]);
        assert!(!is_within_lookback_of_any(&points_ms, 0));
        assert!(is_within_lookback_of_any(&points_ms, 1));
        assert!(!is_within_lookback_of_any(&points_ms, 300_001));
    }
}
