//! `packetboat topology plan`: previews the effects of a topology change.

pub(in crate::cli) mod repair;
mod spools;

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use ::topology::Topology;
use ::topology::plan::{PlannedChange, plan_changes};
use clap::Args;
use forwarder::Clock;

use crate::cli::escape::EscapedLine;
use crate::cli::wrap;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology};

#[derive(Debug, Args)]
pub(in crate::cli) struct TopologyPlanArguments {
    /// The current topology file. If only one file is given, it is the proposed one, and the installed file is current
    old: PathBuf,
    /// The proposed topology file
    new: Option<PathBuf>,
}

pub(super) fn run(arguments: &TopologyPlanArguments) -> Result<(), CliError> {
    let old_file = match arguments.new {
        Some(_) => &arguments.old,
        None => Path::new(DEFAULT_TOPOLOGY_FILE),
    };
    let new_mesh = load_topology(arguments.new.as_ref().unwrap_or(&arguments.old))?;

    let old_mesh = Topology::load(old_file);
    let changes = match &old_mesh {
        Ok(old_mesh) => plan_changes(old_mesh, &new_mesh),
        // A wrong path or missing permission says nothing about the current topology.
        Err(errors) if !old_file.is_file() || File::open(old_file).is_err() => {
            return Err(CliError::InvalidTopology(errors.to_string()));
        }
        Err(errors) => {
            writeln!(wrap::stderr(), "{errors}")?;
            repair::plan_repair(&new_mesh)
        }
    };
    let now_ms = Clock::system().now_ms();

    // The rows end with commands, which wrapping would break.
    let mut out = io::stdout().lock();
    if changes.is_empty() {
        writeln!(out, "no node is affected")?;
    }

    let width = changes.iter().map(|change| change.node.len()).max().unwrap_or(0);
    for PlannedChange { effect, node, description, limit } in changes {
        let mut impact = String::new();
        if let Some(limit) = limit
            && let Ok(old_mesh) = &old_mesh
        {
            impact = match spools::describe_limit_impact(old_mesh, effect, &limit, now_ms) {
                Ok(Some(counts)) => format!(": {counts}"),
                Ok(None) => "; run this on the node's host to see metric counts".to_owned(),
                Err(error) => format!("; cannot count metrics: {}", EscapedLine(format_args!("{error:#}"))),
            };
        }
        writeln!(out, "{effect:7}  {node:width$}  {description}{impact}")?;
    }
    Ok(())
}
