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
use crate::clients::producers::ProducerShown;
use crate::delivery::watermark::{CompleteShown, LATE_AFTER};
use crate::ingest::cardinality::TallyShown;
use crate::ingest::rules::RULES_SHOWN;
use crate::peers::NeighbourShown;
use crate::status::inputs::InputShown;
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
type Table = (&'static [&'static str], Vec<Vec<Cell>>);

/// Formats the full status of a node. The problems, links and spool come first, and are shortened to fit `rows_max`.
pub(in crate::cli) fn node_page(status: &Status, screen: &Screen, rows_max: Option<usize>) -> String {
    let Status { kind, name, mesh, version, revision, now_ms: now, .. } = status;
    let revision = revision.as_ref().map(|revision| format!(" ({revision})")).unwrap_or_default();
    let title =
        format!("{kind} {name} of mesh {mesh}, packetboat {version}{revision}, at {} UTC", minute(*now));
    let title = screen.title(&OneLine(title).to_string());
    let links = screen.separator() + &links(status, screen, rows_max.is_some());
    let spool = screen.separator() + &spool(status, screen);

    let free = rows_max.unwrap_or(usize::MAX).saturating_sub(screen.height(&title) + screen.height(&spool));
    let summary = |rows| match status.problems.is_empty() {
        true => screen.paragraph((Tone::Good, "OK"), "no problems"),
        false => problem_list(&Vec::from_iter(&status.problems), *now, screen, rows),
    };
    let mut page = title + &screen.stack(summary, &links, free) + &spool + &ingest(status, screen);
    for (head, rows) in
        [complete(status), neighbours(status), producers(status), series(status), rules(status)]
    {
        if !rows.is_empty() {
            page += &screen.separator();
            page += &screen.table(head, &rows);
        }
    }
    page
}

fn links(status: &Status, screen: &Screen, is_worst_first: bool) -> String {
    let report = |name: &str| status.spool.links.iter().find(|report| report.name == name);
    let mut links = Vec::from_iter(&status.links);
    links.sort_by_key(|link| is_worst_first && link.state == LinkState::Up);
    let dialled = links.into_iter().map(|link| dialled_link(link, report(&link.name), status.now_ms));
    let is_dialled = |report: &LinkReport| status.links.iter().any(|link| link.name == report.name);
    let is_kept = |report: &&LinkReport| {
        report.is_configured || report.orphaned_lines() + report.unacknowledged_lines() > 0
    };
    let others = status.spool.links.iter().filter(|report| !is_dialled(report)).filter(is_kept);
    let rows: Vec<Vec<Cell>> = dialled.chain(others.map(|report| other_backlog(report, status))).collect();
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
    let Some(report) = report else {
        // This link has no local backlog. Any queued metrics are at the remote end.
        let (none, in_flight) = (Cell::default, number(link.in_flight_batches as u64));
        let name = Cell::text(&link.name);
        let delivered = number(link.confirmed_lines);
        return vec![name, state, none(), none(), none(), rate, delivered, none(), none(), none(), in_flight];
    };
    backlog(report, state, link.drain_seconds, rate, now)
}

/// Returns the row for a backlog that is served to subscribers, or whose link was removed from the topology.
fn other_backlog(report: &LinkReport, status: &Status) -> Vec<Cell> {
    let state = match report.is_configured {
        true => Cell::text("served"),
        false => Cell::text("removed").tone(Tone::Bad),
    };
    let drain_seconds = status.forecast.drain_seconds.get(&report.name).copied();
    backlog(report, state, drain_seconds, Cell::default(), status.now_ms)
}

fn backlog(report: &LinkReport, state: Cell, drain_seconds: Option<u64>, rate: Cell, now: Wall) -> Vec<Cell> {
    let unless_none = |lines: i64| if lines > 0 { number(count(lines)) } else { Cell::default() };
    let oldest = report.oldest_ms.map(|oldest| age(now, oldest).to_string());
    let drain = drain_seconds.filter(|_| oldest.is_some()).map(|seconds| seconds_shown(seconds.max(1)));
    vec![
        Cell::text(&report.name),
        state,
        number(count(report.backlog.lines)),
        Cell::number(oldest.unwrap_or_default()),
        Cell::number(drain.unwrap_or_default()),
        rate,
        number(count(report.delivered.lines)),
        unless_none(report.unacknowledged_lines()),
        unless_none(report.aside.lines),
        unless_none(report.held.lines),
    ]
}

/// The watermarks of this node's databases.
fn complete(status: &Status) -> Table {
    let mut times = Vec::from_iter(&status.complete);
    times.sort_by_key(|time| time.until_ms);
    let row = |CompleteShown { origin, database, until_ms, waits_for, .. }: &CompleteShown| {
        let waits_for = Cell::text(waits_for.as_deref().unwrap_or_default());
        vec![Cell::text(origin), Cell::text(database), complete_until(*until_ms, status.now_ms), waits_for]
    };
    (
        &["ORIGIN", "DATABASE", "COMPLETE UNTIL", "WHY"],
        times.into_iter().take(ORIGINS_SHOWN).map(row).collect(),
    )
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
    let row = |node: &NeighbourShown| {
        let heard = match node.backlog_metrics.is_some() || node.silent_since_ms.is_some() {
            true => format!("{} ago", age(status.now_ms, node.last_seen_ms)),
            false => "not yet".to_owned(),
        };
        let health = status.neighbours_health.iter().find(|health| health.name == node.name);
        let worst = health
            .and_then(|health| health.problems.first())
            .map(|it| format!("{}: {}", it.problem.subject, it.problem.text));
        let tone = if node.silent_since_ms.is_some() { Tone::Bad } else { Tone::Plain };
        let oldest = node.backlog_oldest_ms.map(|oldest| age(status.now_ms, oldest).to_string());
        vec![
            Cell::text(&node.name),
            Cell::text(heard).tone(tone),
            node.backlog_metrics.map_or_else(Cell::default, |lines| number(count(lines))),
            Cell::number(oldest.unwrap_or_default()),
            Cell::text(worst.unwrap_or_default()).tone(Tone::Doubtful),
        ]
    };
    (
        &["SENDS HERE", "LAST HEARD", "WAITING", "OLDEST", "WORST PROBLEM"],
        status.neighbours.iter().map(row).collect(),
    )
}

/// The top producers over the last few minutes.
fn producers(status: &Status) -> Table {
    let row = |it: &ProducerShown| {
        let digits = usize::from(it.metrics_per_second < 10.0);
        vec![
            Cell::text(&it.client),
            Cell::text(&it.input),
            Cell::number(format!("{:.digits$}", it.metrics_per_second)),
            Cell::number(format!("{:.0}%", it.share * 100.0)),
            Cell::text(&it.example),
        ]
    };
    (&["SENDS MOST", "INPUT", "RATE/S", "SHARE", "SUCH AS"], status.producers.iter().map(row).collect())
}

/// The clients and prefixes with the highest or fastest-growing cardinality.
fn series(status: &Status) -> Table {
    let row = |kind: &str, it: &TallyShown| {
        let new = if it.new_series > 0 { number(it.new_series.into()) } else { Cell::default() };
        let growing = Cell::text(it.growing.as_deref().unwrap_or_default());
        vec![Cell::text(format!("{kind} {}", it.name)), number(it.series.into()), new, growing]
    };
    let clients = status.series.clients.iter().take(TALLIES_SHOWN).map(|it| row("client", it));
    let prefixes = status.series.prefixes.iter().take(TALLIES_SHOWN).map(|it| row("prefix", it));
    (&["SERIES OF", "COUNT", "NEW", "MOST UNDER"], clients.chain(prefixes).collect())
}

/// The rules that matched the most metrics.
fn rules(status: &Status) -> Table {
    let mut rules: Vec<_> = status.rules.iter().collect();
    rules.sort_by_key(|it| Reverse(it.metrics));
    let rows: Vec<_> =
        rules.iter().take(RULES_SHOWN).map(|it| vec![number(it.metrics), Cell::text(&it.rule)]).collect();
    (&["METRICS", "RULE"], rows)
}

/// The usage and forecast of the spool.
fn spool(status: &Status, screen: &Screen) -> String {
    let Status { spool, forecast, .. } = status;
    let mut text = format!("{} of {} used", size(spool.used_bytes), size(spool.limit_bytes));
    // Writing to a String cannot fail.
    if let Some(seconds) = forecast.full_seconds {
        _ = write!(text, ", full in {}", seconds_shown(seconds));
    }
    if let Some(seconds) = forecast.holds_seconds.filter(|_| status.kind != NodeKind::Consumer) {
        let more = if seconds > HOLDS_SHOWN_MAX { "more than " } else { "" };
        let holds = seconds_shown(seconds.min(HOLDS_SHOWN_MAX));
        _ = write!(text, "; capacity is {more}{holds} at the last day's rate");
    }
    screen.paragraph((Tone::Faint, "spool"), &text)
}

/// The dead letters, and the activity of each input.
fn ingest(status: &Status, screen: &Screen) -> String {
    let (spool, mut page) = (&status.spool, String::new());
    if spool.rejects > 0 {
        let (letters, dir) = (grouped(count(spool.rejects)), ShellWord::path(&status.spool_dir));
        let letters = format!("{letters} dead letters: `packetboat spool dead-letters --dir {dir}`");
        page += &screen.paragraph((Tone::Plain, ""), &OneLine(letters).to_string());
    }
    let input = |input: &InputShown| format!("{} {} ago", input.name, age(status.now_ms, input.last_ms));
    let inputs: Vec<String> = status.inputs.iter().map(input).collect();
    if !inputs.is_empty() {
        page += &screen.paragraph((Tone::Faint, "inputs"), &OneLine(inputs.join(", ")).to_string());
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
    use crate::status::ForecastShown;
    use crate::status::problems::{Problem, Severity, Tense};

    const NOW_MS: i64 = 1_797_490_920_000;
    const HOUR_MS: i64 = 3_600_000;

    fn amount(lines: i64) -> Amount {
        Amount { lines, ..Amount::default() }
    }

    fn status(kind: &str) -> Status {
        let text = |text: &str| text.to_owned();
        let (mesh, name, version) = (text("acme"), text("us-east"), text("0.1.0"));
        Status {
            mesh,
            name,
            kind: serde_json::from_value(kind.into()).unwrap(),
            version,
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
            oldest_ms: (backlog > 0).then_some(Wall(NOW_MS - 2 * HOUR_MS)),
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
        let (full_seconds, holds_seconds) = (Some(5 * 3600), Some(13 * 3600));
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
                    .map(|at| link("eu", if at == links { "down" } else { "up" }, None))
                    .collect(),
                ..status("agent")
            };
            let shown = screen.replace(&node_page(&status, &screen, screen.usable_rows()));
            for part in ["down for 2h", "down 2h", "MiB used"] {
                assert!(shown.contains(part), "{shown}");
            }
            assert_eq!(shown.contains("... "), is_clipped, "{shown}");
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
