//! Renders the mesh status: problems and remedies, most severe first, followed by a table of all nodes.

use std::collections::BTreeMap;

use forwarder::Wall;
use forwarder::humanize::grouped;
use serde::Serialize;

use super::node_page::{complete_until, seconds_shown};
use super::problems::problem_list;
use super::screen::{Cell, Screen, Tone};
use crate::status::losses::minute;
use crate::status::{NodeKind, Status};
use crate::survey::overview::{Level, NodeShown, Overview};

/// The state of a mesh, as `--json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct MeshStatus {
    pub(super) mesh: String,
    pub(super) now_ms: Wall,
    /// The nodes that responded. Only `--json` needs them.
    pub(super) nodes: BTreeMap<String, Status>,
    /// The error for each node that did not respond.
    pub(super) unreachable: BTreeMap<String, String>,
    pub(super) overview: Overview,
}

impl MeshStatus {
    /// Formats the problems and nodes, shortened to fit `max_rows`.
    pub(super) fn page(&self, screen: &Screen, max_rows: Option<usize>) -> String {
        let Overview { mesh, now_ms: now, problems, nodes, .. } = &self.overview;
        let node_count = nodes.iter().filter(|node| node.kind != NodeKind::Broker).count();
        let response_count = node_count - self.unreachable.len();
        let title = format!(
            "mesh {mesh}, at {} UTC: {response_count} of {node_count} nodes responding",
            minute(*now)
        );
        let title = screen.title(&title);

        let problems: Vec<_> = problems.iter().map(|entry| &entry.problem).collect();
        let rows: Vec<_> = nodes.iter().map(|node| row(node, *now)).collect();
        let mut table = if problems.is_empty() { String::new() } else { screen.separator() };
        table += &screen
            .table(&["NODE", "STATE", "COMPLETE UNTIL", "WAITING", "OLDEST", "FULL IN", "WHAT"], &rows);

        let free_rows = max_rows.unwrap_or(usize::MAX).saturating_sub(screen.height(&title));
        title + &screen.stack(|rows| problem_list(&problems, *now, screen, rows), &table, free_rows)
    }
}

fn row(node: &NodeShown, now: Wall) -> Vec<Cell> {
    let state = match node.level {
        Level::Critical => Cell::text(node.state.to_string().to_uppercase()).tone(Tone::Bad),
        Level::Warning => Cell::text(node.state.to_string().to_uppercase()).tone(Tone::Doubtful),
        Level::Unknown => Cell::text(node.state).tone(Tone::Faint),
        Level::Ok => Cell::text(node.state).tone(Tone::Good),
    };

    let watermark = match node.complete.first() {
        Some(watermark) => complete_until(watermark.until_ms, now),
        None => Cell::default(),
    };

    let metrics = &node.figures;
    let backlog = match metrics.waiting_metrics {
        Some(queued_lines) => {
            let lines = queued_lines.saturating_add(metrics.unacknowledged_metrics.unwrap_or(0));
            grouped(lines.max(0).unsigned_abs())
        }
        None if node.kind == NodeKind::Agent => "?".to_owned(),
        None => String::new(),
    };

    vec![
        Cell::text(&node.name),
        state,
        watermark,
        Cell::number(backlog),
        Cell::number(metrics.oldest_seconds.map(seconds_shown).unwrap_or_default()),
        Cell::number(metrics.full_seconds.map(seconds_shown).unwrap_or_default()),
        Cell::text(format_node_details(node)),
    ]
}

/// Formats the last column: the node's summary, its queues, and the reason why its watermark is late.
fn format_node_details(node: &NodeShown) -> String {
    // If the node has a problem, that is the better explanation for late metrics.
    if matches!(node.level, Level::Critical | Level::Warning) {
        return node.what.clone();
    }

    let mut details = Vec::new();
    if !node.what.is_empty() {
        details.push(node.what.clone());
    }

    for queue in &node.queues {
        let messages = queue.messages.map_or("?".to_owned(), grouped);
        let subscriptions = queue.consumers.map_or("?".to_owned(), grouped);
        details.push(format!("{}: messages {messages}, subscriptions {subscriptions}", queue.name));
    }

    if let Some(watermark) = node.complete.first()
        && let Some(reason) = &watermark.waits_for
    {
        details.push(reason.clone());
    }
    details.join("; ")
}
