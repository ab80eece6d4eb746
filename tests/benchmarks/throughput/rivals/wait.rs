//! Waits for a rival with a timeout. A timeout returns an error instead of panicking, because it is not a harness bug.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

use super::process_tree;

const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// A rival is idle if it uses less CPU time than this in a window.
const MAX_IDLE_CPU_SECONDS: f64 = 0.025;
const IDLE_WINDOW: Duration = Duration::from_millis(400);
/// A rival must stay idle for this many consecutive windows.
const MIN_IDLE_WINDOWS: usize = 2;
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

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
            None => thread::sleep(PROBE_INTERVAL),
        }
    }
}

/// Waits until the processes are idle, or at most `IDLE_WAIT_TIMEOUT`. Returns the CPU seconds that they have used
/// by then.
pub(crate) fn wait_for_idle(process_ids: &[u32]) -> Result<f64> {
    let start = Instant::now();
    let mut cpu_seconds = process_tree::cpu_seconds(process_ids)?;
    let mut idle_windows = 0;

    while idle_windows < MIN_IDLE_WINDOWS && start.elapsed() < IDLE_WAIT_TIMEOUT {
        let cpu_before = cpu_seconds;
        thread::sleep(IDLE_WINDOW);
        cpu_seconds = process_tree::cpu_seconds(process_ids)?;

        if cpu_seconds - cpu_before < MAX_IDLE_CPU_SECONDS {
            idle_windows += 1;
        } else {
            idle_windows = 0;
        }
    }
    Ok(cpu_seconds)
}
