//! Decodes chunks. All lengths and indexes in them are treated as untrusted.

use super::columns::{Columns, take_columns, take_difference, take_length, take_text};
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

    /// Consumes one chunk from `code`, and appends the decoded data to `out`. Fails if that exceeds `bytes_max`. While
    /// decoding, the columns use at most eight times the decoded size in memory.
    pub fn take(&mut self, code: &mut &[u8], bytes_max: usize, out: &mut Vec<u8>) -> Result<(), SeriesError> {
        let text_bytes = take_length(code)?;
        if text_bytes > bytes_max.min(CHUNK_BYTES_MAX) {
            return Err(SeriesError::TooLong);
        }
        let bytes = take_columns(code, text_bytes)?;
        let mut columns = Columns::<&[u8]>::default();
        columns.each().into_iter().zip(&bytes).for_each(|(column, bytes)| *column = bytes);
        out.reserve_exact(text_bytes);
        let end = out.len() + text_bytes;
        self.unkept = 0;
        while out.len() < end {
            match *columns.ops.split_off_first().ok_or(SeriesError::Damaged)? {
                op::OTHER => out.extend_from_slice(take_text(&mut columns.texts)?),
                op => self.take_metric(op, &mut columns, out)?,
            }
        }
        if out.len() > end || columns.each().iter().any(|column| !column.is_empty()) {
            return Err(SeriesError::Damaged);
        }
        if self.table.sweep() {
            self.close_gaps().ok_or(SeriesError::TableFull)?;
        }
        Ok(())
    }

    /// Compacts `names`, dropping the names of evicted series.
    fn close_gaps(&mut self) -> Option<()> {
        let all = std::mem::take(&mut self.names);
        for (key, bytes) in self.table.keys() {
            all.read(key.first, bytes, &mut self.name);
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
        op: u8,
        columns: &mut Columns<&[u8]>,
        out: &mut Vec<u8>,
    ) -> Result<(), SeriesError> {
        let mut unkept = None;
        let series = match op & op::SERIES {
            op::FOLLOWER => Some(self.table.follower()),
            op::NEXT => Some(self.table.next()),
            op::JUMP => u32::try_from(take_difference(&mut columns.jumps, self.table.next().into())?).ok(),
            op::NEW => {
                let name = take_name(&mut columns.names, &mut self.spelled)?;
                let (head_bytes, is_entry) = (name.head.len(), name.is_entry);
                Some(self.add_spelled(head_bytes, is_entry).ok_or(SeriesError::TableFull)?)
            }
            op::UNKEPT => {
                self.unkept += 1;
                unkept = Some(take_name(&mut columns.names, &mut self.spelled)?);
                None
            }
            _ => None,
        };
        let key = series.and_then(|series| self.table.key(series));
        let name = key
            .map(|(key, bytes)| key.name(bytes, &self.names, &mut self.name))
            .or(unkept)
            .ok_or(SeriesError::Damaged)?;
        let (last, stepped_time) = self.table.expected(series);
        let Columns { scales, values, times, texts, .. } = columns;
        let value = match op & op::VALUE {
            op::SAME_VALUE => Value::Number(last),
            op::VALUE_DIFFERS => Value::Number(take_number(last, None, values)?),
            op::VALUE_RESCALED => Value::Number(take_number(last, Some(scales), values)?),
            op::ZERO => Value::Number(Number { digits: 0, ..last }),
            op::VALUE_TEXT => Value::Text(take_text(texts)?),
            _ => return Err(SeriesError::Damaged),
        };
        let time = match op & op::TIME {
            op::SAME_TIME => self.table.time,
            op::SAME_STEP => stepped_time,
            op::TIME_DIFFERS => take_number(self.table.time, None, times)?,
            _ => take_number(self.table.time, Some(scales), times)?,
        };
        let (value, kept) = match value {
            Value::Number(number) if name.is_entry => (Value::Float(number.float()), number),
            Value::Number(number) => (value, number),
            _ => (value, last),
        };
        self.writer.write(Metric { name, value, time }, out);
        self.table.note(series, kept, time);
        Ok(())
    }
}

/// Consumes a name that is encoded as an edit of `spelled`, the previous literal name.
fn take_name<'a>(names: &mut &[u8], spelled: &'a mut Vec<u8>) -> Result<Name<'a>, SeriesError> {
    let (form, back, replaced) = (take_length(names)?, take_length(names)?, take_length(names)?);
    let new = take_text(names)?;
    let end = spelled.len().checked_sub(back).ok_or(SeriesError::Damaged)?;
    let start = end.checked_sub(replaced).ok_or(SeriesError::Damaged)?;
    if start + new.len() + back > RECORD_BYTES_MAX {
        return Err(SeriesError::Damaged);
    }
    spelled.splice(start..end, new.iter().copied());
    let (head, tail) = spelled.split_at(spelled.len().checked_sub(form >> 1).ok_or(SeriesError::Damaged)?);
    Ok(Name { is_entry: form & 1 == 1, head, tail })
}

/// Consumes a delta and applies it to `base`. The scale is read from `scales` if given, and is otherwise unchanged.
#[inline]
fn take_number(
    base: Number,
    scales: Option<&mut &[u8]>,
    differences: &mut &[u8],
) -> Result<Number, SeriesError> {
    let scale = match scales {
        Some(scales) => *scales.split_off_first().ok_or(SeriesError::Damaged)?,
        None => base.scale,
    };
    Ok(Number { digits: take_difference(differences, base.digits_at(scale))?, scale })
}
