//! Protobuf types: the `opentelemetry.proto.metrics.v1` data points, reduced to the fields that Prometheus uses, and
//! the Prometheus native histogram.
//!
//! Two encoded bytes can expand to a hundred in memory, so points are decoded one at a time and the enclosing messages
//! have no types. Attributes are decoded separately, because most of them repeat.

use prost::{Message, Oneof};

/// Field numbers of the OTLP messages that are read without a type, named `MESSAGE_FIELD`.
pub(super) mod otlp_field {
    pub(crate) const REQUEST_RESOURCE_METRICS: u64 = 1;
    pub(crate) const RESOURCE_METRICS_RESOURCE: u64 = 1;
    pub(crate) const RESOURCE_METRICS_SCOPE_METRICS: u64 = 2;
    pub(crate) const RESOURCE_ATTRIBUTES: u64 = 1;
    pub(crate) const SCOPE_METRICS_SCOPE: u64 = 1;
    pub(crate) const SCOPE_METRICS_METRICS: u64 = 2;
    pub(crate) const SCOPE_NAME: u64 = 1;
    pub(crate) const SCOPE_VERSION: u64 = 2;

    pub(crate) const METRIC_NAME: u64 = 1;
    pub(crate) const METRIC_DESCRIPTION: u64 = 2;
    pub(crate) const METRIC_UNIT: u64 = 3;
    pub(crate) const METRIC_GAUGE: u64 = 5;
    pub(crate) const METRIC_SUM: u64 = 7;
    pub(crate) const METRIC_HISTOGRAM: u64 = 9;
    pub(crate) const METRIC_EXPONENTIAL_HISTOGRAM: u64 = 10;
    pub(crate) const METRIC_SUMMARY: u64 = 11;

    // These have the same number in every metric type that has them.
    pub(crate) const DATA_POINTS: u64 = 1;
    pub(crate) const AGGREGATION_TEMPORALITY: u64 = 2;
    pub(crate) const IS_MONOTONIC: u64 = 3;

    pub(crate) const NUMBER_POINT_ATTRIBUTES: u64 = 7;
    pub(crate) const HISTOGRAM_POINT_ATTRIBUTES: u64 = 9;
    pub(crate) const EXPONENTIAL_POINT_ATTRIBUTES: u64 = 1;
    pub(crate) const SUMMARY_POINT_ATTRIBUTES: u64 = 7;
}

/// Field numbers of the remote write 1.0 messages that are written without a type, named `MESSAGE_FIELD`.
pub(super) mod prometheus_field {
    pub(crate) const REQUEST_TIMESERIES: u8 = 1;

    /// The labels of a series or an exemplar.
    pub(crate) const LABELS: u8 = 1;
    pub(crate) const LABEL_NAME: u8 = 1;
    pub(crate) const LABEL_VALUE: u8 = 2;

    pub(crate) const SERIES_SAMPLES: u8 = 2;
    pub(crate) const SERIES_EXEMPLARS: u8 = 3;
    pub(crate) const SERIES_HISTOGRAMS: u8 = 4;
    // These two are extensions of the storage format; see `forwarder::remote_write`.
    pub(crate) const SERIES_METADATA: u8 = 5;
    pub(crate) const SERIES_START_TIMESTAMP: u8 = 6;

    pub(crate) const SAMPLE_VALUE: u8 = 1;
    pub(crate) const SAMPLE_TIMESTAMP: u8 = 2;

    pub(crate) const EXEMPLAR_VALUE: u8 = 2;
    pub(crate) const EXEMPLAR_TIMESTAMP: u8 = 3;

    pub(crate) const METADATA_TYPE: u8 = 1;
    pub(crate) const METADATA_HELP: u8 = 4;
    pub(crate) const METADATA_UNIT: u8 = 5;
}

/// The period that a point of a sum or a histogram covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AggregationTemporality {
    /// The time since the previous point.
    Delta,
    /// The time since a fixed start. Gauges and summaries are treated like this, too.
    Cumulative,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OtlpKeyValue {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(message, required, tag = "2")]
    pub(super) value: OtlpAnyValue,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OtlpAnyValue {
    #[prost(oneof = "OtlpAnyValueKind", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub(super) value: Option<OtlpAnyValueKind>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum OtlpAnyValueKind {
    #[prost(string, tag = "1")]
    String(String),
    #[prost(bool, tag = "2")]
    Bool(bool),
    #[prost(int64, tag = "3")]
    Int(i64),
    #[prost(double, tag = "4")]
    Double(f64),
    #[prost(message, tag = "5")]
    Array(OtlpArrayValue),
    #[prost(message, tag = "6")]
    Kvlist(OtlpKeyValueList),
    #[prost(bytes, tag = "7")]
    Bytes(Vec<u8>),
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OtlpArrayValue {
    #[prost(message, repeated, tag = "1")]
    pub(super) values: Vec<OtlpAnyValue>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OtlpKeyValueList {
    #[prost(message, repeated, tag = "1")]
    pub(super) values: Vec<OtlpKeyValue>,
}

/// A point of a gauge or a sum.
#[derive(Clone, PartialEq, Message)]
pub(super) struct NumberDataPoint {
    #[prost(fixed64, tag = "2")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) time_unix_nano: u64,
    #[prost(double, optional, tag = "4")]
    pub(super) as_double: Option<f64>,
    #[prost(sfixed64, optional, tag = "6")]
    pub(super) as_int: Option<i64>,
    #[prost(message, repeated, tag = "5")]
    pub(super) exemplars: Vec<OtlpExemplar>,
    #[prost(uint32, tag = "8")]
    pub(super) flags: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct HistogramDataPoint {
    #[prost(fixed64, tag = "2")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) time_unix_nano: u64,
    #[prost(fixed64, tag = "4")]
    pub(super) count: u64,
    #[prost(double, optional, tag = "5")]
    pub(super) sum: Option<f64>,
    #[prost(fixed64, repeated, tag = "6")]
    pub(super) bucket_counts: Vec<u64>,
    #[prost(double, repeated, tag = "7")]
    pub(super) explicit_bounds: Vec<f64>,
    #[prost(message, repeated, tag = "8")]
    pub(super) exemplars: Vec<OtlpExemplar>,
    #[prost(uint32, tag = "10")]
    pub(super) flags: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ExponentialHistogramDataPoint {
    #[prost(fixed64, tag = "2")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) time_unix_nano: u64,
    #[prost(fixed64, tag = "4")]
    pub(super) count: u64,
    #[prost(double, optional, tag = "5")]
    pub(super) sum: Option<f64>,
    #[prost(sint32, tag = "6")]
    pub(super) scale: i32,
    #[prost(fixed64, tag = "7")]
    pub(super) zero_count: u64,
    #[prost(message, required, tag = "8")]
    pub(super) positive: ExponentialBuckets,
    #[prost(message, required, tag = "9")]
    pub(super) negative: ExponentialBuckets,
    #[prost(uint32, tag = "10")]
    pub(super) flags: u32,
    #[prost(message, repeated, tag = "11")]
    pub(super) exemplars: Vec<OtlpExemplar>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ExponentialBuckets {
    #[prost(sint32, tag = "1")]
    pub(super) offset: i32,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) bucket_counts: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct SummaryDataPoint {
    #[prost(fixed64, tag = "2")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "3")]
    pub(super) time_unix_nano: u64,
    #[prost(fixed64, tag = "4")]
    pub(super) count: u64,
    #[prost(double, tag = "5")]
    pub(super) sum: f64,
    #[prost(message, repeated, tag = "6")]
    pub(super) quantile_values: Vec<ValueAtQuantile>,
    #[prost(uint32, tag = "8")]
    pub(super) flags: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ValueAtQuantile {
    #[prost(double, tag = "1")]
    pub(super) quantile: f64,
    #[prost(double, tag = "2")]
    pub(super) value: f64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct OtlpExemplar {
    #[prost(message, repeated, tag = "7")]
    pub(super) filtered_attributes: Vec<OtlpKeyValue>,
    #[prost(fixed64, tag = "2")]
    pub(super) time_unix_nano: u64,
    #[prost(double, optional, tag = "3")]
    pub(super) as_double: Option<f64>,
    #[prost(sfixed64, optional, tag = "6")]
    pub(super) as_int: Option<i64>,
    #[prost(bytes, tag = "4")]
    pub(super) span_id: Vec<u8>,
    #[prost(bytes, tag = "5")]
    pub(super) trace_id: Vec<u8>,
}

/// `prometheus.Histogram`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct NativeHistogram {
    #[prost(uint64, required, tag = "1")]
    pub(super) count: u64,
    #[prost(double, tag = "3")]
    pub(super) sum: f64,
    #[prost(sint32, tag = "4")]
    pub(super) schema: i32,
    #[prost(double, tag = "5")]
    pub(super) zero_threshold: f64,
    #[prost(uint64, required, tag = "6")]
    pub(super) zero_count: u64,
    #[prost(message, optional, tag = "8")]
    pub(super) negative_span: Option<NativeBucketSpan>,
    #[prost(sint64, repeated, tag = "9")]
    pub(super) negative_deltas: Vec<i64>,
    #[prost(message, optional, tag = "11")]
    pub(super) positive_span: Option<NativeBucketSpan>,
    #[prost(sint64, repeated, tag = "12")]
    pub(super) positive_deltas: Vec<i64>,
    #[prost(uint32, tag = "14")]
    pub(super) reset_hint: u32,
    #[prost(uint64, tag = "15")]
    pub(super) time_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NativeBucketSpan {
    #[prost(sint32, tag = "1")]
    pub(super) offset: i32,
    #[prost(uint64, tag = "2")]
    pub(super) length: u64,
}
