//! Decodes chunks. All lengths and indexes in them are treated as untrusted.

use super::columns::{Columns, split_length_and_flag, take_columns, take_difference, take_length, take_text};
use super::names::Names;
use super::number::Number;
use super::record::{Metric, Name, RECORD_BYTES_MAX, Value, Writer};
use super::table::Table;
use super::{CHUNK_BYTES_MAX, SeriesError, op};

/// Decodes the chunks of one [`super::Encoder`], in order.
#[derive(Debug, Default)]
pub struct Decoder {
    table: Table<NameKey>,
    names: Names,
    /// The head and tail of the name most recently read from `names`.
    name: Vec<u8>,
    /// The head and tail of the last literal name.
    spelled: Vec<u8>,
    writer: Writer,
    unkept: usize,
}

/// The location and layout of a name in [`Decoder::names`].
#[derive(Debug, Clone, Copy, Default)]
struct NameKey {
    first: u32,
    head_bytes: u16,
    is_entry: bool,
}

impl NameKey {
    #[inline]
    fn name<'a>(self, bytes: usize, names: &Names, buffer: &'a mut Vec<u8>) -> Name<'a> {
        names.read(self.first, bytes, buffer);
        let (head, tail) = buffer.split_at(self.head_bytes.into());
        Name { is_entry: self.is_entry, head, tail }
    }
}

impl Decoder {
    /// Allows the dictionary to grow by another `bytes`. A new decoder has no grant.
    pub fn grant(&mut self, bytes: usize) {
        self.table.room += bytes;
    }

    /// The unused part of the grant, in bytes.
    pub fn room(&self) -> usize {
        self.table.room
    }

    /// The accounted size of the dictionary. The encoder reports the same size after the same chunk.
    pub fn table_bytes(&self) -> usize {
        self.table.bytes()
    }

    /// The number of metrics in the last chunk whose series did not fit in the encoder's dictionary.
    pub fn unkept(&self) -> usize {
        self.unkept
    }

    /// Consumes one chunk from `input`, and appends the decoded data to `out`. Fails if that exceeds `max_bytes`. While
    /// decoding, the columns use at most eight times the decoded size in memory.
    pub fn take(
        &mut self,
        input: &mut &[u8],
        max_bytes: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), SeriesError> {
        let decoded_bytes = take_length(input)?;
        if decoded_bytes > max_bytes.min(CHUNK_BYTES_MAX) {
            return Err(SeriesError::TooLong);
        }

        let buffers = take_columns(input, decoded_bytes)?;
        let mut columns = Columns::<&[u8]>::default();
        for (column, buffer) in columns.each().into_iter().zip(&buffers) {
            *column = buffer;
        }

        out.reserve_exact(decoded_bytes);
        let end = out.len() + decoded_bytes;
        self.unkept = 0;
        while out.len() < end {
            let opcode = *columns.ops.split_off_first().ok_or(SeriesError::Damaged)?;
            if opcode == op::OTHER {
                out.extend_from_slice(take_text(&mut columns.texts)?);
            } else {
                self.take_metric(opcode, &mut columns, out)?;
            }
        }

        let has_unread_data = columns.each().iter().any(|column| !column.is_empty());
        if out.len() > end || has_unread_data {
            return Err(SeriesError::Damaged);
        }

        let has_evicted = self.table.sweep();
        if has_evicted {
            self.close_gaps().ok_or(SeriesError::TableFull)?;
        }
        Ok(())
    }

    /// Compacts `names`, dropping the names of evicted series.
    fn close_gaps(&mut self) -> Option<()> {
        let old_names = std::mem::take(&mut self.names);
        for (key, name_bytes) in self.table.keys() {
            old_names.read(key.first, name_bytes, &mut self.name);
            key.first = self.names.add(&self.name)?;
        }
        Some(())
    }

    /// Adds the series with the last literal name. Returns its index, or `None` if the dictionary is full.
    fn add_spelled(&mut self, head_bytes: usize, is_entry: bool) -> Option<u32> {
        let key = NameKey {
            first: self.names.add(&self.spelled)?,
            head_bytes: head_bytes.try_into().ok()?,
            is_entry,
        };
        self.table.add(key, self.spelled.len())
    }

    #[inline]
    fn take_metric(
        &mut self,
        opcode: u8,
        columns: &mut Columns<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<(), SeriesError> {
        let mut uncached_name = None;
        let series = match opcode & op::SERIES {
            op::FOLLOWER => Some(self.table.follower()),
            op::NEXT => Some(self.table.next()),
            op::JUMP => {
                let index = take_difference(&mut columns.jumps, self.table.next().into())?;
                u32::try_from(index).ok()
            }
            op::NEW => {
                let name = take_name(&mut columns.names, &mut self.spelled)?;
                let head_bytes = name.head.len();
                let is_entry = name.is_entry;
                Some(self.add_spelled(head_bytes, is_entry).ok_or(SeriesError::TableFull)?)
            }
            op::UNKEPT => {
                self.unkept += 1;
                uncached_name = Some(take_name(&mut columns.names, &mut self.spelled)?);
                None
            }
            _ => None,
        };

        let key = series.and_then(|series| self.table.key(series));
        let name = match key {
            Some((key, name_bytes)) => key.name(name_bytes, &self.names, &mut self.name),
            None => uncached_name.ok_or(SeriesError::Damaged)?,
        };

        let (last_value, predicted_time) = self.table.expected(series);
        let Columns { scales, values, times, texts, .. } = columns;
        let value = match opcode & op::VALUE {
            op::SAME_VALUE => Value::Number(last_value),
            op::VALUE_DIFFERS => Value::Number(take_number(last_value, None, values)?),
            op::VALUE_RESCALED => Value::Number(take_number(last_value, Some(scales), values)?),
            op::ZERO => Value::Number(Number { digits: 0, ..last_value }),
            op::VALUE_TEXT => Value::Text(take_text(texts)?),
            _ => return Err(SeriesError::Damaged),
        };
        let time = match opcode & op::TIME {
            op::SAME_TIME => self.table.time,
            op::SAME_STEP => predicted_time,
            op::TIME_DIFFERS => take_number(self.table.time, None, times)?,
            _ => take_number(self.table.time, Some(scales), times)?,
        };

        let (value, stored_value) = match value {
            Value::Number(number) if name.is_entry => (Value::Float(number.float()), number),
            Value::Number(number) => (value, number),
            _ => (value, last_value),
        };

        self.writer.write(Metric { name, value, time }, out);
        self.table.note(series, stored_value, time);
        Ok(())
    }
}

/// Consumes a name that is encoded as an edit of the previous literal name, and applies the edit to `literal`.
fn take_name<'a>(names: &mut &[u8], literal: &'a mut Vec<u8>) -> Result<Name<'a>, SeriesError> {
    let layout = take_length(names)?;
    let suffix_bytes = take_length(names)?;
    let replaced_bytes = take_length(names)?;
    let replacement = take_text(names)?;

    let end = literal.len().checked_sub(suffix_bytes).ok_or(SeriesError::Damaged)?;
    let start = end.checked_sub(replaced_bytes).ok_or(SeriesError::Damaged)?;
    if start + replacement.len() + suffix_bytes > RECORD_BYTES_MAX {
        return Err(SeriesError::Damaged);
    }
    literal.splice(start..end, replacement.iter().copied());

    let (tail_bytes, is_entry) = split_length_and_flag(layout);
    let head_bytes = literal.len().checked_sub(tail_bytes).ok_or(SeriesError::Damaged)?;
    let (head, tail) = literal.split_at(head_bytes);
    Ok(Name { is_entry, head, tail })
}

/// Consumes a delta and applies it to `base`. The scale is read from `scales` if given, and is otherwise unchanged.
#[inline]
fn take_number(base: Number, scales: Option<&mut &[u8]>, deltas: &mut &[u8]) -> Result<Number, SeriesError> {
    let scale = match scales {
        Some(scales) => *scales.split_off_first().ok_or(SeriesError::Damaged)?,
        None => base.scale,
    };
    let digits = take_difference(deltas, base.digits_at(scale))?;
    Ok(Number { digits, scale })
}
