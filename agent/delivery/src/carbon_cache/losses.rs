//! Finds the losses in the reports of carbon and the relays. Pure.
//!
//! A gap in carbon's reports shows that it was not running. If a link writes to carbon itself, its connection has broken
//! too, and has caused a replay already. A gap is therefore a loss only if a relay or a proxy has hidden it.

use forwarder::{TimeRange, WallTime};
use topology::model::GraphiteWebSettings;

use super::counters::DropCounter;
use super::render_api::{QUERY_RANGE, RenderApiSeries};
use super::reports::{InstanceReports, SIZE};
use crate::replay::state::ContactBreakCause;
use crate::replay::{ReportCoverage, ReportedLoss};
use crate::timeouts::{CARBON_REPORT_INTERVAL, MAX_REPORT_DELAY};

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
            losses.extend(cache.find_unreported_overflow(since, self.now));
        }
        losses.extend(self.find_long_silence());
        losses.extend(
            self.response
                .iter()
                .filter_map(|series| self.find_counted_drops(series, since)),
        );
        losses
    }

    /// Whether a cache has stopped reporting, and no other has taken its place. The reports of the cache `name` may have left
    /// the queried range by now.
    pub(super) fn has_silent_cache(&self, name: &str) -> bool {
        let has_vanished = if name == self.name_of_all_caches() {
            self.caches.is_empty()
        } else {
            self.web.includes_instance(name) && self.caches.iter().all(|cache| cache.name != name)
        };
        has_vanished || self.caches.iter().any(|cache| self.is_silent(cache))
    }

    /// The present on Graphite's clock.
    pub(super) fn newest_timestamp(&self) -> Option<i64> {
        let newest_points = self.response.iter().filter_map(|series| series.datapoints.last());
        newest_points.map(|&(_, timestamp)| timestamp).max()
    }

    fn name_of_all_caches(&self) -> String {
        format!("{}.agents.*", self.web.prefix)
    }

    /// A cache whose last report is older than the queried range. It may have been retired, so it counts only if `instances`
    /// names it, or if no cache reports at all.
    fn name_of_long_silent_cache(&self) -> Option<String> {
        let sizes = self
            .response
            .iter()
            .filter(|series| series.has_name(SIZE) && !series.has_values());
        let names: Vec<_> = sizes.map(|series| series.instance_name(&self.web.prefix)).collect();
        let is_listed = |name: &str| self.web.instances.iter().any(|pattern| pattern.as_str() == name);

        match names.iter().find(|name| is_listed(name)) {
            Some(&name) => Some(name.to_owned()),
            None if self.caches.is_empty() && !names.is_empty() => Some(self.name_of_all_caches()),
            None => None,
        }
    }

    fn find_long_silence(&self) -> Option<ReportedLoss> {
        let instance = self.name_of_long_silent_cache()?;
        let is_hidden = self.is_hidden(self.caches.len() + 1, 1, self.now - MAX_REPORT_DELAY);
        is_hidden.then(|| ReportedLoss {
            cause: ContactBreakCause::ReportsStopped,
            instance,
            last_report: 0,
            range: TimeRange { first: self.now - QUERY_RANGE, last: self.now },
        })
    }

    /// Whether every counter has had the chance to report more drops after the timestamp `last_loss_report`. `reported_at` is
    /// the time of carbon's latest report.
    pub(super) fn have_counters_reported_since(&self, last_loss_report: i64, reported_at: i64) -> bool {
        let is_overdue = reported_at - last_loss_report > MAX_REPORT_DELAY.as_secs().cast_signed();
        is_overdue
            || self
                .latest_counts()
                .all(|(_, series, index)| series.datapoints[index].1 > last_loss_report)
    }

    /// How far the reports go.
    pub(super) fn coverage(&self) -> ReportCoverage {
        let periodic_counts = self.latest_counts().filter(|(counter, ..)| counter.is_periodic());
        let ages =
            periodic_counts.map(|(_, series, index)| series.age_relative_to_newest(index) + series.step());

        let silent_caches = self.caches.iter().filter(|cache| self.is_silent(cache));
        let mut silences: Vec<_> = silent_caches.map(InstanceReports::silence).collect();
        let mut cache_count = self.caches.len();
        if self.name_of_long_silent_cache().is_some() {
            silences.push(QUERY_RANGE);
            cache_count += 1;
        }
        let may_be_hidden = self.is_hidden(cache_count, silences.len(), self.now);

        ReportCoverage {
            counted_until: self.now - ages.max().unwrap_or(MAX_REPORT_DELAY).min(MAX_REPORT_DELAY),
            silent_since: silences
                .into_iter()
                .max()
                .filter(|_| may_be_hidden)
                .map(|silence| self.now - silence),
        }
    }

    /// The series of each counter whose drops get a replay, with the index of its latest value.
    fn latest_counts(&self) -> impl Iterator<Item = (&DropCounter, &RenderApiSeries, usize)> {
        self.response.iter().filter_map(|series| {
            let counter = DropCounter::of(series).filter(|counter| counter.cause.is_reported())?;
            Some((counter, series, series.datapoints.iter().rposition(|(count, _)| count.is_some())?))
        })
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
            if self.is_hidden(self.caches.len(), 1, cache.earliest_start_before(resumed, self.now)) {
                losses.push(loss);
            }
        }

        let silent_count = self.caches.iter().filter(|cache| self.is_silent(cache)).count();
        if self.is_silent(cache)
            && self.is_hidden(self.caches.len(), silent_count, cache.earliest_unreported_start(self.now))
        {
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
    fn is_hidden(&self, cache_count: usize, down_count: usize, down_at: WallTime) -> bool {
        let unbroken_count = self
            .contact_times
            .iter()
            .flatten()
            .filter(|&&since| since <= down_at)
            .count();
        let has_more_caches = cache_count > self.contact_times.len();
        unbroken_count > 0 && (has_more_caches || unbroken_count + down_count > cache_count)
    }

    /// The drops in `series` that a replay can repair.
    fn find_counted_drops(&self, series: &RenderApiSeries, since: i64) -> Option<ReportedLoss> {
        let counter = DropCounter::of(series).filter(|counter| counter.cause.is_reported())?;
        let (first, last) = counter.find_drops(series, since)?;

        // The timestamps are rounded down to a step, and a relay may report only after its drops.
        let margin = match counter.cause {
            ContactBreakCause::RelayDrops => series.step().max(CARBON_REPORT_INTERVAL),
            _ => series.step(),
        };
        let (_, last_report) = series.datapoints[last];
        Some(ReportedLoss {
            cause: counter.cause,
            instance: series.instance_name(&self.web.prefix).to_owned(),
            last_report,
            range: TimeRange {
                first: self.now - series.age_relative_to_newest(first) - margin.saturating_mul(2),
                last: self.now - series.age_relative_to_newest(last) + margin,
            },
        })
    }
}
