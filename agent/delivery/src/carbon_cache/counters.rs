//! The counters in which carbon, go-carbon and the relays report their drops, and what each means. Pure.

use std::collections::BTreeMap;

use super::render_api::RenderApiSeries;
use crate::replay::state::ContactBreakCause::{
    self, CacheOverflow, CarbonDrops, CreatesThrottled, LatePointsDiscarded, RelayDrops,
};

pub(super) const DROPPED_CREATES: &str = "droppedCreates";
pub(super) const ERRORS: &str = "errors";
pub(super) const OVERFLOW: &str = "cache.overflow";
/// The late points that go-carbon has stored after all, with `out-of-order = true`. It still counts them as discarded.
const DIVERTED_POINTS: &str = "persister.oooDiverted";
/// Together, these add up to the lifetime of carbon-c-relay's workers, unless it resets its counters.
const WORKER_TIMES: [&str; 2] = ["dispatch_wallTime_us", "dispatch_sleepTime_us"];

const CACHES: &str = "PREFIX.agents.*.NAME";
const C_RELAYS: &str = "PREFIX.relays.*.NAME";

/// A counter of dropped metrics.
#[derive(Debug)]
pub(super) struct DropCounter {
    pub(super) name: &'static str,
    /// Its series, with `PREFIX` for carbon's prefix and `NAME` for its name.
    target: &'static str,
    counting: Counting,
    /// This decides whether the drops get a replay, or are only listed.
    pub(super) cause: ContactBreakCause,
    pub(super) remedy: &'static str,
}

#[derive(Debug, PartialEq, Eq)]
enum Counting {
    EachInterval,
    OnlyAfterDrops,
    RunningTotal,
}

pub(super) static DROP_COUNTERS: [DropCounter; 8] = [
    DropCounter {
        name: DROPPED_CREATES,
        target: CACHES,
        counting: Counting::EachInterval,
        cause: CreatesThrottled,
        remedy: "set MAX_CREATES_PER_MINUTE = inf in carbon.conf and restart carbon",
    },
    DropCounter {
        name: ERRORS,
        target: CACHES,
        counting: Counting::EachInterval,
        cause: CarbonDrops,
        remedy: "check the free space and the permissions of carbon's LOCAL_DATA_DIR, and remove any corrupt \
                 whisper file that its log names",
    },
    DropCounter {
        name: OVERFLOW,
        target: CACHES,
        counting: Counting::EachInterval,
        cause: CacheOverflow,
        remedy: "set MAX_CACHE_SIZE = inf in carbon.conf, or raise go-carbon's max-size, and restart carbon",
    },
    DropCounter {
        name: "carbonserver.throttled_creates",
        target: CACHES,
        counting: Counting::EachInterval,
        cause: CreatesThrottled,
        remedy: "set max-creates-per-second = 0 in go-carbon.conf and restart go-carbon",
    },
    DropCounter {
        name: "persister.oooDiscardedPoints",
        target: CACHES,
        counting: Counting::EachInterval,
        cause: LatePointsDiscarded,
        remedy: "a compressed whisper file takes no points that are much older than its newest, so no replay can repair \
                 this. Set out-of-order = true or compressed = false in go-carbon.conf, or 'fresh_first: false' on every \
                 link and consumer on the way",
    },
    DropCounter {
        name: "fullQueueDrops",
        target: "PREFIX.*.*.destinations.*.NAME",
        counting: Counting::OnlyAfterDrops,
        cause: RelayDrops,
        remedy: "raise the relay's MAX_QUEUE_SIZE, or write to the caches with a ring",
    },
    DropCounter {
        name: "metricsDropped",
        target: C_RELAYS,
        counting: Counting::RunningTotal,
        cause: RelayDrops,
        remedy: "check the destinations of carbon-c-relay, and raise its queue size with -q",
    },
    DropCounter {
        name: "action_is_drop",
        target: "service_is_carbon-relay-ng.*.mtype_is_counter.*.unit_is_Metric.NAME.*",
        counting: Counting::RunningTotal,
        cause: RelayDrops,
        remedy: "check the destinations of carbon-relay-ng, and give them spool=true",
    },
];

impl DropCounter {
    /// The counter that `series` belongs to.
    pub(super) fn of(series: &RenderApiSeries) -> Option<&'static Self> {
        DROP_COUNTERS.iter().find(|counter| series.has_name(counter.name))
    }

    /// Whether it is written in every interval, and not only after drops.
    pub(super) fn is_periodic(&self) -> bool {
        self.counting != Counting::OnlyAfterDrops
    }

    /// The indexes of the data points between which `series` shows drops, in its reports after the timestamp `since`.
    pub(super) fn find_drops(&self, series: &RenderApiSeries, since: i64) -> Option<(usize, usize)> {
        let points = &series.datapoints;
        let is_new_drop = |&(count, timestamp): &(Option<f64>, i64)| {
            timestamp > since && count.is_some_and(|count| count > 0.0)
        };
        let first = points.iter().position(is_new_drop)?;
        let last = points.iter().rposition(is_new_drop)?;
        if !self.is_periodic() {
            return Some((first, last));
        }

        // A program that drops metrics drops its own reports too.
        let previous_report = points[..first].iter().rposition(|(count, _)| count.is_some());
        Some((previous_report.unwrap_or(0), last))
    }
}

/// The targets to query.
pub(super) fn targets(prefix: &str) -> Vec<String> {
    let mut targets: Vec<_> = DROP_COUNTERS
        .iter()
        .map(|counter| (counter.target, counter.name))
        .collect();
    targets.push((CACHES, DIVERTED_POINTS));
    targets.extend(WORKER_TIMES.map(|name| (C_RELAYS, name)));

    let expand = |(target, name): (&str, &str)| target.replace("NAME", name).replace("PREFIX", prefix);
    targets.into_iter().map(expand).collect()
}

/// Turns the values of each counter into the number of metrics that were dropped since the previous report.
pub(super) fn convert_to_drop_counts(response: &mut [RenderApiSeries], prefix: &str) {
    for index in 0..response.len() {
        let Some(counter) = DropCounter::of(&response[index]) else {
            continue;
        };
        let instance = response[index].instance_name(prefix);

        if counter.counting == Counting::RunningTotal {
            let worker_times = sum_by_timestamp(response, &WORKER_TIMES, instance, prefix);
            convert_total_to_counts(&mut response[index], &worker_times);
        } else if counter.cause == LatePointsDiscarded {
            let diverted_points = sum_by_timestamp(response, &[DIVERTED_POINTS], instance, prefix);
            subtract_diverted_points(&mut response[index], &diverted_points);
        }
    }
}

/// The sum of the series of `instance` with these `names`, wherever all have a value.
fn sum_by_timestamp(
    response: &[RenderApiSeries],
    names: &[&str],
    instance: &str,
    prefix: &str,
) -> BTreeMap<i64, f64> {
    let mut sums = BTreeMap::new();
    for series in response {
        if names.iter().any(|name| series.has_name(name)) && series.instance_name(prefix) == instance {
            for &(value, timestamp) in &series.datapoints {
                let sum = sums.entry(timestamp).or_insert(Some(0.0));
                *sum = sum.zip(value).map(|(sum, value)| sum + value);
            }
        }
    }
    sums.into_iter()
        .filter_map(|(timestamp, sum)| Some((timestamp, sum?)))
        .collect()
}

fn convert_total_to_counts(series: &mut RenderApiSeries, worker_times: &BTreeMap<i64, f64>) {
    let slot_count = series.datapoints.len();
    let mut previous_report = None;
    for (index, (value, timestamp)) in series.datapoints.iter_mut().enumerate() {
        let Some(total) = *value else { continue };

        let drops = match previous_report.replace((total, *timestamp)) {
            Some((previous, since))
                if total < previous || has_reset_counters(worker_times, since, *timestamp) =>
            {
                total
            }
            Some((previous, _)) => total - previous,
            // The relay is new, or it could not deliver its reports for a long time.
            None if index > slot_count / 2 => total,
            None => 0.0,
        };
        *value = Some(drops);
    }
}

/// Whether carbon-c-relay has restarted between two reports, or has `reset counters after interval`.
fn has_reset_counters(worker_times: &BTreeMap<i64, f64>, earlier: i64, later: i64) -> bool {
    let (Some(earlier_micros), Some(later_micros)) = (worker_times.get(&earlier), worker_times.get(&later))
    else {
        return false;
    };
    (later_micros - earlier_micros) / 1e6 < later.abs_diff(earlier) as f64 / 2.0
}

fn subtract_diverted_points(series: &mut RenderApiSeries, diverted_points: &BTreeMap<i64, f64>) {
    let latest_report = series.datapoints.iter().rposition(|(count, _)| count.is_some());
    for (index, (count, timestamp)) in series.datapoints.iter_mut().enumerate() {
        match diverted_points.get(timestamp) {
            Some(diverted) => *count = count.map(|discarded| (discarded - diverted).max(0.0)),
            // The two counts of a report do not become visible at the same moment.
            None if Some(index) == latest_report && !diverted_points.is_empty() => *count = None,
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The converted values of the first series. Each word is a minute, with `.` for a missing value.
    fn drop_counts(response: &[(&str, &str)]) -> String {
        let series = |&(name, values): &(&str, &str)| RenderApiSeries {
            target: format!("carbon.{name}"),
            datapoints: values
                .split(' ')
                .map(|value| value.parse().ok())
                .zip((0..).step_by(60))
                .collect(),
        };
        let mut response: Vec<_> = response.iter().map(series).collect();
        convert_to_drop_counts(&mut response, "carbon");

        let format =
            |&(count, _): &(Option<f64>, i64)| count.map_or(".".to_owned(), |count| count.to_string());
        Vec::from_iter(response[0].datapoints.iter().map(format)).join(" ")
    }

    #[test]
    fn the_time_of_its_workers_tells_whether_a_relay_reports_totals() {
        for (drops, sleep_times, expected) in [
            ("132 132 132", "59e6 118e6 177e6", "0 0 0"),
            ("132 132 132", "59e6 60e6 58e6", "0 132 132"),
            ("132 . 140", "59e6 . 177e6", "0 . 8"),
            ("132 . 140", "59e6 . 59e6", "0 . 140"),
            ("132 132 7", ". . .", "0 0 7"),
            (". . 132", ". . 59e6", ". . 132"),
        ] {
            let response = [
                ("relays.r.metricsDropped", drops),
                ("relays.r.dispatch_sleepTime_us", sleep_times),
                ("relays.r.dispatch_wallTime_us", "1e6 1e6 1e6"),
                ("relays.other.dispatch_sleepTime_us", "0 1e9 2e9"),
            ];
            assert_eq!(drop_counts(&response), expected, "{drops} with {sleep_times}");
        }
    }

    #[test]
    fn late_points_are_lost_unless_go_carbon_has_diverted_them() {
        for (diverted, expected) in [(". . .", "0 800 30"), ("0 800 20", "0 0 10"), ("0 800 .", "0 0 .")] {
            let response = [
                ("agents.a.persister.oooDiscardedPoints", "0 800 30"),
                ("agents.a.persister.oooDiverted", diverted),
            ];
            assert_eq!(drop_counts(&response), expected, "{diverted}");
        }
    }
}
