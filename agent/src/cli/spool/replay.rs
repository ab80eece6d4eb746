//! `packetboat spool replay`: resends metrics that the next hop has confirmed, for example after a Graphite disk loss.

use std::io::{self, Write as _};

use anyhow::{Result, bail, ensure};
use clap::Args;
use forwarder::humanize::grouped;
use forwarder::{Clock, Period, Wall};
use spool::{Change, ChangeAction, Inspection, ReplayHorizon, Selection};
use topology::model::Pattern;

use crate::cli::Failure;
use crate::cli::replay_range::{ReplayRange, warn_if_old};
use crate::cli::spool::SpoolArguments;
use crate::cli::spool::change::{ask, change_any};
use crate::status::losses::{minute, range};

const TURN_ON: &str = "set `hold: { for: 24h }` on the link in the topology and reload the agent";
const REMOVED: &str =
    " (no longer in the topology: add a link with that name and `hold`, reload, then replay)";

#[derive(Debug, Args)]
pub(in crate::cli) struct ReplayArguments {
    #[command(flatten)]
    spool: SpoolArguments,
    #[command(flatten)]
    range: ReplayRange,
    /// Replay only metrics whose names match this pattern, such as 'web.**'
    #[arg(long = "match", value_name = "PATTERN", value_parser = Pattern::parse)]
    pattern: Option<Pattern>,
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

impl ReplayArguments {
    pub(super) fn run(&self) -> Result<(), Failure> {
        let now = Clock::system().now();
        let Period { first: from, last: to } = self.range.checked(now)?;
        warn_if_old(from, now, self.dry_run)?;

        let replay_change = |only_once, is_dry_run| Change {
            selection: Selection { link: self.link.clone(), ..Selection::default() },
            action: ChangeAction::Replay {
                confirmed_ms: from..=to,
                pattern: self.pattern.as_ref().map(|pattern| pattern.as_str().to_owned()),
                only_once,
                until_now: to >= now,
            },
            is_dry_run,
        };
        let horizons = Inspection::open(&self.spool.dir)?.replay_horizons()?;

        let mut skipped_lines = 0;
        if !self.again {
            let all_lines = self.count_lines(&replay_change(false, true))?;
            let unreplayed_lines = self.count_lines(&replay_change(true, true))?;
            skipped_lines = all_lines.saturating_sub(unreplayed_lines);
        }

        let has_matches =
            change_any(&self.spool, &replay_change(!self.again, self.dry_run), "to be replayed")?;
        if skipped_lines > 0 {
            let reason = "they were already replayed; use --again to include them";
            writeln!(io::stdout(), "skipped {} metrics because {reason}", grouped(skipped_lines))?;
        } else if !has_matches {
            self.explain_nothing()?;
        }

        Ok(self.ensure_covered(horizons, from)?)
    }

    /// Returns the number of lines that `dry_run` selects.
    fn count_lines(&self, dry_run: &Change) -> Result<u64> {
        let links = ask(&self.spool.dir, dry_run)?;
        Ok(links.iter().map(|link| link.lines).sum())
    }

    /// Fails if a link had already deleted deliveries from after `--from`.
    fn ensure_covered(&self, horizons: Vec<ReplayHorizon>, from: Wall) -> Result<()> {
        let mut shortfalls = Vec::new();
        for ReplayHorizon { link, keeps_batches, purged_until } in horizons {
            let Some(purged_until) = purged_until.filter(|time| *time >= from) else { continue };
            match &self.link {
                Some(selected) if *selected != link => {}
                None if !keeps_batches => writeln!(io::stdout(), "skipped link {link}, which has no `hold`")?,
                _ => shortfalls.push(format!(
                    "link {link} no longer has all metrics that it delivered until {} UTC",
                    minute(purged_until)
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
    fn explain_nothing(&self) -> Result<()> {
        let spool = Inspection::open(&self.spool.dir)?;
        let is_selected = |name: &str| self.link.as_ref().is_none_or(|link| link == name);
        let mut held_ranges = spool.held()?;
        held_ranges.retain(|held| is_selected(&held.link));

        if held_ranges.is_empty() {
            let link = match &self.link {
                Some(link) => format!("link {link} does not"),
                None => "the links do not".to_owned(),
            };
            let links = spool.links()?.into_iter().filter(|link| is_selected(&link.name));
            match links.map(|link| link.backlog.lines.unsigned_abs()).sum() {
                0 => bail!("{link} hold confirmed metrics: {TURN_ON}"),
                lines => bail!(
                    "{link} currently hold confirmed metrics; {} metrics are still queued, including any from an \
                     earlier replay. If the link has no `hold`, {TURN_ON}",
                    grouped(lines)
                ),
            }
        }

        let mut descriptions = Vec::new();
        for held in &held_ranges {
            let period = range(held.confirmed.first, held.confirmed.last, "");
            let remedy = if held.is_declared { "" } else { REMOVED };
            descriptions.push(format!("link {} holds metrics confirmed {period} UTC{remedy}", held.link));
        }
        bail!("nothing to replay in that time range; {}", descriptions.join(", "));
    }
}
