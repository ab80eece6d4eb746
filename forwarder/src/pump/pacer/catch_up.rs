//! Limits the rate at which remote write requests are sent to a broker after an outage. Does no I/O.
//!
//! All sites share the broker's queue, so a backlog there delays their fresh samples. The backlog therefore stays in
//! the site's spool and drains at a rate that a database can sustain.

use std::time::Duration;

use tokio::time::Instant;

use crate::batch::{Batch, BatchEncoding};
use crate::remote_write::RemoteWriteChunk;

/// A backlog drains at this rate or at [`CATCH_UP_SPEEDUP`] times real time, whichever is faster.
const SAMPLES_PER_SECOND: u32 = 50_000;
const CATCH_UP_SPEEDUP: u32 = 10;
/// Caps the delay from either limit, so that a gap between sample timestamps does not block a large site for long.
const MAX_CATCH_UP_DELAY: Duration = Duration::from_secs(10);

/// The time at which each of the two limits allows the next batch.
///
/// The earlier time applies. For example, 1,000,000 samples that span 60 s cost 20 s by count and 6 s by timestamp, so
/// they drain in 6 s.
#[derive(Debug)]
pub(super) struct CatchUpLimiter {
    next_send_by_count: Instant,
    next_send_by_time: Instant,
    /// The latest sample timestamp so far, in seconds since the Unix epoch.
    latest_timestamp: Option<i64>,
}

impl CatchUpLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            next_send_by_count: now,
            next_send_by_time: now,
            latest_timestamp: None,
        }
    }

    pub(super) fn next_send_at(&self) -> Instant {
        self.next_send_by_count.min(self.next_send_by_time)
    }

    /// Charges a sent batch to both limits. Batches of lines are exempt.
    pub(super) fn on_sent(&mut self, batch: &Batch, now: Instant) {
        if batch.encoding != BatchEncoding::Request {
            return;
        }

        let mut content = Vec::new();
        if batch.append_content(&mut content).is_err() {
            return;
        }
        let Ok(chunk) = RemoteWriteChunk::parse_summary(&content) else {
            return;
        };
        let Some((_, latest_timestamp)) = chunk.time_range_seconds() else {
            return;
        };

        // Only an advance of the latest timestamp is charged. After one sample from tomorrow, later batches would
        // advance nothing and drain without limit. Timestamps are therefore capped at the batch's ingest time.
        let accepted_seconds = batch.accepted_ms.end() / 1000;
        self.charge_samples(batch.line_count(), latest_timestamp.min(accepted_seconds), now);
    }

    fn charge_samples(&mut self, samples: u64, latest_timestamp: i64, now: Instant) {
        let previous_timestamp = self.latest_timestamp.unwrap_or(latest_timestamp);
        let seconds_advanced = u64::try_from(latest_timestamp - previous_timestamp).unwrap_or(0);
        self.latest_timestamp = Some(previous_timestamp.max(latest_timestamp));

        let count_cost = Duration::from_secs(samples) / SAMPLES_PER_SECOND;
        let time_cost = Duration::from_secs(seconds_advanced) / CATCH_UP_SPEEDUP;

        let deadline = now + MAX_CATCH_UP_DELAY;
        self.next_send_by_count = (self.next_send_by_count.max(now) + count_cost).min(deadline);
        self.next_send_by_time = (self.next_send_by_time.max(now) + time_cost).min(deadline);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::remote_write::{RemoteWriteSenderInfo, chunk_from_lines};

    const SAMPLES_PER_BATCH: u64 = 500;

    /// Returns the seconds needed to send `scrapes`. Each scrape is a timestamp with this many `samples`.
    fn seconds_to_send(scrapes: impl Iterator<Item = i64>, samples: u64) -> u64 {
        let start = Instant::now();
        let mut limiter = CatchUpLimiter::new(start);
        let mut now = start;

        for time in scrapes {
            for _ in 0..samples / SAMPLES_PER_BATCH {
                now = now.max(limiter.next_send_at());
                limiter.charge_samples(SAMPLES_PER_BATCH, time, now);
            }
        }
        (now - start).as_secs()
    }

    #[test]
    fn requests_are_paced_by_sample_timestamps_and_lines_are_exempt() {
        let now = Instant::now();
        let pause = |content: fn(Vec<u8>) -> Vec<u8>| {
            let mut limiter = CatchUpLimiter::new(now);
            for time in [1_700_000_000, 1_700_000_060] {
                let accepted_ms = 1_800_000_000_000..=1_800_000_000_000;
                let mut batch = Batch {
                    origin: None,
                    encoding: BatchEncoding::Plain,
                    parts: Vec::new(),
                    accepted_ms,
                };
                batch.replace_content(content(format!("up 1 {time}\n").repeat(500).into_bytes()), true);
                limiter.on_sent(&batch, now);
            }
            limiter.next_send_at() - now
        };

        assert_eq!(
            pause(|lines| chunk_from_lines(&RemoteWriteSenderInfo::default(), &lines).unwrap()),
            Duration::from_millis(20)
        );
        assert_eq!(pause(|lines| lines), Duration::ZERO);
    }

    #[test]
    fn a_small_site_catches_up_at_the_fixed_rate() {
        assert_eq!(seconds_to_send((0..3 * 3600).step_by(15), 200 * 15), 43);
    }

    #[test]
    fn a_large_site_catches_up_ten_times_as_fast_as_it_measures() {
        assert_eq!(seconds_to_send((0..=600).step_by(15), 100_000 * 15), 60);
    }

    #[test]
    fn one_old_scrape_holds_a_large_site_back_only_for_seconds() {
        let scrapes = [-7 * 24 * 3600].into_iter().chain((0..=600).step_by(15));
        assert_eq!(seconds_to_send(scrapes, 100_000 * 15), 70);
    }
}
