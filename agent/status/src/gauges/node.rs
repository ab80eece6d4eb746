//! Gauges for the node as a whole: its identity, topology and spool.

use metrics::{MetricRegistry, MetricsError};

use super::{NodeMetricsSnapshot, unix_seconds};
use crate::NodeKind;

/// A gauge without labels.
struct NodeGaugeSpec {
    name: &'static str,
    help: &'static str,
    value: fn(&NodeMetricsSnapshot<'_>) -> f64,
}

const NODE_GAUGES: [NodeGaugeSpec; 12] = [
    NodeGaugeSpec {
        name: "packetboat_known_series_full",
        help: "1 if the agent cannot track any more series.",
        value: |snapshot| snapshot.cardinality.is_full.into(),
    },
    NodeGaugeSpec {
        name: "packetboat_known_series",
        help: "Distinct series that producers sent to this agent in the last 35 days.",
        value: |snapshot| snapshot.cardinality.known as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_disk_bytes",
        help: "Size of the spool's database file.",
        value: |snapshot| snapshot.spool.file_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_wal_bytes",
        help: "Size of the spool's write-ahead log.",
        value: |snapshot| snapshot.spool.wal_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_limit_bytes",
        help: "Size limit of the spool: used pages plus write-ahead log.",
        value: |snapshot| snapshot.spool.limit_bytes as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_spool_full_seconds",
        help: "Time until the spool is full at the current rate; +Inf if it is not filling.",
        // A spool without links contains only dead letters, and new ones evict old ones.
        value: |snapshot| {
            if snapshot.spool.links.is_empty() && !snapshot.spool.is_full {
                f64::INFINITY
            } else {
                snapshot.forecast.seconds_until_full()
            }
        },
    },
    NodeGaugeSpec {
        name: "packetboat_spool_capacity_seconds",
        help: "Length of the outage that the empty spool could buffer, at the average rate of the last day.",
        value: |snapshot| snapshot.forecast.capacity.seconds(),
    },
    NodeGaugeSpec {
        name: "packetboat_spool_capacity_low",
        help: "1 if an agent's spool has had a capacity of less than 4 hours for 15 minutes.",
        value: |snapshot| {
            f64::from(snapshot.node_kind == NodeKind::Agent && snapshot.forecast.capacity.is_low())
        },
    },
    NodeGaugeSpec {
        name: "packetboat_locked_out_users",
        help: "Users that cannot log in because their passcode_hash_file is unusable.",
        value: |snapshot| snapshot.locked_out_users as f64,
    },
    NodeGaugeSpec {
        name: "packetboat_draining",
        help: "Whether the agent is draining and not accepting new metrics.",
        value: |snapshot| f64::from(snapshot.is_draining),
    },
    NodeGaugeSpec {
        name: "packetboat_topology_stale",
        help: "1 if the topology file is not fully applied: it has errors, or needs a reload or a \
               restart.",
        value: |snapshot| f64::from(snapshot.is_topology_stale),
    },
    NodeGaugeSpec {
        name: "packetboat_clock_timestamp_seconds",
        help: "Current system time on this host.",
        value: |snapshot| unix_seconds(snapshot.now),
    },
];

impl NodeMetricsSnapshot<'_> {
    pub(super) fn register_node_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for NodeGaugeSpec { name, help, value } in NODE_GAUGES {
            registry.export_gauge(name, help, value(self))?;
        }

        let help = "Always 1. The labels name this node, its mesh, and its kind: agent or consumer.";
        let node_info =
            registry.register_gauge_vec("packetboat_node_info", help, &["mesh", "node", "kind"])?;
        node_info
            .with_label_values(&[self.mesh_name, self.node_name, &self.node_kind.to_string()])
            .set(1.0);

        registry.export_labeled_gauge(
            "packetboat_topology_info",
            "Always 1. The label is the fingerprint of the topology that this node runs.",
            "topology",
            self.topology_fingerprint
                .iter()
                .map(|fingerprint| (fingerprint.as_str(), 1.0)),
        )
    }
}
