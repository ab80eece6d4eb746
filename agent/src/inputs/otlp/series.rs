//! Converts a data point to the series that the Prometheus 3 OTLP receiver would create, encoded as entries of
//! [a chunk](forwarder::remote_write). Does no I/O.

use std::cmp::Ordering;
use std::hash::BuildHasher as _;
use std::mem::take;
use std::ops::Range;
use std::rc::Rc;

use forwarder::Wall;
use forwarder::remote_write::TARGET_INFO;
use forwarder::remote_write::protobuf::{put_bytes, put_fixed64, put_nested, put_number};
use line::{Reason, TIMESTAMP_MIN};
use prost::Message;
use topology::model::{Otlp, OtlpNames};

use super::attributes::{AttributeReader, Attributes, put_joined};
use super::collisions::SampledSeries;
use super::messages::{
    Exemplar, ExponentialPoint, HistogramPoint, NumberPoint, Quantile, SummaryPoint, otlp_field,
    prometheus_field,
};
use super::names::{self, Resource};
use super::values::{NS_PER_MS, STALE, native, put_label};

/// The attributes that become `job` and `instance`.
const IDENTITY: [&str; 3] = ["service.namespace", "service.name", "service.instance.id"];
/// The maximum total size of one point's series.
const SERIES_BYTES_MAX: usize = 1 << 20;
/// The maximum number of points per request that are checked for duplicate paths.
const PATHS_MAX: usize = 50_000;
const NAME: &str = "__name__";
/// How far in the future a sample of [`TARGET_INFO`] may be.
const MAX_TARGET_INFO_AHEAD_MS: i64 = 60_000;
/// The data point flag that becomes a staleness marker.
const FLAG_NO_RECORDED_VALUE: u32 = 1;

/// The values of `prometheus.MetricMetadata.MetricType`.
enum PrometheusMetricType {
    Unknown = 0,
    Counter = 1,
    Gauge = 2,
    Histogram = 3,
    Summary = 5,
}

/// The metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Gauge,
    UpDownSum,
    Counter,
    Histogram,
    Exponential,
    Summary,
}

/// Writes series, and holds the state of the current resource, metric and point.
pub(super) struct SeriesWriter<'a> {
    pub(super) settings: &'a Otlp,
    /// The default for `host.name`.
    host: &'a str,
    /// The latest timestamp for [`TARGET_INFO`]. A later sample would make Prometheus reject current samples.
    latest_ms: i64,
    /// Hashes of the paths and timestamps seen so far.
    paths: foldhash::HashSet<u64>,
    reader: AttributeReader,

    // The current resource.
    pub(super) resource: Resource,
    /// The `instance` and `job` labels, if the resource defines them.
    identity: Attributes,
    /// The resource attributes that every point gets, unless it has its own value.
    promoted: Attributes,
    /// The series that are checked for collisions with other resources.
    pub(super) sampled: SampledSeries,
    /// The earliest and latest timestamp of the resource's points.
    times_ms: Option<(u64, u64)>,

    // The current metric.
    name: String,
    /// The encoded metadata field.
    metadata: Vec<u8>,
    is_delta: bool,

    // The current point.
    /// The path of the point, if there is a template.
    path: Option<String>,
    /// The point's encoded labels, sorted by name, if there is no template.
    labels: Vec<u8>,
    /// The range in `labels` that the `le` or `quantile` label replaces.
    place_of_bound: Range<usize>,
    start_ms: u64,
    pub(super) time_ms: u64,
    is_stale: bool,

    /// Caches the formatted bucket bounds, which are usually the same for all points of a metric.
    bounds: Vec<(f64, String)>,
    /// The encoded series that have not been emitted yet.
    pub(super) out: Vec<u8>,
}

impl<'a> SeriesWriter<'a> {
    pub(super) fn new(settings: &'a Otlp, host: &'a str, now: Wall) -> Self {
        Self {
            settings,
            host,
            latest_ms: now.0.saturating_add(MAX_TARGET_INFO_AHEAD_MS),
            paths: foldhash::HashSet::default(),
            reader: AttributeReader::new(settings.names == OtlpNames::Prometheus),
            resource: Resource::new(),
            identity: Attributes::new(),
            promoted: Attributes::new(),
            sampled: SampledSeries::default(),
            times_ms: None,
            name: String::new(),
            metadata: Vec::new(),
            is_delta: false,
            path: None,
            labels: Vec::new(),
            place_of_bound: 0..0,
            start_ms: 0,
            time_ms: 0,
            is_stale: false,
            bounds: Vec::new(),
            out: Vec::new(),
        }
    }

    /// Returns the size of the last point's labels or path.
    pub(super) fn name_bytes(&self) -> usize {
        self.path.as_ref().map_or(self.labels.len(), String::len)
    }

    fn has_path_template(&self) -> bool {
        matches!(self.settings.names, OtlpNames::Path(_))
    }

    pub(super) fn begin_resource(&mut self, resource: Resource) {
        let [namespace, name, instance] = IDENTITY.map(|key| resource.get(key).cloned());
        let job = match (namespace, name) {
            (Some(namespace), Some(name)) => Some(format!("{namespace}/{name}")),
            (_, name) => name,
        };

        self.identity.clear();
        for (label, value) in [("instance", instance), ("job", job)] {
            if let Some(value) = value
                && !value.is_empty()
            {
                self.identity.push(self.reader.attribute(label.to_owned(), value));
            }
        }

        self.promoted = resource
            .iter()
            .filter(|(key, _)| self.settings.promoted.contains(key))
            .map(|(key, value)| self.reader.attribute(key.clone(), value.clone()))
            .collect();

        self.sampled = SampledSeries::default();
        self.resource = resource;
        self.times_ms = None;
    }

    pub(super) fn begin_metric(&mut self, kind: Kind, is_delta: bool, name: &str, help: &str, unit: &str) {
        let type_suffix = match kind {
            Kind::Counter => Some("total"),
            Kind::Gauge if unit == "1" => Some("ratio"),
            _ => None,
        };
        self.name = if self.settings.names == OtlpNames::Prometheus {
            names::metric(name, unit, type_suffix)
        } else {
            name.to_owned()
        };
        self.is_delta = is_delta;

        self.metadata.clear();
        if self.has_path_template() {
            return;
        }

        let metric_type = match kind {
            // Prometheus has no type for deltas.
            _ if is_delta => PrometheusMetricType::Unknown,
            Kind::Counter => PrometheusMetricType::Counter,
            Kind::Gauge | Kind::UpDownSum => PrometheusMetricType::Gauge,
            Kind::Histogram | Kind::Exponential => PrometheusMetricType::Histogram,
            Kind::Summary => PrometheusMetricType::Summary,
        };
        put_nested(prometheus_field::SERIES_METADATA, &mut self.metadata, |out| {
            put_number(prometheus_field::METADATA_TYPE, metric_type as u64, out);
            put_bytes(prometheus_field::METADATA_HELP, help.as_bytes(), out);
            put_bytes(prometheus_field::METADATA_UNIT, names::unit(unit).as_bytes(), out);
        });
    }

    /// Finishes the resource. Returns the time range that its [`TARGET_INFO`] must cover, if it has one.
    pub(super) fn begin_target_info(&mut self) -> Option<(u64, u64)> {
        let time_range_ms = self.times_ms?;
        let is_identified = self
            .identity
            .iter()
            .chain(&self.promoted)
            .any(|attribute| matches!(attribute.label.as_str(), "job" | "instance"));
        if !is_identified || self.has_path_template() {
            return None;
        }

        let attributes: Attributes = take(&mut self.resource)
            .into_iter()
            .filter(|(key, _)| !IDENTITY.contains(&key.as_str()))
            .map(|(key, value)| self.reader.attribute(key, value))
            .collect();
        if attributes.is_empty() {
            return None;
        }

        self.begin_metric(Kind::Gauge, false, TARGET_INFO, "Target metadata", "");
        self.begin_point(attributes, "", 0, 0, 0);
        Some(time_range_ms)
    }

    /// Writes the series of a point.
    pub(super) fn point(&mut self, kind: Kind, message: &[u8]) -> Result<(), Reason> {
        let attributes_field = match kind {
            Kind::Gauge | Kind::UpDownSum | Kind::Counter => otlp_field::NUMBER_POINT_ATTRIBUTES,
            Kind::Histogram => otlp_field::HISTOGRAM_POINT_ATTRIBUTES,
            Kind::Exponential => otlp_field::EXPONENTIAL_POINT_ATTRIBUTES,
            Kind::Summary => otlp_field::SUMMARY_POINT_ATTRIBUTES,
        };
        let mut attributes = self.reader.read(message, attributes_field).ok_or(Reason::Value)?;
        self.add_promoted_attributes(&mut attributes);

        match kind {
            Kind::Gauge => {
                // A gauge's start time may change with each point, and Prometheus keeps no exemplars for gauges.
                let point = NumberPoint { start_ns: 0, exemplars: Vec::new(), ..decode(message)? };
                self.number(attributes, point)?;
            }
            Kind::UpDownSum | Kind::Counter => self.number(attributes, decode(message)?)?,
            Kind::Histogram => self.histogram(attributes, decode(message)?)?,
            Kind::Exponential => self.exponential(attributes, decode(message)?)?,
            Kind::Summary => self.summary(attributes, decode(message)?)?,
        }

        self.sampled.add((&self.name, &self.path, &self.labels), self.time_ms);

        // Different attributes can map to the same path, where one point would overwrite the other.
        if let Some(path) = &self.path
            && self.paths.len() < PATHS_MAX
        {
            let hash = self.paths.hasher().hash_one((path, self.time_ms, kind as u8));
            let is_new = self.paths.insert(hash);
            if !is_new {
                return Err(Reason::SamePath);
            }
        }
        Ok(())
    }

    /// Adds each promoted resource attribute for which the point has no value, or an empty one.
    fn add_promoted_attributes(&self, attributes: &mut Attributes) {
        for default in &self.promoted {
            attributes.retain(|attribute| attribute.label != default.label || !attribute.value.is_empty());
            if attributes.iter().all(|attribute| attribute.label != default.label) {
                attributes.push(Rc::clone(default));
            }
        }
    }

    fn number(&mut self, attributes: Attributes, point: NumberPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "", point.start_ns, point.time_ns, point.flags);

        let value = match (point.as_double, point.as_int) {
            (Some(float), _) => float,
            (None, Some(integer)) => integer as f64,
            // The staleness marker replaces the value.
            (None, None) if self.is_stale => 0.0,
            (None, None) => return Err(Reason::Value),
        };
        self.float("", None, value, point.exemplars)
    }

    fn histogram(&mut self, attributes: Attributes, point: HistogramPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "le", point.start_ns, point.time_ns, point.flags);
        self.sum_and_count(point.sum, point.count)?;

        let mut bounds = take(&mut self.bounds);
        let cached_bits = bounds.iter().map(|(bound, _)| bound.to_bits());
        let point_bits = point.bounds.iter().map(|bound| bound.to_bits());
        if !cached_bits.eq(point_bits) {
            bounds =
                point.bounds.iter().map(|&bound| (bound, bound.to_string().replace("inf", "Inf"))).collect();
        }

        let mut exemplars = point.exemplars.into_iter().peekable();
        let mut cumulative_count = 0_u64;
        for ((bound, bound_text), count) in bounds.iter().zip(point.counts) {
            // The `+Inf` bucket is always written below.
            if *bound == f64::INFINITY {
                continue;
            }

            let mut bucket_exemplars = Vec::new();
            while let Some(exemplar) = exemplars.next_if(|exemplar| exemplar.value() <= *bound) {
                bucket_exemplars.push(exemplar);
            }

            cumulative_count = cumulative_count.wrapping_add(count);
            self.float("_bucket", Some(("le", bound_text)), cumulative_count as f64, bucket_exemplars)?;
        }
        self.bounds = bounds;

        self.float("_bucket", Some(("le", "+Inf")), point.count as f64, exemplars.collect())
    }

    fn exponential(&mut self, attributes: Attributes, point: ExponentialPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "", point.start_ns, point.time_ns, point.flags);

        // Graphite has no native histograms.
        if self.path.is_some() {
            return self.sum_and_count(point.sum, point.count);
        }

        let histogram = native(&point, self.is_stale, self.is_delta).ok_or(Reason::Value)?.encode_to_vec();
        let put_sample = |out: &mut Vec<u8>| put_bytes(prometheus_field::SERIES_HISTOGRAMS, &histogram, out);
        self.series("", None, put_sample, point.exemplars)
    }

    fn summary(&mut self, attributes: Attributes, point: SummaryPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "quantile", point.start_ns, point.time_ns, point.flags);
        self.sum_and_count(Some(point.sum), point.count)?;

        for Quantile { quantile, value } in point.quantiles {
            self.float("", Some(("quantile", &quantile.to_string())), value, Vec::new())?;
        }
        Ok(())
    }

    fn sum_and_count(&mut self, sum: Option<f64>, count: u64) -> Result<(), Reason> {
        if let Some(sum) = sum {
            self.float("_sum", None, sum, Vec::new())?;
        }
        self.float("_count", None, count as f64, Vec::new())
    }

    /// Starts a point. `bound_label` is the label that distinguishes its buckets or quantiles.
    fn begin_point(
        &mut self,
        mut attributes: Attributes,
        bound_label: &str,
        start_ns: u64,
        time_ns: u64,
        flags: u32,
    ) {
        self.start_ms = start_ns / NS_PER_MS;
        self.time_ms = time_ns / NS_PER_MS;
        self.is_stale = flags & FLAG_NO_RECORDED_VALUE != 0;

        let plausible_times_ms = TIMESTAMP_MIN * 1000..=self.latest_ms;
        if plausible_times_ms.contains(&self.time_ms.cast_signed()) {
            let (first_ms, last_ms) = self.times_ms.unwrap_or((self.time_ms, self.time_ms));
            self.times_ms = Some((first_ms.min(self.time_ms), last_ms.max(self.time_ms)));
        }

        if let OtlpNames::Path(template) = &self.settings.names {
            attributes.sort_unstable();
            let pairs: Vec<_> =
                attributes.iter().map(|attribute| (&attribute.label, &attribute.value)).collect();
            self.path = Some(names::path(template, &self.name, &pairs, &self.resource, self.host));
            return;
        }

        // The metric name and the resource's identity take precedence over the point's attributes.
        attributes.retain(|attribute| {
            attribute.label != NAME && self.identity.iter().all(|identity| identity.label != attribute.label)
        });
        attributes.extend(self.identity.iter().cloned());
        attributes.sort_unstable();

        self.labels.clear();
        self.place_of_bound = 0..0;
        for group in attributes.chunk_by(|left, right| left.label == right.label) {
            put_joined(group, &mut self.labels);

            let end = self.labels.len();
            match group[0].label.as_str().cmp(bound_label) {
                Ordering::Less => self.place_of_bound = end..end,
                Ordering::Equal => self.place_of_bound.end = end,
                Ordering::Greater => {}
            }
        }
    }

    /// Writes a series with one float sample; see [`Self::series`].
    pub(super) fn float(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), Reason> {
        let bits = if self.is_stale { STALE } else { value.to_bits() };
        let time_ms = self.time_ms;

        let put_sample = |out: &mut Vec<u8>| {
            put_nested(prometheus_field::SERIES_SAMPLES, out, |out| {
                put_fixed64(prometheus_field::SAMPLE_VALUE, bits, out);
                put_number(prometheus_field::SAMPLE_TIMESTAMP, time_ms, out);
            });
        };
        self.series(suffix, bound, put_sample, exemplars)
    }

    /// Writes one series of the current point. `bound` is the name and value of its `le` or `quantile` label.
    fn series(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        put_sample: impl FnOnce(&mut Vec<u8>),
        mut exemplars: Vec<Exemplar>,
    ) -> Result<(), Reason> {
        put_nested(prometheus_field::REQUEST_TIMESERIES, &mut self.out, |out| {
            if let Some(path) = &self.path {
                put_label(NAME, [path, &path_suffix(suffix, bound)], out);
                put_sample(out);
                return;
            }

            put_label(NAME, [&self.name, suffix], out);
            out.extend_from_slice(&self.labels[..self.place_of_bound.start]);
            match bound {
                Some((label, value)) => put_label(label, [value, ""], out),
                None => out.extend_from_slice(&self.labels[self.place_of_bound.clone()]),
            }
            out.extend_from_slice(&self.labels[self.place_of_bound.end..]);

            put_sample(out);
            if !self.is_stale {
                exemplars.sort_by_key(|exemplar| exemplar.time_ns);
                for exemplar in exemplars {
                    exemplar.put(out);
                }
            }

            out.extend_from_slice(&self.metadata);
            // The start time of a delta changes with each point.
            if !self.is_delta {
                put_number(prometheus_field::SERIES_START_TIMESTAMP, self.start_ms, out);
            }
        });

        if self.out.len() > SERIES_BYTES_MAX {
            return Err(Reason::TooLong);
        }
        Ok(())
    }
}

/// Returns the end of a series' Graphite path, such as `.sum` or `.le.0_5`.
fn path_suffix(name_suffix: &str, bound: Option<(&str, &str)>) -> String {
    match bound {
        Some((label, bound)) => format!(".{label}.{}", bound.replace('.', "_").replace("+Inf", "inf")),
        None => name_suffix.replace('_', "."),
    }
}

fn decode<T: Message + Default>(message: &[u8]) -> Result<T, Reason> {
    T::decode(message).map_err(|_| Reason::Value)
}
