//! Keeps the recent drops of carbon and the relays for the status, and notices when their counters stop.
//!
//! Every poll reads the last hour, so the result survives a restart of this node. Ages are measured on Graphite's clock.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use topology::model::GraphiteWebSettings;

use super::counters::{DROP_COUNTERS, DROPPED_CREATES, DropCounter, ERRORS, OVERFLOW};
use super::render_api::{HttpRenderApi, QUERY_RANGE, RenderApiSeries};
use super::reports::MAX_SIZE;
use super::{MAX_IDLE_POLL_INTERVAL, fetch_reports};
use crate::replay::state::ContactBreakCause;
use crate::timeouts::{MAX_REPORT_DELAY, MAX_TIME_IN_CACHE};

const STALE_MISSED_INTERVALS: usize = 3;
/// How long drops, and instances that have stopped reporting, are shown.
const DISPLAY_DURATION: Duration = QUERY_RANGE;
/// The counters that carbon-cache always writes. go-carbon has only [`OVERFLOW`] of these.
const CACHE_COUNTERS: [&str; 3] = [DROPPED_CREATES, ERRORS, OVERFLOW];

/// The state of carbon's counters at one graphite-web, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CarbonDropStatus {
    /// The host and port of graphite-web.
    pub address: String,
    /// The counters that have risen.
    pub drops: Vec<RecentCarbonDrops>,
    /// Why drops would currently go unnoticed.
    pub error: Option<String>,
    /// A period that the counters do not cover.
    pub gap: Option<CarbonCounterGap>,
}

/// A recent period whose counters never arrived. carbon was down, or it dropped them along with other metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CarbonCounterGap {
    /// Its start.
    pub first_ms: WallTime,
    /// Its end.
    pub last_ms: WallTime,
}

/// The recent increase of one counter, across all instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentCarbonDrops {
    /// The name of the counter.
    pub counter: String,
    /// The instances at which it has risen.
    pub instances: Vec<String>,
    /// The steps that stop these drops.
    pub remedy: String,
    /// The start of the deliveries that may be affected.
    pub first_ms: WallTime,
    /// The time of the latest report of drops.
    pub last_ms: WallTime,
    /// The sum of the counter over the last hour.
    #[serde(skip)]
    pub count: u64,
    /// Whether the counter may only have counted the duplicates of a replay.
    #[serde(skip)]
    pub may_be_duplicates: bool,
}

impl RecentCarbonDrops {
    /// How these drops are listed. `None` if they get an automatic replay, which lists them itself.
    pub fn unreplayed_cause(&self) -> Option<ContactBreakCause> {
        self.cause().filter(|cause| !cause.is_reported())
    }

    /// The cause of the drops. `None` for a counter that this release does not know.
    pub fn cause(&self) -> Option<ContactBreakCause> {
        let counter = DROP_COUNTERS.iter().find(|counter| counter.name == self.counter)?;
        Some(counter.cause)
    }

    /// The deliveries that may be affected.
    pub fn range(&self) -> TimeRange {
        TimeRange { first: self.first_ms, last: self.last_ms }
    }
}

/// The drops and the state of the counters at one graphite-web.
pub(super) struct DropHistory {
    pub(super) counters: CarbonDropStatus,
    /// When it last returned counters, or when polling began.
    responded_at: Instant,
    /// When the counters stopped, while there is an error.
    missing_since: Option<WallTime>,
}

impl DropHistory {
    pub(super) fn new(web: &GraphiteWebSettings) -> Self {
        let counters = CarbonDropStatus {
            address: web.url.endpoint.to_string(),
            ..CarbonDropStatus::default()
        };
        Self { counters, responded_at: Instant::now(), missing_since: None }
    }

    pub(super) fn on_poll_response(
        &mut self,
        web: &GraphiteWebSettings,
        response: Result<Vec<RenderApiSeries>>,
        now: WallTime,
    ) {
        self.counters
            .drops
            .retain(|drops| now.since(drops.last_ms) < DISPLAY_DURATION);
        self.counters
            .gap
            .take_if(|gap| now.since(gap.last_ms) >= DISPLAY_DURATION);

        let series = match response {
            Ok(series) => series,
            Err(error) => {
                self.on_no_counters(format!("graphite-web cannot be queried: {error}"), now);
                return;
            }
        };

        for counter in &DROP_COUNTERS {
            if let Some(new_drops) = find_recent_drops(counter, &series, &web.prefix, now) {
                self.record_drops(new_drops);
            }
        }

        let Some(stale_caches) = caches_with_stale_counters(&series, &web.prefix) else {
            self.on_no_counters(describe_missing_counters(web), now);
            return;
        };

        self.responded_at = Instant::now();
        if let Some(instance) = stale_caches.first() {
            self.set_error(format!("the counters of {instance} have stopped"), now);
            return;
        }

        self.counters.error = None;
        let missing_since = self.missing_since.take();
        if let Some(since) = missing_since
            && let Some(gap) = find_counter_gap(&series, since, now)
        {
            self.counters.gap = Some(gap);
        }
    }

    /// Drops stay listed even if a later response lacks them, because a coarse retention overwrites its latest count.
    fn record_drops(&mut self, new_drops: RecentCarbonDrops) {
        match self
            .counters
            .drops
            .iter_mut()
            .find(|entry| entry.counter == new_drops.counter)
        {
            Some(entry) => {
                *entry = RecentCarbonDrops {
                    first_ms: entry.first_ms.min(new_drops.first_ms),
                    ..new_drops
                };
            }
            None => self.counters.drops.push(new_drops),
        }
    }

    fn on_no_counters(&mut self, error: String, now: WallTime) {
        // carbon may just have been installed, or graphite-web may be restarting.
        if self.responded_at.elapsed() >= MAX_REPORT_DELAY {
            self.set_error(error, now);
        }
    }

    fn set_error(&mut self, error: String, now: WallTime) {
        self.counters.error = Some(error);
        self.missing_since
            .get_or_insert(now - MAX_REPORT_DELAY - MAX_IDLE_POLL_INTERVAL);
    }
}

/// Queries graphite-web once, as a running node would.
///
/// # Errors
///
/// Fails unless the response has recent counters of carbon.
pub async fn check_graphite_web(web: &GraphiteWebSettings) -> Result<()> {
    let series = fetch_reports(&HttpRenderApi, web).await.map_err(|error| {
        anyhow!("cannot be queried: {error}; check the address and the login in `graphite_web`")
    })?;
    let Some(stale_caches) = caches_with_stale_counters(&series, &web.prefix) else {
        bail!(
            "{}; check `graphite_web`, or wait a minute if carbon has just started",
            describe_missing_counters(web)
        );
    };
    if let Some(instance) = stale_caches.first() {
        bail!("the counters of {instance} have stopped; start that cache, or list the others in `instances`");
    }
    Ok(())
}

fn describe_missing_counters(web: &GraphiteWebSettings) -> String {
    let mut text = format!("graphite-web lacks the recent counters of {}.agents.*", web.prefix);
    if !web.instances.is_empty() {
        text += ", or 'instances' matches none of their names";
    }
    text
}

fn series_named<'a>(
    name: &str,
    response: &'a [RenderApiSeries],
) -> impl Iterator<Item = &'a RenderApiSeries> {
    response.iter().filter(|series| series.has_name(name))
}

/// `None` if `counter` has not risen recently.
fn find_recent_drops(
    counter: &DropCounter,
    response: &[RenderApiSeries],
    prefix: &str,
    now: WallTime,
) -> Option<RecentCarbonDrops> {
    let mut drops = RecentCarbonDrops {
        counter: counter.name.to_owned(),
        instances: Vec::new(),
        remedy: counter.remedy.to_owned(),
        first_ms: now,
        last_ms: WallTime::EPOCH,
        count: 0,
        may_be_duplicates: false,
    };

    for series in series_named(counter.name, response) {
        let Some((first, last)) = counter.find_drops(series, i64::MIN) else {
            continue;
        };
        if series.age_relative_to_newest(last) >= DISPLAY_DURATION {
            continue;
        }

        drops.first_ms = drops
            .first_ms
            .min(now - series.age_relative_to_newest(first) - MAX_TIME_IN_CACHE);
        drops.last_ms = drops.last_ms.max(now - series.age_relative_to_newest(last));
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the values are counts")]
        let count = series.datapoints.iter().filter_map(|(value, _)| *value).sum::<f64>() as u64;
        drops.count = drops.count.saturating_add(count);
        drops.instances.push(series.instance_name(prefix).to_owned());
    }

    if drops.instances.is_empty() {
        return None;
    }
    drops.instances.dedup();
    Some(drops)
}

/// The earliest gap after `since` in the counters of a cache that has resumed writing them.
fn find_counter_gap(
    response: &[RenderApiSeries],
    since: WallTime,
    now: WallTime,
) -> Option<CarbonCounterGap> {
    let cache_series = CACHE_COUNTERS.iter().flat_map(|name| series_named(name, response));

    let mut gaps = Vec::new();
    for series in cache_series {
        let mut missing_from = None;
        for (index, (value, _)) in series.datapoints.iter().enumerate() {
            let time = now - series.age_relative_to_newest(index);
            if value.is_none() {
                missing_from.get_or_insert(time.max(since));
                continue;
            }

            if let Some(first_ms) = missing_from
                && time.since(first_ms) >= MAX_REPORT_DELAY
            {
                gaps.push(CarbonCounterGap { first_ms, last_ms: time });
            }
            missing_from = None;
        }
    }

    gaps.into_iter().min_by_key(|gap| gap.first_ms)
}

/// The caches whose counters have recently stopped. `None` if no cache has a recent value for one of the counters.
fn caches_with_stale_counters<'a>(
    response: &'a [RenderApiSeries],
    prefix: &str,
) -> Option<BTreeSet<&'a str>> {
    let is_go_carbon = series_named(MAX_SIZE, response).any(RenderApiSeries::has_values);

    let mut stale_caches = BTreeSet::new();
    for name in CACHE_COUNTERS {
        let mut has_recent_value = false;
        for series in series_named(name, response) {
            let Some(latest) = series.datapoints.iter().rposition(|(value, _)| value.is_some()) else {
                continue;
            };

            // An instance that stopped long ago has been retired.
            if series.age_relative_to_newest(latest) >= DISPLAY_DURATION {
                continue;
            }
            has_recent_value = true;

            // It has been replaced, as after a move to another host.
            let (_, last_report) = series.datapoints[latest];
            let mut first_reports = series_named(name, response)
                .filter_map(|other| other.datapoints.iter().find(|(value, _)| value.is_some()));
            if first_reports.any(|&(_, first_report)| first_report > last_report) {
                continue;
            }

            let missed_intervals = series.datapoints.len() - 1 - latest;
            if missed_intervals >= STALE_MISSED_INTERVALS
                && series.age_relative_to_newest(latest) >= MAX_REPORT_DELAY
            {
                stale_caches.insert(series.instance_name(prefix));
            }
        }

        let is_expected = !is_go_carbon || name == OVERFLOW;
        if is_expected && !has_recent_value {
            return None;
        }
    }
    Some(stale_caches)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use topology::model::{HttpUrl, TlsClientSettings};

    use super::*;

    const NOW: WallTime = WallTime(1_800_000_000_000);
    const MINUTE: Duration = Duration::from_secs(60);

    /// The counters of one cache. Each character of `values` is a minute, with `.` for a missing value.
    fn cache_counter_series(instance: &str, values: &str) -> Vec<RenderApiSeries> {
        let timestamps = (0..).step_by(60);
        let datapoints: Vec<_> = values
            .chars()
            .map(|value| value.to_digit(10).map(f64::from))
            .zip(timestamps)
            .collect();

        let series = |name| RenderApiSeries {
            target: format!("eu.carbon.agents.{instance}.{name}"),
            datapoints: datapoints.clone(),
        };
        CACHE_COUNTERS.iter().map(series).collect()
    }

    fn web() -> GraphiteWebSettings {
        let endpoint = SocketAddr::from(([127, 0, 0, 1], 80)).into();
        GraphiteWebSettings {
            url: HttpUrl { is_tls: false, endpoint, path: String::new() },
            login: None,
            passcode_file: None,
            tls: TlsClientSettings::default(),
            prefix: "eu.carbon".to_owned(),
            instances: Vec::new(),
        }
    }

    #[test]
    fn drops_are_shown_for_an_hour_even_if_their_count_is_overwritten() {
        let mut server = DropHistory::new(&web());
        server.on_poll_response(&web(), Ok(cache_counter_series("a", "07")), NOW);
        server.on_poll_response(&web(), Ok(cache_counter_series("a", "00")), NOW + MINUTE);
        assert_eq!(server.counters.drops.len(), 3);

        server.on_poll_response(&web(), Ok(cache_counter_series("a", "00")), NOW + DISPLAY_DURATION);
        assert_eq!(server.counters.drops, []);
    }

    #[test]
    fn only_go_carbon_may_lack_two_of_the_counters() {
        let mut response = cache_counter_series("a", "000").split_off(2);
        assert_eq!(caches_with_stale_counters(&response, "eu.carbon"), None);

        response.push(RenderApiSeries {
            target: "eu.carbon.agents.a.cache.maxSize".to_owned(),
            datapoints: vec![(Some(1e6), 0)],
        });
        assert_eq!(caches_with_stale_counters(&response, "eu.carbon"), Some([].into()));
    }

    #[test]
    fn missing_counters_leave_a_gap_unless_they_were_only_late() {
        let gap = CarbonCounterGap { first_ms: NOW - MINUTE * 2, last_ms: NOW + MINUTE * 2 };
        for (later, expected) in [("0....0", Some(gap)), ("000000", None)] {
            let mut server = DropHistory::new(&web());
            server.on_poll_response(&web(), Ok(cache_counter_series("a", "0...")), NOW);
            assert!(server.counters.error.is_some());

            server.on_poll_response(&web(), Ok(cache_counter_series("a", later)), NOW + MINUTE * 2);
            assert_eq!((server.counters.error, server.counters.gap), (None, expected));
        }
    }

    #[test]
    fn the_affected_range_includes_the_minutes_without_counters() {
        let error_drops = find_recent_drops(
            &DROP_COUNTERS[1],
            &cache_counter_series("host-a", "00...700."),
            "eu.carbon",
            NOW,
        )
        .unwrap();
        assert_eq!(error_drops.instances, ["host-a"]);
        assert_eq!(
            (error_drops.first_ms, error_drops.last_ms),
            (NOW - MINUTE * 7 - MAX_TIME_IN_CACHE, NOW - MINUTE * 3)
        );

        for values in ["", "000.", &format!("7{}", "0".repeat(60))] {
            assert_eq!(
                find_recent_drops(
                    &DROP_COUNTERS[1],
                    &cache_counter_series("host-a", values),
                    "eu.carbon",
                    NOW
                ),
                None
            );
        }
    }

    #[test]
    fn counters_are_stale_after_three_minutes_until_their_instance_counts_as_retired() {
        let retired = || cache_counter_series("retired", &format!("0{}", ".".repeat(60)));
        let mut response = cache_counter_series("current", "00..");
        response.extend(cache_counter_series("stale", "0..."));
        response.extend(retired());

        assert_eq!(caches_with_stale_counters(&response, "eu.carbon"), Some(["stale"].into()));
        assert_eq!(caches_with_stale_counters(&retired(), "eu.carbon"), None);

        let mut moved = cache_counter_series("old", "00....");
        moved.extend(cache_counter_series("new", "....00"));
        assert_eq!(caches_with_stale_counters(&moved, "eu.carbon"), Some([].into()));
    }

    #[test]
    fn only_errors_and_late_points_get_no_replay() {
        let mut server = DropHistory::new(&web());
        let series = |counter: &DropCounter| RenderApiSeries {
            target: format!("eu.carbon.agents.a.{}", counter.name),
            datapoints: vec![(Some(0.0), 0), (Some(1380.0), 60)],
        };
        server.on_poll_response(&web(), Ok(DROP_COUNTERS.iter().map(series).collect()), NOW);

        let causes: Vec<_> = server
            .counters
            .drops
            .iter()
            .filter_map(RecentCarbonDrops::unreplayed_cause)
            .collect();
        assert_eq!(causes, [ContactBreakCause::CarbonDrops, ContactBreakCause::LatePointsDiscarded]);
    }
}
