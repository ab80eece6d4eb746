//! Simulates the Graphite host: models its read rate and records the lines it has read.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::LINE_BYTES;
use super::bounded_cache::BoundedCache;
use super::scenario::Scenario;

/// Carbon reads at most this much from one connection at a time.
const MAX_READ_BYTES: usize = 64 * 1024;
/// A line stays in memory for this long before it is written to disk.
const DISK_WRITE_DELAY: Duration = Duration::from_secs(45);
/// Where [`numbered_line`] puts the line number: in the name.
const NUMBER_IN_NAME: Range<usize> = 4..11;
/// Where [`site_sample`] puts the line number: at the end of the timestamp.
const NUMBER_IN_TIMESTAMP: Range<usize> = LINE_BYTES - 8..LINE_BYTES - 1;
/// The name prefix of the results of aggregates.
pub(super) const RESULT_PREFIX: &str = "sums.with.a.name.of.the.usual.length.sites.";

const TOTAL_PREFIX: &str = "total.with.a.name.of.the.usual.length.no_";

/// A new `value` for a total whose timestamp never changes.
pub(super) fn daily_total(value: usize) -> String {
    total_line(0, value, 1_600_000_000)
}

/// A line of one of a thousand series whose values are recorded.
pub(super) fn total_line(series: usize, value: usize, timestamp: i64) -> String {
    format!("{TOTAL_PREFIX}{series:03} {value:07} {timestamp}\n")
}

/// A line with this number.
pub(super) fn numbered_line(number: usize) -> String {
    format!("sim.{number:07}.some.hosts.with.a.name.of.usual.length 1 1700000000\n")
}

/// A sample of one of a site's hundred series. Its timestamp contains the line number, and so passes an hour every few
/// seconds. The value of a series is constant, which spares it a correction for each of those hours.
pub(super) fn site_sample(site: usize, number: usize) -> String {
    format!(
        "sim.site{site}.host{:02}.with.a.name.of.the.usual.length {:03} 169{number:07}\n",
        number % 100,
        number % 100 % 97
    )
}

/// Like [`site_sample`], with a random name, so that a few thousand lines fill a small spool.
pub(super) fn incompressible_sample(site: usize, number: usize) -> String {
    let mut line = site_sample(site, number);
    let name_range = "sim.site0.".len()..line.find(' ').unwrap();
    let random_name: String = name_range.clone().map(|_| fastrand::lowercase()).collect();
    line.replace_range(name_range, &random_name);
    line
}

fn parse_line_number(line: &[u8]) -> usize {
    assert!(line.starts_with(b"sim.") && line.ends_with(b"\n"), "{}", line.escape_ascii());

    let digits = if line.starts_with(b"sim.site") {
        NUMBER_IN_TIMESTAMP
    } else {
        NUMBER_IN_NAME
    };
    std::str::from_utf8(&line[digits]).unwrap().parse().unwrap()
}

/// The record of all lines that were read.
#[derive(Debug, Default)]
pub(super) struct GraphiteReadLedger {
    pub(super) lines_read: usize,
    pub(super) distinct_lines: usize,
    /// Lines that were first read after a later line on the same shard.
    pub(super) out_of_order_lines: usize,
    /// The number of the first line that was not read.
    pub(super) first_unread: usize,
    is_read: Vec<bool>,
    /// The lines that are only in memory, with the time at which they were read.
    cached_lines: VecDeque<(Instant, usize)>,
    /// The lines that were lost with the cache, and not read again since.
    pub(super) lost_lines: BTreeSet<usize>,
    /// The highest line number read, per shard.
    highest_by_shard: Vec<usize>,
    /// The distinct lines that start with [`RESULT_PREFIX`]. The other fields do not count them.
    pub(super) results: BTreeSet<String>,
    /// Each [`total_line`] that is not lost, with the time at which it was read. The other fields do not count them.
    totals: Vec<(Instant, String)>,
    /// If set, the lines that it drops count as lost.
    pub(super) bounded_cache: Option<BoundedCache>,
}

impl GraphiteReadLedger {
    pub(super) fn duplicates(&self) -> usize {
        self.lines_read - self.distinct_lines
    }

    /// The lines that were read beyond 1.05 copies of each.
    pub(super) fn excess_duplicates(&self) -> usize {
        self.lines_read.saturating_sub(self.distinct_lines * 105 / 100)
    }

    pub(super) fn last_total(&self) -> Option<String> {
        self.totals.last().map(|(_, line)| line.clone())
    }

    pub(super) fn total_lines(&self) -> Vec<String> {
        self.totals.iter().map(|(_, line)| line.clone()).collect()
    }

    pub(super) fn contains_line(&self, number: usize) -> bool {
        self.is_read.get(number) == Some(&true)
    }

    /// Loses the lines that have not been written yet, because the process has exited.
    pub(super) fn lose_cache(&mut self) {
        if let Some(cache) = &mut self.bounded_cache {
            cache.clear();
        }
        self.totals
            .retain(|(read_at, _)| read_at.elapsed() >= DISK_WRITE_DELAY);
        self.flush_old_lines();
        self.lost_lines
            .extend(self.cached_lines.drain(..).map(|(_, number)| number));
    }

    fn flush_old_lines(&mut self) {
        let written_lines = self
            .cached_lines
            .partition_point(|(read_at, _)| read_at.elapsed() >= DISK_WRITE_DELAY);
        self.cached_lines.drain(..written_lines);
    }

    /// Records whole `lines`.
    pub(super) fn record_lines(&mut self, shard: usize, lines: &[u8]) {
        self.flush_old_lines();
        if shard >= self.highest_by_shard.len() {
            self.highest_by_shard.resize(shard + 1, 0);
        }

        let now = Instant::now();
        for line in lines.chunks(LINE_BYTES) {
            if line.starts_with(RESULT_PREFIX.as_bytes()) {
                self.results.insert(String::from_utf8_lossy(line).into_owned());
            } else if line.starts_with(TOTAL_PREFIX.as_bytes()) {
                self.totals.push((now, String::from_utf8_lossy(line).into_owned()));
            } else {
                self.record_line(shard, parse_line_number(line), now);
            }
        }

        while self.contains_line(self.first_unread) {
            self.first_unread += 1;
        }
    }

    fn record_line(&mut self, shard: usize, number: usize, now: Instant) {
        self.lines_read += 1;
        let is_cached = self
            .bounded_cache
            .as_mut()
            .is_none_or(|cache| cache.insert(number, now));
        if self.contains_line(number) {
            let was_lost = is_cached && self.lost_lines.remove(&number);
            if was_lost {
                self.cached_lines.push_back((now, number));
            }
            return;
        }

        if number >= self.is_read.len() {
            self.is_read.resize(2 * number + 1, false);
        }
        self.is_read[number] = true;
        self.distinct_lines += 1;
        if is_cached {
            self.cached_lines.push_back((now, number));
        } else {
            self.lost_lines.insert(number);
        }

        if number < self.highest_by_shard[shard] {
            self.out_of_order_lines += 1;
        } else {
            self.highest_by_shard[shard] = number;
        }
    }
}

/// A cache that accepts lines at any speed and writes them out at a fixed rate. When it is full, the host stops reading
/// for the scenario's `pause`. A short pause models a steady reader.
pub(super) struct SimulatedCarbonCache {
    capacity_bytes: f64,
    bytes_per_second: f64,
    /// After a pause, reading resumes once this many bytes are free.
    resume_threshold: f64,
    /// The free space after the last read. Negative if that read has overfilled the cache.
    free_bytes: f64,
    last_read_at: Instant,
}

impl SimulatedCarbonCache {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let bytes_per_second = f64::from(scenario.graphite_rate) * LINE_BYTES as f64;
        let resume_threshold = bytes_per_second * scenario.read_pause.as_secs_f64();
        let capacity_bytes = resume_threshold + f64::from(scenario.cache_lines) * LINE_BYTES as f64;
        Self {
            capacity_bytes,
            bytes_per_second,
            resume_threshold,
            free_bytes: capacity_bytes,
            last_read_at: Instant::now(),
        }
    }

    /// Reads up to `max_bytes` from one connection. Returns the number of bytes read.
    pub(super) fn accept_bytes(&mut self, max_bytes: usize, now: Instant) -> usize {
        let written_bytes = self.bytes_per_second * (now - self.last_read_at).as_secs_f64();
        self.free_bytes = self.capacity_bytes.min(self.free_bytes + written_bytes);

        #[expect(clippy::cast_possible_truncation, reason = "the size of a read")]
        let read_bytes = max_bytes.min(MAX_READ_BYTES).min(self.resume_threshold as usize);
        self.free_bytes -= read_bytes as f64;
        self.last_read_at = now;
        read_bytes
    }

    pub(super) fn last_read_at(&self) -> Instant {
        self.last_read_at
    }

    /// Returns when reading resumes, if the last read filled the cache.
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        if self.free_bytes > 0.0 {
            return None;
        }

        let bytes_to_write = self.resume_threshold - self.free_bytes;
        let resumes_at = self.last_read_at + Duration::from_secs_f64(bytes_to_write / self.bytes_per_second);
        if resumes_at > now { Some(resumes_at) } else { None }
    }
}
