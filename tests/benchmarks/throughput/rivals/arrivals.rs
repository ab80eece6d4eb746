//! Records the lines that a rival delivers. Lines are numbered to detect losses and duplicates.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use memchr::memchr_iter;

use crate::lines::parse_line_number;

/// When each line was sent.
#[derive(Debug)]
pub(crate) struct LineSendTimes {
    started_at: Instant,
    /// Microseconds since `started_at`, by the number of the line.
    sent_micros: Vec<AtomicU64>,
}

impl LineSendTimes {
    /// Allocates timestamps for `lines` unsent lines.
    pub(crate) fn new(lines: usize) -> Self {
        let sent_micros = std::iter::repeat_with(AtomicU64::default).take(lines).collect();
        Self { started_at: Instant::now(), sent_micros }
    }

    /// Records that these lines are sent now.
    pub(crate) fn record_sent(&self, lines: std::ops::Range<usize>) {
        let now = self.micros_since_start(Instant::now());
        let Some(send_times) = self.sent_micros.get(lines) else {
            return;
        };
        for send_time in send_times {
            send_time.store(now, Ordering::Relaxed);
        }
    }

    fn latency_micros(&self, number: usize, now: Instant) -> Option<u64> {
        let sent = self.sent_micros.get(number)?.load(Ordering::Relaxed);
        Some(self.micros_since_start(now).saturating_sub(sent))
    }

    fn micros_since_start(&self, at: Instant) -> u64 {
        u64::try_from((at - self.started_at).as_micros()).unwrap_or(u64::MAX)
    }
}

/// The lines that have arrived so far.
#[derive(Debug, Default)]
pub(crate) struct ArrivalTracker {
    /// A bit for each line.
    seen: Vec<u64>,
    pub(crate) lines: usize,
    pub(crate) duplicates: usize,
    /// Lines that the benchmark did not send.
    pub(crate) foreign: usize,
    pub(crate) first_arrival_at: Option<Instant>,
    /// When the last new line arrived. Duplicates do not count.
    pub(crate) last_arrival_at: Option<Instant>,
    send_times: Option<LineSendTimes>,
    /// The delay of each line in microseconds, in the order of arrival.
    latencies_micros: Vec<u64>,
}

impl ArrivalTracker {
    /// Expects the lines with the numbers below `lines`.
    pub(crate) fn new(lines: usize) -> Self {
        Self { seen: vec![0; lines.div_ceil(64)], ..Self::default() }
    }

    /// As [`ArrivalTracker::new`], and also records the delay of each line.
    pub(crate) fn with_send_times(stamps: LineSendTimes) -> Self {
        let lines = stamps.sent_micros.len();
        Self { send_times: Some(stamps), ..Self::new(lines) }
    }

    /// The record of when lines were sent, for the sender to fill.
    pub(crate) fn send_times(&self) -> Option<&LineSendTimes> {
        self.send_times.as_ref()
    }

    /// Records whole lines. The last one may lack its LF.
    pub(crate) fn record_lines(&mut self, lines: &[u8]) {
        let now = Instant::now();
        let mut start = 0;
        for end in memchr_iter(b'\n', lines).chain([lines.len()]) {
            if end > start {
                self.record_line(parse_line_number(&lines[start..end]), now);
            }
            start = end + 1;
        }
    }

    /// Records one line. A line without a number counts as foreign.
    pub(crate) fn record_line(&mut self, number: Option<usize>, now: Instant) {
        let Some(number) = number else {
            self.foreign += 1;
            return;
        };
        let Some(word) = self.seen.get_mut(number / 64) else {
            self.foreign += 1;
            return;
        };

        let bit = 1 << (number % 64);
        if *word & bit != 0 {
            self.duplicates += 1;
            return;
        }
        *word |= bit;

        self.lines += 1;
        self.first_arrival_at.get_or_insert(now);
        self.last_arrival_at = Some(now);
        if let Some(send_times) = &self.send_times
            && let Some(latency) = send_times.latency_micros(number, now)
        {
            self.latencies_micros.push(latency);
        }
    }

    /// Returns a latency quantile. A `share` of 0.5 gives the median.
    pub(crate) fn latency_quantile(&self, share: f64) -> Option<Duration> {
        let mut sorted = self.latencies_micros.clone();
        sorted.sort_unstable();
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a place in the list")]
        let index = ((sorted.len().max(1) - 1) as f64 * share) as usize;
        sorted.get(index).copied().map(Duration::from_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lines::append_line;

    fn lines(numbers: impl IntoIterator<Item = usize>) -> Vec<u8> {
        let mut text = Vec::new();
        for number in numbers {
            append_line(number, &mut text);
        }
        text
    }

    #[test]
    fn duplicates_and_foreign_lines_are_counted_separately() {
        let mut arrivals = ArrivalTracker::new(100);
        arrivals.record_lines(&lines(0..50));
        arrivals.record_lines(lines([99]).trim_ascii_end());
        arrivals.record_lines(&lines([7, 5_000]));
        arrivals.record_lines(b"\nnoise 1 2\n");

        assert_eq!((arrivals.lines, arrivals.duplicates, arrivals.foreign), (51, 1, 2));
        assert!(arrivals.first_arrival_at <= arrivals.last_arrival_at);
    }

    #[test]
    fn the_latency_is_measured_for_each_line() {
        let mut arrivals = ArrivalTracker::with_send_times(LineSendTimes::new(100));
        arrivals.send_times().unwrap().record_sent(0..100);

        arrivals.record_lines(&lines(0..99));
        let late = Instant::now() + Duration::from_secs(5);
        arrivals.record_line(Some(99), late);

        assert!(arrivals.latency_quantile(0.5).unwrap() < Duration::from_secs(4));
        assert!(arrivals.latency_quantile(1.0).unwrap() > Duration::from_secs(4));
    }
}
