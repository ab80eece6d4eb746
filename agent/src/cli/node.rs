//! `packetboat agent` and `packetboat consumer`: run one node of a topology.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use forwarder::Clock;
use metrics::RELEASE;
use spool::warn_about_sibling_spools;
use tokio::runtime::Builder;
use topology::{Mesh, Topology};

use crate::cli::query::block_on;
use crate::cli::{
    CliError, DEFAULT_TOPOLOGY_FILE, STATE_ROOT_DIR, agent_runtime_builder, run_until_stop_signal,
};
use crate::node;
use crate::node::reload::TopologyReloader;
use crate::node::setup::NodeSetup;
use crate::node::socket_store::SocketStore;

/// Selects a node in a topology.
#[derive(Debug, clap::Args)]
pub(super) struct RunNodeArguments {
    /// The node's name in the topology
    name: String,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// Exit instead of starting the node, with status 0 if it accepts the topology, its listener addresses and its
    /// certificate
    #[arg(long)]
    check: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct ConsumerArguments {
    #[command(flatten)]
    node: RunNodeArguments,
    /// The consumer's directory, with its dead letters, its own copies of metrics and its state files, or with its spool
    /// unless the topology sets spool.dir; defaults to /var/lib/packetboat/NAME
    #[arg(long, value_name = "DIR", env = "STATE_DIRECTORY")]
    dead_letters: Option<PathBuf>,
}

pub(super) fn run_agent(
    RunNodeArguments { name, topology, check }: &RunNodeArguments,
) -> Result<(), CliError> {
    let (mesh, fingerprint) = load_topology_with_fingerprint(topology)?;
    let wrong_node = |error| CliError::no_such_node(topology, &error);
    let agent = mesh.agent(name).map_err(wrong_node)?;
    let setup = NodeSetup::for_agent(&mesh, name).map_err(wrong_node)?;
    if *check {
        return Ok(block_on(node::check_startup(setup))??);
    }

    tracing::info!("packetboat {RELEASE}");
    warn_about_sibling_spools(&agent.spool.dir, name);
    drop(mesh);

    run_node(setup, topology, fingerprint, agent_runtime_builder())
        .with_context(|| format!("agent {name}"))?;
    Ok(())
}

pub(super) fn run_consumer(arguments: &ConsumerArguments) -> Result<(), CliError> {
    let RunNodeArguments { name, topology, check } = &arguments.node;
    let (mesh, fingerprint) = load_topology_with_fingerprint(topology)?;
    let default_dir = Path::new(STATE_ROOT_DIR).join(name);
    let dir = arguments.dead_letters.as_ref().unwrap_or(&default_dir);
    let has_spool = mesh.agent(name).is_ok_and(|agent| agent.is_consumer);
    let setup = if !has_spool {
        NodeSetup::for_consumer(&mesh, name, dir.clone())
    } else if spool::has_database(&default_dir) {
        // That spool may have a backlog.
        NodeSetup::for_agent(&mesh, name)
    } else {
        NodeSetup::for_agent(&mesh, name).map(|setup| setup.with_default_dir_replaced(&default_dir, dir))
    };
    let setup = setup.map_err(|error| CliError::no_such_node(topology, &error))?;
    drop(mesh);
    if *check {
        return Ok(block_on(node::check_startup(setup))??);
    }

    tracing::info!("packetboat {RELEASE}");
    // A consumer without a spool does all its work in one task. A multi-threaded runtime would move that task between
    // threads, and the allocator does not reuse memory freed by one thread for the others.
    let runtime = if has_spool {
        agent_runtime_builder()
    } else {
        Builder::new_current_thread()
    };
    run_node(setup, topology, fingerprint, runtime).with_context(|| format!("consumer {name}"))?;
    Ok(())
}

/// Loads a topology with its fingerprint.
fn load_topology_with_fingerprint(file: &Path) -> Result<(Mesh, String), CliError> {
    Topology::load_with_fingerprint(file).map_err(|errors| CliError::InvalidTopology(errors.to_string()))
}

/// Runs a node until a signal stops it. SIGHUP reloads `topology`.
fn run_node(setup: NodeSetup, topology: &Path, fingerprint: String, runtime: Builder) -> Result<()> {
    let mut store = SocketStore::from_systemd(&setup);
    run_until_stop_signal(runtime, async |stop| {
        let clock = Clock::system();
        let reloads = TopologyReloader::listen_for_sighup(topology, fingerprint)?;
        store.listen_for_sigint()?;
        node::run(setup, clock, reloads, store, stop).await
    })
}
