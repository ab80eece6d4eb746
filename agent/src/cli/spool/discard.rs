//! `packetboat spool discard`: deletes batches. It shows them first, and asks an operator who is at a terminal.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use forwarder::Clock;
use spool::{BatchSelection, ChangedBatchTotals, SpoolChange, SpoolChangeAction};
use topology::humanize::format_count;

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
    /// Do not ask for confirmation. The command asks if standard input or standard error is a terminal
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
            last_batch: None,
        };

        let plan = preview(&dir, selection.clone())?;
        if plan.is_empty() {
            writeln!(out, "there is nothing to change")?;
            return Ok(());
        }

        // Metrics that arrive from now on are not part of what the operator has seen. A plan with only a replay has no
        // batches, and the default precedes all of them.
        let last_shown_batch = plan.iter().filter_map(|link| link.last_batch).max();
        selection.last_batch = Some(last_shown_batch.unwrap_or_default());

        for link in &plan {
            writeln!(out, "{} to be discarded", describe_batches(link))?;
        }

        if self.waiting {
            let unacknowledged = preview(&dir, BatchSelection { waiting: false, ..selection.clone() })?;
            for link in unacknowledged {
                writeln!(
                    out,
                    "this includes {} of link {}, which could not be resent if the broker lost them",
                    format_count(link.lines, "unacknowledged metric", "unacknowledged metrics"),
                    link.link
                )?;
            }
        }
        out.flush()?;
        if self.dry_run {
            return Ok(());
        }

        if !self.yes
            && let Some(terminal) = find_terminal()?
        {
            confirm_deletion(terminal, &plan)?;
            ensure_not_grown(&plan, &preview(&dir, selection.clone())?)?;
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

/// Either stream may be redirected, as in a pipeline or under `xargs`.
fn find_terminal() -> io::Result<Option<File>> {
    let stderr = io::stderr();
    let stdin = io::stdin();
    for stream in [stderr.as_fd(), stdin.as_fd()] {
        if stream.is_terminal() {
            return Ok(Some(stream.try_clone_to_owned()?.into()));
        }
    }
    Ok(None)
}

/// Fails unless the operator agrees. The question repeats the total, because standard output may be redirected.
fn confirm_deletion(mut terminal: File, plan: &[ChangedBatchTotals]) -> Result<()> {
    const ADVICE: &str = "cannot ask for confirmation; add --yes";
    write!(terminal, "Delete {}? This cannot be undone. [y/N] ", format_total(plan)).context(ADVICE)?;

    let mut answer = String::new();
    BufReader::new(terminal).read_line(&mut answer).context(ADVICE)?;
    ensure!(matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes"), "nothing was discarded");
    Ok(())
}

/// Fails if older batches have joined the selection while the question was open, for example by being set aside.
fn ensure_not_grown(shown: &[ChangedBatchTotals], current: &[ChangedBatchTotals]) -> Result<()> {
    for link in current {
        ensure!(
            shown
                .iter()
                .any(|shown| shown.link == link.link && shown.lines >= link.lines),
            "nothing was discarded, because more metrics of link {} match now; run the command again",
            link.link
        );
    }
    Ok(())
}

fn format_total(links: &[ChangedBatchTotals]) -> String {
    format_count(links.iter().map(|link| link.lines).sum(), "metric", "metrics")
}
