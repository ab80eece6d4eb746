//! Reads carbon's own counters from graphite-web, to report the metrics that it confirms and then drops.
//!
//! Each data point is the count of one interval, usually a minute. Every poll reads the last hours, so the result
//! survives a restart of this node. Ages are measured on Graphite's clock.

pub mod long_names;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use forwarder::{Clock, TimeRange, WallTime};
use parking_lot::Mutex;
use pipeline::delivery::{
    ContactBreakCause, HttpRenderApi, RELAY_DROP_COUNTERS, RenderApi as _, RenderApiSeries,
};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use topology::model::GraphiteWebSettings;

use self::long_names::{LongNameHistory, LongNameReport};

const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The range of each query. It is within the finest archive of the usual retentions.
const QUERY_HOURS: u32 = 3;
/// Counters are stale if they are missing for this long, and for [`STALE_MISSED_INTERVALS`] of their own intervals.
pub(super) const STALE_COUNTER_THRESHOLD: Duration = Duration::from_secs(180);
const STALE_MISSED_INTERVALS: usize = 3;
/// How long drops, and instances that have stopped reporting, are shown.
const DISPLAY_DURATION: Duration = Duration::from_secs(3600);
/// A dropped metric may have waited this long in carbon's cache.
pub(super) const MAX_TIME_IN_CACHE: Duration = Duration::from_secs(600);

/// Only go-carbon has this series.
const GO_CARBON_SERIES: &str = "cache.maxSize";
const OVERFLOW_COUNTER: &str = "cache.overflow";
const ERRORS_COUNTER: &str = "errors";
const LATE_POINTS_COUNTER: &str = "persister.oooDiscardedPoints";

/// A counter of dropped metrics.
#[derive(Clone, Copy)]
struct DropCounter {
    name: &'static str,
    /// Whether it is written in every interval, and not only after drops.
    is_periodic: bool,
    remedy: &'static str,
}

/// The counters that carbon-cache always writes. go-carbon has only [`OVERFLOW_COUNTER`] of these.
const CACHE_COUNTERS: [DropCounter; 3] = [
    DropCounter {
        name: "droppedCreates",
        is_periodic: true,
        remedy: "set MAX_CREATES_PER_MINUTE = inf in carbon.conf and restart carbon",
    },
    DropCounter {
        name: ERRORS_COUNTER,
        is_periodic: true,
        remedy: "check the free space and the permissions of carbon's LOCAL_DATA_DIR, and remove any corrupt \
              whisper file that its log names",
    },
    DropCounter {
        name: OVERFLOW_COUNTER,
        is_periodic: true,
        remedy: "set MAX_CACHE_SIZE = inf in carbon.conf, or raise go-carbon's max-size, and restart carbon",
    },
];

/// The further counters of go-carbon, depending on its version and settings.
const GO_CARBON_COUNTERS: [DropCounter; 2] = [
    DropCounter {
        name: "carbonserver.throttled_creates",
        is_periodic: true,
        remedy: "set max-creates-per-second = 0 in go-carbon.conf and restart go-carbon",
    },
    DropCounter {
        name: LATE_POINTS_COUNTER,
        is_periodic: true,
        remedy: "a compressed whisper file takes no points that are much older than its newest, so no replay can repair \
                 this. Set compressed = false in go-carbon.conf for new files, or 'fresh_first: false' on every link \
                 and consumer on the way",
    },
];

fn all_drop_counters() -> impl Iterator<Item = DropCounter> {
    let relay_counters = RELAY_DROP_COUNTERS.iter().map(|counter| DropCounter {
        name: counter.name,
        is_periodic: counter.is_total,
        remedy: counter.remedy,
    });
    CACHE_COUNTERS
        .into_iter()
        .chain(GO_CARBON_COUNTERS)
        .chain(relay_counters)
}

/// The state of carbon's counters at one graphite-web, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CarbonDropStatus {
    /// The host and port of graphite-web.
    pub(crate) address: String,
    pub(crate) drops: Vec<RecentCarbonDrops>,
    /// Why drops would currently go unnoticed.
    pub(crate) error: Option<String>,
    pub(crate) gap: Option<CarbonCounterGap>,
}

/// A recent period whose counters never arrived. carbon was down, or it dropped them along with other metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CarbonCounterGap {
    pub(crate) first_ms: WallTime,
    pub(crate) last_ms: WallTime,
}

/// The recent increase of one counter, across all instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentCarbonDrops {
    pub(crate) counter: String,
    pub(crate) instances: Vec<String>,
    pub(crate) remedy: String,
    /// The start of the deliveries that may be affected.
    pub(crate) first_ms: WallTime,
    pub(crate) last_ms: WallTime,
    /// The sum of the counter over the queried hours.
    #[serde(skip)]
    pub(crate) count: u64,
    /// Whether the counter may only have counted the duplicates of a replay.
    #[serde(skip)]
    pub(crate) may_be_duplicates: bool,
}

impl RecentCarbonDrops {
    /// How these drops are listed. `None` if they get an automatic replay, which lists them itself.
    pub fn unreplayed_cause(&self) -> Option<ContactBreakCause> {
        let is_relay = RELAY_DROP_COUNTERS.iter().any(|counter| counter.name == self.counter);
        match self.counter.as_str() {
            _ if is_relay => None,
            OVERFLOW_COUNTER => None,
            LATE_POINTS_COUNTER => Some(ContactBreakCause::LatePointsDiscarded),
            _ => Some(ContactBreakCause::CarbonDrops),
        }
    }

    /// The deliveries that may be affected.
    pub fn range(&self) -> TimeRange {
        TimeRange { first: self.first_ms, last: self.last_ms }
    }

    /// The names of the instances, as a list.
    pub fn instance_list(&self) -> String {
        self.instances.join(", ")
    }

    /// The counter and its remedy.
    pub fn describe(&self) -> String {
        format!("{}: {}", self.counter, self.remedy)
    }
}

/// Polls the graphite-web servers of one node. Cheap to clone.
#[derive(Clone, Default)]
pub struct CarbonMonitor {
    servers: Arc<Mutex<Vec<CarbonDropPollState>>>,
    reconfigured: Arc<Notify>,
}

#[derive(Clone)]
struct CarbonDropPollState {
    web: GraphiteWebSettings,
    counters: CarbonDropStatus,
    /// When it last returned counters, or when polling began.
    responded_at: Instant,
    /// When the counters stopped, while there is an error.
    missing_since: Option<WallTime>,
}

impl CarbonMonitor {
    /// Applies a new topology. Servers whose settings are unchanged keep their history.
    pub fn reconfigure(&self, configs: Vec<GraphiteWebSettings>) {
        let mut servers = self.servers.lock();
        servers.retain(|server| configs.contains(&server.web));
        for config in configs {
            if servers.iter().all(|server| server.web != config) {
                servers.push(CarbonDropPollState::new(config));
            }
        }

        self.reconfigured.notify_one();
    }

    pub(crate) fn counters(&self) -> Vec<CarbonDropStatus> {
        self.servers
            .lock()
            .iter()
            .map(|server| server.counters.clone())
            .collect()
    }

    /// Never returns. `find_long_names` asks the writers which overlong names they are delivering, and
    /// `on_drops` gets the recent drops after each poll.
    pub async fn poll_forever<F: Future<Output = Vec<LongNameReport>>>(
        self,
        clock: Clock,
        find_long_names: impl Fn() -> F,
        on_drops: impl Fn(&RecentCarbonDrops),
    ) {
        let mut long_names = LongNameHistory::default();
        loop {
            timeout(POLL_INTERVAL, self.reconfigured.notified()).await.ok();

            let servers = self.servers.lock().clone();
            for CarbonDropPollState { web, .. } in servers {
                let mut response = fetch_counter_series(&web).await;
                long_names.update(find_long_names().await, clock.now());
                if let Ok(series) = &mut response {
                    long_names.clear_explained_errors(series, clock.now());
                }

                if let Some(server) = self.servers.lock().iter_mut().find(|server| server.web == web) {
                    server.on_poll_response(response, clock.now());
                    server.counters.drops.iter().for_each(&on_drops);
                }
            }
        }
    }
}

impl CarbonDropPollState {
    fn new(web: GraphiteWebSettings) -> Self {
        let counters = CarbonDropStatus {
            address: web.url.endpoint.to_string(),
            ..CarbonDropStatus::default()
        };
        Self {
            web,
            counters,
            responded_at: Instant::now(),
            missing_since: None,
        }
    }

    fn on_poll_response(&mut self, response: Result<Vec<RenderApiSeries>>, now: WallTime) {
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

        for counter in all_drop_counters() {
            if let Some(new_drops) = find_recent_drops(&counter, &series, &self.web.prefix, now) {
                self.record_drops(new_drops);
            }
        }

        let Some(stale_caches) = caches_with_stale_counters(&series, &self.web.prefix) else {
            self.on_no_counters(describe_missing_counters(&self.web), now);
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
        if self.responded_at.elapsed() >= STALE_COUNTER_THRESHOLD {
            self.set_error(error, now);
        }
    }

    fn set_error(&mut self, error: String, now: WallTime) {
        self.counters.error = Some(error);
        self.missing_since
            .get_or_insert(now - STALE_COUNTER_THRESHOLD - POLL_INTERVAL);
    }
}

/// Queries graphite-web once, as a running node would.
///
/// # Errors
///
/// Fails unless the response has recent counters of carbon.
pub async fn check_graphite_web(web: &GraphiteWebSettings) -> Result<()> {
    let series = fetch_counter_series(web).await.map_err(|error| {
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

async fn fetch_counter_series(web: &GraphiteWebSettings) -> Result<Vec<RenderApiSeries>> {
    let cache_counters = CACHE_COUNTERS.iter().chain(&GO_CARBON_COUNTERS);
    let names = cache_counters.map(|counter| counter.name).chain([GO_CARBON_SERIES]);

    let mut targets: Vec<_> = names.map(|name| format!("{}.agents.*.{name}", web.prefix)).collect();
    targets.extend(RELAY_DROP_COUNTERS.iter().map(|counter| counter.target(&web.prefix)));
    HttpRenderApi.fetch(web, &targets, QUERY_HOURS).await
}

fn series_for_counter<'a>(
    counter: &DropCounter,
    response: &'a [RenderApiSeries],
) -> impl Iterator<Item = &'a RenderApiSeries> {
    response.iter().filter(|series| series.has_name(counter.name))
}

/// `None` if `counter` has not risen recently.
fn find_recent_drops(
    counter: &DropCounter,
    response: &[RenderApiSeries],
    prefix: &str,
    now: WallTime,
) -> Option<RecentCarbonDrops> {
    let is_drop = |(value, _): &(Option<f64>, i64)| value.is_some_and(|count| count > 0.0);
    let mut drops = RecentCarbonDrops {
        counter: counter.name.to_owned(),
        instances: Vec::new(),
        remedy: counter.remedy.to_owned(),
        first_ms: now,
        last_ms: WallTime::EPOCH,
        count: 0,
        may_be_duplicates: false,
    };

    for series in series_for_counter(counter, response) {
        let points = &series.datapoints;
        let Some(mut first) = points.iter().position(is_drop) else {
            continue;
        };
        let Some(last) = points.iter().rposition(is_drop) else {
            continue;
        };
        if series.age_relative_to_newest(last) >= DISPLAY_DURATION {
            continue;
        }

        // A cache that cannot write does not write its counters either.
        while counter.is_periodic && first > 0 && points[first - 1].0.is_none() {
            first -= 1;
        }
        drops.first_ms = drops
            .first_ms
            .min(now - series.age_relative_to_newest(first) - MAX_TIME_IN_CACHE);
        drops.last_ms = drops.last_ms.max(now - series.age_relative_to_newest(last));
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the values are counts")]
        let count = points.iter().filter_map(|(value, _)| *value).sum::<f64>() as u64;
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
    let cache_series = CACHE_COUNTERS
        .iter()
        .flat_map(|counter| series_for_counter(counter, response));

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
                && time.since(first_ms) >= STALE_COUNTER_THRESHOLD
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
    let is_go_carbon = response
        .iter()
        .filter(|series| series.target.ends_with(GO_CARBON_SERIES))
        .any(|series| series.datapoints.iter().any(|(value, _)| value.is_some()));

    let mut stale_caches = BTreeSet::new();
    for counter in &CACHE_COUNTERS {
        let mut has_recent_value = false;
        for series in series_for_counter(counter, response) {
            let Some(latest) = series.datapoints.iter().rposition(|(value, _)| value.is_some()) else {
                continue;
            };

            // An instance that stopped long ago has been retired.
            if series.age_relative_to_newest(latest) >= DISPLAY_DURATION {
                continue;
            }
            has_recent_value = true;

            let missed_intervals = series.datapoints.len() - 1 - latest;
            if missed_intervals >= STALE_MISSED_INTERVALS
                && series.age_relative_to_newest(latest) >= STALE_COUNTER_THRESHOLD
            {
                stale_caches.insert(series.instance_name(prefix));
            }
        }

        let is_expected = !is_go_carbon || counter.name == OVERFLOW_COUNTER;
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

        let series = |counter: &DropCounter| RenderApiSeries {
            target: format!("eu.carbon.agents.{instance}.{}", counter.name),
            datapoints: datapoints.clone(),
        };
        CACHE_COUNTERS.iter().map(series).collect()
    }

    fn server() -> CarbonDropPollState {
        let endpoint = SocketAddr::from(([127, 0, 0, 1], 80)).into();
        CarbonDropPollState::new(GraphiteWebSettings {
            url: HttpUrl { is_tls: false, endpoint, path: String::new() },
            login: None,
            passcode_file: None,
            tls: TlsClientSettings::default(),
            prefix: "eu.carbon".to_owned(),
            instances: Vec::new(),
        })
    }

    #[test]
    fn drops_are_shown_for_an_hour_even_if_their_count_is_overwritten() {
        let mut server = server();
        server.on_poll_response(Ok(cache_counter_series("a", "07")), NOW);
        server.on_poll_response(Ok(cache_counter_series("a", "00")), NOW + MINUTE);
        assert_eq!(server.counters.drops.len(), 3);

        server.on_poll_response(Ok(cache_counter_series("a", "00")), NOW + DISPLAY_DURATION);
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
            let mut server = server();
            server.on_poll_response(Ok(cache_counter_series("a", "0...")), NOW);
            assert!(server.counters.error.is_some());

            server.on_poll_response(Ok(cache_counter_series("a", later)), NOW + MINUTE * 2);
            assert_eq!((server.counters.error, server.counters.gap), (None, expected));
        }
    }

    #[test]
    fn the_affected_range_includes_the_minutes_without_counters() {
        let error_drops = find_recent_drops(
            &CACHE_COUNTERS[1],
            &cache_counter_series("host-a", "00...700."),
            "eu.carbon",
            NOW,
        )
        .unwrap();
        assert_eq!(error_drops.instances, ["host-a"]);
        assert_eq!(
            (error_drops.first_ms, error_drops.last_ms),
            (NOW - MINUTE * 6 - MAX_TIME_IN_CACHE, NOW - MINUTE * 3)
        );

        for values in ["", "000.", &format!("7{}", "0".repeat(60))] {
            assert_eq!(
                find_recent_drops(
                    &CACHE_COUNTERS[1],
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
    }

    #[test]
    fn go_carbon_counts_throttled_files_and_late_points() {
        let mut server = server();
        let series = |counter: &DropCounter| RenderApiSeries {
            target: format!("eu.carbon.agents.a.{}", counter.name),
            datapoints: vec![(Some(0.0), 0), (Some(1380.0), 60)],
        };
        server.on_poll_response(Ok(GO_CARBON_COUNTERS.iter().map(series).collect()), NOW);

        let causes: Vec<_> = server
            .counters
            .drops
            .iter()
            .filter_map(RecentCarbonDrops::unreplayed_cause)
            .collect();
        assert_eq!(causes, [ContactBreakCause::CarbonDrops, ContactBreakCause::LatePointsDiscarded]);
    }
}
