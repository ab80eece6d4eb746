//! `packetboat outages`: lists link outages and delays, periods when producers were rejected, and late or lost metrics.
//! The history is stored on disk, so it is also available while the node is stopped.

use std::cmp::Reverse;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::Args;
use delivery::{
    AgentDowntime, DatabaseRecoveryHistory, GraphiteRestartRecord, RestartRecoveryState, UnverifiedRange,
};
use forwarder::{Clock, RoundedDuration, WallTime};
use serde::Serialize;
use spool::{LossEntry, ReadOnlySpool, RejectedSamplesSummary, SpoolLinkReport};
use status::losses::{
    format_accepted_range, format_date, format_date_time, format_loss_start, format_lost_count,
    format_time_range, format_unverified_range, loss_cause,
};
use status::sites::DeliveryGap;
use status::{NodeStatus, OutageView};
use topology::Topology;
use topology::humanize::format_thousands;

use crate::cli::local_node::{find_local_nodes, list_default_spool_dirs, node_dir};
use crate::cli::status::screen::{TableCell, TerminalCapabilities, TerminalTextStyle};
use crate::cli::status::source::NodeStatusSource;
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, STATE_ROOT_DIR, wrap};
use crate::node::watermark_file::WatermarkFile;

#[derive(Debug, Args)]
pub(super) struct OutagesArguments {
    /// The agent or consumer to query, on this host or another one
    #[arg(long, value_name = "NAME", conflicts_with_all = ["dir", "url"])]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// Read the history from this spool directory (`spool.dir` in the topology); also works if the node is stopped
    #[arg(long, value_name = "DIR", conflicts_with = "url")]
    dir: Option<PathBuf>,
    /// The node's HTTP address; defaults to 127.0.0.1:9613, or else to the only node on this host, or its spool
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Show only events newer than this, such as 2h or 7d
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = topology::mistyped::parse_age)]
    since: Option<Duration>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// The outage history of a node, newest first.
#[derive(Debug, Default)]
pub(super) struct OutageHistory {
    outages: Vec<OutageView>,
    gaps: Vec<DeliveryGap>,
    downtimes: Vec<AgentDowntime>,
    losses: Vec<LossEntry>,
    rejections: Vec<LinkDatabaseRejection>,
    unverified: Vec<UnverifiedRange>,
    restarts: Vec<GraphiteRestartRecord>,
    /// The history begins at this time.
    spool_created_at: Option<WallTime>,
}

/// Metrics that a link's database rejected and that are set aside.
#[derive(Debug, Serialize)]
struct LinkDatabaseRejection {
    link: String,
    #[serde(flatten)]
    refusal: RejectedSamplesSummary,
}

fn collect_rejections(links: Vec<SpoolLinkReport>) -> Vec<LinkDatabaseRejection> {
    let mut rejections = Vec::new();
    for link in links {
        for rejection in link.rejections {
            rejections.push(LinkDatabaseRejection { link: link.name.clone(), refusal: rejection });
        }
    }
    rejections
}

/// A line of `--json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum OutageHistoryJsonLine<'a> {
    Outage(&'a OutageView),
    #[serde(rename = "hole")]
    Gap(&'a DeliveryGap),
    Downtime(&'a AgentDowntime),
    Loss(&'a LossEntry),
    Refused(&'a LinkDatabaseRejection),
    Unverified(&'a UnverifiedRange),
    #[serde(rename = "database_restart")]
    Restart(&'a GraphiteRestartRecord),
}

pub(super) fn run(arguments: &OutagesArguments) -> Result<(), CliError> {
    let since = Clock::system().now() - arguments.since.unwrap_or(Duration::MAX);
    let mut history = match &arguments.dir {
        Some(dir) => OutageHistory::read_from_spool(dir)?,
        None => OutageHistory::fetch(arguments)?,
    };
    history.remove_events_before(since);

    let mut out = io::BufWriter::new(io::stdout().lock());
    if arguments.json {
        for entry in history.json_entries() {
            serde_json::to_writer(&mut out, &entry)?;
            writeln!(out)?;
        }
    } else {
        out.write_all(history.render(&TerminalCapabilities::from_stdout()).as_bytes())?;
    }
    out.flush()?;
    Ok(())
}

/// An unreadable state file must not hide the rest of the history.
fn or_warn<T: Default>(state: anyhow::Result<T>) -> T {
    state.unwrap_or_else(|error| {
        writeln!(wrap::stderr(), "warning: this history is incomplete: {error:#}").ok();
        T::default()
    })
}

impl OutageHistory {
    pub(super) fn read_from_spool(dir: &Path) -> anyhow::Result<Self> {
        let spool = ReadOnlySpool::open(dir)?;
        let losses = spool.losses()?;
        let WatermarkFile { watermarks, sites } = or_warn(WatermarkFile::read(dir));
        let spool_ranges = spool
            .unverified_metrics()?
            .into_iter()
            .map(|range| UnverifiedRange::from_evicted_metrics(&watermarks.name, range));

        Ok(Self {
            outages: OutageView::attribute_losses(spool.outages()?, &losses),
            unverified: UnverifiedRange::sort_and_dedup(spool_ranges.chain(watermarks.unverified_ranges())),
            spool_created_at: watermarks.spool_created_ms,
            gaps: sites.into_gaps(),
            downtimes: watermarks.downtimes,
            restarts: or_warn(DatabaseRecoveryHistory::read(dir)).restarts,
            losses,
            rejections: collect_rejections(spool.link_reports()?),
        })
    }

    pub(super) fn from_status(status: NodeStatus) -> Self {
        Self {
            outages: status.outages,
            gaps: status.gaps,
            downtimes: status.downtimes,
            restarts: status.database_restarts,
            unverified: status.unverified,
            spool_created_at: status.spool_created_ms,
            losses: status.losses,
            rejections: collect_rejections(status.spool.links),
        }
    }

    /// Queries the selected node. Falls back to the spool if the node is on this host and does not respond.
    fn fetch(arguments: &OutagesArguments) -> Result<Self, CliError> {
        let OutagesArguments { node, topology, url, tls, .. } = arguments;
        let source = NodeStatusSource::select(url.as_deref(), node.as_deref(), topology, tls)?;
        let query_error = match source.fetch_status() {
            Ok(status) => return Ok(Self::from_status(status)),
            Err(error) => error,
        };

        let history = match &source.named_dir {
            Some(dir) => Self::read_from_spool(dir),
            None if url.is_some() || node.is_some() => return Err(query_error.into()),
            None => Self::read_from_local_spools(topology),
        };
        Ok(history.map_err(|error| anyhow!("{query_error:#}; {error:#}; specify a spool with --dir"))?)
    }

    /// Reads the spools of the local nodes of `topology`. If there are none, reads the spools in [`STATE_ROOT_DIR`].
    pub(super) fn read_from_local_spools(topology: &Path) -> anyhow::Result<Self> {
        let mut spools = Vec::new();
        if let Ok(mesh) = Topology::load(topology) {
            spools.extend(find_local_nodes(&mesh).into_iter().map(node_dir));
            spools.dedup();
        }
        if spools.is_empty() {
            spools = list_default_spool_dirs();
        }
        ensure!(!spools.is_empty(), "no readable spool found in {STATE_ROOT_DIR}");

        let mut merged = Self::default();
        for dir in spools {
            let history = Self::read_from_spool(&dir)?;
            merged.outages.extend(history.outages);
            merged.gaps.extend(history.gaps);
            merged.downtimes.extend(history.downtimes);
            merged.restarts.extend(history.restarts);
            merged.unverified.extend(history.unverified);
            merged.losses.extend(history.losses);
            merged.rejections.extend(history.rejections);

            if let Some(created_at) = history.spool_created_at
                && merged.spool_created_at.is_none_or(|latest| created_at > latest)
            {
                merged.spool_created_at = Some(created_at);
            }
        }

        merged.outages.sort_by_key(|view| Reverse(view.outage.began_ms));
        merged.losses.sort_by_key(|loss| Reverse(loss.ended_ms));
        Ok(merged)
    }

    /// Removes the events that had ended before `cutoff`.
    fn remove_events_before(&mut self, cutoff: WallTime) {
        self.losses.retain(|loss| loss.ended_ms >= cutoff);
        self.outages
            .retain(|view| view.outage.drained_ms.is_none_or(|time| time >= cutoff));
        self.gaps
            .retain(|gap| gap.closed_at().is_none_or(|time| time >= cutoff));
        self.downtimes.retain(|downtime| downtime.last_ms >= cutoff);
        self.unverified.retain(|range| range.detected_ms >= cutoff);
        self.restarts
            .retain(|restart| restart.ended_ms.is_none_or(|time| time >= cutoff));

        if self.spool_created_at.is_some_and(|time| time < cutoff) {
            self.spool_created_at = None;
        }
    }

    fn json_entries(&self) -> Vec<OutageHistoryJsonLine<'_>> {
        let mut entries = Vec::new();
        entries.extend(self.outages.iter().map(OutageHistoryJsonLine::Outage));
        entries.extend(self.gaps.iter().map(OutageHistoryJsonLine::Gap));
        entries.extend(self.downtimes.iter().map(OutageHistoryJsonLine::Downtime));
        entries.extend(self.unverified.iter().map(OutageHistoryJsonLine::Unverified));
        entries.extend(self.losses.iter().map(OutageHistoryJsonLine::Loss));
        entries.extend(self.rejections.iter().map(OutageHistoryJsonLine::Refused));
        entries.extend(self.restarts.iter().map(OutageHistoryJsonLine::Restart));
        entries
    }

    pub(super) fn render(&self, screen: &TerminalCapabilities) -> String {
        let mut sections = Vec::new();

        if self.outages.is_empty() {
            sections.push("no link of this node was down or stalled for over 45 s\n".to_owned());
        } else {
            let headings =
                ["LINK", "OUTAGE (UTC)", "LASTED", "WAITED", "DRAINED", "LOST", "STATE", "LAST ERROR"];
            let rows: Vec<_> = self.outages.iter().map(outage_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if !self.restarts.is_empty() {
            let headings = ["CONTACT LOST WITH", "DELIVERIES AT RISK (UTC)", "STATE", "WHY"];
            let rows: Vec<_> = self.restarts.iter().map(restart_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if !self.downtimes.is_empty() {
            let headings = ["AGENT", "NOT RUNNING (UTC)", "LASTED"];
            let rows: Vec<_> = self.downtimes.iter().map(downtime_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        let (permanent_gaps, delays): (Vec<_>, Vec<_>) =
            self.gaps.iter().partition(|gap| gap.resumed_ms.is_some());
        if !permanent_gaps.is_empty() {
            let headings = ["ORIGIN", "DATABASE", "PERMANENT GAP (UTC)", "WHY"];
            let rows: Vec<_> = permanent_gaps.into_iter().map(permanent_gap_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if !delays.is_empty() {
            let headings = ["ORIGIN", "DATABASE", "METRICS CAME LATE (UTC)", "FILLED"];
            let rows: Vec<_> = delays.into_iter().map(gap_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if self.losses.is_empty() {
            let since = self
                .spool_created_at
                .map(|time| format!(" since this spool was created at {} UTC", format_date_time(time)));
            let mut text = format!("Packetboat dropped no metrics{}", since.unwrap_or_default());
            if self
                .restarts
                .iter()
                .any(|restart| restart.state != RestartRecoveryState::Replayed)
            {
                text += ", but the database may lack the deliveries that are listed above and not replayed";
            }
            sections.push(screen.format_prose(&text));
        } else {
            let headings = ["LINK", "METRICS ACCEPTED AT (UTC)", "LOST", "DROPPED AT (UTC)", "WHY"];
            let rows: Vec<_> = self.losses.iter().map(loss_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if !self.rejections.is_empty() {
            let headings = ["LINK", "HOLE IN THE DATABASE (UTC)", "SITE", "SET ASIDE", "REFUSED AS"];
            let rows: Vec<_> = self.rejections.iter().map(rejection_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        if !self.unverified.is_empty() {
            let headings = ["AGENT", "UNVERIFIED METRICS ACCEPTED AT (UTC)", "WHY"];
            let rows: Vec<_> = self.unverified.iter().map(unverified_row).collect();
            sections.push(screen.format_table(&headings, &rows));
        }

        sections.join(&screen.section_divider())
    }
}

fn outage_row(OutageView { outage, lost_lines }: &OutageView) -> Vec<TableCell> {
    let began_at = outage.began_ms;
    let duration = outage
        .ended_ms
        .map(|ended_at| RoundedDuration(ended_at.since(began_at)).to_string());
    let period = match outage.ended_ms {
        Some(ended_at) => format_time_range(began_at, ended_at, ""),
        None => format!("since {}", format_date_time(began_at)),
    };
    let drained_at = outage
        .drained_ms
        .map(|drained_at| format_time_range(drained_at, drained_at, &format_date(began_at)));
    let lines = |lines: i64| format_thousands(lines.max(0).unsigned_abs());
    let lost_tone = if *lost_lines > 0 {
        TerminalTextStyle::Bad
    } else {
        TerminalTextStyle::Plain
    };

    vec![
        TableCell::text(if outage.link.is_empty() {
            "(producers)"
        } else {
            &outage.link
        }),
        TableCell::text(period),
        TableCell::number(duration.unwrap_or_default()),
        TableCell::number(lines(outage.waited_lines)),
        TableCell::number(drained_at.unwrap_or_else(|| "not yet".to_owned())),
        TableCell::number(lines(*lost_lines)).with_tone(lost_tone),
        TableCell::text(&outage.state),
        TableCell::text(outage.error.as_deref().unwrap_or_default()),
    ]
}

fn downtime_row(AgentDowntime { node, first_ms, last_ms }: &AgentDowntime) -> Vec<TableCell> {
    vec![
        TableCell::text(node),
        TableCell::text(format_time_range(*first_ms, *last_ms, "")),
        TableCell::number(RoundedDuration(last_ms.since(*first_ms)).to_string()),
    ]
}

fn permanent_gap_row(gap: &DeliveryGap) -> Vec<TableCell> {
    vec![
        TableCell::text(&gap.origin),
        TableCell::text(&gap.database),
        TableCell::text(format_time_range(gap.first_ms, gap.last_ms, ""))
            .with_tone(TerminalTextStyle::Warning),
        TableCell::text(gap.describe_permanent_cause()),
    ]
}

fn gap_row(
    DeliveryGap { origin, database, first_ms, last_ms, filled_ms, .. }: &DeliveryGap,
) -> Vec<TableCell> {
    let filled_at = match *filled_ms {
        Some(filled_at) => {
            TableCell::number(format_time_range(filled_at, filled_at, &format_date(*first_ms)))
        }
        None => TableCell::number("not yet").with_tone(TerminalTextStyle::Warning),
    };
    vec![
        TableCell::text(origin),
        TableCell::text(database),
        TableCell::text(format_time_range(*first_ms, *last_ms, "")),
        filled_at,
    ]
}

fn restart_row(restart: &GraphiteRestartRecord) -> Vec<TableCell> {
    let tone = if restart.state == RestartRecoveryState::Replayed {
        TerminalTextStyle::Plain
    } else {
        TerminalTextStyle::Warning
    };
    let mut explanation = restart.cause.describe().to_owned();
    if let Some(reason) = &restart.reason {
        explanation += &format!("; {reason}");
    }

    vec![
        TableCell::text(&restart.server),
        TableCell::text(format_time_range(restart.first_ms, restart.last_ms, "")),
        TableCell::text(restart.state).with_tone(tone),
        TableCell::text(explanation),
    ]
}

fn unverified_row(range: &UnverifiedRange) -> Vec<TableCell> {
    vec![
        TableCell::text(&range.node),
        TableCell::text(format_unverified_range(range, "")).with_tone(TerminalTextStyle::Warning),
        TableCell::text(range.describe()),
    ]
}

fn rejection_row(
    LinkDatabaseRejection { link, refusal: rejection }: &LinkDatabaseRejection,
) -> Vec<TableCell> {
    vec![
        TableCell::text(link),
        TableCell::text(format_time_range(rejection.first_ms, rejection.last_ms, "")),
        TableCell::text(&rejection.site),
        TableCell::number(format_thousands(rejection.lines.unsigned_abs())).with_tone(TerminalTextStyle::Bad),
        TableCell::text(&rejection.reason),
    ]
}

fn loss_row(loss: &LossEntry) -> Vec<TableCell> {
    let link = if loss.link.is_empty() { "-" } else { &loss.link };
    let cause = loss_cause(loss);
    vec![
        TableCell::text(link),
        TableCell::text(format_accepted_range(loss, "")),
        TableCell::number(format_lost_count(loss)),
        TableCell::text(format_loss_start(loss)),
        TableCell::text(cause),
    ]
}

#[cfg(test)]
mod tests {
    use forwarder::WallTime;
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

        let gap = DeliveryGap {
            origin: "us".to_owned(),
            database: "graphite:2003".to_owned(),
            first_ms: WallTime(outage.began_ms),
            last_ms: WallTime(outage.ended_ms.unwrap()),
            filled_ms: outage.drained_ms.map(WallTime),
            ..DeliveryGap::default()
        };
        let permanent_gap = DeliveryGap {
            origin: "dmz".to_owned(),
            filled_ms: None,
            resumed_ms: gap.filled_ms,
            downtime_seconds: 360,
            ..gap.clone()
        };
        assert!(
            serde_json::json!(OutageHistoryJsonLine::Gap(&gap))["hole"].is_object(),
            "a released JSON key"
        );

        let outages = [(stalled, 0), (outage, 367_095)];
        let outages =
            outages.map(|(outage, lost_lines)| OutageView { outage: outage.map_times(WallTime), lost_lines });
        let history = OutageHistory {
            outages: outages.into(),
            gaps: vec![gap, permanent_gap],
            ..OutageHistory::default()
        };

        insta::assert_snapshot!(history.render(&TerminalCapabilities::default()), @r"
        LINK  OUTAGE (UTC)               LASTED     WAITED  DRAINED     LOST  STATE    LAST ERROR
        eu    since 2026-12-17 07:02             3,100,000  not yet        0  stalled
        eu    2026-12-17 07:02 to 09:02      2h  3,100,000    10:02  367,095  down     Connection refused

        ORIGIN  DATABASE       PERMANENT GAP (UTC)        WHY
        dmz     graphite:2003  2026-12-17 07:02 to 09:02  the agent was down for 6m; the rest came late

        ORIGIN  DATABASE       METRICS CAME LATE (UTC)    FILLED
        us      graphite:2003  2026-12-17 07:02 to 09:02   10:02

        Packetboat dropped no metrics
        ");
    }

    #[test]
    fn json_lines_keep_their_format() {
        use test_support::formats::{deserialize, read_snapshot};

        let snapshot = read_snapshot("outages");
        let entries = [
            OutageHistoryJsonLine::Outage(&deserialize(&snapshot[0]["outage"])),
            OutageHistoryJsonLine::Gap(&deserialize(&snapshot[1]["hole"])),
            OutageHistoryJsonLine::Loss(&deserialize(&snapshot[2]["loss"])),
            OutageHistoryJsonLine::Refused(&LinkDatabaseRejection {
                link: "eu".to_owned(),
                refusal: deserialize(&snapshot[3]["refused"]),
            }),
            OutageHistoryJsonLine::Unverified(&deserialize(&snapshot[4]["unverified"])),
            OutageHistoryJsonLine::Restart(&deserialize(&snapshot[5]["database_restart"])),
            OutageHistoryJsonLine::Downtime(&deserialize(&snapshot[6]["downtime"])),
        ];

        assert_eq!(serde_json::json!(entries), snapshot);
    }
}
