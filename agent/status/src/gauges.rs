//! Gauges that are computed at scrape time. Each scrape uses a new registry, so a series disappears together with its
//! link or node.

mod databases;
mod ingest;
mod links;
mod node;
mod peers;
pub(super) mod persistent;

use std::time::Duration;

use access::clients::ClientLimiter;
use access::clients::send_pattern::AnomalousProducer;
use forwarder::{LinkStatus, WallTime};
use metrics::{MetricRegistry, MetricsError};
use pipeline::delivery::acks::AcksView;
use pipeline::delivery::replay::state::GraphiteRestartRecord;
use pipeline::delivery::watermark::UnverifiedRange;
use pipeline::ingest::aggregation::AggregationView;
use pipeline::ingest::cardinality::CardinalityView;
use pipeline::ingest::rules::RuleMatchCountView;
use pipeline::peers::clocks::PeerClockView;
use spool::SpoolReport;

use crate::NodeKind;
use crate::carbon::CarbonDropStatus;
use crate::estimates::SpoolEstimate;
use crate::forecast::SpoolForecast;
use crate::health::PeerHealthReport;
use crate::next_hop::{NextHopCertificate, NextHopDetails};
use crate::peers::PeerView;
use crate::sites::WatermarkView;

/// A snapshot of a node at scrape time.
pub(super) struct NodeMetricsSnapshot<'a> {
    pub(super) now: WallTime,
    pub(super) mesh_name: &'a str,
    pub(super) node_name: &'a str,
    pub(super) node_kind: NodeKind,
    pub(super) spool: &'a SpoolReport,
    pub(super) forecast: &'a SpoolForecast,
    pub(super) links: Vec<(&'a str, LinkStatus)>,
    /// The next hops of each entry in `links`. A consumer has its database first and its source last.
    pub(super) next_hops: Vec<&'a [NextHopDetails]>,
    pub(super) next_hop_certificates: Vec<NextHopCertificate>,
    pub(super) watermarks: Vec<WatermarkView>,
    pub(super) estimates: Vec<SpoolEstimate>,
    pub(super) unverified: Vec<UnverifiedRange>,
    pub(super) duplicate_agents: Vec<String>,
    pub(super) carbon: Vec<CarbonDropStatus>,
    pub(super) database_restarts: Vec<GraphiteRestartRecord>,
    pub(super) acks: AcksView,
    pub(super) peers: Vec<PeerView>,
    pub(super) peer_health: Vec<PeerHealthReport>,
    /// Link name and database name of each link that writes to a database.
    pub(super) databases: Vec<(&'a str, &'a str)>,
    /// The topology fingerprint.
    pub(super) topology_fingerprint: Option<String>,
    pub(super) clocks: Vec<PeerClockView>,
    pub(super) clients: &'a ClientLimiter,
    pub(super) anomalous_producers: Vec<AnomalousProducer>,
    pub(super) inputs_with_expected_silence: Vec<&'static str>,
    pub(super) cardinality: CardinalityView,
    pub(super) rules: Vec<RuleMatchCountView>,
    pub(super) aggregation: Option<AggregationView>,
    pub(super) locked_out_users: usize,
    pub(super) is_draining: bool,
    pub(super) is_topology_stale: bool,
}

/// A gauge with one series per `Item`, such as a link or a peer.
struct LabeledGaugeSpec<Item, Value = f64> {
    name: &'static str,
    help: &'static str,
    value: fn(&Item, &NodeMetricsSnapshot<'_>) -> Value,
}

impl NodeMetricsSnapshot<'_> {
    /// Builds a registry with the gauges of this snapshot.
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
        self.register_unverified_metrics(&registry)?;
        Ok(registry)
    }

    fn age_seconds(&self, oldest: Option<WallTime>) -> f64 {
        oldest
            .map_or(Duration::ZERO, |oldest| self.now.since(oldest))
            .as_secs_f64()
    }
}

/// Seconds since the Unix epoch.
fn unix_seconds(time: WallTime) -> f64 {
    time.since(WallTime::EPOCH).as_secs_f64()
}
