//! Background tasks that maintain the spool and keep the node status up to date.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::Clock;
use spool::{ReadConsistency, SpoolError, SpoolHandle};
use tokio::fs;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::fingerprint::FileFingerprint;
use crate::node::systemd;
use crate::status::monitor::Monitor;

/// The interval for spool maintenance and forecast updates.
const TICK: Duration = Duration::from_secs(1);
/// How often the node checks itself for problems.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// How often the node rechecks a next hop's certificate while it is unknown or about to expire.
const CERTIFICATES_EVERY: Duration = Duration::from_secs(60);

/// Waits for the thread of the spool in `dir` to exit. Closes the spool after `stop`.
pub(super) async fn close_spool(
    spool: SpoolHandle,
    ended: oneshot::Receiver<Result<(), SpoolError>>,
    dir: String,
    stop: CancellationToken,
) -> Result<()> {
    let closing = async {
        stop.cancelled().await;
        spool.close().await;
        pending().await
    };
    tokio::select! {
        ended = ended => ended?.context(dir),
        never = closing => never,
    }
}

/// Runs spool maintenance and updates the forecasts until `stop`.
pub(super) async fn tick(spool: SpoolHandle, monitor: Monitor, stop: CancellationToken) -> Result<()> {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        spool.tick().await?;
        monitor.tick().await?;
    }
    Ok(monitor.last_tick().await?)
}

/// Reports the fingerprint of the topology file on disk to the monitor until `stop`.
pub(super) async fn watch_topology(monitor: Monitor, stop: CancellationToken) {
    let (mut seen, mut found) = (None, None);
    while stop.run_until_cancelled(sleep(TELL_EVERY)).await.is_some() {
        let Some(file) = monitor.topology_file() else { continue };
        // A pipe cannot be read twice.
        let metadata = fs::metadata(&file)
            .await
            .ok()
            .filter(|it| it.is_file() && it.len() <= topology::FILE_SIZE_BYTES_MAX);
        let now = metadata.as_ref().map(FileFingerprint::of);
        if std::mem::replace(&mut seen, now) != now {
            let text = if now.is_some() { fs::read(&file).await.ok() } else { None };
            found = text.map(|text| topology::fingerprint(&String::from_utf8_lossy(&text)));
        }
        monitor.found_in_file(found.as_deref());
    }
}

/// Reports the node's problems to the log, to systemd and to the next hops until `stop`.
pub(super) async fn tell_problems(monitor: Monitor, stop: CancellationToken) {
    let mut line = systemd::StatusLine::default();
    let mut tick = interval(TELL_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        // The status endpoints report this error on every request.
        let Ok(status) = monitor.status(ReadConsistency::Recent).await else { continue };
        monitor.tell_problems(&status);
        line.show(&status);
    }
}

/// Keeps the certificate expiry times of the next hops up to date. Never returns.
pub(super) async fn watch_next_hop_certificates(monitor: Monitor, clock: Clock) {
    loop {
        sleep(CERTIFICATES_EVERY).await;
        let mut endpoints = Vec::from_iter(monitor.watched().tls_endpoints().cloned());
        // A link appears once for each of its queues.
        endpoints.sort_by_cached_key(|it| it.endpoint.to_string());
        endpoints.dedup();
        for endpoint in endpoints {
            endpoint.refresh(clock.now()).await;
        }
    }
}
