//! Draws the mesh: its links, a table of its nodes, the backlog of us-east, and the log.

use forwarder::humanize::grouped;

use super::view::View;
use crate::cli::status::screen::{Cell, Screen, Tone};
use crate::demo::link::ONE_WAY;
use crate::demo::poller::{DemoSnapshot, NodeSnapshot};
use crate::demo::size::size;

/// Height of the backlog graph, in rows.
const GRAPH_ROWS: usize = 3;
/// Bar characters, from empty to full.
const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Renders the whole screen. The most recent lines of `log` fill the remaining rows.
pub(super) fn picture(view: &View, log: &[String], screen: &Screen) -> String {
    let (columns, rows) = screen.size.unwrap_or((80, 24));
    let log_title = format!("node logs (us-east metrics: http://{}/metrics)\n", view.http);
    let parts = [title(view, screen), links(view, screen), nodes(view, screen), graph(view, columns, screen)];
    let picture = parts.join(&screen.separator()) + &screen.separator() + &log_title;
    let room = rows.saturating_sub(picture.lines().count() + 1);
    let latest = &log[log.len().saturating_sub(room)..];
    latest
        .iter()
        .fold(picture, |picture, line| picture + &screen.paint(Tone::Faint, line.trim_start()) + "\n")
}

/// Renders the title and the key bindings.
fn title(view: &View, screen: &Screen) -> String {
    let seconds = view.elapsed().as_secs();
    let title = match (view.is_finishing, view.seen().outstanding) {
        (false, _) => "packetboat demo: a mesh on loopback".to_owned(),
        (true, None) => "finishing: producers are waiting for their last receipts".to_owned(),
        (true, Some(still)) => format!("finishing: {} metrics still in transit", grouped(still)),
    };
    let keys: &[(&str, &str)] = match (view.is_finishing, view.link_is_cut) {
        (true, _) => &[("q", "quit now, without a result")],
        (false, true) => &[("c", "restore the link"), ("q", "restore, drain and show the result")],
        (false, false) => &[("c", "cut the link"), ("q", "drain and show the result")],
    };
    let keys: Vec<_> = keys.iter().map(|(key, does)| screen.paint(Tone::Strong, key) + " " + does).collect();
    let title = screen.paint(Tone::Strong, &format!("{}:{:02}  {title}", seconds / 60, seconds % 60));
    format!("{title}\n{}\n", keys.join("   "))
}

/// Renders the data flow and the state of the simulated link.
fn links(view: &View, screen: &Screen) -> String {
    let seen = view.seen();
    let (tone, state, link) = match (view.link_is_cut, &*seen.us.link) {
        (true, _) => (Tone::Bad, "CUT", "════ ╳ ═══"),
        (false, "up") => (Tone::Good, "up", "═════════▶"),
        (false, _) => (Tone::Doubtful, "retrying", "═ ═ ═ ═ ═▶"),
    };
    let (link, collects) = (screen.paint(tone, link), screen.paint(tone_of(&seen.eu), "◀ collects ─┘"));
    let consumes = screen.paint(tone_of(&seen.consumer), "─▶ graphite-eu ─▶");
    let speed = size(view.per_second(|seen| seen.link_bytes));
    let about = format!("us-east to eu: {speed}/s, {} ms each way", ONE_WAY.as_millis());
    format!("us-east {link} eu {consumes} Graphite\ndmz-web {collects}\n")
        + &screen.paragraph((tone, state), &about)
}

/// Returns the colour for a node's outbound link.
fn tone_of(node: &NodeSnapshot) -> Tone {
    if node.link == "up" { Tone::Good } else { Tone::Doubtful }
}

fn nodes(view: &View, screen: &Screen) -> String {
    let DemoSnapshot { us, eu, consumer, graphite, accepted, .. } = view.seen();
    let rows = [
        agent("us-east", format!("sends to eu: {}", us.link), view, |seen| &seen.us),
        agent("dmz-web", "no outbound links".to_owned(), view, |seen| &seen.dmz),
        agent("eu", format!("collects dmz-web: {}", eu.link), view, |seen| &seen.eu),
    ];
    let arrived = format!(
        "{} metrics, {} per second, {} in transit, {} duplicates; consumer graphite-eu is {} and confirms about every 5 s",
        grouped(graphite.metrics),
        grouped(view.per_second(|seen| seen.graphite.metrics)),
        grouped(accepted.saturating_sub(graphite.metrics)),
        grouped(graphite.copies),
        consumer.link,
    );
    screen.table(&["AGENT", "TAKEN/S", "BACKLOG", "OLDEST", "SPOOL", "LINK"], &rows)
        + &screen.paragraph((Tone::Strong, "Graphite"), &arrived)
}

fn agent(name: &str, link: String, view: &View, agent: fn(&DemoSnapshot) -> &NodeSnapshot) -> Vec<Cell> {
    let seen = agent(view.seen());
    let waits = if ["up", ""].contains(&&*seen.link) { Tone::Plain } else { Tone::Doubtful };
    vec![
        Cell::text(name),
        Cell::number(grouped(view.per_second(|seen| agent(seen).accepted))),
        Cell::number(grouped(seen.backlog)).tone(waits),
        Cell::number(format!("{:.1} s", seen.oldest.as_secs_f64())).tone(waits),
        Cell::number(size(seen.spool_bytes)),
        Cell::text(link).tone(waits),
    ]
}

/// The backlog of us-east over time, with the latest on the right.
fn graph(view: &View, columns: usize, screen: &Screen) -> String {
    let backlogs = view.backlogs(columns);
    let most = backlogs.iter().copied().max().unwrap_or_default();
    // A backlog of a few batches is normal. The minimum scale keeps it from looking large.
    let (scale, steps) = (most.max(u64::from(view.rate)), BARS.len() - 1);
    let height = |backlog: &u64| usize::try_from(backlog * (GRAPH_ROWS * steps) as u64 / scale).unwrap_or(0);
    let heights: Vec<usize> = backlogs.iter().rev().map(height).collect();
    let mut graph = format!("us-east backlog, peak {}\n", grouped(most));
    for row in (0..GRAPH_ROWS).rev() {
        let bar = |height: &usize| BARS[height.saturating_sub(row * steps).min(steps)];
        let bars: String = heights.iter().map(bar).collect();
        graph += &screen.paint(Tone::Doubtful, format!("{bars:>columns$}").trim_end());
        graph.push('\n');
    }
    graph
}

#[cfg(test)]
mod tests;
