//! Evaluates the responses of a survey and sorts the result, worst first. It is a pure function of the [`Seen`].

mod blame;
mod brokers;
mod complete;
mod databases;
mod members;
mod sites;
#[cfg(test)]
mod tests;
mod topologies;

use std::collections::HashMap;
use std::time::Duration;

use forwarder::{Rounded, Wall};
use serde::Serialize;
use topology::model::ListedDatabase;

use self::complete::CompleteIn;
use super::digest::{Figures, PRODUCERS_MAX, Producer};
use super::fetch::Cause;
use super::rabbitmq::QueueState;
use super::seen::Seen;
use crate::status::problems::{Problem, Severity, Subject};
use crate::status::{NodeKind, REVISION, as_word};

/// The maximum number of nodes named in one message.
const NAMED_MAX: usize = 3;

/// The content of `/mesh.json`.
#[derive(Debug, Serialize)]
pub(crate) struct Overview {
    pub(crate) mesh: String,
    /// The node that ran the survey. `None` for a CLI command.
    pub(crate) seen_from: Option<String>,
    /// The version of the program that ran the survey.
    version: &'static str,
    /// Its commit.
    revision: &'static str,
    pub(crate) now_ms: Wall,
    /// The total number of problems, including unlisted ones.
    problem_count: usize,
    /// The problems that require action, worst first.
    pub(crate) problems: Vec<MeshProblem>,
    /// All agents, brokers and consumers, worst first.
    pub(crate) nodes: Vec<NodeShown>,
    /// The top producers across all responding agents, largest first.
    producers: Vec<Producer>,
}

/// A problem that affects one or more nodes.
#[derive(Debug, Serialize)]
pub(crate) struct MeshProblem {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    /// The affected nodes.
    pub(crate) nodes: Vec<String>,
    #[serde(skip)]
    reach: Reach,
}

/// The blast radius of a problem, largest first. At equal severity, a cause sorts before its effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// No metric reaches a database.
    Database,
    /// A whole queue is blocked.
    Queue,
    /// A node is down.
    Node,
    /// Several nodes disagree.
    Mesh,
    /// A node reports a problem with one of its components.
    Part,
    /// The metrics of a site are late.
    Site,
}

/// A node of the mesh.
#[derive(Debug, Serialize)]
pub(crate) struct NodeShown {
    pub(crate) name: String,
    pub(crate) kind: NodeKind,
    pub(crate) region: Option<String>,
    pub(crate) level: Level,
    #[serde(with = "as_word")]
    pub(crate) state: NodeState,
    /// Whether the node responded to the query.
    pub(crate) answers: bool,
    /// The node's worst problem, or how its state was inferred. May be empty.
    pub(crate) what: String,
    /// The nodes that it sends to and pulls from, according to the topology.
    sends_to: Vec<String>,
    fetches_from: Vec<String>,
    /// The databases that it writes to, according to the topology.
    writes_to: Vec<ListedDatabase>,
    /// The node's watermark in each database, earliest first.
    pub(crate) complete: Vec<CompleteIn>,
    #[serde(flatten)]
    pub(crate) figures: Figures,
    /// The queues of a broker.
    pub(crate) queues: Vec<QueueState>,
}

/// The health level of a node, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Critical,
    Warning,
    /// The node cannot be observed from here. This is not an alert.
    Unknown,
    Ok,
}

/// The state word of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum NodeState {
    /// The state is just the health level.
    #[strum(transparent)]
    Rated(Level),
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
    /// The node responded to an earlier survey, but no longer does.
    Lost,
}

impl Overview {
    /// Evaluates a survey that finished at `now`.
    pub(crate) fn of(mesh: &str, results: Seen<'_>, now: Wall) -> Self {
        let (mut nodes, mut problems) = members::judge(&results, now);
        complete::judge(&results, &mut nodes, now);
        topologies::judge(&mut nodes, &mut problems);

        // A database is reported with the worst of its causes.
        problems.sort_by_key(MeshProblem::rank);
        databases::judge(&mut nodes, &mut problems);
        brokers::judge(&results, &mut nodes, &mut problems);
        sites::judge(&results, &mut nodes, &mut problems, now);
        problems.extend(skipped(&results));

        problems.sort_by_key(MeshProblem::rank);
        let problems = members::joined(problems, &nodes);
        let problems = joined(problems);
        sort_worst_first(&mut nodes, &problems);

        Self {
            mesh: mesh.to_owned(),
            seen_from: None,
            version: env!("CARGO_PKG_VERSION"),
            revision: REVISION,
            now_ms: now,
            problem_count: problems.len(),
            problems,
            nodes,
            producers: top_producers(results),
        }
    }
}

/// Sorts `nodes` by level, and then by their first mention in `problems`.
fn sort_worst_first(nodes: &mut [NodeShown], problems: &[MeshProblem]) {
    const NOT_MENTIONED: (usize, usize) = (usize::MAX, 0);

    let mut first_mentions = HashMap::new();
    for (problem_index, problem) in problems.iter().enumerate() {
        for (node_index, name) in problem.nodes.iter().enumerate() {
            first_mentions.entry(name.as_str()).or_insert((problem_index, node_index));
        }
    }

    nodes.sort_by_cached_key(|node| {
        let first_mention = first_mentions.get(node.name.as_str()).copied().unwrap_or(NOT_MENTIONED);
        // A healthy node with a remark, such as a pause, comes before the other healthy ones.
        let has_remark = node.answers && !node.what.is_empty();
        (node.level, first_mention, !has_remark)
    });
}

/// The producers with the highest rates in the whole mesh, largest first.
fn top_producers(results: Seen<'_>) -> Vec<Producer> {
    let summaries = results.nodes.into_values().filter_map(|node| node.answer.ok());
    let mut producers: Vec<_> = summaries.flat_map(|summary| summary.producers).collect();

    producers.sort_by(|a, b| {
        b.metrics_per_second.total_cmp(&a.metrics_per_second).then_with(|| a.node.cmp(&b.node))
    });
    producers.truncate(PRODUCERS_MAX);
    producers
}

impl MeshProblem {
    fn new(
        scope: Reach,
        severity: Severity,
        nodes: Vec<String>,
        subject: String,
        text: String,
        remedy: String,
    ) -> Self {
        let problem = Problem::new(severity, Subject::Other(subject), text, remedy);
        Self { problem, nodes, reach: scope }
    }

    /// Lower is worse. An ongoing loss sorts before a node that is down, but after the queue that may be causing it.
    fn rank(&self) -> impl Ord + use<> {
        let problem = &self.problem;
        // Only the scopes that are larger than a node take precedence over the phase of the impact.
        let coarse_scope = self.reach.min(Reach::Node);
        (problem.severity, coarse_scope, problem.tense, self.reach, problem.rank())
    }
}

impl NodeShown {
    /// Creates a node in the unknown state.
    fn unknown(name: &str, kind: NodeKind) -> Self {
        Self {
            name: name.to_owned(),
            kind,
            region: None,
            level: Level::Unknown,
            state: NodeState::Rated(Level::Unknown),
            answers: false,
            what: String::new(),
            sends_to: Vec::new(),
            fetches_from: Vec::new(),
            writes_to: Vec::new(),
            complete: Vec::new(),
            figures: Figures::default(),
            queues: Vec::new(),
        }
    }

    /// Whether this is an agent or consumer whose state is entirely unknown.
    pub(crate) fn is_unseen(&self) -> bool {
        self.kind != NodeKind::Broker && self.state == NodeState::Rated(Level::Unknown)
    }

    /// Whether the node is dead, or has been silent or unresponsive for minutes.
    fn is_gone(&self) -> bool {
        !self.answers && self.level == Level::Critical && !matches!(self.state, NodeState::Rated(_))
    }

    /// Sets the health level, which also becomes the state.
    fn set_level(&mut self, level: Level, description: String) {
        self.is(level, NodeState::Rated(level), description);
    }

    fn is(&mut self, level: Level, state: NodeState, description: String) {
        self.level = level;
        self.state = state;
        self.what = description;
    }
}

impl From<Severity> for Level {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Critical => Self::Critical,
            Severity::Warning => Self::Warning,
            Severity::Info => Self::Ok,
        }
    }
}

/// Merges problems with the same subject and remedy, as when a hundred agents lose their broker. Prefixes each subject
/// with its node's name, and preserves the order.
fn joined(problems: Vec<MeshProblem>) -> Vec<MeshProblem> {
    let mut merged_problems: Vec<MeshProblem> = Vec::new();
    let mut first_index_by_key = HashMap::new();

    for next in problems {
        let Problem { severity, subject, remedy, .. } = &next.problem;
        let key = (*severity as u8, subject.clone(), remedy.clone());
        let first_index = *first_index_by_key.entry(key).or_insert(merged_problems.len());

        match merged_problems.get_mut(first_index) {
            // Two losses on the same node remain separate problems.
            Some(first) if next.reach == Reach::Part && first.nodes[0] != next.nodes[0] => {
                if !first.nodes.contains(&next.nodes[0]) {
                    first.nodes.extend(next.nodes);
                }
            }
            _ => merged_problems.push(next),
        }
    }

    for MeshProblem { problem, nodes, reach: scope } in &mut merged_problems {
        if *scope != Reach::Part {
            continue;
        }

        problem.subject = Subject::Other(format!("{}, {}", nodes[0], problem.subject));
        if nodes.len() > 1 {
            problem.text += &format!("; also on {}", named(&nodes[1..]));
        }
    }
    merged_problems
}

/// Reports the nodes that the survey ran out of time for, because they cannot be assumed healthy.
fn skipped(results: &Seen<'_>) -> Option<MeshProblem> {
    let count = results.failures().filter(|(_, error)| error.cause == Cause::Skipped).count();
    if count == 0 {
        return None;
    }

    let subject = "this page".to_owned();
    let text = format!("timed out before querying {count} of {} nodes", results.nodes.len());
    let remedy = "Many nodes are slow or silent, so they are queried in rotation. \
                  Run `packetboat status -t FILE` to query all at once";
    Some(MeshProblem::new(Reach::Node, Severity::Warning, Vec::new(), subject, text, remedy.to_owned()))
}

/// `a`, `a and b`, or `a, b, c and 2 more`.
pub(crate) fn named(names: &[impl AsRef<str>]) -> String {
    let mut items: Vec<_> = names.iter().take(NAMED_MAX).map(|name| name.as_ref().to_owned()).collect();
    if names.len() > NAMED_MAX {
        items.push(format!("{} more", names.len() - NAMED_MAX));
    }

    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}

fn rounded(seconds: u64) -> Rounded {
    Rounded(Duration::from_secs(seconds))
}
