//! What a node knows about its own health and that of its mesh. This crate only observes: it gets the delivery state
//! through a [`delivery::ReadOnlyDelivery`], and never moves a metric.
//!
//! [`NodeStatus`] is the schema of `/status.json`. [`monitor`] fills it in, [`problems`] diagnoses it, and the CLI and
//! the web UI display it. [`survey`] combines the status of all nodes.

pub(crate) mod estimates;
pub(crate) mod forecast;
#[cfg(test)]
mod formats;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/status/mod.rs"]
pub mod fuzz;
mod gauges;
pub(crate) mod health;
mod history;
pub mod incidents;
pub mod inputs;
pub mod losses;
pub mod monitor;
mod names;
mod network;
pub mod next_hop;
pub(crate) mod outages;
pub mod peers;
mod problem;
mod problem_log;
pub mod problems;
mod silence;
pub mod site_backlog;
pub mod sites;
pub mod survey;
pub(crate) mod topology_file;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use access::clients::client_errors::ClientErrorView;
use access::clients::producers::{NanProducerView, ProducerView};
use access::clients::send_pattern::AnomalousProducer;
use access::users::UserWithUnusableHashFile;
use delivery::peers::PeerClockView;
use delivery::{
    AcksView, AgentDowntime, CarbonDropStatus, ClockOffsets, GraphiteRestartRecord, NodeRecord,
    ReplayRequestProgress, ShortReplayWindow, UnverifiedRange,
};
use forwarder::link_error::LinkErrorCause;
use forwarder::pace::CatchUpLimit;
use forwarder::{ClockReading, LinkState, LinkWatch, WallTime};
use metrics::CertificateView;
use pipeline::ingest::{AggregationView, CardinalityView, RuleCollisionView, RuleMatchCountView};
use serde::{Deserialize, Serialize};
use spool::{LossEntry, Outage, SpoolReport};

use crate::estimates::SpoolEstimate;
use crate::forecast::SpoolForecast;
use crate::health::PeerHealthReport;
use crate::inputs::InputActivityView;
use crate::network::{LinkTrafficView, NetworkPathView};
use crate::next_hop::{NextHopCertificate, NextHopDetails};
use crate::peers::PeerView;
use crate::problems::StatusProblem;
use crate::site_backlog::{SiteBacklog, SiteBacklogView};
use crate::sites::{DeliveryGap, WatermarkView};
use crate::topology_file::LoadedTopologyView;

/// Younger metrics are usually just in flight, so they show neither a stall nor a trend.
const MAX_IN_FLIGHT_AGE: Duration = Duration::from_secs(10);
/// A spool that would take longer than this to fill up does not count as filling.
const MAX_FILL_FORECAST_SECONDS: u64 = 365 * 24 * 3600;

/// A snapshot of a node's state. It may come from another release, so missing fields get default values.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of the node.
    pub name: String,
    /// Its role.
    pub kind: NodeKind,
    /// The systemd unit, for remedies.
    #[serde(skip)]
    pub systemd_unit: String,
    /// The brokers whose senders the node expects to be verified.
    #[serde(skip)]
    pub verifying_brokers: Vec<String>,
    /// The agent that owns each login which has exceeded its permissions.
    #[serde(skip)]
    pub login_owners: BTreeMap<String, String>,
    /// The version of its program.
    pub version: String,
    /// The commit that the program was built from.
    pub revision: Option<String>,
    /// When the snapshot was taken, by the node's clock.
    pub now_ms: WallTime,
    /// The current problems that no other problem explains, worst first.
    pub problems: Vec<StatusProblem>,
    /// The problems that follow from those in `problems`, worst first.
    pub consequences: Vec<StatusProblem>,
    /// How long the spool will last.
    pub forecast: SpoolForecastView,
    /// All losses recorded in the spool, newest first.
    pub losses: Vec<LossEntry>,
    /// All link outages recorded in the spool, newest first.
    pub outages: Vec<OutageView>,
    /// The watermark of each origin in each database that the node writes to.
    #[serde(rename = "complete")]
    pub watermarks: Vec<WatermarkView>,
    /// The backlog of each site for which the node has the whole figure.
    pub site_backlogs: Vec<SiteBacklogView>,
    /// The part of the node's own backlog that is in its spool. `None` if it relays other sites.
    pub spool_backlog: Option<SiteBacklog>,
    /// The presumed backlog and remaining time of each agent that sends to this node and is cut off.
    pub estimates: Vec<SpoolEstimate>,
    /// The time ranges whose metrics arrived late, newest first.
    #[serde(rename = "holes")]
    pub gaps: Vec<DeliveryGap>,
    /// The periods in which this agent, or one whose metrics arrive here, was not running. Newest first.
    pub downtimes: Vec<AgentDowntime>,
    /// The ranges in which metrics from other nodes may be missing, newest first.
    pub unverified: Vec<UnverifiedRange>,
    /// The outages and losses that the agents upstream have reported, by agent.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub records: BTreeMap<String, NodeRecord>,
    /// How far the skewed clocks among those agents are ahead of this node's.
    #[serde(rename = "origin_clocks_ms", skip_serializing_if = "BTreeMap::is_empty")]
    pub origin_clocks: ClockOffsets,
    /// The names under which several agents are sending to this node.
    pub duplicate_agents: Vec<String>,
    /// The restarts of the Graphite servers that the node writes to, newest first.
    pub database_restarts: Vec<GraphiteRestartRecord>,
    /// The replays that the node has requested, newest first.
    pub replays: Vec<ReplayRequestProgress>,
    /// How far back `packetboat replay` can reach from this node. Zero if nothing is held.
    #[serde(skip)]
    pub replay_reach: Duration,
    /// carbon's own drops, per `graphite_web`.
    pub carbon: Vec<CarbonDropStatus>,
    /// The links whose `replay_window` would not cover a crash of carbon.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub short_replay_windows: BTreeMap<String, ShortReplayWindow>,
    /// The node's outbound connections.
    pub links: Vec<LinkStatusView>,
    /// The state of the end-to-end acknowledgements.
    pub acks: AcksView,
    /// The nodes that send metrics to this one.
    #[serde(rename = "neighbours")]
    pub peers: Vec<PeerView>,
    /// The health reports received from peers in the last few minutes.
    #[serde(rename = "neighbours_health")]
    pub peer_health: Vec<PeerHealthReport>,
    /// The nodes that have stopped responding to this node's surveys, and since when. Empty unless `/mesh` is open.
    pub lost_nodes: BTreeMap<String, WallTime>,
    /// The clock skew of each node whose batches arrive here.
    pub clocks: Vec<PeerClockView>,
    /// The recent activity of each input.
    pub inputs: Vec<InputActivityView>,
    /// The top producers of the last few minutes, largest first.
    pub producers: Vec<ProducerView>,
    /// The producers that have recently sent the value NaN, most recent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nan_producers: Vec<NanProducerView>,
    /// The producers that have stopped sending or have skewed timestamps, most recent first.
    #[serde(rename = "odd_producers")]
    pub anomalous_producers: Vec<AnomalousProducer>,
    /// The number of series, and where it grows.
    pub series: CardinalityView,
    /// The ten rules or aggregates that have matched the most metrics, in configuration order.
    pub rules: Vec<RuleMatchCountView>,
    /// `None` if the node has no aggregates.
    pub aggregation: Option<AggregationView>,
    /// When the agent stopped accepting metrics because of `packetboat drain`.
    pub draining_since_ms: Option<WallTime>,
    /// Whether a draining agent has yet to tell its next hops that it is empty.
    pub is_drain_unannounced: bool,
    /// `None` for a node without a topology file.
    pub topology: Option<LoadedTopologyView>,
    /// Set if the last reload did not fully apply the topology file.
    pub stale_topology: Option<IncompleteTopologyReload>,
    /// The users who cannot log in, because their hash file is unusable.
    pub locked_out_users: Vec<UserWithUnusableHashFile>,
    /// The certificates that the node has loaded.
    pub certificates: Vec<CertificateView>,
    /// The certificates that its next hops have presented.
    pub next_hop_certificates: Vec<NextHopCertificate>,
    /// The clients whose lines or sessions were rejected recently.
    #[serde(rename = "troubled_clients")]
    pub client_errors: Vec<ClientErrorView>,
    /// The clients whose OTLP resources collide.
    #[serde(default)]
    pub otlp_collisions: Vec<ClientErrorView>,
    /// The forwarding loops and repeated timestamps. They appear only as problems.
    #[serde(skip)]
    pub input_anomalies: Vec<ClientErrorView>,
    /// The type of the spool's file system, if that keeps its files only in memory.
    #[serde(skip)]
    pub memory_file_system: Option<&'static str>,
    /// One of the series that rules have recently merged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_collision: Option<RuleCollisionView>,
    /// The spool directory.
    pub spool_dir: PathBuf,
    /// When an agent's spool was created. `None` if the spool does not record it.
    pub spool_created_ms: Option<WallTime>,
    /// The backlogs, counters and size of the spool.
    pub spool: SpoolReport,
}

/// The role of a node in its mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum NodeKind {
    /// Accepts metrics, and buffers them in its spool.
    Agent,
    /// A STOMP broker, which is not a Packetboat process.
    Broker,
    /// Writes the metrics in a queue to a database.
    Consumer,
    /// A kind from another release that this release does not support.
    #[default]
    #[serde(other, rename = "node")]
    #[strum(serialize = "node")]
    Unknown,
}

/// Serializes an enum as its display text. Every string deserializes to some variant, so the responses of any release
/// can be parsed.
pub(crate) mod as_word {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        kind: &impl std::fmt::Display,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(kind)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: for<'a> From<&'a str>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok(T::from(&text))
    }
}

/// A reload that did not apply the whole topology, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IncompleteTopologyReload {
    /// The topology file.
    pub file: PathBuf,
    /// The time of the reload.
    pub since_ms: WallTime,
    /// The first error in a rejected file. `None` if the file was accepted.
    #[serde(rename = "fault")]
    pub error: Option<String>,
    /// The changed keys that need a restart.
    #[serde(rename = "after_restart")]
    pub keys_needing_restart: Vec<String>,
}

/// A link in `/status.json`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkStatusView {
    /// The name of the link.
    pub name: String,
    /// Its current state.
    pub state: LinkState,
    /// When it entered that state.
    pub since_ms: WallTime,
    /// Whether a stalled link still delivers a few batches.
    pub trickles: bool,
    /// The remote nodes. A consumer has two: its database, and the node that it consumes from.
    pub next_hops: Vec<NextHopDetails>,
    /// The link's Graphite endpoints that are down.
    pub failed_endpoints: Vec<FailedLinkEndpoint>,
    /// The number of batches that are waiting for a receipt.
    pub in_flight_batches: usize,
    /// When the oldest batch in flight was sent.
    pub oldest_in_flight_ms: Option<WallTime>,
    /// The age of the link's batches, if all of them have been late for a while.
    pub late_seconds: Option<u64>,
    /// The number of samples skipped because they cannot be written as lines.
    #[serde(rename = "left_out_metrics")]
    pub skipped_metrics: u64,
    /// When a sample was last skipped.
    #[serde(rename = "left_out_ms")]
    pub last_skipped_ms: Option<WallTime>,
    /// The next hop's throughput, if it is slow and more metrics are waiting.
    pub slow_metrics_per_second: Option<u64>,
    /// The limit that protects Graphite during a catch-up over this link.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catch_up_limit: Option<CatchUpLimit>,
    /// The lowest rate of a catch-up at the default pace, in lines per second.
    #[serde(skip)]
    pub catch_up_floor: u64,
    /// Whether that limit is holding back a backlog or a replay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_paced: bool,
    /// Whether the default pace is holding back a backlog, even if that grows. Only used locally.
    #[serde(skip)]
    pub is_at_default_pace: bool,
    /// The quality of the network path, if it has been measured recently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkPathView>,
    /// The bytes that the link has exchanged with its next hops. `None` if the kernel has counted none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic: Option<LinkTrafficView>,
    /// The latest error message.
    pub last_error: Option<String>,
    /// The cause of `last_error`, unless the link has recovered from it. Only used locally, to choose a remedy.
    #[serde(skip)]
    pub error_cause: Option<LinkErrorCause>,
    /// Whether the link's broker is known not to be RabbitMQ. Only used locally.
    #[serde(skip)]
    pub has_other_broker: bool,
    /// The metrics per second by which the link falls behind although it is delivering. Only used locally.
    #[serde(skip)]
    pub growth_per_second: f64,
    /// Whether the backlog has been here too briefly to show its trend. Only used locally.
    #[serde(skip)]
    pub is_backlog_new: bool,
    /// The number of reconnects since the link started.
    pub reconnects: u64,
    /// The number of batches that the next hop has confirmed since the link started.
    pub confirmed_batches: u64,
    /// The number of metrics in those batches.
    pub confirmed_lines: u64,
    /// Metrics confirmed per second in the last minute, or since the link came up. 0 while nothing is being delivered.
    pub confirmed_per_second: f64,
    /// Estimated time to drain the backlog: at the current rate, or after the link recovers.
    pub drain_seconds: Option<u64>,
    /// The number of batches that were set aside since the link started.
    pub set_aside_batches: u64,
}

/// A link endpoint that is down.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FailedLinkEndpoint {
    pub(crate) address: String,
    pub(crate) since_ms: WallTime,
}

/// An outage in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutageView {
    /// The outage as the spool stores it.
    #[serde(flatten)]
    pub outage: Outage,
    /// The metrics that the link lost during the outage.
    pub lost_lines: i64,
}

/// The spool forecasts, in seconds. They follow the ingest and delivery rates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpoolForecastView {
    /// The used space, without the held metrics that make way for a backlog.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// When the spool became full. `None` if it is not full.
    pub full_since_ms: Option<WallTime>,
    /// The time until the spool is full at the current rate. `None` if it is not filling.
    pub full_seconds: Option<u64>,
    /// How long an empty spool could buffer all incoming metrics, at the average rate of the last day.
    #[serde(rename = "holds_seconds")]
    pub capacity_seconds: Option<u64>,
    /// Whether that capacity has been too short for an ordinary outage for a while.
    pub is_capacity_low: bool,
    /// The time to drain each link's backlog at the current rate. Omits backlogs that are recent or not shrinking.
    pub drain_seconds: BTreeMap<String, u64>,
}

impl LinkStatusView {
    /// Whether the link only keeps a best-effort copy of the metrics.
    pub(crate) fn is_copy(&self) -> bool {
        self.next_hops.iter().any(|next_hop| next_hop.is_copy)
    }

    /// The cause of the link's current failure. Only a link's destination can stall it or reject its batches, so an
    /// error at the source of a consumer does not count in these states.
    pub(crate) fn failure_cause(&self) -> Option<&LinkErrorCause> {
        let fails_at_destination = matches!(self.state, LinkState::Stalled | LinkState::Refused);
        self.error_cause
            .as_ref()
            .filter(|cause| !(fails_at_destination && cause.is_at_source))
    }

    /// Adds the drain estimate and the start of the ongoing outage, which may predate the last restart.
    pub(crate) fn with_outage_history(
        mut self,
        spool: &SpoolReport,
        forecast: &SpoolForecastView,
        outages: &[Outage],
        now: WallTime,
    ) -> Self {
        let ongoing_failure = outages.iter().find(|outage| {
            outage.link == self.name && outage.ended_ms.is_none() && !outages::is_lag_outage(outage)
        });
        if self.state.is_failing()
            && let Some(outage) = ongoing_failure
        {
            self.since_ms = outage.began_ms;
        }

        self.drain_seconds = self.estimate_drain_seconds(spool, forecast, outages, now);
        self
    }

    /// `None` if the link has no backlog in the spool, or if it is up and has no forecast.
    fn estimate_drain_seconds(
        &self,
        spool: &SpoolReport,
        forecast: &SpoolForecastView,
        outages: &[Outage],
        now: WallTime,
    ) -> Option<u64> {
        let report = spool.links.iter().find(|report| report.name == self.name)?;
        if self.state == LinkState::Up {
            return forecast.drain_seconds.get(&self.name).copied();
        }

        // A backlog takes about as many bytes on the wire as in the spool.
        let bandwidth = self
            .next_hops
            .iter()
            .find_map(|next_hop| next_hop.max_bits_per_second);
        let min_seconds =
            bandwidth.map_or(0, |bits| report.backlog.bytes.unsigned_abs().saturating_mul(8) / bits.max(1));

        // The default pace takes as long as the outage, unless the backlog is small. Another pace must be measured first.
        let has_measured_rate = outages::fastest_drain_rate(&self.name, outages).is_some();
        if let Some(limit) = self.catch_up_limit
            && (limit.is_default_pace() || !has_measured_rate)
            && let Some(oldest) = report.oldest_ms
        {
            let seconds_at_min_rate =
                floor_seconds(report.backlog.lines as f64 / self.catch_up_floor.max(1) as f64)?;
            return Some(seconds_at_min_rate.min(now.since(oldest).as_secs()).max(min_seconds));
        }

        // There is no current rate, so use the rate after earlier outages.
        let max_rate = self.next_hops.iter().find_map(|next_hop| next_hop.max_rate);
        Some(
            outages::estimate_drain_seconds(&self.name, report.backlog.lines, max_rate, outages)
                .max(min_seconds),
        )
    }

    /// The state at `now` of the link to `next_hops`.
    pub(crate) fn new(
        watch: &LinkWatch,
        next_hops: &[NextHopDetails],
        forecast: &SpoolForecast,
        now: WallTime,
    ) -> Self {
        let status = watch.status();
        let network = NetworkPathView::from_link(&status);
        let failed_endpoints = status
            .failed_endpoints
            .into_iter()
            .map(|(address, age)| FailedLinkEndpoint { address, since_ms: now - age })
            .collect();

        let is_delivering = status.state == LinkState::Up || status.is_trickling;
        let confirmed_per_second = if is_delivering {
            forecast.confirmed_per_second(watch.name())
        } else {
            0.0
        };

        let growth_per_second = forecast.growth_per_second(watch.name());

        Self {
            name: watch.name().to_owned(),
            state: status.state,
            since_ms: status.since,
            trickles: status.is_trickling,
            next_hops: next_hops.to_vec(),
            failed_endpoints,
            in_flight_batches: status.in_flight_batches,
            oldest_in_flight_ms: status.oldest_in_flight.map(|age| now - age),
            slow_metrics_per_second: status.slow_rate,
            skipped_metrics: status.omitted_samples.map_or(0, |(metrics, _)| metrics),
            last_skipped_ms: status.omitted_samples.map(|(_, skipped_at)| skipped_at),
            late_seconds: status.late_by.map(|age| age.as_secs()),
            catch_up_limit: status.catch_up.limit,
            catch_up_floor: status.catch_up.floor,
            // The pace allows more than the ingest rate, so it does not explain a backlog that grows.
            is_paced: status.catch_up.is_holding_back && growth_per_second == 0.0,
            is_at_default_pace: status.catch_up.is_holding_back
                && status.catch_up.limit.is_some_and(CatchUpLimit::is_default_pace),
            network,
            traffic: forecast.traffic(watch.name(), status.traffic),
            last_error: status.last_error,
            error_cause: status.fault,
            has_other_broker: status.has_other_broker,
            growth_per_second,
            is_backlog_new: forecast.is_backlog_new(watch.name()),
            reconnects: status.reconnects,
            confirmed_batches: status.confirmed_batches,
            confirmed_lines: status.confirmed_lines,
            confirmed_per_second,
            drain_seconds: None,
            set_aside_batches: status.set_aside_batches,
        }
    }
}

impl OutageView {
    /// Attributes the losses to the outages. Both lists are sorted newest first.
    pub fn attribute_losses(outages: Vec<Outage>, losses: &[LossEntry]) -> Vec<Self> {
        let lost_per_outage = outages::lost_lines_per_outage(&outages, losses);
        outages
            .into_iter()
            .zip(lost_per_outage)
            .map(|(outage, lost_lines)| Self { outage, lost_lines })
            .collect()
    }
}

impl SpoolForecastView {
    /// The forecasts for `spool` at `now`.
    pub(crate) fn new(forecast: &SpoolForecast, spool: &SpoolReport, now: ClockReading) -> Self {
        let full_seconds = floor_seconds(forecast.seconds_until_full())
            .filter(|&seconds| seconds < MAX_FILL_FORECAST_SECONDS);

        let mut drain_seconds = BTreeMap::new();
        for link in &spool.links {
            let is_recent = link
                .oldest_ms
                .is_some_and(|oldest| now.wall.since(oldest) < MAX_IN_FLIGHT_AGE);
            if !is_recent && let Some(seconds) = floor_seconds(forecast.drain_seconds(&link.name)) {
                drain_seconds.insert(link.name.clone(), seconds);
            }
        }

        Self {
            used_bytes: Some(spool.needed_bytes()),
            full_since_ms: forecast.full_since().map(|since| now.to_wall(since)),
            full_seconds,
            capacity_seconds: floor_seconds(forecast.capacity.seconds()),
            is_capacity_low: forecast.capacity.is_low(),
            drain_seconds,
        }
    }
}

/// Rounds down to whole seconds. `None` for infinity.
fn floor_seconds(seconds: f64) -> Option<u64> {
    let duration = Duration::try_from_secs_f64(seconds).ok()?;
    Some(duration.as_secs())
}
