//! `packetboat spool export`: prints the metrics in a spool, to rescue them or to look for a data point.

use std::io::{self, Write};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use clap::Args;
use forwarder::batch::name_and_timestamp;
use forwarder::remote_write::LineConversionOmissions;
use forwarder::{Clock, TimeRange, WallTime};
use spool::{BatchInBackoff, ReadOnlySpool, SpoolChangeError, StoredBatch, StoredBatchFilter};
use status::losses::format_date_time;
use topology::humanize::format_count;
use topology::model::NamePattern;

use super::change::ensure_no_unacked_evicted;
use super::note_open_buckets;
use super::selector::SpoolSelectorArguments;
use crate::cli::CliError;
use crate::cli::control::query_agent;
use crate::cli::pattern_argument::parse_pattern_argument;
use crate::cli::time_argument::{TimeArgument, describe_time_range, parse_time_argument, time_range};
use crate::node::control::ControlRequest;

/// Exports all undelivered batches unless an option selects a state.
#[derive(Debug, Args)]
pub(in crate::cli) struct SpoolExportArguments {
    #[command(flatten)]
    spool: SpoolSelectorArguments,
    /// Export only metrics whose names match this pattern, such as 'web.**' or '{web,db}.*.load'
    #[arg(long = "match", value_name = "PATTERN", value_parser = parse_pattern_argument)]
    pattern: Option<NamePattern>,
    /// Export only metrics with a timestamp since this time (UTC): 09:10 (the most recent 09:10), "2026-12-18 09:10", or
    /// 2h for two hours ago
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    from: Option<TimeArgument>,
    /// Export only metrics with a timestamp up to and including this minute or second
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    to: Option<TimeArgument>,
    /// Export only batches for this link
    #[arg(long)]
    link: Option<String>,
    /// Export the held batches as well as the undelivered ones
    #[arg(long)]
    all: bool,
    /// Export queued and unacknowledged batches, including those in retry backoff
    #[arg(long)]
    waiting: bool,
    /// Export batches that a broker has confirmed and no consumer has acknowledged
    #[arg(long)]
    unacknowledged: bool,
    /// Export batches that the next hop explicitly rejected
    #[arg(long)]
    set_aside: bool,
    /// Export batches that the running agent has put in retry backoff because they may have caused a failure
    #[arg(long)]
    resting: bool,
    /// Export batches that were delivered, and are retained for replay
    #[arg(long)]
    held: bool,
    /// Prefix each line with its batch sequence number (ORIGIN:EPOCH:SEQ) and queue, separated by tabs
    #[arg(long)]
    numbers: bool,
}

/// What an export has printed, and what it could not print.
#[derive(Debug, Default)]
struct ExportTotals {
    has_lines: bool,
    unreadable_batches: u64,
    omissions: LineConversionOmissions,
}

impl SpoolExportArguments {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let timestamps = self.timestamp_range()?;
        let dir = self.spool.find_dir_to_read()?;
        let spool = ReadOnlySpool::open(&dir)?;
        self.ensure_link_exists(&spool)?;
        if let Some(range) = timestamps {
            print_note(&format!(
                "selecting by timestamp, not by delivery time: {}",
                describe_time_range(range)
            ));
        }
        note_open_buckets(&spool)?;

        let batches_in_backoff = self.batches_in_backoff(&dir)?;
        let exports_undelivered = self.all || !self.selects_states();
        let filter = StoredBatchFilter {
            link: self.link.as_deref(),
            queued: self.waiting || exports_undelivered,
            unacknowledged: self.unacknowledged || self.waiting || exports_undelivered,
            set_aside: self.set_aside || exports_undelivered,
            held: self.held || self.all,
            in_backoff: &batches_in_backoff,
            timestamps,
        };

        let mut out = io::BufWriter::new(io::stdout().lock());
        let mut totals = ExportTotals::default();
        let result =
            spool.visit_batches(&filter, |batch| self.write_batch(batch, timestamps, &mut out, &mut totals));

        // Report corruption even if writing has failed too.
        ensure_all_batches_read(totals.unreadable_batches)?;
        result?;
        out.flush()?;

        if self.is_search() && !totals.has_lines {
            print_note("no metric matches");
        }
        self.note_what_is_left_out(&spool, &filter, totals.has_lines);
        if self.is_search() {
            self.note_dropped_metrics(&spool, timestamps);
        }

        if filter.unacknowledged {
            ensure_no_unacked_evicted(&dir, self.link.as_deref())?;
        }
        match ensure_no_sample_omitted(totals.omissions) {
            // The omitted samples may have nothing to do with a search.
            Err(error) if self.is_search() => print_note(&error.to_string()),
            result => result?,
        }
        Ok(())
    }

    fn selects_states(&self) -> bool {
        self.waiting || self.unacknowledged || self.set_aside || self.resting || self.held
    }

    fn is_search(&self) -> bool {
        self.pattern.is_some() || self.from.is_some() || self.to.is_some()
    }

    fn includes_link(&self, name: &str) -> bool {
        self.link.as_ref().is_none_or(|link| link == name)
    }

    fn timestamp_range(&self) -> Result<Option<TimeRange>> {
        Ok(match (self.from, self.to) {
            (Some(from), to) => Some(time_range(from, to, Clock::system().now())?),
            (None, Some(to)) => Some(TimeRange { first: WallTime::EPOCH, last: to.period.last }),
            (None, None) => None,
        })
    }

    /// An empty export would suggest that a misspelled link has no backlog.
    fn ensure_link_exists(&self, spool: &ReadOnlySpool) -> Result<()> {
        let Some(name) = &self.link else { return Ok(()) };

        let known: Vec<String> = spool.link_reports()?.into_iter().map(|link| link.name).collect();
        if !known.contains(name) {
            bail!(SpoolChangeError::NoSuchLink { name: name.clone(), known });
        }
        Ok(())
    }

    /// Retry backoff state exists only in a running agent.
    fn batches_in_backoff(&self, dir: &Path) -> Result<Vec<BatchInBackoff>> {
        if !self.resting {
            return Ok(Vec::new());
        }
        Ok(query_agent(dir, &ControlRequest::ListBatchesInBackoff)?.unwrap_or_default())
    }

    fn write_batch(
        &self,
        StoredBatch { global_id, queue, lines, omitted, .. }: StoredBatch,
        timestamps: Option<TimeRange>,
        out: &mut impl Write,
        totals: &mut ExportTotals,
    ) -> io::Result<()> {
        totals.omissions += omitted;
        let global_id = global_id.to_public_string();
        let lines = match lines {
            Ok(lines) => lines,
            Err(error) => {
                totals.unreadable_batches += 1;
                // If standard error is closed, the exit code still reports the failure.
                drop(writeln!(io::stderr(), "batch {global_id} cannot be read: {error}"));
                return Ok(());
            }
        };
        if !self.is_search() && !self.numbers {
            return out.write_all(&lines);
        }

        let mut start = 0;
        for newline in memchr::memchr_iter(b'\n', &lines) {
            let line = &lines[start..=newline];
            start = newline + 1;
            if !is_line_selected(line, self.pattern.as_ref(), timestamps) {
                continue;
            }

            totals.has_lines = true;
            if self.numbers {
                write!(out, "{global_id}\t{queue}\t")?;
            }
            out.write_all(line)?;
        }
        Ok(())
    }

    /// Says which delivered metrics the export lacks. Corrupt counters must not make it fail.
    fn note_what_is_left_out(&self, spool: &ReadOnlySpool, filter: &StoredBatchFilter<'_>, has_lines: bool) {
        if self.selects_states() && !filter.held {
            return;
        }

        if !filter.held {
            let links = spool.link_reports().unwrap_or_default();
            let held_per_link = links.iter().filter(|link| self.includes_link(&link.name));
            if let Some(lines @ 1..) = held_per_link.map(|link| link.held.lines).max() {
                let metrics = format_count(lines.unsigned_abs(), "held metric", "held metrics");
                print_note(&format!("left out {metrics} after delivery; add --all to include them"));
                return;
            }
            if !self.is_search() {
                return;
            }
        }

        let mut horizons = spool.replay_horizons().unwrap_or_default();
        horizons.retain(|horizon| self.includes_link(&horizon.link));
        // A link without `hold`, such as a local copy, usually carries metrics that another link holds.
        let found_nothing = self.is_search() && !has_lines;
        if !found_nothing && horizons.iter().any(|horizon| horizon.keeps_batches) {
            horizons.retain(|horizon| horizon.keeps_batches);
        }

        let from = filter.timestamps.map_or(WallTime::EPOCH, |range| range.first);
        for horizon in horizons {
            if let Some(time) = horizon.purged_until.filter(|time| *time >= from) {
                print_note(&format!(
                    "link {} no longer has all metrics that it delivered until {} UTC; `hold` keeps them for longer",
                    horizon.link,
                    format_date_time(time)
                ));
            }
        }
    }

    /// Says if the agent has dropped metrics that it may have accepted with these `timestamps`.
    fn note_dropped_metrics(&self, spool: &ReadOnlySpool, timestamps: Option<TimeRange>) {
        let from = timestamps.map_or(WallTime::EPOCH, |range| range.first);
        let mut losses = spool.losses().unwrap_or_default();
        losses.retain(|loss| loss.link.is_empty() || self.includes_link(&loss.link));

        if losses.iter().any(|loss| loss.accepted_last_ms >= from) {
            print_note("the agent has dropped metrics that may match; `packetboat outages` lists them");
        }
    }
}

fn is_line_selected(line: &[u8], pattern: Option<&NamePattern>, timestamps: Option<TimeRange>) -> bool {
    let (name, timestamp) = name_and_timestamp(line);
    if pattern.is_some_and(|pattern| !pattern.matches(name)) {
        return false;
    }
    let Some(range) = timestamps else { return true };

    let timestamp = String::from_utf8_lossy(timestamp);
    let (seconds, _fraction) = timestamp.split_once('.').unwrap_or((&timestamp, ""));
    seconds
        .parse()
        .is_ok_and(|seconds| (range.first.seconds()..=range.last.seconds()).contains(&seconds))
}

fn print_note(text: &str) {
    drop(writeln!(io::stderr(), "note: {text}"));
}

fn ensure_all_batches_read(unreadable_batches: u64) -> Result<()> {
    ensure!(
        unreadable_batches == 0,
        "{} cannot be read; run `packetboat spool verify` for details",
        format_count(unreadable_batches, "batch", "batches")
    );
    Ok(())
}

/// Fails if an export lacks samples, so that nobody deletes the spool in the belief that it has been saved.
fn ensure_no_sample_omitted(omissions: LineConversionOmissions) -> Result<()> {
    let mut missing = Vec::new();
    if omissions.long_samples > 0 {
        missing.push(format_count(
            omissions.long_samples,
            "sample with very long labels",
            "samples with very long labels",
        ));
    }
    if omissions.histograms > 0 {
        missing.push(format_count(omissions.histograms, "native histogram", "native histograms"));
    }

    ensure!(
        missing.is_empty(),
        "the export lacks {}, which text lines cannot represent; keep the spool, and let an agent deliver them",
        missing.join(" and ")
    );
    Ok(())
}
