//! Simulates the Graphite host: models its read rate and records the lines it has read.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::LINE_BYTES;
use super::scenario::Scenario;

/// Carbon reads at most this much from one connection at a time.
const READ_BYTES: usize = 64 * 1024;
/// A line stays in memory for this long before it is written to disk.
const WRITTEN_AFTER: Duration = Duration::from_secs(45);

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
    let name = "sim.site0.".len()..line.find(' ').unwrap();
    line.replace_range(name.clone(), &String::from_iter(name.map(|_| fastrand::lowercase())));
    line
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
        let written = self.cached.partition_point(|(read_at, _)| read_at.elapsed() >= WRITTEN_AFTER);
        self.cached.drain(..written);
    }

    /// Records whole `lines`.
    pub(super) fn note(&mut self, shard: usize, lines: &[u8]) {
        self.write_cache();
        let now = Instant::now();
        self.highest.resize(self.highest.len().max(shard + 1), 0);
        for line in lines.chunks(LINE_BYTES) {
            assert!(line.starts_with(b"sim.") && line.ends_with(b"\n"), "{}", line.escape_ascii());
            let digits =
                if line.starts_with(b"sim.site") { &line[LINE_BYTES - 8..][..7] } else { &line[4..11] };
            let number: usize = std::str::from_utf8(digits).unwrap().parse().unwrap();
            if number >= self.seen.len() {
                self.seen.resize(2 * number + 1, false);
            }
            self.read += 1;
            if !self.seen[number] || self.lost.remove(&number) {
                self.cached.push_back((now, number));
            }
            if !std::mem::replace(&mut self.seen[number], true) {
                self.distinct += 1;
                self.overtaken += usize::from(number < self.highest[shard]);
                self.highest[shard] = self.highest[shard].max(number);
            }
        }
        self.first_unread += self.seen[self.first_unread..].iter().take_while(|is_read| **is_read).count();
    }
}

/// A cache that accepts lines at any speed and writes them out at a fixed rate. When it is full, the host stops reading
/// for the scenario's `pause`. A short pause models a steady reader.
pub(super) struct Cache {
    /// `size` is in bytes, and `rate` in bytes per second.
    size: f64,
    rate: f64,
    resumes_at_room: f64,
    /// The free space, and when it was computed.
    room: (f64, Instant),
}

impl Cache {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let rate = f64::from(scenario.rate) * LINE_BYTES as f64;
        let resumes_at_room = rate * scenario.pause.as_secs_f64();
        let size = resumes_at_room + f64::from(scenario.cache) * LINE_BYTES as f64;
        Self { size, rate, resumes_at_room, room: (size, Instant::now()) }
    }

    /// Reads up to `bytes` from one connection. Returns the number of bytes read.
    pub(super) fn take(&mut self, bytes: usize, now: Instant) -> usize {
        let (room, at) = self.room;
        #[expect(clippy::cast_possible_truncation, reason = "the size of a read")]
        let taken = bytes.min(READ_BYTES).min(self.resumes_at_room as usize);
        self.room = (self.size.min(room + self.rate * (now - at).as_secs_f64()) - taken as f64, now);
        taken
    }

    pub(super) fn read_at(&self) -> Instant {
        self.room.1
    }

    /// Returns when reading resumes, if the last read filled the cache.
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        let (room, at) = self.room;
        let until = at + Duration::from_secs_f64((self.resumes_at_room - room).max(0.0) / self.rate);
        Some(until).filter(|&until| room <= 0.0 && until > now)
    }
}
