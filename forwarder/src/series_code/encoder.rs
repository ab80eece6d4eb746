//! Encodes data into chunks.
//!
//! The encoder stores a 64-bit hash instead of each name, which cuts memory use to a third. With 200,000 series, one
//! dictionary in a billion has a collision. Callers detect this: a spool block is read back, and an encoded frame
//! carries a checksum of its content. The next encoder uses a different seed.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::columns::{Columns, put_column, put_difference, put_length, put_text};
use super::number::Number;
use super::record::{Metric, Name, Records, Value};
use super::table::Table;
use super::{CHUNK_BYTES_MAX, op};

/// Writes chunks. A single [`super::Decoder`] must read all of them, in order.
#[derive(Debug, Default)]
pub struct Encoder {
    table: Table<u64>,
    /// The head and tail of the last literal name.
    spelled: Vec<u8>,
    /// Series indexes, keyed by name hash.
    index: HashTable<u32>,
    hasher: RandomState,
    /// The open chunk, and its decoded size.
    columns: Columns<Vec<u8>>,
    text_bytes: usize,
}

impl Encoder {
    /// Allows the dictionary to grow by another `bytes`. The decoder must have been granted at least as much. A new
    /// encoder has no grant.
    pub fn grant(&mut self, bytes: usize) {
        self.table.room += bytes;
    }

    /// The unused part of the grant, in bytes.
    pub fn room(&self) -> usize {
        self.table.room
    }

    /// The accounted size of the dictionary: the name lengths plus 48 bytes per series.
    pub fn table_bytes(&self) -> usize {
        self.table.bytes()
    }

    /// The number of series in the dictionary.
    pub fn series(&self) -> usize {
        self.table.len()
    }

    /// Adds `text` to the open chunk. The chunk is flushed to `out` when it reaches 1 MiB of input.
    pub fn put(&mut self, text: &[u8], out: &mut Vec<u8>) {
        for (record, metric) in Records::of(text) {
            if self.text_bytes + record.len() > CHUNK_BYTES_MAX {
                self.flush(out);
            }
            self.text_bytes += record.len();
            let op = match metric {
                Some(metric) => self.put_metric(metric),
                None => {
                    put_text(record, &mut self.columns.texts);
                    op::OTHER
                }
            };
            self.columns.ops.push(op);
        }
    }

    /// Appends the open chunk to `out`, unless it is empty.
    pub fn flush(&mut self, out: &mut Vec<u8>) {
        if self.text_bytes == 0 {
            return;
        }
        put_length(std::mem::take(&mut self.text_bytes), out);
        for column in self.columns.each() {
            put_column(column, out);
            column.clear();
        }
        if self.table.sweep() {
            self.index = HashTable::new();
            for series in 0.. {
                let Some((hash, _)) = self.table.key(series) else { break };
                self.put_in_index(hash, series);
            }
        }
    }

    #[inline]
    fn put_metric(&mut self, metric: Metric<'_>) -> u8 {
        let (series_op, series) = self.put_series(metric.name);
        let (last_value, stepped_time) = self.table.expected(series);
        let (value_op, value) = self.put_value(metric.value, last_value);
        let time_op = self.put_time(metric.time, stepped_time);
        self.table.note(series, value, metric.time);
        series_op | value_op | time_op
    }

    #[inline]
    fn put_series(&mut self, name: Name<'_>) -> (u8, Option<u32>) {
        let (follower, next) = (self.table.follower(), self.table.next());
        let (hash, name_bytes) = (self.hasher.hash_one(name), name.head.len() + name.tail.len());
        let has_name = |series: &u32| self.table.key(*series) == Some((hash, name_bytes));
        if has_name(&follower) {
            return (op::FOLLOWER, Some(follower));
        }
        match self.index.find(hash, has_name).copied() {
            Some(series) if series == next => (op::NEXT, Some(series)),
            Some(series) => {
                put_difference(series.into(), next.into(), &mut self.columns.jumps);
                (op::JUMP, Some(series))
            }
            None => {
                self.spell(name);
                let Some(series) = self.table.add(hash, name_bytes) else {
                    return (op::UNKEPT, None);
                };
                self.put_in_index(hash, series);
                (op::NEW, Some(series))
            }
        }
    }

    fn put_in_index(&mut self, hash: u64, series: u32) {
        self.index.insert_unique(hash, series, |&series| self.table.key(series).unwrap_or_default().0);
    }

    /// Writes a literal name, omitting the prefix and suffix that it shares with the previous one. Similar hosts
    /// produce similar edits, so zstd finds one long match for all names of a host.
    fn spell(&mut self, name: Name<'_>) {
        let (spelled, names) = (&mut self.spelled, &mut self.columns.names);
        let last_bytes = spelled.len();
        spelled.extend_from_slice(name.head);
        spelled.extend_from_slice(name.tail);
        let (last, new) = spelled.split_at(last_bytes);
        let front = equal_front(last, new);
        let (last, new) = (&last[front..], &new[front..]);
        let back = equal_back(last, new);
        put_length(name.tail.len() << 1 | usize::from(name.is_entry), names);
        put_length(back, names);
        put_length(last.len() - back, names);
        put_text(&new[..new.len() - back], names);
        spelled.drain(..last_bytes);
    }

    /// Returns the opcode bits, and the value to store in the dictionary.
    #[inline]
    fn put_value(&mut self, value: Value<'_>, last: Number) -> (u8, Number) {
        let value = match value {
            Value::Number(value) => value,
            // Most floats repeat, and this check is cheaper than converting them to decimal.
            Value::Float(bits) if bits == last.float() => last,
            Value::Float(bits) => Number::of_float(bits),
            Value::Text(text) => {
                put_text(text, &mut self.columns.texts);
                return (op::VALUE_TEXT, last);
            }
        };
        let op = if value == last {
            op::SAME_VALUE
        } else if value == (Number { digits: 0, ..last }) {
            op::ZERO
        } else if put_number(value, last, &mut self.columns.scales, &mut self.columns.values) {
            op::VALUE_RESCALED
        } else {
            op::VALUE_DIFFERS
        };
        (op, value)
    }

    #[inline]
    fn put_time(&mut self, time: Number, stepped: Number) -> u8 {
        if time == self.table.time {
            op::SAME_TIME
        } else if time == stepped {
            op::SAME_STEP
        } else if put_number(time, self.table.time, &mut self.columns.scales, &mut self.columns.times) {
            op::TIME_RESCALED
        } else {
            op::TIME_DIFFERS
        }
    }
}

/// The length of the common prefix. Compares eight bytes at a time.
fn equal_front(one: &[u8], other: &[u8]) -> usize {
    let bytes = 8 * count_equal(one.as_chunks::<8>().0.iter(), other.as_chunks().0.iter());
    bytes + count_equal(one[bytes..].iter(), other[bytes..].iter())
}

/// The length of the common suffix.
fn equal_back(one: &[u8], other: &[u8]) -> usize {
    let bytes = 8 * count_equal(one.as_rchunks::<8>().1.iter().rev(), other.as_rchunks().1.iter().rev());
    bytes + count_equal(one.iter().rev().skip(bytes), other.iter().rev().skip(bytes))
}

fn count_equal<I: Iterator<Item: PartialEq>>(one: I, other: I) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

/// Writes the delta from `base` to `number`. Returns whether it also wrote a scale.
#[inline]
fn put_number(number: Number, base: Number, scales: &mut Vec<u8>, differences: &mut Vec<u8>) -> bool {
    put_difference(number.digits, base.digits_at(number.scale), differences);
    let is_rescaled = number.scale != base.scale;
    scales.extend(is_rescaled.then_some(number.scale));
    is_rescaled
}
