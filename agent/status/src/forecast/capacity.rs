//! Forecasts how long an outage the spool could buffer, before that outage has begun.
//!
//! A spool compacts everything before it is full, so the forecast uses the size that compaction has achieved on this
//! agent's metrics. Without held metrics, nothing is compacted until the first backlog, and the forecast is too short.

use std::collections::HashMap;
use std::time::Duration;

use delivery::{BacklogLimit, BacklogOutlook};
use forwarder::WallTime;
use spool::{SpoolLinkReport, SpoolReport};

use super::ingest_rate::IngestRate;
use crate::floor_seconds;

/// A spool should buffer at least this long an outage.
pub(crate) const ORDINARY_OUTAGE: Duration = Duration::from_secs(4 * 3600);
/// The capacity must stay low for this long to count, so that a burst or a fresh start does not.
const LOW_CAPACITY_DELAY: Duration = Duration::from_secs(15 * 60);

/// The rates that determine the capacity of one spool.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpoolCapacity {
    /// The space for undelivered metrics.
    capacity_bytes: f64,
    accepted_lines: IngestRate,
    accepted_bytes: IngestRate,
    compacted_lines: IngestRate,
    compacted_bytes: IngestRate,
    /// The same bytes as the limits of links and queues count them.
    compacted_limit_bytes: IngestRate,
    /// By link name.
    lines_by_link: HashMap<String, IngestRate>,
    /// How long the capacity has been below [`ORDINARY_OUTAGE`].
    low_seconds: f64,
}

impl SpoolCapacity {
    /// Updates the rates with a `report` that was taken `elapsed_seconds` after the previous one.
    pub(super) fn update(&mut self, report: &SpoolReport, elapsed_seconds: f64) {
        // A full spool blocks its producers, which says nothing about their rate.
        if report.is_full {
            return;
        }

        let SpoolReport { accepted, compacted, links, .. } = report;
        self.capacity_bytes = report.needed_bytes() as f64 + report.remaining_bytes() as f64;
        self.accepted_lines.update(accepted.lines as f64, elapsed_seconds);
        self.accepted_bytes
            .update(accepted.estimated_file_bytes() as f64, elapsed_seconds);
        self.compacted_lines.update(compacted.lines as f64, elapsed_seconds);
        self.compacted_bytes
            .update(compacted.compacted_file_bytes() as f64, elapsed_seconds);
        self.compacted_limit_bytes
            .update(compacted.estimated_file_bytes() as f64, elapsed_seconds);

        self.lines_by_link
            .retain(|name, _| links.iter().any(|link| link.name == *name));
        for link in links {
            let rate = self.lines_by_link.entry(link.name.clone()).or_default();
            rate.update(link.accepted_lines as f64, elapsed_seconds);
        }

        let seconds = self.seconds_to_fill(self.capacity_bytes, self.accepted_lines.sustained());
        if seconds < ORDINARY_OUTAGE.as_secs_f64() {
            self.low_seconds += elapsed_seconds;
        } else {
            self.low_seconds = 0.0;
        }
    }

    /// Seconds for which an empty spool could buffer all incoming metrics, at the average rate of the last day.
    /// Infinite if no metrics arrive.
    pub(crate) fn seconds(&self) -> f64 {
        self.seconds_to_fill(self.capacity_bytes, self.accepted_lines.daily_average())
    }

    /// Whether the spool is too small for an [`ORDINARY_OUTAGE`].
    pub(crate) fn is_low(&self) -> bool {
        self.low_seconds >= LOW_CAPACITY_DELAY.as_secs_f64()
    }

    /// The outlook of `link`, assuming that all links fail together.
    pub(super) fn outlook(
        &self,
        report: &SpoolReport,
        link: &SpoolLinkReport,
        now: WallTime,
    ) -> BacklogOutlook {
        let free_bytes = if report.is_full { 0 } else { report.remaining_bytes() };
        let spool_seconds = self.seconds_to_fill(free_bytes as f64, self.accepted_lines.expected());
        let link_rate = self.expected_rate(&link.name);
        let (seconds, limit) = match self.first_link_limit(link, link_rate, now) {
            Some((seconds, limit)) if seconds < spool_seconds => (seconds, limit),
            _ => (spool_seconds, BacklogLimit::Spool),
        };
        let is_warming_up = self.accepted_lines.is_warming_up();

        BacklogOutlook {
            full_seconds: if is_warming_up { None } else { floor_seconds(seconds) },
            waiting_metrics: link.queued_new_lines(),
            oldest_seconds: link.queued_since_ms.map_or(0, |time| now.since(time).as_secs()),
            metrics_per_minute: floor_seconds(link_rate * 60.0).unwrap_or(0),
            is_warming_up,
            limit,
            is_minimum: limit != BacklogLimit::MaxAge && self.compacted_lines.daily_average() <= 0.0,
            ..BacklogOutlook::default()
        }
    }

    /// The lines per second that `link` is expected to get during an outage.
    pub(super) fn expected_rate(&self, link: &str) -> f64 {
        // A link also counts the metrics that it resends or replays.
        let node_rate = self.accepted_lines.expected();
        self.lines_by_link
            .get(link)
            .map_or(node_rate, IngestRate::expected)
            .min(node_rate)
    }

    /// Seconds until the spool is full, if its links grow by these lines per second. `None` if it is not filling.
    pub(super) fn seconds_until_full(
        &self,
        report: &SpoolReport,
        growth_rates: &[(&SpoolLinkReport, f64)],
        now: WallTime,
    ) -> Option<f64> {
        let free_bytes = report.remaining_bytes() as f64;

        let mut total_rate = 0.0;
        let mut highest_rate = 0.0_f64;
        for &(link, rate) in growth_rates {
            let stops_growing_earlier = self
                .first_link_limit(link, rate, now)
                .is_some_and(|(seconds, _)| seconds < self.seconds_to_fill(free_bytes, rate));
            if !stops_growing_earlier {
                total_rate += rate;
                highest_rate = highest_rate.max(rate);
            }
        }

        // Links that get the same metrics share their batches.
        let rate = self.accepted_lines.expected().max(highest_rate).min(total_rate);
        Some(self.seconds_to_fill(free_bytes, rate)).filter(|seconds| seconds.is_finite())
    }

    /// Seconds until `link` reaches its own `max_size` or `max_age`, or the `max_size` of its queue.
    fn first_link_limit(
        &self,
        link: &SpoolLinkReport,
        lines_per_second: f64,
        now: WallTime,
    ) -> Option<(f64, BacklogLimit)> {
        if lines_per_second <= 0.0 {
            return None;
        }

        let mut limits = Vec::new();
        if let Some(max_bytes) = link.max_backlog_bytes {
            let free_bytes = max_bytes.saturating_sub(link.backlog.estimated_file_bytes());
            let bytes_per_second = lines_per_second * self.bytes_per_line(&self.compacted_limit_bytes);
            limits.push((free_bytes as f64 / bytes_per_second, BacklogLimit::MaxSize));
        }
        if let Some(max_age) = link.max_age {
            let age = now.since(link.oldest_ms.unwrap_or(now));
            limits.push((max_age.saturating_sub(age).as_secs_f64(), BacklogLimit::MaxAge));
        }
        limits
            .into_iter()
            .min_by(|first, second| first.0.total_cmp(&second.0))
    }

    fn seconds_to_fill(&self, bytes: f64, lines_per_second: f64) -> f64 {
        if lines_per_second <= 0.0 {
            return f64::INFINITY;
        }
        bytes / (lines_per_second * self.bytes_per_line(&self.compacted_bytes))
    }

    /// The share of one line in `compacted_bytes`. Until something is compacted, it is the size as accepted.
    fn bytes_per_line(&self, compacted_bytes: &IngestRate) -> f64 {
        if self.compacted_lines.daily_average() > 0.0 {
            compacted_bytes.daily_average() / self.compacted_lines.daily_average()
        } else {
            self.accepted_bytes.daily_average() / self.accepted_lines.daily_average()
        }
    }
}

#[cfg(test)]
mod tests {
    use spool::BatchTotals;

    use super::*;

    /// The spool is full at 1,000,000 bytes of pages.
    const LIMIT_BYTES: u64 = 1_292_653;

    /// A spool whose lines take 13 bytes of the file, or 2.06 bytes after compaction.
    #[derive(Default)]
    struct SimulatedSpool {
        capacity: SpoolCapacity,
        report: SpoolReport,
        compacts: bool,
    }

    impl SimulatedSpool {
        fn new(compacts: bool) -> Self {
            let links = vec![SpoolLinkReport { name: "eu".to_owned(), ..SpoolLinkReport::default() }];
            let report = SpoolReport { limit_bytes: LIMIT_BYTES, links, ..SpoolReport::default() };

            let mut spool = Self { report, compacts, ..Self::default() };
            spool.capacity.update(&spool.report, 0.0);
            spool
        }

        /// Accepts lines for some `minutes`, and returns whether the capacity was ever low.
        fn run(&mut self, minutes: i64, lines_per_second: i64) -> bool {
            let mut was_low = false;
            for _ in 0..60 * minutes {
                let lines = self.report.accepted.lines + lines_per_second;
                self.report.accepted = BatchTotals { batches: 0, lines, bytes: 10 * lines };
                self.report.links[0].accepted_lines = lines;
                if self.compacts {
                    self.report.compacted = BatchTotals { batches: 0, lines, bytes: 2 * lines };
                }

                self.capacity.update(&self.report, 1.0);
                was_low |= self.capacity.is_low();
            }
            was_low
        }

        fn full_seconds(&self) -> Option<u64> {
            self.capacity
                .outlook(&self.report, &self.report.links[0], WallTime(0))
                .full_seconds
        }
    }

    #[test]
    fn the_capacity_follows_the_average_rate_and_the_compacted_size() {
        for (compacts, expected_seconds) in [(false, 7692.0), (true, 48_543.0)] {
            let mut spool = SimulatedSpool::new(compacts);
            assert_eq!(spool.capacity.seconds(), f64::INFINITY);

            spool.run(1, 100);
            spool.run(9, 0);
            let ratio = spool.capacity.seconds() / expected_seconds;
            assert!((0.99..1.01).contains(&ratio), "{ratio}");
        }
    }

    #[test]
    fn only_a_lasting_rate_makes_the_capacity_low() {
        let mut spool = SimulatedSpool::new(true);
        assert!(!spool.run(8, 100_000), "a burst after a fresh start");
        assert!(!spool.run(60, 1));

        let mut spool = SimulatedSpool::new(true);
        assert!(!spool.run(15, 100));
        assert!(spool.run(2, 100));

        spool.report.limit_bytes *= 10;
        assert!(!spool.run(1, 100), "the limit was raised");
    }

    #[test]
    fn the_outlook_follows_a_rise_within_minutes() {
        let mut spool = SimulatedSpool::new(true);
        spool.run(60, 0);
        assert_eq!(spool.full_seconds(), None);
        spool.run(3, 100);
        assert_eq!(spool.full_seconds(), Some(4854));
    }

    #[test]
    fn the_outlook_ends_at_the_limits_of_the_link() {
        let mut spool = SimulatedSpool::new(true);
        spool.run(2, 100);

        let deadline = |spool: &SimulatedSpool| {
            let outlook = spool
                .capacity
                .outlook(&spool.report, &spool.report.links[0], WallTime(0));
            (outlook.full_seconds, outlook.limit)
        };

        spool.report.links[0].max_age = Some(Duration::from_secs(24 * 3600));
        assert_eq!(deadline(&spool), (Some(4854), BacklogLimit::Spool));
        spool.report.links[0].max_backlog_bytes = Some(260_100);
        assert_eq!(deadline(&spool), (Some(1000), BacklogLimit::MaxSize));
        spool.report.links[0].max_age = Some(Duration::from_secs(600));
        assert_eq!(deadline(&spool), (Some(600), BacklogLimit::MaxAge));
    }
}
