//! Records which points a receiver got, how often, and which of them it has confirmed.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use crate::points::Points;

/// The identity of a point: its name and its timestamp.
pub type Key = (String, i64);

/// Counts lines by identity. Shared by all connections of a receiver.
#[derive(Debug, Default)]
pub struct Ledger(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    seen: HashMap<Key, Entry>,
    lines: u64,
    confirmed: usize,
    bad: Vec<String>,
    partial: Vec<String>,
}

#[derive(Debug, Default)]
struct Entry {
    value: String,
    times: u64,
    altered: bool,
    confirmed: bool,
}

/// How a ledger differs from a set of points that were sent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Comparison {
    /// Numbers of the points that did not arrive.
    pub missing: Vec<usize>,
    /// The total number of duplicate copies.
    pub duplicates: u64,
    /// Indexes of the points that arrived with an incorrect value or with conflicting values.
    pub altered: Vec<usize>,
    /// The number of distinct points that arrived but are not in the set.
    pub strangers: usize,
}

impl Ledger {
    /// Records one line, without its LF. A line that is not `name value timestamp` is recorded as malformed, and
    /// returns `None`.
    pub fn enter(&self, line: &[u8]) -> Option<Key> {
        let mut records = self.records();
        records.lines += 1;

        let text = String::from_utf8_lossy(line);
        let Some((key, value)) = parse(&text) else {
            records.bad.push(text.into_owned());
            return None;
        };

        let entry = records.seen.entry(key.clone()).or_default();
        if entry.times > 0 && entry.value != value {
            entry.altered = true;
        }
        entry.times += 1;
        value.clone_into(&mut entry.value);
        Some(key)
    }

    /// Records the last line of a connection, if it had no LF.
    pub fn enter_partial(&self, partial_line: &[u8]) {
        self.records().partial.push(String::from_utf8_lossy(partial_line).into_owned());
    }

    /// Records that the receiver has confirmed these points.
    pub fn confirm(&self, keys: &[Key]) {
        let mut guard = self.records();
        let records = &mut *guard;
        for key in keys {
            if let Some(entry) = records.seen.get_mut(key)
                && !entry.confirmed
            {
                entry.confirmed = true;
                records.confirmed += 1;
            }
        }
    }

    /// Clears the recorded points. If an old point arrives again, a comparison with newer points counts it as
    /// unexpected.
    pub fn forget(&self) {
        let mut records = self.records();
        records.seen.clear();
        records.confirmed = 0;
    }

    /// The number of lines received, including malformed lines.
    pub fn lines(&self) -> u64 {
        self.records().lines
    }

    /// The number of distinct points received.
    pub fn distinct(&self) -> usize {
        self.records().seen.len()
    }

    /// The number of distinct points confirmed.
    pub fn confirmed_count(&self) -> usize {
        self.records().confirmed
    }

    /// The malformed lines.
    pub fn bad(&self) -> Vec<String> {
        self.records().bad.clone()
    }

    /// Incomplete lines at the end of connections.
    pub fn partial(&self) -> Vec<String> {
        self.records().partial.clone()
    }

    /// How often the point with this identity arrived.
    pub fn times(&self, name: &str, timestamp: i64) -> u64 {
        self.records().seen.get(&(name.to_owned(), timestamp)).map_or(0, |entry| entry.times)
    }

    /// Whether any point of this metric arrived. Looks at all points, so it is for small tests.
    pub fn has_metric(&self, name: &str) -> bool {
        self.records().seen.keys().any(|(metric, _)| metric == name)
    }

    /// Compares the received points with the sent range `numbers` of `points`. Takes the lock per point, because
    /// holding it longer would stall the receiver.
    pub fn compare(&self, points: &Points, numbers: Range<usize>) -> Comparison {
        let mut comparison = Comparison::default();
        let mut arrived_count = 0;
        for number in numbers {
            let point = points.point(number);
            let records = self.records();
            let Some(entry) = records.seen.get(&(point.name, point.timestamp)) else {
                comparison.missing.push(number);
                continue;
            };

            arrived_count += 1;
            comparison.duplicates += entry.times - 1;
            if entry.altered || entry.value != point.value {
                comparison.altered.push(number);
            }
        }

        comparison.strangers = self.distinct() - arrived_count;
        comparison
    }

    /// The `numbers` of `points` that are confirmed at this moment.
    pub fn confirmed(&self, points: &Points, numbers: Range<usize>) -> HashSet<usize> {
        let is_confirmed = |number: &usize| {
            let point = points.point(*number);
            self.records().seen.get(&(point.name, point.timestamp)).is_some_and(|entry| entry.confirmed)
        };
        numbers.filter(is_confirmed).collect()
    }

    fn records(&self) -> MutexGuard<'_, Records> {
        self.0.lock().expect("no code panics while it holds the lock")
    }
}

fn parse(line: &str) -> Option<(Key, &str)> {
    let mut fields = line.split_ascii_whitespace();
    let name = fields.next()?;
    let value = fields.next()?;
    let timestamp = fields.next()?.parse().ok()?;

    let has_extra_field = fields.next().is_some();
    if has_extra_field || value.parse::<f64>().is_err() {
        return None;
    }
    Some(((name.to_owned(), timestamp), value))
}

/// Splits a connection's bytes into lines and records them in a ledger.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    rest: Vec<u8>,
    keys: Vec<Key>,
    confirmed: bool,
}

impl Reader {
    /// Records the lines that `bytes` completes, and keeps the incomplete last line.
    pub(crate) fn take(&mut self, bytes: &[u8], ledger: &Ledger) {
        self.rest.extend_from_slice(bytes);
        let Some(last_newline) = self.rest.iter().rposition(|byte| *byte == b'\n') else {
            return;
        };

        let partial_line = self.rest.split_off(last_newline + 1);
        let lines = std::mem::replace(&mut self.rest, partial_line);
        let lines = lines.strip_suffix(b"\n").unwrap_or(&lines);
        for line in lines.split(|byte| *byte == b'\n') {
            if let Some(key) = ledger.enter(line) {
                self.keys.push(key);
            }
        }
    }

    /// Records that the receiver has confirmed everything on this connection. Returns the number of lines.
    pub(crate) fn confirm(&mut self, ledger: &Ledger) -> u64 {
        ledger.confirm(&self.keys);
        self.confirmed = true;
        self.keys.len() as u64
    }

    /// Lines that the receiver has not confirmed.
    pub(crate) fn unconfirmed_lines(&self) -> u64 {
        if self.confirmed { 0 } else { self.keys.len() as u64 }
    }

    pub(crate) fn end(&self, ledger: &Ledger) {
        if !self.rest.is_empty() {
            ledger.enter_partial(&self.rest);
        }
    }
}
