//! The drafts of all nodes, and the connections between them.

use std::collections::HashSet;

use super::agents::AgentDraft;
use super::brokers;
use super::consumers::ConsumerDraft;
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
        let brokers = index.read(top, ("brokers", "a broker"), brokers::read);
        let agents = index.read(top, ("agents", "an agent"), |name, at| AgentDraft::read(name, at, queues));
        let consumers = index.read(top, ("consumers", "a consumer"), ConsumerDraft::read);
        let mut dials = HashSet::new();
        let mut fetches = Vec::new();
        for AgentDraft { node, links, collects, .. } in &agents.all {
            dials.extend(links.iter().flat_map(|link| link.nodes()).map(|to| (node.name, to.0)));
            fetches.extend(collects.iter().map(|collect| (node.name, collect.from.0)));
        }
        fetches.extend(consumers.all.iter().filter_map(|it| Some((it.node.name, it.from.as_ref().ok()?.0))));
        let fetched = fetches.iter().map(|(_, from)| *from).collect();
        dials.extend(fetches);
        Drafts { queues, index, brokers, agents, consumers, dials, fetched }
    }

    /// Whether clients may subscribe to the queues of `agent`: it sets `serve`, has no links, or a node subscribes to
    /// it.
    pub(crate) fn serves(&self, agent: &AgentDraft<'_>) -> Checked<bool> {
        Ok(agent.serve?.unwrap_or(false) || agent.links.is_empty() || self.fetched.contains(agent.node.name))
    }
}
