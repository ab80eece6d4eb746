//! Gauges that are computed at scrape time. Each scrape uses a new registry, so a series disappears together with its
//! link or node.

use std::time::Duration;

use forwarder::{LinkState, LinkStatus, Wall};
use line::Input;
use spool::{LinkReport, Report};

use crate::clients::Clients;
use crate::clients::habits::OddProducer;
use crate::delivery::acks::AcksShown;
use crate::delivery::replay::state::{DatabaseRestart, RestartState};
use crate::delivery::watermark::{CompleteShown, SiteState, Unverified};
use crate::ingest::cardinality::CardinalityShown;
use crate::ingest::rules::RuleShown;
use crate::metrics::{Gauge, IntCounter, IntCounterVec, MetricsError, Registry};
use crate::peers::clocks::ClockShown;
use crate::peers::{NeighbourShown, SILENT_AFTER};
use crate::status::carbon::CarbonCounters;
use crate::status::forecast::Forecast;
use crate::status::health::{Health, ToldProblem};
use crate::status::next_hop::NextHopCertificate;

/// A snapshot of a node at scrape time.
pub(super) struct Moment<'a> {
    pub(super) now: Wall,
    /// The mesh name, node name and node kind.
    pub(super) names: [&'a str; 3],
    pub(super) spool: &'a Report,
    pub(super) forecast: &'a Forecast,
    pub(super) links: Vec<(&'a str, LinkStatus)>,
    pub(super) next_hop_certificates: Vec<NextHopCertificate>,
    pub(super) complete: Vec<CompleteShown>,
    pub(super) unverified: Vec<Unverified>,
    pub(super) duplicate_agents: Vec<String>,
    pub(super) carbon: Vec<CarbonCounters>,
    pub(super) database_restarts: Vec<DatabaseRestart>,
    pub(super) acks: AcksShown,
    pub(super) neighbours: Vec<NeighbourShown>,
    pub(super) neighbours_health: Vec<Health>,
    /// Link name and database name of each link that writes to a database.
    pub(super) databases: Vec<(&'a str, &'a str)>,
    /// The topology fingerprint.
    pub(super) topology: Option<String>,
    pub(super) clocks: Vec<ClockShown>,
    pub(super) clients: &'a Clients,
    pub(super) odd_producers: Vec<OddProducer>,
    pub(super) inputs_with_expected_silence: Vec<&'static str>,
    pub(super) series: CardinalityShown,
    pub(super) rules: Vec<RuleShown>,
    pub(super) locked_out_users: usize,
    pub(super) is_draining: bool,
    pub(super) is_topology_stale: bool,
}

/// The name of a gauge, its help text, and its value.
type NodeGauge = (&'static str, &'static str, fn(&Moment<'_>) -> f64);
type GaugeOf<Part, Value = f64> = (&'static str, &'static str, fn(&Part, &Moment<'_>) -> Value);

const OF_THE_NODE: [NodeGauge; 10] = [
    ("packetboat_known_series_full", "1 if the agent cannot track any more series.", |it| {
        it.series.is_full.into()
    }),
    (
        "packetboat_known_series",
        "Distinct series that producers sent to this agent in the last 35 days.",
        |it| it.series.known as f64,
    ),
    ("packetboat_spool_disk_bytes", "Size of the spool's database file.", |it| it.spool.file_bytes as f64),
    ("packetboat_spool_wal_bytes", "Size of the spool's write-ahead log.", |it| it.spool.wal_bytes as f64),
    ("packetboat_spool_limit_bytes", "Size limit of the spool: used pages plus write-ahead log.", |it| {
        it.spool.limit_bytes as f64
    }),
    (
        "packetboat_spool_full_seconds",
        "Time until the spool is full at the current rate; +Inf if it is not filling.",
        // A spool without links contains only dead letters, and new ones evict old ones.
        |it| {
            if it.spool.links.is_empty() && !it.spool.is_full {
                f64::INFINITY
            } else {
                it.forecast.full_seconds()
            }
        },
    ),
    (
        "packetboat_locked_out_users",
        "Users that cannot log in because their passcode_hash_file is unusable.",
        |it| it.locked_out_users as f64,
    ),
    ("packetboat_draining", "Whether the agent is draining and not accepting new metrics.", |it| {
        f64::from(it.is_draining)
    }),
    (
        "packetboat_topology_stale",
        "1 if the topology file is not fully applied: it has errors, or needs a reload or a restart.",
        |it| f64::from(it.is_topology_stale),
    ),
    ("packetboat_clock_timestamp_seconds", "Current system time on this host.", |it| seconds(it.now)),
];

/// Each has the label `to`.
const OF_EACH_BACKLOG: [GaugeOf<LinkReport>; 12] = [
    ("packetboat_backlog_metrics", "Metrics waiting for the next hop's receipt.", |link, _| {
        link.backlog.lines as f64
    }),
    ("packetboat_backlog_batches", "Batches waiting for the next hop's receipt.", |link, _| {
        link.backlog.batches as f64
    }),
    ("packetboat_backlog_bytes", "Stored bytes waiting for the next hop's receipt.", |link, _| {
        link.backlog.bytes as f64
    }),
    (
        "packetboat_backlog_oldest_age_seconds",
        "Time since the oldest unconfirmed metric was accepted; 0 without a backlog.",
        |link, it| it.age_seconds(link.oldest_ms),
    ),
    (
        "packetboat_fresh_oldest_age_seconds",
        "Time since the oldest unconfirmed metric in the fresh lane was accepted; after a minute there it counts as \
         backlog.",
        |link, it| it.age_seconds(link.fresh_oldest_ms),
    ),
    (
        "packetboat_set_aside_metrics",
        "Metrics that the next hop rejected and that remain in the spool.",
        |link, _| link.aside.lines as f64,
    ),
    (
        "packetboat_held_metrics",
        "Confirmed metrics retained for replay by the link's `hold` setting.",
        |link, _| link.held.lines as f64,
    ),
    (
        "packetboat_unacknowledged_metrics",
        "Metrics that a broker has confirmed and that are waiting for an end-to-end acknowledgement.",
        |link, _| link.unacknowledged.lines as f64,
    ),
    (
        "packetboat_unacknowledged_oldest_age_seconds",
        "Time since the broker confirmed the oldest unacknowledged metric; 0 if there is none.",
        |link, it| it.age_seconds(link.unacknowledged_since_ms),
    ),
    (
        "packetboat_orphaned_metrics",
        "Metrics queued for a link that is no longer in the topology.",
        |link, _| link.orphaned_lines() as f64,
    ),
    (
        "packetboat_resting_batches",
        "Batches in retry backoff because the next hop closed the connection on receiving them.",
        |link, _| link.resting_batches as f64,
    ),
    (
        "packetboat_drain_seconds",
        "Time to drain the backlog at the current rate; +Inf if it is not shrinking.",
        |link, it| it.forecast.drain_seconds(&link.name),
    ),
];

/// Each has the label `to`.
const OF_EACH_LINK: [GaugeOf<LinkStatus>; 5] = [
    (
        "packetboat_link_stalled",
        "Whether the next hop receives batches but has confirmed none for 30 s, or the backlog grows with each \
         session; stays 1 until throughput matches the ingest rate.",
        |link, _| f64::from(link.state == LinkState::Stalled),
    ),
    (
        "packetboat_link_slow",
        "Whether the link is limited by a next hop that accepts fewer than 50,000 metrics per second.",
        |link, _| f64::from(link.slow_rate.is_some()),
    ),
    ("packetboat_link_paused", "Whether an operator has paused the link.", |link, _| {
        f64::from(link.state == LinkState::Paused)
    }),
    ("packetboat_in_flight_batches", "Batches sent but not yet confirmed.", |link, _| {
        link.in_flight_batches as f64
    }),
    (
        "packetboat_oldest_in_flight_seconds",
        "Time since the oldest in-flight batch was sent; 0 if none is in flight.",
        |link, _| link.oldest_in_flight.map_or(0.0, |age| age.as_secs_f64()),
    ),
];

/// Each has the label `node`.
const OF_EACH_NEIGHBOUR: [GaugeOf<NeighbourShown, Option<f64>>; 3] = [
    (
        "packetboat_node_last_seen_timestamp_seconds",
        "When the peer last sent metrics to this node; this node's start time if it has sent none.",
        |node, _| (!node.is_indirect).then(|| seconds(node.last_seen_ms)),
    ),
    (
        "packetboat_node_backlog_metrics",
        "Metrics in the peer's backlog; absent once the peer has been silent for three minutes.",
        |node, it| it.backlog_of(node).map(|lines| lines as f64),
    ),
    (
        "packetboat_node_backlog_oldest_age_seconds",
        "Time since the oldest metric in the peer's backlog was accepted; 0 without a backlog.",
        |node, it| it.backlog_of(node).map(|_| it.age_seconds(node.backlog_oldest_ms)),
    ),
];

/// Each has the label `node`.
const OF_EACH_HEALTH: [GaugeOf<Health, Option<f64>>; 3] = [
    (
        "packetboat_node_spool_full_seconds",
        "Time until the peer's spool is full; +Inf if it is not filling.",
        |node, _| Some(node.full_seconds.map_or(f64::INFINITY, |seconds| seconds as f64)),
    ),
    ("packetboat_node_disk_room_bytes", "Free disk space available to the peer's spool.", |node, _| {
        node.disk_room_bytes.map(|bytes| bytes as f64)
    }),
    (
        "packetboat_node_certificate_expiry_seconds",
        "Time until the peer's earliest certificate expiry.",
        |node, _| node.certificate_expiry_seconds.map(|seconds| seconds as f64),
    ),
];

impl Moment<'_> {
    /// Builds a registry with the gauges of this snapshot.
    pub(super) fn page(&self) -> Result<Registry, MetricsError> {
        let page = Registry::default();
        for (name, help, value) in OF_THE_NODE {
            page.show(name, help, value(self))?;
        }
        for (name, help, value) in OF_EACH_BACKLOG {
            page.show_each(name, help, "to", self.spool.links.iter().map(|it| (&*it.name, value(it, self))))?;
        }
        for (name, help, value) in OF_EACH_LINK {
            page.show_each(name, help, "to", self.links.iter().map(|(to, it)| (*to, value(it, self))))?;
        }
        for (name, help, value) in OF_EACH_NEIGHBOUR {
            let nodes = self.neighbours.iter().filter_map(|it| Some((&*it.name, value(it, self)?)));
            page.show_each(name, help, "node", nodes)?;
        }
        page.show_each(
            "packetboat_missing_batches",
            "Batches missing from an origin's sequence numbers in its last two runs; only for origins that send \
             everything to this agent.",
            "origin",
            self.spool.missing.iter().map(|(origin, &batches)| (&**origin, batches as f64)),
        )?;
        page.show_each(
            "packetboat_node_clock_ahead_seconds",
            "Clock skew of the peer, positive if it is ahead of this node; a slow link makes it appear behind.",
            "node",
            self.clocks.iter().map(|clock| (&*clock.node, clock.ahead_ms.0 as f64 / 1000.0)),
        )?;
        let inputs = Input::ALL.into_iter().filter(|input| input.listener().is_some());
        let connections = inputs.map(|input| (input.as_str(), self.clients.connections(input) as f64));
        page.show_each("packetboat_connections", "Open client connections, by input.", "input", connections)?;
        let help = "Always 1. The labels name this node, its mesh, and its kind: agent or consumer.";
        page.gauges("packetboat_node_info", help, &["mesh", "node", "kind"])?
            .with_label_values(&self.names)
            .set(1.0);
        let help = "Metrics dropped or renamed by a rule. They do not count as lost.";
        let ruled = page.counters("packetboat_rule_metrics_total", help, &["action", "rule"])?;
        self.rules.iter().for_each(|it| ruled.with_label_values(&[&it.action, &it.rule]).inc_by(it.metrics));
        let help = "Always 1. The label `database` names the database that the link writes to.";
        let databases = page.gauges("packetboat_link_database_info", help, &["to", "database"])?;
        self.databases
            .iter()
            .for_each(|&(to, database)| databases.with_label_values(&[to, database]).set(1.0));
        let help = "Always 1. The label is the fingerprint of the topology that this node runs.";
        page.show_each(
            "packetboat_topology_info",
            help,
            "topology",
            self.topology.iter().map(|it| (&**it, 1.0)),
        )?;
        self.show_acks(&page)?;
        self.show_next_hops(&page)?;
        self.show_producers(&page)?;
        self.show_health(&page)?;
        self.show_carbon(&page)?;
        self.show_complete(&page)?;
        Ok(page)
    }

    fn show_acks(&self, page: &Registry) -> Result<(), MetricsError> {
        let help = "Metrics sent again because they left the broker without an end-to-end acknowledgement.";
        let resent = page.counters("packetboat_resent_metrics_total", help, &["to"])?;
        for link in &self.spool.links {
            resent.with_label_values(&[&link.name]).inc_by(link.resent.lines.unsigned_abs());
        }
        let help =
            "1 for each broker that does not let this node send or receive end-to-end acknowledgements.";
        let refused = page.gauges("packetboat_acks_refused", help, &["broker", "direction"])?;
        for it in &self.acks.refusals {
            refused.with_label_values(&[&*it.broker, it.direction.into()]).set(1.0);
        }
        Ok(())
    }

    fn show_next_hops(&self, page: &Registry) -> Result<(), MetricsError> {
        let help = "1 for each of a link's Graphite endpoints that is down.";
        let down = page.gauges("packetboat_link_endpoint_down", help, &["to", "address"])?;
        for (to, link) in &self.links {
            link.failed_endpoints
                .iter()
                .for_each(|(address, _)| down.with_label_values(&[*to, address]).set(1.0));
        }
        page.show_each(
            "packetboat_next_hop_certificate_expiry_seconds",
            "Time until a next hop's TLS certificate expires; negative once expired.",
            "address",
            self.next_hop_certificates.iter().map(|it| (&*it.address, it.expiry_seconds as f64)),
        )
    }

    fn show_complete(&self, page: &Registry) -> Result<(), MetricsError> {
        let labels = ["mesh", "origin", "database"];
        let help = "Watermark: every metric that the origin accepted before this time, and that this node must write, is in \
         the database or recorded as lost; 0 if unknown.";
        let until = page.gauges("packetboat_complete_until_timestamp_seconds", help, &labels)?;
        let help = "Number of nodes that write the origin's metrics to the database. Their earliest watermark applies.";
        let writers = page.gauges("packetboat_complete_writers", help, &labels)?;
        let help = "Number of those nodes whose watermark is needed: 1 if they all read one broker queue and store nothing.";
        let needed = page.gauges("packetboat_complete_writers_needed", help, &labels)?;
        let help = "Always 1. `state` rates the origin's watermark: current, behind, stalled, unverified or unknown. \
         `blocked_at` is the nearest node that blocks it, and `blocked_link` is that node's silent link.";
        let states = page.gauges(
            "packetboat_site_state",
            help,
            &[&labels[..], &["state", "blocked_at", "blocked_link"]].concat(),
        )?;
        let help =
            "Estimated time until the origin has caught up; 0 if it is current, +Inf without an estimate.";
        let etas = page.gauges("packetboat_site_catch_up_seconds", help, &labels)?;
        for it in &self.complete {
            let labels = [self.names[0], &it.origin, &it.database];
            until.with_label_values(&labels).set(it.until_ms.map_or(0.0, seconds));
            writers.with_label_values(&labels).set(it.writers as f64);
            needed.with_label_values(&labels).set(if it.is_sufficient { 1.0 } else { it.writers as f64 });
            let state = [
                it.state.into(),
                it.blocked_at.as_deref().unwrap_or_default(),
                it.blocked_link.as_deref().unwrap_or_default(),
            ];
            states.with_label_values(&[&labels[..], &state].concat()).set(1.0);
            let without_eta = if it.state == SiteState::Current { 0.0 } else { f64::INFINITY };
            etas.with_label_values(&labels).set(it.eta_seconds.map_or(without_eta, |seconds| seconds as f64));
        }
        let help =
            "When this node last detected a time range in which metrics from the origin may be missing.";
        let detected =
            page.gauges("packetboat_unverified_timestamp_seconds", help, &["mesh", "origin", "reason"])?;
        for gap in self.unverified.iter().rev() {
            detected
                .with_label_values(&[self.names[0], &gap.node, gap.reason.into()])
                .set(seconds(gap.detected_ms));
        }
        for restart in self.database_restarts.iter().rev() {
            if restart.state == RestartState::Unverified && restart.expects_replay {
                let [mesh, node, _] = self.names;
                detected
                    .with_label_values(&[mesh, node, "database_restart"])
                    .set(seconds(restart.ended_ms.unwrap_or(restart.last_ms)));
            }
        }

        let help = "1 if several agents are sending under the name of the origin.";
        let duplicates = page.gauges("packetboat_duplicate_agent", help, &["mesh", "origin"])?;
        for name in &self.duplicate_agents {
            duplicates.with_label_values(&[self.names[0], name]).set(1.0);
        }
        Ok(())
    }

    fn show_health(&self, page: &Registry) -> Result<(), MetricsError> {
        for (name, help, value) in OF_EACH_HEALTH {
            let nodes = self.neighbours_health.iter().filter_map(|it| Some((&*it.name, value(it, self)?)));
            page.show_each(name, help, "node", nodes)?;
        }
        let help = "Always 1. The labels contain the version and topology that the peer reported.";
        let versions = page.gauges("packetboat_node_version_info", help, &["node", "version", "topology"])?;
        let help = "1 for each problem that the peer reported; `subject` is the affected component.";
        let problems = page.gauges("packetboat_node_problem", help, &["node", "severity", "subject"])?;
        for Health { name, version, topology, problems: told, .. } in &self.neighbours_health {
            versions.with_label_values(&[&**name, version, topology.as_deref().unwrap_or_default()]).set(1.0);
            for ToldProblem { problem, .. } in told {
                problems
                    .with_label_values(&[name, &problem.severity.to_string(), &problem.subject.to_string()])
                    .set(1.0);
            }
        }
        Ok(())
    }

    fn show_carbon(&self, page: &Registry) -> Result<(), MetricsError> {
        let help = "The time from which to replay, if this counter shows that carbon has dropped metrics in the last hour.";
        let labels = ["mesh", "address", "counter", "remedy"];
        let dropped = page.gauges("packetboat_carbon_dropped_since_timestamp_seconds", help, &labels)?;
        let help = "1 if carbon's counters are not arriving through this graphite-web.";
        let missing = page.gauges("packetboat_carbon_counters_missing", help, &["mesh", "address"])?;

        let [mesh, ..] = self.names;
        for CarbonCounters { address, drops, error, .. } in &self.carbon {
            missing.with_label_values(&[mesh, address]).set(error.is_some().into());
            for drops in drops {
                dropped
                    .with_label_values(&[mesh, address, &drops.counter, &drops.remedy])
                    .set(seconds(drops.first_ms));
            }
        }
        Ok(())
    }

    fn show_producers(&self, page: &Registry) -> Result<(), MetricsError> {
        for (label, tallies) in [("client", &self.series.clients), ("prefix", &self.series.prefixes)] {
            let help = format!(
                "Series count by {label}, for today or yesterday, whichever is larger; only the ten \
                 fastest-growing or largest."
            );
            let series = tallies.iter().map(|it| (&*it.name, it.series.into()));
            page.show_each(&format!("packetboat_{label}_series"), &help, label, series)?;
            let help = "New series in the last five to ten minutes. During a cardinality spike, `growing` is the most common \
             name prefix.";
            let new = page.gauges(&format!("packetboat_{label}_new_series"), help, &[label, "growing"])?;
            for it in tallies.iter().filter(|it| !it.is_expected) {
                new.with_label_values(&[&it.name, it.growing.as_deref().unwrap_or_default()])
                    .set(it.new_series.into());
            }
        }
        page.show_each(
"packetboat_fleet_new_series",
"New series in the last five to ten minutes; only during a cardinality spike that is spread across clients.",
"growing",
self.series.fleet_spike.iter().map(|it| (it.growing.as_deref().unwrap_or_default(), it.new_series.into())),
)?;
        page.show_each(
            "packetboat_input_silence_expected",
            "1 if all recent clients of the input are listed in `expected_senders.stopped`.",
            "input",
            self.inputs_with_expected_silence.iter().map(|&input| (input, 1.0)),
        )?;
        let stopped = self.odd_producers.iter().filter(|it| it.ahead_seconds.is_none());
        page.show_each(
            "packetboat_client_stopped_seconds",
            "Time since the last metric from a regular client that has stopped sending.",
            "client",
            stopped.map(|it| (&*it.client, self.age_seconds(Some(it.since_ms)))),
        )?;
        page.show_each(
            "packetboat_client_timestamps_ahead_seconds",
            "Offset of a client's timestamps, positive if ahead of this host's clock; only for a persistent skew \
             of about an hour or more.",
            "client",
            self.odd_producers.iter().filter_map(|it| Some((&*it.client, it.ahead_seconds? as f64))),
        )
    }

    fn age_seconds(&self, oldest: Option<Wall>) -> f64 {
        oldest.map_or(Duration::ZERO, |oldest| self.now.since(oldest)).as_secs_f64()
    }

    /// The backlog that a peer last reported, unless the peer has since gone silent.
    fn backlog_of(&self, node: &NeighbourShown) -> Option<i64> {
        node.backlog_metrics.filter(|_| self.now.since(node.last_seen_ms) < SILENT_AFTER)
    }
}

/// Metrics that persist between scrapes. A counter must not decrease, even when a late receipt lowers the spool's count
/// or a corrupt file is replaced. A gauge keeps its last value while the OS does not report one.
#[derive(Debug)]
pub(super) struct Lasting {
    dropped: IntCounterVec,
    dead_letters_trimmed: IntCounter,
    refused_logins: IntCounter,
    disk_room: Gauge,
}

impl Lasting {
    pub(super) fn new(make: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            dropped: make.counters(
                "packetboat_dropped_metrics_total",
                "Metrics lost, by link and reason; the link is empty if they were lost before being accepted.",
                &["to", "reason"],
            )?,
            dead_letters_trimmed: make.counter(
                "packetboat_dead_letters_trimmed_total",
                "Dead letters deleted to stay within the dead letter limit.",
            )?,
            refused_logins: make.counter(
                "packetboat_refused_logins_total",
                "STOMP sessions rejected because of their login or passcode.",
            )?,
            disk_room: make
                .gauge("packetboat_disk_room_bytes", "Free disk space available to the spool.")?,
        })
    }

    pub(super) fn update(&self, Moment { spool, clients, .. }: &Moment<'_>) {
        let of_links = spool.links.iter().map(|link| (&*link.name, &link.dropped));
        for (to, dropped) in of_links.chain([("", &spool.dropped)]) {
            for (reason, amount) in dropped {
                raise(&self.dropped.with_label_values(&[to, reason.as_str()]), amount.lines.unsigned_abs());
            }
        }
        raise(&self.dead_letters_trimmed, spool.rejects_trimmed);
        raise(&self.refused_logins, clients.refused_logins());
        spool.disk_room_bytes.into_iter().for_each(|bytes| self.disk_room.set(bytes as f64));
    }
}

/// Raises a counter to `total`, unless it is higher already.
fn raise(counter: &IntCounter, total: u64) {
    counter.inc_by(total.saturating_sub(counter.get()));
}

/// Seconds since the Unix epoch.
fn seconds(time: Wall) -> f64 {
    time.since(Wall::EPOCH).as_secs_f64()
}
