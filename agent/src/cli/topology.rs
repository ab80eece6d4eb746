//! `packetboat topology`: creates, validates and inspects topology files.

mod convert;
mod file;
mod flows;
pub(super) mod host;
mod init;
pub(super) mod plan;
mod route;
mod targets;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use ::topology::starter::is_packaged_example;
use clap::{Args, Subcommand};
use topology::humanize::format_count;

use crate::cli::local_node::find_only_node;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology, wrap};

/// The file that `topology init --site` writes and `bundle create` reads.
const WORKSTATION_FILE: &str = "./topology.yaml";

/// The file for a command that names none.
static DEFAULT_FILE: LazyLock<&Path> = LazyLock::new(choose_default_file);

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
    /// Also check that this agent or consumer can run on this host: files, ports, disk space, upstream connections
    /// and graphite-web. NAME defaults to the only node on this host
    #[arg(long, value_name = "NAME")]
    node: Option<Option<String>>,
}

#[derive(Debug, Args)]
pub(super) struct TopologyFileArguments {
    /// The topology file [default: /etc/packetboat/topology.yaml], or ./topology.yaml if no topology is installed
    #[arg(short, long, value_name = "FILE")]
    topology: Option<PathBuf>,
    /// The topology file, like -t FILE [default: /etc/packetboat/topology.yaml]
    #[arg(conflicts_with = "topology")]
    file: Option<PathBuf>,
}

impl TopologyFileArguments {
    fn path(&self) -> &Path {
        match self.file.as_ref().or(self.topology.as_ref()) {
            Some(path) => path,
            None => &DEFAULT_FILE,
        }
    }
}

/// Prefers an installed topology to the one in the current directory, and says so if there are two.
fn choose_default_file() -> &'static Path {
    let installed_file = Path::new(DEFAULT_TOPOLOGY_FILE);
    let local_file = Path::new(WORKSTATION_FILE);
    if local_file.symlink_metadata().is_err() {
        return installed_file;
    }

    match fs::read(installed_file) {
        Ok(installed) if fs::read(local_file).is_ok_and(|local| local == installed) => installed_file,
        Ok(installed) if is_packaged_example(&installed) => local_file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => local_file,
        _ => {
            let warning = format!(
                "warning: reading {DEFAULT_TOPOLOGY_FILE}, not {WORKSTATION_FILE}; choose a file with -t"
            );
            drop(writeln!(io::stderr(), "{warning}"));
            installed_file
        }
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
    let mesh = load_topology(file)?;
    let local_node = match node {
        Some(Some(name)) => Some(
            mesh.node(name)
                .map_err(|error| CliError::no_such_node(file, &error))?,
        ),
        Some(None) => Some(find_only_node(&mesh)?),
        None => None,
    };

    let brokers = format_count(mesh.brokers.len() as u64, "broker", "brokers");
    let agents = format_count(mesh.agents.len() as u64, "agent", "agents");
    let consumers = format_count(mesh.consumers.len() as u64, "consumer", "consumers");
    writeln!(
        PipeTolerantWriter(wrap::stdout()),
        "{}: mesh {} is valid: {brokers}, {agents}, {consumers}",
        file.display(),
        mesh.name
    )?;

    for (kind, remarks) in [("warning", mesh.warnings()), ("hint", mesh.improvement_hints())] {
        for remark in remarks {
            writeln!(PipeTolerantWriter(wrap::stdout()), "{}: {kind}: {remark}", file.display())?;
        }
    }

    if let Some(local_node) = local_node {
        host::run_preflight_checks(&mesh, local_node)?;
    }
    Ok(())
}
