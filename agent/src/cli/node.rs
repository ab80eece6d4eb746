//! `packetboat agent` and `packetboat consumer`: run one node of a topology.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use forwarder::Clock;
use spool::{stored_version, warn_of_siblings};
use tokio::runtime::Builder;
use topology::model::{Agent, LABELS, PollTarget};
use topology::{Mesh, Topology};

use crate::cli::{Failure, STATE_ROOT_DIR, TOPOLOGY, runtime_beside_a_spool, until_told_to_stop};
use crate::node;
use crate::node::reload::Reloads;
use crate::node::setup::Setup;
use crate::status::RELEASE;

/// Selects a node in a topology.
#[derive(Debug, clap::Args)]
pub(super) struct NodeArguments {
    /// The node's name in the topology
    name: String,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
}

#[derive(Debug, clap::Args)]
pub(super) struct ConsumerArguments {
    #[command(flatten)]
    node: NodeArguments,
    /// The directory for dead letters (lines that fail validation); defaults to $STATE_DIRECTORY if set, otherwise
    /// /var/lib/packetboat/NAME
    #[arg(long, value_name = "DIR", env = "STATE_DIRECTORY")]
    dead_letters: Option<PathBuf>,
}

pub(super) fn agent(NodeArguments { name, topology }: &NodeArguments) -> Result<(), Failure> {
    let (mesh, fingerprint) = load(topology)?;
    let wrong_node = |error| Failure::wrong_node(topology, &error);
    let agent = mesh.agent(name).map_err(wrong_node)?;

    tracing::info!("packetboat {RELEASE}");
    let setup = Setup::of_agent(&mesh, name).map_err(wrong_node)?;
    warn_of_siblings(&agent.spool.dir, name);
    warn_of_label_order(agent);
    drop(mesh);

    run(setup, topology, fingerprint, runtime_beside_a_spool()).with_context(|| format!("agent {name}"))?;
    Ok(())
}

pub(super) fn consumer(arguments: &ConsumerArguments) -> Result<(), Failure> {
    let NodeArguments { name, topology } = &arguments.node;
    let (mesh, fingerprint) = load(topology)?;
    if mesh.agent(name).is_ok_and(|agent| agent.is_consumer) {
        drop(mesh);
        return agent(&arguments.node);
    }

    let dir = arguments.dead_letters.clone().unwrap_or_else(|| Path::new(STATE_ROOT_DIR).join(name));
    let setup =
        Setup::of_consumer(&mesh, name, dir).map_err(|error| Failure::wrong_node(topology, &error))?;
    drop(mesh);

    tracing::info!("packetboat {RELEASE}");
    // A consumer does all its work in one task. A multi-threaded runtime would move that task between threads, and the
    // allocator does not reuse memory freed by one thread for the others.
    run(setup, topology, fingerprint, Builder::new_current_thread())
        .with_context(|| format!("consumer {name}"))?;
    Ok(())
}

/// Loads a topology with its fingerprint.
fn load(file: &Path) -> Result<(Mesh, String), Failure> {
    Topology::load_with_fingerprint(file).map_err(|errors| Failure::Topology(errors.to_string()))
}

/// Runs a node until a signal stops it. SIGHUP reloads `topology`.
fn run(setup: Setup, topology: &Path, fingerprint: String, runtime: Builder) -> Result<()> {
    until_told_to_stop(runtime, async |stop| {
        let clock = Clock::system();
        let reloads = Reloads::on_hangup(topology, fingerprint)?;
        node::run(setup, clock, reloads, stop).await
    })
}

/// Warns after an upgrade from spool version 1, whose releases expanded `{labels}` in the exporter's label order.
fn warn_of_label_order(agent: &Agent) {
    let sorts_labels = agent.poll.iter().any(|poll| match &poll.target {
        PollTarget::Prometheus(exporter) => exporter.name.as_ref().is_some_and(|name| name.names(LABELS)),
        PollTarget::Munin { .. } => false,
    });

    if sorts_labels && stored_version(&agent.spool.dir) == Some(1) {
        tracing::warn!(
            "{{labels}} in the `name` of a poll is now sorted by label name, which renames some series; use \
             {{labels_as_written}} to keep the old order"
        );
    }
}
