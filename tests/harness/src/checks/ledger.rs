//! Records which points a receiver got, how often, and which of them it has confirmed.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use crate::points::TestPoints;

/// The identity of a point: its name and its timestamp.
pub type PointKey = (String, i64);

/// Counts lines by identity. Shared by all connections of a receiver.
#[derive(Debug, Default)]
pub struct PointLedger(Mutex<PointRecords>);

#[derive(Debug, Default)]
struct PointRecords {
    points: HashMap<PointKey, PointRecord>,
    line_count: u64,
    confirmed_count: usize,
    malformed_lines: Vec<String>,
    partial_lines: Vec<String>,
}

#[derive(Debug, Default)]
struct PointRecord {
    value: String,
    arrival_count: u64,
    has_conflicting_values: bool,
    is_confirmed: bool,
}

/// How a ledger differs from a set of points that were sent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LedgerComparison {
    /// Numbers of the points that did not arrive.
    pub missing: Vec<usize>,
    /// The total number of duplicate copies.
    pub duplicates: u64,
    /// Indexes of the points that arrived with an incorrect value or with conflicting values.
    pub altered: Vec<usize>,
    /// The number of distinct points that arrived but are not in the set.
    pub unexpected: usize,
}

impl PointLedger {
    /// Records one line, without its LF. A line that is not `name value timestamp` is recorded as malformed, and
    /// returns `None`.
    pub fn record_line(&self, line: &[u8]) -> Option<PointKey> {
        let mut records = self.lock_records();
        records.line_count += 1;

        let text = String::from_utf8_lossy(line);
        let Some((key, value)) = parse_line(&text) else {
            records.malformed_lines.push(text.into_owned());
            return None;
        };

        let entry = records.points.entry(key.clone()).or_default();
        if entry.arrival_count > 0 && entry.value != value {
            entry.has_conflicting_values = true;
        }
        entry.arrival_count += 1;
        value.clone_into(&mut entry.value);
        Some(key)
    }

    /// Records the last line of a connection, if it had no LF.
    pub fn record_partial_line(&self, partial_line: &[u8]) {
        self.lock_records()
            .partial_lines
            .push(String::from_utf8_lossy(partial_line).into_owned());
    }

    /// Records that the receiver has confirmed these points.
    pub fn confirm(&self, keys: &[PointKey]) {
        let mut guard = self.lock_records();
        let records = &mut *guard;
        for key in keys {
            if let Some(entry) = records.points.get_mut(key)
                && !entry.is_confirmed
            {
                entry.is_confirmed = true;
                records.confirmed_count += 1;
            }
        }
    }

    /// Clears the recorded points. If an old point arrives again, a comparison with newer points counts it as
    /// unexpected.
    pub fn clear_points(&self) {
        let mut records = self.lock_records();
        records.points.clear();
        records.confirmed_count = 0;
    }

    /// The number of lines received, including malformed lines.
    pub fn line_count(&self) -> u64 {
        self.lock_records().line_count
    }

    /// The number of distinct points received.
    pub fn distinct_count(&self) -> usize {
        self.lock_records().points.len()
    }

    /// The number of distinct points confirmed.
    pub fn confirmed_count(&self) -> usize {
        self.lock_records().confirmed_count
    }

    /// The malformed lines.
    pub fn malformed_lines(&self) -> Vec<String> {
        self.lock_records().malformed_lines.clone()
    }

    /// Incomplete lines at the end of connections.
    pub fn partial_lines(&self) -> Vec<String> {
        self.lock_records().partial_lines.clone()
    }

    /// How often the point with this identity arrived.
    pub fn arrival_count(&self, name: &str, timestamp: i64) -> u64 {
        self.lock_records()
            .points
            .get(&(name.to_owned(), timestamp))
            .map_or(0, |entry| entry.arrival_count)
    }

    /// Whether any point of this metric arrived. Looks at all points, so it is for small tests.
    pub fn has_metric(&self, name: &str) -> bool {
        self.lock_records().points.keys().any(|(metric, _)| metric == name)
    }

    /// Compares the received points with the sent range `numbers` of `points`. Takes the lock per point, because
    /// holding it longer would stall the receiver.
    pub fn compare(&self, points: &TestPoints, numbers: Range<usize>) -> LedgerComparison {
        let mut comparison = LedgerComparison::default();
        let mut arrived_count = 0;
        for number in numbers {
            let point = points.point(number);
            let records = self.lock_records();
            let Some(entry) = records.points.get(&(point.name, point.timestamp)) else {
                comparison.missing.push(number);
                continue;
            };

            arrived_count += 1;
            comparison.duplicates += entry.arrival_count - 1;
            if entry.has_conflicting_values || entry.value != point.value {
                comparison.altered.push(number);
            }
        }

        comparison.unexpected = self.distinct_count() - arrived_count;
        comparison
    }

    /// The `numbers` of `points` that are confirmed at this moment.
    pub fn confirmed_points(&self, points: &TestPoints, numbers: Range<usize>) -> HashSet<usize> {
        let is_confirmed = |number: &usize| {
            let point = points.point(*number);
            self.lock_records()
                .points
                .get(&(point.name, point.timestamp))
                .is_some_and(|entry| entry.is_confirmed)
        };
        numbers.filter(is_confirmed).collect()
    }

    fn lock_records(&self) -> MutexGuard<'_, PointRecords> {
        self.0.lock().expect("no code panics while it holds the lock")
    }
}

fn parse_line(line: &str) -> Option<(PointKey, &str)> {
    let mut fields = line.split_ascii_whitespace();
    let name = fields.next()?;
    let value = fields.next()?;
    // Samples from remote write have milliseconds.
    let timestamp = fields.next()?.trim_end_matches(".000").parse().ok()?;

    let has_extra_field = fields.next().is_some();
    if has_extra_field || value.parse::<f64>().is_err() {
        return None;
    }
    Some(((name.to_owned(), timestamp), value))
}

/// Splits a connection's bytes into lines and records them in a ledger.
#[derive(Debug, Default)]
pub(crate) struct LineRecorder {
    partial_line: Vec<u8>,
    keys: Vec<PointKey>,
    is_confirmed: bool,
}

impl LineRecorder {
    /// Records the lines that `bytes` completes, and keeps the incomplete last line.
    pub(crate) fn record_bytes(&mut self, bytes: &[u8], ledger: &PointLedger) {
        self.partial_line.extend_from_slice(bytes);
        let Some(last_newline) = self.partial_line.iter().rposition(|byte| *byte == b'\n') else {
            return;
        };

        let partial_line = self.partial_line.split_off(last_newline + 1);
        let lines = std::mem::replace(&mut self.partial_line, partial_line);
        let lines = lines.strip_suffix(b"\n").unwrap_or(&lines);
        for line in lines.split(|byte| *byte == b'\n') {
            if let Some(key) = ledger.record_line(line) {
                self.keys.push(key);
            }
        }
    }

    /// Records that the receiver has confirmed everything on this connection. Returns the number of lines.
    pub(crate) fn confirm(&mut self, ledger: &PointLedger) -> u64 {
        ledger.confirm(&self.keys);
        self.is_confirmed = true;
        self.keys.len() as u64
    }

    /// Lines that the receiver has not confirmed.
    pub(crate) fn unconfirmed_lines(&self) -> u64 {
        if self.is_confirmed { 0 } else { self.keys.len() as u64 }
    }

    pub(crate) fn on_close(&self, ledger: &PointLedger) {
        if !self.partial_line.is_empty() {
            ledger.record_partial_line(&self.partial_line);
        }
    }
}
