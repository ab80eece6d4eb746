//! `packetboat agent`: runs one agent of a topology.

use anyhow::Context;
use forwarder::Clock;

use crate::cli::{Failure, NodeArguments, load, runtime_beside_a_spool, until_told_to_stop};
use crate::node::agent::run_agent;
use crate::node::reload::Reloads;
use crate::spool::warn_of_siblings;

pub(super) fn run(arguments: &NodeArguments) -> Result<(), Failure> {
    let mesh = load(&arguments.topology)?;
    let agent =
        mesh.agent(&arguments.name).map_err(|missing| Failure::wrong_node(&arguments.topology, &missing))?;
    warn_of_siblings(&agent.spool.dir, &agent.name);
    let clock = Clock::system();
    let run =
        async |stop| run_agent(&mesh, agent, clock, Reloads::on_hangup(&arguments.topology)?, stop).await;
    until_told_to_stop(runtime_beside_a_spool(), run).with_context(|| format!("agent {}", arguments.name))?;
    Ok(())
}
