//! Process resource usage, under the standard Prometheus `process_*` names.

use std::fs;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounter, IntGauge};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// Reads `/proc` at scrape time.
#[derive(Debug)]
pub(super) struct ProcessUsageCollector {
    cpu_seconds: IntCounter,
    open_fds: IntGauge,
    max_fds: IntGauge,
    virtual_bytes: IntGauge,
    resident_bytes: IntGauge,
    start_time: IntGauge,
    threads: IntGauge,
}

impl ProcessUsageCollector {
    pub(super) fn new() -> Result<Self, prometheus::Error> {
        Ok(Self {
            cpu_seconds: IntCounter::new(
                "process_cpu_seconds_total",
                "Total user and system CPU time spent in seconds.",
            )?,
            open_fds: IntGauge::new("process_open_fds", "Number of open file descriptors.")?,
            max_fds: IntGauge::new("process_max_fds", "Maximum number of open file descriptors.")?,
            virtual_bytes: IntGauge::new("process_virtual_memory_bytes", "Virtual memory size in bytes.")?,
            resident_bytes: IntGauge::new("process_resident_memory_bytes", "Resident memory size in bytes.")?,
            start_time: IntGauge::new(
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            )?,
            threads: IntGauge::new("process_threads", "Number of OS threads in the process.")?,
        })
    }

    fn collectors(&self) -> [&dyn Collector; 7] {
        [
            &self.cpu_seconds,
            &self.open_fds,
            &self.max_fds,
            &self.virtual_bytes,
            &self.resident_bytes,
            &self.start_time,
            &self.threads,
        ]
    }

    /// Updates the metrics. A metric that cannot be read keeps its last value.
    fn refresh(&self) {
        if let Some(fd_count) = count_open_fds() {
            self.open_fds.set(saturating_i64(fd_count));
        }
        if let Some(fd_limit) = getrlimit(Resource::Nofile).current {
            self.max_fds.set(saturating_i64(fd_limit));
        }

        let Ok(text) = fs::read_to_string("/proc/self/stat") else {
            return;
        };
        let Some(stat) = ProcessStat::parse(&text) else { return };

        // A counter cannot be set, so add the difference.
        let ticks_per_second = rustix::param::clock_ticks_per_second();
        let cpu_seconds = stat.cpu_ticks / ticks_per_second;
        self.cpu_seconds
            .inc_by(cpu_seconds.saturating_sub(self.cpu_seconds.get()));

        self.virtual_bytes.set(saturating_i64(stat.virtual_bytes));
        self.resident_bytes
            .set(saturating_i64(stat.resident_pages * rustix::param::page_size() as u64));
        self.threads.set(saturating_i64(stat.threads));

        if self.start_time.get() == 0 {
            // `/proc/stat` contains the boot time, but systemd hides that file from units.
            let boot_time = clock_gettime(ClockId::Realtime).tv_sec - clock_gettime(ClockId::Boottime).tv_sec;
            self.start_time
                .set(boot_time + saturating_i64(stat.start_ticks / ticks_per_second));
        }
    }
}

impl Collector for ProcessUsageCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.collectors().into_iter().flat_map(Collector::desc).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.refresh();
        self.collectors().into_iter().flat_map(Collector::collect).collect()
    }
}

/// Linux 6.2 and later report the count as the directory size. Older kernels require listing the directory, which fails
/// if the process is out of file descriptors.
fn count_open_fds() -> Option<u64> {
    const DIRECTORY: &str = "/proc/self/fd";

    let directory_size = fs::metadata(DIRECTORY).ok()?.len();
    if directory_size > 0 {
        return Some(directory_size);
    }

    // One entry is the descriptor used for the listing itself.
    let entries = fs::read_dir(DIRECTORY).ok()?.count();
    Some(entries.saturating_sub(1) as u64)
}

fn saturating_i64(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// The exported fields of `/proc/self/stat`. See proc(5).
#[derive(Debug, PartialEq, Eq)]
struct ProcessStat {
    cpu_ticks: u64,
    threads: u64,
    /// Counted from boot.
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl ProcessStat {
    fn parse(text: &str) -> Option<Self> {
        // The name of the program may contain spaces and brackets. Field 3 follows it.
        let (_, after_name) = text.rsplit_once(')')?;
        let fields: Vec<&str> = after_name.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();

        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            threads: field(20)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_are_found_behind_a_name_with_brackets() {
        let text = "7 (a) (b c) S 1 7 7 0 -1 4194560 1 2 3 4 150 50 0 0 20 0 9 0 4242 8192000 300 18446744073709551615";
        let expected = ProcessStat {
            cpu_ticks: 200,
            threads: 9,
            start_ticks: 4242,
            virtual_bytes: 8_192_000,
            resident_pages: 300,
        };

        assert_eq!(ProcessStat::parse(text), Some(expected));
        assert_eq!(ProcessStat::parse("7 (a) S 1"), None);
    }

    #[test]
    fn a_process_sees_its_own_use() {
        let usage = ProcessUsageCollector::new().unwrap();
        assert_eq!(usage.collect().len(), 7);

        let gauges =
            [&usage.open_fds, &usage.max_fds, &usage.virtual_bytes, &usage.resident_bytes, &usage.threads];
        assert!(gauges.iter().all(|gauge| gauge.get() > 0), "{usage:?}");
        assert!(usage.max_fds.get() >= usage.open_fds.get(), "{usage:?}");
        assert!(usage.start_time.get() > 0, "{usage:?}");
    }
}
