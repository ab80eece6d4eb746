//! Converts between entries and lines. [`exporter_label::sample`] describes the line format.

use std::ops::Range;

use topology::exporter_label;
use topology::exporter_label::sample::{split_non_finite_value, write_value_and_timestamp};
use topology::model::LabelExtractionTemplate;

use super::labels::{read_labels, read_plain_labels};
use super::protobuf::{put_fixed64_field, put_message_field, put_nonzero_varint_field, put_varint};
use super::schema::{self, SERIES_KEY, narrow_field_number};
use super::series::{encoded_label_len, put_label};
use super::{
    LabelPair, LineConversionOmissions, MalformedProtobufError, NAME_LABEL, RemoteWriteEntry,
    RemoteWriteEntryKind, RemoteWriteItem, RemoteWriteSample, RemoteWriteSeries,
};
use crate::sizes::MAX_LINE_BYTES;

/// The maximum length of a line after the series name.
const MAX_SAMPLE_BYTES: usize = 56;
const MAX_LINE_BYTES_WITH_NEWLINE: usize = MAX_LINE_BYTES + 1;
const HISTOGRAM_SUFFIXES: [&[u8]; 2] = [b"_sum", b"_count"];
/// The NaN with which Prometheus ends a series. A native histogram has it as its sum.
const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;

/// The maximum length of a line whose series name is `name_bytes` long.
pub(super) fn max_line_bytes(name_bytes: usize) -> usize {
    (name_bytes + MAX_SAMPLE_BYTES).min(MAX_LINE_BYTES_WITH_NEWLINE)
}

/// The maximum length of the lines for a native histogram whose series name is `name_bytes` long.
pub(super) fn max_histogram_line_bytes(name_bytes: usize) -> usize {
    HISTOGRAM_SUFFIXES
        .iter()
        .map(|suffix| max_line_bytes(name_bytes + suffix.len()))
        .sum()
}

/// Appends one line per float sample in `item`. With `summarizes_histograms`, a native histogram becomes two lines, for
/// its sum and its count. `name` is a scratch buffer. Returns counts of the omitted data.
pub(super) fn write_item_as_lines(
    item: &RemoteWriteItem<'_>,
    summarizes_histograms: bool,
    name: &mut String,
    text: &mut String,
) -> Result<LineConversionOmissions, MalformedProtobufError> {
    let RemoteWriteItem::Series(series) = item else {
        return Ok(LineConversionOmissions { metadata: 1, ..LineConversionOmissions::default() });
    };

    let mut omitted = LineConversionOmissions {
        exemplars: series.exemplars.len() as u64,
        ..LineConversionOmissions::default()
    };
    if series.metadata.is_some() {
        omitted.metadata = 1;
    }

    name.clear();
    series.write_tagged_name(name).ok_or(MalformedProtobufError)?;
    for point in &series.points {
        if let Some(bits) = point.float_bits {
            if !try_write_line(name, f64::from_bits(bits), point.time_ms, text) {
                omitted.long_samples += 1;
            }
            continue;
        }

        omitted.histograms += 1;
        if summarizes_histograms {
            write_sum_and_count(series, point, text).ok_or(MalformedProtobufError)?;
        }
    }
    Ok(omitted)
}

/// Appends the sum and the count of a native histogram, under the names that a classic histogram has for them.
fn write_sum_and_count(
    series: &RemoteWriteSeries<'_>,
    histogram: &RemoteWriteSample<'_>,
    text: &mut String,
) -> Option<()> {
    let [sum, count] = histogram.sum_and_count()?;
    let count = if sum.to_bits() == STALE_MARKER_BITS { sum } else { count };

    let name_index = series.labels.iter().position(|(label, _)| *label == NAME_LABEL)?;
    for (suffix, value) in HISTOGRAM_SUFFIXES.into_iter().zip([sum, count]) {
        let metric_name = [series.labels[name_index].1, suffix].concat();
        let mut labels = series.labels.clone();
        labels[name_index].1 = &metric_name;

        let name = RemoteWriteSeries { labels, ..RemoteWriteSeries::default() }.tagged_name()?;
        try_write_line(&name, value, histogram.time_ms, text);
    }
    Some(())
}

/// Appends the line for a sample. Returns false if `name` is too long for a line.
fn try_write_line(name: &str, value: f64, time_ms: i64, text: &mut String) -> bool {
    let line_start = text.len();
    text.push_str(name);
    write_value_and_timestamp(value, time_ms, text);
    if text.len() - line_start > MAX_LINE_BYTES_WITH_NEWLINE {
        text.replace_range(line_start..line_start + name.len(), &exporter_label::omit_original_labels(name));
    }

    let fits = text.len() - line_start <= MAX_LINE_BYTES_WITH_NEWLINE;
    if !fits {
        text.truncate(line_start);
    }
    fits
}

/// Appends an entry for each of the stored `lines`, and passes it to `on_entry`. `templates` extract labels from dotted
/// names.
pub(crate) fn encode_lines_as_entries(
    lines: &[u8],
    templates: &[LabelExtractionTemplate],
    entries: &mut Vec<u8>,
    mut on_entry: impl FnMut(RemoteWriteEntry<'_>),
) -> Result<(), MalformedProtobufError> {
    let mut parser = StoredLineParser::new(str::from_utf8(lines).map_err(|_| MalformedProtobufError)?);
    let mut plain_labels = Vec::new();
    let mut labels = Vec::new();
    let mut sample = FloatSampleField::default();
    entries.reserve(2 * lines.len());

    while !parser.rest.is_empty() {
        let (name, value, time_ms) = parser.parse_next().ok_or(MalformedProtobufError)?;
        let sample = sample.encode(value, time_ms);

        let entry_start = entries.len();
        let label_bytes = if templates.is_empty() && read_plain_labels(name, &mut plain_labels).is_some() {
            put_entry(plain_labels.iter().copied(), sample, entries)
        } else {
            read_labels(name, templates, &mut labels);
            put_entry(
                labels
                    .iter()
                    .map(|(label, value)| (label.as_bytes(), value.as_bytes())),
                sample,
                entries,
            )
        };

        let labels_end = entries.len() - sample.len();
        on_entry(RemoteWriteEntry {
            bytes: &entries[entry_start..],
            labels: &entries[labels_end - label_bytes..labels_end],
            kind: RemoteWriteEntryKind::Float,
            time_ms,
        });
    }
    Ok(())
}

/// Appends a series with these `labels` and the encoded `sample`. Returns the size of the encoded labels.
#[inline]
fn put_entry<'a>(
    labels: impl Iterator<Item = LabelPair<'a>> + Clone,
    sample: &[u8],
    out: &mut Vec<u8>,
) -> usize {
    let label_bytes: usize = labels
        .clone()
        .map(|(label, value)| encoded_label_len(label, value))
        .sum();

    out.push(SERIES_KEY);
    put_varint((label_bytes + sample.len()) as u64, out);
    for (label, value) in labels {
        put_label(label, value, out);
    }
    out.extend_from_slice(sample);
    label_bytes
}

/// The encoded sample of the previous line. Most lines repeat its timestamp, so only the value has to be replaced.
#[derive(Default)]
struct FloatSampleField {
    bytes: Vec<u8>,
    time_ms: Option<i64>,
}

impl FloatSampleField {
    /// The value follows the key and the length of the sample, and its own key.
    const VALUE_RANGE: Range<usize> = 3..11;

    #[inline]
    fn encode(&mut self, value: f64, time_ms: i64) -> &[u8] {
        if self.time_ms != Some(time_ms) {
            self.time_ms = Some(time_ms);
            self.bytes.clear();
            put_message_field(narrow_field_number(schema::SERIES_SAMPLES), &mut self.bytes, |out| {
                // Always write the value. Otherwise -0 would be omitted as the default and arrive as 0.
                put_fixed64_field(narrow_field_number(schema::SAMPLE_VALUE), 0, out);
                put_nonzero_varint_field(
                    narrow_field_number(schema::SAMPLE_TIMESTAMP),
                    time_ms.cast_unsigned(),
                    out,
                );
            });
        }

        self.bytes[Self::VALUE_RANGE].copy_from_slice(&value.to_le_bytes());
        &self.bytes
    }
}

/// Parses the lines of a batch.
struct StoredLineParser<'a> {
    rest: &'a str,
    /// The previous line's timestamp, as text and in ms. Most lines repeat it.
    last_timestamp: Option<(&'a str, i64)>,
}

impl<'a> StoredLineParser<'a> {
    fn new(lines: &'a str) -> Self {
        Self { rest: lines, last_timestamp: None }
    }

    /// Returns the series name, the value, and the timestamp in ms since the Unix epoch. `None` for a malformed line.
    fn parse_next(&mut self) -> Option<(&'a str, f64, i64)> {
        let line_end = memchr::memchr(b'\n', self.rest.as_bytes()).unwrap_or(self.rest.len());
        let line = self.rest[..line_end].trim_ascii_end();
        self.rest = self.rest.get(line_end + 1..).unwrap_or_default();

        let mut spaces = memchr::memrchr_iter(b' ', line.as_bytes());
        let value_end = spaces.next()?;
        let name_end = spaces.next()?;

        let timestamp = &line[value_end + 1..];
        let time_ms = match self.last_timestamp {
            Some((text, time_ms)) if text == timestamp => time_ms,
            _ => parse_timestamp_ms(timestamp)?,
        };
        self.last_timestamp = Some((timestamp, time_ms));

        // A non-finite value is stored in a tag of the name.
        let name = &line[..name_end];
        match split_non_finite_value(name) {
            Some((name, value)) => Some((name, value, time_ms)),
            None => Some((name, line[name_end + 1..value_end].parse().ok()?, time_ms)),
        }
    }
}

/// Parses seconds with an optional fraction, which is padded or truncated to three digits.
fn parse_timestamp_ms(timestamp: &str) -> Option<i64> {
    let (seconds, fraction) = timestamp.split_once('.').unwrap_or((timestamp, ""));
    let seconds: u32 = seconds.parse().ok()?;

    let mut ms = 0;
    for digit in fraction.chars().chain(['0'; 3]).take(3) {
        ms = ms * 10 + i64::from(digit.to_digit(10)?);
    }
    Some(i64::from(seconds) * 1000 + ms)
}
