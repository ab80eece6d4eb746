//! The protobuf field numbers of remote write, named `MESSAGE_FIELD`. A name without a version applies to both 1.0 and
//! 2.0.

use super::protobuf::{WIRE_TYPE_BYTES, WIRE_TYPE_FIXED64, WIRE_TYPE_VARINT, field_key};

pub(super) const V1_REQUEST_SERIES: u64 = 1;
pub(super) const V1_REQUEST_METADATA: u64 = 3;
pub(super) const V2_REQUEST_SYMBOLS: u64 = 4;
pub(super) const V2_REQUEST_SERIES: u64 = 5;

/// The labels of a series or an exemplar.
pub(super) const LABELS: u64 = 1;
pub(super) const V1_LABEL_NAME: u64 = 1;
pub(super) const V1_LABEL_VALUE: u64 = 2;

pub(super) const SERIES_SAMPLES: u64 = 2;
pub(super) const V1_SERIES_EXEMPLARS: u64 = 3;
pub(super) const V1_SERIES_HISTOGRAMS: u64 = 4;
pub(super) const V2_SERIES_HISTOGRAMS: u64 = 3;
pub(super) const V2_SERIES_EXEMPLARS: u64 = 4;
// Version 2.0 defines these two, and our storage format adds them to version 1.0.
pub(super) const SERIES_METADATA: u64 = 5;
pub(super) const SERIES_START_TIMESTAMP: u64 = 6;

pub(super) const SAMPLE_VALUE: u64 = 1;
pub(super) const SAMPLE_TIMESTAMP: u64 = 2;
pub(super) const V2_SAMPLE_START_TIMESTAMP: u64 = 3;

pub(super) const HISTOGRAM_FLOAT_COUNT: u64 = 2;
pub(super) const HISTOGRAM_POSITIVE_SPANS: u64 = 11;
pub(super) const HISTOGRAM_TIMESTAMP: u64 = 15;
pub(super) const V2_HISTOGRAM_START_TIMESTAMP: u64 = 17;
pub(super) const SPAN_LENGTH: u64 = 2;

pub(super) const EXEMPLAR_VALUE: u64 = 2;
pub(super) const EXEMPLAR_TIMESTAMP: u64 = 3;

pub(super) const METADATA_TYPE: u64 = 1;
pub(super) const V1_METADATA_FAMILY_NAME: u64 = 2;
pub(super) const V1_METADATA_HELP: u64 = 4;
pub(super) const V1_METADATA_UNIT: u64 = 5;
pub(super) const V2_METADATA_HELP: u64 = 3;
pub(super) const V2_METADATA_UNIT: u64 = 4;

/// Narrows a field number for the writers in [`super::protobuf`], which support only one-byte keys.
pub(super) const fn narrow_field_number(field_number: u64) -> u8 {
    debug_assert!(field_number < 16);
    field_number.to_le_bytes()[0]
}

// The first byte of each field that the fast paths read or write.
pub(super) const SERIES_KEY: u8 = field_key(narrow_field_number(V1_REQUEST_SERIES), WIRE_TYPE_BYTES);
pub(super) const LABEL_KEY: u8 = field_key(narrow_field_number(LABELS), WIRE_TYPE_BYTES);
pub(super) const LABEL_NAME_KEY: u8 = field_key(narrow_field_number(V1_LABEL_NAME), WIRE_TYPE_BYTES);
pub(super) const LABEL_VALUE_KEY: u8 = field_key(narrow_field_number(V1_LABEL_VALUE), WIRE_TYPE_BYTES);
pub(super) const SAMPLE_KEY: u8 = field_key(narrow_field_number(SERIES_SAMPLES), WIRE_TYPE_BYTES);
pub(super) const SAMPLE_VALUE_KEY: u8 = field_key(narrow_field_number(SAMPLE_VALUE), WIRE_TYPE_FIXED64);
pub(super) const SAMPLE_TIMESTAMP_KEY: u8 =
    field_key(narrow_field_number(SAMPLE_TIMESTAMP), WIRE_TYPE_VARINT);
pub(super) const METADATA_KEY: u8 = field_key(narrow_field_number(SERIES_METADATA), WIRE_TYPE_BYTES);
pub(super) const METADATA_TYPE_KEY: u8 = field_key(narrow_field_number(METADATA_TYPE), WIRE_TYPE_VARINT);
pub(super) const METADATA_HELP_KEY: u8 = field_key(narrow_field_number(V1_METADATA_HELP), WIRE_TYPE_BYTES);
pub(super) const METADATA_UNIT_KEY: u8 = field_key(narrow_field_number(V1_METADATA_UNIT), WIRE_TYPE_BYTES);
pub(super) const START_TIMESTAMP_KEY: u8 =
    field_key(narrow_field_number(SERIES_START_TIMESTAMP), WIRE_TYPE_VARINT);
