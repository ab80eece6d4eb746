//! A diagnosed problem, as shown in the status and sent to other nodes.

mod component;
mod kind;

use std::fmt;
use std::time::Duration;

use forwarder::WallTime;
use serde::{Deserialize, Serialize};

use crate::as_word;

pub use component::Component;
pub(crate) use component::ComponentKind;
pub use kind::ProblemKind;

/// A shorter failure may be a simple reconnect. It needs no action, and is no outage.
pub(crate) const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// An outage of this length is critical. A backlog has as long to start shrinking.
pub(crate) const CRITICAL_OUTAGE_THRESHOLD: Duration = Duration::from_secs(120);

/// A condition that an operator should know about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusProblem {
    /// What is wrong.
    #[serde(default)]
    pub kind: ProblemKind,
    /// The component at fault.
    #[serde(default)]
    pub component: Component,
    /// The component whose fault explains this problem. `None` if this problem is a cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caused_by: Option<Component>,
    /// How urgent the problem is.
    pub severity: Severity,
    /// The fault and its deadline in an operator's words, such as `us cannot reach eu. Spool full in about 3h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headline: Option<String>,
    /// Where the problem was observed, such as `link eu`.
    #[serde(with = "as_word")]
    pub subject: ProblemSubject,
    /// A short summary, such as `down for 2h; 3,100,000 metrics waiting`.
    pub text: String,
    /// The number in `text`, if a survey adds it up across nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) count: Option<u64>,
    /// When the problem began, if known.
    pub since_ms: Option<WallTime>,
    /// The cause, and the suggested action or command.
    pub remedy: String,
    /// When the problem has its impact.
    #[serde(default)]
    #[serde(rename = "tense")]
    pub(crate) phase: ProblemImpactTiming,
}

/// The severity of an outage that has lasted for `duration`.
pub(crate) fn outage_severity(duration: Duration) -> Severity {
    if duration >= CRITICAL_OUTAGE_THRESHOLD {
        Severity::Critical
    } else {
        Severity::Warning
    }
}

/// Where a problem was observed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ProblemSubject {
    /// The link with this name.
    Link(String),
    /// The queue with this name.
    Queue(String),
    /// Another node.
    Node(String),
    /// The watermarks of one or more sites.
    Site(String),
    /// The client with this address or login.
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

impl fmt::Display for ProblemSubject {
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

impl From<&str> for ProblemSubject {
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
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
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
pub(crate) enum ProblemImpactTiming {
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
