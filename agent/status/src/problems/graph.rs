//! The routes along which metrics flow. A node knows only its own edges, whereas a survey knows the whole mesh.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use forwarder::LinkState;

use super::{Component, ComponentKind};
use crate::{LinkStatusView, MAX_IN_FLIGHT_AGE, NodeStatus};

/// A connection between a node and one remote component. A consumer's link has two edges, one for each side.
#[derive(Debug, Clone, Default)]
pub(crate) struct Edge {
    /// The node that opens the connection.
    pub(crate) node: Component,
    pub(crate) remote: Component,
    /// Whether metrics flow from `remote` to `node`.
    pub(crate) fetches: bool,
    /// The queue that the node fetches, if known.
    pub(crate) queue: Option<String>,
    /// The link's name. `None` if the edge is known only from the topology.
    pub(crate) link: Option<String>,
    /// How long `remote` has been responding over this edge. `None` if it is not known to respond.
    pub(crate) working_for: Option<Duration>,
}

impl Edge {
    /// The edges of one `link` of the node that reported `status`.
    pub(crate) fn from_link(link: &LinkStatusView, status: &NodeStatus) -> Vec<Self> {
        let sends_from_spool = status.spool.links.iter().any(|report| report.name == link.name);
        let is_receipt_overdue = link
            .oldest_in_flight_ms
            .is_some_and(|sent_at| status.now_ms.since(sent_at) >= MAX_IN_FLIGHT_AGE);

        let mut edges = Vec::new();
        for next_hop in &link.next_hops {
            let remotes = next_hop.components();
            // The status does not say which member of a failover list is in use.
            let is_working = link.state == LinkState::Up && !is_receipt_overdue && remotes.len() == 1;

            for remote in remotes {
                edges.push(Self {
                    node: Component::node(&status.name),
                    fetches: !sends_from_spool && remote.kind != ComponentKind::Database,
                    remote,
                    queue: None,
                    link: Some(link.name.clone()),
                    working_for: is_working.then(|| status.now_ms.since(link.since_ms)),
                });
            }
        }
        edges
    }

    /// The component that the metrics leave.
    fn source(&self) -> &Component {
        if self.fetches { &self.remote } else { &self.node }
    }

    /// The component at which the metrics arrive.
    pub(super) fn destination(&self) -> &Component {
        if self.fetches { &self.node } else { &self.remote }
    }
}

/// An index of edges.
#[derive(Debug, Default)]
pub(crate) struct DeliveryGraph<'e> {
    pub(super) edges: &'e [Edge],
    by_node: HashMap<&'e Component, Vec<&'e Edge>>,
    by_source: HashMap<&'e Component, Vec<&'e Edge>>,
    /// The nodes that have returned their status.
    pub(super) responding_nodes: HashSet<Component>,
    /// For each of them that an earlier survey could not reach, the time since that survey.
    pub(crate) time_since_return: HashMap<Component, Duration>,
}

impl<'e> DeliveryGraph<'e> {
    pub(crate) fn new(edges: &'e [Edge], responding_nodes: HashSet<Component>) -> Self {
        let mut graph = Self { edges, responding_nodes, ..Self::default() };
        for edge in edges {
            graph.by_node.entry(&edge.node).or_default().push(edge);
            graph.by_source.entry(edge.source()).or_default().push(edge);
        }
        graph
    }

    /// The edges whose connections `node` opens.
    pub(crate) fn opened_by(&self, node: &Component) -> Vec<&'e Edge> {
        self.by_node.get(node).cloned().unwrap_or_default()
    }

    /// The edges over which metrics leave `source`.
    pub(super) fn leaving(&self, source: &Component) -> Vec<&'e Edge> {
        self.by_source.get(source).cloned().unwrap_or_default()
    }

    /// The components that metrics leave.
    pub(super) fn sources(&self) -> impl Iterator<Item = &'e Component> {
        self.by_source.keys().copied()
    }

    /// Whether an edge connects the two components, in either direction.
    pub(crate) fn are_adjacent(&self, first: &Component, second: &Component) -> bool {
        self.opened_by(first).iter().any(|edge| edge.remote == *second)
            || self.opened_by(second).iter().any(|edge| edge.remote == *first)
    }

    /// The remote end of `path`, or the broker beyond which it lies, if `node` is connected to it.
    pub(crate) fn remote_end(&self, node: &Component, path: &Component) -> Option<&'e Component> {
        if path.kind != ComponentKind::Path || (path.to.is_some() && path.name != node.name) {
            return None;
        }

        let name = path.to.as_ref().unwrap_or(&path.name);
        self.opened_by(node)
            .into_iter()
            .map(|edge| &edge.remote)
            .find(|remote| remote.name == *name)
    }

    /// Extends `edges` with all edges downstream of them, nearest first.
    pub(super) fn with_downstream_edges(&self, mut edges: Vec<&'e Edge>) -> Vec<&'e Edge> {
        let mut visited = HashSet::new();
        let mut next = 0;
        while let Some(&edge) = edges.get(next) {
            if visited.insert(edge.destination()) {
                edges.extend(self.leaving(edge.destination()));
            }
            next += 1;
        }
        edges
    }

    /// Whether `edge` is part of a route to `target`.
    pub(super) fn leads_to(&self, edge: &'e Edge, target: &Component) -> bool {
        self.with_downstream_edges(vec![edge])
            .iter()
            .any(|edge| edge.destination() == target)
    }
}
