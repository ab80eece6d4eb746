//! Notices restarts of VictoriaMetrics, which confirms samples before it writes them to disk.
//!
//! **A delivery is safe once a later reading of the uptime shows no restart.** The connection is no evidence: a proxy
//! keeps it open through a restart, and VictoriaMetrics closes it every two minutes without one.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::capabilities::METRICS_PATH;
use super::client::RemoteWriteClient;
use crate::http::StatusCode;

/// The interval between two readings doubles within these bounds, because each costs about 10 kB.
const MIN_READ_INTERVAL: Duration = Duration::from_secs(30);
const MAX_READ_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The flush interval of the versions that have no flag for it.
const DEFAULT_FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// Samples wait in a buffer before their flush interval starts, and the flush itself takes time.
const FLUSH_MARGIN: Duration = Duration::from_secs(20);

/// The start of a sample that only a process with the storage has. Its proxies report an uptime too.
const STORAGE_SAMPLE: &str = "vm_pending_rows{";
const START_SAMPLE: &str = "vm_app_start_timestamp ";
const UPTIME_SAMPLE: &str = "vm_app_uptime_seconds ";
const FLUSH_FLAG_SAMPLE: &str = "flag{name=\"inmemoryDataFlushInterval\", value=\"";
/// The samples that identify a database with a write-ahead log. Mimir has that of Cortex.
const DURABLE_SAMPLES: [&str; 3] = ["prometheus_build_info{", "cortex_build_info{", "thanos_build_info{"];

/// An event that shows whether the database has stored the samples that it has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurabilityEvent {
    /// The database is of a kind that stores samples before it confirms them.
    Durable,
    /// The database has confirmed samples.
    Delivered,
    /// The database is VictoriaMetrics.
    Running {
        /// Its process has been running for at least this long.
        uptime: Duration,
        /// That process has stored all samples that it confirmed longer ago than this.
        write_delay: Duration,
    },
    /// The server has responded without an uptime, so a restart would go unnoticed.
    UptimeHidden,
}

/// Is told about each [`DurabilityEvent`]. It must not block.
pub trait DurabilityObserver: Send + Sync {
    /// Called as soon as the session knows of `event`.
    fn on_event(&self, event: DurabilityEvent);
}

/// Reads the uptime of the database for one session.
pub(super) struct UptimeReader {
    client: RemoteWriteClient,
    observer: Arc<dyn DurabilityObserver>,
    /// The paths at which the metrics page may be.
    paths: Vec<String>,
    /// The start timestamp of the latest process, and the earliest time at which it is known to have been running. The
    /// uptime is rounded down, so a single reading could put the start after the session's first delivery.
    process: Option<(u64, Instant)>,
}

/// The facts on the metrics page of VictoriaMetrics.
#[derive(Debug, PartialEq, Eq)]
struct ProcessFacts {
    start_timestamp: u64,
    uptime: Duration,
    flush_interval: Duration,
}

impl UptimeReader {
    pub(super) fn new(client: RemoteWriteClient, observer: Arc<dyn DurabilityObserver>) -> Self {
        let paths = metrics_paths(&client.upstream.url.path);
        Self { client, observer, paths, process: None }
    }

    /// Takes the first reading. The start timestamp has whole seconds, so this waits until a restart would change it.
    pub(super) async fn read_before_first_delivery(&mut self) -> Option<DurabilityEvent> {
        let event = self.read().await?;
        if let DurabilityEvent::Running { uptime, .. } = event {
            sleep(Duration::from_secs(1).saturating_sub(uptime)).await;
        }
        Some(event)
    }

    /// Takes one reading and reports it. `None` if the server has failed.
    async fn read(&mut self) -> Option<DurabilityEvent> {
        let is_prometheus = self.client.database.lock().is_prometheus;
        let event = if is_prometheus {
            DurabilityEvent::Durable
        } else {
            self.fetch().await?
        };
        self.observer.on_event(event);
        Some(event)
    }

    /// Takes the readings that follow the `latest` one.
    pub(super) async fn read_on_schedule(mut self, mut latest: Option<DurabilityEvent>) -> Infallible {
        let mut interval = MIN_READ_INTERVAL;
        while latest != Some(DurabilityEvent::Durable) {
            sleep(interval).await;
            latest = self.read().await;
            interval = match latest {
                Some(_) => MAX_READ_INTERVAL.min(2 * interval),
                None => MIN_READ_INTERVAL,
            };
        }
        pending().await
    }

    async fn fetch(&mut self) -> Option<DurabilityEvent> {
        let requested_at = Instant::now();
        for (index, path) in self.paths.clone().into_iter().enumerate() {
            let response = self.client.get_status_page(&path).await.ok()?;
            if response.status().is_server_error() || response.status() == StatusCode::TOO_MANY_REQUESTS {
                return None;
            }

            let page = String::from_utf8_lossy(response.body());
            if let Some(facts) = ProcessFacts::parse(&page) {
                self.paths = vec![path];
                return Some(self.interpret(&facts, requested_at));
            }

            // Outside the prefix of the write path, a proxy may serve another program.
            if index == 0
                && DURABLE_SAMPLES
                    .iter()
                    .any(|start| find_sample(&page, start).is_some())
            {
                return Some(DurabilityEvent::Durable);
            }
        }
        Some(DurabilityEvent::UptimeHidden)
    }

    fn interpret(&mut self, facts: &ProcessFacts, requested_at: Instant) -> DurabilityEvent {
        let now = Instant::now();
        let mut started_at = now.checked_sub(facts.uptime).unwrap_or(now);
        if let Some((start_timestamp, known_start)) = self.process
            && start_timestamp == facts.start_timestamp
        {
            started_at = started_at.min(known_start);
        }
        self.process = Some((facts.start_timestamp, started_at));

        // A part is due after one interval, and is flushed at the next tick of a timer with the same interval and jitter.
        let flush_delay = facts.flush_interval.saturating_mul(5) / 2;
        DurabilityEvent::Running {
            uptime: now - started_at,
            write_delay: flush_delay + FLUSH_MARGIN + (now - requested_at),
        }
    }
}

impl ProcessFacts {
    fn parse(page: &str) -> Option<Self> {
        find_sample(page, STORAGE_SAMPLE)?;
        let flush_interval = match find_sample(page, FLUSH_FLAG_SAMPLE) {
            Some(rest) => humantime::parse_duration(rest.split('"').next()?).ok()?,
            None => DEFAULT_FLUSH_INTERVAL,
        };

        Some(Self {
            start_timestamp: find_sample(page, START_SAMPLE)?.parse().ok()?,
            uptime: Duration::from_secs(find_sample(page, UPTIME_SAMPLE)?.parse().ok()?),
            flush_interval,
        })
    }
}

/// The rest of the first line that has this `start`.
fn find_sample<'a>(page: &'a str, start: &str) -> Option<&'a str> {
    page.lines().find_map(|line| line.strip_prefix(start))
}

/// The metrics page has the prefix of the write path. VictoriaMetrics accepts writes with a further `/prometheus`, which
/// can also be the prefix itself.
fn metrics_paths(write_path: &str) -> Vec<String> {
    let prefix = write_path.split_once("/api/v1/").map_or("", |(prefix, _)| prefix);
    let prefixes = [Some(prefix), prefix.strip_suffix("/prometheus")]
        .into_iter()
        .flatten();
    prefixes.map(|prefix| format!("{prefix}{METRICS_PATH}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_page_of_the_server_itself_counts() {
        let proxy = "vm_app_start_timestamp 7\nvm_app_uptime_seconds 42\n";
        assert_eq!(ProcessFacts::parse(proxy), None);
        assert_eq!(ProcessFacts::parse("404 page not found"), None);

        for (flag, seconds) in [(None, 5), (Some("1m30s"), 90), (Some("1h0m0s"), 3600)] {
            let mut page = format!("vm_pending_rows{{type=\"storage\"}} 0\n{proxy}");
            if let Some(value) = flag {
                page += &format!("{FLUSH_FLAG_SAMPLE}{value}\", is_set=\"true\"}} 1\n");
            }

            let expected = ProcessFacts {
                start_timestamp: 7,
                uptime: Duration::from_secs(42),
                flush_interval: Duration::from_secs(seconds),
            };
            assert_eq!(ProcessFacts::parse(&page), Some(expected));
        }
    }

    #[test]
    fn the_metrics_page_is_found_from_each_write_path() {
        for (write_path, expected) in [
            ("/api/v1/write?extra_label=a=b", &["/metrics"][..]),
            ("/vm/api/v1/push", &["/vm/metrics"]),
            ("/prometheus/api/v1/write", &["/prometheus/metrics", "/metrics"]),
            ("/write", &["/metrics"]),
        ] {
            assert_eq!(metrics_paths(write_path), expected);
        }
    }
}
