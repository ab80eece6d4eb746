//! The subset of a mesh that one node needs at run time. It contains only a summary of the other nodes.

use std::collections::{BTreeMap, BTreeSet};

use super::machine::find_reachable_status_address;
use super::{
    Agent, BrokerLogins, DatabaseUpstream, InboundFeed, InboundPeer, LinkPacing, Mesh, MeshGraph, MeshRoster,
    NodeSettingsRef, QueueSettings, SendingPeer,
};

/// A node's view of its mesh, excluding its own entry. For a consumer, only the first eight fields are populated.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeMeshContext {
    /// The name of the mesh.
    pub name: String,
    /// All queues of the mesh, with the default queue first.
    pub queues: Vec<QueueSettings>,
    /// Whether each agent sends self-metrics.
    pub self_metrics: bool,
    /// All nodes, for the `/mesh` page.
    pub roster: MeshRoster,
    /// The backlogs on other agents that deliver to this node.
    pub feeds: Vec<InboundFeed>,
    /// See [`MeshGraph::verified_logins`]. Empty unless this node reads a queue.
    pub verified_logins: BTreeMap<String, BrokerLogins>,
    /// The brokers without an `acks` setting.
    pub negotiating_brokers: BTreeSet<String>,
    /// Whether other nodes take messages from a queue that this node reads.
    pub has_competitors: bool,
    /// The local backlogs that feed other nodes.
    pub watermarked_backlogs: BTreeSet<String>,
    /// The local backlogs that use end-to-end acknowledgements, each with the nodes that send them.
    pub end_to_end_backlogs: BTreeMap<String, Vec<String>>,
    /// Those of them whose readers cannot all query each other.
    pub backlogs_with_isolated_readers: BTreeSet<String>,
    /// The names of all agents and brokers.
    pub nodes: Vec<String>,
    /// See [`MeshGraph::peers_connecting_to`].
    pub inbound_peers: Vec<InboundPeer>,
    /// See [`MeshGraph::sending_peers`].
    pub sending_peers: Vec<SendingPeer>,
    /// See [`MeshGraph::origins_with_gapless_sequence`].
    pub complete_origins: Vec<String>,
    /// The [origins](MeshGraph::origins_passing_through) of each node that this agent collects from.
    pub collected_origins: BTreeMap<String, Vec<String>>,
    /// For each of `queues`, the nodes that fetch it here.
    pub subscribers_by_queue: Vec<Vec<(String, LinkPacing)>>,
    /// Whether a node that gets this agent's metrics has aggregates, or writes to a Graphite that must get no replay.
    pub feeds_aggregator: bool,
}

impl Mesh {
    /// The mesh as the agent or consumer `node_name` sees it.
    pub fn context_for_node(&self, node_name: &str) -> NodeMeshContext {
        let graph = MeshGraph::from_mesh(self);

        let mut view = NodeMeshContext { roster: self.roster(), ..self.common_context() };
        let negotiating_brokers = self.brokers.iter().filter(|broker| broker.acks.is_none());
        view.negotiating_brokers = negotiating_brokers.map(|broker| broker.name.clone()).collect();
        for node in self.nodes().filter(|node| node.name == node_name) {
            view.has_competitors = !graph.competitors_of(node.name).is_empty();
            view.feeds.extend(graph.inbound_feeds(node));
        }
        if graph.agent(node_name).is_none_or(|agent| !agent.collect.is_empty()) {
            view.verified_logins = graph.verified_logins();
        }

        if let Some(agent) = graph.agent(node_name) {
            view.watermarked_backlogs = graph.backlogs_reaching_nodes(agent);
            view.end_to_end_backlogs = graph.end_to_end_backlogs(agent);
            for (backlog, names) in &view.end_to_end_backlogs {
                let readers: Vec<_> = self
                    .nodes()
                    .filter(|node| names.iter().any(|name| name == node.name))
                    .collect();
                let is_isolated = |server: &NodeSettingsRef<'_>| {
                    let mut clients = readers.iter().filter(|client| client.name != server.name);
                    clients.any(|&client| find_reachable_status_address(client, *server).is_err())
                };
                if readers.iter().any(is_isolated) {
                    view.backlogs_with_isolated_readers.insert(backlog.clone());
                }
            }

            let agents = self.agents.iter().map(|agent| &agent.name);
            let brokers = self.brokers.iter().map(|broker| &broker.name);
            view.nodes = agents.chain(brokers).cloned().collect();
        }

        graph.fill_agent_context(node_name, view)
    }

    /// The settings common to all nodes.
    pub(crate) fn common_context(&self) -> NodeMeshContext {
        NodeMeshContext {
            name: self.name.clone(),
            queues: self.queues.clone(),
            self_metrics: self.self_metrics,
            ..NodeMeshContext::default()
        }
    }
}

impl MeshGraph<'_> {
    /// Fills the fields of `view` that differ from agent to agent.
    pub(crate) fn fill_agent_context(&self, node: &str, view: NodeMeshContext) -> NodeMeshContext {
        let Some(agent) = self.agent(node) else { return view };

        let mut collected_origins = BTreeMap::new();
        for link in &agent.collect {
            collected_origins
                .entry(link.from.clone())
                .or_insert_with(|| self.origins_passing_through(&link.from));
        }

        let mut subscribers_by_queue = Vec::new();
        for queue in &self.mesh().queues {
            let subscribers = self.subscribers(node, &queue.name);
            subscribers_by_queue.push(
                subscribers
                    .iter()
                    .map(|subscription| (subscription.reader.to_owned(), subscription.pacing))
                    .collect(),
            );
        }

        NodeMeshContext {
            inbound_peers: self.peers_connecting_to(node),
            sending_peers: self.sending_peers(node),
            complete_origins: self.origins_with_gapless_sequence(node),
            collected_origins,
            subscribers_by_queue,
            feeds_aggregator: self.feeds_aggregator(node),
            ..view
        }
    }

    fn feeds_aggregator(&self, node: &str) -> bool {
        let mut receivers = self.downstream_of([node]);
        receivers.remove(node);

        let has_no_replay = |database: &DatabaseUpstream| {
            database
                .graphite()
                .is_some_and(|graphite| graphite.replay_window.is_none())
        };
        let is_aggregating_agent = |agent: &Agent| {
            let mut databases = agent.forward.iter().filter_map(|link| link.upstream.database());
            !agent.aggregates.is_empty() || databases.any(has_no_replay)
        };

        let mut consumers = self.mesh().consumers.iter();
        consumers.any(|consumer| receivers.contains(&consumer.name) && has_no_replay(&consumer.database))
            || receivers
                .iter()
                .filter_map(|name| self.agent(name))
                .any(is_aggregating_agent)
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
        let view = |text: &str, node| NodeMeshContext {
            roster: MeshRoster::default(),
            ..Topology::parse(text).unwrap().context_for_node(node)
        };

        let eu = view(text, "eu");
        assert_eq!(eu.nodes, ["us", "eu", "lab", "mq"]);
        assert_eq!(eu.collected_origins["mq"], ["us"]);
        assert_eq!(eu.inbound_peers[0].name, "c");
        assert_eq!(eu.subscribers_by_queue[0][0].0, "c");

        assert_eq!(view(&text.replace("host: lab", "host: other, region: r"), "eu"), eu);
        assert_eq!(view(&text.replace("lab", "other"), "c"), view(text, "c"));
    }
}
