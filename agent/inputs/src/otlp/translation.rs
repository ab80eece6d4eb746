//! Iterates over the resources, metrics and points in a request, enforces size limits, and emits their series. Does no
//! I/O and keeps no state between requests.

use forwarder::remote_write::protobuf::{MalformedProtobufError, ProtobufReader};
use line::RejectionReason;
use prost::Message as _;

use super::collisions::ResourceSeriesSketch;
use super::messages::{AggregationTemporality, OtlpKeyValue, otlp_field};
use super::metric::OtlpMetric;
use super::names::ResourceAttributes;
use super::scopes::{AmbiguousPoints, InstrumentationScope, visit_metrics};
use super::series::OtlpSeriesWriter;
use super::values::format_attribute_value;
use crate::remote_write::pipeline::expected_chunk_bytes;

/// The interval between `target_info` samples from the first to the last point, for at most a day. It is half the query
/// lookback window.
const TARGET_INFO_INTERVAL_MS: usize = 150_000;
const MAX_TARGET_INFO_SAMPLES: usize = 576;

/// The maximum size of a point or a resource attribute.
const MAX_POINT_BYTES: usize = 64 << 10;
/// The maximum total size of a request's series. Each series repeats the labels of its point and resource.
const MAX_REQUEST_SERIES_BYTES: usize = 256 << 20;
/// The maximum number and total size of a resource's attributes.
const MAX_RESOURCE_ATTRIBUTES: usize = 1024;
const MAX_RESOURCE_BYTES: usize = 1 << 20;
/// A rejected point is charged like a small point, so that [`MAX_REQUEST_SERIES_BYTES`] also bounds CPU time.
const MIN_CHARGED_BYTES: usize = 128;
/// The memory that is reserved for decoding a point, per encoded byte.
const DECODED_SIZE_FACTOR: usize = 64;

/// Returns the maximum memory needed to translate a message of `bytes` bytes.
pub(crate) fn translation_memory_bytes(bytes: usize) -> usize {
    DECODED_SIZE_FACTOR * bytes.min(MAX_POINT_BYTES) + expected_chunk_bytes(bytes)
}

/// Why an entire request was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OtlpTranslationError {
    #[error("the request body is not an OTLP ExportMetricsServiceRequest")]
    Malformed,
    #[error("the request expands to more than {} MiB of series; send fewer data points per request", MAX_REQUEST_SERIES_BYTES >> 20)]
    OutputTooLarge,
    #[error("a resource exceeds {MAX_RESOURCE_ATTRIBUTES} attributes or {} MiB", MAX_RESOURCE_BYTES >> 20)]
    ResourceTooLarge,
}

impl From<MalformedProtobufError> for OtlpTranslationError {
    fn from(_: MalformedProtobufError) -> Self {
        Self::Malformed
    }
}

/// A result of the translation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OtlpTranslationOutput<'a> {
    /// The series of one point.
    Point(&'a [u8]),
    /// A sample of `target_info`.
    TargetInfo(&'a [u8]),
    /// A resource whose points are complete.
    ResourceComplete(&'a ResourceAttributes, &'a ResourceSeriesSketch),
    /// A permanently rejected point, with its metric name.
    RejectedPoint(RejectionReason, &'a str),
}

/// Translates one request, and passes each [`OtlpTranslationOutput`] to a callback.
pub(crate) struct OtlpTranslator<'a, F> {
    on_event: F,
    writer: OtlpSeriesWriter<'a>,
    /// The total size of all labels and series so far.
    output_bytes: usize,
}

impl<'a, E: From<OtlpTranslationError>, F: FnMut(OtlpTranslationOutput<'_>) -> Result<(), E>>
    OtlpTranslator<'a, F>
{
    pub(crate) fn new(writer: OtlpSeriesWriter<'a>, on_event: F) -> Self {
        Self { on_event, writer, output_bytes: 0 }
    }

    pub(crate) fn translate_request(mut self, message: &[u8]) -> Result<(), E> {
        visit_fields_with_number(message, otlp_field::REQUEST_RESOURCE_METRICS, |resource_metrics| {
            self.translate_resource(resource_metrics)
        })
    }

    fn translate_resource(&mut self, resource_metrics: &[u8]) -> Result<(), E> {
        self.writer.begin_resource(read_resource(resource_metrics)?);

        let ambiguous_points =
            AmbiguousPoints::find(resource_metrics, |metric| self.writer.begin_metric(metric))?;
        visit_metrics(resource_metrics, |scope, metric| {
            self.translate_metric(scope, metric, &ambiguous_points)
        })?;

        (self.on_event)(OtlpTranslationOutput::ResourceComplete(
            &self.writer.resource,
            &self.writer.sampled_series,
        ))?;
        self.emit_target_info()
    }

    fn translate_metric(
        &mut self,
        scope: InstrumentationScope<'_>,
        metric: &OtlpMetric<'_>,
        ambiguous_points: &AmbiguousPoints,
    ) -> Result<(), E> {
        let name_hash = self.writer.begin_metric(metric);
        visit_fields_with_number(metric.points, otlp_field::DATA_POINTS, |point| {
            let scope = ambiguous_points
                .contains(name_hash, metric.kind, point)
                .then_some(scope);
            self.translate_point(metric, point, scope)
        })
    }

    /// Emits the series of `point`, or its rejection. A `scope` becomes a part of their names.
    fn translate_point(
        &mut self,
        metric: &OtlpMetric<'_>,
        point: &[u8],
        scope: Option<InstrumentationScope<'_>>,
    ) -> Result<(), E> {
        let is_delta = metric.temporality == AggregationTemporality::Delta;
        let result = match metric.rejection {
            Some(reason) => Err(reason),
            None if is_delta && !self.writer.settings.forwards_deltas => Err(RejectionReason::Delta),
            None if point.len() > MAX_POINT_BYTES => Err(RejectionReason::TooLong),
            None => self.writer.write_point(metric.kind, point, scope),
        };
        self.charge_output_size_limit()?;

        let event = match result {
            Ok(()) => OtlpTranslationOutput::Point(&self.writer.output),
            Err(reason) => OtlpTranslationOutput::RejectedPoint(reason, metric.name),
        };
        (self.on_event)(event)?;
        self.writer.output.clear();
        Ok(())
    }

    fn emit_target_info(&mut self) -> Result<(), E> {
        let Some((first_ms, last_ms)) = self.writer.begin_target_info() else {
            return Ok(());
        };

        let periodic_times_ms = (first_ms..last_ms)
            .step_by(TARGET_INFO_INTERVAL_MS)
            .take(MAX_TARGET_INFO_SAMPLES);
        for time_ms in periodic_times_ms.chain([last_ms]) {
            self.writer.time_ms = time_ms;
            let _too_long = self.writer.write_float_series("", None, 1.0, Vec::new());
            self.charge_output_size_limit()?;

            (self.on_event)(OtlpTranslationOutput::TargetInfo(&self.writer.output))?;
            self.writer.output.clear();
        }
        Ok(())
    }

    /// Counts the series that were just written against the size limit of the request.
    fn charge_output_size_limit(&mut self) -> Result<(), OtlpTranslationError> {
        let output_bytes = self.writer.output.len() + self.writer.labels_or_path_len();
        self.output_bytes += output_bytes.max(MIN_CHARGED_BYTES);
        if self.output_bytes > MAX_REQUEST_SERIES_BYTES {
            return Err(OtlpTranslationError::OutputTooLarge);
        }
        Ok(())
    }
}

/// Calls `visit` with the content of each field of `message` that has this `field_number`.
pub(super) fn visit_fields_with_number<'m, E: From<OtlpTranslationError>>(
    message: &'m [u8],
    field_number: u64,
    mut visit: impl FnMut(&'m [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut fields = ProtobufReader(message);
    while let Some((number, value)) = fields.next().map_err(OtlpTranslationError::from)? {
        if number == field_number {
            visit(value.bytes().map_err(OtlpTranslationError::from)?)?;
        }
    }
    Ok(())
}

/// Reads a resource's attributes. Skips oversized or malformed attributes, so that a long command line, for example,
/// does not cause the metrics to be rejected.
fn read_resource(resource_metrics: &[u8]) -> Result<ResourceAttributes, OtlpTranslationError> {
    let mut resource = ResourceAttributes::new();
    let mut total_bytes = 0;

    visit_fields_with_number(resource_metrics, otlp_field::RESOURCE_METRICS_RESOURCE, |message| {
        visit_fields_with_number(message, otlp_field::RESOURCE_ATTRIBUTES, |attribute| {
            if attribute.len() <= MAX_POINT_BYTES
                && let Ok(OtlpKeyValue { key, value }) = OtlpKeyValue::decode(attribute)
            {
                total_bytes += key.len();
                // A repeated key keeps its first value.
                let stored_value = resource.entry(key).or_insert(format_attribute_value(value));
                total_bytes += stored_value.len();
            }

            if resource.len() > MAX_RESOURCE_ATTRIBUTES || total_bytes > MAX_RESOURCE_BYTES {
                return Err(OtlpTranslationError::ResourceTooLarge);
            }
            Ok(())
        })
    })?;

    Ok(resource)
}
