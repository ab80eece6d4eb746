//! Reads process and thread resource usage from Linux's `/proc`.

use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

/// `USER_HZ`, the unit of CPU time in `/proc`. Linux shows 100 on every architecture.
const TICKS_PER_SECOND: f64 = 100.0;

/// A process is idle if it uses no more than `MAX_IDLE_CPU_SECONDS` in this time.
const IDLE_WINDOW: Duration = Duration::from_millis(150);
const MAX_IDLE_CPU_SECONDS: f64 = 0.011;
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The user and system time of process `id`, including threads that have exited.
pub(crate) fn cpu_seconds(id: u32) -> Result<f64> {
    read_cpu_seconds(&format!("/proc/{id}/stat"))
}

/// As [`cpu_seconds`], but waits until the process is idle, so that postponed work counts too.
pub(crate) fn cpu_seconds_when_idle(id: u32) -> Result<f64> {
    let deadline = Instant::now() + IDLE_WAIT_TIMEOUT;
    let mut previous_cpu = cpu_seconds(id)?;

    loop {
        thread::sleep(IDLE_WINDOW);
        let current_cpu = cpu_seconds(id)?;
        if current_cpu - previous_cpu <= MAX_IDLE_CPU_SECONDS || Instant::now() >= deadline {
            return Ok(current_cpu);
        }
        previous_cpu = current_cpu;
    }
}

/// As [`cpu_seconds`], but exact to the nanosecond, and only for threads that still run.
pub(crate) fn precise_cpu_seconds(id: u32) -> Result<f64> {
    let folder = format!("/proc/{id}/task");
    let mut nanoseconds = 0.0;
    for task in fs::read_dir(&folder).context(folder)? {
        let path = task?.path().join("schedstat");
        // The thread may have exited since the directory was listed.
        let Ok(text) = fs::read_to_string(&path) else { continue };
        let first = text.split_whitespace().next().context("an empty schedstat")?;
        nanoseconds += first.parse::<f64>()?;
    }
    Ok(nanoseconds / 1e9)
}

/// User and system time of this thread.
pub(crate) fn cpu_seconds_of_this_thread() -> Result<f64> {
    read_cpu_seconds("/proc/thread-self/stat")
}

/// `utime` and `stime` are fields 14 and 15 (proc(5)). Field 2 is the name, which may contain spaces.
fn read_cpu_seconds(path: &str) -> Result<f64> {
    let stat = fs::read_to_string(path).with_context(|| path.to_owned())?;
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks = after_name.split_whitespace().skip(11).take(2).map(str::parse::<f64>);
    let ticks: f64 = ticks.sum::<Result<f64, _>>().with_context(|| path.to_owned())?;
    Ok(ticks / TICKS_PER_SECOND)
}

/// The peak resident memory of process `id` since [`reset_peak_rss`], or since its start.
pub(crate) fn peak_rss_mib(id: u32) -> Result<f64> {
    read_proc_status_mib(id, "VmHWM:")
}

/// The resident memory of process `id`.
pub(crate) fn rss_mib(id: u32) -> Result<f64> {
    read_proc_status_mib(id, "VmRSS:")
}

/// The anonymous resident memory of process `id`, which excludes the mapped executable.
pub(crate) fn anonymous_rss_mib(id: u32) -> Result<f64> {
    read_proc_status_mib(id, "RssAnon:")
}

/// Resets the peak of the resident memory.
pub(crate) fn reset_peak_rss(id: u32) -> Result<()> {
    let path = format!("/proc/{id}/clear_refs");
    fs::write(&path, "5").context(path)
}

fn read_proc_status_mib(id: u32, key: &str) -> Result<f64> {
    let path = format!("/proc/{id}/status");
    let status = fs::read_to_string(&path).with_context(|| path.clone())?;

    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
    let kib = kib.with_context(|| format!("no {key} in {path}"))?;
    Ok(kib.trim().parse::<f64>()? / 1024.0)
}
