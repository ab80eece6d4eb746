//! The fast path for series that are already encoded like the entries of a chunk, and can be copied verbatim.
//!
//! Nearly all version 1.0 series qualify: they have sorted labels with classic names, and one float sample. Parsing and
//! re-encoding them would produce the same bytes and take several times as long.

use topology::exporter_label::{Charset, TagEdits, write_tag};

use super::NAME_LABEL;
use super::protobuf::{CONTINUATION_BIT, ProtobufReader, put_message_field, read_varint};
use super::schema::{
    self, LABEL_KEY, LABEL_NAME_KEY, LABEL_VALUE_KEY, METADATA_HELP_KEY, METADATA_KEY, METADATA_TYPE_KEY,
    METADATA_UNIT_KEY, SAMPLE_KEY, SAMPLE_TIMESTAMP_KEY, SAMPLE_VALUE_KEY, SERIES_KEY, START_TIMESTAMP_KEY,
    narrow_field_number,
};
use super::series::put_label;

/// A series up to this size is within all limits, even with the tags that rules may add.
const MAX_VERBATIM_SERIES_BYTES: usize = 4096;
/// Graphite reserves the tag `name`. A `name` label maps to this tag, unless another label already uses it.
const EXPORTED_NAME_TAG: &str = "exported_name";

/// A valid series with one float.
#[derive(Debug, Clone, Copy)]
pub struct SingleSampleRawSeries<'a> {
    /// Its field in the message.
    pub(super) field: &'a [u8],
    /// See [`super::RemoteWriteSeries::append_encoded_labels`].
    pub key: &'a [u8],
    /// The rest of the field, after the key.
    sample: &'a [u8],
    /// The length of its [name](super::RemoteWriteSeries::tagged_name).
    pub(super) name_bytes: usize,
    /// In ms since the Unix epoch.
    pub time_ms: i64,
}

impl<'a> SingleSampleRawSeries<'a> {
    /// Reads the next of the message's `fields`, if it is a series that can be copied.
    pub(super) fn parse_next(fields: &mut ProtobufReader<'a>) -> Option<Self> {
        // The length must be in its shortest form.
        if !matches!(
            fields.0,
            [SERIES_KEY, ..CONTINUATION_BIT, ..] | [SERIES_KEY, _, 1..CONTINUATION_BIT, ..]
        ) {
            return None;
        }

        let input = fields.0;
        let Ok(Some((_, value))) = fields.next() else {
            return None;
        };
        let content = value.bytes().ok()?;
        let field = &input[..input.len() - fields.0.len()];

        let mut rest = content;
        let name_bytes = take_labels_and_measure_name(&mut rest)?;
        let (key, sample) = content.split_at(content.len() - rest.len());
        let time_ms = decode_plain_sample_timestamp(take_short_field(SAMPLE_KEY, &mut rest)?)?;

        let has_other_fields = !rest.is_empty() && !is_metadata_and_start_timestamp(rest);
        if has_other_fields || field.len() > MAX_VERBATIM_SERIES_BYTES {
            return None;
        }
        Some(Self { field, key, sample, name_bytes, time_ms })
    }

    /// Whether its value is NaN, which includes the stale marker.
    pub fn is_nan(&self) -> bool {
        let [SAMPLE_KEY, _length, SAMPLE_VALUE_KEY, rest @ ..] = self.sample else {
            return false;
        };
        rest.first_chunk()
            .is_some_and(|bytes| f64::from_le_bytes(*bytes).is_nan())
    }

    /// Like [`super::RemoteWriteSeries::apply_tag_edits`]. The result is written to `buffer`.
    #[inline]
    pub fn with_tag_edits(self, edits: &TagEdits, buffer: &'a mut Vec<u8>) -> Self {
        if edits.is_empty() {
            return self;
        }

        let mut name_bytes = self.name_bytes;
        let mut key_bytes = 0;
        buffer.clear();
        put_message_field(narrow_field_number(schema::V1_REQUEST_SERIES), buffer, |out| {
            let start = out.len();
            let mut rest = self.key;

            // Merge the edits into the labels. Both are sorted by name.
            for (label, value) in edits.labels() {
                let label = label.as_bytes();
                let value = value.as_bytes();
                out.extend_from_slice(take_labels_before(&mut rest, label));

                if let Some(old_value) = take_label_if(&mut rest, |name| name == label) {
                    name_bytes -= escaped_tag_length(label, old_value).unwrap_or(0);
                }
                if !value.is_empty() {
                    put_label(label, value, out);
                    name_bytes += label.len() + value.len() + ";=".len();
                }
            }

            out.extend_from_slice(rest);
            key_bytes = out.len() - start;
            out.extend_from_slice(self.sample);
        });

        let key_end = buffer.len() - self.sample.len();
        let key = &buffer[key_end - key_bytes..key_end];
        Self { field: buffer, key, name_bytes, ..self }
    }
}

/// Consumes the labels of a series, and returns the length of its name in line format. `None` unless the metric name
/// comes first, and the other labels are sorted and have classic names.
#[inline]
fn take_labels_and_measure_name(rest: &mut &[u8]) -> Option<usize> {
    let (first_label, metric_name) = take_label(rest)?;
    if first_label != NAME_LABEL
        || metric_name.is_empty()
        || !Charset::MetricName.is_classic_name(metric_name)
    {
        return None;
    }

    let mut name_bytes = metric_name.len();
    let mut previous_label = first_label;
    let mut has_exported_name = false;
    while rest.first() == Some(&LABEL_KEY) {
        let (label, value) = take_label(rest)?;
        if !is_plain_lowercase_name(label) || value.is_empty() {
            return None;
        }

        // These two labels would map to the same tag.
        has_exported_name |= label == EXPORTED_NAME_TAG.as_bytes();
        if has_exported_name && label == b"name" {
            return None;
        }

        let is_sorted = previous_label.iter().lt(label);
        if !is_sorted {
            return None;
        }

        previous_label = label;
        name_bytes += escaped_tag_length(label, value)?;
    }
    Some(name_bytes)
}

/// Consumes the labels that sort before `label`, and returns them as they are encoded.
#[inline]
fn take_labels_before<'a>(rest: &mut &'a [u8], label: &[u8]) -> &'a [u8] {
    let input = *rest;
    while take_label_if(rest, |name| name < label).is_some() {}
    &input[..input.len() - rest.len()]
}

/// Consumes the next label if `is_wanted` accepts its name, and returns its value.
#[inline]
fn take_label_if<'a>(rest: &mut &'a [u8], is_wanted: impl Fn(&[u8]) -> bool) -> Option<&'a [u8]> {
    let mut lookahead = *rest;
    let (label, value) = take_label(&mut lookahead)?;
    if !is_wanted(label) {
        return None;
    }

    *rest = lookahead;
    Some(value)
}

/// The number of bytes that a label adds to the tagged series name. `None` if its value is not UTF-8.
#[inline]
fn escaped_tag_length(label: &[u8], value: &[u8]) -> Option<usize> {
    if label != b"name" && Charset::TagValue.covers(value) {
        return Some(label.len() + value.len() + ";=".len());
    }

    let label = str::from_utf8(label).ok()?;
    let value = str::from_utf8(value).ok()?;
    let tag = if label == "name" { EXPORTED_NAME_TAG } else { label };

    let mut escaped_tag = String::with_capacity(256);
    write_tag(tag, (label, value), true, &mut escaped_tag);
    Some(escaped_tag.len())
}

/// Whether `rest` consists of metadata and an optional start timestamp, as [`super::RemoteWriteSeries`] writes them.
fn is_metadata_and_start_timestamp(mut rest: &[u8]) -> bool {
    let Some(mut metadata) = take_long_field(METADATA_KEY, &mut rest) else {
        return false;
    };
    let Some([METADATA_TYPE_KEY, 1..CONTINUATION_BIT]) = metadata.split_off(..2) else {
        return false;
    };

    let help = take_long_field(METADATA_HELP_KEY, &mut metadata);
    let unit = take_short_field(METADATA_UNIT_KEY, &mut metadata);
    if help.is_none() || unit.is_none() || !metadata.is_empty() {
        return false;
    }

    match rest {
        [] => true,
        // A non-zero varint of at most 63 bits, in its shortest form.
        [START_TIMESTAMP_KEY, low_bytes @ .., 1..CONTINUATION_BIT] => {
            low_bytes.len() < 9 && low_bytes.iter().all(|&byte| byte >= CONTINUATION_BIT)
        }
        _ => false,
    }
}

/// Like [`take_short_field`], but also accepts a two-byte length.
#[inline]
fn take_long_field<'a>(expected_key: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    const HEADER_BYTES: usize = 3;

    let &[key, low @ CONTINUATION_BIT..=u8::MAX, high @ 1..CONTINUATION_BIT, ..] = *rest else {
        return take_short_field(expected_key, rest);
    };
    let length = usize::from(low & !CONTINUATION_BIT) + (usize::from(high) << 7);

    let field = rest.split_off(..HEADER_BYTES + length)?;
    if key == expected_key {
        field.get(HEADER_BYTES..)
    } else {
        None
    }
}

/// The timestamp of a sample that contains only a float and a timestamp, in that order. A zero float may be omitted.
#[inline]
fn decode_plain_sample_timestamp(sample: &[u8]) -> Option<i64> {
    let mut rest = match sample {
        [SAMPLE_VALUE_KEY, _, _, _, _, _, _, _, _, SAMPLE_TIMESTAMP_KEY, timestamp @ ..] => timestamp,
        [SAMPLE_TIMESTAMP_KEY, timestamp @ ..] => timestamp,
        _ => return None,
    };

    let time_ms = read_varint(&mut rest).ok()?;
    if rest.is_empty() {
        Some(time_ms.cast_signed())
    } else {
        None
    }
}

#[inline(always)]
fn take_label<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut fields = take_long_field(LABEL_KEY, rest)?;
    let name = take_short_field(LABEL_NAME_KEY, &mut fields)?;
    let value = take_long_field(LABEL_VALUE_KEY, &mut fields)?;
    if fields.is_empty() { Some((name, value)) } else { None }
}

/// Consumes a field and returns its content, if it has `expected_key` and a one-byte length.
#[inline]
fn take_short_field<'a>(expected_key: u8, rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let &[key, length @ ..CONTINUATION_BIT] = rest.split_off(..2)? else {
        return None;
    };
    let content = rest.split_off(..usize::from(length))?;
    if key == expected_key { Some(content) } else { None }
}

#[inline]
fn is_plain_lowercase_name(text: &[u8]) -> bool {
    matches!(text, [b'a'..=b'z', ..]) && Charset::LabelName.covers(text)
}
