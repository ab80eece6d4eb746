//! Metrics that are updated at scrape time, but belong to the node's permanent registry.

use metrics::{Gauge, IntCounter, IntCounterVec, MetricRegistry, MetricsError};

use super::NodeGauges;

/// Metrics that persist between scrapes. A counter must not decrease, even when a late receipt lowers the spool's count
/// or a corrupt file is replaced. A gauge keeps its last value while the OS does not report one.
#[derive(Debug)]
pub(crate) struct MetricsKeptAcrossScrapes {
    dropped_metrics: IntCounterVec,
    dead_letters_trimmed: IntCounter,
    rejected_logins: IntCounter,
    disk_available_bytes: Gauge,
}

impl MetricsKeptAcrossScrapes {
    pub(crate) fn new(registry: &MetricRegistry) -> Result<Self, MetricsError> {
        Ok(Self {
            dropped_metrics: registry.register_counter_vec(
                "packetboat_dropped_metrics_total",
                "Metrics lost, by link and reason; the link is empty if they were lost before being accepted.",
                &["to", "reason"],
            )?,
            dead_letters_trimmed: registry.register_counter(
                "packetboat_dead_letters_trimmed_total",
                "Dead letters deleted to stay within the dead letter limit.",
            )?,
            rejected_logins: registry.register_counter(
                "packetboat_refused_logins_total",
                "STOMP sessions rejected because of their login or passcode.",
            )?,
            disk_available_bytes: registry
                .register_gauge("packetboat_disk_room_bytes", "Free disk space available to the spool.")?,
        })
    }

    pub(crate) fn update(&self, gauges: &NodeGauges<'_>) {
        let spool = &gauges.status.spool;

        // Metrics that were lost before being accepted belong to no link.
        let link_drops = spool.links.iter().map(|link| (link.name.as_str(), &link.dropped));
        for (link_name, drops) in link_drops.chain([("", &spool.dropped)]) {
            for (reason, amount) in drops {
                let counter = self.dropped_metrics.with_label_values(&[link_name, reason.as_str()]);
                raise_counter_to(&counter, amount.lines.unsigned_abs());
            }
        }

        raise_counter_to(&self.dead_letters_trimmed, spool.evicted_dead_letters);
        raise_counter_to(&self.rejected_logins, gauges.clients.rejected_login_count());

        if let Some(bytes) = spool.disk_available_bytes {
            self.disk_available_bytes.set(bytes as f64);
        }
    }
}

/// Raises a counter to `total`, unless it is higher already.
fn raise_counter_to(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}
