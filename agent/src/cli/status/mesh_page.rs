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
    /// Formats the problems and nodes, shortened to fit `rows_max`.
    pub(super) fn page(&self, screen: &Screen, rows_max: Option<usize>) -> String {
        let Overview { mesh, now_ms: now, problems, nodes, .. } = &self.overview;
        let all = nodes.iter().filter(|node| node.kind != NodeKind::Broker).count();
        let answered = all - self.unreachable.len();
        let title = format!("mesh {mesh}, at {} UTC: {answered} of {all} nodes responding", minute(*now));
        let title = screen.title(&title);
        let problems = Vec::from_iter(problems.iter().map(|found| &found.problem));
        let rows: Vec<_> = nodes.iter().map(|node| row(node, *now)).collect();
        let mut table = if problems.is_empty() { String::new() } else { screen.separator() };
        table += &screen
            .table(&["NODE", "STATE", "COMPLETE UNTIL", "WAITING", "OLDEST", "FULL IN", "WHAT"], &rows);
        let free = rows_max.unwrap_or(usize::MAX).saturating_sub(screen.height(&title));
        title + &screen.stack(|rows| problem_list(&problems, *now, screen, rows), &table, free)
    }
}

fn row(node: &NodeShown, now: Wall) -> Vec<Cell> {
    let state = match node.level {
        Level::Critical => Cell::text(node.state.to_string().to_uppercase()).tone(Tone::Bad),
        Level::Warning => Cell::text(node.state.to_string().to_uppercase()).tone(Tone::Doubtful),
        Level::Unknown => Cell::text(node.state).tone(Tone::Faint),
        Level::Ok => Cell::text(node.state).tone(Tone::Good),
    };
    let figure = |figure: Option<u64>| figure.map_or("?".to_owned(), grouped);
    let queues = node.queues.iter().filter(|_| node.level > Level::Warning).map(|queue| {
        format!(
            "{}: messages {}, subscriptions {}",
            queue.name,
            figure(queue.messages),
            figure(queue.consumers)
        )
    });
    let complete = node.complete.first();
    // If the node has a problem, that is the better explanation for late metrics.
    let waits_for = complete.and_then(|it| it.waits_for.clone()).filter(|_| node.level > Level::Warning);
    let what = std::iter::once(node.what.clone()).filter(|what| !what.is_empty());
    let what: Vec<_> = what.chain(queues).chain(waits_for).collect();
    let figures = &node.figures;
    let no_backlog = if node.kind == NodeKind::Agent { "?" } else { "" };
    vec![
        Cell::text(&node.name),
        state,
        complete.map(|it| complete_until(it.until_ms, now)).unwrap_or_default(),
        Cell::number(
            figures
                .waiting_metrics
                .map(|lines| lines.saturating_add(figures.unacknowledged_metrics.unwrap_or(0)))
                .map(|lines| grouped(lines.max(0).unsigned_abs()))
                .unwrap_or_else(|| no_backlog.to_owned()),
        ),
        Cell::number(figures.oldest_seconds.map(seconds_shown).unwrap_or_default()),
        Cell::number(figures.full_seconds.map(seconds_shown).unwrap_or_default()),
        Cell::text(what.join("; ")),
    ]
}
