//! `packetboat consumer`: drains a queue into Graphite.

use std::path::{Path, PathBuf};

use anyhow::Context;
use forwarder::Clock;
use tokio::runtime::Builder;

use crate::cli::{Failure, NodeArguments, agent, load, until_told_to_stop};
use crate::node;
use crate::node::reload::Reloads;
use crate::node::setup::Setup;
use crate::status::RELEASE;

#[derive(Debug, clap::Args)]
pub(super) struct ConsumerArguments {
    #[command(flatten)]
    node: NodeArguments,
    /// The directory for dead letters, which are lines that fail the line rule; by default $STATE_DIRECTORY,
    /// else /var/lib/packetboat/NAME
    #[arg(long, value_name = "DIR", env = "STATE_DIRECTORY")]
    dead_letters: Option<PathBuf>,
}

pub(super) fn run(arguments: &ConsumerArguments) -> Result<(), Failure> {
    let NodeArguments { name, topology } = &arguments.node;
    let mesh = load(topology)?;
    if mesh.agent(name).is_ok_and(|agent| agent.is_consumer) {
        drop(mesh);
        return agent::run(&arguments.node);
    }
    let dir = arguments.dead_letters.clone().unwrap_or_else(|| Path::new("/var/lib/packetboat").join(name));
    let setup =
        Setup::of_consumer(&mesh, name, dir).map_err(|missing| Failure::wrong_node(topology, &missing))?;
    drop(mesh);
    tracing::info!("packetboat {RELEASE}");
    // One task does all the work of a consumer. With several threads it would move between them, and memory
    // that one thread frees is not available to the others.
    let runtime = Builder::new_current_thread();
    let run = async |stop| node::run(setup, Clock::system(), Reloads::on_hangup(topology)?, stop).await;
    until_told_to_stop(runtime, run).with_context(|| format!("consumer {name}"))?;
    Ok(())
}
