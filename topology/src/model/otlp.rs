//! The settings for converting OpenTelemetry metrics to series.

use super::MetricNameTemplate;

/// How an agent converts OpenTelemetry metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtlpSettings {
    /// The naming scheme.
    pub names: OtlpNamingScheme,
    /// The resource attributes that become labels of every series.
    pub promoted: Vec<String>,
    /// Whether points with delta temporality are forwarded unchanged. Otherwise they are rejected.
    pub forwards_deltas: bool,
}

/// The naming scheme for OpenTelemetry metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum OtlpNamingScheme {
    /// The default translation of Prometheus 3.
    #[default]
    Prometheus,
    /// Names and attribute keys are preserved.
    Unchanged,
    /// Dotted paths without labels.
    Path(MetricNameTemplate),
}
