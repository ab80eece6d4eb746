//! Estimates how fast a spool grows, by linear regression over the time in which it has had a backlog.
//!
//! Cron jobs and Munin send in bursts every one to five minutes, and compaction shrinks each burst seconds later. A
//! one-minute moving average would follow that sawtooth.
//!
//! A line fitted through up to 30 minutes of samples evens out the bursts, but follows a real surge only slowly. So a
//! second line is fitted through the last six minutes. Its slope is divided by [`BURST_FACTOR`], and the higher of the
//! two rates is the estimate. For example, with a long-term rate of 10 kB/s, a recent rate of 20 kB/s counts as a burst
//! and the estimate stays at 10 kB/s. A recent rate of 100 kB/s raises it to 40 kB/s.

use std::collections::VecDeque;
use std::time::Duration;

use forwarder::SteadyTime;

/// The window without a backlog. It grows by the age of the backlog, up to [`MAX_REGRESSION_WINDOW`].
const MIN_REGRESSION_WINDOW: Duration = Duration::from_secs(60);
const MAX_REGRESSION_WINDOW: Duration = Duration::from_secs(30 * 60);
/// The window of the recent rate. It covers the longest common sending interval.
const RECENT_WINDOW: Duration = Duration::from_secs(6 * 60);
/// Bursts alone keep the recent rate below this multiple of the average. A higher rate is a real change.
const BURST_FACTOR: f64 = 2.5;

/// Estimates the growth rate of a spool from samples of its size.
#[derive(Debug, Clone, Default)]
pub(super) struct SpoolGrowthEstimator {
    /// Oldest first. No two samples have the same time.
    samples: VecDeque<SpoolSizeSample>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct SpoolSizeSample {
    pub(super) sampled_at: SteadyTime,
    /// The bytes that the spool cannot free by eviction.
    pub(super) bytes: u64,
    /// Shows whether the backlog is draining. `bytes` does not, because compaction lowers it too.
    pub(super) undelivered_lines: i64,
}

impl SpoolGrowthEstimator {
    /// Adds the `latest` sample, and drops the samples that are outside the regression window.
    pub(super) fn record_sample(&mut self, latest: SpoolSizeSample, backlog_age: Duration) {
        // The spool did not grow before the backlog began, so samples from long before that would flatten the slope.
        let window_length = backlog_age
            .saturating_add(MIN_REGRESSION_WINDOW)
            .min(MAX_REGRESSION_WINDOW);
        let window = latest.sampled_at - window_length..latest.sampled_at;

        self.samples.retain(|sample| window.contains(&sample.sampled_at));
        self.samples.push_back(latest);
    }

    /// Keeps the jump from the last sample to `next` from counting as growth. Call this before recording `next`.
    ///
    /// A replay returns held metrics to the backlog all at once, which says nothing about future growth. All samples
    /// are therefore raised by the jump, which preserves their slope: if sizes of 10, 11 and 12 MB are followed by
    /// 50 MB, they become 48, 49 and 50 MB.
    pub(super) fn exclude_jump_from_growth(&mut self, next: SpoolSizeSample) {
        let Some(&last) = self.samples.back() else { return };
        let jump_bytes = next.bytes.saturating_sub(last.bytes);
        let jump_lines = next.undelivered_lines - last.undelivered_lines;

        for sample in &mut self.samples {
            sample.bytes += jump_bytes;
            sample.undelivered_lines += jump_lines;
        }
    }

    /// Zero or less if the spool does not grow.
    pub(super) fn bytes_per_second(&self) -> f64 {
        let Some(last) = self.samples.back() else { return 0.0 };
        // The last sample is always recent, so this index is valid.
        let first_recent = self
            .samples
            .partition_point(|sample| last.sampled_at.since(sample.sampled_at) > RECENT_WINDOW);

        // The long-term rate stays positive for a while after the backlog has started to drain.
        let is_draining = last.undelivered_lines < self.samples[first_recent].undelivered_lines;
        if is_draining {
            return 0.0;
        }

        let long_term_rate = self.regression_slope_from(0);
        let recent_rate = self.regression_slope_from(first_recent);
        long_term_rate.max(recent_rate / BURST_FACTOR)
    }

    /// The least-squares slope of the samples from `first_index` on, in bytes per second. Zero for a single sample.
    fn regression_slope_from(&self, first_index: usize) -> f64 {
        let start = self.samples[first_index];
        let points = self.samples.range(first_index..).map(|sample| {
            let seconds = sample.sampled_at.since(start.sampled_at).as_secs_f64();
            let bytes = sample.bytes as f64 - start.bytes as f64;
            (seconds, bytes)
        });

        // Neither sum is divided by the sample count, which cancels out. The covariance needs no mean of the bytes,
        // because the deviations from `mean_seconds` add up to zero.
        let mean_seconds = points.clone().map(|(seconds, _)| seconds).sum::<f64>() / points.len() as f64;
        let variance: f64 = points
            .clone()
            .map(|(seconds, _)| (seconds - mean_seconds).powi(2))
            .sum();
        let covariance: f64 = points.map(|(seconds, bytes)| (seconds - mean_seconds) * bytes).sum();

        if variance > 0.0 { covariance / variance } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_and_estimate_rate(
        growth: &mut SpoolGrowthEstimator,
        second: u64,
        bytes: u64,
        lines: u64,
    ) -> f64 {
        let size = SpoolSizeSample {
            sampled_at: SteadyTime(second.cast_signed() * 1000),
            bytes,
            undelivered_lines: lines.cast_signed(),
        };
        growth.record_sample(size, Duration::from_secs(second));
        growth.bytes_per_second()
    }

    /// Each burst takes 10 bytes per metric for 12 s, and 2 bytes after compaction.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn bursts_do_not_make_the_rate_swing() {
        for interval in [60, 120, 300] {
            let mut growth = SpoolGrowthEstimator::default();
            for second in 0..3000 {
                let lines = 60_000 * (second / interval + 1);
                let uncompacted = if second % interval < 12 { 8 * 60_000 } else { 0 };
                let rate = record_and_estimate_rate(&mut growth, second, 2 * lines + uncompacted, lines);

                let ratio = rate * interval as f64 / 120_000.0;
                assert!(
                    second < 4 * interval || (0.67..1.5).contains(&ratio),
                    "{ratio} at {second} s of {interval}"
                );
            }
        }
    }

    #[test]
    fn a_surge_and_a_drain_show_within_minutes() {
        let rate_at_end = |later_size: fn(u64) -> u64| {
            let mut growth = SpoolGrowthEstimator::default();
            for second in 0..1800 {
                record_and_estimate_rate(&mut growth, second, second, second);
            }
            for second in 0..360 {
                record_and_estimate_rate(&mut growth, 1800 + second, later_size(second), later_size(second));
            }
            growth.bytes_per_second()
        };

        assert!(rate_at_end(|second| 1800 + 100 * second) > 35.0);
        assert_eq!(rate_at_end(|second| 1800 - second), 0.0);
    }
}
