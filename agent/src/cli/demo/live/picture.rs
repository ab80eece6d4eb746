//! Draws the mesh: its links, a table of its nodes, the backlog of us-east, and the log.

use forwarder::humanize::grouped;

use super::view::View;
use crate::cli::status::screen::{Cell, DEFAULT_TERMINAL_SIZE, Screen, Tone};
use crate::demo::link::ONE_WAY;
use crate::demo::poller::{DemoSnapshot, NodeSnapshot};
use crate::demo::size::size;

/// Height of the backlog graph, in rows.
const GRAPH_ROWS: usize = 3;
/// Bar characters, from empty to full.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Renders the whole screen. The most recent lines of `log` fill the remaining rows.
pub(super) fn picture(view: &View, log: &[String], screen: &Screen) -> String {
    let (columns, rows) = screen.size.unwrap_or(DEFAULT_TERMINAL_SIZE);
    let log_title = format!("node logs (us-east metrics: http://{}/metrics)\n", view.http);
    let parts = [title(view, screen), links(view, screen), nodes(view, screen), graph(view, columns, screen)];
    let mut page = parts.join(&screen.separator()) + &screen.separator() + &log_title;

    let free_rows = rows.saturating_sub(page.lines().count() + 1);
    for line in &log[log.len().saturating_sub(free_rows)..] {
        page += &screen.paint(Tone::Faint, line.trim_start());
        page.push('\n');
    }
    page
}

/// Renders the title and the key bindings.
fn title(view: &View, screen: &Screen) -> String {
    let seconds = view.elapsed().as_secs();
    let title = match (view.is_finishing, view.seen().outstanding) {
        (false, _) => "packetboat demo: a mesh on loopback".to_owned(),
        (true, None) => "finishing: producers are waiting for their last receipts".to_owned(),
        (true, Some(in_transit)) => format!("finishing: {} metrics still in transit", grouped(in_transit)),
    };

    let keys: &[(&str, &str)] = match (view.is_finishing, view.link_is_cut) {
        (true, _) => &[("q", "quit now, without a result")],
        (false, true) => &[("c", "restore the link"), ("q", "restore, drain and show the result")],
        (false, false) => &[("c", "cut the link"), ("q", "drain and show the result")],
    };
    let keys: Vec<_> =
        keys.iter().map(|(key, action)| screen.paint(Tone::Strong, key) + " " + action).collect();

    let title = screen.paint(Tone::Strong, &format!("{}:{:02}  {title}", seconds / 60, seconds % 60));
    format!("{title}\n{}\n", keys.join("   "))
}

/// Renders the data flow and the state of the simulated link.
fn links(view: &View, screen: &Screen) -> String {
    let snapshot = view.seen();
    let (tone, state, link) = match (view.link_is_cut, &*snapshot.us.link) {
        (true, _) => (Tone::Bad, "CUT", "════ ╳ ═══"),
        (false, "up") => (Tone::Good, "up", "═════════▶"),
        (false, _) => (Tone::Doubtful, "retrying", "═ ═ ═ ═ ═▶"),
    };

    let link = screen.paint(tone, link);
    let collects = screen.paint(tone_of(&snapshot.eu), "◀ collects ─┘");
    let consumes = screen.paint(tone_of(&snapshot.consumer), "─▶ graphite-eu ─▶");

    let speed = size(view.per_second(|snapshot| snapshot.link_bytes));
    let description = format!("us-east to eu: {speed}/s, {} ms each way", ONE_WAY.as_millis());
    format!("us-east {link} eu {consumes} Graphite\ndmz-web {collects}\n")
        + &screen.paragraph(tone, state, &description)
}

/// Returns the colour for a node's outbound link.
fn tone_of(node: &NodeSnapshot) -> Tone {
    if node.link == "up" { Tone::Good } else { Tone::Doubtful }
}

fn nodes(view: &View, screen: &Screen) -> String {
    let DemoSnapshot { us, eu, consumer, graphite, accepted, .. } = view.seen();
    let rows = [
        agent("us-east", format!("sends to eu: {}", us.link), view, |snapshot| &snapshot.us),
        agent("dmz-web", "no outbound links".to_owned(), view, |snapshot| &snapshot.dmz),
        agent("eu", format!("collects dmz-web: {}", eu.link), view, |snapshot| &snapshot.eu),
    ];

    let graphite_summary = format!(
        "{} metrics, {} per second, {} in transit, {} duplicates; consumer graphite-eu is {} and confirms about every 5 s",
        grouped(graphite.metrics),
        grouped(view.per_second(|snapshot| snapshot.graphite.metrics)),
        grouped(accepted.saturating_sub(graphite.metrics)),
        grouped(graphite.copies),
        consumer.link,
    );

    screen.table(&["AGENT", "TAKEN/S", "BACKLOG", "OLDEST", "SPOOL", "LINK"], &rows)
        + &screen.paragraph(Tone::Strong, "Graphite", &graphite_summary)
}

fn agent(name: &str, link: String, view: &View, agent: fn(&DemoSnapshot) -> &NodeSnapshot) -> Vec<Cell> {
    let snapshot = agent(view.seen());
    let tone = if ["up", ""].contains(&&*snapshot.link) { Tone::Plain } else { Tone::Doubtful };
    vec![
        Cell::text(name),
        Cell::number(grouped(view.per_second(|snapshot| agent(snapshot).accepted))),
        Cell::number(grouped(snapshot.backlog)).tone(tone),
        Cell::number(format!("{:.1} s", snapshot.oldest.as_secs_f64())).tone(tone),
        Cell::number(size(snapshot.spool_bytes)),
        Cell::text(link).tone(tone),
    ]
}

/// The backlog of us-east over time, with the latest on the right.
fn graph(view: &View, columns: usize, screen: &Screen) -> String {
    let backlogs = view.backlogs(columns);
    let peak = backlogs.iter().copied().max().unwrap_or_default();

    // A backlog of a few batches is normal. The minimum scale keeps it from looking large.
    let scale = peak.max(u64::from(view.rate));
    let steps_per_row = BARS.len() - 1;
    let max_height = (GRAPH_ROWS * steps_per_row) as u64;
    let heights: Vec<usize> = backlogs
        .iter()
        .rev()
        .map(|backlog| usize::try_from(backlog * max_height / scale).unwrap_or(0))
        .collect();

    let mut graph = format!("us-east backlog, peak {}\n", grouped(peak));
    for row in (0..GRAPH_ROWS).rev() {
        let steps_below = row * steps_per_row;
        let bars: String = heights
            .iter()
            .map(|height| BARS[height.saturating_sub(steps_below).min(steps_per_row)])
            .collect();
        graph += &screen.paint(Tone::Doubtful, format!("{bars:>columns$}").trim_end());
        graph.push('\n');
    }
    graph
}

#[cfg(test)]
mod tests;
