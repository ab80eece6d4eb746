//! Judges the answers of a survey, and puts the worst first. Pure: everything follows from a [`Seen`].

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

/// A text names at most so many nodes.
const NAMED_MAX: usize = 3;

/// The content of `/mesh.json`.
#[derive(Debug, Serialize)]
pub(crate) struct Overview {
    pub(crate) mesh: String,
    /// The node that has asked the others. `None`: a command has.
    pub(crate) seen_from: Option<String>,
    /// The version of the program that has asked.
    version: &'static str,
    /// Its commit.
    revision: &'static str,
    pub(crate) now_ms: Wall,
    /// The number of problems, also of those that are not listed.
    problem_count: usize,
    /// The problems that need an action, worst first.
    pub(crate) problems: Vec<MeshProblem>,
    /// All agents, brokers and consumers, worst first.
    pub(crate) nodes: Vec<NodeShown>,
    /// The largest producers of all agents that answer, largest first.
    producers: Vec<Producer>,
}

/// A problem of one node or of several.
#[derive(Debug, Serialize)]
pub(crate) struct MeshProblem {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    /// The nodes that have it.
    pub(crate) nodes: Vec<String>,
    #[serde(skip)]
    reach: Reach,
}

/// How much of the mesh a problem stops, most first. Of the same severity, a cause goes before its effects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// No metric reaches a database.
    Database,
    /// A whole queue stands still.
    Queue,
    /// A node is gone.
    Node,
    /// Several nodes disagree.
    Mesh,
    /// A node tells of one of its parts.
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
    /// Whether it has told its state itself.
    pub(crate) answers: bool,
    /// Its worst problem, or how its state is known. Empty if there is nothing to say.
    pub(crate) what: String,
    /// The nodes that it sends to and that it fetches from, by the topology.
    sends_to: Vec<String>,
    fetches_from: Vec<String>,
    /// The databases that it writes to, by the topology.
    writes_to: Vec<ListedDatabase>,
    /// Up to when each database has the metrics that it has accepted, the earliest first.
    pub(crate) complete: Vec<CompleteIn>,
    #[serde(flatten)]
    pub(crate) figures: Figures,
    /// The queues of a broker.
    pub(crate) queues: Vec<QueueState>,
}

/// How a node is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Critical,
    Warning,
    /// It cannot be seen from here. That is no alarm.
    Unknown,
    Ok,
}

/// The state of a node in a word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum NodeState {
    /// Its level tells all.
    #[strum(transparent)]
    Rated(Level),
    /// A link has been down for a few seconds.
    Connecting,
    Draining,
    Paused,
    /// It cannot be asked, and other nodes reach it.
    Heard,
    /// Its host refuses the connection.
    Dead,
    /// A neighbour has heard nothing from it.
    Silent,
    /// It takes the connection, and does not answer.
    Hangs,
    /// Its address answers with something else.
    #[strum(serialize = "no status")]
    NoStatus,
    /// It has answered an earlier survey.
    Lost,
}

impl Overview {
    /// Judges a survey that ended at `now`.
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

    /// Lower is worse. A loss that goes on comes before a node that is gone, but after the queue that may cause it.
    fn rank(&self) -> impl Ord + use<> {
        let Self { problem, reach, .. } = self;
        (problem.severity, Reach::Node.min(*reach), problem.tense, *reach, problem.rank())
    }
}

impl NodeShown {
    /// A node of which nothing is known yet.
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

    /// Whether nothing shows how this agent or consumer is.
    pub(crate) fn is_unseen(&self) -> bool {
        self.kind != NodeKind::Broker && self.state == NodeState::Rated(Level::Unknown)
    }

    /// Whether it is dead, or has been silent or without an answer for minutes.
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

/// Makes one problem of those that have the same subject and remedy, as when a hundred agents lose their broker. Each subject gets
/// the name of its node. The order stays.
fn joined(problems: Vec<MeshProblem>) -> Vec<MeshProblem> {
    let (mut joined, mut places) = (Vec::<MeshProblem>::new(), HashMap::new());
    for next in problems {
        let Problem { severity, subject, remedy, .. } = &next.problem;
        let place = places.entry((*severity as u8, subject.clone(), remedy.clone())).or_insert(joined.len());
        match joined.get_mut(*place) {
            // Two losses of one node are two problems.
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
            problem.text += &format!("; likewise at {}", named(&nodes[1..]));
        }
    }
    joined
}

/// The nodes for which the survey had no time. Nobody can say that they are well.
fn skipped(seen: &Seen<'_>) -> Option<MeshProblem> {
    let count = seen.failures().filter(|(_, why)| why.cause == Cause::Skipped).count();
    let texts = [
        "this page".to_owned(),
        format!("had no time to ask {count} of {} nodes", seen.nodes.len()),
        "Many nodes are slow or silent. They take turns; `packetboat status -t FILE` asks all at once"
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
