//! Forecasts when a spool will be full, when a backlog will be drained, and how long an outage the spool could buffer,
//! at the current rates. No I/O: the caller passes in a report about once per second.

mod capacity;
mod ingest_rate;
mod link;
mod recent_values;

use std::collections::HashMap;
use std::time::Duration;

use delivery::BacklogOutlook;
use forwarder::connect::PathTraffic;
use forwarder::{ClockReading, SteadyTime, WallTime};
use spool::{DropReason, SpoolLinkReport, SpoolReport};

use crate::network::LinkTrafficView;
pub(crate) use capacity::{ORDINARY_OUTAGE, SpoolCapacity};
pub(crate) use link::LinkProgress;
use link::LinkRates;

/// How long a spool counts as full after its limit has dropped metrics.
const RECENT_DROP_WINDOW: Duration = Duration::from_secs(60);

/// The rates of one spool.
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
    /// By link name.
    links: HashMap<String, LinkRates>,
    /// Whether the agent has stopped accepting metrics.
    pub(crate) is_draining: bool,
}

impl SpoolForecast {
    /// Updates the rates with a report taken at `now`, and the `progress` of the running links.
    pub(crate) fn update(&mut self, report: &SpoolReport, progress: &[LinkProgress<'_>], now: ClockReading) {
        let elapsed_seconds = self
            .updated_at
            .map(|updated_at| now.steady().since(updated_at).as_secs_f64());
        self.updated_at = Some(now.steady());
        if elapsed_seconds == Some(0.0) {
            return;
        }

        self.update_full_since(report, now.steady());
        self.capacity.update(report, elapsed_seconds.unwrap_or(0.0));

        for link in progress {
            let rates = self.links.entry(link.name.to_owned()).or_default();
            rates.record_progress(link, now.steady());
        }
        for link in &report.links {
            let rates = self.links.entry(link.name.clone()).or_default();
            rates.record_backlog(link, now);
        }
        self.full_seconds = self.forecast_full_seconds(report, now.wall);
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

    /// The unsent metrics of `link`, and how long they could pile up if all links failed together.
    pub(crate) fn outlook(
        &self,
        report: &SpoolReport,
        link: &SpoolLinkReport,
        now: WallTime,
    ) -> BacklogOutlook {
        let outlook = self.capacity.outlook(report, link, now);
        if self.is_draining {
            return BacklogOutlook {
                full_seconds: None,
                metrics_per_minute: 0,
                is_warming_up: false,
                ..outlook
            };
        }
        outlook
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
            let rate = match self.links.get(&link.name) {
                // The producers may have sped up, as they often do during an incident.
                Some(rates) if rates.is_stuck() => {
                    self.capacity.expected_rate(&link.name).max(rates.ingest_rate())
                }
                _ => self.growth_per_second(&link.name),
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
        self.links.get(link).map_or(0.0, LinkRates::growth_per_second)
    }

    /// Whether the backlog of `link` has been here too briefly to show its trend.
    pub(crate) fn is_backlog_new(&self, link: &str) -> bool {
        self.links.get(link).is_some_and(LinkRates::is_backlog_new)
    }

    /// Seconds until the backlog of `link` is drained; infinite if it is not shrinking.
    pub(crate) fn drain_seconds(&self, link: &str) -> f64 {
        self.links.get(link).map_or(0.0, LinkRates::drain_seconds)
    }

    /// Adds the recent rates of `link` to its `totals`.
    pub(crate) fn traffic(&self, link: &str, totals: PathTraffic) -> Option<LinkTrafficView> {
        let rates = self.links.get(link).filter(|_| totals.sent_bytes > 0)?;
        Some(LinkTrafficView {
            sent_bytes: totals.sent_bytes,
            received_bytes: totals.received_bytes,
            sent_bytes_per_second: rates.sent_bytes.rate(),
            received_bytes_per_second: rates.received_bytes.rate(),
        })
    }

    /// Lines confirmed per second on `link`.
    pub(crate) fn confirmed_per_second(&self, link: &str) -> f64 {
        self.links.get(link).map_or(0.0, LinkRates::confirmed_per_second)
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
        let link = SpoolLinkReport {
            name: "eu".to_owned(),
            backlog,
            oldest_ms: Some(WallTime(-60_000)),
            confirmed_ms: Some(WallTime::MAX),
            ..SpoolLinkReport::default()
        };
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
                &[],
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
                delivered: totals(delivered_per_second * second),
                oldest_ms: Some(WallTime(0)),
                waiting_since_ms: Some(WallTime(0)),
                confirmed_ms: Some(WallTime(1000 * second * delivered_per_second.signum())),
                ..SpoolLinkReport::default()
            };

            edit(&mut report);
            forecast.update(&report, &[], clock_at_ms(second * 1000));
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
    fn a_backlog_has_a_time_to_drain_only_while_it_shrinks() {
        let paced = LinkProgress {
            name: "eu",
            is_delivering: true,
            paced_rate: Some(1000),
            ..LinkProgress::default()
        };

        for (change_per_second, is_shrinking) in [(100, false), (0, false), (-100, true)] {
            let mut forecast = SpoolForecast::default();
            for second in 0..300 {
                let burst = if second % 10 == 9 { 5000 } else { 0 };
                let report = spool_report(0, 100_000 + change_per_second * second + burst);
                forecast.update(&report, &[paced], clock_at_ms(second * 1000));

                let has_drain_time = forecast.drain_seconds("eu").is_finite();
                assert_eq!(has_drain_time, is_shrinking && second >= 4, "{change_per_second} at {second}");
            }
        }
    }

    #[test]
    fn a_link_shows_its_rate_from_the_first_second_after_each_connect() {
        let mut forecast = SpoolForecast::default();
        let mut link = LinkProgress { name: "eu", ..LinkProgress::default() };
        let mut now_ms = 0;

        for (seconds, rate) in [(5, 0), (90, 70), (20, 0), (90, 1800)] {
            for _ in 0..seconds {
                link.is_delivering = rate > 0;
                link.confirmed_lines += rate;
                now_ms += 1000;
                forecast.update(&spool_report(0, 0), &[link], clock_at_ms(now_ms));
                assert_eq!(forecast.confirmed_per_second("eu"), rate as f64, "at {now_ms}");
            }
        }
    }

    /// The forecast for each second of an outage that follows ten quiet minutes, and in which `lines_per_second` arrive.
    fn countdown(lines_per_second: i64, is_broker_up: bool) -> Vec<f64> {
        let totals = |lines| BatchTotals { batches: 1, lines, bytes: 10 * lines };
        let mut forecast = SpoolForecast::default();
        let mut seconds_until_full = Vec::new();

        for second in -600..=60 {
            let waiting = totals(lines_per_second * second.max(0));
            let delivered_lines = 100 * (600 + second.min(0));
            let mut report = spool_report(waiting.compacted_file_bytes(), 0);
            report.accepted = totals(delivered_lines + waiting.lines);
            report.compacted = report.accepted;

            let link = &mut report.links[0];
            link.is_configured = true;
            link.accepted_lines = report.accepted.lines;
            link.waiting_since_ms = (second > 0).then_some(WallTime(0));
            if is_broker_up {
                (link.delivered, link.unacknowledged) = (report.accepted, waiting);
            } else {
                (link.delivered, link.backlog) = (totals(delivered_lines), waiting);
            }

            forecast.update(&report, &[], clock_at_ms(second * 1000));
            seconds_until_full.push(forecast.seconds_until_full());
        }
        seconds_until_full.split_off(600)
    }

    #[test]
    fn the_countdown_starts_in_the_tenth_second_of_an_outage() {
        for is_broker_up in [false, true] {
            let countdown = countdown(100, is_broker_up);
            for (second, &seconds) in countdown.iter().enumerate().skip(10) {
                assert!(is_approximately(seconds, 971.0 - second as f64), "{seconds} at {second}");
            }
        }
    }

    #[test]
    fn a_spool_that_has_half_filled_in_a_minute_lasts_another_minute() {
        let seconds = countdown(810, false)[60];
        assert!(is_approximately(seconds, 60.0), "{seconds}");
    }

    #[test]
    fn a_spool_that_does_not_grow_never_fills() {
        assert_eq!(forecast_after_ten_minutes(|_| 5000, |_| 0).seconds_until_full(), f64::INFINITY);
        assert_eq!(forecast_after_ten_minutes(|_| 1_000_000, |_| 0).seconds_until_full(), 0.0);
    }

    #[test]
    fn a_spool_that_rejects_metrics_is_full_even_below_its_limit() {
        let mut forecast = SpoolForecast::default();
        forecast.update(&SpoolReport { is_full: true, ..spool_report(900_000, 0) }, &[], clock_at_ms(0));
        assert_eq!(forecast.seconds_until_full(), 0.0);

        forecast.update(&spool_report(800_000, 0), &[], clock_at_ms(1000));
        assert_eq!(forecast.seconds_until_full(), f64::INFINITY);
    }

    #[test]
    fn a_spool_that_drops_is_full_even_though_each_drop_frees_space() {
        let mut forecast = SpoolForecast::default();
        let mut full_seconds_after = |dropped_lines, now_ms| {
            let mut report = spool_report(900_000, 0);
            let dropped = BatchTotals { lines: dropped_lines, ..BatchTotals::default() };
            report.links[0].dropped.insert(DropReason::SpoolLimit, dropped);
            forecast.update(&report, &[], now_ms);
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
        let now = ClockReading {
            wall: WallTime(0),
            wall_offset: forwarder::ClockOffset(-601_000),
        };
        forecast.update(&spool_report(0, 39_900), &[], now);

        assert!(is_approximately(forecast.drain_seconds("eu"), 399.0));
    }
}
