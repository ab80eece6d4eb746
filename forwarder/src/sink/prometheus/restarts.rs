//! Notices restarts of VictoriaMetrics, which confirms samples before it writes them to disk.
//!
//! Its `/metrics` page tells its uptime, but is too large to poll over a slow link. A restart closes all connections,
//! so the page is fetched only when a session opens and after a connection has broken.

use std::time::Duration;

use bytes::Bytes;

use super::capabilities::{METRICS_PATH, STATUS_REQUEST_TIMEOUT};
use super::client::RemoteWriteClient;
use crate::http::Request;

/// A link checks its connection once it has been idle for this long. By then the samples are on disk.
pub(super) const IDLE_CHECK_DELAY: Duration = Duration::from_secs(20);
const HEALTH_PATH: &str = "/health";
/// The start of a sample that only a process with the storage has. Its proxies report an uptime too.
const STORAGE_SAMPLE: &str = "vm_pending_rows{";
const UPTIME_SAMPLE: &str = "vm_app_uptime_seconds ";

/// An event that shows whether the database has stored the samples that it has confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurabilityEvent {
    /// The database stores samples before it confirms them, as far as can be told.
    Durable,
    /// The database is VictoriaMetrics, and has been running for this long.
    Uptime(Duration),
    /// VictoriaMetrics has confirmed samples.
    Delivered,
    /// VictoriaMetrics has kept running for long enough to store all that it has confirmed.
    Stored,
}

/// Is told about each [`DurabilityEvent`]. It must not block.
pub trait DurabilityObserver: Send + Sync {
    /// Called as soon as the session knows of `event`.
    fn on_event(&self, event: DurabilityEvent);
}

/// The uptime of the database, if it is VictoriaMetrics and responds.
pub(super) async fn fetch_uptime(client: &mut RemoteWriteClient) -> Option<Duration> {
    client.database.lock().has_lost_connection = false;
    parse_uptime(&fetch(client, METRICS_PATH).await?)
}

/// Checks whether VictoriaMetrics has restarted. `None` if it does not respond.
pub(super) async fn check_for_restart(mut client: RemoteWriteClient) -> Option<DurabilityEvent> {
    // A host that has rebooted resets a connection only once it is used.
    if !client.database.lock().has_lost_connection {
        fetch(&mut client, HEALTH_PATH).await;
    }
    if !client.database.lock().has_lost_connection {
        return Some(DurabilityEvent::Stored);
    }

    let uptime = fetch_uptime(&mut client).await;
    client.database.lock().has_lost_connection = uptime.is_none();
    uptime.map(DurabilityEvent::Uptime)
}

async fn fetch(client: &mut RemoteWriteClient, path: &str) -> Option<Bytes> {
    let request = Request::get(client.api_path(path)?);
    let response = client
        .send_request(request, Bytes::new(), STATUS_REQUEST_TIMEOUT)
        .await;
    Some(response.ok()?.into_body())
}

fn parse_uptime(metrics: &[u8]) -> Option<Duration> {
    let metrics = String::from_utf8_lossy(metrics);
    metrics.lines().find(|line| line.starts_with(STORAGE_SAMPLE))?;

    let seconds = metrics.lines().find_map(|line| line.strip_prefix(UPTIME_SAMPLE))?;
    seconds.parse().ok().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_uptime_of_the_server_itself_counts() {
        let server = b"vm_pending_rows{type=\"storage\"} 0\nvm_app_uptime_seconds 42\n";

        assert_eq!(parse_uptime(server), Some(Duration::from_secs(42)));
        assert_eq!(parse_uptime(b"vmauth_concurrent_requests_current 0\nvm_app_uptime_seconds 42\n"), None);
        assert_eq!(parse_uptime(b"404 page not found"), None);
    }
}
