//! Iterates over the resources, metrics and points in a request, enforces size limits, and emits their series. Does no
//! I/O and keeps no state between requests.

use forwarder::remote_write::protobuf::{Fields, Malformed, Value};
use line::Reason;
use prost::Message as _;

use super::collisions::SampledSeries;
use super::messages::{KeyValue, otlp_field};
use super::names::Resource;
use super::series::{Kind, SeriesWriter};
use super::values::text;
use crate::inputs::remote_write::pipeline::expected_chunk_bytes;

/// The interval between `target_info` samples from the first to the last point, for at most a day. It is half the query
/// lookback window.
const TARGET_INFO_EVERY_MS: usize = 150_000;
const TARGET_INFOS_MAX: usize = 576;

/// The maximum size of a point or a resource attribute.
const POINT_BYTES_MAX: usize = 64 << 10;
/// The maximum total size of a request's series. Each series repeats the labels of its point and resource.
const REQUEST_BYTES_MAX: usize = 256 << 20;
/// The maximum number and total size of a resource's attributes.
const RESOURCE_KEYS_MAX: usize = 1024;
const RESOURCE_BYTES_MAX: usize = 1 << 20;
/// The maximum length of a metric's name, unit or description.
const TEXT_BYTES_MAX: usize = 4096;
/// A rejected point is charged like a small point, so that [`REQUEST_BYTES_MAX`] also bounds CPU time.
const MIN_CHARGED_BYTES: usize = 128;
/// The memory that is reserved for decoding a point, per encoded byte.
const DECODED_SIZE_FACTOR: usize = 64;

/// The values of `aggregation_temporality`.
const TEMPORALITY_UNSPECIFIED: u64 = 0;
const DELTA: u64 = 1;
const CUMULATIVE: u64 = 2;

/// Returns the maximum memory needed to translate a message of `bytes` bytes.
pub(super) fn memory_for(bytes: usize) -> usize {
    DECODED_SIZE_FACTOR * bytes.min(POINT_BYTES_MAX) + expected_chunk_bytes(bytes)
}

/// Why an entire request was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TranslationError {
    #[error("the request body is not an OTLP ExportMetricsServiceRequest")]
    Malformed,
    #[error("the request expands to more than {} MiB of series; send fewer data points per request", REQUEST_BYTES_MAX >> 20)]
    Series,
    #[error("a resource exceeds {RESOURCE_KEYS_MAX} attributes or {} MiB", RESOURCE_BYTES_MAX >> 20)]
    Resource,
}

impl From<Malformed> for TranslationError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

/// A result of the translation.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part<'a> {
    /// The series of one point.
    Point(&'a [u8]),
    /// A sample of `target_info`.
    TargetInfo(&'a [u8]),
    /// A resource whose points are complete.
    Resource(&'a Resource, &'a SampledSeries),
    /// A permanently rejected point, with its metric name.
    Refused(Reason, &'a str),
}

/// Translates one request, and passes each [`Part`] to a callback.
pub(super) struct Translation<'a, F> {
    take: F,
    writer: SeriesWriter<'a>,
    /// The total size of all labels and series so far.
    bytes: usize,
}

impl<'a, E: From<TranslationError>, F: FnMut(Part<'_>) -> Result<(), E>> Translation<'a, F> {
    pub(super) fn new(writer: SeriesWriter<'a>, on_event: F) -> Self {
        Self { take: on_event, writer, bytes: 0 }
    }

    pub(super) fn request(mut self, message: &[u8]) -> Result<(), E> {
        each(message, otlp_field::REQUEST_RESOURCE_METRICS, |resource_metrics| {
            self.translate_resource(resource_metrics)
        })
    }

    fn translate_resource(&mut self, resource_metrics: &[u8]) -> Result<(), E> {
        self.writer.begin_resource(read_resource(resource_metrics)?);

        each(resource_metrics, otlp_field::RESOURCE_METRICS_SCOPE_METRICS, |scope_metrics| {
            each(scope_metrics, otlp_field::SCOPE_METRICS_METRICS, |metric| self.metric(metric))
        })?;

        (self.take)(Part::Resource(&self.writer.resource, &self.writer.sampled))?;
        self.target_info()
    }

    fn metric(&mut self, message: &[u8]) -> Result<(), E> {
        let Some(metric) = Metric::read(message).map_err(TranslationError::from)? else { return Ok(()) };

        self.writer.begin_metric(metric.kind, metric.is_delta, metric.name, metric.help, metric.unit);
        each(metric.points, otlp_field::DATA_POINTS, |point| self.translate_point(&metric, point))
    }

    /// Emits the series of `point`, or its rejection.
    fn translate_point(&mut self, metric: &Metric<'_>, point: &[u8]) -> Result<(), E> {
        let result = match metric.fault {
            Some(reason) => Err(reason),
            None if metric.is_delta && !self.writer.settings.passes_deltas => Err(Reason::Delta),
            None if point.len() > POINT_BYTES_MAX => Err(Reason::TooLong),
            None => self.writer.point(metric.kind, point),
        };
        self.charge_output()?;

        let event = match result {
            Ok(()) => Part::Point(&self.writer.out),
            Err(reason) => Part::Refused(reason, metric.name),
        };
        (self.take)(event)?;
        self.writer.out.clear();
        Ok(())
    }

    fn target_info(&mut self) -> Result<(), E> {
        let Some((first_ms, last_ms)) = self.writer.begin_target_info() else { return Ok(()) };

        let periodic_times_ms = (first_ms..last_ms).step_by(TARGET_INFO_EVERY_MS).take(TARGET_INFOS_MAX);
        for time_ms in periodic_times_ms.chain([last_ms]) {
            self.writer.time_ms = time_ms;
            let _too_long = self.writer.float("", None, 1.0, Vec::new());
            self.charge_output()?;

            (self.take)(Part::TargetInfo(&self.writer.out))?;
            self.writer.out.clear();
        }
        Ok(())
    }

    /// Counts the series that were just written against the size limit of the request.
    fn charge_output(&mut self) -> Result<(), TranslationError> {
        let output_bytes = self.writer.out.len() + self.writer.name_bytes();
        self.bytes += output_bytes.max(MIN_CHARGED_BYTES);
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(TranslationError::Series);
        }
        Ok(())
    }
}

/// Calls `visit` with the content of each field of `message` that has this `field_number`.
fn each<'m, E: From<TranslationError>>(
    message: &'m [u8],
    field_number: u64,
    mut visit: impl FnMut(&'m [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut fields = Fields(message);
    while let Some((number, value)) = fields.next().map_err(TranslationError::from)? {
        if number == field_number {
            visit(value.bytes().map_err(TranslationError::from)?)?;
        }
    }
    Ok(())
}

/// Reads a resource's attributes. Skips oversized or malformed attributes, so that a long command line, for example,
/// does not cause the metrics to be rejected.
fn read_resource(resource_metrics: &[u8]) -> Result<Resource, TranslationError> {
    let mut resource = Resource::new();
    let mut total_bytes = 0;

    each(resource_metrics, otlp_field::RESOURCE_METRICS_RESOURCE, |message| {
        each(message, otlp_field::RESOURCE_ATTRIBUTES, |attribute| {
            if attribute.len() <= POINT_BYTES_MAX
                && let Ok(KeyValue { key, value }) = KeyValue::decode(attribute)
            {
                total_bytes += key.len();
                // A repeated key keeps its first value.
                let stored_value = resource.entry(key).or_insert(text(value));
                total_bytes += stored_value.len();
            }

            if resource.len() > RESOURCE_KEYS_MAX || total_bytes > RESOURCE_BYTES_MAX {
                return Err(TranslationError::Resource);
            }
            Ok(())
        })
    })?;

    Ok(resource)
}

/// A metric whose points are not decoded yet.
struct Metric<'m> {
    name: &'m str,
    help: &'m str,
    unit: &'m str,
    kind: Kind,
    is_delta: bool,
    /// The message that contains the points.
    points: &'m [u8],
    /// The reason for rejecting all points, if any.
    fault: Option<Reason>,
}

impl<'m> Metric<'m> {
    /// Returns `None` if the metric has no points of a supported type.
    fn read(message: &'m [u8]) -> Result<Option<Self>, Malformed> {
        let mut raw_name: &[u8] = &[];
        let mut raw_help: &[u8] = &[];
        let mut raw_unit: &[u8] = &[];
        let mut data = None;
        let mut fields = Fields(message);
        while let Some((number, value)) = fields.next()? {
            match number {
                otlp_field::METRIC_NAME => raw_name = value.bytes()?,
                otlp_field::METRIC_DESCRIPTION => raw_help = value.bytes()?,
                otlp_field::METRIC_UNIT => raw_unit = value.bytes()?,
                otlp_field::METRIC_GAUGE => data = Some((Kind::Gauge, value.bytes()?)),
                otlp_field::METRIC_SUM => data = Some((Kind::UpDownSum, value.bytes()?)),
                otlp_field::METRIC_HISTOGRAM => data = Some((Kind::Histogram, value.bytes()?)),
                otlp_field::METRIC_EXPONENTIAL_HISTOGRAM => data = Some((Kind::Exponential, value.bytes()?)),
                otlp_field::METRIC_SUMMARY => data = Some((Kind::Summary, value.bytes()?)),
                _ => {}
            }
        }
        let Some((mut kind, points)) = data else { return Ok(None) };

        let has_temporality = !matches!(kind, Kind::Gauge | Kind::Summary);
        let mut temporality = if has_temporality { TEMPORALITY_UNSPECIFIED } else { CUMULATIVE };
        let mut data_fields = Fields(points);
        while let Some(field) = data_fields.next()? {
            match field {
                (otlp_field::AGGREGATION_TEMPORALITY, Value::Varint(value)) if has_temporality => {
                    temporality = value;
                }
                (otlp_field::IS_MONOTONIC, Value::Varint(1..)) if kind == Kind::UpDownSum => {
                    kind = Kind::Counter;
                }
                _ => {}
            }
        }

        let name = valid_text_prefix(raw_name);
        let help = valid_text_prefix(raw_help);
        let unit = valid_text_prefix(raw_unit);

        // Only the description may be truncated.
        let is_truncated = name.len() != raw_name.len() || unit.len() != raw_unit.len();
        let rejection = if name.is_empty() || is_truncated {
            Some(Reason::Name)
        } else if !matches!(temporality, DELTA | CUMULATIVE) {
            Some(Reason::Delta)
        } else {
            None
        };

        Ok(Some(Self { name, help, unit, kind, is_delta: temporality == DELTA, points, fault: rejection }))
    }
}

/// Truncates `bytes` at [`TEXT_BYTES_MAX`], or before the first invalid UTF-8.
fn valid_text_prefix(bytes: &[u8]) -> &str {
    let prefix = &bytes[..bytes.len().min(TEXT_BYTES_MAX)];
    prefix.utf8_chunks().next().map_or("", |chunk| chunk.valid())
}
