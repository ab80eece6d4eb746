//! The records in a bucket's fragments, and how they merge into results. They are part of the spool format.
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the series key |
//! | variable | the series key: one byte each for the function and the timestamp position, the queue, LF, and the name |
//! | 1 | the number of floats: 1 for a point, or 6 for the summary of several points |
//! | 8 each | the floats |
//!
//! Numbers are little-endian. Records are always merged in commit order, so compaction does not change the rounding.

use std::collections::BTreeMap;
use std::io::Write as _;

use foldhash::HashMap;
use spool::Bucket;
use topology::model::{AggregateFunction, ResultTimestamp};

use super::summary::Summary;

/// The longest output name. The rest of a line is left for the value and the timestamp.
pub(super) const MAX_OUTPUT_NAME_BYTES: usize = line::MAX_LINE_BYTES - 40;
/// The key of the points that the memory limit has skipped. It has no name, and gets no result.
pub(super) const OVER_LIMIT_KEY: &[u8] = b"\0\0\n";
/// Values of other magnitudes are written with an exponent.
const PLAIN_MAGNITUDES: std::ops::Range<f64> = 1e-5..1e20;

/// Identifies an output series within a bucket.
#[derive(Debug, Clone, Copy)]
pub(super) struct SeriesKey<'a> {
    pub(super) function: AggregateFunction,
    pub(super) timestamp: ResultTimestamp,
    /// Empty for the default queue.
    pub(super) queue: &'a str,
    pub(super) name: &'a [u8],
}

/// The summary of each series in one bucket, by encoded key.
#[derive(Debug, Default)]
pub(crate) struct MergedBucket(HashMap<Box<[u8]>, Summary>);

impl<'a> SeriesKey<'a> {
    pub(super) fn encode(&self) -> Vec<u8> {
        [&[self.function as u8, self.timestamp as u8], self.queue.as_bytes(), b"\n", self.name].concat()
    }

    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let ([function, timestamp], names) = bytes.split_first_chunk()?;
        let queue_end = memchr::memchr(b'\n', names)?;
        Some(Self {
            function: AggregateFunction::from_repr(*function)?,
            timestamp: ResultTimestamp::from_repr(*timestamp)?,
            queue: str::from_utf8(&names[..queue_end]).ok()?,
            name: &names[queue_end + 1..],
        })
    }
}

impl MergedBucket {
    /// Merges the `records` of the next fragment. Returns false if they are malformed.
    pub(crate) fn merge_records(&mut self, mut records: &[u8]) -> bool {
        while !records.is_empty() {
            let Some((key, summary)) = read_record(&mut records) else {
                return false;
            };

            if let Some(earlier_summary) = self.0.get_mut(key) {
                earlier_summary.merge(&summary);
            } else if SeriesKey::decode(key).is_some() {
                self.0.insert(key.into(), summary);
            } else {
                return false;
            }
        }
        true
    }

    pub(super) fn series_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(|key| &**key).filter(|&key| key != OVER_LIMIT_KEY)
    }

    /// Whether the memory limit has skipped points in this bucket.
    pub(super) fn has_reached_limit(&self) -> bool {
        self.0.contains_key(OVER_LIMIT_KEY)
    }

    /// Returns one record per series.
    pub(crate) fn into_records(self) -> Vec<u8> {
        let mut records = Vec::new();
        for (key, summary) in self.sorted_series() {
            write_record(key, &summary.to_numbers(), &mut records);
        }
        records
    }

    /// Returns the result lines for each queue.
    pub(crate) fn into_results(self, bucket: Bucket) -> BTreeMap<String, Vec<u8>> {
        let mut results = BTreeMap::<String, Vec<u8>>::new();
        for (key, summary) in self.sorted_series() {
            if key != OVER_LIMIT_KEY
                && let Some(key) = SeriesKey::decode(key)
            {
                let lines = results.entry(key.queue.to_owned()).or_default();
                write_result(&key, summary.evaluate(key.function), bucket, lines);
            }
        }
        results
    }

    /// A stable order compresses better, both here and on the link.
    fn sorted_series(&self) -> Vec<(&[u8], &Summary)> {
        let mut series: Vec<_> = self.0.iter().map(|(key, summary)| (&**key, summary)).collect();
        series.sort_unstable_by_key(|&(key, _)| key);
        series
    }
}

/// Appends the record for one point of the series with this encoded `key`.
pub(super) fn write_point(key: &[u8], value: f64, records: &mut Vec<u8>) {
    write_record(key, &[value], records);
}

#[expect(clippy::cast_possible_truncation, reason = "a key is about as long as a line, and has few numbers")]
fn write_record(key: &[u8], numbers: &[f64], records: &mut Vec<u8>) {
    records.extend_from_slice(&(key.len() as u32).to_le_bytes());
    records.extend_from_slice(key);
    records.push(numbers.len() as u8);
    for number in numbers {
        records.extend_from_slice(&number.to_le_bytes());
    }
}

/// Removes the first record from `records`.
fn read_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], Summary)> {
    let (key_len, rest) = records.split_first_chunk()?;
    let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_len) as usize)?;
    let (&number_count, rest) = rest.split_first()?;
    let (numbers, rest) = rest.split_at_checked(usize::from(number_count) * size_of::<f64>())?;
    *records = rest;

    let summary = match numbers.as_chunks() {
        (&[value], _) => Summary::from_value(f64::from_le_bytes(value)),
        (numbers, _) => Summary::from_numbers(<[_; 6]>::try_from(numbers).ok()?.map(f64::from_le_bytes)),
    };
    Some((key, summary))
}

fn write_result(key: &SeriesKey<'_>, value: f64, bucket: Bucket, lines: &mut Vec<u8>) {
    let time = match key.timestamp {
        ResultTimestamp::Start => bucket.start_time(),
        ResultTimestamp::Middle => bucket.start_time() + bucket.interval / 2,
        ResultTimestamp::End => bucket.end_time(),
    };

    // Writing to a vector cannot fail.
    lines.extend_from_slice(key.name);
    if value == 0.0 || PLAIN_MAGNITUDES.contains(&value.abs()) {
        _ = writeln!(lines, " {value} {}", time.seconds());
    } else {
        _ = writeln!(lines, " {value:e} {}", time.seconds());
    }
}
