//! Finds the losses in the reports of carbon and the relays. Pure.
//!
//! A gap in carbon's reports shows that it was not running. If a link writes to carbon itself, its connection has broken
//! too, and has caused a replay already. A gap is therefore a loss only if a relay or a proxy has hidden it.

use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use topology::model::GraphiteWebSettings;

use super::relays::RelayDropCounter;
use super::render_api::RenderApiSeries;
use super::reports::InstanceReports;
use crate::delivery::replay::ReportedLoss;
use crate::delivery::replay::state::ContactBreakCause;

/// The relays report at least this often.
const RELAY_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// One response of graphite-web, and what the links know about their servers.
pub(super) struct LossEvidence<'a> {
    pub(super) response: &'a [RenderApiSeries],
    pub(super) web: &'a GraphiteWebSettings,
    pub(super) caches: &'a [InstanceReports],
    /// Since when the contact with each server has been unbroken.
    pub(super) contact_times: Vec<Option<WallTime>>,
    pub(super) now: WallTime,
}

impl LossEvidence<'_> {
    /// The silent caches, and the other losses that the reports after the timestamp `since` show.
    pub(super) fn find_losses(&self, since: i64) -> Vec<ReportedLoss> {
        let mut losses = Vec::new();
        for cache in self.caches {
            losses.extend(self.find_gaps(cache, since));
            losses.extend(cache.find_overflow(since, self.now));
        }
        losses.extend(
            self.response
                .iter()
                .filter_map(|series| self.find_relay_drops(series, since)),
        );
        losses
    }

    /// Whether a cache has stopped reporting, and no other has taken its place. The reports of the cache `name` may have left
    /// the queried range by now.
    pub(super) fn has_silent_cache(&self, name: &str) -> bool {
        let has_vanished =
            self.web.includes_instance(name) && self.caches.iter().all(|cache| cache.name != name);
        has_vanished || self.caches.iter().any(|cache| self.is_silent(cache))
    }

    /// Whether every relay has had the chance to report more drops after the timestamp `last_loss_report`. `reported_at` is
    /// the time of carbon's latest report.
    pub(super) fn have_relays_reported_since(&self, last_loss_report: i64, reported_at: i64) -> bool {
        let is_overdue = reported_at - last_loss_report > 3 * RELAY_REPORT_INTERVAL.as_secs().cast_signed();
        let relays = self
            .response
            .iter()
            .filter(|series| RelayDropCounter::of(series).is_some());
        let mut latest_reports =
            relays.filter_map(|series| series.datapoints.iter().rfind(|(count, _)| count.is_some()));
        is_overdue || latest_reports.all(|&(_, timestamp)| timestamp > last_loss_report)
    }

    fn is_silent(&self, cache: &InstanceReports) -> bool {
        cache.has_stopped_reporting() && self.first_report_of_successor(cache).is_none()
    }

    /// A carbon in a container may come back under a new name.
    fn first_report_of_successor(&self, cache: &InstanceReports) -> Option<i64> {
        let (last_report, _) = cache.latest_size();
        let first_reports = self.caches.iter().filter_map(InstanceReports::first_report);
        first_reports.filter(|&first_report| first_report > last_report).min()
    }

    fn find_gaps(&self, cache: &InstanceReports, since: i64) -> Vec<ReportedLoss> {
        let (last_report, _) = cache.latest_size();
        let mut gaps = cache.gaps();
        if cache.has_stopped_reporting() {
            gaps.extend(
                self.first_report_of_successor(cache)
                    .map(|resumed| (last_report, resumed)),
            );
        }

        let mut losses = Vec::new();
        for (stopped, resumed) in gaps.into_iter().filter(|&(_, resumed)| resumed > since) {
            let loss = cache.loss_between(ContactBreakCause::ReportMissing, stopped, resumed, self.now);
            if self.is_hidden(1, cache.earliest_start_before(resumed, self.now)) {
                losses.push(loss);
            }
        }

        let silent_count = self.caches.iter().filter(|cache| self.is_silent(cache)).count();
        if self.is_silent(cache) && self.is_hidden(silent_count, cache.earliest_unreported_start(self.now)) {
            losses.push(cache.loss_between(
                ContactBreakCause::ReportsStopped,
                last_report,
                last_report,
                self.now,
            ));
        }
        losses
    }

    /// Whether some server has stayed in contact since before `down_at`, when `down_count` caches were down, although it
    /// cannot be a cache itself. That is so if there are more caches than servers, or more such servers than running caches.
    fn is_hidden(&self, down_count: usize, down_at: WallTime) -> bool {
        let unbroken_count = self
            .contact_times
            .iter()
            .flatten()
            .filter(|&&since| since <= down_at)
            .count();
        let has_more_caches = self.caches.len() > self.contact_times.len();
        unbroken_count > 0 && (has_more_caches || unbroken_count + down_count > self.caches.len())
    }

    fn find_relay_drops(&self, series: &RenderApiSeries, since: i64) -> Option<ReportedLoss> {
        let counter = RelayDropCounter::of(series)?;
        let points = &series.datapoints;
        let is_new_drop = |&(count, timestamp): &(Option<f64>, i64)| {
            timestamp > since && count.is_some_and(|count| count > 0.0)
        };
        let mut first = points.iter().position(is_new_drop)?;
        let last = points.iter().rposition(is_new_drop)?;

        // A relay drops its own reports too, and the next total includes their counts.
        if counter.is_total {
            first = points[..first]
                .iter()
                .rposition(|(count, _)| count.is_some())
                .unwrap_or(first);
        }

        let (_, last_report) = points[last];
        Some(ReportedLoss {
            cause: ContactBreakCause::RelayDrops,
            instance: series.instance_name(&self.web.prefix).to_owned(),
            last_report,
            range: TimeRange {
                first: self.now - series.age_relative_to_newest(first) - 2 * RELAY_REPORT_INTERVAL,
                last: self.now - series.age_relative_to_newest(last) + RELAY_REPORT_INTERVAL,
            },
        })
    }
}
