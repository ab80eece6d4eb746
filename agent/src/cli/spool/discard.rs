//! `packetboat spool discard`: deletes batches. It shows them first, and asks an operator who is at a terminal.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use forwarder::Clock;
use forwarder::humanize::{format_count, format_thousands};
use spool::{BatchSelection, ChangedBatchTotals, SpoolChange, SpoolChangeAction};

use super::change::{apply_via_agent_or_directly, describe_batches};
use super::selector::SpoolSelectorArguments;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::{CliError, wrap};

#[derive(Debug, Args)]
pub(in crate::cli) struct SpoolDiscardArguments {
    #[command(flatten)]
    spool: SpoolSelectorArguments,
    /// Discard the queued and the unacknowledged batches, instead of the set-aside batches
    #[arg(long)]
    waiting: bool,
    /// Discard only batches for this link, instead of those for all links
    #[arg(long)]
    link: Option<String>,
    /// Discard only batches accepted more than this long ago, such as 30m or 6h
    #[arg(long, value_name = "DURATION", value_parser = topology::mistyped::parse_duration)]
    older_than: Option<Duration>,
    /// Show what would be discarded, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation. The command asks only if standard input is a terminal
    #[arg(long)]
    yes: bool,
}

impl SpoolDiscardArguments {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let dir = self.spool.find_dir()?;
        let mut out = PipeTolerantWriter(wrap::stdout());
        let mut selection = BatchSelection {
            link: self.link.clone(),
            waiting: self.waiting,
            unacknowledged: self.waiting,
            set_aside: !self.waiting,
            accepted_before_ms: self.older_than.map(|age| Clock::system().now() - age),
        };

        let plan = preview(&dir, selection.clone())?;
        let Some(newest) = plan.iter().map(|link| link.accepted_last_ms).max() else {
            writeln!(out, "there is nothing to change")?;
            return Ok(());
        };
        for link in &plan {
            writeln!(out, "{} to be discarded", describe_batches(link))?;
        }

        if self.waiting {
            let unacknowledged = preview(&dir, BatchSelection { waiting: false, ..selection.clone() })?;
            for link in unacknowledged {
                writeln!(
                    out,
                    "these include {} of link {} that a broker has confirmed and no consumer has acknowledged; they \
                     could no longer be resent",
                    format_thousands(link.lines),
                    link.link
                )?;
            }
        }
        out.flush()?;
        if self.dry_run {
            return Ok(());
        }

        if io::stdin().is_terminal() && !self.yes {
            confirm_deletion(&plan)?;
            // The answer does not cover the metrics that have arrived while the question was open.
            selection.accepted_before_ms = Some(newest + Duration::from_millis(1));
        }

        let change = SpoolChange {
            selection,
            action: SpoolChangeAction::Discard,
            is_dry_run: false,
        };
        let discarded = apply_via_agent_or_directly(&dir, &change)?;
        writeln!(out, "done: {}", format_total(&discarded))?;
        Ok(())
    }
}

fn preview(dir: &Path, selection: BatchSelection) -> Result<Vec<ChangedBatchTotals>> {
    let change = SpoolChange {
        selection,
        action: SpoolChangeAction::Discard,
        is_dry_run: true,
    };
    apply_via_agent_or_directly(dir, &change)
}

/// Fails unless the operator agrees. The question repeats the total, because standard output may be redirected.
fn confirm_deletion(plan: &[ChangedBatchTotals]) -> Result<()> {
    write!(io::stderr(), "Delete {}? This cannot be undone. [y/N] ", format_total(plan))?;

    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes"), "nothing was discarded");
    Ok(())
}

fn format_total(links: &[ChangedBatchTotals]) -> String {
    format_count(links.iter().map(|link| link.lines).sum(), "metric", "metrics")
}
