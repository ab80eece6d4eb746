//! `packetboat spool`: looks into a spool and changes it, whether its agent runs or not.

mod change;
mod replay;

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use forwarder::{Clock, Wall};

use crate::cli::Failure;
use crate::cli::one_line::OneLine;
use crate::cli::spool::change::{DiscardArguments, MoveArguments, RetryArguments};
pub(super) use crate::cli::spool::change::{answer_of, ask_agent};
use crate::cli::spool::replay::ReplayArguments;
use crate::humanize::grouped;
use crate::node::control::Request;
use crate::spool::{BatchFilter, DeadLetter, Inspection, RestingBatch, StoredBatch};

#[derive(Debug, Subcommand)]
pub(super) enum SpoolCommand {
    /// Show for each link how many metrics wait, were delivered, dropped and set aside, and how many it holds
    Status(SpoolArguments),
    /// Count every row and check every batch again; exit code 1 if anything is wrong
    Verify(SpoolArguments),
    /// Write the stored lines to standard output, oldest first, in the format of Graphite's plaintext port
    Export(ExportArguments),
    /// Retry now what was set aside, instead of when its time comes
    Retry(RetryArguments),
    /// Send again what the next hop confirmed within some time, if the link has `hold`
    Replay(ReplayArguments),
    /// Give the batches of one link to another link, which then sends them
    Move(MoveArguments),
    /// Delete batches that are set aside, or that wait to be sent; they count as dropped
    Discard(DiscardArguments),
    /// Show the lines that were refused: when, from whom, why
    #[command(alias = "rejects")]
    DeadLetters {
        #[command(flatten)]
        spool: SpoolArguments,
        /// Show only lines that were refused within this time, such as 15m or 2h
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        since: Option<Duration>,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SpoolArguments {
    /// The directory of the spool, as `spool.dir` in the topology
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Without an option that names a state, the command writes batches in every state.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ExportArguments {
    #[command(flatten)]
    spool: SpoolArguments,
    /// Only batches of this link
    #[arg(long)]
    link: Option<String>,
    /// Batches that wait to be sent, including resting ones
    #[arg(long)]
    waiting: bool,
    /// Batches that the next hop refused by name
    #[arg(long)]
    set_aside: bool,
    /// Batches that the running agent holds back for a while, because they may be at fault
    #[arg(long)]
    resting: bool,
    /// Write the batch number (ORIGIN:EPOCH:SEQ) and the queue in front of each line, separated by tabs
    #[arg(long)]
    numbers: bool,
}

pub(super) fn run(command: &SpoolCommand) -> Result<(), Failure> {
    match command {
        SpoolCommand::Status(spool) => status(&Inspection::open(&spool.dir)?),
        SpoolCommand::Verify(spool) => verify(&Inspection::open(&spool.dir)?),
        SpoolCommand::Export(arguments) => export(arguments),
        SpoolCommand::Retry(arguments) => arguments.run(),
        SpoolCommand::Replay(arguments) => arguments.run(),
        SpoolCommand::Move(arguments) => arguments.run(),
        SpoolCommand::Discard(arguments) => arguments.run(),
        SpoolCommand::DeadLetters { spool, since, json } => {
            dead_letters(&Inspection::open(&spool.dir)?, since.unwrap_or(Duration::MAX), *json)
        }
    }
}

fn status(spool: &Inspection) -> Result<(), Failure> {
    let number = |number: i64| grouped(number.unsigned_abs());
    let mut out = io::stdout().lock();
    writeln!(
        out,
        "{:<24} {:>14} {:>10} {:>16} {:>14} {:>12} {:>12} {:>12}",
        "link", "backlog", "batches", "bytes", "delivered", "held", "aside", "dropped"
    )?;
    for link in spool.links()? {
        writeln!(
            out,
            "{:<24} {:>14} {:>10} {:>16} {:>14} {:>12} {:>12} {:>12}",
            link.name,
            number(link.backlog.lines),
            number(link.backlog.batches),
            number(link.backlog.bytes),
            number(link.delivered.lines),
            number(link.held.lines),
            number(link.aside.lines),
            number(link.dropped_lines())
        )?;
    }
    Ok(())
}

fn verify(spool: &Inspection) -> Result<(), Failure> {
    let faults = spool.verify()?;
    let mut out = io::stdout().lock();
    if !faults.is_empty() {
        // A closed standard output does not change the exit code.
        drop(faults.iter().try_for_each(|fault| writeln!(out, "{fault}")));
        return Err(anyhow::anyhow!("{} faults in the spool", faults.len()).into());
    }
    writeln!(out, "no faults: the counters match the rows, and every batch matches its checksum")?;
    Ok(())
}

fn export(arguments: &ExportArguments) -> Result<(), Failure> {
    let ExportArguments { spool, link, waiting, set_aside, resting, numbers } = arguments;
    let spool_file = Inspection::open(&spool.dir)?;
    let all = !(*waiting || *set_aside || *resting);
    // Only a running agent has resting batches.
    let resting: Option<Vec<RestingBatch>> =
        if *resting { ask_agent(&spool.dir, &Request::Resting)? } else { None };
    let filter = BatchFilter {
        link: link.as_deref(),
        waiting: *waiting || all,
        set_aside: *set_aside || all,
        resting: resting.as_deref().unwrap_or_default(),
    };
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut unreadable = 0_u64;
    let shown = spool_file.batches(&filter, |StoredBatch { number, queue, lines, .. }| match lines {
        Ok(lines) if *numbers => {
            let number = number.shown();
            let mut each = lines.split_inclusive(|&byte| byte == b'\n');
            each.try_for_each(|line| write!(out, "{number}\t{queue}\t").and_then(|()| out.write_all(line)))
        }
        Ok(lines) => out.write_all(&lines),
        Err(error) => {
            unreadable += 1;
            // If standard error is closed, the exit code still reports the failure.
            drop(writeln!(io::stderr(), "batch {} cannot be read: {error}", number.shown()));
            Ok(())
        }
    });
    match unreadable {
        0 => {
            shown?;
            Ok(out.flush()?)
        }
        count => {
            Err(anyhow::anyhow!("{count} batches cannot be read; `packetboat spool verify` tells more")
                .into())
        }
    }
}

fn dead_letters(spool: &Inspection, since: Duration, json: bool) -> Result<(), Failure> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    spool.dead_letters(Clock::system().now() - since, |letter| {
        if json {
            serde_json::to_writer(&mut out, &letter)?;
            writeln!(out)
        } else {
            show(&mut out, &letter)
        }
    })?;
    out.flush()?;
    Ok(())
}

/// Writes time, input, sender, reason, line and any hint, separated by tabs, so that `cut` can split them.
fn show(out: &mut impl Write, letter: &DeadLetter) -> io::Result<()> {
    let at = humantime::format_rfc3339_millis(std::time::UNIX_EPOCH + letter.at_ms.since(Wall::EPOCH));
    let DeadLetter { input, sender, reason, line, hint, .. } = letter;
    let (sender, reason, line) = (OneLine(sender), OneLine(reason), OneLine(line));
    let hint = hint.map(|hint| format!("\t({hint})")).unwrap_or_default();
    writeln!(out, "{at}\t{input}\t{sender}\t{reason}\t{line}{hint}")
}
