//! Draws the mesh: its links, a table of its nodes, the backlog of us-east, and the log.

use topology::humanize::{format_count, format_thousands};
use topology::text::format_size;

use super::view::DemoScreenState;
use crate::cli::status::screen::{DEFAULT_TERMINAL_SIZE, TableCell, TerminalCapabilities, TerminalTextStyle};
use crate::cli::wrap::wrap_text;
use crate::demo::link::ONE_WAY_LATENCY;
use crate::demo::poller::{DemoNodeSnapshot, DemoSnapshot};

/// Height of the backlog graph, in rows.
const GRAPH_ROWS: usize = 3;
/// The indent of a wrapped log line, which is the width of its level.
const LOG_INDENT: &str = "     ";
/// Bar characters, from empty to full.
const BAR_CHARACTERS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Renders the whole screen. The most recent lines of `log` fill the remaining rows.
pub(super) fn render_screen(view: &DemoScreenState, log: &[String], screen: &TerminalCapabilities) -> String {
    let (columns, rows) = screen.size.unwrap_or(DEFAULT_TERMINAL_SIZE);
    let parts = [
        render_title(view, screen),
        render_flow_diagram(view, screen),
        render_node_table(view, screen),
        render_backlog_graph(view, columns, screen),
    ];
    let mut page = parts.join(&screen.section_divider()) + &screen.section_divider() + "node logs\n";

    let log_rows: Vec<_> = log.iter().flat_map(|line| wrap_log_line(line, columns)).collect();
    let free_rows = rows.saturating_sub(page.lines().count() + 1);
    for row in &log_rows[log_rows.len().saturating_sub(free_rows)..] {
        page += &screen.paint(TerminalTextStyle::Faint, row);
        page.push('\n');
    }

    // Line wrapping is off, so the terminal would write the rest of a long line into the last column.
    page.lines().map(|line| screen.truncate_line(line) + "\n").collect()
}

/// Wraps a log line with a hanging indent.
fn wrap_log_line(line: &str, columns: usize) -> Vec<String> {
    let mut rows = wrap_text(line.trim_start(), columns.saturating_sub(LOG_INDENT.len()));
    for row in rows.iter_mut().skip(1) {
        row.insert_str(0, LOG_INDENT);
    }
    rows
}

/// Renders the title and the key bindings.
fn render_title(view: &DemoScreenState, screen: &TerminalCapabilities) -> String {
    let seconds = view.elapsed().as_secs();
    let title = match (view.is_finishing, view.latest_snapshot().outstanding) {
        (false, _) => "packetboat demo: a mesh on loopback".to_owned(),
        (true, None) => "finishing: producers are waiting for their last receipts".to_owned(),
        (true, Some(in_transit)) => {
            format!("finishing: {} still in transit", format_count(in_transit, "metric", "metrics"))
        }
    };

    let keys: &[(&str, &str)] = match (view.is_finishing, view.link_is_cut) {
        (true, _) => &[("q", "quit now, without a result")],
        (false, true) => &[("c", "restore the link"), ("q", "restore, drain and show the result")],
        (false, false) => &[("c", "cut the link"), ("q", "drain and show the result")],
    };
    let keys: Vec<_> = keys
        .iter()
        .map(|(key, action)| screen.paint(TerminalTextStyle::Strong, key) + " " + action)
        .collect();

    let title =
        screen.paint(TerminalTextStyle::Strong, &format!("{}:{:02}  {title}", seconds / 60, seconds % 60));
    let page_address = screen.paint(TerminalTextStyle::Strong, &format!("http://{}/mesh", view.http_address));
    format!("{title}\nopen {page_address} in a browser\n{}\n", keys.join("   "))
}

/// Renders the data flow and the state of the simulated link.
fn render_flow_diagram(view: &DemoScreenState, screen: &TerminalCapabilities) -> String {
    let snapshot = view.latest_snapshot();
    let (tone, state, link) = match (view.link_is_cut, &*snapshot.us.link) {
        (true, _) => (TerminalTextStyle::Bad, "CUT", "════ ╳ ═══"),
        (false, "up") => (TerminalTextStyle::Good, "up", "═════════▶"),
        (false, _) => (TerminalTextStyle::Warning, "retrying", "═ ═ ═ ═ ═▶"),
    };

    let link = screen.paint(tone, link);
    let collects = screen.paint(link_tone(&snapshot.eu), "◀ collects ─┘");
    let consumes = screen.paint(link_tone(&snapshot.consumer), "─▶ graphite-eu ─▶");

    let speed = format_size(view.rate_per_second(|snapshot| snapshot.link_bytes));
    let description = format!("us-east to eu: {speed}/s, {} ms each way", ONE_WAY_LATENCY.as_millis());
    format!("us-east {link} eu {consumes} Graphite\ndmz-web {collects}\n")
        + &screen.format_paragraph(tone, state, &description)
}

/// Returns the colour for a node's outbound link.
fn link_tone(node: &DemoNodeSnapshot) -> TerminalTextStyle {
    if node.link == "up" {
        TerminalTextStyle::Good
    } else {
        TerminalTextStyle::Warning
    }
}

fn render_node_table(view: &DemoScreenState, screen: &TerminalCapabilities) -> String {
    let DemoSnapshot { us, eu, consumer, graphite, accepted, .. } = view.latest_snapshot();
    let rows = [
        agent_row("us-east", format!("sends to eu: {}", us.link), view, |snapshot| &snapshot.us),
        agent_row("dmz-web", "no outbound links".to_owned(), view, |snapshot| &snapshot.dmz),
        agent_row("eu", format!("collects dmz-web: {}", eu.link), view, |snapshot| &snapshot.eu),
    ];

    let graphite_summary = format!(
        "{}, {} per second, {} in transit, {}; consumer graphite-eu is {} and confirms about every 5 s",
        format_count(graphite.metrics, "metric", "metrics"),
        format_thousands(view.rate_per_second(|snapshot| snapshot.graphite.metrics)),
        format_thousands(accepted.saturating_sub(graphite.metrics)),
        format_count(graphite.duplicates, "duplicate", "duplicates"),
        consumer.link,
    );

    // The page has a fixed height, so its lines are truncated instead of wrapped.
    let unlimited_screen = TerminalCapabilities { size: None, ..*screen };
    unlimited_screen.format_table(&["AGENT", "TAKEN/S", "BACKLOG", "OLDEST", "SPOOL", "LINK"], &rows)
        + &screen.format_paragraph(TerminalTextStyle::Strong, "Graphite", &graphite_summary)
}

fn agent_row(
    name: &str,
    link: String,
    view: &DemoScreenState,
    agent: fn(&DemoSnapshot) -> &DemoNodeSnapshot,
) -> Vec<TableCell> {
    let snapshot = agent(view.latest_snapshot());
    let tone = if ["up", ""].contains(&&*snapshot.link) {
        TerminalTextStyle::Plain
    } else {
        TerminalTextStyle::Warning
    };
    vec![
        TableCell::text(name),
        TableCell::number(format_thousands(view.rate_per_second(|snapshot| agent(snapshot).accepted))),
        TableCell::number(format_thousands(snapshot.backlog)).with_tone(tone),
        TableCell::number(format!("{:.1} s", snapshot.oldest.as_secs_f64())).with_tone(tone),
        TableCell::number(format_size(snapshot.spool_bytes)),
        TableCell::text(link).with_tone(tone),
    ]
}

/// The backlog of us-east over time, with the latest on the right.
fn render_backlog_graph(view: &DemoScreenState, columns: usize, screen: &TerminalCapabilities) -> String {
    let backlogs = view.recent_backlogs(columns);
    let peak = backlogs.iter().copied().max().unwrap_or_default();

    // A backlog of a few batches is normal. The minimum scale keeps it from looking large.
    let scale = peak.max(u64::from(view.metrics_per_second));
    let steps_per_row = BAR_CHARACTERS.len() - 1;
    let max_height = (GRAPH_ROWS * steps_per_row) as u64;
    let heights: Vec<usize> = backlogs
        .iter()
        .rev()
        .map(|backlog| usize::try_from(backlog * max_height / scale).unwrap_or(0))
        .collect();

    let mut graph = format!("us-east backlog, peak {}\n", format_thousands(peak));
    for row in (0..GRAPH_ROWS).rev() {
        let steps_below = row * steps_per_row;
        let bars: String = heights
            .iter()
            .map(|height| BAR_CHARACTERS[height.saturating_sub(steps_below).min(steps_per_row)])
            .collect();
        graph += &screen.paint(TerminalTextStyle::Warning, format!("{bars:>columns$}").trim_end());
        graph.push('\n');
    }
    graph
}

#[cfg(test)]
mod tests;
