//! Detects a node's own downtime, from the modification time of a file that it touches while it runs.
//!
//! The file is empty and never synced, so it needs no free space and delays no commit. After a power failure its time
//! may be too early, which only lengthens the recorded downtime.

use std::path::{Path, PathBuf};
use std::time::Duration;

use delivery::WatermarkTracker;
use files::state_file;
use forwarder::{Clock, RoundedDuration, TimeRange, WallTime};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const HEARTBEAT_FILE: &str = "heartbeat";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A shorter interruption is an ordinary restart.
const MIN_DOWNTIME: Duration = Duration::from_secs(30);

/// Records the time since the node last ran in the spool directory `dir`, and returns when that was. Call this before the
/// first watermark is sent.
pub(crate) async fn record_downtime_before_start(
    dir: &Path,
    tracker: &WatermarkTracker,
    now: WallTime,
) -> Option<WallTime> {
    let last_heartbeat = state_file::read_time(&dir.join(HEARTBEAT_FILE)).await?;
    record_if_downtime(TimeRange { first: last_heartbeat, last: now }, tracker);
    Some(last_heartbeat)
}

/// Touches the file in `dir` until `stop`, and records the periods in which the process was suspended.
pub(crate) async fn run(dir: PathBuf, tracker: WatermarkTracker, clock: Clock, stop: CancellationToken) {
    let file = dir.join(HEARTBEAT_FILE);
    state_file::write_time(&file, clock.now()).await;

    while !stop.is_cancelled() {
        let slept_at = clock.steady();
        stop.run_until_cancelled(sleep(HEARTBEAT_INTERVAL)).await;

        let now = clock.read();
        record_if_downtime(TimeRange { first: now.to_wall(slept_at), last: now.wall }, &tracker);
        state_file::write_time(&file, now.wall).await;
    }
}

fn record_if_downtime(period: TimeRange, tracker: &WatermarkTracker) {
    let duration = period.last.since(period.first);
    if duration >= MIN_DOWNTIME {
        tracing::info!(
            "the node was not running for {}, and accepted no metrics in that time",
            RoundedDuration(duration)
        );
        tracker.record_own_downtime(period);
    }
}
