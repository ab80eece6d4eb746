//! Converts a data point to the series that the Prometheus 3 OTLP receiver would create, encoded as entries of
//! [a chunk](forwarder::remote_write). Does no I/O.

use std::cmp::Ordering;
use std::hash::BuildHasher as _;
use std::mem::take;
use std::ops::Range;
use std::rc::Rc;

use forwarder::WallTime;
use forwarder::remote_write::protobuf::{
    put_bytes_field, put_fixed64_field, put_message_field, put_nonzero_varint_field,
};
use forwarder::remote_write::{RemoteWriteItem, RemoteWriteParser, RemoteWriteVersion, TARGET_INFO};
use line::{MIN_TIMESTAMP, RejectionReason};
use pipeline::ingest::NodeMetricRules;
use prost::Message;
use topology::label_name::refers_to_attribute;
use topology::model::{OtlpNamingScheme, OtlpSettings, RuleOutcome};

use super::attributes::{OtlpAttributeTranslator, TranslatedAttributes, put_joined_label};
use super::collisions::{ResourceSeriesSketch, fixed_seed_hash};
use super::messages::{
    AggregationTemporality, ExponentialHistogramDataPoint, HistogramDataPoint, NumberDataPoint, OtlpExemplar,
    SummaryDataPoint, ValueAtQuantile, prometheus_field,
};
use super::metric::{OtlpMetric, OtlpMetricType};
use super::names::{self, PrometheusUnit, ResourceAttributes};
use super::scopes::InstrumentationScope;
use super::values::{NS_PER_MS, STALE_MARKER_BITS, put_label, to_native_histogram};

/// The attributes that become `job` and `instance`.
const IDENTITY_ATTRIBUTES: [&str; 3] = ["service.namespace", "service.name", "service.instance.id"];
/// Without `service.instance.id`, the first of these attributes that is set becomes `instance`.
const HOST_ATTRIBUTES: [&str; 3] = ["k8s.pod.name", "host.name", "host.id"];
/// The maximum total size of one point's series.
const MAX_POINT_SERIES_BYTES: usize = 1 << 20;
/// The maximum number of points per request that are checked for a shared series.
pub(super) const MAX_TRACKED_SERIES: usize = 50_000;
const METRIC_NAME_LABEL: &str = "__name__";
/// For points that have neither an `le` nor a `quantile` label.
const NO_BOUND_LABEL: &str = "";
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

/// Writes series, and holds the state of the current resource, metric and point.
pub(crate) struct OtlpSeriesWriter<'a> {
    pub(super) settings: &'a OtlpSettings,
    /// The node's rules. Series that they drop cannot collide.
    rules: Option<&'a NodeMetricRules>,
    /// The default for `host.name`.
    default_host: &'a str,
    /// The latest timestamp for [`TARGET_INFO`]. A later sample would make Prometheus reject current samples.
    max_target_info_ms: i64,
    /// The hash of each point so far, by the hash of its series and timestamp.
    point_hashes: foldhash::HashMap<u64, u64>,
    attribute_translator: OtlpAttributeTranslator,

    // The current resource.
    pub(super) resource: ResourceAttributes,
    /// The `instance` and `job` labels, if the resource defines them.
    identity_labels: TranslatedAttributes,
    /// The resource attributes that every point gets, unless it has its own value.
    promoted_attributes: TranslatedAttributes,
    /// The series that are checked for collisions with other resources.
    pub(super) sampled_series: ResourceSeriesSketch,
    /// The earliest and latest timestamp of the resource's points.
    time_range_ms: Option<(u64, u64)>,

    // The current metric.
    metric_name: String,
    unit: PrometheusUnit,
    /// The encoded metadata field.
    metadata: Vec<u8>,
    temporality: AggregationTemporality,

    // The current point.
    /// The path of the point, if there is a template.
    path: Option<String>,
    /// The point's encoded labels, sorted by name, if there is no template.
    labels: Vec<u8>,
    /// The range in `labels` that the `le` or `quantile` label replaces.
    ///
    /// Labels must stay sorted. For a histogram point with the labels `job` and `route`, this is the empty range between
    /// them, where each bucket inserts its `le`. It is non-empty only if the point has its own attribute of that name.
    bound_label_range: Range<usize>,
    start_ms: u64,
    pub(super) time_ms: u64,
    is_stale: bool,

    /// Caches the formatted bucket bounds, which are usually the same for all points of a metric.
    bounds_cache: Vec<(f64, String)>,
    /// The encoded series that have not been emitted yet.
    pub(super) output: Vec<u8>,
}

impl<'a> OtlpSeriesWriter<'a> {
    pub(crate) fn new(settings: &'a OtlpSettings, default_host: &'a str, now: WallTime) -> Self {
        Self {
            settings,
            rules: None,
            default_host,
            max_target_info_ms: now.0.saturating_add(MAX_TARGET_INFO_AHEAD_MS),
            point_hashes: foldhash::HashMap::default(),
            attribute_translator: OtlpAttributeTranslator::new(&settings.names),
            resource: ResourceAttributes::new(),
            identity_labels: TranslatedAttributes::new(),
            promoted_attributes: TranslatedAttributes::new(),
            sampled_series: ResourceSeriesSketch::default(),
            time_range_ms: None,
            metric_name: String::new(),
            unit: PrometheusUnit::default(),
            metadata: Vec::new(),
            temporality: AggregationTemporality::Cumulative,
            path: None,
            labels: Vec::new(),
            bound_label_range: 0..0,
            start_ms: 0,
            time_ms: 0,
            is_stale: false,
            bounds_cache: Vec::new(),
            output: Vec::new(),
        }
    }

    pub(super) fn with_rules(self, rules: &'a NodeMetricRules) -> Self {
        Self { rules: Some(rules), ..self }
    }

    /// Returns the size of the last point's labels or path.
    pub(super) fn labels_or_path_len(&self) -> usize {
        self.path.as_ref().map_or(self.labels.len(), String::len)
    }

    fn has_path_template(&self) -> bool {
        matches!(self.settings.names, OtlpNamingScheme::Path(_))
    }

    pub(super) fn begin_resource(&mut self, resource: ResourceAttributes) {
        let [namespace, name, instance] = IDENTITY_ATTRIBUTES.map(|key| resource.get(key).cloned());
        let has_instance = instance.as_ref().is_some_and(|instance| !instance.is_empty());
        let job = match (namespace, name) {
            (Some(namespace), Some(name)) => Some(format!("{namespace}/{name}")),
            (_, name) => name,
        };

        self.identity_labels.clear();
        for (label, value) in [("instance", instance), ("job", job)] {
            if let Some(value) = value
                && !value.is_empty()
            {
                self.identity_labels
                    .push(self.attribute_translator.translate(label.to_owned(), value));
            }
        }

        self.promoted_attributes = resource
            .iter()
            .filter(|(key, _)| self.is_promoted(key))
            .map(|(key, value)| self.attribute_translator.translate(key.clone(), value.clone()))
            .collect();

        // A point's own `instance` attribute takes precedence over the host, as it does over a promoted attribute.
        if !has_instance && let Some(host) = self.find_unpromoted_host(&resource) {
            let instance = self.attribute_translator.translate("instance".to_owned(), host);
            self.promoted_attributes.push(instance);
        }

        // Resources that share their labels get a warning instead, which names the attribute to promote.
        if !self.has_path_template() {
            self.point_hashes.clear();
        }

        self.sampled_series = ResourceSeriesSketch::default();
        self.resource = resource;
        self.time_range_ms = None;
    }

    fn is_promoted(&self, key: &str) -> bool {
        self.settings
            .promoted
            .iter()
            .any(|name| refers_to_attribute(name, key))
    }

    /// The host of `resource`, if nothing else distinguishes its series from those of other hosts. A path template decides
    /// that for itself.
    fn find_unpromoted_host(&self, resource: &ResourceAttributes) -> Option<String> {
        let (key, host) = HOST_ATTRIBUTES
            .into_iter()
            .find_map(|key| Some((key, resource.get(key).filter(|host| !host.is_empty())?)))?;
        if self.is_promoted(key) || self.has_path_template() {
            return None;
        }

        // A pod's name is unique only within its namespace.
        match resource.get("k8s.namespace.name") {
            Some(namespace) if key == "k8s.pod.name" => Some(format!("{namespace}/{host}")),
            _ => Some(host.clone()),
        }
    }

    /// Starts a metric, and returns a hash of the name that it gets.
    pub(super) fn begin_metric(&mut self, metric: &OtlpMetric<'_>) -> u64 {
        self.set_metric(metric.kind, metric.temporality, metric.name, metric.help, metric.unit);
        fixed_seed_hash(&self.metric_name)
    }

    fn set_metric(
        &mut self,
        kind: OtlpMetricType,
        temporality: AggregationTemporality,
        name: &str,
        help: &str,
        unit: &str,
    ) {
        let type_suffix = match kind {
            OtlpMetricType::Counter => Some("total"),
            OtlpMetricType::Gauge if unit == "1" => Some("ratio"),
            _ => None,
        };
        self.unit.set(unit);
        if self.settings.names == OtlpNamingScheme::Prometheus {
            names::write_prometheus_metric_name(name, &self.unit, type_suffix, &mut self.metric_name);
        } else {
            name.clone_into(&mut self.metric_name);
        }
        self.temporality = temporality;

        self.metadata.clear();
        if self.has_path_template() {
            return;
        }

        let metric_type = match kind {
            // Prometheus has no type for deltas.
            _ if temporality == AggregationTemporality::Delta => PrometheusMetricType::Unknown,
            OtlpMetricType::Counter => PrometheusMetricType::Counter,
            OtlpMetricType::Gauge | OtlpMetricType::UpDownSum => PrometheusMetricType::Gauge,
            OtlpMetricType::Histogram | OtlpMetricType::ExponentialHistogram => {
                PrometheusMetricType::Histogram
            }
            OtlpMetricType::Summary => PrometheusMetricType::Summary,
        };
        put_message_field(prometheus_field::SERIES_METADATA, &mut self.metadata, |out| {
            put_nonzero_varint_field(prometheus_field::METADATA_TYPE, metric_type as u64, out);
            put_bytes_field(prometheus_field::METADATA_HELP, help.as_bytes(), out);
            put_message_field(prometheus_field::METADATA_UNIT, out, |out| {
                for part in self.unit.metadata_parts() {
                    out.extend_from_slice(part.as_bytes());
                }
            });
        });
    }

    /// Finishes the resource. Returns the time range that its [`TARGET_INFO`] must cover, if it has one.
    pub(super) fn begin_target_info(&mut self) -> Option<(u64, u64)> {
        let time_range_ms = self.time_range_ms?;
        let is_identified = self
            .identity_labels
            .iter()
            .chain(&self.promoted_attributes)
            .any(|attribute| matches!(attribute.label.as_str(), "job" | "instance"));
        if !is_identified || self.has_path_template() {
            return None;
        }

        let mut attributes: TranslatedAttributes = take(&mut self.resource)
            .into_iter()
            .filter(|(key, _)| !IDENTITY_ATTRIBUTES.contains(&key.as_str()))
            .map(|(key, value)| self.attribute_translator.translate(key, value))
            .collect();
        if attributes.is_empty() {
            return None;
        }

        // Queries join it to the points by `job` and `instance`.
        if let Some(instance) = self
            .promoted_attributes
            .iter()
            .find(|attribute| attribute.label == "instance")
        {
            attributes.retain(|attribute| attribute.label != instance.label);
            attributes.push(Rc::clone(instance));
        }

        self.set_metric(
            OtlpMetricType::Gauge,
            AggregationTemporality::Cumulative,
            TARGET_INFO,
            "Target metadata",
            "",
        );
        self.begin_point(attributes, NO_BOUND_LABEL, 0, 0, 0);
        Some(time_range_ms)
    }

    /// Writes the series of a point, with the labels of `scope` if there is one.
    pub(super) fn write_point(
        &mut self,
        kind: OtlpMetricType,
        message: &[u8],
        scope: Option<InstrumentationScope<'_>>,
    ) -> Result<(), RejectionReason> {
        let mut attributes = self
            .attribute_translator
            .read_point_attributes(message, kind.attributes_field())
            .ok_or(RejectionReason::Value)?;
        self.add_promoted_attributes(&mut attributes);
        for (label, value) in scope.into_iter().flat_map(InstrumentationScope::labels) {
            attributes.push(
                self.attribute_translator
                    .translate(label.to_owned(), value.to_owned()),
            );
        }

        match kind {
            OtlpMetricType::Gauge => {
                // A gauge's start time may change with each point, and Prometheus keeps no exemplars for gauges.
                let point = NumberDataPoint {
                    start_time_unix_nano: 0,
                    exemplars: Vec::new(),
                    ..decode_point(message)?
                };
                self.write_number_point(attributes, point)?;
            }
            OtlpMetricType::UpDownSum | OtlpMetricType::Counter => {
                self.write_number_point(attributes, decode_point(message)?)?
            }
            OtlpMetricType::Histogram => self.write_histogram(attributes, decode_point(message)?)?,
            OtlpMetricType::ExponentialHistogram => {
                self.write_exponential_histogram(attributes, decode_point(message)?)?
            }
            OtlpMetricType::Summary => self.write_summary(attributes, decode_point(message)?)?,
        }

        let is_dropped = || {
            self.rules
                .is_some_and(|rules| are_all_series_dropped(rules, &self.output))
        };
        self.sampled_series
            .add((&self.metric_name, &self.path, &self.labels), self.time_ms, is_dropped);

        if self.overwrites_another_point(kind, message) {
            return Err(RejectionReason::SamePath);
        }
        Ok(())
    }

    /// Whether a different point had the series and the timestamp of the current one, as `a.b` and `a_b` do.
    fn overwrites_another_point(&mut self, kind: OtlpMetricType, message: &[u8]) -> bool {
        // The other types add suffixes or labels of their own.
        let kind = match kind {
            OtlpMetricType::UpDownSum | OtlpMetricType::Counter => OtlpMetricType::Gauge,
            kind => kind,
        };
        let name = self.path.as_ref().unwrap_or(&self.metric_name);
        let hasher = self.point_hashes.hasher();
        let series_hash = hasher.hash_one((name, &self.labels, self.time_ms, kind as u8));
        let point_hash = hasher.hash_one(message);

        if self.point_hashes.len() >= MAX_TRACKED_SERIES {
            return false;
        }
        *self.point_hashes.entry(series_hash).or_insert(point_hash) != point_hash
            && !self
                .rules
                .is_some_and(|rules| are_all_series_dropped(rules, &self.output))
    }

    /// Adds each promoted resource attribute for which the point has no value, or an empty one.
    fn add_promoted_attributes(&self, attributes: &mut TranslatedAttributes) {
        for default in &self.promoted_attributes {
            attributes.retain(|attribute| attribute.label != default.label || !attribute.value.is_empty());
            if attributes.iter().all(|attribute| attribute.label != default.label) {
                attributes.push(Rc::clone(default));
            }
        }
    }

    fn write_number_point(
        &mut self,
        attributes: TranslatedAttributes,
        point: NumberDataPoint,
    ) -> Result<(), RejectionReason> {
        self.begin_point(
            attributes,
            NO_BOUND_LABEL,
            point.start_time_unix_nano,
            point.time_unix_nano,
            point.flags,
        );

        let value = match (point.as_double, point.as_int) {
            (Some(float), _) => float,
            (None, Some(integer)) => integer as f64,
            // The staleness marker replaces the value.
            (None, None) if self.is_stale => 0.0,
            (None, None) => return Err(RejectionReason::Value),
        };
        self.write_float_series("", None, value, point.exemplars)
    }

    fn write_histogram(
        &mut self,
        attributes: TranslatedAttributes,
        point: HistogramDataPoint,
    ) -> Result<(), RejectionReason> {
        self.begin_point(attributes, "le", point.start_time_unix_nano, point.time_unix_nano, point.flags);
        self.write_sum_and_count(point.sum, point.count)?;

        let mut bounds = take(&mut self.bounds_cache);
        let cached_bits = bounds.iter().map(|(bound, _)| bound.to_bits());
        let point_bits = point.explicit_bounds.iter().map(|bound| bound.to_bits());
        if !cached_bits.eq(point_bits) {
            bounds = point
                .explicit_bounds
                .iter()
                .map(|&bound| (bound, bound.to_string().replace("inf", "Inf")))
                .collect();
        }

        let mut exemplars = point.exemplars.into_iter().peekable();
        let mut cumulative_count = 0_u64;
        for ((bound, bound_text), count) in bounds.iter().zip(point.bucket_counts) {
            // The `+Inf` bucket is always written below.
            if *bound == f64::INFINITY {
                continue;
            }

            let mut bucket_exemplars = Vec::new();
            while let Some(exemplar) = exemplars.next_if(|exemplar| exemplar.value() <= *bound) {
                bucket_exemplars.push(exemplar);
            }

            cumulative_count = cumulative_count.wrapping_add(count);
            self.write_float_series(
                "_bucket",
                Some(("le", bound_text)),
                cumulative_count as f64,
                bucket_exemplars,
            )?;
        }
        self.bounds_cache = bounds;

        self.write_float_series("_bucket", Some(("le", "+Inf")), point.count as f64, exemplars.collect())
    }

    fn write_exponential_histogram(
        &mut self,
        attributes: TranslatedAttributes,
        point: ExponentialHistogramDataPoint,
    ) -> Result<(), RejectionReason> {
        self.begin_point(
            attributes,
            NO_BOUND_LABEL,
            point.start_time_unix_nano,
            point.time_unix_nano,
            point.flags,
        );

        // Graphite has no native histograms.
        if self.path.is_some() {
            return self.write_sum_and_count(point.sum, point.count);
        }

        let histogram = to_native_histogram(&point, self.is_stale, self.temporality)
            .ok_or(RejectionReason::Value)?
            .encode_to_vec();
        let put_sample =
            |out: &mut Vec<u8>| put_bytes_field(prometheus_field::SERIES_HISTOGRAMS, &histogram, out);
        self.write_series("", None, put_sample, point.exemplars)
    }

    fn write_summary(
        &mut self,
        attributes: TranslatedAttributes,
        point: SummaryDataPoint,
    ) -> Result<(), RejectionReason> {
        self.begin_point(
            attributes,
            "quantile",
            point.start_time_unix_nano,
            point.time_unix_nano,
            point.flags,
        );
        self.write_sum_and_count(Some(point.sum), point.count)?;

        for ValueAtQuantile { quantile, value } in point.quantile_values {
            self.write_float_series("", Some(("quantile", &quantile.to_string())), value, Vec::new())?;
        }
        Ok(())
    }

    fn write_sum_and_count(&mut self, sum: Option<f64>, count: u64) -> Result<(), RejectionReason> {
        if let Some(sum) = sum {
            self.write_float_series("_sum", None, sum, Vec::new())?;
        }
        self.write_float_series("_count", None, count as f64, Vec::new())
    }

    /// Starts a point. `bound_label` is the label that distinguishes its buckets or quantiles.
    fn begin_point(
        &mut self,
        mut attributes: TranslatedAttributes,
        bound_label: &str,
        start_ns: u64,
        time_ns: u64,
        flags: u32,
    ) {
        self.start_ms = start_ns / NS_PER_MS;
        self.time_ms = time_ns / NS_PER_MS;
        self.is_stale = flags & FLAG_NO_RECORDED_VALUE != 0;

        let plausible_times_ms = MIN_TIMESTAMP * 1000..=self.max_target_info_ms;
        if plausible_times_ms.contains(&self.time_ms.cast_signed()) {
            let (first_ms, last_ms) = self.time_range_ms.unwrap_or((self.time_ms, self.time_ms));
            self.time_range_ms = Some((first_ms.min(self.time_ms), last_ms.max(self.time_ms)));
        }

        if let OtlpNamingScheme::Path(template) = &self.settings.names {
            attributes.sort_unstable();
            let pairs: Vec<_> = attributes
                .iter()
                .map(|attribute| (&attribute.label, &attribute.value))
                .collect();
            self.path = Some(names::graphite_path(
                template,
                &self.metric_name,
                &pairs,
                &self.resource,
                self.default_host,
            ));
            return;
        }

        // The metric name and the resource's identity take precedence over the point's attributes.
        attributes.retain(|attribute| {
            attribute.label != METRIC_NAME_LABEL
                && self
                    .identity_labels
                    .iter()
                    .all(|identity| identity.label != attribute.label)
        });
        attributes.extend(self.identity_labels.iter().cloned());
        attributes.sort_unstable();

        self.labels.clear();
        self.bound_label_range = 0..0;
        for group in attributes.chunk_by(|left, right| left.label == right.label) {
            put_joined_label(group, &mut self.labels);

            let end = self.labels.len();
            match group[0].label.as_str().cmp(bound_label) {
                Ordering::Less => self.bound_label_range = end..end,
                Ordering::Equal => self.bound_label_range.end = end,
                Ordering::Greater => {}
            }
        }
    }

    /// Writes a series with one float sample; see [`Self::write_series`].
    pub(super) fn write_float_series(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        value: f64,
        exemplars: Vec<OtlpExemplar>,
    ) -> Result<(), RejectionReason> {
        let bits = if self.is_stale {
            STALE_MARKER_BITS
        } else {
            value.to_bits()
        };
        let time_ms = self.time_ms;

        let put_sample = |out: &mut Vec<u8>| {
            put_message_field(prometheus_field::SERIES_SAMPLES, out, |out| {
                put_fixed64_field(prometheus_field::SAMPLE_VALUE, bits, out);
                put_nonzero_varint_field(prometheus_field::SAMPLE_TIMESTAMP, time_ms, out);
            });
        };
        self.write_series(suffix, bound, put_sample, exemplars)
    }

    /// Writes one series of the current point. `bound` is the name and value of its `le` or `quantile` label.
    fn write_series(
        &mut self,
        suffix: &str,
        bound: Option<(&str, &str)>,
        put_sample: impl FnOnce(&mut Vec<u8>),
        mut exemplars: Vec<OtlpExemplar>,
    ) -> Result<(), RejectionReason> {
        put_message_field(prometheus_field::REQUEST_TIMESERIES, &mut self.output, |out| {
            if let Some(path) = &self.path {
                put_label(METRIC_NAME_LABEL, [path, &graphite_path_suffix(suffix, bound)], out);
                put_sample(out);
                return;
            }

            put_label(METRIC_NAME_LABEL, [&self.metric_name, suffix], out);
            out.extend_from_slice(&self.labels[..self.bound_label_range.start]);
            match bound {
                Some((label, value)) => put_label(label, [value, ""], out),
                None => out.extend_from_slice(&self.labels[self.bound_label_range.clone()]),
            }
            out.extend_from_slice(&self.labels[self.bound_label_range.end..]);

            put_sample(out);
            if !self.is_stale {
                exemplars.sort_by_key(|exemplar| exemplar.time_unix_nano);
                for exemplar in exemplars {
                    exemplar.append_to_series(out);
                }
            }

            out.extend_from_slice(&self.metadata);
            // The start time of a delta changes with each point.
            if self.temporality == AggregationTemporality::Cumulative {
                put_nonzero_varint_field(prometheus_field::SERIES_START_TIMESTAMP, self.start_ms, out);
            }
        });

        if self.output.len() > MAX_POINT_SERIES_BYTES {
            return Err(RejectionReason::TooLong);
        }
        Ok(())
    }
}

/// Whether `rules` drop all of the `encoded_series` of a point.
fn are_all_series_dropped(rules: &NodeMetricRules, encoded_series: &[u8]) -> bool {
    if !rules.depends_on_names() {
        return false;
    }
    let Ok(mut message) = RemoteWriteParser::new(encoded_series, RemoteWriteVersion::V1) else {
        return false;
    };

    while let Ok(Some(RemoteWriteItem::Series(series))) = message.next_item() {
        if let Some(name) = series.tagged_name()
            && rules.apply_to_name(name.as_bytes(), 0) != RuleOutcome::Dropped
        {
            return false;
        }
    }
    true
}

/// Returns the end of a series' Graphite path, such as `.sum` or `.le.0_5`.
fn graphite_path_suffix(name_suffix: &str, bound: Option<(&str, &str)>) -> String {
    match bound {
        Some((label, bound)) => format!(".{label}.{}", bound.replace('.', "_").replace("+Inf", "inf")),
        None => name_suffix.replace('_', "."),
    }
}

fn decode_point<T: Message + Default>(message: &[u8]) -> Result<T, RejectionReason> {
    T::decode(message).map_err(|_| RejectionReason::Value)
}
