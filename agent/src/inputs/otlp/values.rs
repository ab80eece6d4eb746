//! Converts attributes, exemplars and exponential histograms to their Prometheus representation. Does no I/O.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forwarder::remote_write::protobuf::{put_bytes, put_fixed64, put_nested, put_number};

use super::messages::{Any, AnyValue, Buckets, Exemplar, ExponentialPoint, NativeHistogram, Span};

pub(super) const NS_PER_MS: u64 = 1_000_000;
/// The bit pattern of the Prometheus staleness marker.
pub(super) const STALE: u64 = 0x7ff0_0000_0000_0002;
/// Prometheus drops an exemplar whose labels exceed this many characters.
const EXEMPLAR_CHARS_MAX: usize = 128;
/// The reset hint of a native histogram whose counts may fall.
const GAUGE: u32 = 3;
/// The scales that a native histogram may have.
const SCALE_MIN: i32 = -4;
const SCALE_MAX: i32 = 8;

/// Formats an attribute value. Lists and maps become JSON.
pub(super) fn text(AnyValue { any }: AnyValue) -> String {
    match any {
        None => String::new(),
        Some(Any::Text(text)) => text,
        Some(Any::Flag(flag)) => flag.to_string(),
        Some(Any::Int(number)) => number.to_string(),
        Some(Any::Double(number)) if number == 0.0 || (1e-6..1e21).contains(&number.abs()) => {
            number.to_string()
        }
        Some(Any::Double(number)) => {
            format!("{number:e}").replace('e', "e+").replace("+-", "-").replace("inf", "Infinity")
        }
        Some(Any::Bytes(bytes)) => BASE64_STANDARD.encode(bytes),
        Some(Any::List(list)) => format!("[{}]", Vec::from_iter(list.values.into_iter().map(json)).join(",")),
        Some(Any::Map(map)) => {
            let sorted = BTreeMap::from_iter(map.values.into_iter().map(|it| (it.key, it.value)));
            let pairs = sorted.into_iter().map(|(key, value)| format!("{}:{}", quoted(key), json(value)));
            format!("{{{}}}", Vec::from_iter(pairs).join(","))
        }
    }
}

fn json(value: AnyValue) -> String {
    match value.any {
        None => "null".to_owned(),
        Some(Any::Text(_) | Any::Bytes(_)) => quoted(text(value)),
        Some(_) => text(value),
    }
}

fn quoted(text: String) -> String {
    serde_json::Value::String(text).to_string()
}

/// Appends a label of a series or an exemplar.
pub(super) fn put_label(name: &str, value: [&str; 2], out: &mut Vec<u8>) {
    put_nested(1, out, |out| {
        put_bytes(1, name.as_bytes(), out);
        put_nested(2, out, |out| value.iter().for_each(|part| out.extend_from_slice(part.as_bytes())));
    });
}

impl Exemplar {
    pub(super) fn value(&self) -> f64 {
        self.as_double.or(self.as_int.map(|it| it as f64)).unwrap_or_default()
    }

    /// Appends the exemplar to its series. Its attributes are kept only if all of them fit.
    pub(super) fn put(self, out: &mut Vec<u8>) {
        let value = self.value();
        let hexadecimal = |id: Vec<u8>| {
            String::from_iter(
                id.iter()
                    .flat_map(|byte| [byte >> 4, byte & 15])
                    .filter_map(|it| char::from_digit(it.into(), 16)),
            )
        };
        let ids = [("span_id", self.span_id), ("trace_id", self.trace_id)]
            .into_iter()
            .filter(|(_, id)| id.iter().any(|&byte| byte != 0));
        let ids = BTreeMap::from_iter(ids.map(|(name, id)| (name.to_owned(), hexadecimal(id))));
        let all = BTreeMap::from_iter(
            self.attributes.into_iter().map(|it| (it.key, text(it.value))).chain(ids.clone()),
        );
        let chars = all.iter().flat_map(|(name, value)| name.chars().chain(value.chars())).count();
        put_nested(3, out, |out| {
            for (name, value) in if chars > EXEMPLAR_CHARS_MAX { ids } else { all } {
                put_label(&name, [&value, ""], out);
            }
            put_fixed64(2, value.to_bits(), out);
            put_number(3, self.time_ns / NS_PER_MS, out);
        });
    }
}

/// Converts a point to a native histogram, merging buckets that are too narrow. Returns `None` if the buckets are wider
/// than Prometheus allows.
pub(super) fn native(point: &ExponentialPoint, is_stale: bool, is_delta: bool) -> Option<NativeHistogram> {
    let schema = Some(point.scale.min(SCALE_MAX)).filter(|it| *it >= SCALE_MIN)?;
    let [(positive_span, positive_deltas), (negative_span, negative_deltas)] =
        [&point.positive, &point.negative].map(|buckets| span(buckets, (point.scale - schema).min(32)));
    Some(NativeHistogram {
        count: if is_stale { STALE } else { point.count },
        sum: if is_stale { f64::from_bits(STALE) } else { point.sum.unwrap_or_default() },
        schema,
        zero_threshold: 1e-128,
        zero_count: point.zero_count,
        negative_span,
        negative_deltas,
        positive_span,
        positive_deltas,
        reset_hint: if is_delta { GAUGE } else { 0 },
        time_ms: point.time_ns / NS_PER_MS,
    })
}

/// Merges groups of 2 ^ `shift` buckets. Returns their span and the delta-encoded counts.
fn span(Buckets { offset, counts }: &Buckets, shift: i32) -> (Option<Span>, Vec<i64>) {
    let indexed = Vec::from_iter((i64::from(*offset)..).map(|index| index >> shift).zip(counts));
    let mut before = 0_u64;
    let deltas = Vec::from_iter(indexed.chunk_by(|one, next| one.0 == next.0).map(|joined| {
        let count = joined.iter().fold(0_u64, |sum, (_, count)| sum.wrapping_add(**count));
        count.wrapping_sub(std::mem::replace(&mut before, count)).cast_signed()
    }));
    // OpenTelemetry indexes a bucket by its lower bound, Prometheus by its upper bound.
    let offset = indexed.first().map(|(first, _)| i32::try_from(first + 1).unwrap_or(i32::MAX));
    (offset.map(|offset| Span { offset, length: deltas.len() as u64 }), deltas)
}
