//! `packetboat agent`: runs one agent of a topology.

use anyhow::Context;
use forwarder::Clock;
use topology::model::{Agent, LABELS, PollTarget};

use crate::cli::{Failure, NodeArguments, load, runtime_beside_a_spool, until_told_to_stop};
use crate::node::agent::run_agent;
use crate::node::reload::{NodeTopology, Reloads};
use crate::spool::{stored_version, warn_of_siblings};

pub(super) fn run(arguments: &NodeArguments) -> Result<(), Failure> {
    let node = NodeTopology::of_agent(&load(&arguments.topology)?, &arguments.name);
    let node = node.map_err(|missing| Failure::wrong_node(&arguments.topology, &missing))?;
    warn_of_siblings(&node.entry.spool.dir, &arguments.name);
    warn_of_label_order(&node.entry);
    let clock = Clock::system();
    let run = async |stop| run_agent(node, clock, Reloads::on_hangup(&arguments.topology)?, stop).await;
    until_told_to_stop(runtime_beside_a_spool(), run).with_context(|| format!("agent {}", arguments.name))?;
    Ok(())
}

/// Warns after an upgrade from spool 1. Those releases wrote `{labels}` in the order of the page.
fn warn_of_label_order(agent: &Agent) {
    let sorts_labels = agent.poll.iter().any(|poll| match &poll.target {
        PollTarget::Prometheus(exporter) => exporter.name.as_ref().is_some_and(|name| name.names(LABELS)),
        PollTarget::Munin { .. } => false,
    });
    if sorts_labels && stored_version(&agent.spool.dir) == Some(1) {
        tracing::warn!(
            "{{labels}} in the `name` of a poll is now ordered by the names of the labels, so some series get other names; \
             write {{labels_as_written}} to keep the old order"
        );
    }
}
