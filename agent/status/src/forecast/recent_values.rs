//! Keeps the last two minutes of a counter or a backlog, and measures how fast it changes.
//!
//! Every rate is taken over the time that was observed, so it is right from the first seconds. Producers send in bursts,
//! so a backlog follows a sawtooth. Its trend therefore compares the lowest values of two periods.

use std::collections::VecDeque;
use std::time::Duration;

use forwarder::SteadyTime;

const PERIOD: Duration = Duration::from_secs(60);
/// A shorter observation shows no trend.
const MIN_TREND_SPAN: Duration = Duration::from_secs(4);

/// The recent samples of one value.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentValues {
    /// Oldest first. Only the first sample may be older than two periods.
    samples: VecDeque<(SteadyTime, i64)>,
}

impl RecentValues {
    pub(super) fn record(&mut self, value: i64, now: SteadyTime) {
        self.samples.retain(|&(time, _)| time < now);

        // The observation starts with the first change.
        if self.samples.len() == 1 && self.latest() == Some(value) {
            self.samples.clear();
        }
        self.samples.push_back((now, value));

        while self
            .samples
            .get(1)
            .is_some_and(|&(time, _)| now.since(time) >= 2 * PERIOD)
        {
            self.samples.pop_front();
        }
    }

    /// Starts a new observation with the next sample.
    pub(super) fn clear(&mut self) {
        self.samples.clear();
    }

    pub(super) fn latest(&self) -> Option<i64> {
        self.samples.back().map(|&(_, value)| value)
    }

    /// The increase per second in the last minute.
    pub(super) fn rate(&self) -> f64 {
        self.rate_between(PERIOD, Duration::ZERO)
    }

    /// The increase per second that has lasted through both halves of the last minute. One burst does not raise it.
    pub(super) fn sustained_rate(&self) -> f64 {
        let earlier_rate = self.rate_between(PERIOD, PERIOD / 2);
        earlier_rate.min(self.rate_between(PERIOD / 2, Duration::ZERO))
    }

    /// The growth per second. 0 if the value is not growing, and for the first two periods.
    pub(super) fn growth_per_second(&self) -> f64 {
        if self.span() < 2 * PERIOD {
            0.0
        } else {
            self.trend().max(0.0)
        }
    }

    /// The decrease per second. 0 if the value is not shrinking.
    pub(super) fn shrinkage_per_second(&self) -> f64 {
        if self.span() < MIN_TREND_SPAN {
            0.0
        } else {
            (-self.trend()).max(0.0)
        }
    }

    fn trend(&self) -> f64 {
        let period = PERIOD.min(self.span() / 2);

        let mut earlier_minimum = i64::MAX;
        let mut recent_minimum = i64::MAX;
        for (age, value) in self.by_age() {
            if age >= period {
                earlier_minimum = earlier_minimum.min(value);
            } else {
                recent_minimum = recent_minimum.min(value);
            }
        }
        recent_minimum.saturating_sub(earlier_minimum) as f64 / period.as_secs_f64()
    }

    /// The increase per second between two ages, as far as it was observed.
    fn rate_between(&self, start_age: Duration, end_age: Duration) -> f64 {
        let sample_at = |min_age: Duration| self.by_age().find(|&(age, _)| age >= min_age.min(self.span()));
        match (sample_at(start_age), sample_at(end_age)) {
            (Some((start_age, start)), Some((end_age, end))) if start_age > end_age => {
                end.saturating_sub(start) as f64 / (start_age - end_age).as_secs_f64()
            }
            _ => 0.0,
        }
    }

    fn span(&self) -> Duration {
        self.by_age().next_back().map_or(Duration::ZERO, |(age, _)| age)
    }

    /// The values and their ages, newest first.
    fn by_age(&self) -> impl DoubleEndedIterator<Item = (Duration, i64)> {
        let now = self.samples.back().map(|&(time, _)| time).unwrap_or_default();
        self.samples
            .iter()
            .rev()
            .map(move |&(time, value)| (now.since(time), value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The growth at each second, from the third minute on.
    fn growth_rates(backlog: impl Fn(i64) -> i64) -> Vec<f64> {
        let mut trend = RecentValues::default();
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
