//! Forecasts when a spool will be full, when a backlog will be drained, and how long an outage the spool could buffer,
//! at the current rates. No I/O: the caller passes in a report about once per second.

mod capacity;
mod growth;
mod ingest_rate;

use std::collections::HashMap;
use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use spool::{DropReason, SpoolReport};

pub(crate) use capacity::{ORDINARY_OUTAGE, SpoolCapacity};
use growth::{SpoolGrowthEstimator, SpoolSizeSample};

/// Decay per minute of the exponential moving average of link rates. They follow a change within about a minute.
const DECAY_PER_MINUTE: f64 = 0.37;

const SECONDS_PER_MINUTE: f64 = 60.0;

/// How long a spool counts as full after its limit has dropped metrics.
const RECENT_DROP_WINDOW: Duration = Duration::from_secs(60);

/// Smoothed rates of one spool.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpoolForecast {
    updated_at: Option<SteadyTime>,
    previous_report: SpoolReport,
    growth: SpoolGrowthEstimator,
    /// The remaining capacity, bounded by both the spool limit and the free disk space.
    free_bytes: f64,
    /// When the spool started rejecting or dropping metrics. It rejects them slightly below its limit, and when the
    /// disk is full.
    full_since: Option<SteadyTime>,
    /// Lines that the spool has dropped to stay within its limit, summed over all links.
    dropped_lines: Option<i64>,
    /// When `dropped_lines` last grew.
    dropped_at: Option<SteadyTime>,
    pub(crate) capacity: SpoolCapacity,
    /// The backlogs in lines, by link.
    backlogs: HashMap<String, SmoothedRate>,
    /// The lines that next hops have confirmed, by link.
    confirmed_lines: HashMap<String, SmoothedRate>,
    /// The lines per second at which a backlog is being sent, for the links whose pace is holding it back.
    pub(crate) paced_rates: HashMap<String, u64>,
}

/// A value and its smoothed change per second.
#[derive(Debug, Clone, Copy, Default)]
struct SmoothedRate {
    amount: f64,
    per_second: f64,
}

impl SpoolForecast {
    /// Updates the rates with a report taken at `now`. `confirmed_by_link` contains the lines confirmed on each link
    /// since startup.
    pub(crate) fn update<'a>(
        &mut self,
        report: &SpoolReport,
        confirmed_by_link: impl IntoIterator<Item = (&'a str, u64)>,
        now: ClockReading,
    ) {
        let backlog_age = undelivered_age_upper_bound(report, now.wall);
        let now = now.steady();

        let elapsed_seconds = self.updated_at.map(|updated_at| now.since(updated_at).as_secs_f64());
        self.updated_at = Some(now);
        if elapsed_seconds == Some(0.0) {
            return;
        }

        self.update_full_since(report, now);
        self.update_growth(report, backlog_age, now);
        self.free_bytes = report.backlog_headroom_bytes() as f64;
        self.capacity.update(report, elapsed_seconds.unwrap_or(0.0));

        for link in &report.links {
            // A renamed link starts with a backlog.
            let amount = link.backlog.lines as f64;
            let rate = self
                .backlogs
                .entry(link.name.clone())
                .or_insert(SmoothedRate { amount, per_second: 0.0 });
            rate.update_from_total(amount, elapsed_seconds);
        }

        for (link, lines) in confirmed_by_link {
            let amount = lines as f64;
            let rate = self.confirmed_lines.entry(link.to_owned()).or_default();
            // A reload resets the counter.
            if amount < rate.amount {
                rate.amount = 0.0;
            }
            rate.update_from_total(amount, elapsed_seconds);
        }
    }

    fn update_full_since(&mut self, report: &SpoolReport, now: SteadyTime) {
        if !report.is_full {
            self.record_drops(report, now);
        }

        // With `drop_oldest` each drop frees space, so the size alone does not show that the spool is full.
        let is_dropping = self
            .dropped_at
            .is_some_and(|dropped_at| now.since(dropped_at) < RECENT_DROP_WINDOW);
        if report.is_full || is_dropping {
            self.full_since.get_or_insert(now);
        } else {
            self.full_since = None;
        }
    }

    /// Records whether the spool limit has caused further drops.
    fn record_drops(&mut self, report: &SpoolReport, now: SteadyTime) {
        let dropped_lines = report
            .links
            .iter()
            .map(|link| link.dropped(DropReason::SpoolLimit).lines)
            .sum();
        if self.dropped_lines.is_some_and(|previous| dropped_lines > previous) {
            self.dropped_at = Some(now);
        }
        self.dropped_lines = Some(dropped_lines);
    }

    fn update_growth(&mut self, report: &SpoolReport, backlog_age: Duration, now: SteadyTime) {
        let used_bytes = report.unevictable_bytes();
        let undelivered_lines = report.unsent_lines() + report.unacknowledged_lines();
        let size = SpoolSizeSample { sampled_at: now, bytes: used_bytes, undelivered_lines };
        if was_replay_queued_between(&self.previous_report, report) {
            self.growth.exclude_jump_from_growth(size);
        }
        self.growth.record_sample(size, backlog_age);

        self.previous_report.clone_from(report);
    }

    /// When the spool became full.
    pub(crate) fn full_since(&self) -> Option<SteadyTime> {
        self.full_since
    }

    /// Seconds until the spool is full; infinite if it is not filling.
    pub(crate) fn seconds_until_full(&self) -> f64 {
        let has_no_free_space = self.updated_at.is_some() && self.free_bytes == 0.0;
        if self.full_since.is_some() || has_no_free_space {
            return 0.0;
        }

        let rate = self.growth.bytes_per_second();
        if rate > 0.0 {
            self.free_bytes / rate
        } else {
            f64::INFINITY
        }
    }

    /// Seconds until the backlog of `link` is drained; infinite if it is not shrinking.
    pub(crate) fn drain_seconds(&self, link: &str) -> f64 {
        let backlog = self.backlogs.get(link).copied().unwrap_or_default();
        if backlog.amount == 0.0 {
            return 0.0;
        }

        let drain_rate = match self.paced_rates.get(link) {
            Some(&rate) => rate as f64,
            None => -backlog.per_second,
        };
        if drain_rate > 0.0 {
            backlog.amount / drain_rate
        } else {
            f64::INFINITY
        }
    }

    /// Lines confirmed per second on `link`.
    pub(crate) fn confirmed_per_second(&self, link: &str) -> f64 {
        self.confirmed_lines.get(link).map_or(0.0, |rate| rate.per_second)
    }
}

/// The age of the oldest undelivered metric. Zero if there is none.
fn undelivered_age_upper_bound(report: &SpoolReport, now: WallTime) -> Duration {
    // Set-aside batches have no age in the report.
    if report.links.iter().any(|link| link.set_aside.lines > 0) {
        return Duration::MAX;
    }

    report
        .undelivered_since()
        .map_or(Duration::ZERO, |oldest| now.since(oldest))
}

/// Whether held metrics have returned to a backlog between two reports. That does not continue, unlike ingestion.
fn was_replay_queued_between(before: &SpoolReport, after: &SpoolReport) -> bool {
    let replay_lines =
        |report: &SpoolReport| report.links.iter().filter_map(|link| link.replay_lines).sum::<u64>();
    replay_lines(after) > replay_lines(before)
}

impl SmoothedRate {
    /// Sets the amount and updates the rate. `elapsed_seconds` is the time since the previous update, if any.
    fn update_from_total(&mut self, amount: f64, elapsed_seconds: Option<f64>) {
        if let Some(seconds) = elapsed_seconds {
            let decay = DECAY_PER_MINUTE.powf(seconds / SECONDS_PER_MINUTE);
            let current_rate = (amount - self.amount) / seconds;
            self.per_second = self.per_second * decay + current_rate * (1.0 - decay);
        }
        self.amount = amount;
    }
}

#[cfg(test)]
mod tests {
    use spool::{BatchTotals, SpoolLinkReport};

    use super::*;

    /// The spool is full at 1,000,000 bytes of pages.
    const LIMIT_BYTES: u64 = 1_292_653;

    fn clock_at_ms(ms: i64) -> ClockReading {
        ClockReading { wall: WallTime(ms), wall_offset: forwarder::ClockOffset(0) }
    }

    fn spool_report(used_bytes: u64, backlog_lines: i64) -> SpoolReport {
        let backlog = BatchTotals { lines: backlog_lines, ..BatchTotals::default() };
        let link = SpoolLinkReport { name: "eu".to_owned(), backlog, ..SpoolLinkReport::default() };
        SpoolReport {
            used_bytes,
            limit_bytes: LIMIT_BYTES,
            links: vec![link],
            ..SpoolReport::default()
        }
    }

    /// Feeds one report per second for ten minutes.
    fn forecast_after_ten_minutes(
        used_bytes: impl Fn(u64) -> u64,
        backlog: impl Fn(i64) -> i64,
    ) -> SpoolForecast {
        let mut forecast = SpoolForecast::default();
        for second in 0..=600_i64 {
            forecast.update(
                &spool_report(used_bytes(second.unsigned_abs()), backlog(second)),
                [],
                clock_at_ms(second * 1000),
            );
        }
        forecast
    }

    fn is_approximately(actual: f64, expected: f64) -> bool {
        (actual - expected).abs() <= expected * 0.05
    }

    #[test]
    fn a_growing_spool_shows_when_it_will_be_full() {
        let forecast = forecast_after_ten_minutes(|second| 100_000 + 1000 * second, |_| 0);
        assert!(is_approximately(forecast.seconds_until_full(), 300.0), "{}", forecast.seconds_until_full());
    }

    #[test]
    fn held_batches_fill_the_spool_only_if_another_link_waits_for_them() {
        let [alone, shared] = [false, true].map(|other_waits| {
            let mut forecast = SpoolForecast::default();
            for second in 0..=600 {
                let held = BatchTotals { batches: second, lines: second, bytes: 800 * second };
                let backlog = if other_waits { held } else { BatchTotals::default() };
                let mut report = spool_report(1000 * second.unsigned_abs(), 0);
                report.links[0].backlog = backlog;
                report
                    .links
                    .push(SpoolLinkReport { held, ..SpoolLinkReport::default() });
                forecast.update(&report, [], clock_at_ms(second * 1000));
            }
            forecast.seconds_until_full()
        });

        assert_eq!(alone, f64::INFINITY);
        assert!(is_approximately(shared, 400.0), "{shared}");
    }

    #[test]
    fn a_replay_is_not_growth() {
        let batches = BatchTotals { batches: 100, lines: 10_000, bytes: 300_000 };
        let mut forecast = SpoolForecast::default();
        for second in 0..=70 {
            let mut report = spool_report(500_000, 0);
            if second < 60 {
                report.links[0].held = batches;
            } else {
                report.links[0].backlog = batches;
                report.links[0].replay_lines = Some(10_000);
            }

            forecast.update(&report, [], clock_at_ms(second * 1000));
            assert_eq!(forecast.seconds_until_full(), f64::INFINITY);
        }
    }

    #[test]
    fn a_disk_with_less_free_space_than_the_limit_is_full_earlier() {
        let mut forecast = SpoolForecast::default();
        for second in 0..=600 {
            let report = SpoolReport {
                disk_available_bytes: Some(50_000),
                ..spool_report(1000 * second, 0)
            };
            forecast.update(&report, [], clock_at_ms(second.cast_signed() * 1000));
        }

        assert!(is_approximately(forecast.seconds_until_full(), 50.0), "{}", forecast.seconds_until_full());
    }

    #[test]
    fn a_link_shows_how_fast_it_is() {
        let mut forecast = SpoolForecast::default();
        for second in 0..=600 {
            forecast.update(
                &spool_report(0, 0),
                [("eu", 70 * second)],
                clock_at_ms(second.cast_signed() * 1000),
            );
        }

        assert!(is_approximately(forecast.confirmed_per_second("eu"), 70.0));
        assert_eq!(forecast.confirmed_per_second("us"), 0.0);
    }

    #[test]
    fn a_spool_that_does_not_grow_never_fills() {
        assert_eq!(forecast_after_ten_minutes(|_| 5000, |_| 0).seconds_until_full(), f64::INFINITY);
        assert_eq!(forecast_after_ten_minutes(|_| 1_000_000, |_| 0).seconds_until_full(), 0.0);
    }

    #[test]
    fn a_spool_that_rejects_metrics_is_full_even_below_its_limit() {
        let mut forecast = SpoolForecast::default();
        forecast.update(&SpoolReport { is_full: true, ..spool_report(900_000, 0) }, [], clock_at_ms(0));
        assert_eq!(forecast.seconds_until_full(), 0.0);

        forecast.update(&spool_report(800_000, 0), [], clock_at_ms(1000));
        assert_eq!(forecast.seconds_until_full(), f64::INFINITY);
    }

    #[test]
    fn a_spool_that_drops_is_full_even_though_each_drop_frees_space() {
        let mut forecast = SpoolForecast::default();
        let mut full_seconds_after = |dropped_lines, now_ms| {
            let mut report = spool_report(900_000, 0);
            let dropped = BatchTotals { lines: dropped_lines, ..BatchTotals::default() };
            report.links[0].dropped.insert(DropReason::SpoolLimit, dropped);
            forecast.update(&report, [], now_ms);
            forecast.seconds_until_full()
        };

        assert_eq!(full_seconds_after(500, clock_at_ms(0)), f64::INFINITY, "dropped before this start");
        assert_eq!(full_seconds_after(501, clock_at_ms(1000)), 0.0);
        assert_eq!(full_seconds_after(501, clock_at_ms(60_000)), 0.0);
        assert_eq!(full_seconds_after(501, clock_at_ms(61_000)), f64::INFINITY);
    }

    #[test]
    fn a_shrinking_backlog_shows_when_it_will_be_drained() {
        let forecast = forecast_after_ten_minutes(|_| 0, |second| 100_000 - 100 * second);
        assert!(is_approximately(forecast.drain_seconds("eu"), 400.0), "{}", forecast.drain_seconds("eu"));
        assert_eq!(forecast_after_ten_minutes(|_| 0, |second| second).drain_seconds("eu"), f64::INFINITY);
        assert_eq!(forecast_after_ten_minutes(|_| 0, |_| 0).drain_seconds("eu"), 0.0);
    }

    #[test]
    fn metrics_that_wait_for_their_receipt_show_no_time_to_drain() {
        let forecast = forecast_after_ten_minutes(|_| 0, |second| 900 - second);
        let now = forwarder::Clock::system().read();

        let is_shown = [5, 15].map(|age| {
            let mut report = spool_report(0, 300);
            report.links[0].oldest_ms = Some(now.wall - Duration::from_secs(age));
            crate::SpoolForecastView::new(&forecast, &report, now)
                .drain_seconds
                .contains_key("eu")
        });

        assert_eq!(is_shown, [false, true]);
    }

    #[test]
    fn a_clock_set_back_does_not_spoil_the_forecast() {
        let mut forecast = forecast_after_ten_minutes(|_| 0, |second| 100_000 - 100 * second);
        forecast.update(&spool_report(0, 40_000), [], clock_at_ms(0));
        forecast.update(&spool_report(0, 39_900), [], clock_at_ms(1000));

        assert!(is_approximately(forecast.drain_seconds("eu"), 399.0));
    }
}
