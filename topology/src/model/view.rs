//! The subset of a mesh that one node needs at run time. It contains only a summary of the other nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Feed, Feeds, Mesh, Neighbour, Pacing, Paths, Peer, Queue, Roster};

/// A node's view of its mesh, excluding its own entry. For a consumer, only the first five fields are populated.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MeshView {
    /// The name of the mesh.
    pub name: String,
    /// All queues of the mesh, with the default queue first.
    pub queues: Vec<Queue>,
    /// Whether each agent sends self-metrics.
    pub self_metrics: bool,
    /// All nodes, for the `/mesh` page.
    pub roster: Roster,
    /// The backlogs on other agents that deliver to this node.
    pub feeds: Vec<Feed>,
    /// The local backlogs that feed other nodes.
    pub watermarked: BTreeSet<String>,
    /// The local backlogs that use end-to-end acknowledgements, each with the nodes that send them.
    pub acknowledged: BTreeMap<String, Vec<String>>,
    /// The names of all agents and brokers.
    pub nodes: Vec<String>,
    /// See [`Paths::peers`].
    pub peers: Vec<Peer>,
    /// See [`Paths::neighbours`].
    pub neighbours: Vec<Neighbour>,
    /// See [`Paths::complete_origins`].
    pub complete_origins: Vec<String>,
    /// The [origins](Paths::origins) of each node that this agent collects from.
    pub collected: BTreeMap<String, Vec<String>>,
    /// For each of `queues`, the nodes that [fetch](Paths::fetchers) it here.
    pub fetchers: Vec<Vec<(String, Pacing)>>,
}

impl Mesh {
    /// The mesh as the agent or consumer `node_name` sees it.
    pub fn view(&self, node_name: &str) -> MeshView {
        let paths = Paths::of(self);
        let feeds = Feeds::of(self);

        let mut view = MeshView { roster: self.roster(), ..self.common_view() };
        for node in self.nodes().filter(|node| node.name == node_name) {
            view.feeds.extend(feeds.leading_to(node));
        }

        if let Some(agent) = paths.agent(node_name) {
            view.watermarked = feeds.out_of(agent);
            view.acknowledged = feeds.acknowledged(agent);

            let agents = self.agents.iter().map(|agent| &agent.name);
            let brokers = self.brokers.iter().map(|broker| &broker.name);
            view.nodes = agents.chain(brokers).cloned().collect();
        }

        paths.add_surroundings(node_name, view)
    }

    /// The settings common to all nodes.
    pub(crate) fn common_view(&self) -> MeshView {
        MeshView {
            name: self.name.clone(),
            queues: self.queues.clone(),
            self_metrics: self.self_metrics,
            ..MeshView::default()
        }
    }
}

impl Paths<'_> {
    /// Fills the fields of `view` that differ from agent to agent.
    pub(crate) fn add_surroundings(&self, node: &str, view: MeshView) -> MeshView {
        let Some(agent) = self.agent(node) else { return view };

        let mut collected_origins = BTreeMap::new();
        for link in &agent.collect {
            collected_origins.entry(link.from.clone()).or_insert_with(|| self.origins(&link.from));
        }

        let mut subscribers_by_queue = Vec::new();
        for queue in &self.mesh().queues {
            let subscribers = self.fetchers(node, &queue.name);
            subscribers_by_queue
                .push(subscribers.iter().map(|&(name, pacing)| (name.to_owned(), pacing)).collect());
        }

        MeshView {
            peers: self.peers(node),
            neighbours: self.neighbours(node),
            complete_origins: self.complete_origins(node),
            collected: collected_origins,
            fetchers: subscribers_by_queue,
            ..view
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    #[test]
    fn a_view_has_only_the_roster_of_distant_nodes() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  us: { host: us, forward: { to: mq } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, collect: mq }
  lab: { host: lab }
consumers: { c: { from: eu, graphite: [g] } }";
        let view = |text: &str, node| MeshView {
            roster: Roster::default(),
            ..Topology::parse(text).unwrap().view(node)
        };

        let eu = view(text, "eu");
        assert_eq!(eu.nodes, ["us", "eu", "lab", "mq"]);
        assert_eq!(eu.collected["mq"], ["us"]);
        assert_eq!(eu.peers[0].name, "c");
        assert_eq!(eu.fetchers[0][0].0, "c");

        assert_eq!(view(&text.replace("host: lab", "host: other, region: r"), "eu"), eu);
        assert_eq!(view(&text.replace("lab", "other"), "c"), view(text, "c"));
    }
}
