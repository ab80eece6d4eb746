//! The drafts of all nodes, and the connections between them.

use std::collections::HashSet;

use super::agents::AgentDraft;
use super::brokers;
use super::consumers::ConsumerDraft;
use super::links::LinkDraft;
use super::node_index::{NodeIndex, NodeTable};
use super::section::ConfigSection;
use super::value::CheckResult;
use crate::model::{Broker, Queue};

/// All nodes, each parsed independently of the others.
pub(crate) struct MeshDraft<'c> {
    /// All queues of the mesh, with the default queue first. Empty if the queue settings are invalid.
    pub(crate) queues: &'c [Queue],
    pub(crate) index: NodeIndex<'c>,
    pub(crate) brokers: NodeTable<'c, Broker>,
    pub(crate) agents: NodeTable<'c, AgentDraft<'c>>,
    pub(crate) consumers: NodeTable<'c, ConsumerDraft<'c>>,
    /// The (client, server) node pairs of all declared links, of any kind.
    pub(crate) connections: HashSet<(&'c str, &'c str)>,
    /// The nodes from which another node fetches metrics.
    source_nodes: HashSet<&'c str>,
}

impl<'c> MeshDraft<'c> {
    pub(crate) fn read(top: &ConfigSection<'c>, queues: &'c [Queue]) -> MeshDraft<'c> {
        let mut index = NodeIndex::default();
        let brokers = index.read_nodes(top, "brokers", "a broker", brokers::read_broker);
        let agents =
            index.read_nodes(top, "agents", "an agent", |name, value| AgentDraft::read(name, value, queues));
        let consumers = index.read_nodes(top, "consumers", "a consumer", ConsumerDraft::read);

        let mut connections = HashSet::new();
        let mut source_nodes = HashSet::new();
        for agent in &agents.all {
            for next_hop in agent.links.iter().flat_map(LinkDraft::next_hops) {
                connections.insert((agent.node.name, next_hop.name));
            }
            for collect in &agent.collects {
                connections.insert((agent.node.name, collect.from.name));
                source_nodes.insert(collect.from.name);
            }
        }

        for consumer in &consumers.all {
            if let Ok(source) = &consumer.from {
                connections.insert((consumer.node.name, source.name));
                source_nodes.insert(source.name);
            }
        }

        MeshDraft {
            queues,
            index,
            brokers,
            agents,
            consumers,
            connections,
            source_nodes,
        }
    }

    /// Whether clients may subscribe to the queues of `agent`: it sets `serve`, has no links, or a node subscribes to
    /// it.
    pub(crate) fn serves_subscribers(&self, agent: &AgentDraft<'_>) -> CheckResult<bool> {
        let sets_serve = agent.serve?.unwrap_or(false);
        let has_subscriber = self.source_nodes.contains(agent.node.name);
        Ok(sets_serve || agent.links.is_empty() || has_subscriber)
    }
}
