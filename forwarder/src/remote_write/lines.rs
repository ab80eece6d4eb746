//! Converts between entries and lines. [`exporter_label::sample`] describes the line format.

use std::borrow::Cow;
use std::collections::BTreeMap;

use topology::exporter_label;
use topology::exporter_label::sample::{split_non_finite_value, write_value_and_timestamp};
use topology::model::{self, LabelExtractionTemplate};

use super::protobuf::{put_fixed64_field, put_nonzero_varint_field};
use super::schema::{self, narrow_field_number};
use super::{
    LabelPair, LineConversionOmissions, MalformedProtobufError, NAME_LABEL, RemoteWriteItem,
    RemoteWriteSample, RemoteWriteSeries,
};
use crate::sizes::MAX_LINE_BYTES;

/// The maximum length of a line after the series name.
const MAX_SAMPLE_BYTES: usize = 56;
const MAX_LINE_BYTES_WITH_NEWLINE: usize = MAX_LINE_BYTES + 1;
const NAME_LABEL_STR: &str = "__name__";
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
/// its sum and its count. Returns counts of the omitted data.
pub(super) fn write_item_as_lines(
    item: &RemoteWriteItem<'_>,
    summarizes_histograms: bool,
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

    let name = series.tagged_name().ok_or(MalformedProtobufError)?;
    for point in &series.points {
        if let Some(bits) = point.float_bits {
            if !try_write_line(&name, f64::from_bits(bits), point.time_ms, text) {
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

/// Appends an entry for each of the stored `lines`. `templates` extract labels from dotted names.
pub(crate) fn encode_lines_as_entries(
    lines: &[u8],
    templates: &[LabelExtractionTemplate],
    entries: &mut Vec<u8>,
) -> Result<(), MalformedProtobufError> {
    let mut bytes = Vec::new();
    for line in str::from_utf8(lines).map_err(|_| MalformedProtobufError)?.lines() {
        let (name, value, time_ms) = parse_line(line).ok_or(MalformedProtobufError)?;

        bytes.clear();
        // Always write the value. Otherwise -0 would be omitted as the default and arrive as 0.
        put_fixed64_field(narrow_field_number(schema::SAMPLE_VALUE), value.to_bits(), &mut bytes);
        put_nonzero_varint_field(
            narrow_field_number(schema::SAMPLE_TIMESTAMP),
            time_ms.cast_unsigned(),
            &mut bytes,
        );
        let point = RemoteWriteSample { float_bits: Some(value.to_bits()), time_ms, bytes: &bytes };

        let labels = labels_from_series_name(name, templates);
        RemoteWriteSeries::default()
            .with_labels(&labels)
            .encode_entry(Some(&point), &[], None, entries);
    }
    Ok(())
}

/// Parses a line into series name, value, and timestamp in ms since the Unix epoch.
fn parse_line(line: &str) -> Option<(&str, f64, i64)> {
    let (rest, timestamp) = line.rsplit_once(' ')?;
    let (name_text, value_text) = rest.rsplit_once(' ')?;

    // A non-finite value is stored in a tag of the name.
    let (name, value) = match split_non_finite_value(name_text) {
        Some(name_and_value) => name_and_value,
        None => (name_text, value_text.parse().ok()?),
    };
    Some((name, value, parse_timestamp_ms(timestamp)?))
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

/// The labels of a series, sorted by name. Graphite tags (`name;tag=value`) become labels. A tag that collides with a
/// label from the path gets a prefix, as in Prometheus. A tag can never override the metric name.
///
/// Names received by remote write are preserved.
pub fn labels_from_series_name(name: &str, templates: &[LabelExtractionTemplate]) -> Vec<(String, String)> {
    let mut parts = name.split(';');
    let path = parts.next().unwrap_or_default();
    let is_verbatim = parts.clone().any(exporter_label::is_verbatim_marker_tag);
    let path = if is_verbatim {
        exporter_label::sample::decode_verbatim_path(path)
    } else {
        path.into()
    };

    let template_match = if is_verbatim {
        None
    } else {
        templates.iter().find_map(|template| template.extract_series(&path))
    };
    let series =
        template_match.unwrap_or_else(|| model::LabeledSeries { name: path.to_string(), labels: Vec::new() });
    let path_labels = series
        .labels
        .iter()
        .map(|&(label, value)| (label.to_owned(), value.to_owned()));

    // As in Graphite, the last of two tags with the same name wins.
    let tags: BTreeMap<_, _> = exporter_label::decode_labels(parts).collect();
    let tag_labels = tags.into_iter().map(|(tag, value)| {
        let label = label_name_for_tag(tag, is_verbatim);
        let collides = series.labels.iter().any(|(path_label, _)| *path_label == label);
        let label = if collides {
            format!("exported_{label}")
        } else {
            label.into_owned()
        };
        (label, value.into_owned())
    });

    build_sorted_labels(series.name, path_labels.chain(tag_labels))
}

/// A verbatim tag keeps its original name, unless that is empty or could be mistaken for the metric name.
fn label_name_for_tag(tag: &str, is_verbatim: bool) -> Cow<'_, str> {
    if !is_verbatim {
        return sanitize_label_name(tag.into());
    }

    let original_name = exporter_label::percent_decode(tag);
    if original_name.is_empty() || exporter_label::resembles_metric_name_label(&original_name) {
        return sanitize_label_name(original_name);
    }
    original_name
}

/// Sanitizes the names in `labels` so that every database accepts them. `None` if no change is needed.
pub(crate) fn sanitize_labels_if_needed(labels: &[LabelPair<'_>]) -> Option<Vec<(String, String)>> {
    let is_plain = |&(label, value): &LabelPair<'_>| match label {
        NAME_LABEL => exporter_label::sample::is_classic_prometheus_name(value, b"_:"),
        _ => exporter_label::sample::is_classic_prometheus_name(label, b"_"),
    };
    if labels.iter().all(is_plain) {
        return None;
    }

    let (_, original_name) = labels.iter().find(|(label, _)| *label == NAME_LABEL)?;
    let original_name = String::from_utf8_lossy(original_name);
    let metric_name = LabelExtractionTemplate::whole_name()
        .extract_series(&original_name)?
        .name;

    let other_labels = labels
        .iter()
        .filter(|(label, _)| *label != NAME_LABEL)
        .map(|&(label, value)| {
            let label = sanitize_label_name(String::from_utf8_lossy(label));
            (label.into_owned(), String::from_utf8_lossy(value).into_owned())
        });
    Some(build_sorted_labels(metric_name, other_labels))
}

fn build_sorted_labels(
    name: String,
    other_labels: impl Iterator<Item = (String, String)>,
) -> Vec<(String, String)> {
    let mut labels: Vec<_> = other_labels.filter(|(_, value)| !value.is_empty()).collect();

    // Prometheus drops a series without a name.
    let name = if name.is_empty() { "_".to_owned() } else { name };
    labels.push((NAME_LABEL_STR.to_owned(), name));

    labels.sort_unstable();
    // A series with a duplicate label would be rejected.
    labels.dedup_by(|(label, _), (previous_label, _)| label == previous_label);
    labels
}

/// Sanitizes a label name to letters, digits and `_`, with no leading digit. The result is never `__name__`.
fn sanitize_label_name(name: Cow<'_, str>) -> Cow<'_, str> {
    let is_forbidden = |char: char| !char.is_ascii_alphanumeric() && char != '_';
    let name = if name.contains(is_forbidden) {
        name.replace(is_forbidden, "_").into()
    } else {
        name
    };

    let is_usable = name.starts_with(|char: char| !char.is_ascii_digit()) && name != NAME_LABEL_STR;
    if is_usable { name } else { format!("_{name}").into() }
}

impl<'a> RemoteWriteSeries<'a> {
    /// Replaces the labels of the series. `labels` must be sorted by name.
    #[must_use]
    pub fn with_labels(self, labels: &'a [(String, String)]) -> Self {
        Self {
            labels: labels
                .iter()
                .map(|(name, value)| (name.as_bytes(), value.as_bytes()))
                .collect(),
            ..self
        }
    }
}
