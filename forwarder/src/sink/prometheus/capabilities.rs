//! Detects the database type and its capabilities on each connect. Some databases report success but lose samples.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::client::RemoteWriteClient;
use super::error::{IMPORT_PATH, RemoteWriteError, RemoteWriteStatusError};
use super::future_samples::FutureSamplePolicy;
use super::response::RemoteWriteOutcome;
use crate::clock::Clock;
use crate::http::StatusCode;
use crate::remote_write::{RemoteWriteEncoder, RemoteWriteVersion};

/// The Prometheus endpoints for version, configuration and metrics.
const BUILD_INFO_PATH: &str = "/api/v1/status/buildinfo";
const CONFIG_PATH: &str = "/api/v1/status/config";
pub(super) const METRICS_PATH: &str = "/metrics";
/// The counter of failed WAL writes since Prometheus started.
const WAL_FAILURES_METRIC: &str = "prometheus_tsdb_wal_writes_failed_total";
/// How often a link polls the Prometheus WAL status. Another writer may have been the one to hit a full disk.
const WAL_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The poll interval if the endpoint does not respond, so that a proxy that drops these requests causes little delay.
const WAL_POLL_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Whether each malformed probe series has a dotted name. The pattern is irregular, so that round-robin backends cannot
/// look like a database that accepts only the dotted probes.
const DOTTED_PROBE_PATTERN: [bool; 7] = [true, false, true, true, false, false, true];

/// Checks that the server is a database, and records its capabilities in the shared database state.
pub(super) async fn probe_and_record_capabilities(
    client: &mut RemoteWriteClient,
) -> Result<(), RemoteWriteError> {
    if client.upstream.url.path.contains(IMPORT_PATH) {
        return Err(RemoteWriteError::ImportPath);
    }
    client.probe_and_distrust_if_accepted(1).await?;

    let has_plain_names = false;
    let empty_request =
        RemoteWriteEncoder::new(&client.sender, RemoteWriteVersion::V2, has_plain_names).finish();
    let supports_version_2 = matches!(
        client.post_with_retries(RemoteWriteVersion::V2, empty_request).await,
        Ok(RemoteWriteOutcome::Accepted)
    );
    client.database.lock().supports_version_2 = supports_version_2;

    let build_info = fetch_api_path(client, BUILD_INFO_PATH).await?.unwrap_or_default();
    let prometheus_version = parse_prometheus_version(&build_info);
    let has_query_api = has_version_field(&build_info);
    let now = Instant::now();
    client.database.lock().is_prometheus = prometheus_version.is_some();
    client.database.lock().next_wal_poll_at = if prometheus_version.is_some() { Some(now) } else { None };
    client.database.lock().next_lookup_allowed_at = if has_query_api { Some(now) } else { None };
    client.database.lock().future_samples = FutureSamplePolicy::from_build_info(&build_info);

    let drops_dots = match prometheus_version {
        Some(version) => drops_dotted_names(version),
        None if has_query_api || client.has_plain_names() => false,
        None => detect_dropped_dotted_names(client).await?,
    };
    if drops_dots {
        client.database.switch_to_plain_names();
    }

    check_wal_if_due(client).await
}

/// Fails if Prometheus has a corrupt WAL. Queries it only when a poll is due.
pub(super) async fn check_wal_if_due(client: &mut RemoteWriteClient) -> Result<(), RemoteWriteError> {
    // Taking the due time keeps concurrent jobs from polling too.
    let due_at = client
        .database
        .lock()
        .next_wal_poll_at
        .take_if(|poll_at| *poll_at <= Instant::now());
    if due_at.is_none() {
        return Ok(());
    }

    let metrics = fetch_api_path(client, METRICS_PATH).await?;
    let interval = if metrics.is_some() {
        WAL_POLL_INTERVAL
    } else {
        WAL_POLL_RETRY_INTERVAL
    };
    client.database.lock().next_wal_poll_at = Some(Instant::now() + interval);

    match metrics {
        Some(metrics) if has_wal_write_failures(&metrics) => {
            Err(RemoteWriteError::CorruptWal(WAL_FAILURES_METRIC.into()))
        }
        _ => Ok(()),
    }
}

/// Queries the `out_of_order_time_window` of a Prometheus server.
pub(super) async fn fetch_out_of_order_window(
    client: &mut RemoteWriteClient,
) -> Result<Option<Duration>, RemoteWriteError> {
    if !client.database.lock().is_prometheus {
        return Ok(None);
    }

    let config = fetch_api_path(client, CONFIG_PATH).await?;
    Ok(config.and_then(|config| parse_out_of_order_window(&config)))
}

/// Detects whether the database drops series with dotted names when a proxy hides its version. Only such a database
/// accepts a malformed series with a dotted name but rejects it with a plain name.
async fn detect_dropped_dotted_names(client: &mut RemoteWriteClient) -> Result<bool, RemoteWriteError> {
    for has_dot in DOTTED_PROBE_PATTERN {
        let name = if has_dot {
            "packetboat.probe"
        } else {
            "packetboat_probe"
        };
        let malformed_request = RemoteWriteEncoder::invalid_probe_request(name, Clock::system().now_ms());

        let is_accepted = match client.probe_whether_accepted(malformed_request).await {
            Ok(is_accepted) => is_accepted,
            Err(RemoteWriteError::Rejected(RemoteWriteStatusError {
                status: StatusCode::INTERNAL_SERVER_ERROR,
                ..
            })) => false,
            Err(error) => return Err(error),
        };
        if is_accepted != has_dot {
            return Ok(false);
        }
    }

    Ok(true)
}

/// Fetches an endpoint under the same prefix as the write path. Returns `None` if the write path is not the Prometheus
/// one or the server does not respond.
async fn fetch_api_path(
    client: &mut RemoteWriteClient,
    path: &str,
) -> Result<Option<Bytes>, RemoteWriteError> {
    let Some(full_path) = client.api_path(path) else {
        return Ok(None);
    };

    match client.get_status_page(&full_path).await {
        Ok(response) => Ok(Some(response.into_body())),
        Err(RemoteWriteError::Timeout | RemoteWriteError::Http(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Parses the out-of-order window from the Prometheus configuration. It is given in milliseconds, or omitted if unset.
fn parse_out_of_order_window(config: &[u8]) -> Option<Duration> {
    let config = str::from_utf8(config).ok()?;
    if !config.contains(r#""yaml":"#) {
        return None;
    }

    let Some((_, value)) = config.split_once("outofordertimewindow: ") else {
        return Some(Duration::ZERO);
    };
    let digits = value.split(|char: char| !char.is_ascii_digit()).next()?;
    digits.parse().ok().map(Duration::from_millis)
}

/// Parses the Prometheus version, such as `(2, 53)`. Returns `None` for other servers: VictoriaMetrics reports no
/// revision.
fn parse_prometheus_version(build_info: &[u8]) -> Option<(u32, u32)> {
    let build_info = String::from_utf8_lossy(build_info);
    if !build_info.contains(r#""revision":"#) {
        return None;
    }

    let (_, version) = build_info.split_once(r#""version":""#)?;
    let mut components = version.split('.');
    let major = components.next()?.parse().ok()?;
    let minor = components.next()?.parse().ok()?;
    Some((major, minor))
}

/// Whether the response comes from a database rather than a proxy that hides it.
fn has_version_field(build_info: &[u8]) -> bool {
    String::from_utf8_lossy(build_info).contains(r#""version":"#)
}

/// Whether this version drops series with dotted names. The version in Debian 13 does.
fn drops_dotted_names(version: (u32, u32)) -> bool {
    ((2, 46)..(3, 0)).contains(&version)
}

/// Whether a WAL write has failed since Prometheus started, usually because of a full disk. That can leave a torn
/// record. On restart, Prometheus then deletes everything after it, including samples that it acknowledged.
fn has_wal_write_failures(metrics: &[u8]) -> bool {
    let metrics = String::from_utf8_lossy(metrics);
    let failure_count = metrics
        .lines()
        .find_map(|line| line.strip_prefix(WAL_FAILURES_METRIC));
    failure_count.is_some_and(|failure_count| failure_count.trim() != "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_versions_of_prometheus_2_drop_dotted_names() {
        let drops_dots = |version: &str| {
            let build_info =
                format!(r#"{{"status":"success","data":{{"version":"{version}","revision":"x"}}}}"#);
            drops_dotted_names(super::parse_prometheus_version(build_info.as_bytes()).unwrap())
        };

        assert!(drops_dots("2.53.3+ds1") && drops_dots("2.46.0"));
        assert!(!drops_dots("2.42.0+ds") && !drops_dots("3.5.3+ds1"));

        assert_eq!(parse_prometheus_version(b"404 page not found"), None);
        let victoria = br#"{"status":"success","data":{"version":"2.24.0"}}"#;
        assert_eq!(parse_prometheus_version(victoria), None);
    }

    #[test]
    fn a_failed_write_corrupts_the_wal() {
        let metrics = |failed| format!("# TYPE x counter\n{WAL_FAILURES_METRIC} {failed}\nup 1\n");

        assert!(has_wal_write_failures(metrics(2).as_bytes()));
        assert!(
            !has_wal_write_failures(metrics(0).as_bytes()) && !has_wal_write_failures(b"404 page not found")
        );
    }
}
