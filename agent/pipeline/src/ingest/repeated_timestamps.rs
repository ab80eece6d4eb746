//! Finds the values that overwrite each other because they have waited without a timestamp. Pure.
//!
//! Such lines get the time at which they are read, unless their arrival time is known. After a wait, many readings of a
//! series are read within the same second.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use line::ValidatedLines;

/// This many values of a series per second may be a mere duplicate.
const MAX_ORDINARY_VALUES: u64 = 2;
const MAX_TRACKED_SERIES: usize = 10_000;

#[derive(Debug, Default)]
pub(crate) struct RepeatedTimestampDetector {
    timestamp: i64,
    /// The number of values at `timestamp`, by the hash of the name.
    value_counts: HashMap<u64, u64>,
    hasher: RandomState,
}

impl RepeatedTimestampDetector {
    /// Returns the number of values that the `lines` overwrite at their default timestamp.
    pub(crate) fn count_overwritten(&mut self, lines: &ValidatedLines) -> u64 {
        let Some(timestamp) = lines.default_timestamp else {
            return 0;
        };
        if timestamp != self.timestamp {
            self.timestamp = timestamp;
            self.value_counts.clear();
        }

        let suffix = format!(" {timestamp}\n");
        let mut overwritten = 0;
        for (name, _) in lines
            .lines_split_at_name()
            .filter(|(_, rest)| rest.ends_with(suffix.as_bytes()))
        {
            let hash = self.hasher.hash_one(name);
            if self.value_counts.len() >= MAX_TRACKED_SERIES && !self.value_counts.contains_key(&hash) {
                continue;
            }

            let count = self.value_counts.entry(hash).or_default();
            *count += 1;
            if *count == MAX_ORDINARY_VALUES + 1 {
                overwritten += MAX_ORDINARY_VALUES;
            } else if *count > MAX_ORDINARY_VALUES {
                overwritten += 1;
            }
        }
        overwritten
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_share_a_default_timestamp_are_counted() {
        let mut detector = RepeatedTimestampDetector::default();
        let mut count = |text: &str, now_seconds| {
            let mut lines = ValidatedLines::default();
            line::validate_lines(text.as_bytes(), now_seconds, &mut lines);
            detector.count_overwritten(&lines)
        };

        assert_eq!(count("a 1 -1\nb 1\na 2\na 3 1700000000\n", 1_800_000_000), 0);
        assert_eq!(count("a 3\na 4\n", 1_800_000_000), 3);
        assert_eq!(count("a 5\n", 1_800_000_001), 0);
        assert_eq!(count(&"a 6 1800000001\n".repeat(5), 1_800_000_001), 0);
    }
}
