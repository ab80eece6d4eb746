//! Collects the results of one survey: the responses of nodes and brokers, and what nodes report about their peers.

use std::cmp;
use std::collections::{BTreeMap, HashMap, HashSet};

use forwarder::WallTime;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use topology::model::{MeshRoster, RosterMember};
use topology::text::truncate;

use super::fetch::{NodeQueryError, NodeQueryErrorKind};
use super::mesh_client::{MeshStatusClient, loopback_only_error};
use super::node_summary::SurveyedNodeSummary;
use super::rabbitmq::{self, RabbitMqClusterState};
use crate::NodeStatus;
use crate::estimates::SpoolEstimate;
use crate::health::PeerHealthReport;
use crate::incidents::IncidentHistory;
use crate::site_backlog::SiteBacklogView;
use crate::sites::WatermarkView;

/// Each broker query uses one connection at a time.
const MAX_CONCURRENT_BROKER_QUERIES: usize = 8;
/// An error may quote untrusted input.
const MAX_REASON_CHARS: usize = 500;

/// The responses received so far.
#[derive(Debug)]
pub struct SurveyResults<'r> {
    pub(super) roster: &'r MeshRoster,
    /// By name. Contains exactly the members of the roster.
    pub(super) nodes: HashMap<&'r str, SurveyedNode>,
    /// By name. Omits brokers that have no management API or did not respond in time.
    pub(super) brokers: HashMap<&'r str, Result<RabbitMqClusterState, NodeQueryError>>,
    pub(super) history: IncidentHistory,
}

/// An agent or a consumer.
#[derive(Debug)]
pub(super) struct SurveyedNode {
    pub(super) response: Result<SurveyedNodeSummary, NodeQueryError>,
    pub(super) peer_report: Option<PeerContactReport>,
    /// When surveys stopped getting a response, if an earlier survey got one.
    pub(super) lost_since: Option<WallTime>,
    /// For how long the surveys of another node have got no response.
    pub(super) reported_lost_seconds: Option<u64>,
    /// The estimate of its next hop, if it is cut off.
    pub(super) estimate: Option<SpoolEstimate>,
    /// Its backlog, as it and its writers see it.
    pub(super) backlogs: Vec<SiteBacklogView>,
    /// When a survey last got no response.
    pub(super) last_failure_at: Option<WallTime>,
    /// When the node failed. Only known if a survey got a response shortly before.
    pub(super) failed_at: Option<WallTime>,
    /// The watermark for each origin and database that the topology assigns to this node, and for former origins that
    /// it still reports.
    pub(super) watermarks: BTreeMap<(String, String), WatermarkView>,
}

/// A peer's latest information about a node.
#[derive(Debug, Clone)]
pub(super) struct PeerContactReport {
    pub(super) reporter: String,
    pub(super) age_seconds: u64,
    /// Like `age_seconds`, but including the time that the report has spent at a broker.
    pub(super) sent_age_seconds: u64,
    /// Whether the node has stopped sending its once-per-minute report.
    pub(super) is_silent: bool,
    /// `None` if the node has never reported its backlog.
    pub(super) backlog_metrics: Option<i64>,
    pub(super) oldest_seconds: Option<u64>,
    pub(super) health: Option<PeerHealthReport>,
}

impl SurveyedNode {
    /// Creates the entry for a node that has not been queried yet.
    fn new(member: &RosterMember) -> Self {
        let mut watermarks = BTreeMap::new();
        for (database, origins) in &member.origins_by_database {
            for origin in origins {
                watermarks.insert((origin.clone(), database.clone()), WatermarkView::default());
            }
        }

        Self {
            response: Err(NodeQueryError::new(
                NodeQueryErrorKind::Skipped,
                "the survey timed out before querying it",
            )),
            peer_report: None,
            lost_since: None,
            reported_lost_seconds: None,
            estimate: None,
            backlogs: Vec::new(),
            last_failure_at: None,
            failed_at: None,
            watermarks,
        }
    }
}

impl PeerContactReport {
    /// Combines two reports about the same node into the more recent one, with the latest health report of either.
    fn merge(mut self, mut other: Self) -> Self {
        // Competing consumers get different reports.
        let health = match (self.health.take(), other.health.take()) {
            (Some(first), Some(second)) => Some(cmp::max_by_key(first, second, |health| health.now_ms)),
            (health, None) | (None, health) => health,
        };

        let sent_age_seconds = self.sent_age_seconds.min(other.sent_age_seconds);
        let latest_report = if self.recency_sort_key() <= other.recency_sort_key() {
            self
        } else {
            other
        };
        Self { sent_age_seconds, health, ..latest_report }
    }

    /// A sort key that puts the most recent contact first. The name of the peer breaks a tie.
    fn recency_sort_key(&self) -> (bool, u64, &str) {
        // A peer that has never heard from the node counts from its own startup.
        let has_no_contact = self.backlog_metrics.is_none() && !self.is_silent;
        (has_no_contact, self.age_seconds, &self.reporter)
    }
}

impl<'r> SurveyResults<'r> {
    /// Creates a survey that begins at `now`.
    pub fn new(roster: &'r MeshRoster, now: WallTime) -> Self {
        let nodes = roster
            .members
            .iter()
            .map(|member| (member.name.as_str(), SurveyedNode::new(member)))
            .collect();
        let history = IncidentHistory::for_mesh(roster.members.iter().map(|member| &member.name), now);
        Self { roster, nodes, brokers: HashMap::new(), history }
    }

    /// Queries `members` in order, and all brokers. `on_status` receives each full status. On cancellation, the
    /// responses received so far are kept.
    pub async fn query_mesh(
        &mut self,
        client: &MeshStatusClient,
        members: Vec<&RosterMember>,
        mut on_status: impl FnMut(NodeStatus),
    ) {
        let Self { roster, nodes, brokers, history } = self;

        let query_nodes = client.query_all(
            members,
            "status.json",
            |member, response: Result<NodeStatus, NodeQueryError>| {
                record_node_response(nodes, &member.name, response.as_ref());
                if let Ok(status) = response {
                    history.add_status(&status);
                    on_status(status);
                }
            },
        );

        let query_brokers = async {
            let timeout = client.timeouts().liveness;
            let mut queries = FuturesUnordered::new();
            for broker in &roster.brokers {
                let Some(management) = &broker.management else { continue };
                if queries.len() >= MAX_CONCURRENT_BROKER_QUERIES {
                    // Wait for one query to finish before starting the next.
                    brokers.extend(queries.next().await);
                }
                queries.push(async move {
                    (&*broker.name, rabbitmq::query_broker(broker, management, timeout).await)
                });
            }

            while let Some((name, response)) = queries.next().await {
                brokers.insert(name, response);
            }
        };

        tokio::join!(query_nodes, query_brokers);
        self.discount_remote_loopback_failures(client);
    }

    /// Records a result that was obtained without a connection.
    pub fn record_local_response(&mut self, name: &str, response: Result<&NodeStatus, &NodeQueryError>) {
        record_node_response(&mut self.nodes, name, response);
        if let Ok(status) = response {
            self.history.add_status(status);
        }
    }

    /// Discounts loopback failures for nodes that run on another machine.
    pub(super) fn discount_remote_loopback_failures(&mut self, client: &MeshStatusClient) {
        let members = &self.roster.members;
        let loopback_members: Vec<_> = members
            .iter()
            .filter(|member| client.is_queried_on_loopback(member))
            .collect();

        // A machine is this one if one of its nodes responded on loopback, or if its name says so.
        let mut local_machines: HashSet<_> = loopback_members
            .iter()
            .filter(|member| self.nodes[member.name.as_str()].response.is_ok())
            .map(|member| member.machine_name())
            .collect();
        let machine_names: HashSet<_> = members.iter().filter_map(RosterMember::machine_name).collect();
        for name in machine_names {
            if client.is_on_machine(&name) {
                local_machines.insert(Some(name));
            }
        }

        // Nodes without a `host` are assumed to be local, unless this is known to be a different machine.
        if local_machines.is_empty() {
            local_machines.insert(None);
        }

        for member in loopback_members {
            if !local_machines.contains(&member.machine_name()) {
                self.record_local_response(&member.name, Err(&loopback_only_error()));
            }
        }
    }

    /// The nodes that returned no status, with their errors.
    pub fn failures(&self) -> impl Iterator<Item = (&str, &NodeQueryError)> {
        self.nodes
            .iter()
            .filter_map(|(name, node)| Some((*name, node.response.as_ref().err()?)))
    }
}

/// Records the response of the node `name`, including what it reports about other nodes.
fn record_node_response(
    nodes: &mut HashMap<&str, SurveyedNode>,
    name: &str,
    response: Result<&NodeStatus, &NodeQueryError>,
) {
    if let Some(node) = nodes.get_mut(name) {
        node.response = match response {
            Ok(status) => Ok(SurveyedNodeSummary::from_status(status)),
            Err(error) => Err(NodeQueryError::new(error.kind, truncate(&error.text, MAX_REASON_CHARS))),
        };
    }

    if let Ok(status) = response {
        record_writer_watermarks(nodes, name, status);
        record_site_backlogs(nodes, name, status);
        record_peer_reports(nodes, name, status);
        record_absent_nodes(nodes, status);
    }
}

/// Records what `status` says about the nodes that are cut off or have stopped responding.
fn record_absent_nodes(nodes: &mut HashMap<&str, SurveyedNode>, status: &NodeStatus) {
    for (name, &since) in &status.lost_nodes {
        if let Some(node) = nodes.get_mut(name.as_str()) {
            let seconds = status.now_ms.since(since).as_secs();
            node.reported_lost_seconds = Some(seconds.max(node.reported_lost_seconds.unwrap_or(0)));
        }
    }

    // Competing consumers may have different reports.
    for estimate in &status.estimates {
        if let Some(node) = nodes.get_mut(estimate.node.as_str())
            && node
                .estimate
                .as_ref()
                .is_none_or(|other| estimate.report_age_seconds < other.report_age_seconds)
        {
            node.estimate = Some(estimate.clone());
        }
    }
}

/// Records the watermarks in a writer's `status`. Ignores the nodes and databases that the topology does not list.
fn record_writer_watermarks(nodes: &mut HashMap<&str, SurveyedNode>, writer_name: &str, status: &NodeStatus) {
    for watermark in &status.watermarks {
        if !nodes.contains_key(watermark.origin.as_str()) {
            continue;
        }
        let blocked_at = watermark
            .blocked_at
            .clone()
            .filter(|node| nodes.contains_key(node.as_str()));

        let Some(writer) = nodes.get_mut(writer_name) else {
            continue;
        };
        let is_known_database = writer
            .watermarks
            .keys()
            .any(|(_, database)| *database == watermark.database);
        if !is_known_database {
            continue;
        }

        let waits_for = watermark
            .waits_for
            .as_ref()
            .map(|reason| truncate(reason, MAX_REASON_CHARS));
        let until_ms = watermark
            .until_ms
            .filter(|until| (WallTime::EPOCH..=status.now_ms).contains(until));

        writer.watermarks.insert(
            (watermark.origin.clone(), watermark.database.clone()),
            WatermarkView { until_ms, waits_for, blocked_at, ..watermark.clone() },
        );
    }
}

/// Records the backlogs in the `status` of `reporter`: its own, and those of the sites whose metrics it writes.
fn record_site_backlogs(nodes: &mut HashMap<&str, SurveyedNode>, reporter: &str, status: &NodeStatus) {
    for view in &status.site_backlogs {
        let is_entitled = match &view.database {
            None => view.origin == reporter,
            Some(database) => {
                let key = (view.origin.clone(), database.clone());
                nodes
                    .get(reporter)
                    .is_some_and(|writer| writer.watermarks.contains_key(&key))
            }
        };
        if is_entitled && let Some(site) = nodes.get_mut(view.origin.as_str()) {
            site.backlogs.push(view.clone());
        }
    }
}

/// Records what the `status` of `reporter` says about each of its peers.
fn record_peer_reports(nodes: &mut HashMap<&str, SurveyedNode>, reporter: &str, status: &NodeStatus) {
    let health_by_name: HashMap<_, _> = status
        .peer_health
        .iter()
        .map(|health| (&health.name, health))
        .collect();
    let clock_offsets: HashMap<_, _> = status
        .clocks
        .iter()
        .map(|clock| (&clock.node, clock.ahead_ms))
        .collect();

    for peer in &status.peers {
        let Some(node) = nodes.get_mut(&*peer.name) else {
            continue;
        };

        let mut sent_at = peer.last_seen_ms;
        if let Some(peer_time) = peer.last_sent_ms {
            let offset = clock_offsets.get(&peer.name).copied().unwrap_or_default();
            sent_at = sent_at.min(WallTime(peer_time.0.saturating_sub(offset.0)));
        }

        let report = PeerContactReport {
            reporter: reporter.to_owned(),
            sent_age_seconds: status.now_ms.since(sent_at).as_secs(),
            age_seconds: status.now_ms.since(peer.last_seen_ms).as_secs(),
            is_silent: peer.silent_since_ms.is_some(),
            backlog_metrics: peer.backlog_metrics,
            oldest_seconds: peer
                .backlog_oldest_ms
                .map(|oldest| status.now_ms.since(oldest).as_secs()),
            health: health_by_name
                .get(&peer.name)
                .map(|&health| health.clone().into_sanitized()),
        };

        node.peer_report = match node.peer_report.take() {
            Some(previous_report) => Some(previous_report.merge(report)),
            None => Some(report),
        };
    }
}
