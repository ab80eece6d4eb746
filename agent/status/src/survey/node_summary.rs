//! The subset of a node's status that the mesh view needs. Its size is bounded regardless of what the node sent.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::{LinkState, WallTime};
use line::InputKind;
use serde::Serialize;
use topology::text::truncate;

use crate::next_hop::NextHopKind;
use crate::problems::{self, Edge, ProblemKind, ProblemSubject, StatusProblem};
use crate::site_backlog::SiteBacklog;
use crate::{LinkStatusView, NodeKind, NodeStatus, network};

/// A database restart takes less time than this.
const DATABASE_OUTAGE_THRESHOLD: Duration = Duration::from_secs(60);
const MAX_PROBLEMS: usize = 16;
const MAX_LINKS: usize = 16;
const MAX_EDGES: usize = 4 * MAX_LINKS;
/// The number of top producers listed per node, and for the whole mesh.
pub(super) const MAX_PRODUCERS: usize = 10;
const MAX_NAME_CHARS: usize = 128;
const MAX_TEXT_CHARS: usize = 1000;

/// The summary of a node that responded.
#[derive(Debug, Clone, Default)]
pub(super) struct SurveyedNodeSummary {
    /// The time on its clock.
    pub(super) clock_time: WallTime,
    pub(super) stats: SurveyedNodeStats,
    pub(super) spool_backlog: Option<SiteBacklog>,
    /// Worst first.
    pub(super) problems: Vec<StatusProblem>,
    pub(super) producers: Vec<ProducerSummary>,
    pub(super) edges: Vec<Edge>,
}

/// A node's statistics. Ages are measured by the node's own clock.
#[derive(Debug, Clone, Default, Serialize)]
pub struct SurveyedNodeStats {
    pub(crate) version: Option<String>,
    /// The topology fingerprint, and how long the node has been running that topology.
    pub(crate) topology: Option<String>,
    #[serde(skip)]
    pub(super) topology_age_seconds: u64,
    /// The databases to which all of the node's links have been failing for a while.
    #[serde(skip)]
    pub(super) unreachable_databases: Vec<String>,
    pub waiting_metrics: Option<i64>,
    /// The metrics at a broker that no reader has acknowledged. They are not part of `waiting_metrics`.
    pub unacknowledged_metrics: Option<i64>,
    pub oldest_seconds: Option<u64>,
    /// The time until its spool is full.
    pub full_seconds: Option<u64>,
    /// How long an outage its empty spool could buffer.
    #[serde(rename = "holds_seconds", skip_serializing_if = "Option::is_none")]
    pub(crate) capacity_seconds: Option<u64>,
    /// The longest round trip among its links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) round_trip_ms: Option<f64>,
    /// The highest retransmission ratio among its links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) retransmission_ratio: Option<f64>,
    pub(crate) draining_since_ms: Option<WallTime>,
    /// Links that are not up come first.
    pub(crate) links: Vec<MeshLinkSummary>,
}

/// The statistics of one outbound connection.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct MeshLinkSummary {
    pub(crate) name: String,
    pub(crate) state: LinkState,
    /// How long the link has been in this state.
    pub(crate) state_seconds: u64,
    /// The remote agent or broker. Empty for a database.
    pub(crate) node: String,
    /// The kind of database that the link writes to.
    pub(crate) database: Option<&'static str>,
    /// The database name.
    pub(crate) database_name: Option<String>,
    /// Whether the link pulls metrics from `node`.
    pub(crate) fetches: bool,
    pub(crate) metrics_per_second: f64,
    pub(crate) waiting_metrics: Option<i64>,
    /// The time to drain the backlog.
    pub(crate) drain_seconds: Option<u64>,
}

/// A client of an agent.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ProducerSummary {
    pub(super) node: String,
    client: String,
    input: String,
    pub(super) metrics_per_second: f64,
}

impl SurveyedNodeSummary {
    pub(super) fn from_status(status: &NodeStatus) -> Self {
        Self {
            clock_time: status.now_ms,
            stats: SurveyedNodeStats::from_status(status),
            spool_backlog: status.spool_backlog,
            problems: worst_problems(status),
            producers: top_producers(status),
            edges: bounded_edges(status),
        }
    }
}

impl SurveyedNodeStats {
    fn from_status(status: &NodeStatus) -> Self {
        let age_seconds = |time| status.now_ms.since(time).as_secs();
        let topology = status.topology.as_ref();
        let backlog_metrics = match status.kind {
            NodeKind::Consumer => None,
            _ => Some(
                status
                    .spool
                    .links
                    .iter()
                    .map(|link| link.queued_new_lines().cast_signed())
                    .sum(),
            ),
        };

        Self {
            version: Some(truncate(&status.version, MAX_NAME_CHARS)),
            topology: topology.map(|topology| truncate(&topology.fingerprint, MAX_NAME_CHARS)),
            topology_age_seconds: topology.map_or(0, |topology| age_seconds(topology.loaded_ms)),
            unreachable_databases: unreachable_databases(status),
            waiting_metrics: backlog_metrics,
            unacknowledged_metrics: Some(status.spool.unacknowledged_new_lines()),
            oldest_seconds: status.spool.oldest_accepted_at().map(age_seconds),
            full_seconds: status.forecast.full_seconds,
            capacity_seconds: status
                .forecast
                .capacity_seconds
                .filter(|_| status.kind == NodeKind::Agent),
            round_trip_ms: network::longest_round_trip_ms(&status.links),
            retransmission_ratio: network::highest_retransmission_ratio(&status.links),
            draining_since_ms: status.draining_since_ms,
            links: worst_links(status)
                .into_iter()
                .map(|link| MeshLinkSummary::from_status(link, status))
                .collect(),
        }
    }
}

fn worst_links(status: &NodeStatus) -> Vec<&LinkStatusView> {
    // Links that are up sort last, so that the limit removes them first.
    let mut links: Vec<_> = status.links.iter().collect();
    links.sort_by_key(|link| link.state == LinkState::Up);
    links.truncate(MAX_LINKS);
    links
}

fn bounded_edges(status: &NodeStatus) -> Vec<Edge> {
    let mut edges: Vec<_> = worst_links(status)
        .into_iter()
        .flat_map(|link| Edge::from_link(link, status))
        .take(MAX_EDGES)
        .collect();
    for edge in &mut edges {
        edge.remote = edge.remote.with_truncated_names(MAX_TEXT_CHARS);
        edge.link = edge.link.as_ref().map(|name| truncate(name, MAX_NAME_CHARS));
    }
    edges
}

fn worst_problems(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = [&status.problems[..], &status.consequences[..]].concat();
    problems.extend(problems::diagnose_release(&status.name, &status.version));

    // The survey combines the watermarks and estimates of all writers, and compares all topologies.
    problems.retain(|problem| {
        !matches!(problem.subject, ProblemSubject::Site(_))
            && !matches!(problem.kind, ProblemKind::SpoolEstimatedFull | ProblemKind::TopologyMismatch)
    });

    // Other releases may sort differently.
    problems.sort_by_key(StatusProblem::sort_key);
    problems
        .iter()
        .take(MAX_PROBLEMS)
        .map(|problem| problem.sanitize_from_queried_node(MAX_TEXT_CHARS))
        .collect()
}

fn top_producers(status: &NodeStatus) -> Vec<ProducerSummary> {
    // Relayed metrics are counted at the agent that ingested them.
    let relay_inputs = [InputKind::Node, InputKind::Collect, InputKind::Queue].map(InputKind::as_str);

    status
        .producers
        .iter()
        .filter(|producer| !relay_inputs.contains(&&*producer.input))
        .take(MAX_PRODUCERS)
        .map(|producer| ProducerSummary {
            node: status.name.clone(),
            client: truncate(&producer.client, MAX_NAME_CHARS),
            input: truncate(&producer.input, MAX_NAME_CHARS),
            metrics_per_second: producer.metrics_per_second,
        })
        .collect()
}

impl MeshLinkSummary {
    fn from_status(link: &LinkStatusView, status: &NodeStatus) -> Self {
        let backlog = status.spool.links.iter().find(|report| report.name == link.name);
        let node = link
            .next_hops
            .iter()
            .find(|next_hop| matches!(next_hop.kind, NextHopKind::Agent | NextHopKind::Broker));

        Self {
            name: truncate(&link.name, MAX_NAME_CHARS),
            state: link.state,
            state_seconds: status.now_ms.since(link.since_ms).as_secs(),
            node: node
                .map(|node| truncate(&node.name, MAX_NAME_CHARS))
                .unwrap_or_default(),
            database: link.next_hops.iter().find_map(|next_hop| match next_hop.kind {
                NextHopKind::Graphite => Some("Graphite"),
                NextHopKind::Prometheus => Some("Prometheus"),
                NextHopKind::Agent | NextHopKind::Broker => None,
            }),
            database_name: database_name(link),
            // A link that sends from the spool has a backlog entry there, even if empty. One that pulls has none.
            fetches: backlog.is_none(),
            metrics_per_second: link.confirmed_per_second,
            waiting_metrics: backlog.map(|report| report.waiting_lines().cast_signed()),
            drain_seconds: link.drain_seconds,
        }
    }
}

/// The databases to which all of the node's links have been failing for [`DATABASE_OUTAGE_THRESHOLD`].
fn unreachable_databases(status: &NodeStatus) -> Vec<String> {
    let mut with_failed_link = BTreeSet::new();
    let mut with_working_link = BTreeSet::new();

    for link in status.links.iter().filter(|link| !link.is_copy()) {
        let Some(database) = database_name(link) else { continue };
        // A link that "trickles" is stalled but still delivers a few batches, so its database is reachable.
        let has_failed = link.state.is_failing()
            && !link.trickles
            && status.now_ms.since(link.since_ms) >= DATABASE_OUTAGE_THRESHOLD;
        if has_failed {
            with_failed_link.insert(database);
        } else {
            with_working_link.insert(database);
        }
    }

    with_failed_link
        .difference(&with_working_link)
        .take(MAX_LINKS)
        .cloned()
        .collect()
}

fn database_name(link: &LinkStatusView) -> Option<String> {
    let next_hop = link
        .next_hops
        .iter()
        .find(|next_hop| matches!(next_hop.kind, NextHopKind::Graphite | NextHopKind::Prometheus))?;

    let name = next_hop
        .database
        .clone()
        .unwrap_or_else(|| next_hop.addresses.join(", "));
    Some(truncate(&name, MAX_TEXT_CHARS))
}
