//! `packetboat topology plan`: previews the effects of a topology change.

mod spools;

use std::io::{self, Write};
use std::path::PathBuf;

use ::topology::plan::{Change, plan};
use clap::Args;
use forwarder::Clock;

use crate::cli::one_line::OneLine;
use crate::cli::{Failure, load};

#[derive(Debug, Args)]
pub(in crate::cli) struct PlanArguments {
    /// The current topology file
    old: PathBuf,
    /// The proposed topology file
    new: PathBuf,
}

pub(super) fn run(arguments: &PlanArguments) -> Result<(), Failure> {
    let old_mesh = load(&arguments.old)?;
    let now_ms = Clock::system().now_ms();
    let changes = plan(&old_mesh, &load(&arguments.new)?);

    let mut out = io::stdout().lock();
    if changes.is_empty() {
        writeln!(out, "no node is affected")?;
    }

    let width = changes.iter().map(|change| change.node.len()).max().unwrap_or(0);
    for Change { effect, node, text, limit } in changes {
        let mut impact = String::new();
        if let Some(limit) = limit {
            impact = match spools::count(&old_mesh, effect, &limit, now_ms) {
                Ok(Some(counts)) => format!(": {counts}"),
                Ok(None) => "; run this on the node's host to see metric counts".to_owned(),
                Err(error) => format!("; cannot count metrics: {}", OneLine(format_args!("{error:#}"))),
            };
        }
        writeln!(out, "{effect:7}  {node:width$}  {text}{impact}")?;
    }
    Ok(())
}
