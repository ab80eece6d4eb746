//! Finds out what is wrong with a node, and what helps. `packetboat status`, the page at `/` and systemd's status
//! line all show this list. Pure: everything follows from a [`Status`].
//!
//! A remedy is a sentence, often with a command between backticks that can be copied.

mod admin;
mod certificates;
mod clients;
mod databases;
mod far_end;
mod links;
mod node;
mod producers;
pub(crate) mod sites;
mod spool;
mod topologies;
mod untrusted;

use std::cmp::Reverse;
use std::fmt;

use forwarder::{Rounded, Wall};
use serde::{Deserialize, Serialize};

use crate::humanize::grouped;
use crate::status::{Status, as_word, cut};

pub(crate) use node::wrong_clock;

/// Several clients, users or nodes with the same fault are one problem. At most this many of them are named.
const NAMED_MAX: usize = 3;

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    /// The part that has the problem, such as `link eu`.
    #[serde(with = "as_word")]
    pub(crate) subject: Subject,
    /// The problem in a few words, such as `down for 2h; 3,100,000 metrics wait`.
    pub(crate) text: String,
    /// When it began, if that is known.
    pub(crate) since_ms: Option<Wall>,
    /// The cause, and a sentence or a command that helps.
    pub(crate) remedy: String,
    #[serde(default)]
    pub(crate) tense: Tense,
}

/// The part of a node that has a problem. The variants have its name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Subject {
    Link(String),
    Queue(String),
    /// Another node.
    Node(String),
    /// The watermarks of one or more sites.
    Site(String),
    Client(String),
    /// The clock of this host.
    Clock,
    /// The topology file of this node.
    Topology,
    /// The topologies of its neighbours.
    Mesh,
    /// A part that no decision depends on, as it is shown.
    Other(String),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(name) => write!(f, "link {name}"),
            Self::Queue(name) => write!(f, "queue {name}"),
            Self::Node(name) => write!(f, "node {name}"),
            Self::Site(names) => write!(f, "site {names}"),
            Self::Client(name) => write!(f, "client {name}"),
            Self::Clock => f.write_str("clock"),
            Self::Topology => f.write_str("topology"),
            Self::Mesh => f.write_str("mesh"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl From<&str> for Subject {
    fn from(text: &str) -> Self {
        match text.split_once(' ') {
            Some(("link", name)) => Self::Link(name.to_owned()),
            Some(("queue", name)) => Self::Queue(name.to_owned()),
            Some(("node", name)) => Self::Node(name.to_owned()),
            Some(("site", names)) => Self::Site(names.to_owned()),
            Some(("client", name)) => Self::Client(name.to_owned()),
            None if text == "clock" => Self::Clock,
            None if text == "topology" => Self::Topology,
            None if text == "mesh" => Self::Mesh,
            _ => Self::Other(text.to_owned()),
        }
    }
}

/// How bad a problem is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Severity {
    /// Metrics are lost, or do not arrive.
    Critical,
    /// Metrics may soon be lost or late.
    Warning,
    /// No action is needed.
    Info,
}

/// When a problem does its harm, most urgent first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tense {
    /// Metrics are being lost or refused.
    Losing,
    /// Something does not work now.
    #[default]
    Present,
    /// Something will fail unless somebody acts.
    Future,
    /// The harm is done.
    Past,
}

impl Problem {
    /// A problem that does its harm now, and whose beginning is not known.
    pub(crate) fn new(severity: Severity, subject: Subject, text: String, remedy: String) -> Self {
        Self { severity, subject, text, since_ms: None, remedy, tense: Tense::Present }
    }

    /// The same problem, which began at this time.
    pub(crate) fn since(self, began: impl Into<Option<Wall>>) -> Self {
        Self { since_ms: began.into(), ..self }
    }

    /// The same with at most so many characters in each text.
    pub(crate) fn cut(&self, chars_max: usize) -> Self {
        let subject = cut(&self.subject.to_string(), chars_max).as_str().into();
        Self { subject, text: cut(&self.text, chars_max), remedy: cut(&self.remedy, chars_max), ..*self }
    }

    /// The place of this problem in a list: the worst first, and among equals the newest.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (self.severity, self.tense, Reverse(self.since_ms))
    }
}

/// Returns all problems of a node, worst first.
pub(crate) fn find(status: &Status) -> Vec<Problem> {
    let mut problems = spool::losses(status);
    problems.extend(spool::full(status));
    problems.extend(links::links(status));
    problems.extend(node::silent_neighbours(status));
    problems.extend(topologies::all(status));
    problems.extend(node::wrong_clocks(status));
    problems.extend(clients::locked_out_users(status));
    problems.extend(admin::all(status));
    problems.extend(spool::filling(status));
    problems.extend(links::backlogs(status));
    problems.extend(databases::databases(status));
    problems.extend(clients::troubled_clients(status));
    problems.extend(clients::quiet_inputs(status));
    problems.extend(producers::all(status));
    problems.extend(sites::unverified(status));
    let late_sites = sites::late(status, &problems);
    problems.extend(late_sites);
    certificates::add(status, &mut problems);
    // Problems of the same rank keep the order above.
    problems.sort_by_key(Problem::rank);
    problems
}

/// A text that a stranger may have written. Only our own commands are between backticks.
pub(crate) fn foreign(text: &str) -> String {
    text.replace('`', "'")
}

/// The time since `since`.
fn age(status: &Status, since: Wall) -> Rounded {
    Rounded(status.now_ms.since(since))
}

/// Names the first few of `names`, and counts the others.
fn some_of<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let named = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// A number of metrics, in words.
fn metrics(lines: i64) -> String {
    match lines {
        1 => "1 metric".to_owned(),
        lines => format!("{} metrics", grouped(lines.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests;
