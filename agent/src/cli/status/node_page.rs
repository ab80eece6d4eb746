//! Renders the status of one node: its problems, followed by its statistics.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::time::Duration;

use forwarder::humanize::{ShellWord, grouped, size};
use forwarder::{LinkState, Rounded, Wall};
use spool::LinkReport;

use super::problems::problem_list;
use super::screen::{Cell, Screen, Tone};
use crate::cli::one_line::OneLine;
use crate::delivery::watermark::LATE_AFTER;
use crate::ingest::cardinality::TallyShown;
use crate::ingest::rules::RULES_SHOWN;
use crate::peers::NeighbourShown;
use crate::status::losses::minute;
use crate::status::{LinkShown, NodeKind, Status};

const LINK_HEAD: [&str; 11] = [
    "LINK",
    "STATE",
    "WAITING",
    "OLDEST",
    "DRAIN",
    "RATE/S",
    "DELIVERED",
    "UNACKED",
    "SET ASIDE",
    "HELD",
    "IN FLIGHT",
];

/// Spool capacity above this many seconds is shown as "more than" this value.
const HOLDS_SHOWN_MAX: u64 = 30 * 24 * 3600;

/// Number of clients, and of prefixes, in the cardinality table.
const TALLIES_SHOWN: usize = 3;

/// Number of origins in the watermark table, oldest watermark first.
const ORIGINS_SHOWN: usize = 10;

/// The column headings and rows of a table.
struct Table {
    headings: &'static [&'static str],
    rows: Vec<Vec<Cell>>,
}

/// Formats the full status of a node. The problems, links and spool come first, and are shortened to fit `max_rows`.
pub(in crate::cli) fn node_page(status: &Status, screen: &Screen, max_rows: Option<usize>) -> String {
    let Status { kind, name, mesh, version, revision, now_ms: now, .. } = status;
    let revision = revision.as_ref().map(|revision| format!(" ({revision})")).unwrap_or_default();
    let title =
        format!("{kind} {name} of mesh {mesh}, packetboat {version}{revision}, at {} UTC", minute(*now));
    let title = screen.title(&OneLine(title).to_string());
    let links = screen.separator() + &links(status, screen, max_rows.is_some());
    let spool = screen.separator() + &spool(status, screen);

    let free_rows =
        max_rows.unwrap_or(usize::MAX).saturating_sub(screen.height(&title) + screen.height(&spool));
    let format_summary = |rows| {
        if status.problems.is_empty() {
            return screen.paragraph(Tone::Good, "OK", "no problems");
        }
        let problems: Vec<_> = status.problems.iter().collect();
        problem_list(&problems, *now, screen, rows)
    };

    let mut page = title;
    page += &screen.stack(format_summary, &links, free_rows);
    page += &spool;
    page += &ingest(status, screen);

    let tables = [complete(status), neighbours(status), producers(status), series(status), rules(status)];
    for Table { headings, rows } in tables {
        if !rows.is_empty() {
            page += &screen.separator();
            page += &screen.table(headings, &rows);
        }
    }
    page
}

fn links(status: &Status, screen: &Screen, is_worst_first: bool) -> String {
    let mut links: Vec<_> = status.links.iter().collect();
    if is_worst_first {
        // Links that are up sort last.
        links.sort_by_key(|link| link.state == LinkState::Up);
    }

    let mut rows = Vec::new();
    for link in links {
        let report = status.spool.links.iter().find(|report| report.name == link.name);
        rows.push(dialled_link(link, report, status.now_ms));
    }

    for report in &status.spool.links {
        let has_row = status.links.iter().any(|link| link.name == report.name);
        if has_row {
            continue;
        }
        if report.is_configured || report.orphaned_lines() + report.unacknowledged_lines() > 0 {
            rows.push(other_backlog(report, status));
        }
    }

    screen.table(&LINK_HEAD, &rows)
}

fn dialled_link(link: &LinkShown, report: Option<&LinkReport>, now: Wall) -> Vec<Cell> {
    let tone = match link.state {
        LinkState::Up => Tone::Good,
        LinkState::Paused => Tone::Doubtful,
        _ => Tone::Bad,
    };
    let state = Cell::text(format!("{} {}", link.state, age(now, link.since_ms))).tone(tone);
    let rate = Cell::number(format!("{:.0}", link.confirmed_per_second.max(0.0)));

    if let Some(report) = report {
        return backlog(report, state, link.drain_seconds, rate, now);
    }

    // This link has no local backlog. Any queued metrics are at the remote end.
    let name = Cell::text(&link.name);
    let delivered = number(link.confirmed_lines);
    let in_flight = number(link.in_flight_batches as u64);
    let empty = Cell::default;
    vec![name, state, empty(), empty(), empty(), rate, delivered, empty(), empty(), empty(), in_flight]
}

/// Returns the row for a backlog that is served to subscribers, or whose link was removed from the topology.
fn other_backlog(report: &LinkReport, status: &Status) -> Vec<Cell> {
    let state =
        if report.is_configured { Cell::text("served") } else { Cell::text("removed").tone(Tone::Bad) };
    let drain_seconds = status.forecast.drain_seconds.get(&report.name).copied();
    backlog(report, state, drain_seconds, Cell::default(), status.now_ms)
}

fn backlog(report: &LinkReport, state: Cell, drain_seconds: Option<u64>, rate: Cell, now: Wall) -> Vec<Cell> {
    let nonzero_cell = |lines: i64| if lines > 0 { number(count(lines)) } else { Cell::default() };
    let oldest = report.oldest_ms.map(|oldest| age(now, oldest).to_string());
    let drain_time = match drain_seconds {
        Some(seconds) if oldest.is_some() => seconds_shown(seconds.max(1)),
        _ => String::new(),
    };

    vec![
        Cell::text(&report.name),
        state,
        number(count(report.backlog.lines)),
        Cell::number(oldest.unwrap_or_default()),
        Cell::number(drain_time),
        rate,
        number(count(report.delivered.lines)),
        nonzero_cell(report.unacknowledged_lines()),
        nonzero_cell(report.aside.lines),
        nonzero_cell(report.held.lines),
    ]
}

/// The watermarks of this node's databases.
fn complete(status: &Status) -> Table {
    let mut watermarks: Vec<_> = status.complete.iter().collect();
    // Unknown watermarks sort first, followed by the oldest.
    watermarks.sort_by_key(|watermark| watermark.until_ms);

    let mut rows = Vec::new();
    for watermark in watermarks.into_iter().take(ORIGINS_SHOWN) {
        rows.push(vec![
            Cell::text(&watermark.origin),
            Cell::text(&watermark.database),
            complete_until(watermark.until_ms, status.now_ms),
            Cell::text(watermark.waits_for.as_deref().unwrap_or_default()),
        ]);
    }
    Table { headings: &["ORIGIN", "DATABASE", "COMPLETE UNTIL", "WHY"], rows }
}

/// Formats the age of a watermark.
pub(super) fn complete_until(until: Option<Wall>, now: Wall) -> Cell {
    match until {
        None => Cell::number("unknown").tone(Tone::Faint),
        Some(until) => {
            let tone = if now.since(until) >= LATE_AFTER { Tone::Doubtful } else { Tone::Plain };
            Cell::number(format!("{} ago", age(now, until))).tone(tone)
        }
    }
}

/// The nodes that send metrics to this one.
fn neighbours(status: &Status) -> Table {
    Table {
        headings: &["SENDS HERE", "LAST HEARD", "WAITING", "OLDEST", "WORST PROBLEM"],
        rows: status.neighbours.iter().map(|peer| peer_row(peer, status)).collect(),
    }
}

fn peer_row(peer: &NeighbourShown, status: &Status) -> Vec<Cell> {
    let is_silent = peer.silent_since_ms.is_some();
    let last_seen = if peer.backlog_metrics.is_some() || is_silent {
        format!("{} ago", age(status.now_ms, peer.last_seen_ms))
    } else {
        "not yet".to_owned()
    };
    let tone = if is_silent { Tone::Bad } else { Tone::Plain };
    let oldest = peer.backlog_oldest_ms.map(|oldest| age(status.now_ms, oldest).to_string());

    let health = status.neighbours_health.iter().find(|health| health.name == peer.name);
    let worst_problem = match health.and_then(|health| health.problems.first()) {
        Some(entry) => format!("{}: {}", entry.problem.subject, entry.problem.text),
        None => String::new(),
    };

    vec![
        Cell::text(&peer.name),
        Cell::text(last_seen).tone(tone),
        peer.backlog_metrics.map_or_else(Cell::default, |lines| number(count(lines))),
        Cell::number(oldest.unwrap_or_default()),
        Cell::text(worst_problem).tone(Tone::Doubtful),
    ]
}

/// The top producers over the last few minutes.
fn producers(status: &Status) -> Table {
    let mut rows = Vec::new();
    for producer in &status.producers {
        let decimals = if producer.metrics_per_second < 10.0 { 1 } else { 0 };
        rows.push(vec![
            Cell::text(&producer.client),
            Cell::text(&producer.input),
            Cell::number(format!("{:.decimals$}", producer.metrics_per_second)),
            Cell::number(format!("{:.0}%", producer.share * 100.0)),
            Cell::text(&producer.example),
        ]);
    }
    Table { headings: &["SENDS MOST", "INPUT", "RATE/S", "SHARE", "SUCH AS"], rows }
}

/// The clients and prefixes with the highest or fastest-growing cardinality.
fn series(status: &Status) -> Table {
    let mut rows = Vec::new();
    for client in status.series.clients.iter().take(TALLIES_SHOWN) {
        rows.push(cardinality_row("client", client));
    }
    for prefix in status.series.prefixes.iter().take(TALLIES_SHOWN) {
        rows.push(cardinality_row("prefix", prefix));
    }
    Table { headings: &["SERIES OF", "COUNT", "NEW", "MOST UNDER"], rows }
}

fn cardinality_row(kind: &str, counts: &TallyShown) -> Vec<Cell> {
    let new_series = if counts.new_series > 0 { number(counts.new_series.into()) } else { Cell::default() };
    vec![
        Cell::text(format!("{kind} {}", counts.name)),
        number(counts.series.into()),
        new_series,
        Cell::text(counts.growing.as_deref().unwrap_or_default()),
    ]
}

/// The rules that matched the most metrics.
fn rules(status: &Status) -> Table {
    let mut rules: Vec<_> = status.rules.iter().collect();
    rules.sort_by_key(|rule| Reverse(rule.metrics));

    let rows: Vec<_> = rules
        .iter()
        .take(RULES_SHOWN)
        .map(|rule| vec![number(rule.metrics), Cell::text(&rule.rule)])
        .collect();
    Table { headings: &["METRICS", "RULE"], rows }
}

/// The usage and forecast of the spool.
fn spool(status: &Status, screen: &Screen) -> String {
    let Status { spool, forecast, .. } = status;
    let mut text = format!("{} of {} used", size(spool.used_bytes), size(spool.limit_bytes));

    // Writing to a String cannot fail.
    if let Some(seconds) = forecast.full_seconds {
        _ = write!(text, ", full in {}", seconds_shown(seconds));
    }
    if let Some(seconds) = forecast.holds_seconds
        && status.kind != NodeKind::Consumer
    {
        let qualifier = if seconds > HOLDS_SHOWN_MAX { "more than " } else { "" };
        let capacity = seconds_shown(seconds.min(HOLDS_SHOWN_MAX));
        _ = write!(text, "; capacity is {qualifier}{capacity} at the last day's rate");
    }

    screen.paragraph(Tone::Faint, "spool", &text)
}

/// The dead letters, and the activity of each input.
fn ingest(status: &Status, screen: &Screen) -> String {
    let mut page = String::new();
    if status.spool.rejects > 0 {
        let letter_count = grouped(count(status.spool.rejects));
        let dir = ShellWord::path(&status.spool_dir);
        let text = format!("{letter_count} dead letters: `packetboat spool dead-letters --dir {dir}`");
        page += &screen.paragraph(Tone::Plain, "", &OneLine(text).to_string());
    }

    let inputs: Vec<String> = status
        .inputs
        .iter()
        .map(|input| format!("{} {} ago", input.name, age(status.now_ms, input.last_ms)))
        .collect();
    if !inputs.is_empty() {
        page += &screen.paragraph(Tone::Faint, "inputs", &OneLine(inputs.join(", ")).to_string());
    }
    page
}

fn number(number: u64) -> Cell {
    Cell::number(grouped(number))
}

fn count(lines: i64) -> u64 {
    lines.max(0).unsigned_abs()
}

pub(super) fn age(now: Wall, since: Wall) -> Rounded {
    Rounded(now.since(since))
}

pub(super) fn seconds_shown(seconds: u64) -> String {
    Rounded(Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use spool::{Amount, Report};

    use super::*;
    use crate::clients::producers::ProducerShown;
    use crate::status::ForecastShown;
    use crate::status::inputs::InputShown;
    use crate::status::problems::{Problem, Severity, Tense};

    const NOW_MS: i64 = 1_797_490_920_000;
    const HOUR_MS: i64 = 3_600_000;

    fn amount(lines: i64) -> Amount {
        Amount { lines, ..Amount::default() }
    }

    fn status(kind: &str) -> Status {
        Status {
            mesh: "acme".to_owned(),
            name: "us-east".to_owned(),
            kind: serde_json::from_value(kind.into()).unwrap(),
            version: "0.1.0".to_owned(),
            now_ms: Wall(NOW_MS),
            ..Status::default()
        }
    }

    fn link(name: &str, state: &str, drain_seconds: Option<u64>) -> LinkShown {
        LinkShown {
            name: name.to_owned(),
            state: serde_json::from_value(state.into()).unwrap(),
            since_ms: Wall(NOW_MS - 2 * HOUR_MS),
            drain_seconds,
            ..LinkShown::default()
        }
    }

    fn report(name: &str, backlog: i64, held: i64) -> LinkReport {
        LinkReport {
            name: name.to_owned(),
            is_configured: true,
            backlog: amount(backlog),
            oldest_ms: if backlog > 0 { Some(Wall(NOW_MS - 2 * HOUR_MS)) } else { None },
            delivered: amount(9_000_000),
            held: amount(held),
            ..LinkReport::default()
        }
    }

    #[test]
    fn an_agent_with_a_problem() {
        let problem = Problem {
            severity: Severity::Critical,
            subject: "link eu".into(),
            text: "down for 2h; 3,100,000 metrics wait".to_owned(),
            since_ms: Some(Wall(NOW_MS - 2 * HOUR_MS)),
            remedy: "try `nc -vz mq 61613`".to_owned(),
            tense: Tense::Present,
            is_tls_failure: false,
        };
        let spool = Report {
            used_bytes: 2 << 30,
            limit_bytes: 4 << 30,
            rejects: 3,
            links: vec![report("eu", 3_100_000, 0), report("archive", 0, 12), report("old", 0, 0)],
            ..Report::default()
        };
        let dmz = NeighbourShown {
            is_indirect: false,
            name: "dmz".to_owned(),
            last_seen_ms: Wall(NOW_MS - 5000),
            silent_since_ms: None,
            backlog_metrics: Some(0),
            backlog_oldest_ms: None,
        };
        let full_seconds = Some(5 * 3600);
        let holds_seconds = Some(13 * 3600);
        let status = Status {
            problems: vec![problem],
            links: vec![link("eu", "down", Some(62)), link("archive", "up", Some(0))],
            neighbours: vec![dmz],
            producers: vec![ProducerShown {
                client: "10.0.0.7".to_owned(),
                input: "stomp".to_owned(),
                metrics_per_second: 1234.5,
                share: 0.42,
                example: "web.load".to_owned(),
            }],
            inputs: vec![InputShown {
                name: "stomp".to_owned(),
                last_ms: Wall(NOW_MS - 1000),
                is_quiet: false,
            }],
            spool_dir: "/spool".into(),
            forecast: ForecastShown { full_seconds, holds_seconds, ..ForecastShown::default() },
            spool,
            ..status("agent")
        };

        insta::assert_snapshot!(node_page(&status, &Screen::default(), None), @r"
        agent us-east of mesh acme, packetboat 0.1.0, at 2026-12-17 07:02 UTC

        CRITICAL  link eu: down for 2h; 3,100,000 metrics wait (since 05:02)
                  try `nc -vz mq 61613`

        LINK     STATE      WAITING  OLDEST  DRAIN  RATE/S  DELIVERED  HELD
        eu       down 2h  3,100,000      2h     1m       0  9,000,000
        archive  up 2h            0                      0  9,000,000    12
        old      served           0                         9,000,000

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
        let screen = Screen { size: Some((80, 24)), is_coloured: true };
        let remedy = format!("run `packetboat spool retry --dir /{}`", "x".repeat(90));
        let problem = Problem::new(Severity::Warning, "link eu".into(), "down for 2h".to_owned(), remedy);
        for (problems, links, is_clipped) in
            [(1, 1, false), (8, 4, false), (40, 1, true), (1, 64, true), (40, 64, true)]
        {
            let status = Status {
                problems: vec![problem.clone(); problems],
                links: (1..=links)
                    .map(|position| link("eu", if position == links { "down" } else { "up" }, None))
                    .collect(),
                ..status("agent")
            };

            let output = screen.replace(&node_page(&status, &screen, screen.usable_rows()));
            for part in ["down for 2h", "down 2h", "MiB used"] {
                assert!(output.contains(part), "{output}");
            }
            assert_eq!(output.contains("... "), is_clipped, "{output}");
        }
    }

    #[test]
    fn a_healthy_consumer_shows_its_statistics() {
        let link = LinkShown {
            confirmed_lines: 1234,
            confirmed_per_second: 61.7,
            in_flight_batches: 3,
            ..link("eu", "up", None)
        };
        let status = Status { links: vec![link], ..status("consumer") };

        insta::assert_snapshot!(node_page(&status, &Screen::default(), None), @r"
        consumer us-east of mesh acme, packetboat 0.1.0, at 2026-12-17 07:02 UTC

        OK        no problems

        LINK  STATE  RATE/S  DELIVERED  IN FLIGHT
        eu    up 2h      62      1,234          3

        spool     0.0 MiB of 0.0 MiB used
        ");
    }
}
