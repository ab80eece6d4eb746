//! `packetboat agent`: runs one agent of a topology.

use anyhow::Context;
use forwarder::Clock;

use crate::cli::{Failure, NodeArguments, load, runtime_beside_a_spool, until_told_to_stop};
use crate::node::agent::run_agent;
use crate::node::reload::{NodeTopology, Reloads};
use crate::spool::warn_of_siblings;

pub(super) fn run(arguments: &NodeArguments) -> Result<(), Failure> {
    let node = NodeTopology::of_agent(&load(&arguments.topology)?, &arguments.name);
    let node = node.map_err(|missing| Failure::wrong_node(&arguments.topology, &missing))?;
    warn_of_siblings(&node.entry.spool.dir, &arguments.name);
    let clock = Clock::system();
    let run = async |stop| run_agent(node, clock, Reloads::on_hangup(&arguments.topology)?, stop).await;
    until_told_to_stop(runtime_beside_a_spool(), run).with_context(|| format!("agent {}", arguments.name))?;
    Ok(())
}
