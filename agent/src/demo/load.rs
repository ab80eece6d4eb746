//! The demo's load generator: one sample per series per second, spread evenly over the second.
//!
//! Each second is divided into slots. All series in a slot are generated together, with the same timestamp. A delayed
//! producer catches up slot by slot, so no series has gaps.

use std::io::Write;
use std::ops::Range;
use std::time::Duration;

use forwarder::Clock;
use tokio::time::{Instant, sleep_until};

/// Series per host.
const SERIES_PER_HOST: u32 = 100;
const METRIC_KINDS: [&str; 10] = ["core", "disk", "fs", "irq", "load", "mem", "net", "proc", "sock", "temp"];
/// Minimum number of slots per second.
const MIN_SLOTS_PER_SECOND: u32 = 20;
/// Maximum number of series per slot, to keep messages and writes small.
const MAX_SERIES_PER_SLOT: u32 = 1000;

/// Generates metrics for a range of series in one region.
#[derive(Debug)]
pub(super) struct LoadGenerator {
    region: &'static str,
    series: Range<u32>,
    slots_per_second: u32,
    started_at: Instant,
    first_timestamp: i64,
    next_slot: u64,
}

impl LoadGenerator {
    /// The first values are due now.
    pub(super) fn new(region: &'static str, series: Range<u32>, clock: &Clock) -> Self {
        let series_count = u32::try_from(series.len()).unwrap_or(u32::MAX);
        Self {
            region,
            series,
            slots_per_second: series_count.div_ceil(MAX_SERIES_PER_SLOT).max(MIN_SLOTS_PER_SECOND),
            started_at: Instant::now(),
            first_timestamp: clock.now_seconds(),
            next_slot: 0,
        }
    }

    /// Waits until the next slot is due and returns its LF-terminated lines. Cancel-safe.
    pub(super) async fn wait_for_next_lines(&mut self) -> Vec<u8> {
        let slot_duration = Duration::from_secs(1) / self.slots_per_second;
        let offset = Duration::from_secs(self.completed_seconds()) + slot_duration * self.slot_in_second();
        sleep_until(self.started_at + offset).await;

        let lines = self.generate_lines();
        self.next_slot += 1;
        lines
    }

    /// The number of seconds whose slots have all been generated.
    fn completed_seconds(&self) -> u64 {
        self.next_slot / u64::from(self.slots_per_second)
    }

    /// The index of the next slot within its second.
    fn slot_in_second(&self) -> u32 {
        u32::try_from(self.next_slot % u64::from(self.slots_per_second)).unwrap_or_default()
    }

    fn generate_lines(&self) -> Vec<u8> {
        let timestamp = self.first_timestamp.saturating_add_unsigned(self.completed_seconds());
        let region = self.region;

        let mut lines = Vec::new();
        for series in self
            .series
            .clone()
            .filter(|series| series % self.slots_per_second == self.slot_in_second())
        {
            let host = series / SERIES_PER_HOST;
            let index_in_host = (series % SERIES_PER_HOST) as usize;
            let kind = METRIC_KINDS[index_in_host % METRIC_KINDS.len()];
            let instance = index_in_host / METRIC_KINDS.len();

            let hundredths = pseudorandom_value(series, timestamp) % 10_000;
            let integer = hundredths / 100;
            let fraction = hundredths % 100;

            // Writing to a Vec cannot fail.
            _ = writeln!(
                lines,
                "{region}.host{host:03}.{kind}{instance} {integer}.{fraction:02} {timestamp}"
            );
        }
        lines
    }
}

/// Returns a pseudorandom number (SplitMix64), so that the values compress no better than real ones.
fn pseudorandom_value(series: u32, timestamp: i64) -> u64 {
    let mut noise = u64::from(series).rotate_left(40) ^ timestamp.unsigned_abs();
    noise = (noise ^ (noise >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    noise = (noise ^ (noise >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    noise ^ (noise >> 31)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicI64;

    use super::*;
    use crate::demo::ledger::{DemoMetricCounts, DemoMetricLedger};

    fn load_generator(series: Range<u32>) -> LoadGenerator {
        LoadGenerator::new("us", series, &Clock::manual(Arc::new(AtomicI64::new(1_000_000))))
    }

    #[tokio::test(start_paused = true)]
    async fn every_name_has_one_value_every_second() {
        for series in [0..1, 3..7, 0..20_000, 500..30_500] {
            let count = series.len() as u64;
            let mut load = load_generator(series);
            let ledger = DemoMetricLedger::default();

            for _ in 0..3 * load.slots_per_second {
                let lines = load.wait_for_next_lines().await;
                assert!(memchr::memchr_iter(b'\n', &lines).count() <= MAX_SERIES_PER_SLOT as usize);
                ledger.record_lines(&lines);
            }

            assert_eq!(ledger.counts(), DemoMetricCounts { metrics: 3 * count, duplicates: 0, malformed: 0 });
            assert!(load.started_at.elapsed() < Duration::from_secs(3));
            assert!(load.started_at.elapsed() > Duration::from_secs(2));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_producer_catches_up() {
        let mut load = load_generator(0..1);
        load.wait_for_next_lines().await;
        tokio::time::advance(Duration::from_secs(5)).await;

        let ledger = DemoMetricLedger::default();
        for _ in 0..5 * load.slots_per_second {
            ledger.record_lines(&load.wait_for_next_lines().await);
        }

        assert_eq!(load.started_at.elapsed().as_secs(), 5, "the producer does not wait");
        assert_eq!(ledger.counts().metrics, 5);
    }

    #[test]
    fn a_line_looks_like_that_of_a_real_host() {
        let load = load_generator(1234..1235);
        let lines = (0..u64::from(load.slots_per_second))
            .map(|next_slot| LoadGenerator { next_slot, series: 1234..1235, ..load }.generate_lines());
        let lines = String::from_utf8(lines.collect::<Vec<_>>().concat()).unwrap();

        let value: f64 = lines
            .strip_prefix("us.host012.load3 ")
            .and_then(|rest| rest.strip_suffix(" 1000\n"))
            .unwrap()
            .parse()
            .unwrap();
        assert!((0.0..100.0).contains(&value), "{lines}");
    }
}
