//! The drafts of all nodes, and the connections between them.

use std::collections::HashSet;

use super::agents::AgentDraft;
use super::brokers;
use super::consumers::ConsumerDraft;
use super::links::LinkDraft;
use super::node_index::{NodeIndex, Nodes};
use super::section::Section;
use super::value::Checked;
use crate::model::{Broker, Queue};

/// All nodes, each parsed independently of the others.
pub(crate) struct Drafts<'c> {
    /// All queues of the mesh, with the default queue first. Empty if the queue settings are invalid.
    pub(crate) queues: &'c [Queue],
    pub(crate) index: NodeIndex<'c>,
    pub(crate) brokers: Nodes<'c, Broker>,
    pub(crate) agents: Nodes<'c, AgentDraft<'c>>,
    pub(crate) consumers: Nodes<'c, ConsumerDraft<'c>>,
    /// The (client, server) node pairs of all declared links, of any kind.
    pub(crate) dials: HashSet<(&'c str, &'c str)>,
    /// The nodes from which another node fetches metrics.
    fetched: HashSet<&'c str>,
}

impl<'c> Drafts<'c> {
    pub(crate) fn read(top: &Section<'c>, queues: &'c [Queue]) -> Drafts<'c> {
        let mut index = NodeIndex::default();
        let brokers = index.read(top, "brokers", "a broker", brokers::read);
        let agents =
            index.read(top, "agents", "an agent", |name, value| AgentDraft::read(name, value, queues));
        let consumers = index.read(top, "consumers", "a consumer", ConsumerDraft::read);

        let mut connections = HashSet::new();
        let mut source_nodes = HashSet::new();
        for agent in &agents.all {
            for next_hop in agent.links.iter().flat_map(LinkDraft::nodes) {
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

        Drafts { queues, index, brokers, agents, consumers, dials: connections, fetched: source_nodes }
    }

    /// Whether clients may subscribe to the queues of `agent`: it sets `serve`, has no links, or a node subscribes to
    /// it.
    pub(crate) fn serves(&self, agent: &AgentDraft<'_>) -> Checked<bool> {
        let sets_serve = agent.serve?.unwrap_or(false);
        let has_subscriber = self.fetched.contains(agent.node.name);
        Ok(sets_serve || agent.links.is_empty() || has_subscriber)
    }
}
