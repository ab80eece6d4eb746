//! Reads the name, the unit and the type of a metric.

use forwarder::remote_write::protobuf::{MalformedProtobufError, ProtobufReader, ProtobufValue};
use line::RejectionReason;

use super::messages::{AggregationTemporality, otlp_field};

/// The maximum length of a metric's name, unit or description.
const MAX_TEXT_BYTES: usize = 4096;

/// The values of `aggregation_temporality`.
const TEMPORALITY_UNSPECIFIED: u64 = 0;
const TEMPORALITY_DELTA: u64 = 1;
const TEMPORALITY_CUMULATIVE: u64 = 2;

/// The metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OtlpMetricType {
    Gauge,
    UpDownSum,
    Counter,
    Histogram,
    ExponentialHistogram,
    Summary,
}

impl OtlpMetricType {
    /// The number of the field that has the attributes of a point.
    pub(super) fn attributes_field(self) -> u64 {
        match self {
            Self::Gauge | Self::UpDownSum | Self::Counter => otlp_field::NUMBER_POINT_ATTRIBUTES,
            Self::Histogram => otlp_field::HISTOGRAM_POINT_ATTRIBUTES,
            Self::ExponentialHistogram => otlp_field::EXPONENTIAL_POINT_ATTRIBUTES,
            Self::Summary => otlp_field::SUMMARY_POINT_ATTRIBUTES,
        }
    }
}

/// A metric whose points are not decoded yet.
pub(super) struct OtlpMetric<'m> {
    pub(super) name: &'m str,
    pub(super) help: &'m str,
    pub(super) unit: &'m str,
    pub(super) kind: OtlpMetricType,
    pub(super) temporality: AggregationTemporality,
    /// The message that contains the points.
    pub(super) points: &'m [u8],
    /// The reason for rejecting all points, if any.
    pub(super) rejection: Option<RejectionReason>,
}

impl<'m> OtlpMetric<'m> {
    /// Returns `None` if the metric has no points of a supported type.
    pub(super) fn parse(message: &'m [u8]) -> Result<Option<Self>, MalformedProtobufError> {
        let mut raw_name: &[u8] = &[];
        let mut raw_help: &[u8] = &[];
        let mut raw_unit: &[u8] = &[];
        let mut data = None;
        let mut fields = ProtobufReader(message);
        while let Some((number, value)) = fields.next()? {
            match number {
                otlp_field::METRIC_NAME => raw_name = value.bytes()?,
                otlp_field::METRIC_DESCRIPTION => raw_help = value.bytes()?,
                otlp_field::METRIC_UNIT => raw_unit = value.bytes()?,
                otlp_field::METRIC_GAUGE => data = Some((OtlpMetricType::Gauge, value.bytes()?)),
                otlp_field::METRIC_SUM => data = Some((OtlpMetricType::UpDownSum, value.bytes()?)),
                otlp_field::METRIC_HISTOGRAM => data = Some((OtlpMetricType::Histogram, value.bytes()?)),
                otlp_field::METRIC_EXPONENTIAL_HISTOGRAM => {
                    data = Some((OtlpMetricType::ExponentialHistogram, value.bytes()?))
                }
                otlp_field::METRIC_SUMMARY => data = Some((OtlpMetricType::Summary, value.bytes()?)),
                _ => {}
            }
        }
        let Some((mut kind, points)) = data else {
            return Ok(None);
        };

        let has_temporality = !matches!(kind, OtlpMetricType::Gauge | OtlpMetricType::Summary);
        let mut temporality = if has_temporality {
            TEMPORALITY_UNSPECIFIED
        } else {
            TEMPORALITY_CUMULATIVE
        };
        let mut data_fields = ProtobufReader(points);
        while let Some(field) = data_fields.next()? {
            match field {
                (otlp_field::AGGREGATION_TEMPORALITY, ProtobufValue::Varint(value)) if has_temporality => {
                    temporality = value;
                }
                (otlp_field::IS_MONOTONIC, ProtobufValue::Varint(1..))
                    if kind == OtlpMetricType::UpDownSum =>
                {
                    kind = OtlpMetricType::Counter;
                }
                _ => {}
            }
        }

        let name = bounded_utf8_prefix(raw_name);
        let help = bounded_utf8_prefix(raw_help);
        let unit = bounded_utf8_prefix(raw_unit);

        // Only the description may be truncated.
        let is_truncated = name.len() != raw_name.len() || unit.len() != raw_unit.len();
        let rejection = if name.is_empty() || is_truncated {
            Some(RejectionReason::Name)
        } else if !matches!(temporality, TEMPORALITY_DELTA | TEMPORALITY_CUMULATIVE) {
            Some(RejectionReason::Delta)
        } else {
            None
        };

        Ok(Some(Self {
            name,
            help,
            unit,
            kind,
            temporality: match temporality {
                TEMPORALITY_DELTA => AggregationTemporality::Delta,
                _ => AggregationTemporality::Cumulative,
            },
            points,
            rejection,
        }))
    }
}

/// Truncates `bytes` at [`MAX_TEXT_BYTES`], or before the first invalid UTF-8.
pub(super) fn bounded_utf8_prefix(bytes: &[u8]) -> &str {
    let prefix = &bytes[..bytes.len().min(MAX_TEXT_BYTES)];
    match str::from_utf8(prefix) {
        Ok(text) => text,
        Err(_) => prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid()),
    }
}
