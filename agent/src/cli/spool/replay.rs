//! `packetboat spool replay`: resends metrics that the next hop has confirmed, for example after a Graphite disk loss.

use std::io::{self, Write as _};
use std::path::Path;

use anyhow::{Result, bail, ensure};
use clap::Args;
use forwarder::{Clock, TimeRange, WallTime};
use spool::{BatchSelection, ReadOnlySpool, ReplayHorizon, ReplaySelection, SpoolChange, SpoolChangeAction};
use status::losses::{format_date_time, format_time_range};
use topology::humanize::format_count;
use topology::model::NamePattern;

use crate::cli::CliError;
use crate::cli::control::query_agent;
use crate::cli::pattern_argument::parse_pattern_argument;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::replay_range::{ReplayRangeArguments, describe_replay_range};
use crate::cli::spool::change::{DryRunSelection, apply_via_agent_or_directly, preview_and_apply};
use crate::cli::spool::selector::SpoolSelectorArguments;
use crate::node::control::ControlRequest;

const ENABLE_HOLD_REMEDY: &str = "set `hold: { for: 24h }` on the link in the topology and reload the agent";
const REMOVED_LINK_REMEDY: &str =
    " (no longer in the topology: add a link with that name and `hold`, reload, then replay)";

/// Which batches of the time range a replay sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplayBatchScope {
    All,
    NotYetReplayed,
}

#[derive(Debug, Args)]
pub(in crate::cli) struct SpoolReplayArguments {
    #[command(flatten)]
    spool: SpoolSelectorArguments,
    #[command(flatten)]
    range: ReplayRangeArguments,
    /// Replay only metrics whose names match this pattern, such as 'web.**' or '{web,db}.*.load'
    #[arg(long = "match", value_name = "PATTERN", value_parser = parse_pattern_argument)]
    pattern: Option<NamePattern>,
    /// Replay only on this link
    #[arg(long)]
    link: Option<String>,
    /// Include metrics that have already been replayed since --from
    #[arg(long)]
    again: bool,
    /// Show what would be replayed, without sending anything
    #[arg(long)]
    dry_run: bool,
}

impl SpoolReplayArguments {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let now = Clock::system().now();
        let range = self.range.to_time_range(now)?;
        let TimeRange { first: from, last: to } = range;
        let dir = &self.spool.find_dir()?;
        writeln!(PipeTolerantWriter(io::stderr()), "note: {}", describe_replay_range(range))?;

        let status = query_agent(dir, &ControlRequest::Status)?;
        match self
            .range
            .ensure_rollups_are_safe(status.as_ref(), self.link.as_deref(), now)
        {
            Err(error) if self.dry_run => writeln!(PipeTolerantWriter(io::stderr()), "warning: {error}")?,
            result => result?,
        }

        let replay_change = |scope: ReplayBatchScope| SpoolChange {
            selection: BatchSelection { link: self.link.clone(), ..BatchSelection::default() },
            action: SpoolChangeAction::Replay(ReplaySelection {
                is_precaution: false,
                confirmed_ms: from..=to,
                pattern: self.pattern.as_ref().map(|pattern| pattern.as_str().to_owned()),
                only_once: scope == ReplayBatchScope::NotYetReplayed,
                window: None,
                until_now: to >= now,
                lost_ms: None,
                database: None,
            }),
            is_dry_run: self.dry_run,
        };
        let horizons = ReadOnlySpool::open(dir)?.replay_horizons()?;

        let mut skipped_lines = 0;
        if !self.again {
            let all_lines = Self::count_lines_in_dry_run(dir, replay_change(ReplayBatchScope::All))?;
            let unreplayed_lines =
                Self::count_lines_in_dry_run(dir, replay_change(ReplayBatchScope::NotYetReplayed))?;
            skipped_lines = all_lines.saturating_sub(unreplayed_lines);
        }

        let scope = if self.again {
            ReplayBatchScope::All
        } else {
            ReplayBatchScope::NotYetReplayed
        };
        let change_match = preview_and_apply(dir, &replay_change(scope), "to be replayed")?;
        if skipped_lines > 0 {
            let reason = "they were already replayed or are queued for a replay; use --again to include them";
            writeln!(
                PipeTolerantWriter(io::stdout()),
                "skipped {} because {reason}",
                format_count(skipped_lines, "metric", "metrics")
            )?;
        } else if change_match == DryRunSelection::NoBatches {
            self.fail_with_empty_replay_reason(dir)?;
        }

        Ok(self.ensure_range_covered(horizons, from)?)
    }

    /// Returns the number of lines that `change` selects, without applying it.
    fn count_lines_in_dry_run(dir: &Path, change: SpoolChange) -> Result<u64> {
        let links = apply_via_agent_or_directly(dir, &SpoolChange { is_dry_run: true, ..change })?;
        Ok(links.iter().map(|link| link.lines).sum())
    }

    /// Fails if a link had already deleted deliveries from after `--from`.
    fn ensure_range_covered(&self, horizons: Vec<ReplayHorizon>, from: WallTime) -> Result<()> {
        let mut shortfalls = Vec::new();
        for ReplayHorizon { link, keeps_batches, purged_until } in horizons {
            let Some(purged_until) = purged_until.filter(|time| *time >= from) else {
                continue;
            };
            match &self.link {
                Some(selected) if *selected != link => {}
                None if !keeps_batches => {
                    writeln!(PipeTolerantWriter(io::stdout()), "skipped link {link}, which has no `hold`")?
                }
                _ => shortfalls.push(format!(
                    "link {link} no longer has all metrics that it delivered until {} UTC",
                    format_date_time(purged_until)
                )),
            }
        }

        ensure!(
            shortfalls.is_empty(),
            "the replay covers only part of the time range: {}. To keep more, set or raise the link's `hold`, and check \
             the spool's `max_size`",
            shortfalls.join(", ")
        );
        Ok(())
    }

    /// Returns an error that explains why there is nothing to replay.
    fn fail_with_empty_replay_reason(&self, dir: &Path) -> Result<()> {
        let spool = ReadOnlySpool::open(dir)?;
        let is_selected = |name: &str| self.link.as_ref().is_none_or(|link| link == name);
        let mut held_ranges = spool.held_confirmation_times()?;
        held_ranges.retain(|held| is_selected(&held.link));

        if held_ranges.is_empty() {
            let link = match &self.link {
                Some(link) => format!("link {link} does not"),
                None => "the links do not".to_owned(),
            };
            let links = spool
                .link_reports()?
                .into_iter()
                .filter(|link| is_selected(&link.name));
            match links.map(|link| link.backlog.lines.unsigned_abs()).sum() {
                0 => bail!("{link} hold confirmed metrics: {ENABLE_HOLD_REMEDY}"),
                lines => bail!(
                    "{link} currently hold confirmed metrics; {} still queued, including any from an \
                     earlier replay. If the link has no `hold`, {ENABLE_HOLD_REMEDY}",
                    format_count(lines, "metric is", "metrics are")
                ),
            }
        }

        let mut descriptions = Vec::new();
        for held in &held_ranges {
            let period = format_time_range(held.confirmed_at.first, held.confirmed_at.last, "");
            let remedy = if held.is_declared { "" } else { REMOVED_LINK_REMEDY };
            descriptions.push(format!("link {} holds metrics confirmed {period} UTC{remedy}", held.link));
        }
        let selection = if self.pattern.is_some() {
            " that matches the pattern"
        } else {
            ""
        };
        bail!("nothing to replay in that time range{selection}; {}", descriptions.join(", "));
    }
}
