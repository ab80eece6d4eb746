//! Iterates over the resources, metrics and points in a request, enforces size limits, and emits their series. Does no
//! I/O and keeps no state between requests.

use forwarder::remote_write::protobuf::{Fields, Malformed, Value};
use line::Reason;
use prost::Message as _;

use super::collisions::SampledSeries;
use super::messages::KeyValue;
use super::names::Resource;
use super::series::{Kind, SeriesWriter};
use super::values::text;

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
/// The values of `aggregation_temporality`.
const DELTA: u64 = 1;
const CUMULATIVE: u64 = 2;

/// Returns the maximum memory needed to translate a message of `bytes` bytes.
pub(super) fn memory_for(bytes: usize) -> usize {
    64 * bytes.min(POINT_BYTES_MAX) + bytes / 4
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

/// Translates one request, and hands each [`Part`] to `take`.
pub(super) struct Translation<'a, F> {
    take: F,
    writer: SeriesWriter<'a>,
    /// The total size of all labels and series so far.
    bytes: usize,
}

impl<'a, E: From<TranslationError>, F: FnMut(Part<'_>) -> Result<(), E>> Translation<'a, F> {
    pub(super) fn new(writer: SeriesWriter<'a>, take: F) -> Self {
        Self { take, writer, bytes: 0 }
    }

    pub(super) fn request(mut self, message: &[u8]) -> Result<(), E> {
        each(message, 1, |of_resource| {
            self.writer.begin_resource(read_resource(of_resource)?);
            each(of_resource, 2, |of_scope| each(of_scope, 2, |metric| self.metric(metric)))?;
            (self.take)(Part::Resource(&self.writer.resource, &self.writer.sampled))?;
            self.target_info()
        })
    }

    fn metric(&mut self, message: &[u8]) -> Result<(), E> {
        let Some(metric) = Metric::read(message).map_err(TranslationError::from)? else { return Ok(()) };
        self.writer.begin_metric(metric.kind, metric.is_delta, [metric.name, metric.help, metric.unit]);
        each(metric.points, 1, |point| {
            let written = match metric.fault {
                Some(reason) => Err(reason),
                None if metric.is_delta && !self.writer.settings.passes_deltas => Err(Reason::Delta),
                None if point.len() > POINT_BYTES_MAX => Err(Reason::TooLong),
                None => self.writer.point(metric.kind, point),
            };
            self.hand_over(written.err().map(|reason| Part::Refused(reason, metric.name)), |it| {
                Part::Point(it)
            })
        })
    }

    fn target_info(&mut self) -> Result<(), E> {
        let Some((first, last)) = self.writer.begin_target_info() else { return Ok(()) };
        for time_ms in (first..last).step_by(TARGET_INFO_EVERY_MS).take(TARGET_INFOS_MAX).chain([last]) {
            self.writer.time_ms = time_ms;
            let _too_long = self.writer.float("", None, 1.0, Vec::new());
            self.hand_over(None, |it| Part::TargetInfo(it))?;
        }
        Ok(())
    }

    /// Emits the series written so far, or the rejection in `refusal`.
    fn hand_over(&mut self, refusal: Option<Part<'_>>, part: fn(&[u8]) -> Part<'_>) -> Result<(), E> {
        // A rejected point is charged like a small point, so that the limit also bounds CPU time.
        self.bytes += (self.writer.out.len() + self.writer.name_bytes()).max(128);
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(TranslationError::Series.into());
        }
        (self.take)(refusal.unwrap_or(part(&self.writer.out)))?;
        self.writer.out.clear();
        Ok(())
    }
}

/// Calls `visit` with the content of each field of `message` that has this `number`.
fn each<'m, E: From<TranslationError>>(
    message: &'m [u8],
    number: u64,
    mut visit: impl FnMut(&'m [u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut fields = Fields(message);
    while let Some((found, value)) = fields.next().map_err(TranslationError::from)? {
        if found == number {
            visit(value.bytes().map_err(TranslationError::from)?)?;
        }
    }
    Ok(())
}

/// Reads a resource's attributes. Skips oversized or malformed attributes, so that a long command line, for example,
/// does not cause the metrics to be rejected.
fn read_resource(of_resource: &[u8]) -> Result<Resource, TranslationError> {
    let (mut resource, mut bytes) = (Resource::new(), 0);
    let mut add = |attribute: &[u8]| {
        if attribute.len() <= POINT_BYTES_MAX
            && let Ok(KeyValue { key, value }) = KeyValue::decode(attribute)
        {
            bytes += key.len() + resource.entry(key).or_insert(text(value)).len();
        }
        if resource.len() > RESOURCE_KEYS_MAX || bytes > RESOURCE_BYTES_MAX {
            Err(TranslationError::Resource)
        } else {
            Ok(())
        }
    };
    each(of_resource, 1, |attributes| each(attributes, 1, &mut add))?;
    Ok(resource)
}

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
        let (mut fields, mut texts, mut data) = (Fields(message), [&b""[..]; 3], None);
        while let Some((number, value)) = fields.next()? {
            match number {
                1 => texts[0] = value.bytes()?,
                2 => texts[1] = value.bytes()?,
                3 => texts[2] = value.bytes()?,
                5 => data = Some((Kind::Gauge, value.bytes()?)),
                7 => data = Some((Kind::UpDownSum, value.bytes()?)),
                9 => data = Some((Kind::Histogram, value.bytes()?)),
                10 => data = Some((Kind::Exponential, value.bytes()?)),
                11 => data = Some((Kind::Summary, value.bytes()?)),
                _ => {}
            }
        }
        let Some((mut kind, points)) = data else { return Ok(None) };
        let has_temporality = !matches!(kind, Kind::Gauge | Kind::Summary);
        let (mut fields, mut temporality) = (Fields(points), if has_temporality { 0 } else { CUMULATIVE });
        while let Some(field) = fields.next()? {
            match field {
                (2, Value::Varint(found)) if has_temporality => temporality = found,
                (3, Value::Varint(1..)) if kind == Kind::UpDownSum => kind = Kind::Counter,
                _ => {}
            }
        }
        let [name, help, unit] = texts.map(|text| {
            text[..text.len().min(TEXT_BYTES_MAX)].utf8_chunks().next().map_or("", |it| it.valid())
        });
        let is_whole = !name.is_empty() && name.len() == texts[0].len() && unit.len() == texts[2].len();
        let fault = if is_whole {
            (!matches!(temporality, DELTA | CUMULATIVE)).then_some(Reason::Delta)
        } else {
            Some(Reason::Name)
        };
        Ok(Some(Self { name, help, unit, kind, is_delta: temporality == DELTA, points, fault }))
    }
}
