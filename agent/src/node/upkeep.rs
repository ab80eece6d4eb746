//! The tasks that keep the spool and the status of a node up to date.

use std::future::pending;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::node::systemd;
use crate::spool::{Currency, SpoolError, SpoolHandle};
use crate::status::monitor::Monitor;

/// The time between two runs of the spool's upkeep. The forecasts get a new report as often.
const TICK: Duration = Duration::from_secs(1);
/// How often the node checks for its problems by itself.
const TELL_EVERY: Duration = Duration::from_secs(5);

/// Waits until the thread of the spool in `dir` has `ended`, and lets it end after `stop`.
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

/// Lets the spool do its upkeep and updates the forecasts, until `stop`.
pub(super) async fn tick(spool: SpoolHandle, monitor: Monitor, stop: CancellationToken) -> Result<()> {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        spool.tick().await?;
        monitor.tick().await?;
    }
    Ok(monitor.last_tick().await?)
}

/// Tells the problems of the node to the log and to systemd, until `stop`.
pub(super) async fn tell_problems(monitor: Monitor, stop: CancellationToken) {
    let mut line = systemd::StatusLine::default();
    let mut tick = interval(TELL_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        // Every request for a page gets the error as its answer.
        let Ok(status) = monitor.status(Currency::Recent).await else { continue };
        monitor.log_problems(&status);
        line.show(&status);
    }
}
