//! Renders a [`NodeStatus`] as gauges. Each scrape uses a new registry, so a series disappears together with its link or
//! node.

mod databases;
mod ingest;
mod links;
mod node;
mod peers;
pub(super) mod persistent;

use std::time::Duration;

use access::clients::ClientLimiter;
use forwarder::WallTime;
use metrics::{MetricRegistry, MetricsError};

use crate::NodeStatus;
use crate::forecast::SpoolForecast;

/// A status, and the few values that only the gauges show.
pub(super) struct NodeGauges<'a> {
    pub(super) status: &'a NodeStatus,
    /// The status hides a forecast until it is stable, whereas an alert rule has its own `for` clause.
    pub(super) forecast: &'a SpoolForecast,
    pub(super) clients: &'a ClientLimiter,
    pub(super) inputs_with_expected_silence: Vec<&'static str>,
}

/// A gauge with one series per `Item`, such as a link or a peer.
struct LabeledGaugeSpec<Item, Value = f64> {
    name: &'static str,
    help: &'static str,
    value: fn(&Item, &NodeGauges<'_>) -> Value,
}

impl NodeGauges<'_> {
    /// Builds a registry with the gauges.
    pub(super) fn build_registry(&self) -> Result<MetricRegistry, MetricsError> {
        let registry = MetricRegistry::default();
        self.register_node_metrics(&registry)?;
        self.register_link_metrics(&registry)?;
        self.register_peer_metrics(&registry)?;
        self.register_ingest_metrics(&registry)?;
        self.register_aggregation_metrics(&registry)?;
        self.register_ack_metrics(&registry)?;
        self.register_next_hop_metrics(&registry)?;
        self.register_cardinality_metrics(&registry)?;
        self.register_producer_metrics(&registry)?;
        self.register_peer_health_metrics(&registry)?;
        self.register_estimate_metrics(&registry)?;
        self.register_carbon_metrics(&registry)?;
        self.register_watermark_metrics(&registry)?;
        self.register_site_backlog_metrics(&registry)?;
        self.register_unverified_metrics(&registry)?;
        Ok(registry)
    }

    fn age_seconds(&self, oldest: Option<WallTime>) -> f64 {
        oldest
            .map_or(Duration::ZERO, |oldest| self.status.now_ms.since(oldest))
            .as_secs_f64()
    }
}

/// Seconds since the Unix epoch.
fn unix_seconds(time: WallTime) -> f64 {
    time.since(WallTime::EPOCH).as_secs_f64()
}
