//! `packetboat outages`: lists the incidents of a mesh or of one node. The history is stored on disk, so it is also
//! available while a node is stopped.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use clap::Args;
use delivery::{AgentDowntime, DatabaseRecoveryHistory, GraphiteRestartRecord, UnverifiedRange};
use forwarder::{Clock, WallTime};
use serde::Serialize;
use spool::{LossEntry, ReadOnlySpool, RejectedSamplesSummary, SpoolReport};
use status::incidents::{Incident, IncidentHistory};
use status::losses::{format_date, format_second};
use status::sites::DeliveryGap;
use status::survey::STATUS_TIMEOUTS;
use status::survey::overview::format_name_list;
use status::{NodeStatus, OutageView};
use topology::Topology;

use crate::cli::control::query_agent;
use crate::cli::escape::EscapedLine;
use crate::cli::local_node::{find_local_nodes, list_default_spool_dirs, node_dir};
use crate::cli::query::NodeQueryOptions;
use crate::cli::status::screen::{TableCell, TerminalCapabilities, TerminalTextStyle};
use crate::cli::status::source::NodeStatusSource;
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, STATE_ROOT_DIR, load_topology, wrap};
use crate::node::control::ControlRequest;
use crate::node::watermark_file::WatermarkFile;

#[derive(Debug, Args)]
pub(super) struct OutagesArguments {
    /// Show the whole mesh defined in this topology file, or in the installed one. With `--node`, it only names the file
    #[arg(short, long, value_name = "FILE", num_args = 0..=1, default_missing_value = DEFAULT_TOPOLOGY_FILE)]
    topology: Option<PathBuf>,
    /// The agent or consumer to query, on this host or another one
    #[arg(long, value_name = "NAME", conflicts_with_all = ["dir", "url"])]
    node: Option<String>,
    /// Read the history from this spool directory (`spool.dir` in the topology); also works if the node is stopped
    #[arg(long, value_name = "DIR", conflicts_with = "url")]
    dir: Option<PathBuf>,
    /// The node's HTTP address; defaults to 127.0.0.1:9613, or else to the only node on this host, or its spool
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    tls: TlsArguments,
    /// Show only the incidents of this period, such as 2h or 30d
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true, value_parser = topology::mistyped::parse_age)]
    since: Option<Duration>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// A line of `--json`: an incident, the summary, or one of the facts that a single node stores.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum JsonLine<'a> {
    Incident(&'a Incident),
    Summary {
        text: String,
        missing_records: Vec<&'a str>,
    },
    Outage(&'a OutageView),
    #[serde(rename = "hole")]
    Gap(&'a DeliveryGap),
    Downtime(&'a AgentDowntime),
    Loss(&'a LossEntry),
    Refused(LinkDatabaseRejection<'a>),
    Unverified(&'a UnverifiedRange),
    #[serde(rename = "database_restart")]
    Restart(&'a GraphiteRestartRecord),
}

/// Metrics that a link's database rejected and that are set aside.
#[derive(Debug, Serialize)]
struct LinkDatabaseRejection<'a> {
    link: &'a str,
    #[serde(flatten)]
    refusal: &'a RejectedSamplesSummary,
}

pub(super) fn run(arguments: &OutagesArguments) -> Result<(), CliError> {
    let OutagesArguments { topology, node, dir, url, tls, since, json } = arguments;
    let cutoff = Clock::system().now() - since.unwrap_or(Duration::MAX);

    let mut statuses = Vec::new();
    let history = match (topology, node, dir, url) {
        (Some(topology), None, None, None) => fetch_mesh_history(topology, tls)?,
        _ => {
            statuses = fetch_selected_nodes(arguments)?;
            IncidentHistory::for_nodes(&statuses)
        }
    };

    let mut out = io::BufWriter::new(io::stdout().lock());
    if *json {
        let incidents = history.incidents_since(cutoff);
        let mut lines: Vec<_> = statuses
            .iter()
            .flat_map(|status| stored_facts(status, cutoff))
            .collect();
        lines.extend(incidents.iter().map(JsonLine::Incident));
        lines.push(JsonLine::Summary {
            text: history.summarize(&incidents, cutoff),
            missing_records: history.missing_records(),
        });

        for line in lines {
            writeln!(out, "{}", serde_json::to_string(&line)?)?;
        }
    } else {
        out.write_all(render_history(&history, cutoff, &TerminalCapabilities::from_stdout()).as_bytes())?;
    }
    out.flush()?;
    Ok(())
}

/// Queries all nodes. A node on this host needs no HTTP listener, and need not be running.
fn fetch_mesh_history(topology: &Path, tls: &TlsArguments) -> Result<IncidentHistory, CliError> {
    let mesh = load_topology(topology)?;
    let members = mesh.roster().members;
    let mut history =
        IncidentHistory::for_mesh(members.iter().map(|member| &member.name), Clock::system().now());

    let options = NodeQueryOptions { timeouts: STATUS_TIMEOUTS, url_overrides: &[], tls };
    let (statuses, errors) = options.query_all::<NodeStatus>(&mesh, &members, "status.json")?;
    for status in statuses.values() {
        history.add_status(status);
    }

    for node in mesh.nodes().filter(|node| errors.contains_key(node.name)) {
        if let Ok(status) = read_local_status(&node_dir(node))
            && status.name == node.name
        {
            history.add_status(&status);
        }
    }
    Ok(history)
}

/// Queries the selected node. Falls back to the spools if the node is on this host and does not respond.
fn fetch_selected_nodes(arguments: &OutagesArguments) -> Result<Vec<NodeStatus>, CliError> {
    let OutagesArguments { node, topology, dir, url, tls, .. } = arguments;
    if let Some(dir) = dir {
        return Ok(vec![read_local_status(dir)?]);
    }

    let topology = topology.as_deref().unwrap_or(Path::new(DEFAULT_TOPOLOGY_FILE));
    let source = NodeStatusSource::select(url.as_deref(), node.as_deref(), topology, tls)?;
    let query_error = match source.fetch_status() {
        Ok(status) => return Ok(vec![status]),
        Err(error) if source.named_dir.is_none() && (url.is_some() || node.is_some()) => {
            return Err(error.into());
        }
        Err(error) => error,
    };

    let statuses = read_local_spools(&source, topology);
    Ok(statuses.map_err(|error| anyhow!("{query_error:#}; {error:#}; specify a spool with --dir"))?)
}

/// Reads the spool of the node that `source` names, or those of the local nodes of `topology`, or else those in
/// [`STATE_ROOT_DIR`].
pub(super) fn read_local_spools(
    source: &NodeStatusSource,
    topology: &Path,
) -> anyhow::Result<Vec<NodeStatus>> {
    let mut dirs = Vec::from_iter(source.named_dir.clone());
    if dirs.is_empty()
        && let Ok(mesh) = Topology::load(topology)
    {
        dirs.extend(find_local_nodes(&mesh).into_iter().map(node_dir));
        dirs.dedup();
    }
    if dirs.is_empty() {
        dirs = list_default_spool_dirs();
    }

    ensure!(!dirs.is_empty(), "no readable spool found in {STATE_ROOT_DIR}");
    dirs.iter().map(|dir| read_local_status(dir)).collect()
}

/// The status of the node that runs in `dir`, or else the parts of it that are stored there.
fn read_local_status(dir: &Path) -> anyhow::Result<NodeStatus> {
    if let Ok(Some(status)) = query_agent(dir, &ControlRequest::Status) {
        return Ok(status);
    }

    let spool = ReadOnlySpool::open(dir)?;
    let name = spool.owner()?;
    let losses = spool.losses()?;
    let WatermarkFile { watermarks, sites } = or_warn(WatermarkFile::read(dir));
    let evictions = spool.unverified_metrics()?.into_iter();
    let evicted_ranges = evictions.map(|metrics| UnverifiedRange::from_evicted_metrics(&name, metrics));

    Ok(NodeStatus {
        now_ms: Clock::system().now(),
        outages: OutageView::attribute_losses(spool.outages()?, &losses),
        unverified: UnverifiedRange::sort_and_dedup(evicted_ranges.chain(watermarks.unverified_ranges())),
        spool_created_ms: watermarks.spool_created_ms,
        downtimes: watermarks.downtimes,
        records: watermarks.records,
        database_restarts: or_warn(DatabaseRecoveryHistory::read(dir)).restarts,
        spool: SpoolReport { links: spool.link_reports()?, ..SpoolReport::default() },
        losses,
        name,
        ..sites.into_status()
    })
}

/// An unreadable state file must not hide the rest of the history.
fn or_warn<T: Default>(state: anyhow::Result<T>) -> T {
    state.unwrap_or_else(|error| {
        writeln!(wrap::stderr(), "warning: this history is incomplete: {error:#}").ok();
        T::default()
    })
}

/// The facts in `status` that were not over before `cutoff`.
fn stored_facts(status: &NodeStatus, cutoff: WallTime) -> Vec<JsonLine<'_>> {
    let mut facts = Vec::new();
    facts.extend(
        status
            .outages
            .iter()
            .map(|view| (view.outage.drained_ms, JsonLine::Outage(view))),
    );
    facts.extend(status.gaps.iter().map(|gap| (gap.closed_at(), JsonLine::Gap(gap))));
    facts.extend(
        status
            .downtimes
            .iter()
            .map(|downtime| (Some(downtime.last_ms), JsonLine::Downtime(downtime))),
    );
    facts.extend(
        status
            .unverified
            .iter()
            .map(|range| (Some(range.detected_ms), JsonLine::Unverified(range))),
    );
    facts.extend(
        status
            .losses
            .iter()
            .map(|loss| (Some(loss.ended_ms), JsonLine::Loss(loss))),
    );
    for link in &status.spool.links {
        for refusal in &link.rejections {
            facts.push((None, JsonLine::Refused(LinkDatabaseRejection { link: &link.name, refusal })));
        }
    }
    facts.extend(
        status
            .database_restarts
            .iter()
            .map(|restart| (restart.ended_ms, JsonLine::Restart(restart))),
    );

    facts.retain(|(closed_at, _)| closed_at.is_none_or(|time| time >= cutoff));
    facts.into_iter().map(|(_, line)| line).collect()
}

/// The table of the incidents since `cutoff`, and the sentence that sums them up.
pub(super) fn render_history(
    history: &IncidentHistory,
    cutoff: WallTime,
    screen: &TerminalCapabilities,
) -> String {
    let incidents = history.incidents_since(cutoff);
    let summary = screen.format_prose(&EscapedLine(history.summarize(&incidents, cutoff)).to_string());
    if incidents.is_empty() {
        return summary;
    }

    let headings = ["BEGAN (UTC)", "ENDED", "FILLED", "LOST", "SITES", "CAUSE"];
    let rows: Vec<_> = incidents.iter().map(incident_row).collect();
    screen.format_table(&headings, &rows) + &screen.section_divider() + &summary
}

fn incident_row(incident: &Incident) -> Vec<TableCell> {
    let date = format_date(incident.first_ms);
    let time_cell = |time: Option<WallTime>| match time {
        Some(time) => TableCell::text(format_second(time, &date)),
        None if incident.is_over => TableCell::text("-"),
        None => TableCell::text("not yet").with_tone(TerminalTextStyle::Warning),
    };
    let lost_tone = if incident.lost_metrics > 0 {
        TerminalTextStyle::Bad
    } else if incident.is_unverified {
        TerminalTextStyle::Warning
    } else {
        TerminalTextStyle::Plain
    };

    vec![
        TableCell::text(format_second(incident.first_ms, "")),
        time_cell(incident.last_ms),
        time_cell(incident.filled_ms),
        TableCell::number(&incident.lost).with_tone(lost_tone),
        TableCell::text(match incident.sites.len() {
            0..=2 => format_name_list(&incident.sites),
            count => format!("{count} sites"),
        }),
        TableCell::text(&incident.text),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_outage_is_listed_with_what_waited_and_what_was_lost() {
        let at_hour = |hour: i64| 1_797_490_920_000 + hour * 3_600_000;
        let status = json!({
            "name": "us", "now_ms": at_hour(30), "spool_created_ms": at_hour(-1),
            "outages": [
                { "link": "eu", "state": "stalled", "began_ms": at_hour(29), "waited_lines": 7 },
                {
                    "link": "eu", "state": "down", "error": "Connection refused", "waited_lines": 3_100_000,
                    "began_ms": at_hour(0), "ended_ms": at_hour(2), "drained_ms": at_hour(3),
                },
            ],
            "losses": [{
                "link": "eu", "reason": "expired", "began_ms": at_hour(1), "ended_ms": at_hour(2), "batches": 1,
                "lines": 367_095, "accepted_first_ms": at_hour(0), "accepted_last_ms": at_hour(1),
            }],
        });
        let history = IncidentHistory::for_nodes(&[serde_json::from_value(status).unwrap()]);

        insta::assert_snapshot!(render_history(&history, WallTime::MIN, &TerminalCapabilities::default()), @r"
        BEGAN (UTC)          ENDED     FILLED       LOST  SITES  CAUSE
        2026-12-18 12:02:00  not yet   not yet   nothing  us     link eu of us is stalled
        2026-12-17 07:02:00  09:02:00  10:02:00  367,095  us     link eu of us was down: Connection refused; peak backlog 3,100,000 metrics; link eu of us lost metrics of 07:02 to 08:02 UTC: older than the link's max_age

        Since 2026-12-17 06:02 UTC, us has recorded 2 incidents (1 not over yet), and 367,095 metrics were lost.
        ");
    }

    #[test]
    fn json_lines_keep_their_format() {
        use test_support::formats::{deserialize, read_snapshot};

        let snapshot = read_snapshot("outages");
        let entries = [
            JsonLine::Outage(&deserialize(&snapshot[0]["outage"])),
            JsonLine::Gap(&deserialize(&snapshot[1]["hole"])),
            JsonLine::Loss(&deserialize(&snapshot[2]["loss"])),
            JsonLine::Refused(LinkDatabaseRejection {
                link: "eu",
                refusal: &deserialize(&snapshot[3]["refused"]),
            }),
            JsonLine::Unverified(&deserialize(&snapshot[4]["unverified"])),
            JsonLine::Restart(&deserialize(&snapshot[5]["database_restart"])),
            JsonLine::Downtime(&deserialize(&snapshot[6]["downtime"])),
        ];

        assert_eq!(serde_json::json!(entries), snapshot);
    }
}
