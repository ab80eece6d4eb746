//! `packetboat spool replay`: resends metrics that the next hop has confirmed, for example after a Graphite disk loss.

use std::io::{self, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail, ensure};
use clap::Args;
use forwarder::humanize::grouped;
use forwarder::{Clock, Wall};
use spool::{Change, ChangeAction, Inspection, ReplayHorizon, Selection};
use topology::model::Pattern;

use crate::cli::Failure;
use crate::cli::spool::SpoolArguments;
use crate::cli::spool::change::{ask, change_any};
use crate::status::losses::{day, minute, range};

const DAY: Duration = Duration::from_secs(24 * 3600);
const TURN_ON: &str = "set `hold: { for: 24h }` on the link in the topology and reload the agent";
const REMOVED: &str =
    " (no longer in the topology: add a link with that name and `hold`, reload, then replay)";

#[derive(Debug, Args)]
pub(in crate::cli) struct ReplayArguments {
    #[command(flatten)]
    spool: SpoolArguments,
    /// Replay metrics that the next hop confirmed since this time (UTC): 09:10 (the most recent 09:10), "2026-12-18
    /// 09:10", or 2h for two hours ago
    #[arg(long, value_name = "TIME", value_parser = time)]
    from: Wall,
    /// Replay metrics confirmed up to this time; defaults to now
    #[arg(long, value_name = "TIME", value_parser = time)]
    to: Option<Wall>,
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
        let from = self.from;
        let to = self.to.unwrap_or(now);
        if to < from {
            let (from, to) = (range(from, from, ""), range(to, to, ""));
            return Err(
                anyhow::anyhow!("`--from` ({from} UTC) is after `--to` ({to}); include the date").into()
            );
        }
        let replay = |only_once, is_dry_run| Change {
            selection: Selection { link: self.link.clone(), ..Selection::default() },
            action: ChangeAction::Replay {
                confirmed_ms: from..=to,
                pattern: self.pattern.as_ref().map(|pattern| pattern.as_str().to_owned()),
                only_once,
                until_now: to >= now,
            },
            is_dry_run,
        };
        let lines = |only_once| -> Result<u64> {
            Ok(ask(&self.spool.dir, &replay(only_once, true))?.iter().map(|touched| touched.lines).sum())
        };
        let horizons = Inspection::open(&self.spool.dir)?.replay_horizons()?;
        let left_out = if self.again { 0 } else { lines(false)?.saturating_sub(lines(true)?) };
        let is_sent = change_any(&self.spool, &replay(!self.again, self.dry_run), "to be replayed")?;
        if left_out > 0 {
            let why = "they were already replayed; use --again to include them";
            writeln!(io::stdout(), "skipped {} metrics because {why}", grouped(left_out))?;
        } else if !is_sent {
            self.explain_nothing()?;
        }
        Ok(self.ensure_covered(horizons)?)
    }

    /// Fails if a link had already deleted deliveries from after `--from`.
    fn ensure_covered(&self, horizons: Vec<ReplayHorizon>) -> Result<()> {
        let mut shortfalls = Vec::new();
        for ReplayHorizon { link, keeps_batches, purged_until } in horizons {
            let Some(purged_until) = purged_until.filter(|time| *time >= self.from) else { continue };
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
        let mut held = spool.held()?;
        held.retain(|held| is_selected(&held.link));
        if held.is_empty() {
            let link = self
                .link
                .as_ref()
                .map_or("the links do not".to_owned(), |link| format!("link {link} does not"));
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
        let held = held.iter().map(|held| {
            let remedy = if held.is_declared { "" } else { REMOVED };
            format!(
                "link {} holds metrics confirmed {} UTC{remedy}",
                held.link,
                range(held.confirmed.first, held.confirmed.last, "")
            )
        });
        bail!("nothing to replay in that time range; {}", held.collect::<Vec<_>>().join(", "));
    }
}

/// Parses the value of `--from` or `--to`.
fn time(text: &str) -> Result<Wall, &'static str> {
    parse_time(text, Clock::system().now())
        .ok_or("expected a UTC time such as 09:10 or \"2026-12-18 09:10\", or a duration such as 2h for two hours ago")
}

fn parse_time(text: &str, now: Wall) -> Option<Wall> {
    if let Ok(ago) = humantime::parse_duration(text) {
        return Some(now - ago);
    }
    let is_time_of_day = text.find(':').is_some_and(|colon| colon <= 2);
    let dated = if is_time_of_day { format!("{} {text}", day(now)) } else { text.to_owned() };
    let parsed = humantime::parse_rfc3339_weak(&dated);
    let at = parsed.or_else(|_| humantime::parse_rfc3339_weak(&format!("{dated}:00"))).ok()?;
    let at = Wall::EPOCH + at.duration_since(UNIX_EPOCH).ok()?;
    // A time of day later than now refers to yesterday.
    Some(if is_time_of_day && at > now { at - DAY } else { at })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_of_today_or_yesterday_or_has_a_date() {
        let now_ms = parse_time("2026-12-18T09:30:00Z", Wall(0)).unwrap();
        let check = |text, expected| {
            assert_eq!(parse_time(text, now_ms), Some(parse_time(expected, Wall(0)).unwrap()), "{text}");
        };
        check("09:10", "2026-12-18 09:10:00");
        check("09:10:30", "2026-12-18 09:10:30");
        check("09:40", "2026-12-17 09:40:00");
        check("2026-12-01 23:59", "2026-12-01 23:59:00");
        check("2h", "2026-12-18 07:30:00");
        for wrong in ["", "9", "25:00", "soon", "2026-12-18", "09.10"] {
            assert_eq!(parse_time(wrong, now_ms), None, "{wrong}");
        }
    }
}
