//! Per-link metrics, with the label `to`.

use std::sync::Arc;
use std::time::Duration;

use forwarder::LinkObserver;
use forwarder::remote_write::LineConversionOmissions;
use prometheus::{Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec};

use super::{AGE_BUCKETS, DURATION_BUCKETS, MetricRegistry, MetricsError};

/// The metric families for all links of a node.
#[derive(Debug)]
pub(crate) struct LinkMetricFamilies {
    forwarded: IntCounterVec,
    delivered: IntCounterVec,
    up: GaugeVec,
    reconnects: IntCounterVec,
    confirm_seconds: HistogramVec,
    delivery_age_seconds: HistogramVec,
    pub(crate) omitted: RemoteWriteOmissionCounters,
}

/// Counts the parts of remote write requests that cannot be written as lines.
#[derive(Debug, Clone)]
pub(crate) struct RemoteWriteOmissionCounters {
    histograms: IntCounter,
    exemplars: IntCounter,
    metadata: IntCounter,
    long_samples: IntCounter,
}

impl RemoteWriteOmissionCounters {
    fn new(registry: &MetricRegistry) -> Result<Self, MetricsError> {
        let counters = registry.register_counter_vec(
            "packetboat_remote_write_left_out_total",
            "Parts of remote write requests skipped because the next hop accepts only lines, by kind: histogram, \
             exemplar, metadata or long_sample.",
            &["kind"],
        )?;

        Ok(Self {
            histograms: counters.with_label_values(&["histogram"]),
            exemplars: counters.with_label_values(&["exemplar"]),
            metadata: counters.with_label_values(&["metadata"]),
            long_samples: counters.with_label_values(&["long_sample"]),
        })
    }

    pub(crate) fn add(&self, counts: LineConversionOmissions) {
        let LineConversionOmissions { histograms, exemplars, metadata, long_samples } = counts;
        let increments = [
            (&self.histograms, histograms),
            (&self.exemplars, exemplars),
            (&self.metadata, metadata),
            (&self.long_samples, long_samples),
        ];
        for (counter, count) in increments {
            if count > 0 {
                counter.inc_by(count);
            }
        }
    }
}

impl LinkMetricFamilies {
    pub(crate) fn new(registry: &MetricRegistry) -> Result<Self, MetricsError> {
        let labels = &["to"];
        Ok(Self {
            forwarded: registry.register_counter_vec(
                "packetboat_forwarded_metrics_total",
                "Metrics that the next hop confirmed.",
                labels,
            )?,
            delivered: registry.register_counter_vec(
                "packetboat_delivered_metrics_total",
                "Metrics that the database confirmed.",
                labels,
            )?,
            up: registry.register_gauge_vec(
                "packetboat_link_up",
                "Whether the link is up: 0 while it is down, refused, stalled or paused.",
                labels,
            )?,
            reconnects: registry.register_counter_vec(
                "packetboat_link_reconnects_total",
                "Reconnects after the link lost its connection.",
                labels,
            )?,
            confirm_seconds: registry.register_link_histogram(
                "packetboat_confirm_seconds",
                "Time from sending a batch to its receipt.",
                &DURATION_BUCKETS,
            )?,
            delivery_age_seconds: registry.register_link_histogram(
                "packetboat_delivery_age_seconds",
                "Time from accepting a batch's first metric to the batch's confirmation.",
                &AGE_BUCKETS,
            )?,
            omitted: RemoteWriteOmissionCounters::new(registry)?,
        })
    }

    /// Returns an observer that counts what happens on the link `to`. Metrics count as delivered if `kind` is
    /// `consumer`, else as forwarded.
    pub(crate) fn observer(&self, to: &str, kind: &str) -> Arc<dyn LinkObserver> {
        let confirmed = if kind == "consumer" {
            &self.delivered
        } else {
            &self.forwarded
        };
        let labels = &[to];
        Arc::new(LinkMetricsObserver {
            confirmed: confirmed.with_label_values(labels),
            up: self.up.with_label_values(labels),
            reconnects: self.reconnects.with_label_values(labels),
            confirm_seconds: self.confirm_seconds.with_label_values(labels),
            delivery_age_seconds: self.delivery_age_seconds.with_label_values(labels),
            omitted: self.omitted.clone(),
        })
    }

    /// Removes all series of the link `to`. Some of them may not exist.
    pub(crate) fn remove_link_series(&self, to: &str) {
        let labels = &[to];
        for counters in [&self.forwarded, &self.delivered, &self.reconnects] {
            drop(counters.remove_label_values(labels));
        }
        drop(self.up.remove_label_values(labels));
        for histograms in [&self.confirm_seconds, &self.delivery_age_seconds] {
            drop(histograms.remove_label_values(labels));
        }
    }
}

/// The metrics of one link.
struct LinkMetricsObserver {
    confirmed: IntCounter,
    up: Gauge,
    reconnects: IntCounter,
    confirm_seconds: Histogram,
    delivery_age_seconds: Histogram,
    omitted: RemoteWriteOmissionCounters,
}

impl LinkObserver for LinkMetricsObserver {
    fn on_up_changed(&self, is_up: bool) {
        self.up.set(f64::from(is_up));
    }

    fn on_omitted(&self, counts: LineConversionOmissions) {
        self.omitted.add(counts);
    }

    fn on_reconnected(&self) {
        self.reconnects.inc();
    }

    fn on_confirmed(&self, lines: u64, since_sent: Duration, age: Duration) {
        self.confirmed.inc_by(lines);
        self.confirm_seconds.observe(since_sent.as_secs_f64());
        self.delivery_age_seconds.observe(age.as_secs_f64());
    }
}
