//! Estimates how fast a spool grows, by linear regression over the time in which it has had a backlog.
//!
//! Cron jobs and Munin send in bursts every one to five minutes, and compaction shrinks each burst seconds later. A
//! one-minute moving average would follow that sawtooth.

use std::collections::VecDeque;
use std::time::Duration;

use forwarder::SteadyTime;

const MIN_REGRESSION_WINDOW: Duration = Duration::from_secs(60);
const MAX_REGRESSION_WINDOW: Duration = Duration::from_secs(30 * 60);
/// This covers the longest common sending interval.
const RECENT_WINDOW: Duration = Duration::from_secs(6 * 60);
/// Bursts alone keep the recent rate below this multiple of the average. A higher rate is a real change.
const BURST_FACTOR: f64 = 2.5;

/// The recent sizes of a spool, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct GrowthEstimator(VecDeque<SpoolSizeSample>);

#[derive(Debug, Clone, Copy)]
pub(super) struct SpoolSizeSample {
    pub(super) sampled_at: SteadyTime,
    pub(super) bytes: u64,
    pub(super) undelivered_lines: i64,
}

impl GrowthEstimator {
    /// Adds the current `size`, and drops the sizes from before the backlog began.
    pub(super) fn record(&mut self, size: SpoolSizeSample, backlog_age: Duration) {
        let window = MAX_REGRESSION_WINDOW.min(backlog_age.saturating_add(MIN_REGRESSION_WINDOW));
        self.0
            .retain(|sample| (size.sampled_at - window..size.sampled_at).contains(&sample.sampled_at));
        self.0.push_back(size);
    }

    /// Shifts the earlier sizes, so that the step from the last one to `size` does not count as growth.
    pub(super) fn ignore_step_to(&mut self, size: SpoolSizeSample) {
        let Some(&last) = self.0.back() else { return };
        for sample in &mut self.0 {
            sample.bytes += size.bytes.saturating_sub(last.bytes);
            sample.undelivered_lines += size.undelivered_lines - last.undelivered_lines;
        }
    }

    /// Zero or less if the spool does not grow.
    pub(super) fn bytes_per_second(&self) -> f64 {
        let Some(last) = self.0.back() else { return 0.0 };
        let first_recent = self
            .0
            .partition_point(|size| last.sampled_at.since(size.sampled_at) > RECENT_WINDOW);

        let is_draining = last.undelivered_lines < self.0[first_recent].undelivered_lines;
        if is_draining {
            return 0.0;
        }

        let average_rate = self.slope(0);
        let recent_rate = self.slope(first_recent);
        average_rate.max(recent_rate / BURST_FACTOR)
    }

    /// The least-squares slope of the sizes from index `first` on.
    fn slope(&self, first: usize) -> f64 {
        let start = self.0[first];
        let points = self.0.range(first..).map(|size| {
            let seconds = size.sampled_at.since(start.sampled_at).as_secs_f64();
            let bytes = size.bytes as f64 - start.bytes as f64;
            (seconds, bytes)
        });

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

    fn record_and_estimate_rate(growth: &mut GrowthEstimator, second: u64, bytes: u64, lines: u64) -> f64 {
        let size = SpoolSizeSample {
            sampled_at: SteadyTime(second.cast_signed() * 1000),
            bytes,
            undelivered_lines: lines.cast_signed(),
        };
        growth.record(size, Duration::from_secs(second));
        growth.bytes_per_second()
    }

    /// Each burst takes 10 bytes per metric for 12 s, and 2 bytes after compaction.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn bursts_do_not_make_the_rate_swing() {
        for interval in [60, 120, 300] {
            let mut growth = GrowthEstimator::default();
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
            let mut growth = GrowthEstimator::default();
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
