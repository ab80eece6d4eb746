//! `packetboat spool`: inspects and modifies the spool of a running or stopped node.

mod change;
mod discard;
mod export;
mod link_status;
mod replay;
mod selector;

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Subcommand;
use forwarder::{Clock, WallTime};
use spool::{DeadLetter, ReadOnlySpool};
use topology::humanize::format_count;

use crate::cli::escape::EscapedLine;
use crate::cli::pipe::{PipeTolerantWriter, ignore_broken_pipe};
use crate::cli::spool::change::{SpoolMoveArguments, SpoolRetryArguments};
use crate::cli::spool::discard::SpoolDiscardArguments;
use crate::cli::spool::export::SpoolExportArguments;
use crate::cli::spool::replay::SpoolReplayArguments;
use crate::cli::spool::selector::SpoolSelectorArguments;
use crate::cli::{CliError, wrap};

#[derive(Debug, Subcommand)]
pub(super) enum SpoolSubcommand {
    /// Show the backlog of each link, and its delivered, set-aside, held and dropped metrics
    Status {
        #[command(flatten)]
        spool: SpoolSelectorArguments,
        /// Print the links as a JSON array, with the keys of `spool.links` in `/status.json`
        #[arg(long)]
        json: bool,
    },
    /// Verify the spool's counters and batch checksums; exits with 1 if there are errors
    Verify(SpoolSelectorArguments),
    /// Print or search the metrics in the spool, in Graphite plaintext format and oldest first
    Export(SpoolExportArguments),
    /// Retry set-aside (quarantined) batches now, without waiting for the next scheduled retry
    Retry(SpoolRetryArguments),
    /// Resend the held metrics that were delivered in a time range
    Replay(SpoolReplayArguments),
    /// Move the backlog of one link to another link
    Move(SpoolMoveArguments),
    /// Delete set-aside or waiting batches; their metrics count as dropped
    Discard(SpoolDiscardArguments),
    /// Show rejected lines with their time, sender and reason
    DeadLetters {
        #[command(flatten)]
        spool: SpoolSelectorArguments,
        /// Show only rejections newer than this, such as 15m or 2h
        #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = topology::mistyped::parse_age)]
        since: Option<Duration>,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
        /// End the warning about lines that a login was not allowed to send. The lines are kept
        #[arg(long, conflicts_with_all = ["since", "json"])]
        mark_reviewed: bool,
    },
}

pub(super) fn run(command: &SpoolSubcommand) -> Result<(), CliError> {
    match command {
        SpoolSubcommand::Status { spool, json } => {
            link_status::print_status(&spool.find_dir_to_read()?, *json)
        }
        SpoolSubcommand::Verify(spool) => verify(&ReadOnlySpool::open(&spool.find_dir_to_read()?)?),
        // An export rescues data, so it fails if its reader closes the pipe early.
        SpoolSubcommand::Export(arguments) => arguments.run(),
        SpoolSubcommand::Retry(arguments) => arguments.run(),
        SpoolSubcommand::Replay(arguments) => arguments.run(),
        SpoolSubcommand::Move(arguments) => arguments.run(),
        SpoolSubcommand::Discard(arguments) => arguments.run(),
        SpoolSubcommand::DeadLetters { spool, mark_reviewed: true, .. } => mark_reviewed(&spool.find_dir()?),
        SpoolSubcommand::DeadLetters { spool, since, json, .. } => ignore_broken_pipe(print_dead_letters(
            &ReadOnlySpool::open(&spool.find_dir_to_read()?)?,
            since.unwrap_or(Duration::MAX),
            *json,
        )),
    }
}

/// Mentions the points of aggregates, which belong to no link and cannot be exported.
fn note_open_buckets(spool: &ReadOnlySpool) -> Result<(), CliError> {
    // Corrupt counters must not prevent an export.
    if let Ok(points @ 1..) = spool.open_bucket_points() {
        let points = format_count(points.unsigned_abs(), "point", "points");
        writeln!(
            io::stderr(),
            "note: the spool also has {points} in open aggregation buckets; only a running agent writes their results"
        )?;
    }
    Ok(())
}

fn verify(spool: &ReadOnlySpool) -> Result<(), CliError> {
    let errors = spool.verify()?;
    let mut out = PipeTolerantWriter(wrap::stdout());
    if errors.is_empty() {
        writeln!(out, "no errors: the counters match the rows, and every batch matches its checksum")?;
        return Ok(());
    }

    for error in &errors {
        writeln!(out, "{error}")?;
    }
    Err(anyhow!("found {} in the spool", format_count(errors.len() as u64, "error", "errors")).into())
}

fn mark_reviewed(dir: &Path) -> Result<(), CliError> {
    // Any other directory is a mistake.
    ReadOnlySpool::open(dir)?;

    spool::mark_dead_letters_reviewed(dir, Clock::system().now())
        .with_context(|| format!("cannot write to {}; run the command as root", dir.display()))?;
    writeln!(wrap::stdout(), "the dead letters so far are marked as reviewed, and are kept")?;
    Ok(())
}

fn print_dead_letters(spool: &ReadOnlySpool, since: Duration, json: bool) -> Result<(), CliError> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    spool.visit_dead_letters(Clock::system().now() - since, |letter| {
        if json {
            serde_json::to_writer(&mut out, &letter)?;
            writeln!(out)
        } else {
            write_dead_letter(&mut out, &letter)
        }
    })?;
    out.flush()?;
    Ok(())
}

/// Writes the timestamp, input, sender, reason, line and optional hint, tab-separated for use with `cut`.
fn write_dead_letter(out: &mut impl Write, letter: &DeadLetter) -> io::Result<()> {
    let timestamp =
        humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + letter.at_ms.since(WallTime::EPOCH));
    let DeadLetter { input, sender, reason, line, hint, .. } = letter;
    let sender = EscapedLine(sender);
    let reason = EscapedLine(reason);
    let line = EscapedLine(line);
    let hint = hint.map(|hint| format!("\t({hint})")).unwrap_or_default();

    writeln!(out, "{timestamp}\t{input}\t{sender}\t{reason}\t{line}{hint}")
}
