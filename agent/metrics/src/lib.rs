//! Defines the Prometheus metrics and their help texts. Only this crate uses the `prometheus` crate. Each node has its
//! own registry, because the demo runs several nodes in one process.
//!
//! These metrics are updated as events happen. Gauges that are computed at scrape time are in the `status` crate.

mod links;
mod usage;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use forwarder::LinkObserver;
use forwarder::remote_write::LineConversionOmissions;
use line::{InputKind, RejectionReason};
use parking_lot::Mutex;
use prometheus::core::{Collector, GenericCounterVec, GenericGaugeVec};
use prometheus::{Encoder, GaugeVec, Histogram, HistogramOpts, HistogramVec, Opts, TextEncoder};
use serde::{Deserialize, Serialize};

use self::links::LinkMetricFamilies;
use self::usage::ProcessUsageCollector;

/// An error while creating or encoding metrics.
pub use prometheus::{Error as MetricsError, Gauge, IntCounter, IntCounterVec};

/// The commit that this program was built from.
pub const REVISION: &str = env!("PACKETBOAT_REVISION");
/// The version and commit of this program, for display.
pub const RELEASE: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("PACKETBOAT_REVISION"), ")");
/// The content type of [`NodeMetrics::encode_text`].
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Duration buckets in seconds, from 0.2 ms to ten minutes.
const DURATION_BUCKETS: [f64; 15] =
    [0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.0, 10.0, 30.0, 60.0, 300.0, 600.0];
/// Metric age buckets in seconds, from 10 ms to a week.
const AGE_BUCKETS: [f64; 15] = [
    0.01, 0.1, 0.5, 1.0, 5.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 21_600.0, 86_400.0, 604_800.0,
];

/// The metrics of one agent or consumer.
#[derive(Debug)]
pub struct NodeMetrics {
    registry: MetricRegistry,
    poll_up: GaugeVec,
    accepted: IntCounterVec,
    rejected: IntCounterVec,
    duplicates: IntCounterVec,
    commit_seconds: Histogram,
    links: LinkMetricFamilies,
    /// By file.
    certificates: Mutex<BTreeMap<String, CertificateView>>,
}

/// A certificate that the node uses, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateView {
    /// The path of the certificate file.
    pub file: String,
    /// The time until expiry; negative once expired.
    pub expiry_seconds: Option<i64>,
    /// Whether the file has changed and cannot be used.
    pub is_stale: bool,
}

impl CertificateView {
    /// Whether its validity has ended.
    pub fn has_expired(&self) -> bool {
        self.expiry_seconds.is_some_and(|seconds| seconds < 0)
    }
}

/// Creates metrics and registers them for exposition.
#[derive(Debug, Default)]
pub struct MetricRegistry(prometheus::Registry);

impl MetricRegistry {
    fn register<C: Collector + Clone + 'static>(
        &self,
        metric: Result<C, MetricsError>,
    ) -> Result<C, MetricsError> {
        let metric = metric?;
        self.0.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    /// Registers a counter without labels.
    pub fn register_counter(&self, name: &str, help: &str) -> Result<IntCounter, MetricsError> {
        self.register(IntCounter::new(name, help))
    }

    /// Registers a counter with these labels.
    pub fn register_counter_vec(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<IntCounterVec, MetricsError> {
        self.register(GenericCounterVec::new(Opts::new(name, help), labels))
    }

    /// Registers a gauge without labels.
    pub fn register_gauge(&self, name: &str, help: &str) -> Result<Gauge, MetricsError> {
        self.register(Gauge::new(name, help))
    }

    /// Registers a gauge with these labels.
    pub fn register_gauge_vec(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<GaugeVec, MetricsError> {
        self.register(GenericGaugeVec::new(Opts::new(name, help), labels))
    }

    /// Adds a gauge that has this value.
    pub fn export_gauge(&self, name: &str, help: &str, value: f64) -> Result<(), MetricsError> {
        self.register_gauge(name, help)?.set(value);
        Ok(())
    }

    /// Adds a gauge that has one series for each value of `label`.
    pub fn export_labeled_gauge<'a>(
        &self,
        name: &str,
        help: &str,
        label: &str,
        series: impl Iterator<Item = (&'a str, f64)>,
    ) -> Result<(), MetricsError> {
        let gauges = self.register_gauge_vec(name, help, &[label])?;
        for (label_value, value) in series {
            gauges.with_label_values(&[label_value]).set(value);
        }
        Ok(())
    }

    /// Adds a histogram that has one series per link.
    fn register_link_histogram(
        &self,
        name: &str,
        help: &str,
        buckets: &[f64],
    ) -> Result<HistogramVec, MetricsError> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.register(HistogramVec::new(options, &["to"]))
    }
}

impl NodeMetrics {
    /// Creates all metrics in a new registry.
    pub fn new() -> Result<Self, MetricsError> {
        let registry = MetricRegistry::default();
        registry.0.register(Box::new(ProcessUsageCollector::new()?))?;

        let help = "Always 1. The labels name the version and the source revision.";
        let build_info =
            registry.register_gauge_vec("packetboat_build_info", help, &["version", "revision"])?;
        build_info
            .with_label_values(&[env!("CARGO_PKG_VERSION"), REVISION])
            .set(1.0);

        let commit_options = HistogramOpts::new(
            "packetboat_commit_seconds",
            "Duration of a spool transaction, including its fsync.",
        )
        .buckets(DURATION_BUCKETS.to_vec());

        Ok(Self {
            poll_up: registry.register_gauge_vec(
                "packetboat_poll_up",
                "1 if the last poll of a munin-node or an exporter succeeded, otherwise 0.",
                &["target"],
            )?,
            accepted: registry.register_counter_vec(
                "packetboat_accepted_metrics_total",
                "Metrics committed to the spool, by input.",
                &["input"],
            )?,
            rejected: registry.register_counter_vec(
                "packetboat_rejected_metrics_total",
                "Rejected lines, by input and reason.",
                &["input", "reason"],
            )?,
            duplicates: registry.register_counter_vec(
                "packetboat_duplicate_batches_total",
                "Duplicate batches from other nodes that were ignored, by origin.",
                &["origin"],
            )?,
            commit_seconds: registry.register(Histogram::with_opts(commit_options))?,
            links: LinkMetricFamilies::new(&registry)?,
            certificates: Mutex::default(),
            registry,
        })
    }

    /// The registry, for adding metrics to the same endpoint.
    pub fn registry(&self) -> &MetricRegistry {
        &self.registry
    }

    /// Records whether the last poll of `target` succeeded.
    pub fn record_poll_result(&self, target: &str, is_up: bool) {
        self.poll_up.with_label_values(&[target]).set(f64::from(is_up));
    }

    /// Removes the series of a `target` that the agent no longer polls.
    pub fn remove_poll_series(&self, target: &str) {
        // The series does not exist until the first poll completes.
        drop(self.poll_up.remove_label_values(&[target]));
    }

    /// Removes the series of a link that the node no longer has.
    pub fn remove_link_series(&self, to: &str) {
        self.links.remove_link_series(to);
    }

    /// Removes all certificate series, after the node's set of certificates has changed.
    pub fn clear_certificates(&self) {
        self.certificates.lock().clear();
    }

    /// The lines committed per input since startup.
    pub fn accepted_by_input(&self) -> [u64; InputKind::ALL.len()] {
        InputKind::ALL.map(|input| self.accepted.with_label_values(&[input.as_str()]).get())
    }

    /// Counts `lines` from `input` that were rejected for `reason`.
    pub fn record_rejected_lines(&self, input: InputKind, reason: RejectionReason, lines: u64) {
        self.rejected
            .with_label_values(&[input.as_str(), reason.as_str()])
            .inc_by(lines);
    }

    /// The total number of lines rejected since startup, except for NaN values.
    pub fn total_rejected_lines(&self) -> u64 {
        let mut total = 0;
        for input in InputKind::ALL {
            for reason in input
                .rejection_reasons()
                .filter(|reason| *reason != RejectionReason::Nan)
            {
                total += self
                    .rejected
                    .with_label_values(&[input.as_str(), reason.as_str()])
                    .get();
            }
        }
        total
    }

    /// Returns an observer that counts what happens on the link `to`. Metrics count as delivered if `kind` is
    /// `consumer`, else as forwarded.
    pub fn link_observer(&self, to: &str, kind: &str) -> Arc<dyn LinkObserver> {
        self.links.observer(to, kind)
    }

    /// Counts the parts of a remote write request that were skipped for a subscriber.
    pub fn record_omitted_data(&self, counts: LineConversionOmissions) {
        self.links.omitted.add(counts);
    }

    /// Sets the gauges of the certificate in `file`. `expiry_seconds` is the time until it expires, if it was ever
    /// loaded. `is_stale` means that the file's current content is not in use.
    pub fn set_certificate_status(&self, file: &Path, expiry_seconds: Option<i64>, is_stale: bool) {
        let file = file.display().to_string();
        let view = CertificateView { file: file.clone(), expiry_seconds, is_stale };
        self.certificates.lock().insert(file, view);
    }

    /// The certificates that the gauges show.
    pub fn certificates(&self) -> Vec<CertificateView> {
        self.certificates.lock().values().cloned().collect()
    }

    /// Encodes all metrics in the Prometheus text format.
    pub fn encode_text(&self) -> Result<Vec<u8>, MetricsError> {
        self.encode_text_with(&MetricRegistry::default())
    }

    /// Like [`Self::encode_text`], but also includes the scrape-time metrics in `scrape_registry`.
    pub fn encode_text_with(&self, scrape_registry: &MetricRegistry) -> Result<Vec<u8>, MetricsError> {
        let certificates = self.certificates();
        scrape_registry.export_labeled_gauge(
            "packetboat_certificate_expiry_seconds",
            "Time until the certificate in use expires; negative once expired.",
            "file",
            certificates.iter().filter_map(|certificate| {
                let seconds = certificate.expiry_seconds?;
                Some((&*certificate.file, seconds as f64))
            }),
        )?;
        scrape_registry.export_labeled_gauge(
            "packetboat_certificate_stale",
            "1 if the file has changed but cannot be loaded because the certificate, key and chain do not match.",
            "file",
            certificates.iter().map(|certificate| (&*certificate.file, f64::from(certificate.is_stale))),
        )?;

        let mut families = [self.registry.0.gather(), scrape_registry.0.gather()].concat();
        families.sort_by(|a, b| a.name().cmp(b.name()));

        let mut text = Vec::new();
        TextEncoder::new().encode(&families, &mut text)?;
        Ok(text)
    }
}

impl NodeMetrics {
    /// Records the duration of a spool transaction.
    pub fn on_commit(&self, seconds: f64) {
        self.commit_seconds.observe(seconds);
    }

    /// Counts the lines of a batch that is now durable.
    pub fn on_batch_accepted(&self, lines_by_input: &[u32; InputKind::ALL.len()]) {
        for (input, &lines) in InputKind::ALL.iter().zip(lines_by_input) {
            if lines > 0 {
                self.accepted
                    .with_label_values(&[input.as_str()])
                    .inc_by(lines.into());
            }
        }
    }

    /// Counts a duplicate batch from `origin`.
    pub fn on_duplicate(&self, origin: &str) {
        self.duplicates.with_label_values(&[origin]).inc();
    }
}
