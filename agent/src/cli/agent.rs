//! `packetboat agent`: runs one agent of a topology.

use anyhow::Context;
use forwarder::Clock;
use topology::model::{Agent, LABELS, PollTarget};

use crate::cli::{Failure, NodeArguments, load, runtime_beside_a_spool, until_told_to_stop};
use crate::node;
use crate::node::reload::Reloads;
use crate::node::setup::Setup;
use crate::spool::{stored_version, warn_of_siblings};
use crate::status::RELEASE;

pub(super) fn run(arguments: &NodeArguments) -> Result<(), Failure> {
    let NodeArguments { name, topology } = arguments;
    let mesh = load(topology)?;
    let wrong_node = |missing| Failure::wrong_node(topology, &missing);
    let agent = mesh.agent(name).map_err(wrong_node)?;
    tracing::info!("packetboat {RELEASE}");
    let setup = Setup::of_agent(&mesh, name).map_err(wrong_node)?;
    warn_of_siblings(&agent.spool.dir, name);
    warn_of_label_order(agent);
    drop(mesh);
    let run = async |stop| node::run(setup, Clock::system(), Reloads::on_hangup(topology)?, stop).await;
    until_told_to_stop(runtime_beside_a_spool(), run).with_context(|| format!("agent {name}"))?;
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
