//! Forecasts when a spool will be full, when a backlog will be drained, and how long an outage the spool could buffer,
//! at the current rates. No I/O: the caller passes in a report about once per second.

mod capacity;
mod ingest_rate;
mod trend;

use std::collections::HashMap;
use std::time::Duration;

use forwarder::{ClockReading, LATE_AGE, SteadyTime, WallTime};
use spool::{DropReason, SpoolLinkReport, SpoolReport};

pub(crate) use capacity::{ORDINARY_OUTAGE, SpoolCapacity};
use trend::BacklogTrend;

use crate::MAX_IN_FLIGHT_AGE;

/// Decay per minute of the exponential moving average of link rates. They follow a change within about a minute.
const DECAY_PER_MINUTE: f64 = 0.37;

const SECONDS_PER_MINUTE: f64 = 60.0;

/// How long a spool counts as full after its limit has dropped metrics.
const RECENT_DROP_WINDOW: Duration = Duration::from_secs(60);

/// Smoothed rates of one spool.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpoolForecast {
    updated_at: Option<SteadyTime>,
    /// The time until the spool is full. `None` if it is not filling.
    full_seconds: Option<f64>,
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
    /// The trends of the links that are delivering.
    trends: HashMap<String, BacklogTrend>,
    /// The lines that next hops have confirmed, by link.
    confirmed_lines: HashMap<String, SmoothedRate>,
    /// The lines per second at which a backlog is being sent, for the links whose pace is holding it back.
    pub(crate) paced_rates: HashMap<String, u64>,
    /// Whether the agent has stopped accepting metrics.
    pub(crate) is_draining: bool,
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
        let elapsed_seconds = self
            .updated_at
            .map(|updated_at| now.steady().since(updated_at).as_secs_f64());
        self.updated_at = Some(now.steady());
        if elapsed_seconds == Some(0.0) {
            return;
        }

        self.update_full_since(report, now.steady());
        self.capacity.update(report, elapsed_seconds.unwrap_or(0.0));
        self.update_trends(report, now);
        self.full_seconds = self.forecast_full_seconds(report, now.wall);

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

    fn update_trends(&mut self, report: &SpoolReport, now: ClockReading) {
        let mut previous_trends = std::mem::take(&mut self.trends);
        for link in report.links.iter().filter(|link| !has_stopped(link, now.wall)) {
            let lines = link.queued_lines().cast_signed() + link.unacknowledged.lines + link.set_aside.lines;

            let mut trend = previous_trends.remove(&link.name).unwrap_or_default();
            trend.record(lines, now.steady());
            self.trends.insert(link.name.clone(), trend);
        }
    }

    /// Uses the same calculation as the outlook that other nodes get, but only for the backlogs that are growing.
    fn forecast_full_seconds(&self, report: &SpoolReport, now: WallTime) -> Option<f64> {
        if report.remaining_bytes() == 0 {
            return Some(0.0);
        }
        if self.is_draining {
            return None;
        }

        let mut growth_rates = Vec::new();
        for link in report.links.iter().filter(|link| link.is_configured) {
            let rate = if has_stopped(link, now) {
                self.capacity.expected_rate(&link.name)
            } else {
                self.growth_per_second(&link.name)
            };
            growth_rates.push((link, rate));
        }
        self.capacity.seconds_until_full(report, &growth_rates, now)
    }

    /// When the spool became full.
    pub(crate) fn full_since(&self) -> Option<SteadyTime> {
        self.full_since
    }

    /// Seconds until the spool is full; infinite if it is not filling.
    pub(crate) fn seconds_until_full(&self) -> f64 {
        if self.full_since.is_some() {
            return 0.0;
        }
        self.full_seconds.unwrap_or(f64::INFINITY)
    }

    /// The lines per second by which `link` falls behind although it is delivering.
    pub(crate) fn growth_per_second(&self, link: &str) -> f64 {
        self.trends.get(link).map_or(0.0, BacklogTrend::growth_per_second)
    }

    /// Seconds until the backlog of `link` is drained; infinite if it is not shrinking.
    pub(crate) fn drain_seconds(&self, link: &str) -> f64 {
        let backlog = self.backlogs.get(link).copied().unwrap_or_default();
        if backlog.amount == 0.0 {
            return 0.0;
        }

        let drain_rate = match self.paced_rates.get(link) {
            _ if self.growth_per_second(link) > 0.0 => 0.0,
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

/// Whether `link` has a backlog, and its next hop has confirmed nothing for a while.
fn has_stopped(link: &SpoolLinkReport, now: WallTime) -> bool {
    let has_backlog = link
        .oldest_ms
        .is_some_and(|oldest| now.since(oldest) >= MAX_IN_FLIGHT_AGE);
    has_backlog
        && link
            .confirmed_ms
            .is_none_or(|confirmed_at| now.since(confirmed_at) >= LATE_AGE)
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
    use spool::BatchTotals;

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

    /// The time until the spool is full after ten minutes in which it accepted 100 lines of 10 bytes per second, and its
    /// link delivered `delivered_per_second`. `edit` changes each report.
    fn seconds_until_full(delivered_per_second: i64, edit: impl Fn(&mut SpoolReport)) -> f64 {
        let totals = |lines| BatchTotals { batches: 1, lines, bytes: 10 * lines };

        let mut forecast = SpoolForecast::default();
        for second in 0..=600 {
            let backlog = totals((100 - delivered_per_second) * second);
            let mut report = spool_report(backlog.compacted_file_bytes(), 0);
            report.accepted = totals(100 * second);
            report.compacted = report.accepted;
            report.links[0] = SpoolLinkReport {
                name: "eu".to_owned(),
                is_configured: true,
                accepted_lines: report.accepted.lines,
                backlog,
                oldest_ms: Some(WallTime(0)),
                confirmed_ms: Some(WallTime(1000 * second * delivered_per_second.signum())),
                ..SpoolLinkReport::default()
            };

            edit(&mut report);
            forecast.update(&report, [], clock_at_ms(second * 1000));
        }
        forecast.seconds_until_full()
    }

    #[test]
    fn a_spool_fills_as_fast_as_its_link_falls_behind() {
        for (delivered_per_second, expected) in [(0, 371.0), (50, 1342.0)] {
            let seconds = seconds_until_full(delivered_per_second, |_| {});
            assert!(is_approximately(seconds, expected), "{seconds}");
        }
        assert_eq!(seconds_until_full(100, |_| {}), f64::INFINITY);
    }

    #[test]
    fn held_batches_do_not_change_the_countdown() {
        let seconds = seconds_until_full(0, |report| {
            report.links[0].held = BatchTotals { batches: 1, lines: 1, bytes: 100_000 };
            report.used_bytes = 750_000;
        });
        assert!(is_approximately(seconds, 371.0), "{seconds}");
    }

    #[test]
    fn a_replay_is_not_growth() {
        let seconds = seconds_until_full(100, |report| {
            report.links[0].replay_lines = Some(report.accepted.lines.unsigned_abs());
            report.links[0].backlog.lines = report.accepted.lines;
        });
        assert_eq!(seconds, f64::INFINITY);
    }

    #[test]
    fn a_link_that_reaches_its_own_limit_first_does_not_fill_the_spool() {
        let seconds = seconds_until_full(0, |report| report.links[0].max_backlog_bytes = Some(850_000));
        assert_eq!(seconds, f64::INFINITY);
    }

    #[test]
    fn a_disk_with_less_free_space_than_the_limit_is_full_earlier() {
        let seconds = seconds_until_full(0, |report| report.disk_available_bytes = Some(51_500));
        assert!(is_approximately(seconds, 50.0), "{seconds}");
    }

    #[test]
    fn a_growing_backlog_has_no_time_to_drain_although_it_is_paced() {
        let mut forecast = forecast_after_ten_minutes(|_| 0, |second| 100 * second);
        forecast.paced_rates.insert("eu".to_owned(), 1000);
        assert_eq!(forecast.drain_seconds("eu"), f64::INFINITY);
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
