//! Interprets the series that carbon-cache and go-carbon write about themselves. Pure.
//!
//! All times are seconds on carbon's clock. The newest slot of a response stands for the present.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};

use super::counters::OVERFLOW;
use super::render_api::RenderApiSeries;
use crate::replay::ReportedLoss;
use crate::replay::state::ContactBreakCause;

pub(super) const SIZE: &str = "cache.size";
/// Only go-carbon reports its limit.
pub(super) const MAX_SIZE: &str = "cache.maxSize";
/// The number of series in the cache, and the writes per interval. The first name is that of carbon-cache.
const CACHED_SERIES: [&str; 2] = ["cache.queues", "cache.metrics"];
const UPDATES: [&str; 2] = ["updateOperations", "persister.updateOperations"];

/// The report interval of both programs, unless it is configured.
const DEFAULT_INTERVAL_SECONDS: i64 = 60;
/// A report is overdue after this many intervals.
pub(super) const LATE_REPORT_INTERVALS: f64 = 1.5;
/// A report passes through the cache, so one that is missing beside a cache this full was probably dropped.
const NEARLY_FULL: f64 = 0.9;
/// A cache with fewer series is keeping up, and its update rate does not show its capacity.
const MIN_SERIES_FOR_PASS_TIME: f64 = 1000.0;

/// The targets to query, besides the drop counters.
pub(super) fn targets(prefix: &str) -> Vec<String> {
    let names = [SIZE, MAX_SIZE].into_iter().chain(CACHED_SERIES).chain(UPDATES);
    names.map(|name| format!("{prefix}.agents.*.{name}")).collect()
}

/// Values by timestamp.
type Reports = BTreeMap<i64, f64>;

/// The recent reports of one carbon instance.
#[derive(Debug, Default)]
pub(super) struct InstanceReports {
    pub(super) name: String,
    now: i64,
    /// The precision of the timestamps.
    step: i64,
    /// Never empty.
    sizes: Reports,
    max_sizes: Reports,
    overflows: Reports,
    cached_series: Reports,
    updates: Reports,
}

/// The instances in `response` that have reported their size.
pub(super) fn parse(response: &[RenderApiSeries], prefix: &str) -> Vec<InstanceReports> {
    let mut instances: BTreeMap<&str, InstanceReports> = BTreeMap::new();
    for series in response {
        let name = series.instance_name(prefix);
        let Some(counter) = series.target.strip_prefix(&format!("{prefix}.agents.{name}.")) else {
            continue;
        };

        let instance = instances.entry(name).or_default();
        instance.name = name.to_owned();
        instance.add_series(counter, &series.datapoints);
    }

    instances
        .into_values()
        .filter(|instance| !instance.sizes.is_empty())
        .collect()
}

impl InstanceReports {
    fn add_series(&mut self, counter: &str, datapoints: &[(Option<f64>, i64)]) {
        let reports = match counter {
            SIZE => &mut self.sizes,
            MAX_SIZE => &mut self.max_sizes,
            OVERFLOW => &mut self.overflows,
            _ if CACHED_SERIES.contains(&counter) => &mut self.cached_series,
            _ if UPDATES.contains(&counter) => &mut self.updates,
            _ => return,
        };

        let mut previous_timestamp = None;
        for &(value, timestamp) in datapoints {
            if let Some(value) = value {
                reports.insert(timestamp, value.max(0.0));
            }
            self.step = timestamp - previous_timestamp.unwrap_or(timestamp);
            self.now = self.now.max(timestamp);
            previous_timestamp = Some(timestamp);
        }
    }

    /// The seconds between two reports.
    pub(super) fn interval(&self) -> i64 {
        let mut distances = Vec::new();
        for ((earlier, _), (later, _)) in self.consecutive_sizes() {
            distances.push(later - earlier);
        }

        // A single distance may span a restart.
        if distances.len() < 2 {
            distances.push(DEFAULT_INTERVAL_SECONDS.max(self.step));
        }
        distances.sort_unstable();
        distances[(distances.len() - 1) / 2]
    }

    pub(super) fn interval_duration(&self) -> Duration {
        Duration::from_secs(self.interval().max(1).unsigned_abs())
    }

    /// The timestamp and the value of the latest report of the size.
    pub(super) fn latest_size(&self) -> (i64, f64) {
        self.sizes
            .last_key_value()
            .map_or((self.now, 0.0), |(&time, &size)| (time, size))
    }

    /// How much the cache has grown since the report before the latest. It is never negative, because a cache that has
    /// shrunk may only have been restarted.
    pub(super) fn growth(&self) -> f64 {
        self.consecutive_sizes()
            .last()
            .map_or(0.0, |((_, earlier), (_, later))| (later - earlier).max(0.0))
    }

    /// The age of the latest report.
    pub(super) fn silence(&self) -> Duration {
        let (reported_at, _) = self.latest_size();
        self.age(reported_at)
    }

    /// Whether a report is overdue. Its age is rounded to steps, and graphite-web shows it only once it is written, or
    /// once a second one is in the cache.
    pub(super) fn is_late(&self) -> bool {
        self.silence().as_secs_f64() > LATE_REPORT_INTERVALS * self.interval() as f64 + self.step as f64 / 2.0
    }

    /// The limit of the cache, if it has a known one.
    pub(super) fn max_size(&self) -> Option<f64> {
        self.max_sizes
            .values()
            .next_back()
            .copied()
            .filter(|&size| size > 0.0)
    }

    /// Whether the latest report was near a known limit.
    pub(super) fn was_nearly_full(&self) -> bool {
        let (_, size) = self.latest_size();
        self.max_size().is_some_and(|limit| size > NEARLY_FULL * limit)
    }

    /// The largest size that has been reported, if the cache has overflowed. The limit is at least that large.
    pub(super) fn size_at_overflow(&self) -> Option<f64> {
        if self.overflows.values().all(|&count| count == 0.0) {
            return None;
        }
        self.sizes.values().copied().reduce(f64::max)
    }

    pub(super) fn median_size(&self) -> f64 {
        median(self.sizes.values().copied().collect()).unwrap_or_default()
    }

    /// The smallest size in the last `period`. `None` if the reports do not go back that far.
    pub(super) fn min_size_during(&self, period: Duration) -> Option<f64> {
        let mut min_size = f64::INFINITY;
        for (&time, &size) in self.sizes.iter().rev() {
            min_size = min_size.min(size);
            if self.age(time) >= period {
                return Some(min_size);
            }
        }
        None
    }

    /// The time in which carbon writes each series in its cache once. `None` while it keeps up.
    pub(super) fn pass_time(&self) -> Option<Duration> {
        let series = median(self.cached_series.values().copied().collect())?;
        let updates_per_interval = self.updates.values().copied().reduce(f64::max)?;
        if series < MIN_SERIES_FOR_PASS_TIME {
            return None;
        }

        // A coarse retention keeps only one of several reports, which must not make carbon look slow.
        let interval = self.interval().min(DEFAULT_INTERVAL_SECONDS);
        Duration::try_from_secs_f64(series / updates_per_interval * interval as f64).ok()
    }

    /// The period in which the cache was nearly full and its reports are incomplete, after the timestamp `since`.
    pub(super) fn find_unreported_overflow(&self, since: i64, now: WallTime) -> Option<ReportedLoss> {
        let interval = self.interval();

        let mut timestamps = Vec::new();
        for ((earlier, earlier_size), (later, later_size)) in self.consecutive_sizes() {
            let is_nearly_full = self
                .max_size()
                .is_some_and(|limit| earlier_size.max(later_size) > NEARLY_FULL * limit);
            let has_all_reports = later - earlier < 2 * interval && self.overflows.contains_key(&earlier);
            if is_nearly_full && !has_all_reports {
                timestamps.push((earlier - interval, later));
            }
        }
        timestamps.retain(|&(_, last)| last > since);

        let first = timestamps.iter().map(|&(first, _)| first).min()?;
        let last = timestamps.iter().map(|&(_, last)| last).max()?;

        Some(self.loss_between(ContactBreakCause::CacheOverflow, first, last, now))
    }

    /// A loss between the reports with the timestamps `first` and `last`.
    pub(super) fn loss_between(
        &self,
        cause: ContactBreakCause,
        first: i64,
        last: i64,
        now: WallTime,
    ) -> ReportedLoss {
        // Both `self.now` and the timestamps of the reports are rounded down to a step.
        let step = self.step_duration();
        ReportedLoss {
            cause,
            instance: self.name.clone(),
            last_report: last,
            range: TimeRange {
                first: now - self.age(first) - 2 * step,
                last: now - self.age(last) + step,
            },
        }
    }

    pub(super) fn first_report(&self) -> Option<i64> {
        self.sizes.keys().next().copied()
    }

    /// The timestamps of the reports before and after each missing one.
    pub(super) fn gaps(&self) -> Vec<(i64, i64)> {
        let max_distance = LATE_REPORT_INTERVALS * self.interval() as f64;
        let neighbours = self
            .consecutive_sizes()
            .map(|((earlier, _), (later, _))| (earlier, later));
        neighbours
            .filter(|(earlier, later)| (later - earlier) as f64 > max_distance)
            .collect()
    }

    /// Whether the next report is later than a pass over the cache can explain.
    pub(super) fn has_stopped_reporting(&self) -> bool {
        self.silence() >= self.max_report_delay() + self.pass_time().unwrap_or_default()
    }

    /// The earliest start of a process whose first report has this `timestamp`.
    pub(super) fn earliest_start_before(&self, timestamp: i64, now: WallTime) -> WallTime {
        now - self.age(timestamp) - self.max_report_delay()
    }

    /// The earliest start of a process whose first report is not visible yet.
    pub(super) fn earliest_unreported_start(&self, now: WallTime) -> WallTime {
        now - self.max_report_delay() - self.pass_time().unwrap_or_default()
    }

    /// A report is written after an interval, and may only become visible with the next one.
    fn max_report_delay(&self) -> Duration {
        2 * self.interval_duration() + self.step_duration()
    }

    fn step_duration(&self) -> Duration {
        Duration::from_secs(self.step.unsigned_abs())
    }

    fn consecutive_sizes(&self) -> impl Iterator<Item = ((i64, f64), (i64, f64))> {
        let reports = self.sizes.iter().map(|(&time, &size)| (time, size));
        reports.clone().zip(reports.skip(1))
    }

    fn age(&self, timestamp: i64) -> Duration {
        Duration::from_secs((self.now - timestamp).max(0).unsigned_abs())
    }
}

/// The lower of the two middle values, if their number is even.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}
