//! Defines the Prometheus metrics and their help texts. Only this module uses the `prometheus` crate. Each node has its
//! own registry, because the demo runs several nodes in one process.
//!
//! These metrics are updated as events happen. Gauges that are computed at scrape time are in `status/gauges.rs`.

mod links;
mod usage;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use forwarder::LinkObserver;
use forwarder::remote_write::LeftOut;
use line::{Input, Reason};
use parking_lot::Mutex;
use prometheus::core::{Collector, GenericCounterVec, GenericGaugeVec};
use prometheus::{Encoder, GaugeVec, Histogram, HistogramOpts, HistogramVec, Opts, TextEncoder};
use serde::{Deserialize, Serialize};
use spool::CommitObserver;

use self::links::LinkMetrics;
use self::usage::ProcessUsage;

/// An error while creating or encoding metrics.
pub use prometheus::Error as MetricsError;
pub(crate) use prometheus::{Gauge, IntCounter, IntCounterVec};

/// The content type of [`Metrics::text`].
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Duration buckets in seconds, from 0.2 ms to ten minutes.
const SECONDS_BUCKETS: [f64; 15] =
    [0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.1, 0.5, 2.0, 10.0, 30.0, 60.0, 300.0, 600.0];
/// Metric age buckets in seconds, from 10 ms to a week.
const AGE_BUCKETS: [f64; 15] = [
    0.01, 0.1, 0.5, 1.0, 5.0, 30.0, 60.0, 120.0, 300.0, 600.0, 1800.0, 3600.0, 21_600.0, 86_400.0, 604_800.0,
];

/// The metrics of one agent or consumer.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    poll_up: GaugeVec,
    accepted: IntCounterVec,
    rejected: IntCounterVec,
    duplicates: IntCounterVec,
    commit_seconds: Histogram,
    links: LinkMetrics,
    /// By file.
    certificates: Mutex<BTreeMap<String, CertificateShown>>,
}

/// A certificate that the node uses, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CertificateShown {
    pub(crate) file: String,
    /// The time until expiry; negative once expired.
    pub(crate) expiry_seconds: Option<i64>,
    /// Whether the file has changed and cannot be used.
    pub(crate) is_stale: bool,
}

impl CertificateShown {
    pub(crate) fn has_expired(&self) -> bool {
        self.expiry_seconds.is_some_and(|seconds| seconds < 0)
    }
}

/// Creates metrics and registers them for exposition.
#[derive(Debug, Default)]
pub(crate) struct Registry(prometheus::Registry);

impl Registry {
    fn register<C: Collector + Clone + 'static>(
        &self,
        metric: Result<C, MetricsError>,
    ) -> Result<C, MetricsError> {
        let metric = metric?;
        self.0.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    pub(crate) fn counter(&self, name: &str, help: &str) -> Result<IntCounter, MetricsError> {
        self.register(IntCounter::new(name, help))
    }

    pub(crate) fn counters(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<IntCounterVec, MetricsError> {
        self.register(GenericCounterVec::new(Opts::new(name, help), labels))
    }

    pub(crate) fn gauge(&self, name: &str, help: &str) -> Result<Gauge, MetricsError> {
        self.register(Gauge::new(name, help))
    }

    pub(crate) fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> Result<GaugeVec, MetricsError> {
        self.register(GenericGaugeVec::new(Opts::new(name, help), labels))
    }

    /// Adds a gauge that has this value.
    pub(crate) fn show(&self, name: &str, help: &str, value: f64) -> Result<(), MetricsError> {
        self.gauge(name, help)?.set(value);
        Ok(())
    }

    /// Adds a gauge that has one series for each value of `label`.
    pub(crate) fn show_each<'a>(
        &self,
        name: &str,
        help: &str,
        label: &str,
        series: impl Iterator<Item = (&'a str, f64)>,
    ) -> Result<(), MetricsError> {
        let gauges = self.gauges(name, help, &[label])?;
        for (label_value, value) in series {
            gauges.with_label_values(&[label_value]).set(value);
        }
        Ok(())
    }

    /// Adds a histogram that has one series per link.
    fn histograms(&self, name: &str, help: &str, buckets: &[f64]) -> Result<HistogramVec, MetricsError> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.register(HistogramVec::new(options, &["to"]))
    }
}

impl Metrics {
    /// Creates all metrics in a new registry.
    pub fn new() -> Result<Self, MetricsError> {
        let registry = Registry::default();
        registry.0.register(Box::new(ProcessUsage::new()?))?;

        let help = "Always 1. The labels name the version and the source revision.";
        let build_info = registry.gauges("packetboat_build_info", help, &["version", "revision"])?;
        build_info.with_label_values(&[env!("CARGO_PKG_VERSION"), env!("PACKETBOAT_REVISION")]).set(1.0);

        let commit_options = HistogramOpts::new(
            "packetboat_commit_seconds",
            "Duration of a spool transaction, including its fsync.",
        )
        .buckets(SECONDS_BUCKETS.to_vec());

        Ok(Self {
            poll_up: registry.gauges(
                "packetboat_poll_up",
                "1 if the last poll of a munin-node or an exporter succeeded, otherwise 0.",
                &["target"],
            )?,
            accepted: registry.counters(
                "packetboat_accepted_metrics_total",
                "Metrics committed to the spool, by input.",
                &["input"],
            )?,
            rejected: registry.counters(
                "packetboat_rejected_metrics_total",
                "Rejected lines, by input and reason.",
                &["input", "reason"],
            )?,
            duplicates: registry.counters(
                "packetboat_duplicate_batches_total",
                "Duplicate batches from other nodes that were ignored, by origin.",
                &["origin"],
            )?,
            commit_seconds: registry.register(Histogram::with_opts(commit_options))?,
            links: LinkMetrics::new(&registry)?,
            certificates: Mutex::default(),
            registry,
        })
    }

    /// The registry, for adding metrics to the same endpoint.
    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Records whether the last poll of `target` succeeded.
    pub(crate) fn polled(&self, target: &str, is_up: bool) {
        self.poll_up.with_label_values(&[target]).set(f64::from(is_up));
    }

    /// Removes the series of a `target` that the agent no longer polls.
    pub(crate) fn forget_poll(&self, target: &str) {
        // The series does not exist until the first poll completes.
        drop(self.poll_up.remove_label_values(&[target]));
    }

    /// Removes the series of a link that the node no longer has.
    pub(crate) fn forget_link(&self, to: &str) {
        self.links.forget(to);
    }

    /// Removes all certificate series, after the node's set of certificates has changed.
    pub(crate) fn forget_certificates(&self) {
        self.certificates.lock().clear();
    }

    /// The lines committed per input since startup.
    pub(crate) fn accepted_by_input(&self) -> [u64; Input::ALL.len()] {
        Input::ALL.map(|input| self.accepted.with_label_values(&[input.as_str()]).get())
    }

    /// Counts `lines` from `input` that were rejected for `reason`.
    pub fn rejected(&self, input: Input, reason: Reason, lines: u64) {
        self.rejected.with_label_values(&[input.as_str(), reason.as_str()]).inc_by(lines);
    }

    /// The total number of lines rejected since startup, except for NaN values.
    pub fn refused_lines(&self) -> u64 {
        let mut total = 0;
        for input in Input::ALL {
            for reason in input.reasons().filter(|reason| *reason != Reason::Nan) {
                total += self.rejected.with_label_values(&[input.as_str(), reason.as_str()]).get();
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
    pub(crate) fn left_out(&self, counts: LeftOut) {
        self.links.left_out.add(counts);
    }

    /// Sets the gauges of the certificate in `file`. `expiry_seconds` is the time until it expires, if it was ever
    /// loaded. `is_stale` means that the file's current content is not in use.
    pub fn certificate(&self, file: &Path, expiry_seconds: Option<i64>, is_stale: bool) {
        let file = file.display().to_string();
        let view = CertificateShown { file: file.clone(), expiry_seconds, is_stale };
        self.certificates.lock().insert(file, view);
    }

    /// The certificates that the gauges show.
    pub(crate) fn certificates(&self) -> Vec<CertificateShown> {
        self.certificates.lock().values().cloned().collect()
    }

    /// Encodes all metrics in the Prometheus text format.
    pub fn text(&self) -> Result<Vec<u8>, MetricsError> {
        self.text_with(&Registry::default())
    }

    /// Like [`Self::text`], but also includes the scrape-time metrics in `scrape_registry`.
    pub(crate) fn text_with(&self, scrape_registry: &Registry) -> Result<Vec<u8>, MetricsError> {
        let certificates = self.certificates();
        scrape_registry.show_each(
            "packetboat_certificate_expiry_seconds",
            "Time until the certificate in use expires; negative once expired.",
            "file",
            certificates.iter().filter_map(|certificate| {
                let seconds = certificate.expiry_seconds?;
                Some((&*certificate.file, seconds as f64))
            }),
        )?;
        scrape_registry.show_each(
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

impl CommitObserver for Metrics {
    fn committed(&self, seconds: f64) {
        self.commit_seconds.observe(seconds);
    }

    fn accepted(&self, lines_by_input: &[u32; Input::ALL.len()]) {
        for (input, &lines) in Input::ALL.iter().zip(lines_by_input) {
            if lines > 0 {
                self.accepted.with_label_values(&[input.as_str()]).inc_by(lines.into());
            }
        }
    }

    fn duplicate(&self, origin: &str) {
        self.duplicates.with_label_values(&[origin]).inc();
    }
}
