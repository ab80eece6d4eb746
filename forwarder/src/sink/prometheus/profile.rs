//! Finds out at each connect which database answers. Some of them report success and lose samples.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::answer::Answer;
use super::client::Client;
use super::error::{IMPORT_PATH, WriteError};
use crate::clock::Clock;
use crate::http::Request;
use crate::remote_write::{Version, Writer};

/// The path for remote write of Prometheus, and those where it tells its version, its settings and its state.
const WRITE: &str = "/api/v1/write";
const VERSION: &str = "/api/v1/status/buildinfo";
const CONFIG: &str = "/api/v1/status/config";
const METRICS: &str = "/metrics";
/// Counts the failed writes to its log since its start.
const FAILED_WRITES: &str = "prometheus_tsdb_wal_writes_failed_total";
/// Such a page may take this long. Not every database has one.
const PAGE_WITHIN: Duration = Duration::from_secs(5);
/// A link polls the state of Prometheus' log this often. Another writer may have met the full disk.
const POLL_EVERY: Duration = Duration::from_secs(10);
/// It waits this long if the page is missing. A proxy that swallows the page must not cost much time.
const POLL_MISSING_EVERY: Duration = Duration::from_secs(60);
/// Whether each of the broken series that try a database has a dotted name. Their order is uneven, so that backends which
/// take turns cannot look like a database that takes only the dotted ones.
const TRIED_DOTS: [bool; 7] = [true, false, true, true, false, false, true];

/// Checks that a database answers, and notes in the link's memory what it takes.
pub(super) async fn learn(client: &mut Client) -> Result<(), WriteError> {
    if client.upstream.url.path.contains(IMPORT_PATH) {
        return Err(WriteError::ImportPath);
    }
    client.probe(1).await?;
    let empty = Writer::new(&client.sender, Version::Two, false).finish();
    let takes_version_2 = client.post(Version::Two, empty).await.is_ok_and(|it| it == Answer::Taken);
    client.memory.lock().takes_version_2 = takes_version_2;
    let build = page(client, VERSION).await?.unwrap_or_default();
    let version = version(&build);
    client.memory.lock().poll_log_at = version.map(|_| Instant::now());
    let drops_dots = match version {
        Some(version) => drops_dotted_names(version),
        None if tells_version(&build) || client.has_plain_names() => false,
        None => takes_only_dotted_names(client).await?,
    };
    if drops_dots {
        client.memory.use_plain_names();
    }
    poll_log(client).await
}

/// Fails if a Prometheus has a damaged log. It asks only if that is due.
pub(super) async fn poll_log(client: &mut Client) -> Result<(), WriteError> {
    if client.memory.lock().poll_log_at.take_if(|at| *at <= Instant::now()).is_none() {
        return Ok(());
    }
    let metrics = page(client, METRICS).await?;
    let pause = if metrics.is_some() { POLL_EVERY } else { POLL_MISSING_EVERY };
    client.memory.lock().poll_log_at = Some(Instant::now() + pause);
    let is_damaged = metrics.is_some_and(|it| has_damaged_log(&it));
    if is_damaged { Err(WriteError::DamagedLog(FAILED_WRITES.into())) } else { Ok(()) }
}

/// The `out_of_order_time_window` of a Prometheus.
pub(super) async fn out_of_order_window(client: &mut Client) -> Result<Option<Duration>, WriteError> {
    let is_prometheus = client.memory.lock().poll_log_at.is_some();
    let config = if is_prometheus { page(client, CONFIG).await? } else { None };
    Ok(config.and_then(|config| window(&config)))
}

/// Finds out whether the database drops series with dotted names, where a proxy hides its version. Only then does it take
/// a broken series with such a name, and refuses it with another name.
async fn takes_only_dotted_names(client: &mut Client) -> Result<bool, WriteError> {
    for has_dot in TRIED_DOTS {
        let name = if has_dot { "packetboat.probe" } else { "packetboat_probe" };
        let taken = match client.takes(Writer::broken(name, Clock::system().now_ms())).await {
            Err(WriteError::Rejected(rejection)) if rejection.status == 500 => false,
            taken => taken?,
        };
        if taken != has_dot {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Gets a page beside the path for remote write. `None` if that is no path of a Prometheus, or if the server does not answer.
async fn page(client: &mut Client, page: &str) -> Result<Option<Bytes>, WriteError> {
    let write_path = client.upstream.url.path.split('?').next().unwrap_or_default();
    let Some(prefix) = write_path.strip_suffix(WRITE) else { return Ok(None) };
    let request = Request::get(format!("{prefix}{page}"));
    match client.exchange(request, Bytes::new(), PAGE_WITHIN).await {
        Ok(response) => Ok(Some(response.into_body())),
        Err(WriteError::Silent | WriteError::Http(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the window from the settings of a Prometheus. It writes milliseconds, and nothing if there is no window.
fn window(config: &[u8]) -> Option<Duration> {
    let config = str::from_utf8(config).ok().filter(|config| config.contains(r#""yaml":"#))?;
    let Some((_, ms)) = config.split_once("outofordertimewindow: ") else { return Some(Duration::ZERO) };
    ms.split(|char: char| !char.is_ascii_digit()).next()?.parse().ok().map(Duration::from_millis)
}

/// Reads the version, such as `(2, 53)`. `None` if another program answers: VictoriaMetrics tells no revision.
fn version(answer: &[u8]) -> Option<(u32, u32)> {
    let answer = String::from_utf8_lossy(answer);
    let (_, version) = answer.split_once(r#""version":""#).filter(|_| answer.contains(r#""revision":"#))?;
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Whether the answer comes from a database, and not from a proxy that hides it.
fn tells_version(answer: &[u8]) -> bool {
    String::from_utf8_lossy(answer).contains(r#""version":"#)
}

/// Whether this version drops series with dotted names. Debian 13 has such a one.
fn drops_dotted_names(version: (u32, u32)) -> bool {
    ((2, 46)..(3, 0)).contains(&version)
}

/// Whether Prometheus could not write to its log since its start, usually because its disk was full. A record may have
/// broken off. At its next start Prometheus then deletes everything after it, although it took that with success.
fn has_damaged_log(metrics: &[u8]) -> bool {
    let metrics = String::from_utf8_lossy(metrics);
    let failed = metrics.lines().find_map(|line| line.strip_prefix(FAILED_WRITES));
    failed.is_some_and(|failed| failed.trim() != "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_versions_of_prometheus_2_drop_dotted_names() {
        let drops = |version: &str| {
            let answer = format!(r#"{{"status":"success","data":{{"version":"{version}","revision":"x"}}}}"#);
            drops_dotted_names(super::version(answer.as_bytes()).unwrap())
        };
        assert!(drops("2.53.3+ds1") && drops("2.46.0"));
        assert!(!drops("2.42.0+ds") && !drops("3.5.3+ds1"));
        assert_eq!(version(b"404 page not found"), None);
        let victoria = br#"{"status":"success","data":{"version":"2.24.0"}}"#;
        assert_eq!(version(victoria), None);
    }

    #[test]
    fn a_failed_write_damages_the_log() {
        let metrics = |failed| format!("# TYPE x counter\n{FAILED_WRITES} {failed}\nup 1\n");
        assert!(has_damaged_log(metrics(2).as_bytes()));
        assert!(!has_damaged_log(metrics(0).as_bytes()) && !has_damaged_log(b"404 page not found"));
    }
}
