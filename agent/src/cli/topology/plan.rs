//! `packetboat topology plan`: says what a changed topology does.

mod spools;

use std::io::{self, Write};
use std::path::PathBuf;

use ::topology::plan::{Effect, plan};
use clap::Args;
use forwarder::Clock;

use crate::cli::one_line::OneLine;
use crate::cli::{Failure, load};

#[derive(Debug, Args)]
pub(in crate::cli) struct PlanArguments {
    /// The topology that the nodes have now
    old: PathBuf,
    /// The topology that they are to get
    new: PathBuf,
}

pub(super) fn run(arguments: &PlanArguments) -> Result<(), Failure> {
    let (old, now_ms) = (load(&arguments.old)?, Clock::system().now_ms());
    let changes = plan(&old, &load(&arguments.new)?);
    let mut out = io::stdout().lock();
    if changes.is_empty() {
        writeln!(out, "no node notices a difference")?;
    }
    let width = changes.iter().map(|change| change.node.len()).max().unwrap_or(0);
    for change in changes {
        let effect = match change.effect {
            Effect::Drop => "DROP",
            Effect::Orphan => "ORPHAN",
            Effect::Refuse => "REFUSE",
            Effect::Reroute => "reroute",
            Effect::Note => "note",
            Effect::Stop => "stop",
            Effect::Start => "start",
            Effect::Restart => "restart",
            Effect::Reload => "reload",
        };
        let numbers = change.limit.map(|limit| match spools::count(&old, change.effect, &limit, now_ms) {
            Ok(Some(numbers)) => format!(": {numbers}"),
            Ok(None) => "; for the numbers, run this on its host".to_owned(),
            Err(error) => format!("; no numbers: {}", OneLine(format_args!("{error:#}"))),
        });
        writeln!(out, "{effect:7}  {:width$}  {}{}", change.node, change.text, numbers.unwrap_or_default())?;
    }
    Ok(())
}
