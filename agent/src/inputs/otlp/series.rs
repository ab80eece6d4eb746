//! Converts a data point to the series that the Prometheus 3 OTLP receiver would create, encoded as entries of
//! [a piece](forwarder::remote_write). Does no I/O.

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
use super::messages::{Exemplar, ExponentialPoint, HistogramPoint, NumberPoint, Quantile, SummaryPoint};
use super::names::{self, Resource};
use super::values::{NS_PER_MS, STALE, native, put_label};

/// The attributes that become `job` and `instance`.
const IDENTITY: [&str; 3] = ["service.namespace", "service.name", "service.instance.id"];
/// The maximum total size of one point's series.
const SERIES_BYTES_MAX: usize = 1 << 20;
/// The maximum number of points per request that are checked for duplicate paths.
const PATHS_MAX: usize = 50_000;
const NAME: &str = "__name__";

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
    pub(super) resource: Resource,
    /// The `instance` and `job` labels, if the resource defines them.
    identity: Attributes,
    /// The resource attributes that every point gets, unless it has its own value.
    promoted: Attributes,
    /// The series that are checked for collisions with other resources.
    pub(super) sampled: SampledSeries,
    /// The earliest and latest timestamp of the resource's points.
    times_ms: Option<(u64, u64)>,
    /// The metric name. `metadata` holds the metric's encoded metadata field.
    name: String,
    metadata: Vec<u8>,
    is_delta: bool,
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
    pub(super) out: Vec<u8>,
}

impl<'a> SeriesWriter<'a> {
    pub(super) fn new(settings: &'a Otlp, host: &'a str, now: Wall) -> Self {
        let (resource, identity, times_ms, name, metadata, path, labels, bounds, out) = Default::default();
        Self {
            settings,
            promoted: Attributes::new(),
            is_delta: false,
            sampled: SampledSeries::default(),
            reader: AttributeReader::new(settings.names == OtlpNames::Prometheus),
            host,
            latest_ms: now.0.saturating_add(60_000),
            paths: Default::default(),
            resource,
            identity,
            times_ms,
            name,
            metadata,
            path,
            labels,
            place_of_bound: 0..0,
            start_ms: 0,
            time_ms: 0,
            is_stale: false,
            bounds,
            out,
        }
    }

    /// Returns the size of the last point's labels or path.
    pub(super) fn name_bytes(&self) -> usize {
        self.path.as_ref().map_or(self.labels.len(), String::len)
    }

    pub(super) fn begin_resource(&mut self, resource: Resource) {
        let [namespace, name, instance] = IDENTITY.map(|key| resource.get(key).cloned());
        let job = name.map(|name| namespace.map(|namespace| format!("{namespace}/{name}")).unwrap_or(name));
        let known = |(label, value): (&str, Option<String>)| {
            Some(self.reader.attribute(label.to_owned(), value.filter(|it| !it.is_empty())?))
        };
        self.identity = [("instance", instance), ("job", job)].into_iter().filter_map(known).collect();
        let promoted = resource.iter().filter(|(key, _)| self.settings.promoted.contains(key));
        self.promoted =
            promoted.map(|(key, value)| self.reader.attribute(key.clone(), value.clone())).collect();
        self.sampled = SampledSeries::default();
        self.resource = resource;
        self.times_ms = None;
    }

    pub(super) fn begin_metric(&mut self, kind: Kind, is_delta: bool, [name, help, unit]: [&str; 3]) {
        let (type_number, last_word) = match kind {
            Kind::Counter => (1, Some("total")),
            Kind::Gauge => (2, (unit == "1").then_some("ratio")),
            Kind::UpDownSum => (2, None),
            Kind::Histogram | Kind::Exponential => (3, None),
            Kind::Summary => (5, None),
        };
        self.name = if self.settings.names == OtlpNames::Prometheus {
            names::metric(name, unit, last_word)
        } else {
            name.to_owned()
        };
        self.is_delta = is_delta;
        self.metadata.clear();
        if !matches!(self.settings.names, OtlpNames::Path(_)) {
            put_nested(5, &mut self.metadata, |out| {
                // Prometheus has no type for deltas.
                put_number(1, if is_delta { 0 } else { type_number }, out);
                put_bytes(4, help.as_bytes(), out);
                put_bytes(5, names::unit(unit).as_bytes(), out);
            });
        }
    }

    /// Finishes the resource. Returns the time range that its [`TARGET_INFO`] must cover, if it has one.
    pub(super) fn begin_target_info(&mut self) -> Option<(u64, u64)> {
        let is_identified =
            self.identity.iter().chain(&self.promoted).any(|it| matches!(&*it.label, "job" | "instance"));
        let times_ms =
            self.times_ms.filter(|_| is_identified && !matches!(self.settings.names, OtlpNames::Path(_)))?;
        let others = take(&mut self.resource).into_iter().filter(|(key, _)| !IDENTITY.contains(&&**key));
        let others =
            Some(Attributes::from_iter(others.map(|(key, value)| self.reader.attribute(key, value))))
                .filter(|others| !others.is_empty())?;
        self.begin_metric(Kind::Gauge, false, [TARGET_INFO, "Target metadata", ""]);
        self.begin_point(others, "", [0, 0], 0);
        Some(times_ms)
    }

    /// Writes the series of a point.
    pub(super) fn point(&mut self, kind: Kind, message: &[u8]) -> Result<(), Reason> {
        let field = match kind {
            Kind::Histogram => 9,
            Kind::Exponential => 1,
            _ => 7,
        };
        let mut attributes = self.reader.read(message, field).ok_or(Reason::Value)?;
        for promoted in &self.promoted {
            attributes.retain(|own| own.label != promoted.label || !own.value.is_empty());
            if attributes.iter().all(|own| own.label != promoted.label) {
                attributes.push(Rc::clone(promoted));
            }
        }
        match kind {
            // A gauge's start time may change with each point, and Prometheus keeps no exemplars for gauges.
            Kind::Gauge => self
                .number(attributes, NumberPoint { start_ns: 0, exemplars: Vec::new(), ..decode(message)? }),
            Kind::UpDownSum | Kind::Counter => self.number(attributes, decode(message)?),
            Kind::Histogram => self.histogram(attributes, decode(message)?),
            Kind::Exponential => self.exponential(attributes, decode(message)?),
            Kind::Summary => self.summary(attributes, decode(message)?),
        }?;
        self.sampled.add((&self.name, &self.path, &self.labels), self.time_ms);
        match self.path.as_ref().filter(|_| self.paths.len() < PATHS_MAX) {
            Some(path)
                if !self.paths.insert(self.paths.hasher().hash_one((path, self.time_ms, kind as u8))) =>
            {
                Err(Reason::SamePath)
            }
            _ => Ok(()),
        }
    }

    fn number(&mut self, attributes: Attributes, point: NumberPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "", [point.start_ns, point.time_ns], point.flags);
        let value = point.as_double.or(point.as_int.map(|it| it as f64)).or(self.is_stale.then_some(0.0));
        self.float("", None, value.ok_or(Reason::Value)?, point.exemplars)
    }

    fn histogram(&mut self, attributes: Attributes, point: HistogramPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "le", [point.start_ns, point.time_ns], point.flags);
        self.sum_and_count(point.sum, point.count)?;
        let mut bounds = take(&mut self.bounds);
        if !bounds
            .iter()
            .map(|(bound, _)| bound.to_bits())
            .eq(point.bounds.iter().map(|bound| bound.to_bits()))
        {
            bounds =
                point.bounds.iter().map(|&bound| (bound, bound.to_string().replace("inf", "Inf"))).collect();
        }
        let (mut exemplars, mut below) = (point.exemplars.into_iter().peekable(), 0_u64);
        for ((bound, text), count) in
            bounds.iter().zip(point.counts).filter(|((bound, _), _)| *bound != f64::INFINITY)
        {
            below = below.wrapping_add(count);
            let own = std::iter::from_fn(|| exemplars.next_if(|it| it.value() <= *bound)).collect();
            self.float("_bucket", Some(("le", text)), below as f64, own)?;
        }
        self.bounds = bounds;
        self.float("_bucket", Some(("le", "+Inf")), point.count as f64, exemplars.collect())
    }

    fn exponential(&mut self, attributes: Attributes, point: ExponentialPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "", [point.start_ns, point.time_ns], point.flags);
        if self.path.is_some() {
            return self.sum_and_count(point.sum, point.count);
        }
        let histogram = native(&point, self.is_stale, self.is_delta).ok_or(Reason::Value)?.encode_to_vec();
        self.series("", None, |out| put_bytes(4, &histogram, out), point.exemplars)
    }

    fn summary(&mut self, attributes: Attributes, point: SummaryPoint) -> Result<(), Reason> {
        self.begin_point(attributes, "quantile", [point.start_ns, point.time_ns], point.flags);
        self.sum_and_count(Some(point.sum), point.count)?;
        for Quantile { quantile, value } in point.quantiles {
            self.float("", Some(("quantile", &quantile.to_string())), value, Vec::new())?;
        }
        Ok(())
    }

    fn sum_and_count(&mut self, sum: Option<f64>, count: u64) -> Result<(), Reason> {
        sum.map(|sum| self.float("_sum", None, sum, Vec::new())).transpose()?;
        self.float("_count", None, count as f64, Vec::new())
    }

    /// Starts a point. `bound` is the label that distinguishes its buckets or quantiles.
    fn begin_point(&mut self, mut attributes: Attributes, bound: &str, times_ns: [u64; 2], flags: u32) {
        [self.start_ms, self.time_ms] = times_ns.map(|ns| ns / NS_PER_MS);
        self.is_stale = flags & 1 != 0;
        if (TIMESTAMP_MIN * 1000..=self.latest_ms).contains(&self.time_ms.cast_signed()) {
            let (first, last) = self.times_ms.unwrap_or((u64::MAX, 0));
            self.times_ms = Some((first.min(self.time_ms), last.max(self.time_ms)));
        }
        if let OtlpNames::Path(template) = &self.settings.names {
            attributes.sort_unstable();
            let pairs = Vec::from_iter(attributes.iter().map(|it| (&it.label, &it.value)));
            self.path = Some(names::path(template, &self.name, &pairs, &self.resource, self.host));
            return;
        }
        attributes.retain(|it| it.label != NAME && self.identity.iter().all(|own| own.label != it.label));
        attributes.extend(self.identity.iter().cloned());
        attributes.sort_unstable();
        self.labels.clear();
        self.place_of_bound = 0..0;
        for same in attributes.chunk_by(|one, next| one.label == next.label) {
            put_joined(same, &mut self.labels);
            match same[0].label.as_str().cmp(bound) {
                Ordering::Less => self.place_of_bound = self.labels.len()..self.labels.len(),
                Ordering::Equal => self.place_of_bound.end = self.labels.len(),
                Ordering::Greater => {}
            }
        }
    }

    pub(super) fn float(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<Exemplar>,
    ) -> Result<(), Reason> {
        let (bits, time_ms) = (if self.is_stale { STALE } else { value.to_bits() }, self.time_ms);
        let sample = |out: &mut Vec<u8>| {
            put_fixed64(1, bits, out);
            put_number(2, time_ms, out);
        };
        self.series(suffix, bound, |out| put_nested(2, out, sample), exemplars)
    }

    fn series(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        sample: impl FnOnce(&mut Vec<u8>),
        mut exemplars: Vec<Exemplar>,
    ) -> Result<(), Reason> {
        put_nested(1, &mut self.out, |out| {
            if let Some(path) = &self.path {
                let end = match bound {
                    Some((label, bound)) => {
                        format!(".{label}.{}", bound.replace('.', "_").replace("+Inf", "inf"))
                    }
                    None => suffix.replace('_', "."),
                };
                put_label(NAME, [path, &end], out);
                return sample(out);
            }
            put_label(NAME, [&self.name, suffix], out);
            out.extend_from_slice(&self.labels[..self.place_of_bound.start]);
            match bound {
                Some((label, bound)) => put_label(label, [bound, ""], out),
                None => out.extend_from_slice(&self.labels[self.place_of_bound.clone()]),
            }
            out.extend_from_slice(&self.labels[self.place_of_bound.end..]);
            sample(out);
            exemplars.sort_by_key(|it| it.time_ns);
            exemplars.into_iter().filter(|_| !self.is_stale).for_each(|exemplar| exemplar.put(out));
            out.extend_from_slice(&self.metadata);
            // The start time of a delta changes with each point.
            put_number(6, if self.is_delta { 0 } else { self.start_ms }, out);
        });
        if self.out.len() > SERIES_BYTES_MAX { Err(Reason::TooLong) } else { Ok(()) }
    }
}

fn decode<T: Message + Default>(message: &[u8]) -> Result<T, Reason> {
    T::decode(message).map_err(|_| Reason::Value)
}
