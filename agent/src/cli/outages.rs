//! `packetboat outages`: lists link outages and delays, periods when producers were rejected, and late or lost metrics.
//! The history is stored on disk, so it is also available while the node is stopped.

use std::cmp::Reverse;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::Args;
use forwarder::humanize::grouped;
use forwarder::{Clock, Rounded, Wall};
use serde::Serialize;
use spool::{Inspection, LinkReport, Loss, Refusal};

use crate::cli::status::screen::{Cell, Screen, Tone};
use crate::cli::tls::TlsArguments;
use crate::cli::{Failure, STATE_ROOT_DIR, status};
use crate::delivery::replay::state::{DatabaseRestart, ReplayState, RestartState};
use crate::delivery::watermark::{self, Gap, Saved, Unverified};
use crate::status::losses::{accepted, began, cause, count, day, minute, range, unverified_range};
use crate::status::{OutageShown, Status};

#[derive(Debug, Args)]
pub(super) struct OutagesArguments {
    /// Read the history from this spool directory (`spool.dir` in the topology); also works if the agent is stopped
    #[arg(long, value_name = "DIR", conflicts_with = "url")]
    dir: Option<PathBuf>,
    /// The node's HTTP address [default: the local node, or the spools in /var/lib/packetboat if none is running]
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Show only events newer than this, such as 2h or 7d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// The outage history of a node, newest first.
#[derive(Debug, Default)]
pub(super) struct History {
    outages: Vec<OutageShown>,
    gaps: Vec<Gap>,
    losses: Vec<Loss>,
    refused: Vec<Refused>,
    unverified: Vec<Unverified>,
    restarts: Vec<DatabaseRestart>,
    /// The history begins at this time.
    spool_created: Option<Wall>,
}

/// Metrics that a link's database rejected and that are set aside.
#[derive(Debug, Serialize)]
struct Refused {
    link: String,
    #[serde(flatten)]
    refusal: Refusal,
}

fn refused(links: Vec<LinkReport>) -> Vec<Refused> {
    let mut rejections = Vec::new();
    for link in links {
        for rejection in link.refused {
            rejections.push(Refused { link: link.name.clone(), refusal: rejection });
        }
    }
    rejections
}

/// A line of `--json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Entry<'a> {
    Outage(&'a OutageShown),
    #[serde(rename = "hole")]
    Gap(&'a Gap),
    Loss(&'a Loss),
    Refused(&'a Refused),
    Unverified(&'a Unverified),
    #[serde(rename = "database_restart")]
    Restart(&'a DatabaseRestart),
}

pub(super) fn run(arguments: &OutagesArguments) -> Result<(), Failure> {
    let since = Clock::system().now() - arguments.since.unwrap_or(Duration::MAX);
    let mut history = match (&arguments.dir, &arguments.url) {
        (Some(dir), _) => History::of_spool(dir)?,
        (None, Some(url)) => History::of(status::status(url, &arguments.tls)?),
        (None, None) => History::of_this_host(&arguments.tls)?,
    };
    history.remove_events_before(since);

    let mut out = io::BufWriter::new(io::stdout().lock());
    if arguments.json {
        for entry in history.json_entries() {
            serde_json::to_writer(&mut out, &entry)?;
            writeln!(out)?;
        }
    } else {
        out.write_all(history.page(&Screen::of_stdout()).as_bytes())?;
    }
    out.flush()?;
    Ok(())
}

impl History {
    fn of_spool(dir: &Path) -> anyhow::Result<Self> {
        let spool = Inspection::open(dir)?;
        let losses = spool.losses()?;
        let watermarks = fs::read(dir.join(watermark::FILE)).unwrap_or_default();
        let watermarks: Saved = serde_json::from_slice(&watermarks).unwrap_or_default();
        let spool_ranges =
            spool.unverified()?.into_iter().map(|range| Unverified::of_spool(&watermarks.name, range));

        Ok(Self {
            outages: OutageShown::all(spool.outages()?, &losses),
            unverified: Unverified::merged(spool_ranges.chain(watermarks.unverified())),
            spool_created: watermarks.spool_created_ms,
            gaps: watermarks.gaps,
            restarts: ReplayState::load(dir).restarts,
            losses,
            refused: refused(spool.links()?),
        })
    }

    pub(super) fn of(status: Status) -> Self {
        Self {
            outages: status.outages,
            gaps: status.gaps,
            restarts: status.database_restarts,
            unverified: status.unverified,
            spool_created: status.spool_created_ms,
            losses: status.losses,
            refused: refused(status.spool.links),
        }
    }

    /// Queries the local node. Falls back to the spools in [`STATE_ROOT_DIR`] if it does not respond.
    fn of_this_host(tls: &TlsArguments) -> anyhow::Result<Self> {
        let query_error = match status::status(status::DEFAULT_URL, tls) {
            Ok(status) => return Ok(Self::of(status)),
            Err(error) => error,
        };
        Self::of_stopped().map_err(|error| anyhow!("{query_error:#}; {error:#}; specify one with --dir"))
    }

    /// Reads the spools in [`STATE_ROOT_DIR`].
    pub(super) fn of_stopped() -> anyhow::Result<Self> {
        let mut spools: Vec<PathBuf> = match fs::read_dir(STATE_ROOT_DIR) {
            Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
            Err(_) => Vec::new(),
        };
        spools.retain(|dir| dir.join("spool.db").exists());
        ensure!(!spools.is_empty(), "no readable spool found in {STATE_ROOT_DIR}");

        let mut merged = Self::default();
        for dir in spools {
            let history = Self::of_spool(&dir)?;
            merged.outages.extend(history.outages);
            merged.gaps.extend(history.gaps);
            merged.restarts.extend(history.restarts);
            merged.unverified.extend(history.unverified);
            merged.losses.extend(history.losses);
            merged.refused.extend(history.refused);

            if let Some(created_at) = history.spool_created
                && merged.spool_created.is_none_or(|latest| created_at > latest)
            {
                merged.spool_created = Some(created_at);
            }
        }

        merged.outages.sort_by_key(|view| Reverse(view.outage.began_ms));
        merged.losses.sort_by_key(|loss| Reverse(loss.ended_ms));
        Ok(merged)
    }

    /// Removes the events that had ended before `cutoff`.
    fn remove_events_before(&mut self, cutoff: Wall) {
        self.losses.retain(|loss| loss.ended_ms >= cutoff);
        self.outages.retain(|view| view.outage.drained_ms.is_none_or(|time| time >= cutoff));
        self.gaps.retain(|gap| gap.filled_ms.is_none_or(|time| time >= cutoff));
        self.unverified.retain(|range| range.detected_ms >= cutoff);
        self.restarts.retain(|restart| restart.ended_ms.is_none_or(|time| time >= cutoff));

        if self.spool_created.is_some_and(|time| time < cutoff) {
            self.spool_created = None;
        }
    }

    fn json_entries(&self) -> Vec<Entry<'_>> {
        let mut entries = Vec::new();
        entries.extend(self.outages.iter().map(Entry::Outage));
        entries.extend(self.gaps.iter().map(Entry::Gap));
        entries.extend(self.unverified.iter().map(Entry::Unverified));
        entries.extend(self.losses.iter().map(Entry::Loss));
        entries.extend(self.refused.iter().map(Entry::Refused));
        entries.extend(self.restarts.iter().map(Entry::Restart));
        entries
    }

    pub(super) fn page(&self, screen: &Screen) -> String {
        let mut sections = Vec::new();

        if self.outages.is_empty() {
            sections.push("no link was down or stalled\n".to_owned());
        } else {
            let headings =
                ["LINK", "OUTAGE (UTC)", "LASTED", "WAITED", "DRAINED", "LOST", "STATE", "LAST ERROR"];
            let rows: Vec<_> = self.outages.iter().map(outage_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        if !self.restarts.is_empty() {
            let headings = ["DATABASE RESTART", "DELIVERIES AT RISK (UTC)", "STATE", "WHY"];
            let rows: Vec<_> = self.restarts.iter().map(restart_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        if !self.gaps.is_empty() {
            let headings = ["ORIGIN", "DATABASE", "METRICS CAME LATE (UTC)", "FILLED"];
            let rows: Vec<_> = self.gaps.iter().map(gap_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        if self.losses.is_empty() {
            let since = self
                .spool_created
                .map(|time| format!(" since this spool was created at {} UTC", minute(time)));
            sections.push(format!("Packetboat dropped no metrics{}\n", since.unwrap_or_default()));
        } else {
            let headings = ["LINK", "METRICS ACCEPTED AT (UTC)", "LOST", "DROPPED AT (UTC)", "WHY"];
            let rows: Vec<_> = self.losses.iter().map(loss_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        if !self.refused.is_empty() {
            let headings = ["LINK", "HOLE IN THE DATABASE (UTC)", "SITE", "SET ASIDE", "REFUSED AS"];
            let rows: Vec<_> = self.refused.iter().map(refused_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        if !self.unverified.is_empty() {
            let headings = ["AGENT", "UNVERIFIED METRICS ACCEPTED AT (UTC)", "WHY"];
            let rows: Vec<_> = self.unverified.iter().map(unverified_row).collect();
            sections.push(screen.table(&headings, &rows));
        }

        sections.join(&screen.separator())
    }
}

fn outage_row(OutageShown { outage, lost_lines }: &OutageShown) -> Vec<Cell> {
    let began_at = outage.began_ms;
    let duration = outage.ended_ms.map(|ended_at| Rounded(ended_at.since(began_at)).to_string());
    let period = match outage.ended_ms {
        Some(ended_at) => range(began_at, ended_at, ""),
        None => format!("since {}", minute(began_at)),
    };
    let drained_at = outage.drained_ms.map(|drained_at| range(drained_at, drained_at, &day(began_at)));
    let lines = |lines: i64| grouped(lines.max(0).unsigned_abs());
    let lost_tone = if *lost_lines > 0 { Tone::Bad } else { Tone::Plain };

    vec![
        Cell::text(if outage.link.is_empty() { "(producers)" } else { &outage.link }),
        Cell::text(period),
        Cell::number(duration.unwrap_or_default()),
        Cell::number(lines(outage.waited_lines)),
        Cell::number(drained_at.unwrap_or_else(|| "not yet".to_owned())),
        Cell::number(lines(*lost_lines)).tone(lost_tone),
        Cell::text(&outage.state),
        Cell::text(outage.error.as_deref().unwrap_or_default()),
    ]
}

fn gap_row(Gap { origin, database, first_ms, last_ms, filled_ms }: &Gap) -> Vec<Cell> {
    let filled_at = match *filled_ms {
        Some(filled_at) => Cell::number(range(filled_at, filled_at, &day(*first_ms))),
        None => Cell::number("not yet").tone(Tone::Doubtful),
    };
    vec![Cell::text(origin), Cell::text(database), Cell::text(range(*first_ms, *last_ms, "")), filled_at]
}

fn restart_row(restart: &DatabaseRestart) -> Vec<Cell> {
    let tone = if restart.state == RestartState::Replayed { Tone::Plain } else { Tone::Doubtful };
    let mut explanation = restart.evidence.describe().to_owned();
    if let Some(reason) = &restart.reason {
        explanation += &format!("; {reason}");
    }

    vec![
        Cell::text(&restart.server),
        Cell::text(range(restart.first_ms, restart.last_ms, "")),
        Cell::text(restart.state).tone(tone),
        Cell::text(explanation),
    ]
}

fn unverified_row(range: &Unverified) -> Vec<Cell> {
    vec![
        Cell::text(&range.node),
        Cell::text(unverified_range(range, "")).tone(Tone::Doubtful),
        Cell::text(range.describe()),
    ]
}

fn refused_row(Refused { link, refusal: rejection }: &Refused) -> Vec<Cell> {
    vec![
        Cell::text(link),
        Cell::text(range(rejection.first_ms, rejection.last_ms, "")),
        Cell::text(&rejection.site),
        Cell::number(grouped(rejection.lines.unsigned_abs())).tone(Tone::Bad),
        Cell::text(&rejection.reason),
    ]
}

fn loss_row(loss: &Loss) -> Vec<Cell> {
    let link = if loss.link.is_empty() { "-" } else { &loss.link };
    let cause = cause(loss);
    vec![
        Cell::text(link),
        Cell::text(accepted(loss, "")),
        Cell::number(count(loss)),
        Cell::text(began(loss)),
        Cell::text(cause),
    ]
}

#[cfg(test)]
mod tests {
    use forwarder::Wall;
    use spool::Outage;

    use super::*;

    #[test]
    fn outages_are_listed_with_what_waited_and_what_was_lost() {
        let began_ms = 1_797_490_920_000;
        let hour_ms = 3_600_000;
        let outage = Outage {
            link: "eu".to_owned(),
            state: "down".to_owned(),
            error: Some("Connection refused".to_owned()),
            began_ms,
            ended_ms: Some(began_ms + 2 * hour_ms),
            drained_ms: Some(began_ms + 3 * hour_ms),
            waited_lines: 3_100_000,
        };
        let stalled = Outage {
            state: "stalled".to_owned(),
            error: None,
            ended_ms: None,
            drained_ms: None,
            ..outage.clone()
        };

        let gap = Gap {
            origin: "us".to_owned(),
            database: "graphite:2003".to_owned(),
            first_ms: Wall(outage.began_ms),
            last_ms: Wall(outage.ended_ms.unwrap()),
            filled_ms: outage.drained_ms.map(Wall),
        };
        assert!(serde_json::json!(Entry::Gap(&gap))["hole"].is_object(), "the JSON key of 0.2.0");

        let outages = [(stalled, 0), (outage, 367_095)];
        let outages =
            outages.map(|(outage, lost_lines)| OutageShown { outage: outage.map(Wall), lost_lines });
        let history = History { outages: outages.into(), gaps: vec![gap], ..History::default() };

        insta::assert_snapshot!(history.page(&Screen::default()), @r"
        LINK  OUTAGE (UTC)               LASTED     WAITED  DRAINED     LOST  STATE    LAST ERROR
        eu    since 2026-12-17 07:02             3,100,000  not yet        0  stalled
        eu    2026-12-17 07:02 to 09:02      2h  3,100,000    10:02  367,095  down     Connection refused

        ORIGIN  DATABASE       METRICS CAME LATE (UTC)    FILLED
        us      graphite:2003  2026-12-17 07:02 to 09:02   10:02

        Packetboat dropped no metrics
        ");
    }

    #[test]
    fn json_lines_keep_their_format() {
        use crate::formats::{deserialize, read_snapshot};

        let snapshot = read_snapshot("outages");
        let entries = [
            Entry::Outage(&deserialize(&snapshot[0]["outage"])),
            Entry::Gap(&deserialize(&snapshot[1]["hole"])),
            Entry::Loss(&deserialize(&snapshot[2]["loss"])),
            Entry::Refused(&Refused { link: "eu".to_owned(), refusal: deserialize(&snapshot[3]["refused"]) }),
            Entry::Unverified(&deserialize(&snapshot[4]["unverified"])),
            Entry::Restart(&deserialize(&snapshot[5]["database_restart"])),
        ];

        assert_eq!(serde_json::json!(entries), snapshot);
    }
}
