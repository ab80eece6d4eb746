//! Collects and rates the connections between the components.

use serde::Serialize;
use topology::model::{MeshRoster, RosterMember};

use super::ratings::{Rating, Ratings};
use super::{HealthLevel, MeshNodeView};
use crate::problems::{Component, DeliveryGraph, Edge};
use crate::survey::results::SurveyResults;

/// The connections from a node to one remote component.
#[derive(Debug, Serialize)]
pub struct MeshEdgeView {
    /// The node that opens the connections.
    pub node: String,
    pub remote: Component,
    /// Whether metrics flow from `remote` to `node`.
    pub(crate) fetches: bool,
    #[serde(flatten)]
    pub rating: Rating,
}

/// The edges that the nodes report, and the remaining edges of the topology.
pub(super) fn collect_edges(results: &SurveyResults<'_>) -> Vec<Edge> {
    let mut all_edges = Vec::new();
    for member in &results.roster.members {
        let mut edges = match &results.nodes[member.name.as_str()].response {
            Ok(summary) => summary.edges.clone(),
            Err(_) => Vec::new(),
        };

        for declared in declared_edges(member, results.roster) {
            let reported = edges.iter_mut().find(|edge| {
                edge.remote == declared.remote && edge.fetches == declared.fetches && edge.queue.is_none()
            });
            match reported {
                Some(edge) => edge.queue = declared.queue,
                None => edges.push(declared),
            }
        }
        all_edges.extend(edges);
    }
    all_edges
}

fn declared_edges(member: &RosterMember, roster: &MeshRoster) -> Vec<Edge> {
    let edge_to = |remote| Edge {
        node: Component::node(&member.name),
        remote,
        ..Edge::default()
    };
    let agent_or_broker = |name: &str| {
        if roster.brokers.iter().any(|broker| broker.name == name) {
            Component::broker(name)
        } else {
            Component::node(name)
        }
    };

    let mut edges = Vec::new();
    for (name, queue) in &member.subscriptions {
        edges.push(Edge {
            fetches: true,
            queue: Some(queue.clone()),
            ..edge_to(agent_or_broker(name))
        });
    }
    for name in &member.next_hops {
        edges.push(edge_to(agent_or_broker(name)));
    }
    for database in &member.databases {
        edges.push(edge_to(Component::database(&database.name)));
    }
    edges
}

/// Rates the edges that `nodes` open. Parallel links share one view, which has the worst of their ratings.
pub(super) fn edge_views(
    nodes: &[MeshNodeView],
    graph: &DeliveryGraph<'_>,
    ratings: &Ratings,
) -> Vec<MeshEdgeView> {
    let mut all_views = Vec::new();
    for node in nodes {
        let mut views = Vec::new();
        for edge in graph.opened_by(&node.component()) {
            let rating = ratings
                .rate_edge(edge)
                .unwrap_or_else(|| Rating::new(level_without_fault(edge, node), ""));
            views.push(MeshEdgeView {
                node: node.name.clone(),
                remote: edge.remote.clone(),
                fetches: edge.fetches,
                rating,
            });
        }

        views.sort_by_key(|view| (view.remote.clone(), view.fetches, view.rating.level));
        views.dedup_by_key(|view| (view.remote.clone(), view.fetches));
        all_views.extend(views);
    }
    all_views
}

fn level_without_fault(edge: &Edge, node: &MeshNodeView) -> HealthLevel {
    let is_ok = match node
        .stats
        .links
        .iter()
        .find(|link| Some(&link.name) == edge.link.as_ref())
    {
        Some(link) => !link.state.is_failing(),
        // A node that is heard has a working link, whatever else is wrong with it.
        None => node.level == HealthLevel::Ok || node.backlog.is_some_and(|backlog| !backlog.is_estimated()),
    };
    if is_ok { HealthLevel::Ok } else { HealthLevel::Unknown }
}
