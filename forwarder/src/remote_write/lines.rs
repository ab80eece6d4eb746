//! Converts between entries and lines. [`exporter_label::sample`] describes the line format.

use topology::exporter_label;
use topology::exporter_label::sample::{split_non_finite_value, write_value_and_timestamp};
use topology::model::LabelExtractionTemplate;

use super::labels::read_labels;
use super::protobuf::{put_fixed64_field, put_message_field, put_nonzero_varint_field};
use super::schema::{self, narrow_field_number};
use super::series::put_label;
use super::{
    LineConversionOmissions, MalformedProtobufError, NAME_LABEL, RemoteWriteEntry, RemoteWriteEntryKind,
    RemoteWriteItem, RemoteWriteSample, RemoteWriteSeries,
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
    let mut labels = Vec::new();
    entries.reserve(2 * lines.len());

    while !parser.rest.is_empty() {
        let (name, value, time_ms) = parser.parse_next().ok_or(MalformedProtobufError)?;
        read_labels(name, templates, &mut labels);

        let entry_start = entries.len();
        let mut label_bytes = 0;
        let mut content_bytes = 0;
        put_message_field(narrow_field_number(schema::V1_REQUEST_SERIES), entries, |out| {
            let content_start = out.len();
            for (label, value) in &labels {
                put_label(label.as_bytes(), value.as_bytes(), out);
            }
            label_bytes = out.len() - content_start;

            put_float_sample(value, time_ms, out);
            content_bytes = out.len() - content_start;
        });

        let content = &entries[entries.len() - content_bytes..];
        on_entry(RemoteWriteEntry {
            bytes: &entries[entry_start..],
            labels: &content[..label_bytes],
            kind: RemoteWriteEntryKind::Float,
            time_ms,
        });
    }
    Ok(())
}

#[inline]
fn put_float_sample(value: f64, time_ms: i64, out: &mut Vec<u8>) {
    put_message_field(narrow_field_number(schema::SERIES_SAMPLES), out, |out| {
        // Always write the value. Otherwise -0 would be omitted as the default and arrive as 0.
        put_fixed64_field(narrow_field_number(schema::SAMPLE_VALUE), value.to_bits(), out);
        put_nonzero_varint_field(narrow_field_number(schema::SAMPLE_TIMESTAMP), time_ms.cast_unsigned(), out);
    });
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
