//! Diagnoses a node's problems and suggests remedies. `packetboat status`, the web page at `/` and the systemd status
//! line all show this list. It is a pure function of a [`Status`].
//!
//! A remedy is a sentence, often with a copyable command in backticks.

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

/// Clients, users or nodes with the same error are grouped into one problem, which names at most this many.
const NAMED_MAX: usize = 3;

/// A condition that an operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    /// The affected component, such as `link eu`.
    #[serde(with = "as_word")]
    pub(crate) subject: Subject,
    /// A short summary, such as `down for 2h; 3,100,000 metrics waiting`.
    pub(crate) text: String,
    /// When the problem began, if known.
    pub(crate) since_ms: Option<Wall>,
    /// The cause, and the suggested action or command.
    pub(crate) remedy: String,
    #[serde(default)]
    pub(crate) tense: Tense,
    /// Whether another node's expired certificate could explain this problem. Releases before 0.3.0 do not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_tls_failure: bool,
}

/// The component that a problem affects. Variants carry the component's name.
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
    /// The topologies of this node's peers.
    Mesh,
    /// The display text of any component that no logic depends on.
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

/// The severity of a problem, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Severity {
    /// Metrics are being lost or are not arriving.
    Critical,
    /// Metrics may soon be lost or late.
    Warning,
    /// No action is needed.
    Info,
}

/// The timing of a problem's impact, most urgent first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Tense {
    /// Metrics are being lost or rejected.
    Losing,
    /// Something is failing now.
    #[default]
    Present,
    /// Something will fail unless somebody acts.
    Future,
    /// The impact is in the past.
    Past,
}

impl Problem {
    /// Creates an ongoing problem with an unknown start time.
    pub(crate) fn new(severity: Severity, subject: Subject, text: String, remedy: String) -> Self {
        Self { severity, subject, text, since_ms: None, remedy, tense: Tense::Present, is_tls_failure: false }
    }

    /// Sets the start time.
    pub(crate) fn since(self, began: impl Into<Option<Wall>>) -> Self {
        Self { since_ms: began.into(), ..self }
    }

    /// Returns a copy with each text truncated to `chars_max` characters.
    pub(crate) fn cut(&self, chars_max: usize) -> Self {
        let subject = cut(&self.subject.to_string(), chars_max).as_str().into();
        Self { subject, text: cut(&self.text, chars_max), remedy: cut(&self.remedy, chars_max), ..*self }
    }

    /// The sort key: worst first, then newest first.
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

/// Removes backticks from untrusted text, so that only our own commands are shown as copyable.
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

/// Formats a metric count with its unit.
fn metrics(lines: i64) -> String {
    match lines {
        1 => "1 metric".to_owned(),
        lines => format!("{} metrics", grouped(lines.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests;
