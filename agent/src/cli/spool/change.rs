//! `packetboat spool move`, `retry`, `discard` and `downgrade`: commands that modify a spool. A running agent applies
//! the change itself. If the agent is stopped, the command opens the spool directly.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use forwarder::Clock;
use forwarder::humanize::grouped;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use spool::{Change, ChangeAction, Inspection, OpenError, Selection, Spool, SpoolHandle, Touched, is_owned};
use tokio::runtime::Builder;
use tokio::time::sleep;

use crate::cli::Failure;
use crate::cli::reach::block_on;
use crate::cli::spool::SpoolArguments;
use crate::metrics::Metrics;
use crate::node::control;
use crate::node::control::Request;
use crate::status::losses::range;

/// Retry interval for a move that is waiting for free space.
const ROOM_WAIT: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(in crate::cli) struct MoveArguments {
    #[command(flatten)]
    spool: SpoolArguments,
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
pub(in crate::cli) struct RetryArguments {
    #[command(flatten)]
    spool: SpoolArguments,
    /// Retry only batches for this link
    #[arg(long)]
    link: Option<String>,
    /// Queue the batches that no consumer has acknowledged yet, instead of set-aside batches
    #[arg(long)]
    unacknowledged: bool,
    /// Show what would be retried, without changing anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct DiscardArguments {
    #[command(flatten)]
    spool: SpoolArguments,
    /// Discard queued and unacknowledged batches instead of set-aside batches
    #[arg(long)]
    waiting: bool,
    /// Discard only batches for this link
    #[arg(long)]
    link: Option<String>,
    /// Discard only batches accepted more than this long ago, such as 30m or 6h
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    older_than: Option<Duration>,
    /// Show what would be discarded, without changing anything
    #[arg(long)]
    dry_run: bool,
}

impl MoveArguments {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let selection = Selection {
            link: Some(self.from.clone()),
            waiting: true,
            unacknowledged: true,
            set_aside: true,
            ..Selection::default()
        };
        let outcome = format!("to be moved to link {}", self.to);
        let action = ChangeAction::MoveTo(self.to.clone());
        let change = Change { selection, action, is_dry_run: self.dry_run };

        run(&self.spool, &change, &outcome)?;
        Ok(ensure_none_evicted(&self.spool.dir, Some(&self.from))?)
    }
}

impl RetryArguments {
    pub(in crate::cli) fn run(&self) -> Result<(), Failure> {
        if self.unacknowledged {
            let selection = Selection { link: self.link.clone(), ..Selection::default() };
            let change = Change { selection, action: ChangeAction::Requeue, is_dry_run: self.dry_run };
            run(&self.spool, &change, "to be queued again")?;
            return Ok(ensure_none_evicted(&self.spool.dir, self.link.as_deref())?);
        }

        let selection = Selection { link: self.link.clone(), set_aside: true, ..Selection::default() };
        let change = Change { selection, action: ChangeAction::Retry, is_dry_run: self.dry_run };
        run(&self.spool, &change, "to be retried")
    }
}

impl DiscardArguments {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let selection = Selection {
            link: self.link.clone(),
            waiting: self.waiting,
            unacknowledged: self.waiting,
            set_aside: !self.waiting,
            accepted_before_ms: self.older_than.map(|age| Clock::system().now() - age),
        };
        let change = Change { selection, action: ChangeAction::Discard, is_dry_run: self.dry_run };
        run(&self.spool, &change, "to be discarded")
    }
}

/// Fails if `link`, or any link, has unacknowledged metrics that a command could not include because they were evicted.
pub(super) fn ensure_none_evicted(dir: &Path, link: Option<&str>) -> Result<()> {
    // The batches of a damaged spool may be readable although its counters are not.
    for report in Inspection::open(dir)?.links().unwrap_or_default() {
        if report.evicted_lines > 0 && link.is_none_or(|name| name == report.name) {
            bail!(
                "{} unacknowledged metrics of link {} are not included, because they were evicted from the full spool. \
                 The broker has the only copy, so keep its queue until the consumers have read it",
                grouped(report.evicted_lines.unsigned_abs()),
                report.name
            );
        }
    }
    Ok(())
}

pub(super) fn downgrade(dir: &Path) -> Result<()> {
    if is_owned(dir).unwrap_or(false) {
        bail!("the node that owns {} is running: stop it first", dir.display());
    }
    ensure_same_user(dir)?;

    if let Err(warning) = ensure_none_evicted(dir, None) {
        writeln!(io::stderr(), "warning: {warning}. They stay listed as unverified")?;
    }

    let config = Inspection::open(dir)?.config()?;
    let now = Clock::system().now();
    let requeued_lines = Spool::open(config, now)?.downgrade(now)?;
    writeln!(
        io::stdout(),
        "the spool has format 4, and {} unacknowledged metrics are queued again; install the older release before you \
         start the node",
        grouped(requeued_lines)
    )?;
    Ok(())
}

fn run(spool: &SpoolArguments, change: &Change, outcome: &str) -> Result<(), Failure> {
    let has_matches = change_any(spool, change, outcome)?;
    if !has_matches {
        writeln!(io::stdout(), "there is nothing to change")?;
    }
    Ok(())
}

/// Prints which batches `change` affects, then runs it unless this is a dry run. Returns false if it affects none.
pub(super) fn change_any(spool: &SpoolArguments, change: &Change, outcome: &str) -> Result<bool> {
    let plan = ask(&spool.dir, &Change { is_dry_run: true, ..change.clone() })?;
    let mut out = io::stdout().lock();
    if plan.is_empty() {
        return Ok(false);
    }

    for affected in &plan {
        writeln!(out, "{} {outcome}", describe(affected))?;
    }
    out.flush()?;
    if change.is_dry_run {
        return Ok(true);
    }

    let lines = finish(&spool.dir, change, &mut out)?;
    let planned_lines: u64 = plan.iter().map(|affected| affected.lines).sum();
    // The other changes select from a backlog, which may drain in the meantime.
    if matches!(change.action, ChangeAction::Replay { .. }) && lines < planned_lines {
        bail!(
            "only {} of {} metrics were replayed. The rest were corrupt, expired, or evicted to free space for \
             new metrics; check `packetboat outages`, the link's `hold` and the spool's `max_size`",
            grouped(lines),
            grouped(planned_lines)
        );
    }

    writeln!(out, "done: {} metrics", grouped(lines))?;
    Ok(true)
}

/// Repeats `change` until it is complete. Returns the number of lines affected.
fn finish(dir: &Path, change: &Change, out: &mut impl Write) -> Result<u64> {
    let mut lines = 0;
    let mut has_waited = false;
    loop {
        let links = ask(dir, change)?;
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
        block_on(async { sleep(ROOM_WAIT).await })?;
    }
}

fn describe(affected: &Touched) -> String {
    let Touched { link, batches, lines, accepted_first_ms, accepted_last_ms, .. } = affected;
    let accepted = range(*accepted_first_ms, *accepted_last_ms, "");
    let lines = grouped(*lines);
    let batches = grouped(*batches);
    format!("{lines} metrics in {batches} batches of link {link}, accepted {accepted} UTC,")
}

pub(super) fn ask(dir: &Path, change: &Change) -> Result<Vec<Touched>> {
    match ask_agent(dir, &Request::Change(change.clone()))? {
        Some(affected) => Ok(affected),
        None => change_stopped(dir, change.clone()),
    }
}

/// Returns the agent's response, or `None` if it is not running.
pub(in crate::cli) fn ask_agent<T: DeserializeOwned>(dir: &Path, request: &Request) -> Result<Option<T>> {
    answer_of(dir, control::ask(dir, request))
}

/// Converts the result of a control request to the agent of `dir`, adding a readable message on failure.
pub(in crate::cli) fn answer_of<T>(dir: &Path, result: control::Asked<T>) -> Result<Option<T>> {
    match result {
        Ok(response) => response.transpose().map_err(anyhow::Error::msg),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            bail!(
                "permission denied: only root and the agent's user can access the agent for {}",
                dir.display()
            )
        }
        Err(error) => Err(error).with_context(|| format!("cannot query the agent for {}", dir.display())),
    }
}

/// The agent cannot open files that another user creates in its spool. A missing spool is not an error here.
fn ensure_same_user(dir: &Path) -> Result<()> {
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
fn change_stopped(dir: &Path, change: Change) -> Result<Vec<Touched>> {
    ensure_same_user(dir)?;
    if change.is_dry_run {
        // Open read-only, because opening the spool as its owner would migrate the schema.
        return Ok(Inspection::open(dir)?.dry_run(change)?);
    }

    let config = Inspection::open(dir)?.config()?;
    let clock = Clock::system();
    let spool = match Spool::open(config, clock.now()) {
        Err(OpenError::Owned { pid, .. }) => {
            bail!(
                "process {pid} has locked the spool {} but is not responding yet: run the command again",
                dir.display()
            )
        }
        result => result?,
    };

    let (spool, worker) = SpoolHandle::new(spool, Arc::new(Metrics::new()?), clock.clone());
    let worker_exit = worker.spawn()?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let result = spool.change(change, clock.now()).await;
        drop(spool);
        worker_exit.await??;
        Ok(result?)
    })
}
