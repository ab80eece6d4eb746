//! Finds the nodes that dial an agent over a declared link of any kind.

use std::collections::HashSet;

use crate::check::read::agents::AgentDraft;
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::fault_list::Checked;

/// The nodes that dial each agent.
#[derive(Default)]
pub(crate) struct Dialers<'c> {
    /// Each node with an agent that it dials.
    dials: HashSet<(&'c str, &'c str)>,
    /// The agents from which a node fetches metrics.
    drained: HashSet<&'c str>,
}

impl<'c> Dialers<'c> {
    pub(crate) fn of(agents: &[&AgentDraft<'c>], consumers: &[&ConsumerDraft<'c>]) -> Dialers<'c> {
        let mut dialers = Dialers::default();
        for agent in agents {
            for to in agent.links.iter().flat_map(|link| link.nodes()) {
                dialers.add(to, agent.node.name, false);
            }
            for collect in &agent.collects {
                dialers.add(collect.from, agent.node.name, true);
            }
        }
        for consumer in consumers {
            if let Some(from) = consumer.from() {
                dialers.add(from, consumer.node.name, true);
            }
        }
        dialers
    }

    fn add(&mut self, agent: &'c str, by: &'c str, drains: bool) {
        self.dials.insert((by, agent));
        self.drained.extend(drains.then_some(agent));
    }

    /// Whether clients may subscribe to the queues of `agent`. They may if `serve` says so, if the agent has
    /// no links, or if a node subscribes to it.
    pub(crate) fn serves(&self, agent: &AgentDraft<'_>) -> Checked<bool> {
        Ok(agent.serve?.unwrap_or(false) || agent.links.is_empty() || self.drained.contains(agent.node.name))
    }

    /// Whether `node` dials `agent`.
    pub(crate) fn dials(&self, node: &str, agent: &str) -> bool {
        self.dials.contains(&(node, agent))
    }
}
