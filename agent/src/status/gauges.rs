//! Gauges that are computed at scrape time. Each scrape uses a new registry, so a series disappears together with its
//! link or node.

use std::time::Duration;

use forwarder::{LinkState, LinkStatus, WallTime};
use line::InputKind;
use spool::{LinkReport, SpoolReport};

use crate::clients::ClientLimiter;
use crate::clients::send_pattern::AnomalousProducer;
use crate::delivery::acks::AcksView;
use crate::delivery::replay::state::{DatabaseRestart, RestartState};
use crate::delivery::watermark::{SiteState, UnverifiedRange, WatermarkView};
use crate::ingest::cardinality::CardinalityView;
use crate::ingest::rules::RuleView;
use crate::metrics::{Gauge, IntCounter, IntCounterVec, MetricRegistry, MetricsError};
use crate::peers::clocks::PeerClockView;
use crate::peers::{PEER_SILENCE_TIMEOUT, PeerView};
use crate::status::NodeKind;
use crate::status::carbon::CarbonCounters;
use crate::status::forecast::SpoolForecast;
use crate::status::health::{HealthReport, ReportedProblem};
use crate::status::next_hop::NextHopCertificate;

/// A snapshot of a node at scrape time.
pub(super) struct ScrapeSnapshot<'a> {
    pub(super) now: WallTime,
    pub(super) mesh_name: &'a str,
    pub(super) node_name: &'a str,
    pub(super) node_kind: NodeKind,
    pub(super) spool: &'a SpoolReport,
    pub(super) forecast: &'a SpoolForecast,
    pub(super) links: Vec<(&'a str, LinkStatus)>,
    pub(super) next_hop_certificates: Vec<NextHopCertificate>,
    pub(super) watermarks: Vec<WatermarkView>,
    pub(super) unverified: Vec<UnverifiedRange>,
    pub(super) duplicate_agents: Vec<String>,
    pub(super) carbon: Vec<CarbonCounters>,
    pub(super) database_restarts: Vec<DatabaseRestart>,
    pub(super) acks: AcksView,
    pub(super) peers: Vec<PeerView>,
    pub(super) peer_health: Vec<HealthReport>,
    /// Link name and database name of each link that writes to a database.
    pub(super) databases: Vec<(&'a str, &'a str)>,
    /// The topology fingerprint.
    pub(super) topology_fingerprint: Option<String>,
    pub(super) clocks: Vec<PeerClockView>,
    pub(super) clients: &'a ClientLimiter,
    pub(super) anomalous_producers: Vec<AnomalousProducer>,
    pub(super) inputs_with_expected_silence: Vec<&'static str>,
    pub(super) cardinality: CardinalityView,
    pub(super) rules: Vec<RuleView>,
    pub(super) locked_out_users: usize,
    pub(super) is_draining: bool,
    pub(super) is_topology_stale: bool,
}

/// A gauge without labels.
struct NodeGauge {
    name: &'static str,
    help: &'static str,
    value: fn(&ScrapeSnapshot<'_>) -> f64,
}

/// A gauge with one series per `Item`, such as a link or a peer.
struct LabeledGauge<Item, Value = f64> {
    name: &'static str,
    help: &'static str,
    value: fn(&Item, &ScrapeSnapshot<'_>) -> Value,
}

const NODE_GAUGES: [NodeGauge; 10] = [
    NodeGauge {
        name: "packetboat_known_series_full",
        help: "1 if the agent cannot track any more series.",
        value: |snapshot| snapshot.cardinality.is_full.into(),
    },
    NodeGauge {
        name: "packetboat_known_series",
        help: "Distinct series that producers sent to this agent in the last 35 days.",
        value: |snapshot| snapshot.cardinality.known as f64,
    },
    NodeGauge {
        name: "packetboat_spool_disk_bytes",
        help: "Size of the spool's database file.",
        value: |snapshot| snapshot.spool.file_bytes as f64,
    },
    NodeGauge {
        name: "packetboat_spool_wal_bytes",
        help: "Size of the spool's write-ahead log.",
        value: |snapshot| snapshot.spool.wal_bytes as f64,
    },
    NodeGauge {
        name: "packetboat_spool_limit_bytes",
        help: "Size limit of the spool: used pages plus write-ahead log.",
        value: |snapshot| snapshot.spool.limit_bytes as f64,
    },
    NodeGauge {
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
    NodeGauge {
        name: "packetboat_locked_out_users",
        help: "Users that cannot log in because their passcode_hash_file is unusable.",
        value: |snapshot| snapshot.locked_out_users as f64,
    },
    NodeGauge {
        name: "packetboat_draining",
        help: "Whether the agent is draining and not accepting new metrics.",
        value: |snapshot| f64::from(snapshot.is_draining),
    },
    NodeGauge {
        name: "packetboat_topology_stale",
        help: "1 if the topology file is not fully applied: it has errors, or needs a reload or a \
               restart.",
        value: |snapshot| f64::from(snapshot.is_topology_stale),
    },
    NodeGauge {
        name: "packetboat_clock_timestamp_seconds",
        help: "Current system time on this host.",
        value: |snapshot| unix_seconds(snapshot.now),
    },
];

/// Each has the label `to`.
const BACKLOG_GAUGES: [LabeledGauge<LinkReport>; 12] = [
    LabeledGauge {
        name: "packetboat_backlog_metrics",
        help: "Metrics waiting for the next hop's receipt.",
        value: |link, _| link.backlog.lines as f64,
    },
    LabeledGauge {
        name: "packetboat_backlog_batches",
        help: "Batches waiting for the next hop's receipt.",
        value: |link, _| link.backlog.batches as f64,
    },
    LabeledGauge {
        name: "packetboat_backlog_bytes",
        help: "Stored bytes waiting for the next hop's receipt.",
        value: |link, _| link.backlog.bytes as f64,
    },
    LabeledGauge {
        name: "packetboat_backlog_oldest_age_seconds",
        help: "Time since the oldest unconfirmed metric was accepted; 0 without a backlog.",
        value: |link, snapshot| snapshot.age_seconds(link.oldest_ms),
    },
    LabeledGauge {
        name: "packetboat_fresh_oldest_age_seconds",
        help: "Time since the oldest unconfirmed metric in the fresh lane was accepted; after a minute \
               there it counts as backlog.",
        value: |link, snapshot| snapshot.age_seconds(link.fresh_oldest_ms),
    },
    LabeledGauge {
        name: "packetboat_set_aside_metrics",
        help: "Metrics that the next hop rejected and that remain in the spool.",
        value: |link, _| link.set_aside.lines as f64,
    },
    LabeledGauge {
        name: "packetboat_held_metrics",
        help: "Confirmed metrics retained for replay by the link's `hold` setting.",
        value: |link, _| link.held.lines as f64,
    },
    LabeledGauge {
        name: "packetboat_unacknowledged_metrics",
        help: "Metrics that a broker has confirmed and that are waiting for an end-to-end \
               acknowledgement.",
        value: |link, _| link.unacknowledged.lines as f64,
    },
    LabeledGauge {
        name: "packetboat_unacknowledged_oldest_age_seconds",
        help: "Time since the broker confirmed the oldest unacknowledged metric; 0 if there is none.",
        value: |link, snapshot| snapshot.age_seconds(link.unacknowledged_since_ms),
    },
    LabeledGauge {
        name: "packetboat_orphaned_metrics",
        help: "Metrics queued for a link that is no longer in the topology.",
        value: |link, _| link.orphaned_lines() as f64,
    },
    LabeledGauge {
        name: "packetboat_resting_batches",
        help: "Batches in retry backoff because the next hop closed the connection on receiving them.",
        value: |link, _| link.batches_in_backoff as f64,
    },
    LabeledGauge {
        name: "packetboat_drain_seconds",
        help: "Time to drain the backlog at the current rate; +Inf if it is not shrinking.",
        value: |link, snapshot| snapshot.forecast.drain_seconds(&link.name),
    },
];

/// Each has the label `to`.
const LINK_GAUGES: [LabeledGauge<LinkStatus>; 5] = [
    LabeledGauge {
        name: "packetboat_link_stalled",
        help: "Whether the next hop receives batches but has confirmed none for 30 s, or the backlog grows \
               with each session; stays 1 until throughput matches the ingest rate.",
        value: |link, _| f64::from(link.state == LinkState::Stalled),
    },
    LabeledGauge {
        name: "packetboat_link_slow",
        help: "Whether the link is limited by a next hop that accepts fewer than 50,000 metrics per \
               second.",
        value: |link, _| f64::from(link.slow_rate.is_some()),
    },
    LabeledGauge {
        name: "packetboat_link_paused",
        help: "Whether an operator has paused the link.",
        value: |link, _| f64::from(link.state == LinkState::Paused),
    },
    LabeledGauge {
        name: "packetboat_in_flight_batches",
        help: "Batches sent but not yet confirmed.",
        value: |link, _| link.in_flight_batches as f64,
    },
    LabeledGauge {
        name: "packetboat_oldest_in_flight_seconds",
        help: "Time since the oldest in-flight batch was sent; 0 if none is in flight.",
        value: |link, _| link.oldest_in_flight.map_or(0.0, |age| age.as_secs_f64()),
    },
];

/// Each has the label `node`.
const PEER_GAUGES: [LabeledGauge<PeerView, Option<f64>>; 3] = [
    LabeledGauge {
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
    LabeledGauge {
        name: "packetboat_node_backlog_metrics",
        help: "Metrics in the peer's backlog; absent once the peer has been silent for three minutes.",
        value: |peer, snapshot| snapshot.peer_backlog(peer).map(|lines| lines as f64),
    },
    LabeledGauge {
        name: "packetboat_node_backlog_oldest_age_seconds",
        help: "Time since the oldest metric in the peer's backlog was accepted; 0 without a backlog.",
        value: |peer, snapshot| {
            let is_known = snapshot.peer_backlog(peer).is_some();
            if is_known {
                Some(snapshot.age_seconds(peer.backlog_oldest_ms))
            } else {
                None
            }
        },
    },
];

/// Each has the label `node`.
const PEER_HEALTH_GAUGES: [LabeledGauge<HealthReport, Option<f64>>; 3] = [
    LabeledGauge {
        name: "packetboat_node_spool_full_seconds",
        help: "Time until the peer's spool is full; +Inf if it is not filling.",
        value: |peer, _| Some(peer.full_seconds.map_or(f64::INFINITY, |seconds| seconds as f64)),
    },
    LabeledGauge {
        name: "packetboat_node_disk_room_bytes",
        help: "Free disk space available to the peer's spool.",
        value: |peer, _| peer.disk_available_bytes.map(|bytes| bytes as f64),
    },
    LabeledGauge {
        name: "packetboat_node_certificate_expiry_seconds",
        help: "Time until the peer's earliest certificate expiry.",
        value: |peer, _| peer.certificate_expiry_seconds.map(|seconds| seconds as f64),
    },
];

impl ScrapeSnapshot<'_> {
    /// Builds a registry with the gauges of this snapshot.
    pub(super) fn build_registry(&self) -> Result<MetricRegistry, MetricsError> {
        let registry = MetricRegistry::default();
        self.register_node_metrics(&registry)?;
        self.register_link_metrics(&registry)?;
        self.register_peer_metrics(&registry)?;
        self.register_ingest_metrics(&registry)?;
        self.register_ack_metrics(&registry)?;
        self.register_next_hop_metrics(&registry)?;
        self.register_cardinality_metrics(&registry)?;
        self.register_producer_metrics(&registry)?;
        self.register_peer_health_metrics(&registry)?;
        self.register_carbon_metrics(&registry)?;
        self.register_watermark_metrics(&registry)?;
        self.register_unverified_metrics(&registry)?;
        Ok(registry)
    }

    fn register_node_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for NodeGauge { name, help, value } in NODE_GAUGES {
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

    fn register_link_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for LabeledGauge { name, help, value } in BACKLOG_GAUGES {
            let series = self
                .spool
                .links
                .iter()
                .map(|link| (link.name.as_str(), value(link, self)));
            registry.export_labeled_gauge(name, help, "to", series)?;
        }

        for LabeledGauge { name, help, value } in LINK_GAUGES {
            let series = self
                .links
                .iter()
                .map(|(link_name, status)| (*link_name, value(status, self)));
            registry.export_labeled_gauge(name, help, "to", series)?;
        }

        let help = "Always 1. The label `database` names the database that the link writes to.";
        let database_info =
            registry.register_gauge_vec("packetboat_link_database_info", help, &["to", "database"])?;
        for &(link_name, database) in &self.databases {
            database_info.with_label_values(&[link_name, database]).set(1.0);
        }
        Ok(())
    }

    fn register_peer_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for LabeledGauge { name, help, value } in PEER_GAUGES {
            let series = self
                .peers
                .iter()
                .filter_map(|peer| Some((peer.name.as_str(), value(peer, self)?)));
            registry.export_labeled_gauge(name, help, "node", series)?;
        }

        registry.export_labeled_gauge(
            "packetboat_missing_batches",
            "Batches missing from an origin's sequence numbers in its last two runs; only for origins that \
             send everything to this agent.",
            "origin",
            self.spool
                .missing
                .iter()
                .map(|(origin, &batches)| (origin.as_str(), batches as f64)),
        )?;

        registry.export_labeled_gauge(
            "packetboat_node_clock_ahead_seconds",
            "Clock skew of the peer, positive if it is ahead of this node; a slow link makes it appear \
             behind.",
            "node",
            self.clocks
                .iter()
                .map(|clock| (clock.node.as_str(), clock.ahead_ms.0 as f64 / 1000.0)),
        )
    }

    fn register_ingest_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let connections = InputKind::ALL
            .into_iter()
            .filter(|input| input.listener().is_some())
            .map(|input| (input.as_str(), self.clients.connection_count(input) as f64));
        registry.export_labeled_gauge(
            "packetboat_connections",
            "Open client connections, by input.",
            "input",
            connections,
        )?;

        let help = "Metrics dropped or renamed by a rule. They do not count as lost.";
        let rule_metrics =
            registry.register_counter_vec("packetboat_rule_metrics_total", help, &["action", "rule"])?;
        for rule in &self.rules {
            rule_metrics
                .with_label_values(&[&rule.action, &rule.rule])
                .inc_by(rule.metrics);
        }
        Ok(())
    }

    fn register_ack_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help = "Metrics sent again because they left the broker without an end-to-end acknowledgement.";
        let resent_metrics =
            registry.register_counter_vec("packetboat_resent_metrics_total", help, &["to"])?;
        for link in &self.spool.links {
            resent_metrics
                .with_label_values(&[&link.name])
                .inc_by(link.resent.lines.unsigned_abs());
        }

        let help =
            "1 for each broker that does not let this node send or receive end-to-end acknowledgements.";
        let rejections =
            registry.register_gauge_vec("packetboat_acks_refused", help, &["broker", "direction"])?;
        for rejection in &self.acks.refusals {
            rejections
                .with_label_values(&[&*rejection.broker, rejection.direction.into()])
                .set(1.0);
        }
        Ok(())
    }

    fn register_next_hop_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help = "1 for each of a link's Graphite endpoints that is down.";
        let endpoint_down =
            registry.register_gauge_vec("packetboat_link_endpoint_down", help, &["to", "address"])?;
        for (link_name, link) in &self.links {
            for (address, _) in &link.failed_endpoints {
                endpoint_down.with_label_values(&[*link_name, address]).set(1.0);
            }
        }

        registry.export_labeled_gauge(
            "packetboat_next_hop_certificate_expiry_seconds",
            "Time until a next hop's TLS certificate expires; negative once expired.",
            "address",
            self.next_hop_certificates
                .iter()
                .map(|certificate| (&*certificate.address, certificate.expiry_seconds as f64)),
        )
    }

    fn register_watermark_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let labels = ["mesh", "origin", "database"];

        let help = "Watermark: every metric that the origin accepted before this time, and that this node \
                    must write, is in the database or recorded as lost; 0 if unknown.";
        let watermarks =
            registry.register_gauge_vec("packetboat_complete_until_timestamp_seconds", help, &labels)?;

        let help = "Number of nodes that write the origin's metrics to the database. Their earliest \
                    watermark applies.";
        let writers = registry.register_gauge_vec("packetboat_complete_writers", help, &labels)?;

        let help = "Number of those nodes whose watermark is needed: 1 if they all read one broker queue \
                    and store nothing.";
        let needed_writers =
            registry.register_gauge_vec("packetboat_complete_writers_needed", help, &labels)?;

        let help = "Always 1. `state` rates the origin's watermark: current, behind, stalled, unverified or \
                    unknown. `blocked_at` is the nearest node that blocks it, and `blocked_link` is that \
                    node's silent link.";
        let states = registry.register_gauge_vec(
            "packetboat_site_state",
            help,
            &[&labels[..], &["state", "blocked_at", "blocked_link"]].concat(),
        )?;

        let help =
            "Estimated time until the origin has caught up; 0 if it is current, +Inf without an estimate.";
        let etas = registry.register_gauge_vec("packetboat_site_catch_up_seconds", help, &labels)?;

        for site in &self.watermarks {
            let values = [self.mesh_name, &site.origin, &site.database];
            watermarks
                .with_label_values(&values)
                .set(site.until_ms.map_or(0.0, unix_seconds));

            let needed_count = if site.covers_all_writers { 1 } else { site.writers };
            writers.with_label_values(&values).set(site.writers as f64);
            needed_writers.with_label_values(&values).set(needed_count as f64);

            let state_values = [
                site.state.into(),
                site.blocked_at.as_deref().unwrap_or_default(),
                site.blocked_link.as_deref().unwrap_or_default(),
            ];
            states.with_label_values(&[values, state_values].concat()).set(1.0);

            let eta_seconds = match site.eta_seconds {
                Some(seconds) => seconds as f64,
                None if site.state == SiteState::Current => 0.0,
                None => f64::INFINITY,
            };
            etas.with_label_values(&values).set(eta_seconds);
        }
        Ok(())
    }

    fn register_unverified_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help =
            "When this node last detected a time range in which metrics from the origin may be missing.";
        let detection_times = registry.register_gauge_vec(
            "packetboat_unverified_timestamp_seconds",
            help,
            &["mesh", "origin", "reason"],
        )?;

        // Go from oldest to newest, so that each series ends up with its latest time.
        for gap in self.unverified.iter().rev() {
            let values = [self.mesh_name, &gap.node, gap.reason.into()];
            detection_times
                .with_label_values(&values)
                .set(unix_seconds(gap.detected_ms));
        }
        for restart in self.database_restarts.iter().rev() {
            if restart.state == RestartState::Unverified && restart.expects_replay {
                let values = [self.mesh_name, self.node_name, "database_restart"];
                let detected_at = restart.ended_ms.unwrap_or(restart.last_ms);
                detection_times
                    .with_label_values(&values)
                    .set(unix_seconds(detected_at));
            }
        }

        let help = "1 if several agents are sending under the name of the origin.";
        let duplicates =
            registry.register_gauge_vec("packetboat_duplicate_agent", help, &["mesh", "origin"])?;
        for name in &self.duplicate_agents {
            duplicates.with_label_values(&[self.mesh_name, name]).set(1.0);
        }
        Ok(())
    }

    fn register_peer_health_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for LabeledGauge { name, help, value } in PEER_HEALTH_GAUGES {
            let series = self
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
        let problems =
            registry.register_gauge_vec("packetboat_node_problem", help, &["node", "severity", "subject"])?;

        for report in &self.peer_health {
            let topology = report.topology.as_deref().unwrap_or_default();
            versions
                .with_label_values(&[report.name.as_str(), &report.version, topology])
                .set(1.0);

            for ReportedProblem { problem, .. } in &report.problems {
                let severity = problem.severity.to_string();
                let subject = problem.subject.to_string();
                problems
                    .with_label_values(&[&report.name, &severity, &subject])
                    .set(1.0);
            }
        }
        Ok(())
    }

    fn register_carbon_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help = "The time from which to replay, if this counter shows that carbon has dropped metrics in \
                    the last hour.";
        let labels = ["mesh", "address", "counter", "remedy"];
        let dropped_since = registry.register_gauge_vec(
            "packetboat_carbon_dropped_since_timestamp_seconds",
            help,
            &labels,
        )?;
        let help = "1 if carbon's counters are not arriving through this graphite-web.";
        let counters_missing =
            registry.register_gauge_vec("packetboat_carbon_counters_missing", help, &["mesh", "address"])?;

        for CarbonCounters { address, drops, error, .. } in &self.carbon {
            counters_missing
                .with_label_values(&[self.mesh_name, address])
                .set(error.is_some().into());

            for entry in drops {
                let values = [self.mesh_name, address, &entry.counter, &entry.remedy];
                dropped_since
                    .with_label_values(&values)
                    .set(unix_seconds(entry.first_ms));
            }
        }
        Ok(())
    }

    fn register_cardinality_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for (label, tallies) in
            [("client", &self.cardinality.clients), ("prefix", &self.cardinality.prefixes)]
        {
            let help = format!(
                "Series count by {label}, for today or yesterday, whichever is larger; only the ten \
                 fastest-growing or largest."
            );
            let series = tallies.iter().map(|tally| (&*tally.name, tally.series.into()));
            registry.export_labeled_gauge(&format!("packetboat_{label}_series"), &help, label, series)?;

            let help = "New series in the last five to ten minutes. During a cardinality spike, `growing` \
                        is the most common name prefix.";
            let new_series = registry.register_gauge_vec(
                &format!("packetboat_{label}_new_series"),
                help,
                &[label, "growing"],
            )?;
            for tally in tallies.iter().filter(|tally| !tally.is_expected) {
                let prefix = tally.growing.as_deref().unwrap_or_default();
                new_series
                    .with_label_values(&[&tally.name, prefix])
                    .set(tally.new_series.into());
            }
        }

        registry.export_labeled_gauge(
            "packetboat_fleet_new_series",
            "New series in the last five to ten minutes; only during a cardinality spike that is spread \
             across clients.",
            "growing",
            self.cardinality
                .fleet_spike
                .iter()
                .map(|spike| (spike.growing.as_deref().unwrap_or_default(), spike.new_series.into())),
        )
    }

    fn register_producer_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        registry.export_labeled_gauge(
            "packetboat_input_silence_expected",
            "1 if all recent clients of the input are listed in `expected_senders.stopped`.",
            "input",
            self.inputs_with_expected_silence.iter().map(|&input| (input, 1.0)),
        )?;

        let stopped_producers = self
            .anomalous_producers
            .iter()
            .filter(|producer| producer.ahead_seconds.is_none());
        registry.export_labeled_gauge(
            "packetboat_client_stopped_seconds",
            "Time since the last metric from a regular client that has stopped sending.",
            "client",
            stopped_producers.map(|producer| (&*producer.client, self.age_seconds(Some(producer.since_ms)))),
        )?;

        registry.export_labeled_gauge(
            "packetboat_client_timestamps_ahead_seconds",
            "Offset of a client's timestamps, positive if ahead of this host's clock; only for a persistent skew \
             of about an hour or more.",
            "client",
            self.anomalous_producers.iter().filter_map(|producer| Some((&*producer.client, producer.ahead_seconds? as f64))),
        )
    }

    fn age_seconds(&self, oldest: Option<WallTime>) -> f64 {
        oldest
            .map_or(Duration::ZERO, |oldest| self.now.since(oldest))
            .as_secs_f64()
    }

    /// The backlog that a peer last reported, unless the peer has since gone silent.
    fn peer_backlog(&self, peer: &PeerView) -> Option<i64> {
        let is_silent = self.now.since(peer.last_seen_ms) >= PEER_SILENCE_TIMEOUT;
        if is_silent { None } else { peer.backlog_metrics }
    }
}

/// Metrics that persist between scrapes. A counter must not decrease, even when a late receipt lowers the spool's count
/// or a corrupt file is replaced. A gauge keeps its last value while the OS does not report one.
#[derive(Debug)]
pub(super) struct PersistentMetrics {
    dropped_metrics: IntCounterVec,
    dead_letters_trimmed: IntCounter,
    rejected_logins: IntCounter,
    disk_available_bytes: Gauge,
}

impl PersistentMetrics {
    pub(super) fn new(registry: &MetricRegistry) -> Result<Self, MetricsError> {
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

    pub(super) fn update(&self, snapshot: &ScrapeSnapshot<'_>) {
        let spool = snapshot.spool;

        // Metrics that were lost before being accepted belong to no link.
        let link_drops = spool.links.iter().map(|link| (link.name.as_str(), &link.dropped));
        for (link_name, drops) in link_drops.chain([("", &spool.dropped)]) {
            for (reason, amount) in drops {
                let counter = self.dropped_metrics.with_label_values(&[link_name, reason.as_str()]);
                raise_counter_to(&counter, amount.lines.unsigned_abs());
            }
        }

        raise_counter_to(&self.dead_letters_trimmed, spool.evicted_dead_letters);
        raise_counter_to(&self.rejected_logins, snapshot.clients.rejected_logins());

        if let Some(bytes) = spool.disk_available_bytes {
            self.disk_available_bytes.set(bytes as f64);
        }
    }
}

/// Raises a counter to `total`, unless it is higher already.
fn raise_counter_to(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

/// Seconds since the Unix epoch.
fn unix_seconds(time: WallTime) -> f64 {
    time.since(WallTime::EPOCH).as_secs_f64()
}
