//! Decodes chunks. All lengths and indexes in them are treated as untrusted.

use super::columns::{
    SeriesCodecColumns, read_columns, read_delta, read_length, read_length_prefixed, split_length_and_flag,
};
use super::decimal::ScaledDecimal;
use super::dictionary::SeriesDictionary;
use super::names::NameInterner;
use super::record::{
    DecodedMetricWriter, MAX_RECORD_BYTES, SeriesCodecMetric, SeriesCodecValue, SeriesDictionaryKey,
};
use super::{MAX_CHUNK_BYTES, SeriesDecodeError, op};

/// Decodes the chunks of one [`super::SeriesEncoder`], in order.
#[derive(Debug, Default)]
pub struct SeriesDecoder {
    dictionary: SeriesDictionary<DecoderNameLocation>,
    names: NameInterner,
    /// The head and tail of the name most recently read from `names`.
    name_buffer: Vec<u8>,
    /// The head and tail of the last literal name.
    last_literal: Vec<u8>,
    writer: DecodedMetricWriter,
    uncached_metrics: usize,
}

/// The location and layout of a name in [`SeriesDecoder::names`].
#[derive(Debug, Clone, Copy, Default)]
struct DecoderNameLocation {
    first_span: u32,
    head_bytes: u16,
    is_entry: bool,
}

impl DecoderNameLocation {
    #[inline]
    fn resolve<'a>(
        self,
        bytes: usize,
        names: &NameInterner,
        buffer: &'a mut Vec<u8>,
    ) -> SeriesDictionaryKey<'a> {
        names.read(self.first_span, bytes, buffer);
        let (head, tail) = buffer.split_at(self.head_bytes.into());
        SeriesDictionaryKey { is_entry: self.is_entry, head, tail }
    }
}

impl SeriesDecoder {
    /// Allows the dictionary to grow by another `bytes`. A new decoder has no grant.
    pub fn grant_memory(&mut self, bytes: usize) {
        self.dictionary.free_bytes += bytes;
    }

    /// The unused part of the grant, in bytes.
    pub fn free_bytes(&self) -> usize {
        self.dictionary.free_bytes
    }

    /// The accounted size of the dictionary. The encoder reports the same size after the same chunk.
    pub fn dictionary_bytes(&self) -> usize {
        self.dictionary.bytes()
    }

    /// The number of metrics in the last chunk whose series did not fit in the encoder's dictionary.
    pub fn uncached_metrics(&self) -> usize {
        self.uncached_metrics
    }

    /// Consumes one chunk from `input`, and appends the decoded data to `out`. Fails if that exceeds `max_bytes`. While
    /// decoding, the columns use at most eight times the decoded size in memory.
    pub fn decode_chunk(
        &mut self,
        input: &mut &[u8],
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), SeriesDecodeError> {
        let decoded_bytes = read_length(input)?;
        if decoded_bytes > max_bytes.min(MAX_CHUNK_BYTES) {
            return Err(SeriesDecodeError::TooLong);
        }

        let buffers = read_columns(input, decoded_bytes)?;
        let mut columns = SeriesCodecColumns::<&[u8]>::default();
        for (column, buffer) in columns.each_mut().into_iter().zip(&buffers) {
            *column = buffer;
        }

        out.reserve_exact(decoded_bytes);
        let end = out.len() + decoded_bytes;
        self.uncached_metrics = 0;
        while out.len() < end {
            let opcode = *columns.ops.split_off_first().ok_or(SeriesDecodeError::Corrupt)?;
            if opcode == op::RAW_RECORD {
                out.extend_from_slice(read_text(&mut columns.texts)?);
            } else {
                self.decode_metric(opcode, &mut columns, out)?;
            }
        }

        let has_unread_data = columns.each_mut().iter().any(|column| !column.is_empty());
        if out.len() > end || has_unread_data {
            return Err(SeriesDecodeError::Corrupt);
        }

        let has_evicted = self.dictionary.evict_stale_if_due();
        if has_evicted {
            self.compact_names()?;
        }
        Ok(())
    }

    /// Compacts `names`, dropping the names of evicted series.
    fn compact_names(&mut self) -> Result<(), SeriesDecodeError> {
        let old_names = std::mem::take(&mut self.names);
        for (key, name_bytes) in self.dictionary.keys_mut_with_name_lengths() {
            old_names.read(key.first_span, name_bytes, &mut self.name_buffer);
            key.first_span = self
                .names
                .add(&self.name_buffer)
                .ok_or(SeriesDecodeError::DictionaryFull)?;
        }
        Ok(())
    }

    /// Adds the series with the last literal name. Returns its index, or `None` if the dictionary is full.
    fn add_series_for_last_name(&mut self, head_bytes: usize, is_entry: bool) -> Option<u32> {
        let key = DecoderNameLocation {
            first_span: self.names.add(&self.last_literal)?,
            head_bytes: head_bytes.try_into().ok()?,
            is_entry,
        };
        self.dictionary.add(key, self.last_literal.len())
    }

    #[inline]
    fn decode_metric(
        &mut self,
        opcode: u8,
        columns: &mut SeriesCodecColumns<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<(), SeriesDecodeError> {
        let mut uncached_name = None;
        let series = match opcode & op::SERIES_MASK {
            op::SUCCESSOR_SERIES => Some(self.dictionary.predicted_successor()),
            op::NEXT_SERIES => Some(self.dictionary.index_after_previous()),
            op::JUMP_TO_SERIES => {
                let index = read_delta(&mut columns.jumps, self.dictionary.index_after_previous().into())?;
                u32::try_from(index).ok()
            }
            op::NEW_SERIES => {
                let name = decode_name_delta(&mut columns.names, &mut self.last_literal)?;
                let head_bytes = name.head.len();
                let is_entry = name.is_entry;
                Some(
                    self.add_series_for_last_name(head_bytes, is_entry)
                        .ok_or(SeriesDecodeError::DictionaryFull)?,
                )
            }
            op::UNCACHED_SERIES => {
                self.uncached_metrics += 1;
                uncached_name = Some(decode_name_delta(&mut columns.names, &mut self.last_literal)?);
                None
            }
            _ => None,
        };

        let key = series.and_then(|series| self.dictionary.key_and_name_len(series));
        let name = match key {
            Some((key, name_bytes)) => key.resolve(name_bytes, &self.names, &mut self.name_buffer),
            None => uncached_name.ok_or(SeriesDecodeError::Corrupt)?,
        };

        let (last_value, predicted_time) = self.dictionary.predict_value_and_time(series);
        let SeriesCodecColumns { scales, values, times, texts, .. } = columns;
        let value = match opcode & op::VALUE_MASK {
            op::SAME_VALUE => SeriesCodecValue::Number(last_value),
            op::VALUE_DELTA => SeriesCodecValue::Number(read_decimal_delta(last_value, None, values)?),
            op::VALUE_RESCALED => {
                SeriesCodecValue::Number(read_decimal_delta(last_value, Some(scales), values)?)
            }
            op::ZERO_VALUE => SeriesCodecValue::Number(ScaledDecimal { digits: 0, ..last_value }),
            op::VALUE_TEXT => SeriesCodecValue::Text(read_text(texts)?),
            _ => return Err(SeriesDecodeError::Corrupt),
        };
        let time = match opcode & op::TIME_MASK {
            op::SAME_TIME => self.dictionary.previous_time,
            op::SAME_TIME_STEP => predicted_time,
            op::TIME_DELTA => read_decimal_delta(self.dictionary.previous_time, None, times)?,
            _ => read_decimal_delta(self.dictionary.previous_time, Some(scales), times)?,
        };

        let (value, stored_value) = match value {
            SeriesCodecValue::Number(number) if name.is_entry => {
                (SeriesCodecValue::Float(number.to_float_bits()), number)
            }
            SeriesCodecValue::Number(number) => (value, number),
            _ => (value, last_value),
        };

        self.writer.write(SeriesCodecMetric { name, value, time }, out);
        self.dictionary.update_predictions(series, stored_value, time);
        Ok(())
    }
}

/// Consumes a raw record or a value. The limit keeps the output from growing far beyond its announced size.
fn read_text<'a>(texts: &mut &'a [u8]) -> Result<&'a [u8], SeriesDecodeError> {
    let text = read_length_prefixed(texts)?;
    if text.len() > MAX_RECORD_BYTES {
        return Err(SeriesDecodeError::Corrupt);
    }
    Ok(text)
}

/// Consumes a name that is encoded as an edit of the previous literal name, and applies the edit to `literal`.
fn decode_name_delta<'a>(
    names: &mut &[u8],
    literal: &'a mut Vec<u8>,
) -> Result<SeriesDictionaryKey<'a>, SeriesDecodeError> {
    let layout = read_length(names)?;
    let suffix_bytes = read_length(names)?;
    let replaced_bytes = read_length(names)?;
    let replacement = read_length_prefixed(names)?;

    let end = literal
        .len()
        .checked_sub(suffix_bytes)
        .ok_or(SeriesDecodeError::Corrupt)?;
    let start = end.checked_sub(replaced_bytes).ok_or(SeriesDecodeError::Corrupt)?;
    if start + replacement.len() + suffix_bytes > MAX_RECORD_BYTES {
        return Err(SeriesDecodeError::Corrupt);
    }

    // `Vec::splice` would copy the replacement one byte at a time.
    let suffix_start = start + replacement.len();
    let name_bytes = suffix_start + suffix_bytes;
    literal.resize(literal.len().max(name_bytes), 0);
    literal.copy_within(end..end + suffix_bytes, suffix_start);
    literal[start..suffix_start].copy_from_slice(replacement);
    literal.truncate(name_bytes);

    let (tail_bytes, is_entry) = split_length_and_flag(layout);
    let head_bytes = literal
        .len()
        .checked_sub(tail_bytes)
        .ok_or(SeriesDecodeError::Corrupt)?;
    let (head, tail) = literal.split_at(head_bytes);
    Ok(SeriesDictionaryKey { is_entry, head, tail })
}

/// Consumes a delta and applies it to `base`. The scale is read from `scales` if given, and is otherwise unchanged.
#[inline]
fn read_decimal_delta(
    base: ScaledDecimal,
    scales: Option<&mut &[u8]>,
    deltas: &mut &[u8],
) -> Result<ScaledDecimal, SeriesDecodeError> {
    let scale = match scales {
        Some(scales) => *scales.split_off_first().ok_or(SeriesDecodeError::Corrupt)?,
        None => base.scale,
    };
    let digits = read_delta(deltas, base.digits_at_scale(scale))?;
    Ok(ScaledDecimal { digits, scale })
}
