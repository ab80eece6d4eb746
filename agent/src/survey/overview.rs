//! Evaluates the responses of a survey and sorts the result, worst first. It is a pure function of a [`Seen`].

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
    pub(crate) fn of(mesh: &str, seen: Seen<'_>, now: Wall) -> Self {
        let (mut nodes, mut problems) = members::judge(&seen, now);
        complete::judge(&seen, &mut nodes, now);
        topologies::judge(&mut nodes, &mut problems);
        problems.sort_by_key(MeshProblem::rank);
        databases::judge(&mut nodes, &mut problems);
        brokers::judge(&seen, &mut nodes, &mut problems);
        sites::judge(&seen, &mut nodes, &mut problems, now);
        problems.extend(skipped(&seen));
        problems.sort_by_key(MeshProblem::rank);
        let problems = joined(members::joined(problems, &nodes));

        let mut places = HashMap::new();
        for (place, problem) in problems.iter().enumerate() {
            for (order, name) in problem.nodes.iter().enumerate() {
                places.entry(&**name).or_insert((place, order));
            }
        }
        // A healthy node with a remark, such as a pause, comes before the other healthy ones.
        nodes.sort_by_cached_key(|node| {
            let place = places.get(&*node.name).copied().unwrap_or((usize::MAX, 0));
            (node.level, place, !node.answers || node.what.is_empty())
        });

        let answers = seen.nodes.into_values().filter_map(|node| node.answer.ok());
        let mut producers: Vec<_> = answers.flat_map(|digest| digest.producers).collect();
        producers.sort_by(|one, other| {
            other
                .metrics_per_second
                .total_cmp(&one.metrics_per_second)
                .then_with(|| one.node.cmp(&other.node))
        });
        producers.truncate(PRODUCERS_MAX);
        Self {
            mesh: mesh.to_owned(),
            seen_from: None,
            version: env!("CARGO_PKG_VERSION"),
            revision: REVISION,
            now_ms: now,
            problem_count: problems.len(),
            problems,
            nodes,
            producers,
        }
    }
}

impl MeshProblem {
    fn new(reach: Reach, severity: Severity, node: &str, [subject, text, remedy]: [String; 3]) -> Self {
        let problem = Problem::new(severity, Subject::Other(subject), text, remedy);
        Self { problem, nodes: vec![node.to_owned()], reach }
    }

    /// Lower is worse. An ongoing loss sorts before a node that is down, but after the queue that may be causing it.
    fn rank(&self) -> impl Ord + use<> {
        let Self { problem, reach, .. } = self;
        (problem.severity, Reach::Node.min(*reach), problem.tense, *reach, problem.rank())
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

    fn is(&mut self, level: Level, state: NodeState, what: String) {
        self.level = level;
        self.state = state;
        self.what = what;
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
    let (mut joined, mut places) = (Vec::<MeshProblem>::new(), HashMap::new());
    for next in problems {
        let Problem { severity, subject, remedy, .. } = &next.problem;
        let place = places.entry((*severity as u8, subject.clone(), remedy.clone())).or_insert(joined.len());
        match joined.get_mut(*place) {
            // Two losses on the same node remain separate problems.
            Some(first) if next.reach == Reach::Part && first.nodes[0] != next.nodes[0] => {
                if !first.nodes.contains(&next.nodes[0]) {
                    first.nodes.extend(next.nodes);
                }
            }
            _ => joined.push(next),
        }
    }
    for MeshProblem { problem, nodes, .. } in joined.iter_mut().filter(|it| it.reach == Reach::Part) {
        problem.subject = Subject::Other(format!("{}, {}", nodes[0], problem.subject));
        if nodes.len() > 1 {
            problem.text += &format!("; also on {}", named(&nodes[1..]));
        }
    }
    joined
}

/// Reports the nodes that the survey ran out of time for, because they cannot be assumed healthy.
fn skipped(seen: &Seen<'_>) -> Option<MeshProblem> {
    let count = seen.failures().filter(|(_, why)| why.cause == Cause::Skipped).count();
    let texts = [
        "this page".to_owned(),
        format!("timed out before querying {count} of {} nodes", seen.nodes.len()),
        "Many nodes are slow or silent, so they are queried in rotation. Run `packetboat status -t FILE` to query \
         all at once"
            .to_owned(),
    ];
    (count > 0).then(|| MeshProblem {
        nodes: Vec::new(),
        ..MeshProblem::new(Reach::Node, Severity::Warning, "", texts)
    })
}

/// `a`, `a and b`, or `a, b, c and 2 more`.
pub(crate) fn named(names: &[impl AsRef<str>]) -> String {
    let mut shown: Vec<_> = names.iter().take(NAMED_MAX).map(|name| name.as_ref().to_owned()).collect();
    shown.extend((names.len() > NAMED_MAX).then(|| format!("{} more", names.len() - NAMED_MAX)));
    let last = shown.pop().unwrap_or_default();
    if shown.is_empty() { last } else { format!("{} and {last}", shown.join(", ")) }
}

fn rounded(seconds: u64) -> Rounded {
    Rounded(Duration::from_secs(seconds))
}
