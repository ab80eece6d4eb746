//! Renders the status of one node: its problems, followed by its statistics.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::Duration;

use delivery::{LATE_THRESHOLD, OWN_COPIES_BACKLOG};
use forwarder::{LinkState, RoundedDuration, WallTime};
use pipeline::ingest::{CardinalityTallyView, MAX_RULES_SHOWN};
use spool::{LinkMode, SpoolLinkReport};
use status::losses::format_date_time;
use status::next_hop::NextHopDetails;
use status::peers::PeerView;
use status::site_backlog::SiteBacklog;
use status::{LinkStatusView, NodeKind, NodeStatus};
use topology::humanize::{ShellWord, format_count, format_thousands};
use topology::text::format_size;

use super::problems::format_problem_list;
use super::screen::{TableCell, TerminalCapabilities, TerminalTextStyle};
use crate::cli::escape::EscapedLine;

const LINK_HEADINGS: [&str; 17] = [
    "LINK",
    "STATE",
    "MODE",
    "WAITING",
    "OLDEST",
    "DRAIN",
    "RATE/S",
    "DELIVERED",
    "UNACKED",
    "REPLAY",
    "SET ASIDE",
    "HELD",
    "IN FLIGHT",
    "BYTES/S OUT",
    "IN",
    "RTT",
    "RETRANS",
];

const MODE_COLUMN: usize = 2;

/// Spool capacity above this many seconds is shown as "more than" this value.
const MAX_DISPLAYED_CAPACITY_SECONDS: u64 = 30 * 24 * 3600;

/// Number of clients, and of prefixes, in the cardinality table.
const MAX_CARDINALITY_ROWS: usize = 3;

/// Number of producers in the table of NaN values, most recent first.
const MAX_NAN_ROWS: usize = 10;

/// Number of origins in the watermark table, oldest watermark first.
const MAX_WATERMARK_ROWS: usize = 10;

/// The column headings and rows of a table.
struct StatusTable {
    headings: &'static [&'static str],
    rows: Vec<Vec<TableCell>>,
}

/// Formats the full status of a node. The problems, links and spool come first, and are shortened to fit `max_rows`.
pub(in crate::cli) fn render_node_status(
    status: &NodeStatus,
    screen: &TerminalCapabilities,
    max_rows: Option<usize>,
) -> String {
    let NodeStatus { kind, name, mesh, version, revision, now_ms: now, .. } = status;
    let revision = revision
        .as_ref()
        .map(|revision| format!(" ({revision})"))
        .unwrap_or_default();
    let title = format!(
        "{kind} {name} of mesh {mesh}, packetboat {version}{revision}, at {} UTC",
        format_date_time(*now)
    );
    let title = screen.format_title(&EscapedLine(title).to_string());
    let links = screen.section_divider() + &render_links(status, screen, max_rows.is_some());
    let spool = screen.section_divider() + &render_spool_usage(status, screen);

    let free_rows = max_rows
        .unwrap_or(usize::MAX)
        .saturating_sub(screen.text_height(&title) + screen.text_height(&spool));
    let format_summary = |rows| {
        if status.problems.is_empty() {
            return screen.format_paragraph(TerminalTextStyle::Good, "OK", "no problems");
        }
        let problems: Vec<_> = status.problems.iter().chain(&status.consequences).collect();
        format_problem_list(&problems, *now, screen, rows)
    };

    let mut page = title;
    page += &screen.fit_section_and_table(format_summary, &links, free_rows);
    page += &spool;
    page += &render_ingest_summary(status, screen);
    page += &render_aggregation_summary(status, screen);

    let tables = [
        watermark_table(status),
        peer_table(status),
        producer_table(status),
        nan_table(status),
        cardinality_table(status),
        rule_table(status),
    ];
    for StatusTable { headings, rows } in tables {
        if !rows.is_empty() {
            page += &screen.section_divider();
            page += &screen.format_table(headings, &rows);
        }
    }
    page
}

fn render_links(status: &NodeStatus, screen: &TerminalCapabilities, is_worst_first: bool) -> String {
    let mut links: Vec<_> = status.links.iter().collect();
    if is_worst_first {
        // Links that are up sort last.
        links.sort_by_key(|link| link.state == LinkState::Up);
    }

    let mut rows = Vec::new();
    for link in links {
        let report = status.spool.links.iter().find(|report| report.name == link.name);
        let mut row = outbound_link_row(link, report, status.now_ms);
        row.insert(MODE_COLUMN, mode_cell(link, report, status));
        let rates = link
            .traffic
            .map(|traffic| [traffic.sent_bytes_per_second, traffic.received_bytes_per_second]);
        row.extend(rates.map_or_else(Default::default, |rates| {
            rates.map(|rate| TableCell::number(format!("{rate:.0}")))
        }));
        if let Some(path) = &link.network {
            row.push(TableCell::number(format!("{:.0}ms", path.round_trip_ms)));
            row.push(TableCell::number(format!("{:.1}%", 100.0 * path.retransmission_ratio)));
        }
        rows.push(row);
    }

    for report in &status.spool.links {
        let has_row = status.links.iter().any(|link| link.name == report.name);
        if has_row {
            continue;
        }
        let is_unused = report.name == OWN_COPIES_BACKLOG && report.held.lines == 0;
        if (report.is_configured && !is_unused) || report.orphaned_lines() + report.unacknowledged_lines() > 0
        {
            let mut row = served_or_removed_backlog_row(report, status);
            row.insert(MODE_COLUMN, TableCell::default());
            rows.push(row);
        }
    }

    screen.format_table(&LINK_HEADINGS, &rows)
}

/// The cell of the `MODE` column. It is empty unless the link sends to a broker.
fn mode_cell(link: &LinkStatusView, report: Option<&SpoolLinkReport>, status: &NodeStatus) -> TableCell {
    let is_to_broker = link.next_hops.iter().any(NextHopDetails::is_broker);
    match status.acks.modes.get(&link.name) {
        Some(LinkMode::EndToEnd) => TableCell::text(LinkMode::EndToEnd.to_string()),
        Some(mode) => TableCell::text(format!("broker ({mode})")),
        None if is_to_broker && report.is_some() => TableCell::text("broker"),
        None => TableCell::default(),
    }
}

fn outbound_link_row(
    link: &LinkStatusView,
    report: Option<&SpoolLinkReport>,
    now: WallTime,
) -> Vec<TableCell> {
    let tone = match link.state {
        LinkState::Up => TerminalTextStyle::Good,
        LinkState::Paused => TerminalTextStyle::Warning,
        _ => TerminalTextStyle::Bad,
    };
    let state =
        TableCell::text(format!("{} {}", link.state, rounded_age(now, link.since_ms))).with_tone(tone);
    let rate = TableCell::number(format!("{:.0}", link.confirmed_per_second.max(0.0)));

    if let Some(report) = report {
        let drain_seconds = link.drain_seconds.filter(|_| link.state == LinkState::Up);
        return backlog_row(report, state, drain_seconds, rate, now);
    }

    // This link has no local backlog. Any queued metrics are at the remote end.
    let name = TableCell::text(&link.name);
    let delivered = number_cell(link.confirmed_lines);
    let in_flight = number_cell(link.in_flight_batches as u64);
    let empty = TableCell::default;
    // The cells follow `LINK_HEADINGS`, apart from the mode. The empty ones come from the spool: the backlog's size, age
    // and drain time, and then the unacknowledged, replayed, set-aside and held lines.
    vec![
        name,
        state,
        empty(),
        empty(),
        empty(),
        rate,
        delivered,
        empty(),
        empty(),
        empty(),
        empty(),
        in_flight,
    ]
}

/// Returns the row for a backlog that is served to subscribers, or whose link was removed from the topology.
fn served_or_removed_backlog_row(report: &SpoolLinkReport, status: &NodeStatus) -> Vec<TableCell> {
    let state = if report.name == OWN_COPIES_BACKLOG && status.kind == NodeKind::Consumer {
        TableCell::text("own copies")
    } else if report.is_configured {
        TableCell::text("served")
    } else {
        TableCell::text("removed").with_tone(TerminalTextStyle::Bad)
    };
    let drain_seconds = status.forecast.drain_seconds.get(&report.name).copied();
    backlog_row(report, state, drain_seconds, TableCell::default(), status.now_ms)
}

fn backlog_row(
    report: &SpoolLinkReport,
    state: TableCell,
    drain_seconds: Option<u64>,
    rate: TableCell,
    now: WallTime,
) -> Vec<TableCell> {
    let nonzero_cell = |lines: i64| {
        if lines > 0 {
            number_cell(non_negative(lines))
        } else {
            TableCell::default()
        }
    };
    let oldest = report
        .waiting_since_ms
        .map(|oldest| rounded_age(now, oldest).to_string());
    let drain_time = match drain_seconds {
        Some(seconds) if report.oldest_ms.is_some() => format_seconds(seconds.max(1)),
        _ => String::new(),
    };

    // The cells follow `LINK_HEADINGS`. Batches in flight are shown only for links without a local backlog.
    vec![
        TableCell::text(&report.name),
        state,
        number_cell(report.waiting_lines()),
        TableCell::number(oldest.unwrap_or_default()),
        TableCell::number(drain_time),
        rate,
        number_cell(non_negative(report.delivered.lines)),
        nonzero_cell(report.unacknowledged_new_lines()),
        nonzero_cell(report.undelivered_replay_lines().cast_signed()),
        nonzero_cell(report.set_aside.lines),
        nonzero_cell(report.held.lines),
        TableCell::default(),
    ]
}

/// The watermarks of this node's databases.
fn watermark_table(status: &NodeStatus) -> StatusTable {
    let mut watermarks: Vec<_> = status.watermarks.iter().collect();
    // Unknown watermarks sort first, followed by the oldest.
    watermarks.sort_by_key(|watermark| watermark.until_ms);

    let mut rows = Vec::new();
    for watermark in watermarks.into_iter().take(MAX_WATERMARK_ROWS) {
        let view = status.site_backlogs.iter().find(|view| {
            view.origin == watermark.origin && view.database.as_ref() == Some(&watermark.database)
        });
        let [backlog, oldest] = view.map(|view| site_backlog_cells(view.backlog)).unwrap_or_default();

        rows.push(vec![
            TableCell::text(&watermark.origin),
            TableCell::text(&watermark.database),
            watermark_age_cell(watermark.until_ms, status.now_ms),
            backlog,
            oldest,
            TableCell::text(watermark.waits_for.as_deref().unwrap_or_default()),
        ]);
    }
    StatusTable {
        headings: &["ORIGIN", "DATABASE", "COMPLETE UNTIL", "WAITING", "OLDEST", "WHY"],
        rows,
    }
}

/// The cells of the `WAITING` and `OLDEST` columns.
pub(super) fn site_backlog_cells(backlog: SiteBacklog) -> [TableCell; 2] {
    let prefix = if backlog.is_estimated() { "~" } else { "" };
    let oldest = match backlog.oldest_seconds {
        0 => String::new(),
        seconds => format!("{prefix}{}", format_seconds(seconds)),
    };
    [TableCell::number(format!("{prefix}{}", format_thousands(backlog.metrics))), TableCell::number(oldest)]
}

/// Formats the age of a watermark.
pub(super) fn watermark_age_cell(until: Option<WallTime>, now: WallTime) -> TableCell {
    match until {
        None => TableCell::number("unknown").with_tone(TerminalTextStyle::Faint),
        Some(until) => {
            let tone = if now.since(until) >= LATE_THRESHOLD {
                TerminalTextStyle::Warning
            } else {
                TerminalTextStyle::Plain
            };
            TableCell::number(format!("{} ago", rounded_age(now, until))).with_tone(tone)
        }
    }
}

/// The nodes that send metrics to this one.
fn peer_table(status: &NodeStatus) -> StatusTable {
    StatusTable {
        headings: &["SENDS HERE", "LAST HEARD", "WAITING", "OLDEST", "WORST PROBLEM"],
        rows: status.peers.iter().map(|peer| peer_row(peer, status)).collect(),
    }
}

fn peer_row(peer: &PeerView, status: &NodeStatus) -> Vec<TableCell> {
    let is_silent = peer.silent_since_ms.is_some();
    let last_seen = if peer.backlog_metrics.is_some() || is_silent {
        format!("{} ago", rounded_age(status.now_ms, peer.last_seen_ms))
    } else {
        "not yet".to_owned()
    };
    let tone = if is_silent {
        TerminalTextStyle::Bad
    } else {
        TerminalTextStyle::Plain
    };

    // The table of watermarks has the better figure, and a silent peer's is outdated.
    let shows_backlog = !is_silent && status.site_backlogs.iter().all(|view| view.origin != peer.name);
    let backlog = peer.backlog_metrics.filter(|_| shows_backlog);
    let oldest = backlog
        .and(peer.backlog_oldest_ms)
        .map(|oldest| rounded_age(status.now_ms, oldest).to_string());

    let health = status.peer_health.iter().find(|health| health.name == peer.name);
    let worst_problem = match health.and_then(|health| health.problems.first()) {
        Some(entry) => format!("{}: {}", entry.problem.subject, entry.problem.text),
        None => String::new(),
    };

    vec![
        TableCell::text(&peer.name),
        TableCell::text(last_seen).with_tone(tone),
        backlog.map_or_else(TableCell::default, |lines| number_cell(non_negative(lines))),
        TableCell::number(oldest.unwrap_or_default()),
        TableCell::text(worst_problem).with_tone(TerminalTextStyle::Warning),
    ]
}

/// The top producers over the last few minutes.
fn producer_table(status: &NodeStatus) -> StatusTable {
    let mut rows = Vec::new();
    for producer in &status.producers {
        let decimals = if producer.metrics_per_second < 10.0 { 1 } else { 0 };
        rows.push(vec![
            TableCell::text(&producer.client),
            TableCell::text(&producer.input),
            TableCell::number(format!("{:.decimals$}", producer.metrics_per_second)),
            TableCell::number(format!("{:.0}%", producer.share * 100.0)),
            TableCell::text(&producer.example),
        ]);
    }
    StatusTable {
        headings: &["SENDS MOST", "INPUT", "RATE/S", "SHARE", "SUCH AS"],
        rows,
    }
}

/// The producers whose lines were dropped because their value is NaN.
fn nan_table(status: &NodeStatus) -> StatusTable {
    let mut rows = Vec::new();
    for producer in status.nan_producers.iter().take(MAX_NAN_ROWS) {
        rows.push(vec![
            TableCell::text(&producer.client),
            TableCell::text(&producer.input),
            TableCell::number(format!(
                "{} ago",
                format_seconds(status.now_ms.since(producer.last_ms).as_secs())
            )),
            TableCell::text(&producer.metric),
        ]);
    }
    StatusTable {
        headings: &["SENDS NAN", "INPUT", "LAST", "LATEST METRIC DROPPED"],
        rows,
    }
}

/// The clients and prefixes with the highest or fastest-growing cardinality.
fn cardinality_table(status: &NodeStatus) -> StatusTable {
    let mut rows = Vec::new();
    for client in status.series.clients.iter().take(MAX_CARDINALITY_ROWS) {
        rows.push(cardinality_row("client", client));
    }
    for prefix in status.series.prefixes.iter().take(MAX_CARDINALITY_ROWS) {
        rows.push(cardinality_row("prefix", prefix));
    }
    StatusTable { headings: &["SERIES OF", "COUNT", "NEW", "MOST UNDER"], rows }
}

fn cardinality_row(kind: &str, counts: &CardinalityTallyView) -> Vec<TableCell> {
    let new_series = if counts.new_series > 0 {
        number_cell(counts.new_series.into())
    } else {
        TableCell::default()
    };
    vec![
        TableCell::text(format!("{kind} {}", counts.name)),
        number_cell(counts.series.into()),
        new_series,
        TableCell::text(counts.growing.as_deref().unwrap_or_default()),
    ]
}

/// The rules that matched the most metrics.
fn rule_table(status: &NodeStatus) -> StatusTable {
    let mut rules: Vec<_> = status.rules.iter().collect();
    rules.sort_by_key(|rule| Reverse(rule.metrics));

    let rows: Vec<_> = rules
        .iter()
        .take(MAX_RULES_SHOWN)
        .map(|rule| vec![number_cell(rule.metrics), TableCell::text(&rule.rule)])
        .collect();
    StatusTable { headings: &["METRICS", "RULE"], rows }
}

/// The open buckets and the memory of the aggregates, if the node has any.
fn render_aggregation_summary(status: &NodeStatus, screen: &TerminalCapabilities) -> String {
    let points = format_count(status.spool.open_bucket_points.unsigned_abs(), "point", "points");
    let text = match &status.aggregation {
        Some(aggregation) => format!(
            "{points} open for {} output series, {} of {} used",
            format_thousands(aggregation.output_series as u64),
            format_size(aggregation.memory_bytes),
            format_size(aggregation.memory_limit_bytes),
        ),
        None if status.spool.open_bucket_points > 0 => format!("{points} open for removed aggregates"),
        None => return String::new(),
    };
    screen.format_paragraph(TerminalTextStyle::Faint, "buckets", &text)
}

/// The usage and forecast of the spool.
fn render_spool_usage(status: &NodeStatus, screen: &TerminalCapabilities) -> String {
    let NodeStatus { spool, forecast, .. } = status;
    let used_bytes = forecast.used_bytes.unwrap_or(spool.used_bytes);
    let mut text = format!("{} of {} used", format_size(used_bytes), format_size(spool.limit_bytes));

    // Writing to a String cannot fail.
    if let Some(seconds) = forecast.full_seconds {
        _ = write!(text, ", full in {}", format_seconds(seconds));
    }
    if used_bytes < spool.used_bytes && spool.links.iter().any(|link| link.held.batches > 0) {
        text += "; held metrics use the free space";
    }
    if let Some(seconds) = forecast.capacity_seconds
        && status.kind != NodeKind::Consumer
    {
        let qualifier = if seconds > MAX_DISPLAYED_CAPACITY_SECONDS {
            "more than "
        } else {
            ""
        };
        let capacity = format_seconds(seconds.min(MAX_DISPLAYED_CAPACITY_SECONDS));
        _ = write!(text, "; capacity is {qualifier}{capacity} at the last day's rate");
    }

    screen.format_paragraph(TerminalTextStyle::Faint, "spool", &text)
}

/// The dead letters, and the activity of each input.
fn render_ingest_summary(status: &NodeStatus, screen: &TerminalCapabilities) -> String {
    let mut page = String::new();
    if status.spool.dead_letters > 0 {
        let letter_count =
            format_count(non_negative(status.spool.dead_letters), "dead letter", "dead letters");
        let dir = ShellWord::from_path(&status.spool_dir);
        let text = format!("{letter_count}: `packetboat spool dead-letters --dir {dir}`");
        page += &screen.format_paragraph(TerminalTextStyle::Plain, "", &EscapedLine(text).to_string());
    }

    let inputs: Vec<String> = status
        .inputs
        .iter()
        .map(|input| format!("{} {} ago", input.name, rounded_age(status.now_ms, input.last_ms)))
        .collect();
    if !inputs.is_empty() {
        page += &screen.format_paragraph(
            TerminalTextStyle::Faint,
            "inputs",
            &EscapedLine(inputs.join(", ")).to_string(),
        );
    }
    page
}

fn number_cell(number: u64) -> TableCell {
    TableCell::number(format_thousands(number))
}

fn non_negative(lines: i64) -> u64 {
    lines.max(0).unsigned_abs()
}

pub(super) fn rounded_age(now: WallTime, since: WallTime) -> RoundedDuration {
    RoundedDuration(now.since(since))
}

pub(super) fn format_seconds(seconds: u64) -> String {
    RoundedDuration(Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use access::clients::producers::ProducerView;
    use spool::{BatchTotals, SpoolReport};
    use status::SpoolForecastView;
    use status::inputs::InputActivityView;
    use status::problems::{ProblemKind, Severity, StatusProblem};

    use super::*;

    const NOW_MS: i64 = 1_797_490_920_000;
    const HOUR_MS: i64 = 3_600_000;

    fn amount(lines: i64) -> BatchTotals {
        BatchTotals { lines, ..BatchTotals::default() }
    }

    fn empty_status(kind: &str) -> NodeStatus {
        NodeStatus {
            mesh: "acme".to_owned(),
            name: "us-east".to_owned(),
            kind: serde_json::from_value(kind.into()).unwrap(),
            version: "0.7.0".to_owned(),
            now_ms: WallTime(NOW_MS),
            ..NodeStatus::default()
        }
    }

    fn link_view(name: &str, state: &str, drain_seconds: Option<u64>) -> LinkStatusView {
        LinkStatusView {
            name: name.to_owned(),
            state: serde_json::from_value(state.into()).unwrap(),
            since_ms: WallTime(NOW_MS - 2 * HOUR_MS),
            drain_seconds,
            ..LinkStatusView::default()
        }
    }

    fn link_report(name: &str, backlog: i64, held: i64) -> SpoolLinkReport {
        let oldest_ms = (backlog > 0).then_some(WallTime(NOW_MS - 2 * HOUR_MS));
        SpoolLinkReport {
            name: name.to_owned(),
            is_configured: true,
            backlog: amount(backlog),
            oldest_ms,
            waiting_since_ms: oldest_ms,
            delivered: amount(9_000_000),
            held: amount(held),
            ..SpoolLinkReport::default()
        }
    }

    #[test]
    fn an_agent_with_a_problem() {
        let problem = StatusProblem::new(
            ProblemKind::LinkDown,
            Severity::Critical,
            "link eu".into(),
            "down for 2h; 3,100,000 metrics wait".to_owned(),
            "try `nc -vz mq 61613`".to_owned(),
        )
        .with_start_time(WallTime(NOW_MS - 2 * HOUR_MS));
        let spool = SpoolReport {
            used_bytes: 2 << 30,
            limit_bytes: 4 << 30,
            dead_letters: 3,
            links: vec![
                link_report("eu", 3_100_000, 0),
                link_report("archive", 0, 12),
                link_report("old", 0, 0),
            ],
            ..SpoolReport::default()
        };
        let dmz = PeerView {
            is_indirect: false,
            is_excused: false,
            name: "dmz".to_owned(),
            last_seen_ms: WallTime(NOW_MS - 5000),
            last_sent_ms: None,
            silent_since_ms: None,
            backlog_metrics: Some(0),
            backlog_oldest_ms: None,
        };
        let full_seconds = Some(5 * 3600);
        let capacity_seconds = Some(13 * 3600);
        let status = NodeStatus {
            problems: vec![problem],
            links: vec![link_view("eu", "down", Some(62)), link_view("archive", "up", Some(0))],
            peers: vec![dmz],
            producers: vec![ProducerView {
                client: "10.0.0.7".to_owned(),
                input: "stomp".to_owned(),
                metrics_per_second: 1234.5,
                share: 0.42,
                example: "web.load".to_owned(),
            }],
            inputs: vec![InputActivityView {
                name: "stomp".to_owned(),
                last_ms: WallTime(NOW_MS - 1000),
                is_quiet: false,
            }],
            spool_dir: "/spool".into(),
            forecast: SpoolForecastView {
                full_seconds,
                capacity_seconds,
                ..SpoolForecastView::default()
            },
            spool,
            ..empty_status("agent")
        };

        insta::assert_snapshot!(render_node_status(&status, &TerminalCapabilities::default(), None), @r"
        agent us-east of mesh acme, packetboat 0.7.0, at 2026-12-17 07:02 UTC

        CRITICAL  link eu: down for 2h; 3,100,000 metrics wait (since 05:02)
                  try `nc -vz mq 61613`

        LINK     STATE      WAITING  OLDEST  RATE/S  DELIVERED  HELD
        eu       down 2h  3,100,000      2h       0  9,000,000
        archive  up 2h            0               0  9,000,000    12
        old      served           0                  9,000,000

        spool     2.0 GiB of 4.0 GiB used, full in 5h; capacity is 13h at the last day's rate
                  3 dead letters: `packetboat spool dead-letters --dir /spool`
        inputs    stomp 1s ago

        SENDS HERE  LAST HEARD  WAITING
        dmz         5s ago            0

        SENDS MOST  INPUT  RATE/S  SHARE  SUCH AS
        10.0.0.7    stomp    1234    42%  web.load
        ");
    }

    #[test]
    fn problems_links_and_spool_stay_visible_on_a_small_terminal() {
        let screen = TerminalCapabilities { size: Some((80, 24)), is_coloured: true };
        let remedy = format!("run `packetboat spool retry --dir /{}`", "x".repeat(90));
        let problem = StatusProblem::new(
            ProblemKind::LinkDown,
            Severity::Warning,
            "link eu".into(),
            "down for 2h".to_owned(),
            remedy,
        );
        for (problems, links, is_clipped) in
            [(1, 1, false), (8, 4, false), (40, 1, true), (1, 64, true), (40, 64, true)]
        {
            let status = NodeStatus {
                problems: vec![problem.clone(); problems],
                links: (1..=links)
                    .map(|position| link_view("eu", if position == links { "down" } else { "up" }, None))
                    .collect(),
                ..empty_status("agent")
            };

            let output = screen.format_redraw(&render_node_status(&status, &screen, screen.usable_rows()));
            for part in ["down for 2h", "down 2h", "B used"] {
                assert!(output.contains(part), "{output}");
            }
            assert_eq!(output.contains("... "), is_clipped, "{output}");
        }
    }

    #[test]
    fn a_healthy_consumer_shows_its_statistics() {
        let link = LinkStatusView {
            confirmed_lines: 1234,
            confirmed_per_second: 61.7,
            in_flight_batches: 3,
            ..link_view("eu", "up", None)
        };
        let status = NodeStatus { links: vec![link], ..empty_status("consumer") };

        insta::assert_snapshot!(render_node_status(&status, &TerminalCapabilities::default(), None), @r"
        consumer us-east of mesh acme, packetboat 0.7.0, at 2026-12-17 07:02 UTC

        OK        no problems

        LINK  STATE  RATE/S  DELIVERED  IN FLIGHT
        eu    up 2h      62      1,234          3

        spool     0 B of 0 B used
        ");
    }
}
