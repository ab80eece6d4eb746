//! Waits for a rival with a timeout. A timeout returns an error instead of panicking, because it is not a harness bug.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::tree;

const BETWEEN_PROBES: Duration = Duration::from_millis(5);
/// A rival is idle if it uses less CPU time than this in a window.
const QUIET_CPU_SECONDS: f64 = 0.025;
const WINDOW: Duration = Duration::from_millis(400);
/// A rival must stay idle for this many consecutive windows.
const MIN_IDLE_WINDOWS: usize = 2;
const SETTLE_LIMIT: Duration = Duration::from_secs(20);

/// Calls `probe` until it returns `Some`, or fails after `limit`.
pub(crate) fn wait_for<T>(
    limit: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        match probe()? {
            Some(value) => return Ok(value),
            None if start.elapsed() > limit => bail!("waited {limit:?} in vain for {what}"),
            None => thread::sleep(BETWEEN_PROBES),
        }
    }
}

/// Waits until the processes are idle, or at most `SETTLE_LIMIT`. Returns the CPU seconds that they have used
/// by then.
pub(crate) fn settle(process_ids: &[u32]) -> Result<f64> {
    let start = Instant::now();
    let mut cpu_seconds = tree::cpu_seconds(process_ids)?;
    let mut idle_windows = 0;

    while idle_windows < MIN_IDLE_WINDOWS && start.elapsed() < SETTLE_LIMIT {
        let cpu_before = cpu_seconds;
        thread::sleep(WINDOW);
        cpu_seconds = tree::cpu_seconds(process_ids)?;

        if cpu_seconds - cpu_before < QUIET_CPU_SECONDS {
            idle_windows += 1;
        } else {
            idle_windows = 0;
        }
    }
    Ok(cpu_seconds)
}
