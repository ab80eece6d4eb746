//! Gauges for the node as a whole: its identity, topology and spool.

use metrics::{MetricRegistry, MetricsError};

use super::{NodeGauges, unix_seconds};
use crate::{NodeKind, NodeStatus};

/// A gauge without labels.
struct NodeGaugeSpec {
    name: &'static str,
    help: &'static str,
    value: fn(&NodeGauges<'_>) -> f64,
}

const NODE_GAUGES: [NodeGaugeSpec; 12] = [
    NodeGaugeSpec {
        name: "packetboat_known_series_full",
        help: "1 if the agent cannot track any more series.",
        value: |gauges| gauges.status.series.is_full.into(),
    },
    NodeGaugeSpec {
        name: "packetboat_known_series",
        help: "Distinct series that producers sent to this agent in the last 35 days.",
        value: |gauges| gauges.status.series.known as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_disk_bytes",
        help: "Size of the spool's database file.",
        value: |gauges| gauges.status.spool.file_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_wal_bytes",
        help: "Size of the spool's write-ahead log.",
        value: |gauges| gauges.status.spool.wal_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_limit_bytes",
        help: "Size limit of the spool: used pages plus write-ahead log.",
        value: |gauges| gauges.status.spool.limit_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_full_seconds",
        help: "Time until the spool is full at the current rate; +Inf if it is not filling.",
        // A spool without links contains only dead letters, and new ones evict old ones.
        value: |gauges| {
            let NodeStatus { spool, forecast, .. } = gauges.status;
            match forecast.full_seconds {
                Some(seconds) if !spool.links.is_empty() || spool.is_full => seconds as f64,
                _ => f64::INFINITY,
            }
        },
    },
    NodeGaugeSpec {
        name: "packetboat_spool_capacity_seconds",
        help: "Length of the outage that the empty spool could buffer, at the average rate of the last day.",
        value: |gauges| gauges.forecast.capacity.seconds(),
    },
    NodeGaugeSpec {
        name: "packetboat_spool_capacity_low",
        help: "1 if an agent's spool has had a capacity of less than 4 hours for 15 minutes.",
        value: |gauges| {
            f64::from(gauges.status.kind == NodeKind::Agent && gauges.status.forecast.is_capacity_low)
        },
    },
    NodeGaugeSpec {
        name: "packetboat_locked_out_users",
        help: "Users that cannot log in because their passcode_hash_file is unusable.",
        value: |gauges| gauges.status.locked_out_users.len() as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_draining",
        help: "Whether the agent is draining and not accepting new metrics.",
        value: |gauges| f64::from(gauges.status.draining_since_ms.is_some()),
    },
    NodeGaugeSpec {
        name: "packetboat_topology_stale",
        help: "1 if the topology file is not fully applied: it has errors, or needs a reload or a \
               restart.",
        value: |NodeGauges { status, .. }| {
            let is_reload_overdue = status.topology.as_ref().is_some_and(|file| file.changed_ms.is_some());
            f64::from(status.stale_topology.is_some() || is_reload_overdue)
        },
    },
    NodeGaugeSpec {
        name: "packetboat_clock_timestamp_seconds",
        help: "Current system time on this host.",
        value: |gauges| unix_seconds(gauges.status.now_ms),
    },
];

impl NodeGauges<'_> {
    pub(super) fn register_node_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for NodeGaugeSpec { name, help, value } in NODE_GAUGES {
            registry.export_gauge(name, help, value(self))?;
        }

        let help = "Always 1. The labels name this node, its mesh, and its kind: agent or consumer.";
        let node_info =
            registry.register_gauge_vec("packetboat_node_info", help, &["mesh", "node", "kind"])?;
        node_info
            .with_label_values(&[&*self.status.mesh, &self.status.name, &self.status.kind.to_string()])
            .set(1.0);

        registry.export_labeled_gauge(
            "packetboat_topology_info",
            "Always 1. The label is the fingerprint of the topology that this node runs.",
            "topology",
            self.status
                .topology
                .iter()
                .map(|topology| (topology.fingerprint.as_str(), 1.0)),
        )
    }
}
