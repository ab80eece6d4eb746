//! Gauges for the nodes that send to this node, mostly from their own reports.

use delivery::PEER_SILENCE_TIMEOUT;
use forwarder::LinkState;
use metrics::{MetricRegistry, MetricsError};

use super::{LabeledGaugeSpec, NodeGauges, unix_seconds};
use crate::health::{HealthReportProblem, PeerHealthReport};
use crate::peers::PeerView;

/// Each has the label `node`.
const PEER_GAUGES: [LabeledGaugeSpec<PeerView, Option<f64>>; 4] = [
    LabeledGaugeSpec {
        name: "packetboat_node_last_seen_timestamp_seconds",
        help: "When the peer last sent metrics to this node; this node's start time if it has sent none.",
        value: |peer, _| {
            if peer.is_indirect {
                None
            } else {
                Some(unix_seconds(peer.last_seen_ms))
            }
        },
    },
    LabeledGaugeSpec {
        name: "packetboat_node_last_report_timestamp_seconds",
        help: "When the peer's last report arrived, directly or through a broker; absent if none has.",
        value: |peer, _| peer.backlog_metrics.map(|_| unix_seconds(peer.last_seen_ms)),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_backlog_metrics",
        help: "Metrics in the peer's backlog; absent once the peer has been silent for three minutes.",
        value: |peer, gauges| gauges.peer_backlog(peer).map(|lines| lines as f64),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_backlog_oldest_age_seconds",
        help: "Time since the oldest metric in the peer's backlog was accepted; 0 without a backlog.",
        value: |peer, gauges| {
            let is_known = gauges.peer_backlog(peer).is_some();
            if is_known {
                Some(gauges.age_seconds(peer.backlog_oldest_ms))
            } else {
                None
            }
        },
    },
];

/// Each has the label `node`.
const PEER_HEALTH_GAUGES: [LabeledGaugeSpec<PeerHealthReport, Option<f64>>; 6] = [
    LabeledGaugeSpec {
        name: "packetboat_node_spool_capacity_seconds",
        help: "Length of the outage that the peer's empty spool could buffer.",
        value: |peer, _| peer.capacity_seconds.map(|seconds| seconds as f64),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_spool_full_seconds",
        help: "Time until the peer's spool is full; +Inf if it is not filling.",
        value: |peer, _| Some(peer.full_seconds.map_or(f64::INFINITY, |seconds| seconds as f64)),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_disk_room_bytes",
        help: "Free disk space available to the peer's spool.",
        value: |peer, _| peer.disk_available_bytes.map(|bytes| bytes as f64),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_certificate_expiry_seconds",
        help: "Time until the peer's earliest certificate expiry.",
        value: |peer, _| peer.certificate_expiry_seconds.map(|seconds| seconds as f64),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_round_trip_seconds",
        help: "The longest TCP round-trip time among the peer's links.",
        value: |peer, _| peer.round_trip_ms.map(|ms| ms / 1000.0),
    },
    LabeledGaugeSpec {
        name: "packetboat_node_retransmission_ratio",
        help: "The highest fraction of retransmitted TCP segments among the peer's links.",
        value: |peer, _| peer.retransmission_ratio,
    },
];

impl NodeGauges<'_> {
    pub(super) fn register_peer_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        // The series of a peer that this node cannot hear disappear, so that they raise no alert.
        let mut peers: Vec<_> = self.status.peers.iter().collect();
        peers.retain(|peer| !peer.is_excused && !self.has_paused_link_to(&peer.name));

        for LabeledGaugeSpec { name, help, value } in PEER_GAUGES {
            let series = peers
                .iter()
                .filter_map(|peer| Some((peer.name.as_str(), value(peer, self)?)));
            registry.export_labeled_gauge(name, help, "node", series)?;
        }

        registry.export_labeled_gauge(
            "packetboat_missing_batches",
            "Batches missing from an origin's sequence numbers in its last two runs; only for origins that \
             send everything to this agent.",
            "origin",
            self.status
                .spool
                .missing
                .iter()
                .map(|(origin, &batches)| (origin.as_str(), batches as f64)),
        )?;

        registry.export_labeled_gauge(
            "packetboat_node_clock_ahead_seconds",
            "Clock skew of the peer, positive if it is ahead of this node; a slow link makes it appear \
             behind.",
            "node",
            self.status
                .clocks
                .iter()
                .map(|clock| (clock.node.as_str(), clock.ahead_ms.0 as f64 / 1000.0)),
        )
    }

    pub(super) fn register_peer_health_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for LabeledGaugeSpec { name, help, value } in PEER_HEALTH_GAUGES {
            let series = self
                .status
                .peer_health
                .iter()
                .filter_map(|report| Some((&*report.name, value(report, self)?)));
            registry.export_labeled_gauge(name, help, "node", series)?;
        }

        let help = "Always 1. The labels contain the version and topology that the peer reported.";
        let versions = registry.register_gauge_vec(
            "packetboat_node_version_info",
            help,
            &["node", "version", "topology"],
        )?;
        let help = "1 for each problem that the peer reported; `subject` is the affected component.";
        let labels = ["node", "severity", "subject", "kind"];
        let problems = registry.register_gauge_vec("packetboat_node_problem", help, &labels)?;

        for report in &self.status.peer_health {
            let topology = report.topology.as_deref().unwrap_or_default();
            versions
                .with_label_values(&[report.name.as_str(), &report.version, topology])
                .set(1.0);

            for HealthReportProblem { problem, .. } in &report.problems {
                let severity = problem.severity.to_string();
                let subject = problem.subject.to_string();
                problems
                    .with_label_values(&[&report.name, &severity, &subject, &problem.kind.to_string()])
                    .set(1.0);
            }
        }
        Ok(())
    }

    pub(super) fn register_estimate_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let labels = ["mesh", "origin"];
        let help = "Estimated backlog of an agent that is cut off, extrapolated from its last report.";
        let backlogs = registry.register_gauge_vec("packetboat_estimated_backlog_metrics", help, &labels)?;
        let help =
            "Estimated time until an agent that is cut off blocks producers or drops metrics; 0 afterwards.";
        let full_times =
            registry.register_gauge_vec("packetboat_estimated_spool_full_seconds", help, &labels)?;

        for estimate in &self.status.estimates {
            let values = [&*self.status.mesh, &estimate.node];
            backlogs
                .with_label_values(&values)
                .set(estimate.waiting_metrics as f64);
            if let Some(seconds) = estimate.full_seconds {
                full_times.with_label_values(&values).set(seconds as f64);
            }
        }
        Ok(())
    }

    fn has_paused_link_to(&self, peer: &str) -> bool {
        let paused_links = self
            .status
            .links
            .iter()
            .filter(|link| link.state == LinkState::Paused);
        paused_links
            .flat_map(|link| &link.next_hops)
            .any(|next_hop| next_hop.name == peer)
    }

    /// The backlog that a peer last reported, unless the peer has since gone silent.
    fn peer_backlog(&self, peer: &PeerView) -> Option<i64> {
        let is_silent = self.status.now_ms.since(peer.last_seen_ms) >= PEER_SILENCE_TIMEOUT;
        if is_silent { None } else { peer.backlog_metrics }
    }
}
