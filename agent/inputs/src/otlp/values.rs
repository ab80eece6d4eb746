//! Converts attributes, exemplars and exponential histograms to their Prometheus representation. Does no I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forwarder::remote_write::protobuf::{
    put_bytes_field, put_fixed64_field, put_message_field, put_nonzero_varint_field,
};

use super::messages::{
    AggregationTemporality, ExponentialBuckets, ExponentialHistogramDataPoint, NativeBucketSpan,
    NativeHistogram, OtlpAnyValue, OtlpAnyValueKind, OtlpExemplar, prometheus_field,
};

pub(super) const NS_PER_MS: u64 = 1_000_000;
/// The bit pattern of the Prometheus staleness marker.
pub(super) const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;
/// Prometheus drops an exemplar whose labels exceed this many characters.
const MAX_EXEMPLAR_LABEL_CHARS: usize = 128;
/// The reset hint of a native histogram whose counts may fall.
const RESET_HINT_GAUGE: u32 = 3;
/// The scales that a native histogram may have.
const MIN_HISTOGRAM_SCALE: i32 = -4;
const MAX_HISTOGRAM_SCALE: i32 = 8;
/// A bucket index has 32 bits, so a larger shift would merge no more buckets.
const MAX_BUCKET_SHIFT: i32 = 32;
/// The width of a native histogram's zero bucket.
const ZERO_THRESHOLD: f64 = 1e-128;
/// Floats of these magnitudes are formatted without an exponent.
const PLAIN_FLOAT_RANGE: Range<f64> = 1e-6..1e21;

/// Formats an attribute value. Lists and maps become JSON.
pub(super) fn format_attribute_value(value: OtlpAnyValue) -> String {
    match value.value {
        None => String::new(),
        Some(OtlpAnyValueKind::String(text)) => text,
        Some(OtlpAnyValueKind::Bool(flag)) => flag.to_string(),
        Some(OtlpAnyValueKind::Int(number)) => number.to_string(),
        Some(OtlpAnyValueKind::Double(number)) => format_float(number),
        Some(OtlpAnyValueKind::Bytes(bytes)) => BASE64_STANDARD.encode(bytes),
        Some(OtlpAnyValueKind::Array(list)) => {
            let items: Vec<_> = list.values.into_iter().map(format_as_json).collect();
            format!("[{}]", items.join(","))
        }
        Some(OtlpAnyValueKind::Kvlist(map)) => {
            let entries: BTreeMap<_, _> =
                map.values.into_iter().map(|entry| (entry.key, entry.value)).collect();
            let pairs: Vec<_> = entries
                .into_iter()
                .map(|(key, value)| format!("{}:{}", quote_json_string(key), format_as_json(value)))
                .collect();
            format!("{{{}}}", pairs.join(","))
        }
    }
}

/// Formats a float like `0.5`, `1e+21`, `1e-7` or `Infinity`.
fn format_float(number: f64) -> String {
    if number == 0.0 || PLAIN_FLOAT_RANGE.contains(&number.abs()) {
        return number.to_string();
    }
    format!("{number:e}")
        .replace('e', "e+")
        .replace("+-", "-")
        .replace("inf", "Infinity")
}

fn format_as_json(value: OtlpAnyValue) -> String {
    match value.value {
        None => "null".to_owned(),
        Some(OtlpAnyValueKind::String(_) | OtlpAnyValueKind::Bytes(_)) => {
            quote_json_string(format_attribute_value(value))
        }
        Some(_) => format_attribute_value(value),
    }
}

fn quote_json_string(text: String) -> String {
    serde_json::Value::String(text).to_string()
}

/// Appends a label of a series or an exemplar. Its value is the concatenation of `value_parts`.
pub(super) fn put_label(name: &str, value_parts: [&str; 2], out: &mut Vec<u8>) {
    put_message_field(prometheus_field::LABELS, out, |out| {
        put_bytes_field(prometheus_field::LABEL_NAME, name.as_bytes(), out);
        put_message_field(prometheus_field::LABEL_VALUE, out, |out| {
            for part in &value_parts {
                out.extend_from_slice(part.as_bytes());
            }
        });
    });
}

impl OtlpExemplar {
    pub(super) fn value(&self) -> f64 {
        match (self.as_double, self.as_int) {
            (Some(float), _) => float,
            (None, Some(integer)) => integer as f64,
            (None, None) => 0.0,
        }
    }

    /// Appends the exemplar to its series. Its attributes are kept only if all of them fit.
    pub(super) fn append_to_series(self, out: &mut Vec<u8>) {
        let value = self.value();

        let mut id_labels = BTreeMap::new();
        for (name, id) in [("span_id", self.span_id), ("trace_id", self.trace_id)] {
            let is_set = id.iter().any(|&byte| byte != 0);
            if is_set {
                id_labels.insert(name.to_owned(), to_hex(&id));
            }
        }

        let mut labels: BTreeMap<_, _> = self
            .filtered_attributes
            .into_iter()
            .map(|attribute| (attribute.key, format_attribute_value(attribute.value)))
            .collect();
        labels.extend(id_labels.clone());

        let total_chars: usize = labels
            .iter()
            .map(|(name, text)| name.chars().count() + text.chars().count())
            .sum();
        if total_chars > MAX_EXEMPLAR_LABEL_CHARS {
            labels = id_labels;
        }

        put_message_field(prometheus_field::SERIES_EXEMPLARS, out, |out| {
            for (name, text) in labels {
                put_label(&name, [&text, ""], out);
            }
            put_fixed64_field(prometheus_field::EXEMPLAR_VALUE, value.to_bits(), out);
            put_nonzero_varint_field(
                prometheus_field::EXEMPLAR_TIMESTAMP,
                self.time_unix_nano / NS_PER_MS,
                out,
            );
        });
    }
}

fn to_hex(bytes: &[u8]) -> String {
    let nibbles = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0x0f]);
    nibbles
        .filter_map(|nibble| char::from_digit(nibble.into(), 16))
        .collect()
}

/// Converts a point to a native histogram, merging buckets that are too narrow. Returns `None` if the buckets are wider
/// than Prometheus allows.
pub(super) fn to_native_histogram(
    point: &ExponentialHistogramDataPoint,
    is_stale: bool,
    temporality: AggregationTemporality,
) -> Option<NativeHistogram> {
    if point.scale < MIN_HISTOGRAM_SCALE {
        return None;
    }

    let schema = point.scale.min(MAX_HISTOGRAM_SCALE);
    let shift = (point.scale - schema).min(MAX_BUCKET_SHIFT);
    let (positive_span, positive_deltas) = merge_and_delta_encode_buckets(&point.positive, shift);
    let (negative_span, negative_deltas) = merge_and_delta_encode_buckets(&point.negative, shift);

    Some(NativeHistogram {
        count: if is_stale { STALE_MARKER_BITS } else { point.count },
        sum: if is_stale {
            f64::from_bits(STALE_MARKER_BITS)
        } else {
            point.sum.unwrap_or_default()
        },
        schema,
        zero_threshold: ZERO_THRESHOLD,
        zero_count: point.zero_count,
        negative_span,
        negative_deltas,
        positive_span,
        positive_deltas,
        reset_hint: match temporality {
            AggregationTemporality::Delta => RESET_HINT_GAUGE,
            AggregationTemporality::Cumulative => 0,
        },
        time_ms: point.time_unix_nano / NS_PER_MS,
    })
}

/// Merges groups of 2 ^ `shift` buckets. Returns their span and the delta-encoded counts.
fn merge_and_delta_encode_buckets(
    buckets: &ExponentialBuckets,
    shift: i32,
) -> (Option<NativeBucketSpan>, Vec<i64>) {
    let merged_indexes = (i64::from(buckets.offset)..).map(|index| index >> shift);
    let indexed_counts: Vec<_> = merged_indexes.zip(&buckets.bucket_counts).collect();
    let Some(&(first_index, _)) = indexed_counts.first() else {
        return (None, Vec::new());
    };

    let mut deltas = Vec::new();
    let mut previous_count = 0_u64;
    for group in indexed_counts.chunk_by(|(index, _), (next_index, _)| index == next_index) {
        let count = group.iter().fold(0_u64, |sum, (_, count)| sum.wrapping_add(**count));
        deltas.push(count.wrapping_sub(previous_count).cast_signed());
        previous_count = count;
    }

    // OpenTelemetry indexes a bucket by its lower bound, Prometheus by its upper bound.
    let offset = i32::try_from(first_index + 1).unwrap_or(i32::MAX);
    (Some(NativeBucketSpan { offset, length: deltas.len() as u64 }), deltas)
}
