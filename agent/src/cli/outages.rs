//! `packetboat outages`: lists link outages and delays, periods when producers were rejected, and late or lost metrics.
//! The history is stored on disk, so it is also available while the node is stopped.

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
use crate::cli::{Failure, status};
use crate::delivery::replay::state::{DatabaseRestart, ReplayState, RestartState};
use crate::delivery::watermark::{self, Gap, Saved, Unverified};
use crate::status::losses::{accepted, began, cause, count, day, minute, range, unverified_range};
use crate::status::{OutageShown, Status};

/// The parent directory of all spools in a package installation.
const SPOOLS: &str = "/var/lib/packetboat";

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
    let of_link = |LinkReport { name, refused, .. }| {
        refused.into_iter().map(move |refusal| Refused { link: name.clone(), refusal })
    };
    links.into_iter().flat_map(of_link).collect()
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
    history.losses.retain(|loss| loss.ended_ms >= since);
    history.outages.retain(|it| it.outage.drained_ms.is_none_or(|drained| drained >= since));
    history.gaps.retain(|gap| gap.filled_ms.is_none_or(|filled| filled >= since));
    history.unverified.retain(|range| range.detected_ms >= since);
    history.restarts.retain(|restart| restart.ended_ms.is_none_or(|ended| ended >= since));
    history.spool_created.take_if(|created| *created < since);
    let mut out = io::BufWriter::new(io::stdout().lock());
    if arguments.json {
        let losses = history.losses.iter().map(Entry::Loss).chain(history.refused.iter().map(Entry::Refused));
        let gaps =
            history.gaps.iter().map(Entry::Gap).chain(history.unverified.iter().map(Entry::Unverified));
        let restarts = history.restarts.iter().map(Entry::Restart);
        for entry in history.outages.iter().map(Entry::Outage).chain(gaps).chain(losses).chain(restarts) {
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
        let deleted = spool.unverified()?.into_iter().map(|it| Unverified::of_spool(&watermarks.name, it));
        Ok(Self {
            outages: OutageShown::all(spool.outages()?, &losses),
            unverified: Unverified::merged(deleted.chain(watermarks.unverified())),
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

    /// Queries the local node. Falls back to the spools in [`SPOOLS`] if it does not respond.
    fn of_this_host(tls: &TlsArguments) -> anyhow::Result<Self> {
        status::status(status::DEFAULT_URL, tls).map(Self::of).or_else(|no_answer| {
            Self::of_stopped().map_err(|error| anyhow!("{no_answer:#}; {error:#}; specify one with --dir"))
        })
    }

    /// Reads the spools in [`SPOOLS`].
    pub(super) fn of_stopped() -> anyhow::Result<Self> {
        let folders = fs::read_dir(SPOOLS).into_iter().flatten().flatten().map(|entry| entry.path());
        let spools: Vec<PathBuf> = folders.filter(|dir| dir.join("spool.db").exists()).collect();
        ensure!(!spools.is_empty(), "no readable spool found in {SPOOLS}");
        let mut all = Self::default();
        for dir in spools {
            let history = Self::of_spool(&dir)?;
            all.outages.extend(history.outages);
            all.gaps.extend(history.gaps);
            all.restarts.extend(history.restarts);
            all.unverified.extend(history.unverified);
            all.spool_created = all.spool_created.max(history.spool_created);
            all.losses.extend(history.losses);
            all.refused.extend(history.refused);
        }
        all.outages.sort_by_key(|it| std::cmp::Reverse(it.outage.began_ms));
        all.losses.sort_by_key(|loss| std::cmp::Reverse(loss.ended_ms));
        Ok(all)
    }

    pub(super) fn page(&self, screen: &Screen) -> String {
        let outages: Vec<Vec<Cell>> = self.outages.iter().map(outage_row).collect();
        let losses: Vec<Vec<Cell>> = self.losses.iter().map(loss_row).collect();
        let outages = match outages.is_empty() {
            true => "no link was down or stalled\n".to_owned(),
            false => screen.table(
                &["LINK", "OUTAGE (UTC)", "LASTED", "WAITED", "DRAINED", "LOST", "STATE", "LAST ERROR"],
                &outages,
            ),
        };
        let since =
            self.spool_created.map(|at| format!(" since this spool was created at {} UTC", minute(at)));
        let losses = match losses.is_empty() {
            true => format!("Packetboat dropped no metrics{}\n", since.unwrap_or_default()),
            false => {
                let head = ["LINK", "METRICS ACCEPTED AT (UTC)", "LOST", "DROPPED AT (UTC)", "WHY"];
                screen.table(&head, &losses)
            }
        };
        let refused: Vec<Vec<Cell>> = self.refused.iter().map(refused_row).collect();
        let head = ["LINK", "HOLE IN THE DATABASE (UTC)", "SITE", "SET ASIDE", "REFUSED AS"];
        let refused = (!refused.is_empty()).then(|| screen.separator() + &screen.table(&head, &refused));
        let gaps: Vec<Vec<Cell>> = self.gaps.iter().map(gap_row).collect();
        let head = ["ORIGIN", "DATABASE", "METRICS CAME LATE (UTC)", "FILLED"];
        let gaps = (!gaps.is_empty()).then(|| screen.separator() + &screen.table(&head, &gaps));
        let unverified = Vec::from_iter(self.unverified.iter().map(unverified_row));
        let head = ["AGENT", "UNVERIFIED METRICS ACCEPTED AT (UTC)", "WHY"];
        let unverified =
            (!unverified.is_empty()).then(|| screen.separator() + &screen.table(&head, &unverified));
        let restarts = Vec::from_iter(self.restarts.iter().map(restart_row));
        let head = ["DATABASE RESTART", "DELIVERIES AT RISK (UTC)", "STATE", "WHY"];
        let restarts = (!restarts.is_empty()).then(|| screen.separator() + &screen.table(&head, &restarts));
        outages
            + &restarts.unwrap_or_default()
            + &gaps.unwrap_or_default()
            + &screen.separator()
            + &losses
            + &refused.unwrap_or_default()
            + &unverified.unwrap_or_default()
    }
}

fn outage_row(OutageShown { outage, lost_lines }: &OutageShown) -> Vec<Cell> {
    let began = outage.began_ms;
    let lasted = outage.ended_ms.map(|ended| Rounded(ended.since(began)).to_string());
    let when = match outage.ended_ms {
        Some(ended) => range(began, ended, ""),
        None => format!("since {}", minute(began)),
    };
    let drained = outage.drained_ms.map(|drained| range(drained, drained, &day(began)));
    let lines = |lines: i64| grouped(lines.max(0).unsigned_abs());
    let lost_tone = if *lost_lines > 0 { Tone::Bad } else { Tone::Plain };
    vec![
        Cell::text(if outage.link.is_empty() { "(producers)" } else { &outage.link }),
        Cell::text(when),
        Cell::number(lasted.unwrap_or_default()),
        Cell::number(lines(outage.waited_lines)),
        Cell::number(drained.unwrap_or_else(|| "not yet".to_owned())),
        Cell::number(lines(*lost_lines)).tone(lost_tone),
        Cell::text(&outage.state),
        Cell::text(outage.error.as_deref().unwrap_or_default()),
    ]
}

fn gap_row(Gap { origin, database, first_ms, last_ms, filled_ms }: &Gap) -> Vec<Cell> {
    let filled = match *filled_ms {
        Some(filled) => Cell::number(range(filled, filled, &day(*first_ms))),
        None => Cell::number("not yet").tone(Tone::Doubtful),
    };
    vec![Cell::text(origin), Cell::text(database), Cell::text(range(*first_ms, *last_ms, "")), filled]
}

fn restart_row(restart: &DatabaseRestart) -> Vec<Cell> {
    let tone = if restart.state == RestartState::Replayed { Tone::Plain } else { Tone::Doubtful };
    let mut why = restart.evidence.describe().to_owned();
    if let Some(reason) = &restart.reason {
        why += &format!("; {reason}");
    }
    vec![
        Cell::text(&restart.server),
        Cell::text(range(restart.first_ms, restart.last_ms, "")),
        Cell::text(restart.state).tone(tone),
        Cell::text(why),
    ]
}

fn unverified_row(range: &Unverified) -> Vec<Cell> {
    vec![
        Cell::text(&range.node),
        Cell::text(unverified_range(range, "")).tone(Tone::Doubtful),
        Cell::text(range.describe()),
    ]
}

fn refused_row(Refused { link, refusal }: &Refused) -> Vec<Cell> {
    vec![
        Cell::text(link),
        Cell::text(range(refusal.first_ms, refusal.last_ms, "")),
        Cell::text(&refusal.site),
        Cell::number(grouped(refusal.lines.unsigned_abs())).tone(Tone::Bad),
        Cell::text(&refusal.reason),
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
        let (began_ms, hour_ms) = (1_797_490_920_000, 3_600_000);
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
        let (origin, database) = ("us".to_owned(), "graphite:2003".to_owned());
        let [first_ms, last_ms] = [outage.began_ms, outage.ended_ms.unwrap()].map(Wall);
        let gap = Gap { origin, database, first_ms, last_ms, filled_ms: outage.drained_ms.map(Wall) };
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
