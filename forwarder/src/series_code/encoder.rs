//! Encodes data into chunks.
//!
//! The encoder stores a 64-bit hash instead of each name, which cuts memory use to a third. With 200,000 series, one
//! dictionary in a billion has a collision. Callers detect this: a spool block is read back, and an encoded frame
//! carries a checksum of its content. The next encoder uses a different seed.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::columns::{Columns, join_length_and_flag, put_column, put_difference, put_length, put_text};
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

            let opcode = match metric {
                Some(metric) => self.put_metric(metric),
                None => {
                    put_text(record, &mut self.columns.texts);
                    op::OTHER
                }
            };
            self.columns.ops.push(opcode);
        }
    }

    /// Appends the open chunk to `out`, unless it is empty.
    pub fn flush(&mut self, out: &mut Vec<u8>) {
        if self.text_bytes == 0 {
            return;
        }

        put_length(self.text_bytes, out);
        self.text_bytes = 0;
        for column in self.columns.each() {
            put_column(column, out);
            column.clear();
        }

        let has_evicted = self.table.sweep();
        if has_evicted {
            self.rebuild_index();
        }
    }

    fn rebuild_index(&mut self) {
        self.index = HashTable::new();
        for series in 0.. {
            let Some((hash, _)) = self.table.key(series) else { break };
            self.put_in_index(hash, series);
        }
    }

    /// Writes the fields of `metric` to their columns, and returns its opcode.
    #[inline]
    fn put_metric(&mut self, metric: Metric<'_>) -> u8 {
        let (series_op, series) = self.put_series(metric.name);
        let (last_value, predicted_time) = self.table.expected(series);
        let (value_op, value) = self.put_value(metric.value, last_value);
        let time_op = self.put_time(metric.time, predicted_time);

        self.table.note(series, value, metric.time);
        series_op | value_op | time_op
    }

    /// Returns the opcode bits, and the index of the series unless it does not fit in the dictionary.
    #[inline]
    fn put_series(&mut self, name: Name<'_>) -> (u8, Option<u32>) {
        let successor = self.table.follower();
        let next_index = self.table.next();
        let hash = self.hasher.hash_one(name);
        let name_bytes = name.head.len() + name.tail.len();
        let has_name = |series: &u32| self.table.key(*series) == Some((hash, name_bytes));

        // Series usually repeat in the same order, which saves the index lookup.
        if has_name(&successor) {
            return (op::FOLLOWER, Some(successor));
        }

        match self.index.find(hash, has_name).copied() {
            Some(series) if series == next_index => (op::NEXT, Some(series)),
            Some(series) => {
                put_difference(series.into(), next_index.into(), &mut self.columns.jumps);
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
        self.index.insert_unique(hash, series, |&other_series| {
            let (other_hash, _) = self.table.key(other_series).unwrap_or_default();
            other_hash
        });
    }

    /// Writes a literal name, omitting the prefix and suffix that it shares with the previous one. Similar hosts
    /// produce similar edits, so zstd finds one long match for all names of a host.
    fn spell(&mut self, name: Name<'_>) {
        // The buffer holds both names while they are compared.
        let previous_bytes = self.spelled.len();
        self.spelled.extend_from_slice(name.head);
        self.spelled.extend_from_slice(name.tail);
        let (previous_name, new_name) = self.spelled.split_at(previous_bytes);

        let prefix_bytes = equal_front(previous_name, new_name);
        let previous_rest = &previous_name[prefix_bytes..];
        let new_rest = &new_name[prefix_bytes..];
        let suffix_bytes = equal_back(previous_rest, new_rest);
        let replaced_bytes = previous_rest.len() - suffix_bytes;
        let replacement = &new_rest[..new_rest.len() - suffix_bytes];

        let column = &mut self.columns.names;
        put_length(join_length_and_flag(name.tail.len(), name.is_entry), column);
        put_length(suffix_bytes, column);
        put_length(replaced_bytes, column);
        put_text(replacement, column);

        self.spelled.drain(..previous_bytes);
    }

    /// Returns the opcode bits, and the value to store in the dictionary.
    #[inline]
    fn put_value(&mut self, value: Value<'_>, last_value: Number) -> (u8, Number) {
        let value = match value {
            Value::Number(value) => value,
            // Most floats repeat, and this check is cheaper than converting them to decimal.
            Value::Float(bits) if bits == last_value.float() => last_value,
            Value::Float(bits) => Number::of_float(bits),
            Value::Text(text) => {
                put_text(text, &mut self.columns.texts);
                return (op::VALUE_TEXT, last_value);
            }
        };

        if value == last_value {
            return (op::SAME_VALUE, value);
        }
        if value.digits == 0 && value.scale == last_value.scale {
            return (op::ZERO, value);
        }

        let is_rescaled = put_number(value, last_value, &mut self.columns.scales, &mut self.columns.values);
        let opcode = if is_rescaled { op::VALUE_RESCALED } else { op::VALUE_DIFFERS };
        (opcode, value)
    }

    /// Returns the opcode bits.
    #[inline]
    fn put_time(&mut self, time: Number, predicted_time: Number) -> u8 {
        if time == self.table.time {
            return op::SAME_TIME;
        }
        if time == predicted_time {
            return op::SAME_STEP;
        }

        let is_rescaled =
            put_number(time, self.table.time, &mut self.columns.scales, &mut self.columns.times);
        if is_rescaled { op::TIME_RESCALED } else { op::TIME_DIFFERS }
    }
}

/// The length of the common prefix. Compares eight bytes at a time.
fn equal_front(first: &[u8], second: &[u8]) -> usize {
    let (first_words, _) = first.as_chunks::<8>();
    let (second_words, _) = second.as_chunks::<8>();
    let bytes = 8 * count_equal(first_words.iter(), second_words.iter());

    bytes + count_equal(first[bytes..].iter(), second[bytes..].iter())
}

/// The length of the common suffix.
fn equal_back(first: &[u8], second: &[u8]) -> usize {
    let (_, first_words) = first.as_rchunks::<8>();
    let (_, second_words) = second.as_rchunks::<8>();
    let bytes = 8 * count_equal(first_words.iter().rev(), second_words.iter().rev());

    bytes + count_equal(first.iter().rev().skip(bytes), second.iter().rev().skip(bytes))
}

fn count_equal<I: Iterator<Item: PartialEq>>(first: I, second: I) -> usize {
    first.zip(second).take_while(|(first, second)| first == second).count()
}

/// Writes the delta from `base` to `number`. Returns whether it also wrote a scale.
#[inline]
fn put_number(number: Number, base: Number, scales: &mut Vec<u8>, deltas: &mut Vec<u8>) -> bool {
    put_difference(number.digits, base.digits_at(number.scale), deltas);

    let is_rescaled = number.scale != base.scale;
    if is_rescaled {
        scales.push(number.scale);
    }
    is_rescaled
}
