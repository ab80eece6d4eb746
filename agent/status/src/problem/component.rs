//! The parts of a mesh that can be at fault.

use std::fmt;

use serde::{Deserialize, Serialize};
use topology::text::truncate;

/// A part of a mesh. All nodes use the same name for it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Component {
    pub(crate) kind: ComponentKind,
    /// The component's name. For a path, this is the node that opens the connection.
    pub name: String,
    /// The remote end of a path. `None` for the rest of the route beyond a broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) to: Option<String>,
}

/// The kind of a [`Component`].
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub(crate) enum ComponentKind {
    /// An agent or a consumer, including its host and configuration.
    Node,
    Broker,
    Database,
    /// The network between a node and another component, or either end if the evidence does not say which.
    Path,
    /// One or more producers or subscribers.
    Client,
    /// No component in particular.
    Mesh,
    /// Another release reported no component, or a kind that this release does not support.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Component {
    fn new(kind: ComponentKind, name: &str) -> Self {
        Self { kind, name: name.to_owned(), to: None }
    }

    /// The agent or consumer `name`.
    pub fn node(name: &str) -> Self {
        Self::new(ComponentKind::Node, name)
    }

    /// The broker `name`.
    pub fn broker(name: &str) -> Self {
        Self::new(ComponentKind::Broker, name)
    }

    /// The database `name`.
    pub fn database(name: &str) -> Self {
        Self::new(ComponentKind::Database, name)
    }

    pub(crate) fn client(name: &str) -> Self {
        Self::new(ComponentKind::Client, name)
    }

    /// The path over which `node` connects to `remote`.
    pub fn path(node: &str, remote: &str) -> Self {
        Self {
            to: Some(remote.to_owned()),
            ..Self::new(ComponentKind::Path, node)
        }
    }

    /// Whatever lies between `broker` and the database.
    pub fn path_beyond(broker: &str) -> Self {
        Self::new(ComponentKind::Path, broker)
    }

    /// The mesh as a whole.
    pub fn mesh() -> Self {
        Self::new(ComponentKind::Mesh, "")
    }

    /// Completes "caused by". A delay that remains after a repair has no component at fault.
    pub fn describe_as_cause(&self) -> String {
        match self.kind {
            ComponentKind::Mesh => "a recent outage".to_owned(),
            _ => self.to_string(),
        }
    }

    /// Returns a copy with each name truncated to `max_chars` characters.
    pub(crate) fn with_truncated_names(&self, max_chars: usize) -> Self {
        Self {
            kind: self.kind,
            name: truncate(&self.name, max_chars),
            to: self.to.as_ref().map(|name| truncate(name, max_chars)),
        }
    }
}

impl fmt::Display for Component {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, &self.to) {
            (ComponentKind::Mesh, _) => f.write_str("mesh"),
            (ComponentKind::Path, Some(remote)) => write!(f, "path from {} to {remote}", self.name),
            (ComponentKind::Path, None) => write!(f, "path beyond {}", self.name),
            (kind, _) => write!(f, "{kind} {}", self.name),
        }
    }
}
