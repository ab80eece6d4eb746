//! Records the lines that a rival delivers. Lines are numbered to detect losses and duplicates.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use memchr::memchr_iter;

use crate::lines::number_of;

/// When each line was sent.
#[derive(Debug)]
pub(crate) struct Stamps {
    since: Instant,
    /// Microseconds since `since`, by the number of the line.
    sent: Vec<AtomicU64>,
}

impl Stamps {
    /// Allocates timestamps for `lines` unsent lines.
    pub(crate) fn new(lines: usize) -> Self {
        let sent = std::iter::repeat_with(AtomicU64::default).take(lines).collect();
        Self { since: Instant::now(), sent }
    }

    /// Records that these lines are sent now.
    pub(crate) fn stamp(&self, lines: std::ops::Range<usize>) {
        let now = self.micros(Instant::now());
        let Some(send_times) = self.sent.get(lines) else { return };
        for send_time in send_times {
            send_time.store(now, Ordering::Relaxed);
        }
    }

    fn micros_since(&self, number: usize, now: Instant) -> Option<u64> {
        let sent = self.sent.get(number)?.load(Ordering::Relaxed);
        Some(self.micros(now).saturating_sub(sent))
    }

    fn micros(&self, at: Instant) -> u64 {
        u64::try_from((at - self.since).as_micros()).unwrap_or(u64::MAX)
    }
}

/// The lines that have arrived so far.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    /// A bit for each line.
    seen: Vec<u64>,
    pub(crate) lines: usize,
    pub(crate) twice: usize,
    /// Lines that the benchmark did not send.
    pub(crate) foreign: usize,
    pub(crate) first: Option<Instant>,
    /// When the last new line arrived. Duplicates do not count.
    pub(crate) last: Option<Instant>,
    stamps: Option<Stamps>,
    /// The delay of each line in microseconds, in the order of arrival.
    on_the_way: Vec<u64>,
}

impl Arrivals {
    /// Expects the lines with the numbers below `lines`.
    pub(crate) fn new(lines: usize) -> Self {
        Self { seen: vec![0; lines.div_ceil(64)], ..Self::default() }
    }

    /// As [`Arrivals::new`], and also records the delay of each line.
    pub(crate) fn timed(stamps: Stamps) -> Self {
        let lines = stamps.sent.len();
        Self { stamps: Some(stamps), ..Self::new(lines) }
    }

    /// The record of when lines were sent, for the sender to fill.
    pub(crate) fn stamps(&self) -> Option<&Stamps> {
        self.stamps.as_ref()
    }

    /// Records whole lines. The last one may lack its LF.
    pub(crate) fn take(&mut self, lines: &[u8]) {
        let now = Instant::now();
        let mut start = 0;
        for end in memchr_iter(b'\n', lines).chain([lines.len()]) {
            if end > start {
                self.enter(number_of(&lines[start..end]), now);
            }
            start = end + 1;
        }
    }

    /// Records one line. A line without a number counts as foreign.
    pub(crate) fn enter(&mut self, number: Option<usize>, now: Instant) {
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
            self.twice += 1;
            return;
        }
        *word |= bit;

        self.lines += 1;
        self.first.get_or_insert(now);
        self.last = Some(now);
        if let Some(send_times) = &self.stamps
            && let Some(latency) = send_times.micros_since(number, now)
        {
            self.on_the_way.push(latency);
        }
    }

    /// Returns a latency quantile. A `share` of 0.5 gives the median.
    pub(crate) fn quantile(&self, share: f64) -> Option<Duration> {
        let mut sorted = self.on_the_way.clone();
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
        let mut arrivals = Arrivals::new(100);
        arrivals.take(&lines(0..50));
        arrivals.take(lines([99]).trim_ascii_end());
        arrivals.take(&lines([7, 5_000]));
        arrivals.take(b"\nnoise 1 2\n");

        assert_eq!((arrivals.lines, arrivals.twice, arrivals.foreign), (51, 1, 2));
        assert!(arrivals.first <= arrivals.last);
    }

    #[test]
    fn the_latency_is_measured_for_each_line() {
        let mut arrivals = Arrivals::timed(Stamps::new(100));
        arrivals.stamps().unwrap().stamp(0..100);

        arrivals.take(&lines(0..99));
        let late = Instant::now() + Duration::from_secs(5);
        arrivals.enter(Some(99), late);

        assert!(arrivals.quantile(0.5).unwrap() < Duration::from_secs(4));
        assert!(arrivals.quantile(1.0).unwrap() > Duration::from_secs(4));
    }
}
