//! The drafts of all nodes, and the connections between them.

use std::collections::HashSet;

use super::agents::AgentConfigDraft;
use super::brokers;
use super::consumers::ConsumerConfigDraft;
use super::links::ForwardLinkDraft;
use super::node_index::{NodeNameRegistry, ParsedNodesByName};
use super::section::ConfigSection;
use super::value::ConfigCheckResult;
use crate::model::{Broker, QueueSettings};

/// All nodes, each parsed independently of the others.
pub(crate) struct MeshDraft<'c> {
    /// All queues of the mesh, with the default queue first. Empty if the queue settings are invalid.
    pub(crate) queues: &'c [QueueSettings],
    pub(crate) index: NodeNameRegistry<'c>,
    pub(crate) brokers: ParsedNodesByName<'c, Broker>,
    pub(crate) agents: ParsedNodesByName<'c, AgentConfigDraft<'c>>,
    pub(crate) consumers: ParsedNodesByName<'c, ConsumerConfigDraft<'c>>,
    /// The (client, server) node pairs of all declared links, of any kind.
    pub(crate) connections: HashSet<(&'c str, &'c str)>,
    /// The nodes from which another node fetches metrics.
    source_nodes: HashSet<&'c str>,
}

impl<'c> MeshDraft<'c> {
    pub(crate) fn read(top: &ConfigSection<'c>, queues: &'c [QueueSettings]) -> MeshDraft<'c> {
        let mut index = NodeNameRegistry::default();
        let brokers = index.read_and_register_nodes(top, "brokers", "a broker", brokers::read_broker);
        let agents = index.read_and_register_nodes(top, "agents", "an agent", |name, value| {
            AgentConfigDraft::read(name, value, queues)
        });
        let consumers =
            index.read_and_register_nodes(top, "consumers", "a consumer", ConsumerConfigDraft::read);

        let mut connections = HashSet::new();
        let mut source_nodes = HashSet::new();
        for agent in &agents.valid_nodes {
            for next_hop in agent.links.iter().flat_map(ForwardLinkDraft::next_hops) {
                connections.insert((agent.node.name, next_hop.name));
            }
            for collect in &agent.collects {
                connections.insert((agent.node.name, collect.from.name));
                source_nodes.insert(collect.from.name);
            }
        }

        for consumer in &consumers.valid_nodes {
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
    pub(crate) fn serves_subscribers(&self, agent: &AgentConfigDraft<'_>) -> ConfigCheckResult<bool> {
        let sets_serve = agent.serve?.unwrap_or(false);
        let has_subscriber = self.source_nodes.contains(agent.node.name);
        Ok(sets_serve || agent.links.is_empty() || has_subscriber)
    }
}
