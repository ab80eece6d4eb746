//! Measures a next hop's throughput in lines per second while it is the link's bottleneck. Does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The rate is averaged over up to this long, because Graphite reads in bursts when its cache is full.
const AVERAGING_WINDOW: Duration = Duration::from_secs(120);
/// The next hop counts as the bottleneck after this much backpressure, until an equal time passes without any.
const MIN_BACKPRESSURE_DURATION: Duration = Duration::from_secs(5);
/// A next hop is slow below this many lines per second, which is roughly the throughput of one carbon-cache.
const SLOW_RATE_THRESHOLD: u64 = 50_000;

/// The confirmed line count, sampled every second while the next hop is applying backpressure.
#[derive(Debug, Default)]
pub(super) struct ThroughputMeter {
    samples: VecDeque<ThroughputSample>,
}

#[derive(Debug)]
struct ThroughputSample {
    sampled_at: Instant,
    confirmed_lines: u64,
}

impl ThroughputMeter {
    /// Samples the link state. Call this about once per second.
    pub(super) fn record_sample(&mut self, is_full: bool, confirmed_lines: u64, now: Instant) {
        let has_backpressure_ended = self
            .samples
            .back()
            .is_some_and(|last| now >= last.sampled_at + MIN_BACKPRESSURE_DURATION);
        if has_backpressure_ended {
            self.samples.clear();
        }
        self.samples
            .retain(|sample| now <= sample.sampled_at + AVERAGING_WINDOW);

        if is_full {
            self.samples
                .push_back(ThroughputSample { sampled_at: now, confirmed_lines });
        }
    }

    /// The throughput in lines per second, if the next hop is slow.
    pub(super) fn lines_per_second_if_slow(&self) -> Option<u64> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let elapsed = last.sampled_at - first.sampled_at;
        if elapsed < MIN_BACKPRESSURE_DURATION {
            return None;
        }

        let lines = last.confirmed_lines - first.confirmed_lines;
        let rate = (u128::from(lines) * 1000).div_ceil(elapsed.as_millis());
        u64::try_from(rate).ok().filter(|&rate| rate < SLOW_RATE_THRESHOLD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rate after each period. A period is its seconds, whether the sink is full, and lines per second.
    fn rates_after_periods<const N: usize>(periods: [(u32, bool, u64); N]) -> [Option<u64>; N] {
        let mut meter = ThroughputMeter::default();
        let mut now = Instant::now();
        let mut lines = 0;

        periods.map(|(seconds, is_full, rate)| {
            for _ in 0..seconds {
                now += Duration::from_secs(1);
                lines += rate;
                meter.record_sample(is_full, lines, now);
            }
            meter.lines_per_second_if_slow()
        })
    }

    #[test]
    fn a_next_hop_is_slow_while_the_link_waits_for_it() {
        let periods = [(60, false, 200), (3, true, 200), (10, true, 200), (2, false, 200), (5, false, 200)];
        assert_eq!(rates_after_periods(periods), [None, None, Some(200), Some(200), None]);
        assert_eq!(rates_after_periods([(10, true, 900_000), (200, true, 300)]), [None, Some(300)]);
    }
}
