//! `packetboat topology plan`: previews the effects of a topology change.

mod spools;

use std::io::{self, Write};
use std::path::PathBuf;

use ::topology::plan::{PlannedChange, plan_changes};
use clap::Args;
use forwarder::Clock;

use crate::cli::escape::EscapedLine;
use crate::cli::{CliError, load_topology};

#[derive(Debug, Args)]
pub(in crate::cli) struct TopologyPlanArguments {
    /// The current topology file
    old: PathBuf,
    /// The proposed topology file
    new: PathBuf,
}

pub(super) fn run(arguments: &TopologyPlanArguments) -> Result<(), CliError> {
    let old_mesh = load_topology(&arguments.old)?;
    let now_ms = Clock::system().now_ms();
    let changes = plan_changes(&old_mesh, &load_topology(&arguments.new)?);

    let mut out = io::stdout().lock();
    if changes.is_empty() {
        writeln!(out, "no node is affected")?;
    }

    let width = changes.iter().map(|change| change.node.len()).max().unwrap_or(0);
    for PlannedChange { effect, node, description, limit } in changes {
        let mut impact = String::new();
        if let Some(limit) = limit {
            impact = match spools::describe_limit_impact(&old_mesh, effect, &limit, now_ms) {
                Ok(Some(counts)) => format!(": {counts}"),
                Ok(None) => "; run this on the node's host to see metric counts".to_owned(),
                Err(error) => format!("; cannot count metrics: {}", EscapedLine(format_args!("{error:#}"))),
            };
        }
        writeln!(out, "{effect:7}  {node:width$}  {description}{impact}")?;
    }
    Ok(())
}
