//! Tracks metrics by name and timestamp, and counts duplicates.
//!
//! One ledger records the metrics acknowledged by us-east and dmz-web, another the metrics that reached Graphite. A
//! metric that appears only in the first is missing. Timestamps are stored as ranges, so a series with a value every
//! second uses constant memory.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

/// A ledger. Cheap to clone. Clones share their content.
#[derive(Debug, Clone, Default)]
pub(crate) struct DemoMetricLedger(Arc<Mutex<DemoMetricLedgerState>>);

#[derive(Debug, Default)]
struct DemoMetricLedgerState {
    timestamps_by_name: HashMap<Box<[u8]>, TimestampSet>,
    counts: DemoMetricCounts,
}

/// The totals of a ledger.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DemoMetricCounts {
    /// Distinct metrics.
    pub(crate) metrics: u64,
    /// Duplicates of metrics already recorded.
    pub(crate) duplicates: u64,
    /// Lines that do not have the form `name value timestamp`.
    pub(crate) malformed: u64,
}

impl DemoMetricLedger {
    /// Records LF-terminated `lines`.
    pub(crate) fn record_lines(&self, lines: &[u8]) {
        let mut entries = self.0.lock();
        for line in lines.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()) {
            entries.record_line(line);
        }
    }

    pub(crate) fn counts(&self) -> DemoMetricCounts {
        self.0.lock().counts
    }

    /// The number of metrics in this ledger that `other` does not have.
    pub(crate) fn count_missing_in(&self, other: &Self) -> u64 {
        let entries = self.0.lock();
        let other = other.0.lock();
        let no_timestamps = TimestampSet::default();

        let mut missing_count = 0;
        for (name, timestamps) in &entries.timestamps_by_name {
            let other_timestamps = other.timestamps_by_name.get(name).unwrap_or(&no_timestamps);
            missing_count += timestamps.count_missing_in(other_timestamps);
        }
        missing_count
    }
}

impl DemoMetricLedgerState {
    fn record_line(&mut self, line: &[u8]) {
        let Some((name, timestamp)) = parse_name_and_timestamp(line) else {
            self.counts.malformed += 1;
            return;
        };

        // `entry` needs an owned name, so use it only for a new series.
        let is_new = match self.timestamps_by_name.get_mut(name) {
            Some(timestamps) => timestamps.insert(timestamp),
            None => self
                .timestamps_by_name
                .entry(name.into())
                .or_default()
                .insert(timestamp),
        };
        if is_new {
            self.counts.metrics += 1;
        } else {
            self.counts.duplicates += 1;
        }
    }
}

/// Returns name and timestamp of `name value timestamp`.
fn parse_name_and_timestamp(line: &[u8]) -> Option<(&[u8], i64)> {
    let mut fields = line.split(|&byte| byte == b' ');
    let name = fields.next()?;
    let _value = fields.next()?;
    let timestamp = fields.next()?;
    if fields.next().is_some() {
        return None;
    }

    let timestamp = std::str::from_utf8(timestamp).ok()?.parse().ok()?;
    Some((name, timestamp))
}

/// A set of timestamps in seconds, stored as sorted, non-adjacent ranges.
#[derive(Debug, Default, PartialEq, Eq)]
struct TimestampSet(Vec<TimestampRange>);

impl TimestampSet {
    /// Adds a timestamp. Returns `false` if it was already in the set.
    fn insert(&mut self, timestamp: i64) -> bool {
        let ranges = &mut self.0;
        let next = ranges.partition_point(|range| range.first <= timestamp);
        let previous_range = ranges[..next].last();
        if previous_range.is_some_and(|range| range.last >= timestamp) {
            return false;
        }

        let joins_previous = previous_range.is_some_and(|range| range.last + 1 == timestamp);
        let joins_next = ranges.get(next).is_some_and(|range| range.first == timestamp + 1);
        match (joins_previous, joins_next) {
            (true, true) => {
                ranges[next - 1].last = ranges[next].last;
                ranges.remove(next);
            }
            (true, false) => ranges[next - 1].last = timestamp,
            (false, true) => ranges[next].first = timestamp,
            (false, false) => ranges.insert(next, TimestampRange { first: timestamp, last: timestamp }),
        }
        true
    }

    fn count_missing_in(&self, other: &Self) -> u64 {
        self.0
            .iter()
            .map(|&range| range.len() - other.count_within(range))
            .sum()
    }

    /// How many timestamps of the set are within `bounds`.
    fn count_within(&self, bounds: TimestampRange) -> u64 {
        let start = self.0.partition_point(|range| range.last < bounds.first);
        self.0[start..]
            .iter()
            .take_while(|range| range.first <= bounds.last)
            .map(|range| range.intersection(bounds).len())
            .sum()
    }
}

/// A non-empty, inclusive range of timestamps in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TimestampRange {
    first: i64,
    last: i64,
}

impl TimestampRange {
    fn len(self) -> u64 {
        self.last.abs_diff(self.first) + 1
    }

    /// The two ranges must overlap.
    fn intersection(self, other: Self) -> Self {
        Self {
            first: self.first.max(other.first),
            last: self.last.min(other.last),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn counts(metrics: u64, duplicates: u64, malformed: u64) -> DemoMetricCounts {
        DemoMetricCounts { metrics, duplicates, malformed }
    }

    #[test]
    fn metrics_are_counted_by_name_and_second() {
        let ledger = DemoMetricLedger::default();
        ledger.record_lines(b"a 1 10\na 1 11\nb 1 10\na 2 10\n");
        assert_eq!(ledger.counts(), counts(3, 1, 0));
    }

    #[test]
    fn invalid_lines_are_counted_separately() {
        let ledger = DemoMetricLedger::default();
        ledger.record_lines(b"a 1\na 1 x\na 1 1 1\n\n\xff\na 1 99999999999999999999\na 1 1\n");
        assert_eq!(ledger.counts(), counts(1, 0, 5));
    }

    #[test]
    fn metrics_that_never_arrived_are_missing() {
        let sender = DemoMetricLedger::default();
        let receiver = DemoMetricLedger::default();
        sender.record_lines(b"a 1 10\na 1 11\na 1 12\nb 1 10\n");
        assert_eq!(sender.count_missing_in(&receiver), 4);

        receiver.record_lines(b"a 1 11\nstranger 1 1\n");
        assert_eq!(sender.count_missing_in(&receiver), 3);

        receiver.record_lines(b"b 1 10\na 1 12\na 1 10\n");
        assert_eq!(sender.count_missing_in(&receiver), 0);
    }

    #[test]
    fn consecutive_timestamps_form_one_range() {
        let mut seconds = TimestampSet::default();
        assert!(
            (0..1000)
                .filter(|second| second % 3 != 1)
                .all(|second| seconds.insert(second))
        );
        assert!(
            (0..1000)
                .filter(|second| second % 3 == 1)
                .all(|second| seconds.insert(second))
        );
        assert_eq!(seconds, TimestampSet(vec![TimestampRange { first: 0, last: 999 }]));
    }

    proptest! {
        #[test]
        fn ranges_agree_with_a_set(
            timestamps in prop::collection::vec(0..40_i64, 0..60),
            other_timestamps in prop::collection::vec(0..40_i64, 0..60),
        ) {
            let mut ranges = TimestampSet::default();
            let mut set = BTreeSet::new();
            for timestamp in timestamps {
                prop_assert_eq!(ranges.insert(timestamp), set.insert(timestamp));
            }
            prop_assert!(ranges.0.windows(2).all(|pair| pair[0].last + 1 < pair[1].first));

            let mut other_ranges = TimestampSet::default();
            let mut other_set = BTreeSet::new();
            for timestamp in other_timestamps {
                other_ranges.insert(timestamp);
                other_set.insert(timestamp);
            }
            prop_assert_eq!(ranges.count_missing_in(&other_ranges), set.difference(&other_set).count() as u64);
        }
    }
}
