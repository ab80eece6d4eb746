//! Reads carbon's own counters from graphite-web, to report the metrics that it confirms and then drops.
//!
//! Each data point is the count of one interval, usually a minute. Every poll reads the last hours, so the result
//! survives a restart of this node. Ages are measured on Graphite's clock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use forwarder::dial::passcode;
use forwarder::http::{Page, Uri};
use forwarder::tls::TlsOnce;
use forwarder::{Clock, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use topology::model::GraphiteWeb;

const POLL_INTERVAL: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The range of each query. It is within the finest archive of the usual retentions.
const HISTORY: &str = "3h";
/// Counters are stale if they are missing for this long, and for three of their own intervals.
pub(super) const STALE_AFTER: Duration = Duration::from_secs(180);
/// How long drops, and instances that have stopped reporting, are shown.
const SHOWN_FOR: Duration = Duration::from_secs(3600);
/// A dropped metric may have waited this long in carbon's cache.
const CACHED_FOR: Duration = Duration::from_secs(600);

/// A counter of dropped metrics.
struct Counter {
    name: &'static str,
    /// Whether carbon-cache writes it in every interval. Otherwise a relay writes it only after drops.
    is_of_cache: bool,
    fix: &'static str,
}

const COUNTERS: [Counter; 4] = [
    Counter {
        name: "droppedCreates",
        is_of_cache: true,
        fix: "set MAX_CREATES_PER_MINUTE = inf in carbon.conf and restart carbon",
    },
    Counter {
        name: "errors",
        is_of_cache: true,
        fix: "check the free space and the permissions of carbon's LOCAL_DATA_DIR",
    },
    Counter {
        name: "cache.overflow",
        is_of_cache: true,
        fix: "set MAX_CACHE_SIZE = inf in carbon.conf and restart carbon",
    },
    Counter {
        name: "fullQueueDrops",
        is_of_cache: false,
        fix: "raise the relay's MAX_QUEUE_SIZE, or write to the caches with a ring",
    },
];

/// What one graphite-web shows, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CarbonCounters {
    /// The host and port of graphite-web.
    pub(crate) address: String,
    pub(crate) drops: Vec<CarbonDrops>,
    /// Why drops would currently go unnoticed.
    pub(crate) error: Option<String>,
}

/// The recent increase of one counter, across all instances.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CarbonDrops {
    pub(crate) counter: String,
    pub(crate) instances: Vec<String>,
    pub(crate) remedy: String,
    /// The start of the deliveries that may be affected.
    pub(crate) first_ms: Wall,
    pub(crate) last_ms: Wall,
}

/// A series in a response of the render API.
#[derive(Debug, Deserialize)]
struct Series {
    target: String,
    /// Values and timestamps in seconds, oldest first. The last is the current interval.
    datapoints: Vec<(Option<f64>, i64)>,
}

/// Polls the graphite-web servers of one node. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct CarbonMonitor {
    servers: Arc<Mutex<Vec<PolledServer>>>,
    reconfigured: Arc<Notify>,
}

#[derive(Clone)]
struct PolledServer {
    web: GraphiteWeb,
    counters: CarbonCounters,
    /// When it last returned counters, or when polling began.
    responded_at: Instant,
}

impl CarbonMonitor {
    pub(crate) fn reconfigure(&self, webs: Vec<GraphiteWeb>) {
        let mut servers = self.servers.lock();
        servers.retain(|server| webs.contains(&server.web));
        for web in webs {
            if servers.iter().all(|server| server.web != web) {
                let counters =
                    CarbonCounters { address: web.url.endpoint.to_string(), ..CarbonCounters::default() };
                servers.push(PolledServer { web, counters, responded_at: Instant::now() });
            }
        }
        self.reconfigured.notify_one();
    }

    pub(crate) fn counters(&self) -> Vec<CarbonCounters> {
        self.servers.lock().iter().map(|server| server.counters.clone()).collect()
    }

    /// Never returns.
    pub(crate) async fn keep_polling(self, clock: Clock) {
        loop {
            timeout(POLL_INTERVAL, self.reconfigured.notified()).await.ok();

            let servers = self.servers.lock().clone();
            for PolledServer { web, .. } in servers {
                let response = fetch(&web).await;
                if let Some(server) = self.servers.lock().iter_mut().find(|server| server.web == web) {
                    server.update(response, clock.now());
                }
            }
        }
    }
}

impl PolledServer {
    fn update(&mut self, response: Result<Vec<Series>>, now: Wall) {
        self.counters.drops.retain(|drops| now.since(drops.last_ms) < SHOWN_FOR);

        let error = match response {
            Err(error) => format!("graphite-web cannot be queried: {error}"),
            Ok(series) => {
                self.counters.drops = COUNTERS
                    .iter()
                    .filter_map(|counter| drops(counter, &series, &self.web.prefix, now))
                    .collect();
                match stale_instances(&series, &self.web.prefix) {
                    None => format!("graphite-web lacks the recent counters of {}.agents.*", self.web.prefix),
                    Some(stale) => {
                        self.responded_at = Instant::now();
                        self.counters.error =
                            stale.first().map(|instance| format!("the counters of {instance} have stopped"));
                        return;
                    }
                }
            }
        };

        // carbon may just have been installed, or graphite-web may be restarting.
        if self.responded_at.elapsed() >= STALE_AFTER {
            self.counters.error = Some(error);
        }
    }
}

async fn fetch(web: &GraphiteWeb) -> Result<Vec<Series>> {
    let mut url = format!("{}/render?format=json&noCache=true&from=-{HISTORY}", web.url);
    for Counter { name, is_of_cache, .. } in &COUNTERS {
        // Both carbon-relay and carbon-aggregator have destinations.
        let instances = if *is_of_cache { "agents.*" } else { "*.*.destinations.*" };
        url += &format!("&target={}.{instances}.{name}", web.prefix);
    }
    let url: Uri = url.parse()?;

    let authorization = passcode::authorization(web.login.as_deref(), web.passcode_file.as_deref()).await?;
    let headers = Vec::from_iter(authorization.map(|value| ("authorization", value)));
    let page = Box::pin(Page::open(&url, &headers, REQUEST_TIMEOUT, &TlsOnce::new(web.tls.clone()))).await?;
    let json = page.text(RESPONSE_BYTES_MAX, Duration::ZERO).await?;
    serde_json::from_str(&json).map_err(|_| anyhow!("the response is not from its render API"))
}

impl Series {
    fn instance(&self, prefix: &str) -> &str {
        let path = self.target.strip_prefix(prefix).unwrap_or_default();
        path.split('.').nth(2).unwrap_or(&self.target)
    }

    /// The age of the data point at `index`.
    fn age(&self, index: usize) -> Duration {
        let (_, newest) = self.datapoints[self.datapoints.len() - 1];
        Duration::from_secs(newest.abs_diff(self.datapoints[index].1))
    }
}

fn series_of<'a>(counter: &Counter, all: &'a [Series]) -> impl Iterator<Item = &'a Series> {
    all.iter().filter(|series| series.target.ends_with(counter.name))
}

/// `None` if `counter` has not risen recently.
fn drops(counter: &Counter, all: &[Series], prefix: &str, now: Wall) -> Option<CarbonDrops> {
    let is_drop = |(value, _): &(Option<f64>, i64)| value.is_some_and(|count| count > 0.0);
    let mut drops = CarbonDrops {
        counter: counter.name.to_owned(),
        instances: Vec::new(),
        remedy: counter.fix.to_owned(),
        first_ms: now,
        last_ms: Wall::EPOCH,
    };

    for series in series_of(counter, all) {
        let points = &series.datapoints;
        let (Some(mut first), Some(last)) =
            (points.iter().position(is_drop), points.iter().rposition(is_drop))
        else {
            continue;
        };
        if series.age(last) >= SHOWN_FOR {
            continue;
        }

        // A cache that cannot write does not write its counters either.
        while counter.is_of_cache && first > 0 && points[first - 1].0.is_none() {
            first -= 1;
        }
        drops.first_ms = drops.first_ms.min(now - series.age(first) - CACHED_FOR);
        drops.last_ms = drops.last_ms.max(now - series.age(last));
        drops.instances.push(series.instance(prefix).to_owned());
    }

    drops.instances.dedup();
    (!drops.instances.is_empty()).then_some(drops)
}

/// The caches whose counters have recently stopped. `None` if no cache has a recent value for one of the counters.
fn stale_instances<'a>(all: &'a [Series], prefix: &str) -> Option<BTreeSet<&'a str>> {
    let mut stale = BTreeSet::new();
    for counter in COUNTERS.iter().filter(|counter| counter.is_of_cache) {
        let mut has_recent_value = false;
        for series in series_of(counter, all) {
            let latest = series.datapoints.iter().rposition(|(value, _)| value.is_some());
            // An instance that stopped long ago has been retired.
            let Some(latest) = latest.filter(|&index| series.age(index) < SHOWN_FOR) else { continue };
            has_recent_value = true;

            let missed_intervals = series.datapoints.len() - 1 - latest;
            if missed_intervals >= 3 && series.age(latest) >= STALE_AFTER {
                stale.insert(series.instance(prefix));
            }
        }
        if !has_recent_value {
            return None;
        }
    }
    Some(stale)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Wall = Wall(1_800_000_000_000);
    const MINUTE: Duration = Duration::from_secs(60);

    /// The counters of one cache. Each character of `values` is a minute, with `.` for a missing value.
    fn cache(instance: &str, values: &str) -> Vec<Series> {
        let datapoints = Vec::from_iter(
            values.chars().map(|value| value.to_digit(10).map(f64::from)).zip((0..).step_by(60)),
        );
        let series = |counter: &Counter| Series {
            target: format!("eu.carbon.agents.{instance}.{}", counter.name),
            datapoints: datapoints.clone(),
        };
        COUNTERS[..3].iter().map(series).collect()
    }

    #[test]
    fn the_affected_range_includes_the_minutes_without_counters() {
        let found = drops(&COUNTERS[1], &cache("host-a", "00...700."), "eu.carbon", NOW).unwrap();
        assert_eq!(found.instances, ["host-a"]);
        assert_eq!((found.first_ms, found.last_ms), (NOW - MINUTE * 6 - CACHED_FOR, NOW - MINUTE * 3));

        for values in ["", "000.", &format!("7{}", "0".repeat(60))] {
            assert_eq!(drops(&COUNTERS[1], &cache("host-a", values), "eu.carbon", NOW), None);
        }
    }

    #[test]
    fn counters_are_stale_after_three_minutes_until_their_instance_counts_as_retired() {
        let retired = || cache("retired", &format!("0{}", ".".repeat(60)));
        let all = Vec::from_iter(
            [cache("current", "00.."), cache("stale", "0..."), retired()].into_iter().flatten(),
        );

        assert_eq!(stale_instances(&all, "eu.carbon"), Some(["stale"].into()));
        assert_eq!(stale_instances(&retired(), "eu.carbon"), None);
    }
}
