//! Splits input into records, and reassembles metrics from their fields.
//!
//! A record is a line, or a field of a [request chunk](crate::remote_write). The kind is guessed from the first byte.
//! An incorrect guess only hurts the compression ratio.

use super::decimal::ScaledDecimal;
use crate::remote_write::CHUNK_MAGIC;
use crate::remote_write::protobuf::{put_fixed64_field, put_varint, read_varint};

/// The maximum record length. Longer lines are split.
pub(super) const MAX_RECORD_BYTES: usize = u16::MAX as usize;

/// The protobuf key of an entry in a request chunk, and of a label in an entry.
const ENTRY_OR_LABEL_KEY: u8 = 1 << 3 | 2;
/// The key of the sample in an entry.
const SAMPLE_KEY: u8 = 2 << 3 | 2;
/// The key of metadata in a request chunk, and of an exemplar in an entry.
const METADATA_OR_EXEMPLAR_KEY: u8 = 3 << 3 | 2;
/// The keys of the value and the timestamp in a sample.
const VALUE_KEY: u8 = 1 << 3 | 1;
const TIMESTAMP_KEY: u8 = 2 << 3;

/// The size of a sample's value: its key and eight bytes.
const FLOAT_FIELD_BYTES: usize = 9;
/// The size of a sample's key and length prefix.
const SAMPLE_HEADER_BYTES: usize = 2;
/// A record with a longer varint is not parsed as a metric.
const MAX_VARINT_BYTES: usize = 9;

/// The bytes that all records of a series share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SeriesDictionaryKey<'a> {
    /// Whether the records are entries of a request chunk, and not lines.
    pub(super) is_entry: bool,
    /// The name of a line, or the labels of an entry.
    pub(super) head: &'a [u8],
    /// The bytes after the value: the exponent in a line, or the metadata of an entry.
    pub(super) tail: &'a [u8],
}

/// The value of a metric.
#[derive(Debug, Clone, Copy)]
pub(super) enum SeriesCodecValue<'a> {
    Number(ScaledDecimal),
    Text(&'a [u8]),
    /// The value of an entry, in the form that [`ScaledDecimal::from_float_bits`] expects.
    Float(Option<u64>),
}

/// A record that belongs to a series.
#[derive(Debug, Clone, Copy)]
pub(super) struct SeriesCodecMetric<'a> {
    pub(super) name: SeriesDictionaryKey<'a>,
    pub(super) value: SeriesCodecValue<'a>,
    pub(super) time: ScaledDecimal,
}

/// Splits input into records.
#[derive(Debug)]
pub(super) struct SeriesCodecInputParser<'a> {
    rest: &'a [u8],
    /// The previous line's suffix from its last space, and the parsed timestamp. Most lines repeat this suffix.
    last_time: Option<(&'a [u8], ScaledDecimal)>,
}

impl<'a> Iterator for SeriesCodecInputParser<'a> {
    /// The bytes of a record, and its fields if it is a metric.
    type Item = (&'a [u8], Option<SeriesCodecMetric<'a>>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let input = &self.rest[..self.rest.len().min(MAX_RECORD_BYTES)];
        let (&first_byte, mut rest) = input.split_first()?;

        let may_be_field = matches!(first_byte, CHUNK_MAGIC | ENTRY_OR_LABEL_KEY | METADATA_OR_EXEMPLAR_KEY);
        let field_content = if may_be_field {
            read_length_prefixed(&mut rest)
        } else {
            None
        };
        let (record, metric) = match field_content {
            Some(content) => {
                let field = &input[..input.len() - rest.len()];
                let metric = if first_byte == ENTRY_OR_LABEL_KEY {
                    parse_entry(content)
                } else {
                    None
                };
                (field, metric)
            }
            None => {
                let line = memchr::memchr(b'\n', input).map_or(input, |end| &input[..=end]);
                (line, self.parse_line(line))
            }
        };

        self.rest = &self.rest[record.len()..];
        Some((record, metric))
    }
}

impl<'a> SeriesCodecInputParser<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { rest: text, last_time: None }
    }

    #[inline]
    fn parse_line(&mut self, line: &'a [u8]) -> Option<SeriesCodecMetric<'a>> {
        let (suffix, time) = match self.last_time {
            Some((suffix, time)) if line.ends_with(suffix) => (suffix, time),
            _ => {
                let suffix = &line[find_last_space(line)?..];
                let time_text = suffix[1..].strip_suffix(b"\n")?;
                let time = ScaledDecimal::parse(time_text)?;
                self.last_time = Some((suffix, time));
                (suffix, time)
            }
        };

        let name_and_value = &line[..line.len() - suffix.len()];
        let space = find_last_space(name_and_value)?;
        let (value, exponent) = parse_value_and_exponent(&name_and_value[space + 1..]);

        let name = SeriesDictionaryKey {
            is_entry: false,
            head: &name_and_value[..space],
            tail: exponent,
        };
        Some(SeriesCodecMetric { name, value, time })
    }
}

#[inline]
fn find_last_space(text: &[u8]) -> Option<usize> {
    text.iter().rposition(|&byte| byte == b' ')
}

/// Parses the value of a line. Returns the exponent separately.
#[inline]
fn parse_value_and_exponent(text: &[u8]) -> (SeriesCodecValue<'_>, &[u8]) {
    let no_exponent = &text[..0];
    if let Some(number) = ScaledDecimal::parse(text) {
        return (SeriesCodecValue::Number(number), no_exponent);
    }

    if let Some(exponent_start) = memchr::memchr2(b'e', b'E', text) {
        let (decimal, exponent) = text.split_at(exponent_start);
        if let Some(number) = ScaledDecimal::parse(decimal) {
            return (SeriesCodecValue::Number(number), exponent);
        }
    }

    (SeriesCodecValue::Text(text), no_exponent)
}

/// Reads an entry that has one float and no exemplar.
fn parse_entry(content: &[u8]) -> Option<SeriesCodecMetric<'_>> {
    let (head, rest) = content.split_at(labels_len(content)?);
    let mut tail = rest.strip_prefix(&[SAMPLE_KEY])?;
    let sample = read_length_prefixed(&mut tail)?;

    // Protobuf omits a value of 0.
    let (bits, time_field) = match sample.strip_prefix(&[VALUE_KEY]).and_then(<[u8]>::split_first_chunk) {
        Some((bits, time_field)) => (Some(u64::from_le_bytes(*bits)), time_field),
        None => (None, sample),
    };
    let mut sample_rest = time_field.strip_prefix(&[TIMESTAMP_KEY])?;
    let digits = read_canonical_varint(&mut sample_rest)?.cast_signed();

    let has_exemplar = tail.first() == Some(&METADATA_OR_EXEMPLAR_KEY);
    if !sample_rest.is_empty() || has_exemplar {
        return None;
    }

    Some(SeriesCodecMetric {
        name: SeriesDictionaryKey { is_entry: true, head, tail },
        value: SeriesCodecValue::Float(bits),
        time: ScaledDecimal { digits, scale: 0 },
    })
}

/// The length of an entry's labels. Most entries end in a sample of a common size, which avoids scanning the labels.
#[inline]
fn labels_len(content: &[u8]) -> Option<usize> {
    // A sample with a six-byte timestamp, with or without a value.
    if let [labels @ .., SAMPLE_KEY, 16, VALUE_KEY, _, _, _, _, _, _, _, _, TIMESTAMP_KEY, _, _, _, _, _, _]
    | [labels @ .., SAMPLE_KEY, 7, TIMESTAMP_KEY, _, _, _, _, _, _] = content
    {
        return Some(labels.len());
    }

    let mut rest = content;
    while let [ENTRY_OR_LABEL_KEY, label @ ..] = rest {
        rest = label;
        read_length_prefixed(&mut rest)?;
    }
    Some(content.len() - rest.len())
}

/// Consumes length-prefixed bytes.
#[inline]
fn read_length_prefixed<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(read_canonical_varint(bytes)?).ok()?;
    bytes.split_off(..length)
}

/// Consumes a varint if it is at most nine bytes long, and in the canonical form that [`put_varint`] writes.
#[inline]
fn read_canonical_varint(bytes: &mut &[u8]) -> Option<u64> {
    let original_len = bytes.len();
    let number = read_varint(bytes).ok()?;

    let consumed_bytes = original_len - bytes.len();
    if consumed_bytes != varint_len(number).min(MAX_VARINT_BYTES) {
        return None;
    }
    Some(number)
}

#[inline]
fn varint_len(number: u64) -> usize {
    // Each byte holds seven bits. Setting the lowest bit avoids the logarithm of zero.
    (number | 1).ilog2() as usize / 7 + 1
}

/// Serializes metrics back into records.
#[derive(Debug, Default)]
pub(super) struct DecodedMetricWriter {
    /// The previous line's timestamp, and that line's suffix from its last space.
    last_time: Option<ScaledDecimal>,
    line_end: Vec<u8>,
}

impl DecodedMetricWriter {
    #[inline]
    pub(super) fn write(&mut self, metric: SeriesCodecMetric<'_>, out: &mut Vec<u8>) {
        let SeriesCodecMetric { name, value, time } = metric;
        match value {
            SeriesCodecValue::Number(number) => self.write_line(name, |out| number.write(out), time, out),
            SeriesCodecValue::Text(text) => {
                self.write_line(name, |out| out.extend_from_slice(text), time, out)
            }
            SeriesCodecValue::Float(bits) => write_entry(name, bits, time.digits.cast_unsigned(), out),
        }
    }

    #[inline]
    fn write_line(
        &mut self,
        name: SeriesDictionaryKey<'_>,
        write_value: impl FnOnce(&mut Vec<u8>),
        time: ScaledDecimal,
        out: &mut Vec<u8>,
    ) {
        if self.last_time != Some(time) {
            self.last_time = Some(time);
            self.line_end.clear();
            self.line_end.push(b' ');
            time.write(&mut self.line_end);
            self.line_end.push(b'\n');
        }

        out.extend_from_slice(name.head);
        out.push(b' ');
        write_value(out);
        out.extend_from_slice(name.tail);
        out.extend_from_slice(&self.line_end);
    }
}

fn write_entry(name: SeriesDictionaryKey<'_>, bits: Option<u64>, time: u64, out: &mut Vec<u8>) {
    let value_bytes = if bits.is_some() { FLOAT_FIELD_BYTES } else { 0 };
    let time_bytes = size_of_val(&TIMESTAMP_KEY) + varint_len(time);
    let sample_bytes = value_bytes + time_bytes;
    let entry_bytes = name.head.len() + SAMPLE_HEADER_BYTES + sample_bytes + name.tail.len();

    out.push(ENTRY_OR_LABEL_KEY);
    put_varint(entry_bytes as u64, out);
    out.extend_from_slice(name.head);

    out.push(SAMPLE_KEY);
    put_varint(sample_bytes as u64, out);
    if let Some(bits) = bits {
        put_fixed64_field(1, bits, out);
    }
    out.push(TIMESTAMP_KEY);
    put_varint(time, out);

    out.extend_from_slice(name.tail);
}
