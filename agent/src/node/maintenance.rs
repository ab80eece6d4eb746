//! Background tasks that maintain the spool and keep the node status up to date.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use access::fingerprint::FileFingerprint;
use anyhow::{Context, Result};
use forwarder::Clock;
use forwarder::connect::find_own_listener;
use pipeline::ingest::Intake;
use spool::{ReadConsistency, SpoolError, SpoolHandle};
use status::monitor::NodeMonitor;
use tokio::fs;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::node::systemd;

/// The interval for spool maintenance and forecast updates.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the addresses of the links are compared with the listeners.
const LOOP_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often the node checks itself for problems.
const SELF_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the node rechecks a next hop's certificate while it is unknown or about to expire.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Waits for the thread of the spool in `dir` to exit. Closes the spool after `stop`.
pub(super) async fn supervise_spool_thread(
    spool: SpoolHandle,
    thread_exit: oneshot::Receiver<Result<(), SpoolError>>,
    dir: String,
    stop: CancellationToken,
) -> Result<()> {
    let close_on_stop = async {
        stop.cancelled().await;
        spool.request_close().await;
        pending().await
    };

    tokio::select! {
        result = thread_exit => result?.context(dir),
        never = close_on_stop => never,
    }
}

/// Runs spool maintenance and updates the forecasts until `stop`.
pub(crate) async fn run_spool_maintenance(
    spool: SpoolHandle,
    monitor: NodeMonitor,
    stop: CancellationToken,
) -> Result<()> {
    let mut ticker = interval(MAINTENANCE_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

    while stop.run_until_cancelled(ticker.tick()).await.is_some() {
        spool.tick().await?;
        monitor.tick().await?;
    }

    Ok(monitor.tick_before_shutdown().await?)
}

/// Reports the fingerprint of the topology file on disk to the monitor until `stop`.
pub(super) async fn watch_topology_fingerprint(monitor: NodeMonitor, stop: CancellationToken) {
    let mut last_file_fingerprint = None;
    let mut topology_fingerprint = None;

    while stop.run_until_cancelled(sleep(SELF_CHECK_INTERVAL)).await.is_some() {
        let Some(file) = monitor.topology_file() else { continue };

        let file_fingerprint = match fs::metadata(&file).await {
            // A pipe cannot be read twice.
            Ok(metadata) if metadata.is_file() && metadata.len() <= topology::MAX_FILE_SIZE_BYTES => {
                Some(FileFingerprint::from_metadata(&metadata))
            }
            _ => None,
        };

        // Read the file only when its metadata has changed.
        if file_fingerprint != last_file_fingerprint {
            last_file_fingerprint = file_fingerprint;
            let contents = if file_fingerprint.is_some() {
                fs::read(&file).await.ok()
            } else {
                None
            };
            topology_fingerprint = contents
                .map(|bytes| topology::fingerprint(&topology::text::decode(&bytes).unwrap_or_default()));
        }

        monitor.on_topology_file_checked(topology_fingerprint.as_deref());
    }
}

/// Reports the node's problems to the log, to systemd and to the next hops until `stop`.
pub(crate) async fn publish_problems(monitor: NodeMonitor, stop: CancellationToken) {
    let mut status_line = systemd::SystemdStatusLine::default();
    let mut ticker = interval(SELF_CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

    while stop.run_until_cancelled(ticker.tick()).await.is_some() {
        // The status endpoints report this error on every request.
        let Ok(status) = monitor.read_status(ReadConsistency::Recent).await else {
            continue;
        };
        monitor.log_problems_and_send_health(&status);
        status_line.update(&status);
    }
}

/// Keeps the certificate expiry times of the next hops up to date. Never returns.
pub(super) async fn watch_next_hop_certificates(monitor: NodeMonitor, clock: Clock) {
    loop {
        sleep(CERTIFICATE_CHECK_INTERVAL).await;

        let mut endpoints: Vec<_> = monitor.components().tls_endpoints().cloned().collect();
        // A link appears once for each of its queues.
        endpoints.sort_by_cached_key(|tls_endpoint| tls_endpoint.endpoint.to_string());
        endpoints.dedup();

        for endpoint in endpoints {
            endpoint.refresh_certificate_expiry(clock.now()).await;
        }
    }
}

/// Reports the links whose address is one of the node's own `listeners`. Never returns.
pub(super) async fn watch_for_links_to_self(
    monitor: NodeMonitor,
    listeners: Vec<SocketAddr>,
    intake: Intake,
) {
    loop {
        for endpoint in &monitor.components().direct_endpoints {
            if find_own_listener(endpoint, &listeners).await.is_some() {
                intake
                    .client_errors()
                    .on_loop(&endpoint.to_string(), "a link leads to this agent's own listener");
            }
        }
        sleep(LOOP_CHECK_INTERVAL).await;
    }
}
