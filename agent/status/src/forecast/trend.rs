//! Measures whether the undelivered metrics of a link keep growing.
//!
//! Producers send in bursts, so a backlog follows a sawtooth. The trend therefore compares the lowest backlog of the last
//! minute with the lowest backlog of the minute before.

use std::collections::VecDeque;
use std::time::Duration;

use forwarder::SteadyTime;

const PERIOD: Duration = Duration::from_secs(60);

/// The recent backlog of one link.
#[derive(Debug, Clone, Default)]
pub(super) struct BacklogTrend {
    /// Oldest first. Only the first sample may be older than two periods.
    samples: VecDeque<(SteadyTime, i64)>,
}

impl BacklogTrend {
    pub(super) fn record(&mut self, lines: i64, now: SteadyTime) {
        self.samples.retain(|&(time, _)| time < now);
        self.samples.push_back((now, lines));

        while self
            .samples
            .get(1)
            .is_some_and(|&(time, _)| now.since(time) >= 2 * PERIOD)
        {
            self.samples.pop_front();
        }
    }

    /// The growth in lines per second. 0 if the backlog is not growing, and for the first two periods.
    pub(super) fn growth_per_second(&self) -> f64 {
        let (Some(&(start, _)), Some(&(now, _))) = (self.samples.front(), self.samples.back()) else {
            return 0.0;
        };
        if now.since(start) < 2 * PERIOD {
            return 0.0;
        }

        let mut earlier_minimum = i64::MAX;
        let mut recent_minimum = i64::MAX;
        for &(time, lines) in &self.samples {
            if now.since(time) >= PERIOD {
                earlier_minimum = earlier_minimum.min(lines);
            } else {
                recent_minimum = recent_minimum.min(lines);
            }
        }
        (recent_minimum - earlier_minimum).max(0) as f64 / PERIOD.as_secs_f64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The growth at each second, from the third minute on.
    fn growth_rates(backlog: impl Fn(i64) -> i64) -> Vec<f64> {
        let mut trend = BacklogTrend::default();
        let mut rates = Vec::new();
        for second in 0..600 {
            trend.record(backlog(second), SteadyTime(second * 1000));
            rates.push(trend.growth_per_second());
        }
        rates.split_off(120)
    }

    #[test]
    fn bursts_neither_hide_nor_feign_growth() {
        let burst = |second| if second % 60 < 12 { 60_000 } else { 0 };

        for rate in growth_rates(|second| 100 * second + burst(second)) {
            assert!((99.0..125.0).contains(&rate), "{rate}");
        }
        for rate in growth_rates(|second| 100_000 - 10 * second + burst(second)) {
            assert_eq!(rate, 0.0);
        }
    }
}
