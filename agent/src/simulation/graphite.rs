//! Simulates the Graphite host: models its read rate and records the lines it has read.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use super::LINE_BYTES;
use super::scenario::Scenario;

/// Carbon reads at most this much from one connection at a time.
const READ_BYTES: usize = 64 * 1024;
/// A line stays in memory for this long before it is written to disk.
const WRITTEN_AFTER: Duration = Duration::from_secs(45);
/// Where [`line`] puts the line number: in the name.
const NUMBER_IN_NAME: Range<usize> = 4..11;
/// Where [`sample`] puts the line number: at the end of the timestamp.
const NUMBER_IN_TIMESTAMP: Range<usize> = LINE_BYTES - 8..LINE_BYTES - 1;

/// A line with this number.
pub(super) fn line(number: usize) -> String {
    format!("sim.{number:07}.some.hosts.with.a.name.of.usual.length 1 1700000000\n")
}

/// A sample of one of a site's hundred series. Its timestamp contains the line number.
pub(super) fn sample(site: usize, number: usize) -> String {
    format!(
        "sim.site{site}.host{:02}.with.a.name.of.the.usual.length {:03} 169{number:07}\n",
        number % 100,
        number % 97
    )
}

/// Like [`sample`], with a random name, so that a few thousand lines fill a small spool.
pub(super) fn incompressible_sample(site: usize, number: usize) -> String {
    let mut line = sample(site, number);
    let name_range = "sim.site0.".len()..line.find(' ').unwrap();
    let random_name: String = name_range.clone().map(|_| fastrand::lowercase()).collect();
    line.replace_range(name_range, &random_name);
    line
}

fn parse_line_number(line: &[u8]) -> usize {
    assert!(line.starts_with(b"sim.") && line.ends_with(b"\n"), "{}", line.escape_ascii());

    let digits = if line.starts_with(b"sim.site") { NUMBER_IN_TIMESTAMP } else { NUMBER_IN_NAME };
    std::str::from_utf8(&line[digits]).unwrap().parse().unwrap()
}

/// The record of all lines that were read.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) read: usize,
    pub(super) distinct: usize,
    /// Lines that were first read after a later line on the same shard.
    pub(super) overtaken: usize,
    /// The number of the first line that was not read.
    pub(super) first_unread: usize,
    seen: Vec<bool>,
    /// The lines that are only in memory, with the time at which they were read.
    cached: VecDeque<(Instant, usize)>,
    /// The lines that were lost with the cache, and not read again since.
    pub(super) lost: BTreeSet<usize>,
    /// The highest line number read, per shard.
    highest: Vec<usize>,
}

impl Ledger {
    pub(super) fn duplicates(&self) -> usize {
        self.read - self.distinct
    }

    /// The lines that were read beyond 1.05 copies of each.
    pub(super) fn beyond_allowance(&self) -> usize {
        self.read.saturating_sub(self.distinct * 105 / 100)
    }

    pub(super) fn has(&self, number: usize) -> bool {
        self.seen.get(number) == Some(&true)
    }

    /// Loses the lines that have not been written yet, because the process has exited.
    pub(super) fn lose_cache(&mut self) {
        self.write_cache();
        self.lost.extend(self.cached.drain(..).map(|(_, number)| number));
    }

    fn write_cache(&mut self) {
        let written_lines = self.cached.partition_point(|(read_at, _)| read_at.elapsed() >= WRITTEN_AFTER);
        self.cached.drain(..written_lines);
    }

    /// Records whole `lines`.
    pub(super) fn note(&mut self, shard: usize, lines: &[u8]) {
        self.write_cache();
        if shard >= self.highest.len() {
            self.highest.resize(shard + 1, 0);
        }

        let now = Instant::now();
        for line in lines.chunks(LINE_BYTES) {
            self.record_line(shard, parse_line_number(line), now);
        }

        while self.has(self.first_unread) {
            self.first_unread += 1;
        }
    }

    fn record_line(&mut self, shard: usize, number: usize, now: Instant) {
        self.read += 1;
        if self.has(number) {
            let was_lost = self.lost.remove(&number);
            if was_lost {
                self.cached.push_back((now, number));
            }
            return;
        }

        if number >= self.seen.len() {
            self.seen.resize(2 * number + 1, false);
        }
        self.seen[number] = true;
        self.distinct += 1;
        self.cached.push_back((now, number));

        if number < self.highest[shard] {
            self.overtaken += 1;
        } else {
            self.highest[shard] = number;
        }
    }
}

/// A cache that accepts lines at any speed and writes them out at a fixed rate. When it is full, the host stops reading
/// for the scenario's `pause`. A short pause models a steady reader.
pub(super) struct Cache {
    size: f64,
    rate: f64,
    /// After a pause, reading resumes once this many bytes are free.
    resumes_at_room: f64,
    /// The free space after the last read. Negative if that read has overfilled the cache.
    free_bytes: f64,
    last_read_at: Instant,
}

impl Cache {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let bytes_per_second = f64::from(scenario.rate) * LINE_BYTES as f64;
        let resume_threshold = bytes_per_second * scenario.pause.as_secs_f64();
        let capacity_bytes = resume_threshold + f64::from(scenario.cache) * LINE_BYTES as f64;
        Self {
            size: capacity_bytes,
            rate: bytes_per_second,
            resumes_at_room: resume_threshold,
            free_bytes: capacity_bytes,
            last_read_at: Instant::now(),
        }
    }

    /// Reads up to `max_bytes` from one connection. Returns the number of bytes read.
    pub(super) fn take(&mut self, max_bytes: usize, now: Instant) -> usize {
        let written_bytes = self.rate * (now - self.last_read_at).as_secs_f64();
        self.free_bytes = self.size.min(self.free_bytes + written_bytes);

        #[expect(clippy::cast_possible_truncation, reason = "the size of a read")]
        let read_bytes = max_bytes.min(READ_BYTES).min(self.resumes_at_room as usize);
        self.free_bytes -= read_bytes as f64;
        self.last_read_at = now;
        read_bytes
    }

    pub(super) fn read_at(&self) -> Instant {
        self.last_read_at
    }

    /// Returns when reading resumes, if the last read filled the cache.
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        if self.free_bytes > 0.0 {
            return None;
        }

        let bytes_to_write = self.resumes_at_room - self.free_bytes;
        let resumes_at = self.last_read_at + Duration::from_secs_f64(bytes_to_write / self.rate);
        if resumes_at > now { Some(resumes_at) } else { None }
    }
}
