//! The gauges that are set when somebody reads the page: the spool, the clients and the neighbours of a node.

use std::collections::HashMap;

use forwarder::Wall;

use crate::clients::Clients;
use crate::clients::clocks::ClockShown;
use crate::clients::neighbours::{NeighbourShown, SILENT_AFTER};
use crate::ingest::rules::RuleShown;
use crate::line::Input;
use crate::metrics::{Gauge, GaugeVec, IntCounter, IntCounterVec, Metrics, MetricsError, Registrar};
use crate::spool::{DropReason, LinkReport, Report};
use crate::status::forecast::Forecast;

/// A spool at the moment at which its gauges are set.
struct Moment<'a> {
    spool: &'a Report,
    forecast: &'a Forecast,
    now: Wall,
}

/// The name of a gauge, its help text, and its value. Without a value, it stays as it was.
type SpoolGauge = (&'static str, &'static str, fn(&Moment<'_>) -> Option<f64>);
type LinkGauge = (&'static str, &'static str, fn(&LinkReport, &Moment<'_>) -> f64);

const OF_THE_SPOOL: [SpoolGauge; 5] = [
    ("packetboat_spool_disk_bytes", "Size of the spool's database file.", |it| {
        Some(it.spool.file_bytes as f64)
    }),
    ("packetboat_spool_wal_bytes", "Size of the spool's write-ahead log.", |it| {
        Some(it.spool.wal_bytes as f64)
    }),
    ("packetboat_spool_limit_bytes", "Size limit of the spool: used pages plus write-ahead log.", |it| {
        Some(it.spool.limit_bytes as f64)
    }),
    ("packetboat_disk_room_bytes", "How far the spool can grow before its disk is full.", |it| {
        it.spool.disk_room_bytes.map(|bytes| bytes as f64)
    }),
    (
        "packetboat_spool_full_seconds",
        "Time until the spool is full at the present rate; +Inf if it does not fill.",
        // A spool without links has only dead letters, and they make room for each other.
        |it| {
            Some(if it.spool.links.is_empty() && !it.spool.is_full {
                f64::INFINITY
            } else {
                it.forecast.full_seconds()
            })
        },
    ),
];

/// Each has the label `to`.
const OF_EACH_LINK: [LinkGauge; 10] = [
    ("packetboat_backlog_metrics", "Metrics that wait for the next hop's receipt.", |link, _| {
        link.backlog.lines as f64
    }),
    ("packetboat_backlog_batches", "Batches that wait for the next hop's receipt.", |link, _| {
        link.backlog.batches as f64
    }),
    ("packetboat_backlog_bytes", "Stored bytes that wait for the next hop's receipt.", |link, _| {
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
        "Metrics that the link's upstream refused and that the spool keeps.",
        |link, _| link.aside.lines as f64,
    ),
    (
        "packetboat_held_metrics",
        "Confirmed metrics that the link keeps for a replay, as its `hold` says.",
        |link, _| link.held.lines as f64,
    ),
    (
        "packetboat_orphaned_metrics",
        "Metrics that wait for a link that the topology no longer has.",
        |link, _| link.orphaned_lines() as f64,
    ),
    (
        "packetboat_resting_batches",
        "Batches that wait a while because the next hop closed the connection when it got them.",
        |link, _| link.resting_batches as f64,
    ),
    (
        "packetboat_drain_seconds",
        "Time until the backlog is gone at the present rate; +Inf if it does not shrink.",
        |link, it| it.forecast.drain_seconds(&link.name),
    ),
];

impl Moment<'_> {
    fn age_seconds(&self, oldest: Option<Wall>) -> f64 {
        oldest.map_or(0.0, |oldest| self.now.since(oldest).as_secs_f64())
    }
}

/// The gauges of one node, on the same page as its [`Metrics`].
#[derive(Debug)]
pub(super) struct Gauges {
    /// In the order of [`OF_THE_SPOOL`].
    spool: Vec<Gauge>,
    /// In the order of [`OF_EACH_LINK`].
    links: Vec<GaugeVec>,
    dropped: IntCounterVec,
    missing: GaugeVec,
    dead_letters_trimmed: IntCounter,
    connections: GaugeVec,
    refused_logins: IntCounter,
    locked_out_users: Gauge,
    ruled: IntCounterVec,
    draining: Gauge,
    topology_stale: Gauge,
    clock_seconds: Gauge,
    clock_ahead_seconds: GaugeVec,
    neighbours: NeighbourGauges,
}

/// The gauges of the nodes that send metrics to this one, by `node`.
#[derive(Debug)]
struct NeighbourGauges {
    last_seen_seconds: GaugeVec,
    backlog_metrics: GaugeVec,
    backlog_oldest_age_seconds: GaugeVec,
}

impl Gauges {
    pub(super) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        let make = metrics.registrar();
        let of_links = OF_EACH_LINK.iter().map(|(name, help, _)| make.gauges(name, help, &["to"]));
        Ok(Self {
            spool: OF_THE_SPOOL.iter().map(|(name, help, _)| make.gauge(name, help)).collect::<Result<_, _>>()?,
            links: of_links.collect::<Result<_, _>>()?,
            dropped: make.counters(
                "packetboat_dropped_metrics_total",
                "Metrics that were lost, by link and reason; without a link, before they were accepted.",
                &["to", "reason"],
            )?,
            missing: make.gauges(
                "packetboat_missing_batches",
                "Gaps in the batch numbers of an origin, in its last two starts; only for origins that send everything \
                 to this agent.",
                &["origin"],
            )?,
            dead_letters_trimmed: make.counter(
                "packetboat_dead_letters_trimmed_total",
                "Dead letters that were deleted because they reached their limit.",
            )?,
            connections: make.gauges("packetboat_connections", "Open connections of clients, by input.", &["input"])?,
            refused_logins: make.counter(
                "packetboat_refused_logins_total",
                "STOMP sessions that were refused because of their login or passcode.",
            )?,
            locked_out_users: make.gauge(
                "packetboat_locked_out_users",
                "Users that cannot log in, because their passcode_hash_file cannot be used.",
            )?,
            ruled: make.counters(
                "packetboat_rule_metrics_total",
                "Metrics that a rule has dropped or renamed. They are no losses.",
                &["action", "rule"],
            )?,
            draining: make.gauge("packetboat_draining", "Whether the agent is being drained, and takes no new metrics.")?,
            topology_stale: make.gauge(
                "packetboat_topology_stale",
                "1 if the last reload did not apply the whole topology file: it has faults, or needs a restart.",
            )?,
            clock_seconds: make.gauge("packetboat_clock_timestamp_seconds", "The time on the clock of this host.")?,
            clock_ahead_seconds: make.gauges(
                "packetboat_node_clock_ahead_seconds",
                "How far the clock of the node is ahead of this one's; a slow link makes it seem behind.",
                &["node"],
            )?,
            neighbours: NeighbourGauges::new(&make)?,
        })
    }

    /// Removes the series whose labels come from the topology. Each page sets those anew that a reload has left.
    pub(super) fn clear(&self) {
        let NeighbourGauges { last_seen_seconds, backlog_metrics, backlog_oldest_age_seconds } =
            &self.neighbours;
        let others = [&self.missing, last_seen_seconds, backlog_metrics, backlog_oldest_age_seconds];
        self.links.iter().chain(others).for_each(GaugeVec::reset);
        self.ruled.reset();
    }

    pub(super) fn show_spool(&self, spool: &Report, forecast: &Forecast, now: Wall) {
        let moment = Moment { spool, forecast, now };
        for (gauge, (.., value)) in self.spool.iter().zip(OF_THE_SPOOL) {
            value(&moment).into_iter().for_each(|value| gauge.set(value));
        }
        // The number starts at 0 again when a new file replaces a corrupt one. A counter must not fall.
        raise(&self.dead_letters_trimmed, spool.rejects_trimmed);
        for (origin, &batches) in &spool.missing {
            self.missing.with_label_values(&[origin]).set(batches as f64);
        }
        for link in &spool.links {
            for (gauge, (.., value)) in self.links.iter().zip(OF_EACH_LINK) {
                gauge.with_label_values(&[&link.name]).set(value(link, &moment));
            }
            link.dropped
                .iter()
                .for_each(|(reason, amount)| self.show_dropped(&link.name, *reason, amount.lines));
        }
        spool.dropped.iter().for_each(|(reason, amount)| self.show_dropped("", *reason, amount.lines));
    }

    /// The number in the spool outlives the process, and a late receipt can lower it. A counter must not fall.
    fn show_dropped(&self, to: &str, reason: DropReason, lines: i64) {
        raise(&self.dropped.with_label_values(&[to, reason.as_str()]), lines.unsigned_abs());
    }

    pub(super) fn show_clients(&self, clients: &Clients, locked_out_users: usize) {
        for input in Input::ALL.into_iter().filter(|input| input.listener().is_some()) {
            self.connections.with_label_values(&[input.as_str()]).set(clients.connections(input) as f64);
        }
        raise(&self.refused_logins, clients.refused_logins());
        self.locked_out_users.set(locked_out_users as f64);
    }

    pub(super) fn show_rules(&self, rules: &[RuleShown]) {
        // A list may have the same rule twice.
        let mut sums = HashMap::new();
        rules.iter().for_each(|it| *sums.entry([&it.action, &it.rule]).or_default() += it.metrics);
        sums.into_iter().for_each(|(labels, metrics)| raise(&self.ruled.with_label_values(&labels), metrics));
    }

    pub(super) fn show_node(&self, is_draining: bool, is_topology_stale: bool) {
        self.draining.set(f64::from(is_draining));
        self.topology_stale.set(f64::from(is_topology_stale));
    }

    pub(super) fn show_clocks(&self, clocks: &[ClockShown], now: Wall) {
        self.clock_seconds.set(seconds(now));
        self.clock_ahead_seconds.reset();
        for clock in clocks {
            self.clock_ahead_seconds.with_label_values(&[&clock.node]).set(clock.ahead_ms.0 as f64 / 1000.0);
        }
    }

    pub(super) fn show_neighbours(&self, neighbours: &[NeighbourShown], now: Wall) {
        neighbours.iter().for_each(|node| self.neighbours.show(node, now));
    }
}

impl NeighbourGauges {
    fn new(make: &Registrar<'_>) -> Result<Self, MetricsError> {
        let node = &["node"];
        Ok(Self {
            last_seen_seconds: make.gauges(
                "packetboat_node_last_seen_timestamp_seconds",
                "When the node last sent metrics to this one; if it has sent none, when this agent started.",
                node,
            )?,
            backlog_metrics: make.gauges(
                "packetboat_node_backlog_metrics",
                "Metrics that wait at the node; absent once it has sent nothing for three minutes.",
                node,
            )?,
            backlog_oldest_age_seconds: make.gauges(
                "packetboat_node_backlog_oldest_age_seconds",
                "Time since the oldest metric that waits at the node was accepted; 0 without a backlog.",
                node,
            )?,
        })
    }

    fn show(&self, node: &NeighbourShown, now: Wall) {
        let labels = &[node.name.as_str()];
        self.last_seen_seconds.with_label_values(labels).set(seconds(node.last_seen_ms));
        if let Some(lines) = node.backlog_metrics.filter(|_| now.since(node.last_seen_ms) < SILENT_AFTER) {
            let age = now.since(node.backlog_oldest_ms.unwrap_or(now));
            self.backlog_metrics.with_label_values(labels).set(lines as f64);
            self.backlog_oldest_age_seconds.with_label_values(labels).set(age.as_secs_f64());
        }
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
