//! Evaluates the responses of a survey and sorts the result, worst first. It is a pure function of the
//! [`SurveyResults`].

mod brokers;
mod condition;
mod databases;
mod edges;
mod listing;
mod members;
mod ratings;
mod reported;
mod sites;
#[cfg(test)]
mod tests;
mod topologies;
mod watermarks;

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use forwarder::{RoundedDuration, WallTime};
use metrics::REVISION;
use serde::Serialize;
use topology::model::RosterDatabase;

pub use self::condition::NodeCondition;
use self::databases::MeshDatabaseView;
use self::edges::MeshEdgeView;
use self::ratings::{Impact, Ratings};
use self::watermarks::DatabaseWatermark;
use super::fetch::NodeQueryErrorKind;
use super::node_summary::{MAX_PRODUCERS, ProducerSummary, SurveyedNodeStats};
use super::rabbitmq::BrokerQueueStats;
use super::results::SurveyResults;
use crate::estimates::SpoolEstimate;
use crate::incidents::LatestIncidents;
use crate::names::MAX_LISTED_NAMES;
pub use crate::names::format_name_list;
use crate::problems::{
    Component, DeliveryGraph, ProblemKind, ProblemSubject, Severity, StatusProblem, attribute,
    group_late_sites,
};
use crate::site_backlog::SiteBacklog;
use crate::{NodeKind, as_word};

/// The content of `/mesh.json`.
#[derive(Debug, Serialize)]
pub struct MeshOverview {
    /// The name of the mesh.
    pub mesh: String,
    /// The node that ran the survey. `None` for a CLI command.
    pub(crate) seen_from: Option<String>,
    /// The version of the program that ran the survey.
    version: &'static str,
    /// Its commit.
    revision: &'static str,
    /// When the survey was made.
    pub now_ms: WallTime,
    /// How many nodes respond, and how many are only heard through other nodes.
    pub summary: String,
    /// The total number of problems, including unlisted ones.
    problem_count: usize,
    /// The problems that require action, worst first.
    pub problems: Vec<MeshProblem>,
    /// The problems that follow from those in `problems`, worst first.
    pub consequences: Vec<MeshProblem>,
    /// All agents, brokers and consumers, worst first.
    pub nodes: Vec<MeshNodeView>,
    /// The databases that the mesh writes to.
    pub databases: Vec<MeshDatabaseView>,
    /// The links between the components.
    pub edges: Vec<MeshEdgeView>,
    /// The latest incidents that the responding nodes know of.
    #[serde(flatten)]
    pub history: LatestIncidents,
    /// The top producers across all responding agents, largest first.
    producers: Vec<ProducerSummary>,
}

/// A problem that affects one or more nodes.
#[derive(Debug, Serialize)]
pub struct MeshProblem {
    /// The problem as one of these nodes reports it.
    #[serde(flatten)]
    pub problem: StatusProblem,
    /// The nodes on which the problem appears.
    pub(crate) nodes: Vec<String>,
    /// The components at fault. There are several if they have failed in the same way.
    pub components: BTreeSet<Component>,
    /// The nodes, brokers and databases that suffer from the problem.
    pub(crate) affected: BTreeSet<String>,
    #[serde(skip)]
    scope: ProblemScope,
    /// The estimated time until the spool of the agent at fault is full.
    #[serde(skip)]
    full_seconds: Option<u64>,
}

/// The blast radius of a problem, largest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProblemScope {
    /// No metric reaches a database.
    Database,
    /// A whole queue is blocked.
    Queue,
    /// A node is down.
    Node,
    /// Several nodes disagree.
    Mesh,
    /// A node reports a problem with one of its components.
    Component,
    /// The metrics of a site are late.
    Site,
}

/// A node of the mesh.
#[derive(Debug, Serialize)]
pub struct MeshNodeView {
    /// The name of the node.
    pub name: String,
    /// Its role.
    pub kind: NodeKind,
    pub(crate) region: Option<String>,
    /// Its health level.
    pub level: HealthLevel,
    /// What its problems mean for the metrics.
    #[serde(flatten)]
    pub impact: Impact,
    /// The word that summarizes its state.
    pub condition: NodeCondition,
    /// The details behind `condition`, for programs.
    #[serde(with = "as_word")]
    pub(crate) state: MeshNodeState,
    /// Whether the node responded to the query.
    #[serde(rename = "answers")]
    pub has_responded: bool,
    /// The node's worst problem, or how its state was inferred. May be empty.
    #[serde(rename = "what")]
    pub description: String,
    /// The nodes that it sends to and pulls from, according to the topology.
    sends_to: Vec<String>,
    fetches_from: Vec<String>,
    /// The databases that it writes to, according to the topology.
    writes_to: Vec<RosterDatabase>,
    /// The node's watermark in each database, earliest first.
    #[serde(rename = "complete")]
    pub watermarks: Vec<DatabaseWatermark>,
    /// The metrics that it has accepted and that are not yet in the database. `None` if that is unknown.
    pub backlog: Option<SiteBacklog>,
    /// Its spool and rates.
    #[serde(flatten)]
    pub stats: SurveyedNodeStats,
    /// The presumed backlog and remaining time of an agent that is cut off.
    pub estimate: Option<SpoolEstimate>,
    /// The queues of a broker.
    pub queues: Vec<BrokerQueueStats>,
}

/// The health level of a node, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum HealthLevel {
    /// It has a critical problem.
    Critical,
    /// It has a warning.
    Warning,
    /// The node cannot be observed from here. This is not an alert.
    Unknown,
    /// It has no problem that needs action.
    Ok,
}

/// How a survey has found a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum MeshNodeState {
    /// The state is just the health level.
    #[strum(transparent)]
    Rated(HealthLevel),
    /// A link has been down for a few seconds.
    Connecting,
    Draining,
    Paused,
    /// The node cannot be queried, but other nodes are in contact with it.
    Heard,
    /// Its host refuses the connection.
    Dead,
    /// A peer has received nothing from the node.
    Silent,
    /// The node accepts the connection but does not respond.
    Hangs,
    /// The node's address returns an unexpected response.
    #[strum(serialize = "no status")]
    NoStatus,
    /// The node should respond, but does not.
    Lost,
}

impl MeshOverview {
    /// Evaluates a survey that finished at `now`.
    pub fn from_results(mesh: &str, results: SurveyResults<'_>, now: WallTime) -> Self {
        let edges = edges::collect_edges(&results);
        let responding_nodes = results
            .nodes
            .iter()
            .filter(|(_, node)| node.response.is_ok())
            .map(|(name, _)| Component::node(name))
            .collect();
        let mut graph = DeliveryGraph::new(&edges, responding_nodes);
        for (name, node) in &results.nodes {
            if let (Ok(_), Some(failed_at)) = (&node.response, node.last_failure_at) {
                graph
                    .time_since_return
                    .insert(Component::node(name), now.since(failed_at));
            }
        }

        // Observe.
        let (mut nodes, mut findings) = members::member_views_and_findings(&results, &graph, now);
        watermarks::set_site_watermarks(&results, &mut nodes, now);
        findings.extend(sites::assess_sites_by_watermark(&results, &mut nodes));
        findings.extend(databases::find_unreached_databases(&nodes, now));
        let summary = format_summary(&nodes);
        findings.extend(brokers::add_brokers(&results, &mut nodes, now));

        // Attribute and rate.
        let mut attribution = attribute(findings, &graph);
        sites::prefer_stalls_to_lost_contact(&mut attribution.findings, &nodes);
        let mut findings = group_late_sites(attribution.findings, now);
        findings.sort_by_key(|finding| finding.problem.sort_key());
        let ratings = Ratings::new(results.roster, &findings, attribution.blocked, &graph, now);
        for node in &mut nodes {
            ratings.apply_to_node(node);
        }

        // List.
        let stalled_sites = sites::stalled_sites(&findings);
        let mut problems: Vec<_> = findings
            .into_iter()
            .filter(|finding| finding.problem.severity != Severity::Info)
            .map(|finding| MeshProblem::from_finding(finding, now))
            .collect();
        topologies::report_topology_mismatches(&mut nodes, &mut problems);
        brokers::report_unconsumed_queues(&results, &mut nodes, &mut problems);
        problems.extend(skipped_nodes_problem(&results));
        problems.sort_by_key(MeshProblem::sort_key);

        let problems = members::merge_node_outages(problems, &nodes);
        let mut problems = listing::merge_duplicate_problems(problems);
        let mut consequences = problems
            .extract_if(.., |entry| entry.problem.caused_by.is_some())
            .collect();
        listing::title_outages(&mut problems, &mut consequences, &ratings);
        listing::append_estimates(&mut problems, &nodes);
        problems.sort_by_key(MeshProblem::sort_key);
        listing::list_affected(&mut problems, &ratings);
        listing::add_headlines(&mut problems, &nodes, &ratings);
        for node in &mut nodes {
            node.condition = NodeCondition::from_node(node, stalled_sites.contains(&node.name));
        }
        sort_worst_first(&mut nodes, &problems);

        Self {
            mesh: mesh.to_owned(),
            seen_from: None,
            version: env!("CARGO_PKG_VERSION"),
            revision: REVISION,
            now_ms: now,
            problem_count: problems.len(),
            summary,
            problems,
            consequences,
            databases: databases::database_views(&nodes, &ratings),
            edges: edges::edge_views(&nodes, &graph, &ratings),
            nodes,
            history: results.history.latest(),
            producers: top_producers(results),
        }
    }

    /// The problems of one site, and the faults that delay its metrics. Causes come first, worst first.
    pub fn problems_of_site(&self, site: &str) -> Vec<&StatusProblem> {
        let consequences: Vec<_> = self
            .consequences
            .iter()
            .filter(|entry| entry.concerns(site))
            .map(|entry| &entry.problem)
            .collect();
        let causes: BTreeSet<_> = consequences
            .iter()
            .filter_map(|problem| problem.caused_by.as_ref())
            .collect();

        let mut problems = Vec::new();
        for entry in &self.problems {
            if entry.concerns(site) || entry.components.iter().any(|component| causes.contains(component)) {
                problems.push(&entry.problem);
            }
        }
        problems.extend(consequences);
        problems
    }
}

/// Counts the agents and consumers. A node that by design can only be heard, such as one in a DMZ, is not missing.
fn format_summary(nodes: &[MeshNodeView]) -> String {
    let total = nodes.len();
    let responding = nodes.iter().filter(|node| node.has_responded).count();
    let heard = nodes.iter().filter(|node| node.state == MeshNodeState::Heard).count();
    if heard == 0 {
        let noun = if total == 1 { "node" } else { "nodes" };
        return format!("{responding} of {total} {noun} responding");
    }

    let mut summary = format!("{total} nodes: {responding} responding, {heard} heard indirectly");
    if responding + heard < total {
        summary += &format!(", {} not responding", total - responding - heard);
    }
    summary
}

/// Sorts `nodes` by level, and then by their first mention in `problems`.
fn sort_worst_first(nodes: &mut [MeshNodeView], problems: &[MeshProblem]) {
    const NOT_MENTIONED: (usize, usize) = (usize::MAX, 0);

    let mut first_mentions = HashMap::new();
    for (problem_index, problem) in problems.iter().enumerate() {
        for (node_index, name) in problem.nodes.iter().enumerate() {
            first_mentions
                .entry(name.as_str())
                .or_insert((problem_index, node_index));
        }
    }

    nodes.sort_by_cached_key(|node| {
        let first_mention = first_mentions
            .get(node.name.as_str())
            .copied()
            .unwrap_or(NOT_MENTIONED);
        // A healthy node with a remark, such as a pause, comes before the other healthy ones.
        let has_remark = node.has_responded && !node.description.is_empty();
        (node.level, node.impact.is_affected, first_mention, !has_remark)
    });
}

/// The producers with the highest rates in the whole mesh, largest first.
fn top_producers(results: SurveyResults<'_>) -> Vec<ProducerSummary> {
    let summaries = results.nodes.into_values().filter_map(|node| node.response.ok());
    let mut producers: Vec<_> = summaries.flat_map(|summary| summary.producers).collect();

    producers.sort_by(|a, b| {
        b.metrics_per_second
            .total_cmp(&a.metrics_per_second)
            .then_with(|| a.node.cmp(&b.node))
    });
    producers.truncate(MAX_PRODUCERS);
    producers
}

impl MeshProblem {
    fn new(
        kind: ProblemKind,
        scope: ProblemScope,
        severity: Severity,
        nodes: Vec<String>,
        subject: String,
        text: String,
        remedy: String,
    ) -> Self {
        let problem = StatusProblem::new(kind, severity, ProblemSubject::Other(subject), text, remedy)
            .with_component(Component::mesh());
        Self {
            problem,
            nodes,
            components: BTreeSet::new(),
            affected: BTreeSet::new(),
            scope,
            full_seconds: None,
        }
    }

    /// Sets the components at fault.
    fn with_components(mut self, components: BTreeSet<Component>) -> Self {
        if let Some(first) = components.first() {
            self.problem.component = first.clone();
        }
        Self { components, ..self }
    }

    fn concerns(&self, node: &str) -> bool {
        self.nodes.iter().any(|name| name == node)
            || self.affected.contains(node)
            || self.components.contains(&Component::node(node))
    }

    /// Lower is worse. An ongoing loss sorts before a node that is down, but after the queue that may be causing it.
    fn sort_key(&self) -> impl Ord + use<> {
        let problem = &self.problem;
        // Only the scopes that are larger than a node take precedence over the phase of the impact.
        let coarse_scope = self.scope.min(ProblemScope::Node);
        let time_left = self.full_seconds.unwrap_or(u64::MAX);
        (problem.severity, coarse_scope, problem.phase, self.scope, time_left, problem.sort_key())
    }
}

impl MeshNodeView {
    /// Creates a node in the unknown state.
    fn unknown(name: &str, kind: NodeKind) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            region: None,
            level: HealthLevel::Unknown,
            condition: NodeCondition::Unknown,
            state: MeshNodeState::Rated(HealthLevel::Unknown),
            backlog: None,
            estimate: None,
            impact: Impact::default(),
            has_responded: false,
            description: String::new(),
            sends_to: Vec::new(),
            fetches_from: Vec::new(),
            writes_to: Vec::new(),
            watermarks: Vec::new(),
            stats: SurveyedNodeStats::default(),
            queues: Vec::new(),
        }
    }

    fn component(&self) -> Component {
        match self.kind {
            NodeKind::Broker => Component::broker(&self.name),
            _ => Component::node(&self.name),
        }
    }

    /// Whether this is an agent or consumer whose state is entirely unknown.
    pub fn is_unobserved(&self) -> bool {
        self.kind != NodeKind::Broker && self.state == MeshNodeState::Rated(HealthLevel::Unknown)
    }

    /// Whether the node is dead, or has been silent or unresponsive for minutes.
    fn is_down(&self) -> bool {
        !self.has_responded
            && self.level == HealthLevel::Critical
            && !matches!(self.state, MeshNodeState::Rated(_))
    }

    /// Sets the health level, which also becomes the state.
    fn set_level(&mut self, level: HealthLevel, description: String) {
        self.set_state(level, MeshNodeState::Rated(level), description);
    }

    fn set_state(&mut self, level: HealthLevel, state: MeshNodeState, description: String) {
        self.impact.is_affected = false;
        self.level = level;
        self.state = state;
        self.description = description;
    }
}

impl From<Severity> for HealthLevel {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Critical => Self::Critical,
            Severity::Warning => Self::Warning,
            Severity::Info => Self::Ok,
        }
    }
}

/// Reports the nodes that the survey ran out of time for, because they cannot be assumed healthy.
fn skipped_nodes_problem(results: &SurveyResults<'_>) -> Option<MeshProblem> {
    let count = results
        .failures()
        .filter(|(_, error)| error.kind == NodeQueryErrorKind::Skipped)
        .count();
    if count == 0 {
        return None;
    }

    let subject = "this page".to_owned();
    let text = format!("timed out before querying {count} of {} nodes", results.nodes.len());
    let remedy = "Many nodes are slow or silent, so they are queried in rotation. \
                  Run `packetboat status -t FILE` to query all at once";
    Some(MeshProblem::new(
        ProblemKind::SurveyIncomplete,
        ProblemScope::Node,
        Severity::Warning,
        Vec::new(),
        subject,
        text,
        remedy.to_owned(),
    ))
}

fn rounded_duration(seconds: u64) -> RoundedDuration {
    RoundedDuration(Duration::from_secs(seconds))
}
