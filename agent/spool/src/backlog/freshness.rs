//! Tracks when rows were committed, to distinguish fresh batches from backlog. Pure: the caller passes the time.
//!
//! A link that keeps up sends each batch immediately. A batch that is still queued after a few seconds therefore counts
//! as backlog, and newer batches overtake it. Only a link's newest batch stays fresh for longer: it delays nothing, and
//! the link's first connection needs a batch to probe whether the next hop accepts any.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::ids::BatchRowId;

/// Minimum time that a batch is fresh. With one sample per second, it is fresh for two to three seconds.
const MAX_FRESH_AGE: Duration = Duration::from_millis(1500);
/// How long a link's newest batch is fresh.
const MAX_NEWEST_BATCH_FRESH_AGE: Duration = Duration::from_secs(60);

/// Recent samples of the newest row id, one per second.
#[derive(Debug, Default)]
pub(crate) struct LaneBorderTracker {
    samples: VecDeque<LaneBorderSample>,
}

#[derive(Debug)]
struct LaneBorderSample {
    time: Instant,
    last_row: BatchRowId,
}

impl LaneBorderTracker {
    /// Samples the newest row id. Call this about once per second.
    pub(crate) fn record_sample(&mut self, last_row: BatchRowId, now: Instant) {
        debug_assert!(
            self.samples.back().is_none_or(|sample| sample.last_row <= last_row),
            "batch ids are not reused"
        );
        self.samples.push_back(LaneBorderSample { time: now, last_row });

        // Of the expired samples, only the newest is still needed.
        while self
            .samples
            .get(1)
            .is_some_and(|sample| now >= sample.time + MAX_NEWEST_BATCH_FRESH_AGE)
        {
            self.samples.pop_front();
        }
    }

    /// The last row of the backlog, for a link whose last batch is in `newest_row`.
    pub(crate) fn last_backlog_row(&self, newest_row: BatchRowId, now: Instant) -> BatchRowId {
        // The newest batch is exempt from the short age limit, but not from the long one.
        let border = self
            .last_row_older_than(MAX_FRESH_AGE, now)
            .min(newest_row.previous());
        border.max(self.last_row_older_than(MAX_NEWEST_BATCH_FRESH_AGE, now))
    }

    fn last_row_older_than(&self, age: Duration, now: Instant) -> BatchRowId {
        match self.samples.iter().rfind(|sample| now >= sample.time + age) {
            Some(sample) => sample.last_row,
            None => BatchRowId::NONE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_is_fresh_for_seconds_and_the_last_one_for_a_minute() {
        let mut freshness = LaneBorderTracker::default();
        let start = Instant::now();

        for second in 1..200_i64 {
            let now = start + Duration::from_secs(second.unsigned_abs());
            freshness.record_sample(BatchRowId(second), now);
            assert_eq!(freshness.last_backlog_row(BatchRowId(second), now).0, (second - 2).max(0));
            assert_eq!(freshness.last_backlog_row(BatchRowId::FIRST, now).0 >= 1, second > 60);
        }

        // A machine that slept for an hour has nothing fresh left.
        let now = start + Duration::from_secs(3600);
        freshness.record_sample(BatchRowId(199), now);
        assert_eq!(freshness.last_backlog_row(BatchRowId(199), now).0, 199);
        assert_eq!(freshness.samples.len(), 2);
    }
}
