//! `packetboat spool move` and `retry`, and the way in which all commands modify a spool. A running agent applies
//! the change itself. If the agent is stopped, the command opens the spool directly.
//!
//! The commands each build a [`SpoolChange`] and submit it in two steps: first as a dry run, to print
//! which batches it affects, and then for real.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use forwarder::Clock;
use rustix::process::geteuid;
use spool::{
    BatchSelection, ChangedBatchTotals, ReadOnlySpool, Spool, SpoolChange, SpoolChangeAction, SpoolHandle,
    SpoolOpenError,
};
use status::losses::format_time_range;
use tokio::runtime::Builder;
use tokio::time::sleep;
use topology::humanize::{format_count, format_thousands};

use crate::cli::control::query_agent;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::block_on;
use crate::cli::spool::selector::SpoolSelectorArguments;
use crate::cli::{CliError, wrap};
use crate::node::control::ControlRequest;

/// Retry interval for a move that is waiting for free space.
const FREE_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the dry run of a change selected any batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DryRunSelection {
    NoBatches,
    SomeBatches,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SpoolMoveArguments {
    #[command(flatten)]
    spool: SpoolSelectorArguments,
    /// The source link
    #[arg(long, value_name = "LINK")]
    from: String,
    /// The destination link or ring; its `match` and rules are not applied
    #[arg(long, value_name = "LINK")]
    to: String,
    /// Show what would be moved, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SpoolRetryArguments {
    #[command(flatten)]
    spool: SpoolSelectorArguments,
    /// Retry only batches for this link, instead of those for all links
    #[arg(long)]
    link: Option<String>,
    /// Queue the batches that no consumer has acknowledged yet, instead of set-aside batches
    #[arg(long)]
    unacknowledged: bool,
    /// Show what would be retried, without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl SpoolMoveArguments {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let selection = BatchSelection {
            link: Some(self.from.clone()),
            waiting: true,
            unacknowledged: true,
            set_aside: true,
            ..BatchSelection::default()
        };
        let preview_suffix = format!("to be moved to link {}", self.to);
        let action = SpoolChangeAction::MoveTo(self.to.clone());
        let change = SpoolChange { selection, action, is_dry_run: self.dry_run };

        let dir = self.spool.find_dir()?;
        run_spool_change_command(&dir, &change, &preview_suffix)?;
        Ok(ensure_no_unacked_evicted(&dir, Some(&self.from))?)
    }
}

impl SpoolRetryArguments {
    pub(in crate::cli) fn run(&self) -> Result<(), CliError> {
        if self.unacknowledged {
            self.requeue_unacknowledged()
        } else {
            self.retry_set_aside()
        }
    }

    /// Sends the batches again that a broker has confirmed, but that no consumer has acknowledged.
    fn requeue_unacknowledged(&self) -> Result<(), CliError> {
        // This action applies only to unacknowledged batches, so the selection needs no state.
        let selection = BatchSelection { link: self.link.clone(), ..BatchSelection::default() };
        let change = SpoolChange {
            selection,
            action: SpoolChangeAction::RequeueUnacknowledged,
            is_dry_run: self.dry_run,
        };

        let dir = self.spool.find_dir()?;
        run_spool_change_command(&dir, &change, "to be queued again")?;
        Ok(ensure_no_unacked_evicted(&dir, self.link.as_deref())?)
    }

    /// Sends the batches again that were set aside because the next hop rejected them.
    fn retry_set_aside(&self) -> Result<(), CliError> {
        let selection = BatchSelection {
            link: self.link.clone(),
            set_aside: true,
            ..BatchSelection::default()
        };
        let change = SpoolChange {
            selection,
            action: SpoolChangeAction::RetrySetAside,
            is_dry_run: self.dry_run,
        };
        let dir = self.spool.find_dir()?;
        run_spool_change_command(&dir, &change, "to be retried")
    }
}

/// Fails if `link`, or any link, has unacknowledged metrics that a command could not include because they were evicted.
pub(super) fn ensure_no_unacked_evicted(dir: &Path, link: Option<&str>) -> Result<()> {
    // The batches of a damaged spool may be readable although its counters are not.
    for report in ReadOnlySpool::open(dir)?.link_reports().unwrap_or_default() {
        if report.evicted_lines > 0 && link.is_none_or(|name| name == report.name) {
            bail!(
                "{} of link {} cannot be included after eviction from the full spool. \
                 The broker has the only copy, so keep its queue until the consumers have read it",
                format_count(
                    report.evicted_lines.unsigned_abs(),
                    "unacknowledged metric",
                    "unacknowledged metrics"
                ),
                report.name
            );
        }
    }
    Ok(())
}

/// Previews and applies `change`, or prints that it affects no batches.
fn run_spool_change_command(dir: &Path, change: &SpoolChange, preview_suffix: &str) -> Result<(), CliError> {
    let change_match = preview_and_apply(dir, change, preview_suffix)?;
    if change_match == DryRunSelection::NoBatches {
        writeln!(PipeTolerantWriter(wrap::stdout()), "there is nothing to change")?;
    }
    Ok(())
}

/// Prints which batches `change` affects, then applies it unless this is a dry run.
///
/// The preview has one line per link. Each ends with `preview_suffix`, such as "to be discarded".
pub(super) fn preview_and_apply(
    dir: &Path,
    change: &SpoolChange,
    preview_suffix: &str,
) -> Result<DryRunSelection> {
    let plan = apply_via_agent_or_directly(dir, &SpoolChange { is_dry_run: true, ..change.clone() })?;
    let mut out = PipeTolerantWriter(wrap::stdout());
    if plan.is_empty() {
        return Ok(DryRunSelection::NoBatches);
    }

    for affected in &plan {
        writeln!(out, "{} {preview_suffix}", describe_batches(affected))?;
    }
    out.flush()?;
    if change.is_dry_run {
        return Ok(DryRunSelection::SomeBatches);
    }

    let lines = apply_until_complete(dir, change, &mut out)?;
    let planned_lines: u64 = plan.iter().map(|affected| affected.lines).sum();
    // Only a replay must match its preview. The other changes select from a backlog, which may drain in the meantime.
    if matches!(change.action, SpoolChangeAction::Replay { .. }) && lines < planned_lines {
        bail!(
            "only {} of {} metrics were replayed. The rest were corrupt, expired, or evicted to free space for \
             new metrics; check `packetboat outages`, the link's `hold` and the spool's `max_size`",
            format_thousands(lines),
            format_thousands(planned_lines)
        );
    }

    writeln!(out, "done: {}", format_count(lines, "metric", "metrics"))?;
    Ok(DryRunSelection::SomeBatches)
}

/// Repeats `change` until it is complete. Returns the number of lines affected.
fn apply_until_complete(dir: &Path, change: &SpoolChange, out: &mut impl Write) -> Result<u64> {
    let mut lines = 0;
    let mut has_waited = false;
    loop {
        let links = apply_via_agent_or_directly(dir, change)?;
        lines += links.iter().map(|link| link.lines).sum::<u64>();
        if !links.iter().any(|link| link.is_unfinished) {
            return Ok(lines);
        }

        if !has_waited {
            has_waited = true;
            writeln!(
                out,
                "the spool or link is low on space; the rest will move as the shards drain. Press Ctrl-C to leave it in place"
            )?;
        }
        block_on(async { sleep(FREE_SPACE_RETRY_INTERVAL).await })?;
    }
}

pub(super) fn describe_batches(affected: &ChangedBatchTotals) -> String {
    let ChangedBatchTotals {
        link, batches, lines, accepted_first_ms, accepted_last_ms, ..
    } = affected;
    let accepted = format_time_range(*accepted_first_ms, *accepted_last_ms, "");
    let lines = format_count(*lines, "metric", "metrics");
    let batches = format_count(*batches, "batch", "batches");
    format!("{lines} in {batches} of link {link}, accepted {accepted} UTC,")
}

/// Sends `change` to the running agent, or applies it directly if the agent is stopped.
pub(super) fn apply_via_agent_or_directly(
    dir: &Path,
    change: &SpoolChange,
) -> Result<Vec<ChangedBatchTotals>> {
    match query_agent(dir, &ControlRequest::Change(change.clone()))? {
        Some(affected) => Ok(affected),
        None => apply_to_stopped_spool(dir, change.clone()),
    }
}

/// The agent cannot open files that another user creates in its spool. A missing spool is not an error here.
fn ensure_user_owns_spool(dir: &Path) -> Result<()> {
    if let Ok(database) = fs::metadata(dir.join("spool.db"))
        && database.uid() != geteuid().as_raw()
    {
        bail!(
            "the agent for {} is not running, and its spool belongs to another user: run the command as that user \
             with sudo -u '#{}'",
            dir.display(),
            database.uid()
        );
    }
    Ok(())
}

/// Opens the spool of a stopped agent and applies the change as the agent would.
fn apply_to_stopped_spool(dir: &Path, change: SpoolChange) -> Result<Vec<ChangedBatchTotals>> {
    ensure_user_owns_spool(dir)?;
    if change.is_dry_run {
        // Open read-only, because opening the spool as its owner would migrate the schema.
        return Ok(ReadOnlySpool::open(dir)?.dry_run(change)?);
    }

    let config = ReadOnlySpool::open(dir)?.config()?;
    let clock = Clock::system();
    let spool = match Spool::open(config, clock.now()) {
        Err(SpoolOpenError::InUse { pid, .. }) => {
            bail!(
                "process {pid} has locked the spool {} but is not responding yet: run the command again",
                dir.display()
            )
        }
        result => result?,
    };

    let (spool, worker) = SpoolHandle::new(spool, Arc::new(()), clock.clone());
    let worker_exit = worker.spawn()?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let change_result = spool.apply_change(change, clock.now()).await;

        // Dropping the only handle stops the spool thread. Wait for it even if the change has failed.
        drop(spool);
        let worker_result = worker_exit.await?;

        // An error of the spool thread takes precedence over an error of the change.
        worker_result?;
        Ok(change_result?)
    })
}
