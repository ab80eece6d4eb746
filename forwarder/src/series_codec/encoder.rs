//! Encodes data into chunks.
//!
//! The encoder stores a 64-bit hash instead of each name, which cuts memory use to a third. With 200,000 series, one
//! dictionary in a billion has a collision. Callers detect this: a spool block is read back, and an encoded frame
//! carries a checksum of its content. The next encoder uses a different seed.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::columns::{
    SeriesCodecColumns, join_length_and_flag, write_column, write_delta, write_length, write_length_prefixed,
};
use super::decimal::ScaledDecimal;
use super::dictionary::SeriesDictionary;
use super::record::{SeriesCodecInputParser, SeriesCodecMetric, SeriesCodecValue, SeriesDictionaryKey};
use super::{MAX_CHUNK_BYTES, op};

/// After this many consecutive series that are not in a full dictionary, only every [`LOOKUP_INTERVAL`]th is looked up.
const MISSES_BEFORE_SKIPPING: usize = 256;
const LOOKUP_INTERVAL: usize = 16;

/// Writes chunks. A single [`super::SeriesDecoder`] must read all of them, in order.
#[derive(Debug, Default)]
pub struct SeriesEncoder {
    dictionary: SeriesDictionary<u64>,
    /// The head and tail of the last literal name.
    last_literal: Vec<u8>,
    /// Series indexes, keyed by name hash.
    index: HashTable<u32>,
    hasher: RandomState,
    /// The number of consecutive metrics whose series did not fit in the dictionary.
    consecutive_misses: usize,
    /// The open chunk, and its decoded size.
    columns: SeriesCodecColumns<Vec<u8>>,
    decoded_bytes: usize,
}

impl SeriesEncoder {
    /// Allows the dictionary to grow by another `bytes`. The decoder must have been granted at least as much. A new
    /// encoder has no grant.
    pub fn grant_memory(&mut self, bytes: usize) {
        self.dictionary.free_bytes += bytes;
        if bytes > 0 {
            self.consecutive_misses = 0;
        }
    }

    /// The unused part of the grant, in bytes.
    pub fn free_bytes(&self) -> usize {
        self.dictionary.free_bytes
    }

    /// The accounted size of the dictionary: the name lengths plus 48 bytes per series.
    pub fn dictionary_bytes(&self) -> usize {
        self.dictionary.bytes()
    }

    /// The number of series in the dictionary.
    pub fn series_count(&self) -> usize {
        self.dictionary.len()
    }

    /// Adds `text` to the open chunk. The chunk is flushed to `out` when it reaches 1 MiB of input.
    pub fn encode(&mut self, text: &[u8], out: &mut Vec<u8>) {
        for (record, metric) in SeriesCodecInputParser::new(text) {
            if self.decoded_bytes + record.len() > MAX_CHUNK_BYTES {
                self.flush(out);
            }
            self.decoded_bytes += record.len();

            let opcode = match metric {
                Some(metric) => self.encode_metric(metric),
                None => {
                    write_length_prefixed(record, &mut self.columns.texts);
                    op::RAW_RECORD
                }
            };
            self.columns.ops.push(opcode);
        }
    }

    /// Appends the open chunk to `out`, unless it is empty.
    pub fn flush(&mut self, out: &mut Vec<u8>) {
        if self.decoded_bytes == 0 {
            return;
        }

        write_length(self.decoded_bytes, out);
        self.decoded_bytes = 0;
        for column in self.columns.each_mut() {
            write_column(column, out);
            column.clear();
        }

        let has_evicted = self.dictionary.evict_stale_if_due();
        if has_evicted {
            self.rebuild_index();
        }
    }

    fn rebuild_index(&mut self) {
        self.index = HashTable::new();
        for series in 0.. {
            let Some((hash, _)) = self.dictionary.key_and_name_len(series) else {
                break;
            };
            self.add_to_index(hash, series);
        }
    }

    /// Writes the fields of `metric` to their columns, and returns its opcode.
    #[inline]
    fn encode_metric(&mut self, metric: SeriesCodecMetric<'_>) -> u8 {
        let (series_op, series) = self.encode_series_reference(metric.name);
        match series {
            Some(_) => self.consecutive_misses = 0,
            None => self.consecutive_misses = self.consecutive_misses.wrapping_add(1),
        }

        let (last_value, predicted_time) = self.dictionary.predict_value_and_time(series);
        let (value_op, value) = self.encode_value(metric.value, last_value);
        let time_op = self.encode_time(metric.time, predicted_time);

        self.dictionary.update_predictions(series, value, metric.time);
        series_op | value_op | time_op
    }

    /// Returns the opcode bits, and the index of the series unless it does not fit in the dictionary.
    #[inline]
    fn encode_series_reference(&mut self, name: SeriesDictionaryKey<'_>) -> (u8, Option<u32>) {
        // At a large site, most hosts are not in the dictionary, and each futile lookup is a CPU cache miss.
        let misses = self.consecutive_misses;
        if misses >= MISSES_BEFORE_SKIPPING && !misses.is_multiple_of(LOOKUP_INTERVAL) {
            self.encode_name_delta(name);
            return (op::UNCACHED_SERIES, None);
        }

        let successor = self.dictionary.predicted_successor();
        let next_index = self.dictionary.index_after_previous();
        let hash = self.hasher.hash_one(name);
        let name_bytes = name.head.len() + name.tail.len();
        let has_name = |series: &u32| self.dictionary.key_and_name_len(*series) == Some((hash, name_bytes));

        // Series usually repeat in the same order, which saves the index lookup.
        if has_name(&successor) {
            return (op::SUCCESSOR_SERIES, Some(successor));
        }

        match self.index.find(hash, has_name).copied() {
            Some(series) if series == next_index => (op::NEXT_SERIES, Some(series)),
            Some(series) => {
                write_delta(series.into(), next_index.into(), &mut self.columns.jumps);
                (op::JUMP_TO_SERIES, Some(series))
            }
            None => {
                self.encode_name_delta(name);
                let Some(series) = self.dictionary.add(hash, name_bytes) else {
                    return (op::UNCACHED_SERIES, None);
                };
                self.add_to_index(hash, series);
                (op::NEW_SERIES, Some(series))
            }
        }
    }

    fn add_to_index(&mut self, hash: u64, series: u32) {
        self.index.insert_unique(hash, series, |&other_series| {
            let (other_hash, _) = self.dictionary.key_and_name_len(other_series).unwrap_or_default();
            other_hash
        });
    }

    /// Writes a literal name, omitting the prefix and suffix that it shares with the previous one. Similar hosts
    /// produce similar edits, so zstd finds one long match for all names of a host.
    fn encode_name_delta(&mut self, name: SeriesDictionaryKey<'_>) {
        // The buffer holds both names while they are compared.
        let previous_bytes = self.last_literal.len();
        self.last_literal.extend_from_slice(name.head);
        self.last_literal.extend_from_slice(name.tail);
        let (previous_name, new_name) = self.last_literal.split_at(previous_bytes);

        let prefix_bytes = common_prefix_len(previous_name, new_name);
        let previous_rest = &previous_name[prefix_bytes..];
        let new_rest = &new_name[prefix_bytes..];
        let suffix_bytes = common_suffix_len(previous_rest, new_rest);
        let replaced_bytes = previous_rest.len() - suffix_bytes;
        let replacement = &new_rest[..new_rest.len() - suffix_bytes];

        let column = &mut self.columns.names;
        write_length(join_length_and_flag(name.tail.len(), name.is_entry), column);
        write_length(suffix_bytes, column);
        write_length(replaced_bytes, column);
        write_length_prefixed(replacement, column);

        self.last_literal.drain(..previous_bytes);
    }

    /// Returns the opcode bits, and the value to store in the dictionary.
    #[inline]
    fn encode_value(
        &mut self,
        value: SeriesCodecValue<'_>,
        last_value: ScaledDecimal,
    ) -> (u8, ScaledDecimal) {
        let value = match value {
            SeriesCodecValue::Number(value) => value,
            // Most floats repeat, and this check is cheaper than converting them to decimal.
            SeriesCodecValue::Float(bits) if bits == last_value.to_float_bits() => last_value,
            SeriesCodecValue::Float(bits) => ScaledDecimal::from_float_bits(bits),
            SeriesCodecValue::Text(text) => {
                write_length_prefixed(text, &mut self.columns.texts);
                return (op::VALUE_TEXT, last_value);
            }
        };

        if value == last_value {
            return (op::SAME_VALUE, value);
        }
        if value.digits == 0 && value.scale == last_value.scale {
            return (op::ZERO_VALUE, value);
        }

        let is_rescaled =
            write_decimal_delta(value, last_value, &mut self.columns.scales, &mut self.columns.values);
        let opcode = if is_rescaled {
            op::VALUE_RESCALED
        } else {
            op::VALUE_DELTA
        };
        (opcode, value)
    }

    /// Returns the opcode bits.
    #[inline]
    fn encode_time(&mut self, time: ScaledDecimal, predicted_time: ScaledDecimal) -> u8 {
        if time == self.dictionary.previous_time {
            return op::SAME_TIME;
        }
        if time == predicted_time {
            return op::SAME_TIME_STEP;
        }

        let is_rescaled = write_decimal_delta(
            time,
            self.dictionary.previous_time,
            &mut self.columns.scales,
            &mut self.columns.times,
        );
        if is_rescaled { op::TIME_RESCALED } else { op::TIME_DELTA }
    }
}

/// The length of the common prefix. Compares eight bytes at a time.
fn common_prefix_len(first: &[u8], second: &[u8]) -> usize {
    let (first_words, _) = first.as_chunks::<8>();
    let (second_words, _) = second.as_chunks::<8>();
    let bytes = 8 * count_leading_equal(first_words.iter(), second_words.iter());

    bytes + count_leading_equal(first[bytes..].iter(), second[bytes..].iter())
}

/// The length of the common suffix.
fn common_suffix_len(first: &[u8], second: &[u8]) -> usize {
    let (_, first_words) = first.as_rchunks::<8>();
    let (_, second_words) = second.as_rchunks::<8>();
    let bytes = 8 * count_leading_equal(first_words.iter().rev(), second_words.iter().rev());

    bytes + count_leading_equal(first.iter().rev().skip(bytes), second.iter().rev().skip(bytes))
}

fn count_leading_equal<I: Iterator<Item: PartialEq>>(first: I, second: I) -> usize {
    first
        .zip(second)
        .take_while(|(first, second)| first == second)
        .count()
}

/// Writes the delta from `base` to `number`. Returns whether it also wrote a scale.
#[inline]
fn write_decimal_delta(
    number: ScaledDecimal,
    base: ScaledDecimal,
    scales: &mut Vec<u8>,
    deltas: &mut Vec<u8>,
) -> bool {
    write_delta(number.digits, base.digits_at_scale(number.scale), deltas);

    let is_rescaled = number.scale != base.scale;
    if is_rescaled {
        scales.push(number.scale);
    }
    is_rescaled
}
