//! Measures the usual traffic of a link. Pure: the caller passes the time.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The usual rate is the average over this period. It includes two reports of a sender that reports every five minutes.
pub(super) const WINDOW: Duration = Duration::from_secs(600);
/// The lines that arrive within this many seconds are one burst.
const BURST_SECONDS: u64 = 5;
/// Many senders report all their series once a minute, so a first report may stand for that long.
const TYPICAL_INTERVAL_SECONDS: f64 = 60.0;

/// The lines that a link has accepted lately.
#[derive(Debug)]
pub(super) struct UsualTraffic {
    started_at: Instant,
    /// The lines of each second since the start that had any, oldest first.
    seconds: VecDeque<(u64, f64)>,
    lines: f64,
    largest_burst: f64,
}

impl UsualTraffic {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            started_at: now,
            seconds: VecDeque::new(),
            lines: 0.0,
            largest_burst: 0.0,
        }
    }

    pub(super) fn record(&mut self, lines: f64, now: Instant) {
        let second = (now - self.started_at).as_secs();
        match self.seconds.back_mut() {
            Some((last_second, total)) if *last_second == second => *total += lines,
            _ => self.seconds.push_back((second, lines)),
        }

        self.lines += lines;
        self.largest_burst = self.largest_burst.max(self.burst_ending_at(self.seconds.len() - 1));
    }

    /// Forgets the lines that have left the window.
    pub(super) fn expire(&mut self, now: Instant) {
        let first_second = (now - self.started_at).saturating_sub(WINDOW).as_secs();
        let expired = self.seconds.partition_point(|&(second, _)| second < first_second);
        if expired == 0 {
            return;
        }

        self.seconds.drain(..expired);
        self.lines = self.seconds.iter().map(|(_, lines)| lines).sum();
        self.largest_burst = (0..self.seconds.len())
            .map(|index| self.burst_ending_at(index))
            .fold(0.0, f64::max);
    }

    /// The average lines per second.
    pub(super) fn rate(&self, now: Instant) -> f64 {
        let period = (now - self.started_at).min(WINDOW);
        let if_reported_each_minute = self.lines / (period.as_secs_f64() + TYPICAL_INTERVAL_SECONDS);
        self.rate_of(self.lines, period).max(if_reported_each_minute)
    }

    /// The rate of `lines` that were accepted within `period`. Three bursts span only two intervals, so one is left out.
    pub(super) fn rate_of(&self, lines: f64, period: Duration) -> f64 {
        (lines - self.largest_burst).max(0.0) / period.as_secs_f64().max(1.0)
    }

    pub(super) fn largest_burst(&self) -> f64 {
        self.largest_burst
    }

    fn burst_ending_at(&self, index: usize) -> f64 {
        let (last_second, _) = self.seconds[index];
        let newest_first = self.seconds.range(..=index).rev();
        newest_first
            .take_while(|(second, _)| last_second - second < BURST_SECONDS)
            .map(|(_, lines)| lines)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_never_overestimated_for_senders_that_report_at_least_once_a_minute() {
        for interval in [1, 10, 20, 60] {
            let start = Instant::now();
            let mut usual = UsualTraffic::new(start);

            for second in 0..2000 {
                let now = start + Duration::from_secs(1) * second;
                if second % interval == 0 {
                    usual.record(f64::from(1000 * interval), now);
                }
                usual.expire(now);

                let lowest = if second < 300 { 0.0 } else { 850.0 };
                let rate = usual.rate(now);
                assert!((lowest..=1001.0).contains(&rate), "{rate} after {second} s at {interval} s");
            }
            assert_eq!(usual.largest_burst(), f64::from(1000 * interval.max(5)));
        }
    }
}
