//! Keeps apart the points of different instrumentation scopes. Does no I/O.
//!
//! Like Prometheus, the agent leaves the scope out of a series. Two libraries in one process may report the same metric with
//! the same attributes, though. Those points all get the labels of their scope, so their order does not matter.

use foldhash::{HashMap, HashSet};
use forwarder::remote_write::protobuf::ProtobufReader;

use super::collisions::fixed_seed_hash;
use super::messages::otlp_field;
use super::metric::{OtlpMetric, OtlpMetricType, bounded_utf8_prefix};
use super::series::MAX_TRACKED_SERIES;
use super::translation::{OtlpTranslationError, visit_fields_with_number};

/// The library that has recorded a metric.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct InstrumentationScope<'m> {
    name: &'m str,
    version: &'m str,
}

impl<'m> InstrumentationScope<'m> {
    fn read(scope_metrics: &'m [u8]) -> Result<Self, OtlpTranslationError> {
        let mut scope = Self::default();
        visit_fields_with_number(scope_metrics, otlp_field::SCOPE_METRICS_SCOPE, |message| {
            scope.name = read_text(message, otlp_field::SCOPE_NAME)?;
            scope.version = read_text(message, otlp_field::SCOPE_VERSION)?;
            Ok::<_, OtlpTranslationError>(())
        })?;
        Ok(scope)
    }

    /// The labels that Prometheus adds with `promote_scope_metadata`.
    pub(super) fn labels(self) -> [(&'static str, &'m str); 2] {
        [("otel_scope_name", self.name), ("otel_scope_version", self.version)]
    }
}

/// Calls `visit` with each supported metric of a resource, and its scope.
pub(super) fn visit_metrics<'m, E: From<OtlpTranslationError>>(
    resource_metrics: &'m [u8],
    mut visit: impl FnMut(InstrumentationScope<'m>, &OtlpMetric<'m>) -> Result<(), E>,
) -> Result<(), E> {
    visit_fields_with_number(resource_metrics, otlp_field::RESOURCE_METRICS_SCOPE_METRICS, |scope_metrics| {
        let scope = InstrumentationScope::read(scope_metrics)?;
        visit_fields_with_number(scope_metrics, otlp_field::SCOPE_METRICS_METRICS, |metric| {
            match OtlpMetric::parse(metric).map_err(OtlpTranslationError::from)? {
                Some(metric) => visit(scope, &metric),
                None => Ok(()),
            }
        })
    })
}

/// The points of a resource whose metric name and attributes occur in several scopes.
#[derive(Default)]
pub(super) struct AmbiguousPoints(HashSet<u64>);

impl AmbiguousPoints {
    /// `hash_name` returns a hash of the name that a metric gets.
    pub(super) fn find(
        resource_metrics: &[u8],
        mut hash_name: impl FnMut(&OtlpMetric<'_>) -> u64,
    ) -> Result<Self, OtlpTranslationError> {
        // Most resources have one scope, and scopes rarely share a name, so the points are usually not read here.
        let mut scope_count = 0;
        visit_fields_with_number(resource_metrics, otlp_field::RESOURCE_METRICS_SCOPE_METRICS, |_| {
            scope_count += 1;
            Ok::<_, OtlpTranslationError>(())
        })?;
        if scope_count < 2 {
            return Ok(Self::default());
        }

        let mut names = KeysByScope::default();
        visit_metrics(resource_metrics, |scope, metric| {
            names.add(hash_name(metric), scope);
            Ok::<_, OtlpTranslationError>(())
        })?;
        if names.shared.is_empty() {
            return Ok(Self::default());
        }

        let mut points = KeysByScope::default();
        visit_metrics(resource_metrics, |scope, metric| {
            let name_hash = hash_name(metric);
            if !names.shared.contains(&name_hash) {
                return Ok(());
            }
            visit_fields_with_number(metric.points, otlp_field::DATA_POINTS, |point| {
                points.add(point_key(name_hash, metric.kind, point), scope);
                Ok::<_, OtlpTranslationError>(())
            })
        })?;
        Ok(Self(points.shared))
    }

    pub(super) fn contains(&self, name_hash: u64, kind: OtlpMetricType, point: &[u8]) -> bool {
        !self.0.is_empty() && self.0.contains(&point_key(name_hash, kind, point))
    }
}

/// Finds the keys that occur in several scopes.
#[derive(Default)]
struct KeysByScope<'m> {
    first_scopes: HashMap<u64, InstrumentationScope<'m>>,
    shared: HashSet<u64>,
}

impl<'m> KeysByScope<'m> {
    fn add(&mut self, key: u64, scope: InstrumentationScope<'m>) {
        match self.first_scopes.get(&key) {
            Some(first_scope) if *first_scope != scope => _ = self.shared.insert(key),
            None if self.first_scopes.len() < MAX_TRACKED_SERIES => _ = self.first_scopes.insert(key, scope),
            _ => {}
        }
    }
}

/// A hash of the metric name and of the attributes of `point`, in any order. A malformed point is rejected later.
fn point_key(name_hash: u64, kind: OtlpMetricType, point: &[u8]) -> u64 {
    let mut key = name_hash;
    let mut fields = ProtobufReader(point);
    while let Ok(Some((number, value))) = fields.next() {
        if number == kind.attributes_field() {
            key = key.wrapping_add(fixed_seed_hash(value.bytes().ok()));
        }
    }
    key
}

fn read_text(message: &[u8], field_number: u64) -> Result<&str, OtlpTranslationError> {
    let mut text = "";
    visit_fields_with_number(message, field_number, |bytes| {
        text = bounded_utf8_prefix(bytes);
        Ok::<_, OtlpTranslationError>(())
    })?;
    Ok(text)
}
