//! `packetboat topology`: creates, validates and inspects topology files.

mod convert;
mod file;
mod flows;
pub(super) mod host;
mod init;
pub(super) mod plan;
mod route;
mod targets;

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use ::topology::Mesh;
use clap::{Args, Subcommand};
use forwarder::humanize::format_count;

use crate::cli::local_node::find_only_node;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology, load_topology_strictly};

#[derive(Debug, Subcommand)]
pub(super) enum TopologyCommand {
    /// Create a starter topology, interactively or from flags
    Init(Box<init::TopologyInitArguments>),
    /// Convert a Graphite relay configuration to a topology; exits with 1 if any part cannot be translated
    Convert(convert::RelayConvertArguments),
    /// Validate a topology and print all errors; exits with 78 if it is invalid
    Check(TopologyCheckArguments),
    /// Trace the route of a metric, hop by hop
    Route(route::RouteTraceArguments),
    /// Preview a topology change: what it drops, orphans, rejects or reroutes, and which nodes need a restart
    Plan(plan::TopologyPlanArguments),
    /// List the required network connections and ports, for firewall rules
    Flows(flows::NetworkFlowsArguments),
    /// Generate scrape targets for Prometheus file-based service discovery
    Targets(targets::ScrapeTargetsArguments),
    /// Render the mesh as an SVG diagram
    Graph(TopologyFileArguments),
    /// Print the JSON Schema for topology files, for use in editors
    Schema,
}

#[derive(Debug, Args)]
pub(super) struct TopologyCheckArguments {
    #[command(flatten)]
    topology: TopologyFileArguments,
    /// Also check that this agent or consumer can run on this host: files, ports, disk space and upstream connections.
    /// NAME defaults to the only node on this host
    #[arg(long, value_name = "NAME")]
    node: Option<Option<String>>,
}

#[derive(Debug, Args)]
pub(super) struct TopologyFileArguments {
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// The topology file (same as -t FILE)
    #[arg(default_value = DEFAULT_TOPOLOGY_FILE, conflicts_with = "topology")]
    file: PathBuf,
}

impl TopologyFileArguments {
    fn path(&self) -> &Path {
        if self.file == Path::new(DEFAULT_TOPOLOGY_FILE) {
            &self.topology
        } else {
            &self.file
        }
    }

    /// Fails unless `mesh` has an agent or a consumer of that name.
    fn require_node(&self, mesh: &Mesh, name: &str) -> Result<(), CliError> {
        if mesh.consumer(name).is_err() {
            mesh.agent(name)
                .map_err(|error| CliError::no_such_node(self.path(), &error))?;
        }
        Ok(())
    }
}

pub(super) fn run(command: &TopologyCommand) -> Result<(), CliError> {
    match command {
        TopologyCommand::Init(arguments) => Ok(init::run(arguments)?),
        TopologyCommand::Convert(arguments) => Ok(convert::run(arguments)?),
        TopologyCommand::Check(arguments) => check_topology(arguments),
        TopologyCommand::Route(arguments) => route::run(arguments),
        TopologyCommand::Plan(arguments) => plan::run(arguments),
        TopologyCommand::Flows(arguments) => flows::run(arguments),
        TopologyCommand::Targets(arguments) => targets::run(arguments),
        TopologyCommand::Graph(topology) => {
            let mesh = load_topology(topology.path())?;
            Ok(io::stdout().write_all(::topology::graph::render_svg(&mesh).as_bytes())?)
        }
        TopologyCommand::Schema => Ok(writeln!(io::stdout(), "{:#}", ::topology::schema::json_schema())?),
    }
}

fn check_topology(
    TopologyCheckArguments { topology, node }: &TopologyCheckArguments,
) -> Result<(), CliError> {
    let file = topology.path();
    let mesh = load_topology_strictly(file)?;
    let local_node = match node {
        Some(Some(name)) => {
            topology.require_node(&mesh, name)?;
            mesh.nodes().find(|candidate| candidate.name == name)
        }
        Some(None) => Some(find_only_node(&mesh)?),
        None => None,
    };

    let brokers = format_count(mesh.brokers.len() as u64, "broker", "brokers");
    let agents = format_count(mesh.agents.len() as u64, "agent", "agents");
    let consumers = format_count(mesh.consumers.len() as u64, "consumer", "consumers");
    writeln!(
        PipeTolerantWriter(io::stdout()),
        "{}: mesh {} is valid: {brokers}, {agents}, {consumers}",
        file.display(),
        mesh.name
    )?;

    for (kind, remarks) in [("warning", mesh.warnings()), ("hint", mesh.improvement_hints())] {
        for remark in remarks {
            writeln!(PipeTolerantWriter(io::stdout()), "{}: {kind}: {remark}", file.display())?;
        }
    }

    if let Some(local_node) = local_node {
        host::run_preflight_checks(&mesh, local_node)?;
    }
    Ok(())
}
