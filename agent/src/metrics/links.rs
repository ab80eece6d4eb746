//! Per-link metrics, with the label `to`.

use std::sync::Arc;
use std::time::Duration;

use forwarder::LinkObserver;
use forwarder::remote_write::LeftOut;
use prometheus::{Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec};

use super::{AGE_BUCKETS, MetricsError, Registry, SECONDS_BUCKETS};

#[derive(Debug)]
pub(super) struct LinkMetrics {
    forwarded: IntCounterVec,
    delivered: IntCounterVec,
    up: GaugeVec,
    reconnects: IntCounterVec,
    confirm_seconds: HistogramVec,
    delivery_age_seconds: HistogramVec,
    pub(super) left_out: LeftOutCounters,
}

/// Counts the parts of remote write requests that cannot be written as lines.
#[derive(Debug, Clone)]
pub(super) struct LeftOutCounters([IntCounter; 4]);

impl LeftOutCounters {
    fn new(make: &Registry) -> Result<Self, MetricsError> {
        let counters = make.counters(
            "packetboat_remote_write_left_out_total",
            "Parts of remote write requests skipped because the next hop accepts only lines, by kind: histogram, \
             exemplar, metadata or long_sample.",
            &["kind"],
        )?;
        Ok(Self(
            ["histogram", "exemplar", "metadata", "long_sample"]
                .map(|kind| counters.with_label_values(&[kind])),
        ))
    }

    pub(super) fn add(&self, LeftOut { histograms, exemplars, metadata, long_samples }: LeftOut) {
        let counts = self.0.iter().zip([histograms, exemplars, metadata, long_samples]);
        counts.filter(|(_, more)| *more > 0).for_each(|(counter, more)| counter.inc_by(more));
    }
}

impl LinkMetrics {
    pub(super) fn new(make: &Registry) -> Result<Self, MetricsError> {
        let to = &["to"];
        Ok(Self {
            forwarded: make.counters(
                "packetboat_forwarded_metrics_total",
                "Metrics that the next hop confirmed.",
                to,
            )?,
            delivered: make.counters(
                "packetboat_delivered_metrics_total",
                "Metrics that the database confirmed.",
                to,
            )?,
            up: make.gauges(
                "packetboat_link_up",
                "Whether the link is up: 0 while it is down, refused, stalled or paused.",
                to,
            )?,
            reconnects: make.counters(
                "packetboat_link_reconnects_total",
                "Reconnects after the link lost its connection.",
                to,
            )?,
            confirm_seconds: make.histograms(
                "packetboat_confirm_seconds",
                "Time from sending a batch to its receipt.",
                &SECONDS_BUCKETS,
            )?,
            delivery_age_seconds: make.histograms(
                "packetboat_delivery_age_seconds",
                "Time from accepting a batch's first metric to the batch's confirmation.",
                &AGE_BUCKETS,
            )?,
            left_out: LeftOutCounters::new(make)?,
        })
    }

    /// Returns an observer that counts what happens on the link `to`. Metrics count as delivered if `kind` is
    /// `consumer`, else as forwarded.
    pub(super) fn observer(&self, to: &str, kind: &str) -> Arc<dyn LinkObserver> {
        let confirmed = if kind == "consumer" { &self.delivered } else { &self.forwarded };
        let to = &[to];
        Arc::new(OneLink {
            confirmed: confirmed.with_label_values(to),
            up: self.up.with_label_values(to),
            reconnects: self.reconnects.with_label_values(to),
            confirm_seconds: self.confirm_seconds.with_label_values(to),
            delivery_age_seconds: self.delivery_age_seconds.with_label_values(to),
            left_out: self.left_out.clone(),
        })
    }

    /// Removes all series of the link `to`. Some of them may not exist.
    pub(super) fn forget(&self, to: &str) {
        let to = &[to];
        for counters in [&self.forwarded, &self.delivered, &self.reconnects] {
            drop(counters.remove_label_values(to));
        }
        drop(self.up.remove_label_values(to));
        for histograms in [&self.confirm_seconds, &self.delivery_age_seconds] {
            drop(histograms.remove_label_values(to));
        }
    }
}

/// The metrics of one link.
struct OneLink {
    confirmed: IntCounter,
    up: Gauge,
    reconnects: IntCounter,
    confirm_seconds: Histogram,
    delivery_age_seconds: Histogram,
    left_out: LeftOutCounters,
}

impl LinkObserver for OneLink {
    fn link_up(&self, up: bool) {
        self.up.set(f64::from(up));
    }

    fn left_out(&self, left_out: LeftOut) {
        self.left_out.add(left_out);
    }

    fn reconnected(&self) {
        self.reconnects.inc();
    }

    fn confirmed(&self, lines: u64, since_sent: Duration, age: Duration) {
        self.confirmed.inc_by(lines);
        self.confirm_seconds.observe(since_sent.as_secs_f64());
        self.delivery_age_seconds.observe(age.as_secs_f64());
    }
}
