//! Transcodes a JSON request to protobuf without building a document tree. Does no I/O.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forwarder::remote_write::protobuf::{put_bytes_field, put_fixed64_field, put_message_field, put_varint};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use topology::text::truncate;

use self::OtlpJsonFieldType::{Base64, Double, Fixed64, Flag, Id, Nested, Signed, Temporality, Text, Varint};
use super::{MAX_BODY_BYTES, OtlpError};

/// The fields of a message that [`super::translation`] reads.
struct OtlpMessageSchema(&'static [OtlpFieldSchema]);
/// The JSON name, the protobuf field number, and the type.
type OtlpFieldSchema = (&'static str, u8, OtlpJsonFieldType);

#[derive(Clone, Copy)]
enum OtlpJsonFieldType {
    Text,
    Base64,
    /// A trace ID or span ID in hexadecimal.
    Id,
    Flag,
    Varint,
    Signed,
    Fixed64,
    Double,
    Temporality,
    Nested(&'static OtlpMessageSchema),
}

static EXPORT_REQUEST: OtlpMessageSchema =
    OtlpMessageSchema(&[("resourceMetrics", 1, Nested(&RESOURCE_METRICS))]);
static RESOURCE_METRICS: OtlpMessageSchema =
    OtlpMessageSchema(&[("resource", 1, Nested(&RESOURCE)), ("scopeMetrics", 2, Nested(&SCOPE_METRICS))]);
static RESOURCE: OtlpMessageSchema = OtlpMessageSchema(&[("attributes", 1, Nested(&KEY_VALUE))]);
static SCOPE_METRICS: OtlpMessageSchema =
    OtlpMessageSchema(&[("scope", 1, Nested(&SCOPE)), ("metrics", 2, Nested(&METRIC))]);
static SCOPE: OtlpMessageSchema = OtlpMessageSchema(&[("name", 1, Text), ("version", 2, Text)]);
static METRIC: OtlpMessageSchema = OtlpMessageSchema(&[
    ("name", 1, Text),
    ("description", 2, Text),
    ("unit", 3, Text),
    ("gauge", 5, Nested(&GAUGE_OR_SUM_DATA)),
    ("sum", 7, Nested(&GAUGE_OR_SUM_DATA)),
    ("histogram", 9, Nested(&HISTOGRAM_DATA)),
    ("exponentialHistogram", 10, Nested(&EXPONENTIAL_HISTOGRAM_DATA)),
    ("summary", 11, Nested(&SUMMARY_DATA)),
]);

const TEMPORALITY_FIELD: OtlpFieldSchema = ("aggregationTemporality", 2, Temporality);
static GAUGE_OR_SUM_DATA: OtlpMessageSchema = OtlpMessageSchema(&[
    ("dataPoints", 1, Nested(&NUMBER_POINT)),
    TEMPORALITY_FIELD,
    ("isMonotonic", 3, Flag),
]);
static HISTOGRAM_DATA: OtlpMessageSchema =
    OtlpMessageSchema(&[("dataPoints", 1, Nested(&HISTOGRAM_POINT)), TEMPORALITY_FIELD]);
static EXPONENTIAL_HISTOGRAM_DATA: OtlpMessageSchema =
    OtlpMessageSchema(&[("dataPoints", 1, Nested(&EXPONENTIAL_HISTOGRAM_POINT)), TEMPORALITY_FIELD]);
static SUMMARY_DATA: OtlpMessageSchema = OtlpMessageSchema(&[("dataPoints", 1, Nested(&SUMMARY_POINT))]);

const START_TIME_FIELD: OtlpFieldSchema = ("startTimeUnixNano", 2, Fixed64);
const TIME_FIELD: OtlpFieldSchema = ("timeUnixNano", 3, Fixed64);
const COUNT_FIELD: OtlpFieldSchema = ("count", 4, Fixed64);
const SUM_FIELD: OtlpFieldSchema = ("sum", 5, Double);
static NUMBER_POINT: OtlpMessageSchema = OtlpMessageSchema(&[
    ("attributes", 7, Nested(&KEY_VALUE)),
    START_TIME_FIELD,
    TIME_FIELD,
    ("asDouble", 4, Double),
    ("asInt", 6, Fixed64),
    ("exemplars", 5, Nested(&EXEMPLAR)),
    ("flags", 8, Varint),
]);
static HISTOGRAM_POINT: OtlpMessageSchema = OtlpMessageSchema(&[
    ("attributes", 9, Nested(&KEY_VALUE)),
    START_TIME_FIELD,
    TIME_FIELD,
    COUNT_FIELD,
    SUM_FIELD,
    ("bucketCounts", 6, Fixed64),
    ("explicitBounds", 7, Double),
    ("exemplars", 8, Nested(&EXEMPLAR)),
    ("flags", 10, Varint),
]);
static EXPONENTIAL_HISTOGRAM_POINT: OtlpMessageSchema = OtlpMessageSchema(&[
    ("attributes", 1, Nested(&KEY_VALUE)),
    START_TIME_FIELD,
    TIME_FIELD,
    COUNT_FIELD,
    SUM_FIELD,
    ("scale", 6, Signed),
    ("zeroCount", 7, Fixed64),
    ("positive", 8, Nested(&BUCKETS)),
    ("negative", 9, Nested(&BUCKETS)),
    ("flags", 10, Varint),
    ("exemplars", 11, Nested(&EXEMPLAR)),
]);
static BUCKETS: OtlpMessageSchema = OtlpMessageSchema(&[("offset", 1, Signed), ("bucketCounts", 2, Varint)]);
static SUMMARY_POINT: OtlpMessageSchema = OtlpMessageSchema(&[
    ("attributes", 7, Nested(&KEY_VALUE)),
    START_TIME_FIELD,
    TIME_FIELD,
    COUNT_FIELD,
    SUM_FIELD,
    ("quantileValues", 6, Nested(&VALUE_AT_QUANTILE)),
    ("flags", 8, Varint),
]);
static VALUE_AT_QUANTILE: OtlpMessageSchema =
    OtlpMessageSchema(&[("quantile", 1, Double), ("value", 2, Double)]);
static EXEMPLAR: OtlpMessageSchema = OtlpMessageSchema(&[
    ("filteredAttributes", 7, Nested(&KEY_VALUE)),
    ("timeUnixNano", 2, Fixed64),
    ("asDouble", 3, Double),
    ("asInt", 6, Fixed64),
    ("spanId", 4, Id),
    ("traceId", 5, Id),
]);

static KEY_VALUE: OtlpMessageSchema =
    OtlpMessageSchema(&[("key", 1, Text), ("value", 2, Nested(&ANY_VALUE))]);
static ANY_VALUE: OtlpMessageSchema = OtlpMessageSchema(&[
    ("stringValue", 1, Text),
    ("boolValue", 2, Flag),
    ("intValue", 3, Varint),
    ("doubleValue", 4, Double),
    ("arrayValue", 5, Nested(&ARRAY_VALUE)),
    ("kvlistValue", 6, Nested(&KEY_VALUE_LIST)),
    ("bytesValue", 7, Base64),
]);
static ARRAY_VALUE: OtlpMessageSchema = OtlpMessageSchema(&[("values", 1, Nested(&ANY_VALUE))]);
static KEY_VALUE_LIST: OtlpMessageSchema = OtlpMessageSchema(&[("values", 1, Nested(&KEY_VALUE))]);

/// The lengths of the IDs in hexadecimal.
const SPAN_ID_DIGITS: usize = 16;
const TRACE_ID_DIGITS: usize = 32;
/// The endings of the `AggregationTemporality` names, indexed by their values.
const TEMPORALITY_NAMES: [&str; 3] = ["UNSPECIFIED", "DELTA", "CUMULATIVE"];
/// Errors are truncated, because they may quote the body.
const MAX_ERROR_CHARS: usize = 200;

/// Returns the maximum protobuf size for `bytes` bytes of JSON. The two bytes `0,` can expand to nine.
pub(crate) fn max_protobuf_bytes_for_json(bytes: usize) -> usize {
    MAX_BODY_BYTES.min(5 * bytes)
}

pub(crate) fn otlp_json_to_protobuf(json: &[u8]) -> Result<Vec<u8>, OtlpError> {
    let mut out = Vec::new();
    let mut reader = serde_json::Deserializer::from_slice(json);
    let result = reader
        .deserialize_map(JsonObjectTranscoder { schema: &EXPORT_REQUEST, out: &mut out })
        .and_then(|()| reader.end());

    if out.len() > MAX_BODY_BYTES {
        return Err(OtlpError::TooLarge);
    }

    // An empty body is an empty request.
    if let Err(error) = result
        && !json.is_empty()
    {
        let reason = truncate(&error.to_string(), MAX_ERROR_CHARS);
        return Err(OtlpError::MalformedBody(reason));
    }
    Ok(out)
}

/// Appends the fields of an object.
struct JsonObjectTranscoder<'a> {
    schema: &'static OtlpMessageSchema,
    out: &'a mut Vec<u8>,
}

impl<'de> Visitor<'de> for JsonObjectTranscoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self { schema: OtlpMessageSchema(fields), out } = self;
        while let Some(mut key) = map.next_key::<String>()? {
            // The Collector also accepts the field names from the proto file, such as `data_points`.
            key.retain(|char| char != '_');
            match fields.iter().find(|(name, ..)| name.eq_ignore_ascii_case(&key)) {
                Some(&(name, number, kind)) => {
                    map.next_value_seed(JsonFieldTranscoder { name, number, kind, out })?
                }
                None => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Appends one field, or one for each item of a list.
struct JsonFieldTranscoder<'a> {
    name: &'static str,
    number: u8,
    kind: OtlpJsonFieldType,
    out: &'a mut Vec<u8>,
}

impl JsonFieldTranscoder<'_> {
    fn invalid_value_error<E: Error>(&self, description: &str) -> E {
        E::invalid_value(Unexpected::Other(description), self)
    }

    /// Writes the field even if it is 0, because it may be a list item.
    fn write_varint(self, bits: u64) {
        // The low three bits of a tag are the wire type, which is 0 for a varint.
        self.out.push(self.number << 3);
        put_varint(bits, self.out);
    }
}

impl<'de> DeserializeSeed<'de> for JsonFieldTranscoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        if self.out.len() > MAX_BODY_BYTES {
            return Err(self.invalid_value_error("too much data"));
        }
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonFieldTranscoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a valid value for `{}`", self.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Nested(schema) = self.kind else {
            return Err(self.invalid_value_error("an object"));
        };

        let mut result = Ok(());
        put_message_field(self.number, self.out, |out| {
            result = JsonObjectTranscoder { schema, out }.visit_map(map)
        });
        result
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let Self { name, number, kind, out } = self;
        while list
            .next_element_seed(JsonFieldTranscoder { name, number, kind, out })?
            .is_some()
        {}
        Ok(())
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<(), E> {
        if matches!(self.kind, Flag) {
            self.visit_u64(flag.into())
        } else {
            Err(self.invalid_value_error("a boolean"))
        }
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        match self.kind {
            Double => self.visit_f64(number as f64),
            // Only counts and timestamps are unsigned.
            _ if number.cast_signed() < 0 && matches!(self.name, "asInt" | "intValue") => {
                Err(self.invalid_value_error("a number that exceeds 63 bits"))
            }
            _ => self.visit_i64(number.cast_signed()),
        }
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        match self.kind {
            Flag | Varint | Temporality => self.write_varint(number.cast_unsigned()),
            Signed => self.write_varint(zigzag_encode(number)),
            Fixed64 => put_fixed64_field(self.number, number.cast_unsigned(), self.out),
            Double => return self.visit_f64(number as f64),
            _ => return Err(self.invalid_value_error("a number")),
        }
        Ok(())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        if matches!(self.kind, Double) {
            put_fixed64_field(self.number, number.to_bits(), self.out);
            return Ok(());
        }

        match number.to_string().parse() {
            Ok(integer) => self.visit_i64(integer),
            Err(_) => Err(self.invalid_value_error("a number that is not a 64-bit integer")),
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let invalid_string = || self.invalid_value_error::<E>("this string");

        match self.kind {
            Text => put_bytes_field(self.number, text.as_bytes(), self.out),
            // Generic protobuf encoders write IDs in base64, which has a different length.
            Id if matches!(text.len(), SPAN_ID_DIGITS | TRACE_ID_DIGITS) => {
                let bytes = u128::from_str_radix(text, 16)
                    .map_err(|_| invalid_string())?
                    .to_be_bytes();
                let padding = bytes.len() - text.len() / 2;
                put_bytes_field(self.number, &bytes[padding..], self.out);
            }
            Id | Base64 => {
                let bytes = BASE64_STANDARD.decode(text).map_err(|_| invalid_string())?;
                put_bytes_field(self.number, &bytes, self.out);
            }
            Temporality => {
                let number = TEMPORALITY_NAMES
                    .iter()
                    .position(|word| text.ends_with(word))
                    .ok_or_else(invalid_string)?;
                return self.visit_u64(number as u64);
            }
            // Any number may be written as a string.
            _ => {
                if let Ok(number) = text.parse() {
                    return self.visit_u64(number);
                }
                if let Ok(number) = text.parse() {
                    return self.visit_i64(number);
                }
                let number = text.parse().map_err(|_| invalid_string())?;
                return self.visit_f64(number);
            }
        }
        Ok(())
    }
}

fn zigzag_encode(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}
