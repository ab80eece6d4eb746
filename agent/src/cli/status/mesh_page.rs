//! Renders the mesh status: problems and remedies, most severe first, followed by a table of all nodes.

use std::collections::BTreeMap;

use forwarder::WallTime;
use serde::Serialize;
use status::losses::format_date_time;
use status::survey::overview::{HealthLevel, MeshNodeView, MeshOverview, NodeCondition};
use status::{NodeKind, NodeStatus};
use topology::humanize::format_thousands;

use super::node_page::{format_seconds, site_backlog_cells, watermark_age_cell};
use super::problems::format_problem_list;
use super::screen::{TableCell, TerminalCapabilities, TerminalTextStyle};

/// The state of a mesh, as `--json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct MeshStatus {
    pub(super) mesh: String,
    pub(super) now_ms: WallTime,
    /// The nodes that responded. Only `--json` needs them.
    pub(super) nodes: BTreeMap<String, NodeStatus>,
    /// The error for each node that did not respond.
    pub(super) unreachable: BTreeMap<String, String>,
    pub(super) overview: MeshOverview,
}

impl MeshStatus {
    /// Formats the problems and nodes, shortened to fit `max_rows`.
    pub(super) fn render(&self, screen: &TerminalCapabilities, max_rows: Option<usize>) -> String {
        let MeshOverview {
            mesh, now_ms: now, summary, problems, consequences, nodes, ..
        } = &self.overview;
        let title = format!("mesh {mesh}, at {} UTC: {summary}", format_date_time(*now));
        let title = screen.format_title(&title);

        let problems: Vec<_> = problems
            .iter()
            .chain(consequences)
            .map(|entry| &entry.problem)
            .collect();
        let rows: Vec<_> = nodes.iter().map(|node| node_row(node, *now)).collect();
        let mut table = if problems.is_empty() {
            String::new()
        } else {
            screen.section_divider()
        };
        table += &screen.format_table(
            &["NODE", "STATE", "COMPLETE UNTIL", "WAITING", "UNACKED", "OLDEST", "FULL IN", "WHAT"],
            &rows,
        );
        if nodes
            .iter()
            .any(|node| node.estimate.is_some() || node.backlog.is_some_and(|backlog| backlog.is_estimated()))
        {
            table += &screen.paint(TerminalTextStyle::Faint, "~ estimated from the agent's last report");
            table.push('\n');
        }

        let free_rows = max_rows
            .unwrap_or(usize::MAX)
            .saturating_sub(screen.text_height(&title));
        title
            + &screen.fit_section_and_table(
                |rows| format_problem_list(&problems, *now, screen, rows),
                &table,
                free_rows,
            )
    }
}

fn node_row(node: &MeshNodeView, now: WallTime) -> Vec<TableCell> {
    let word = node.condition.to_string();
    let state = match node.level {
        _ if node.impact.is_affected => TableCell::text(word),
        HealthLevel::Critical => TableCell::text(word.to_uppercase()).with_tone(TerminalTextStyle::Bad),
        HealthLevel::Warning => TableCell::text(word.to_uppercase()).with_tone(TerminalTextStyle::Warning),
        HealthLevel::Unknown => TableCell::text(word).with_tone(TerminalTextStyle::Faint),
        HealthLevel::Ok => TableCell::text(word).with_tone(TerminalTextStyle::Good),
    };

    let watermark = match node.watermarks.first() {
        Some(watermark) => watermark_age_cell(watermark.until_ms, now),
        None => TableCell::default(),
    };

    let stats = &node.stats;
    let format_metrics = |lines: i64| format_thousands(lines.max(0).unsigned_abs());
    let [backlog, oldest] = match (node.backlog, stats.waiting_metrics) {
        (Some(backlog), _) => site_backlog_cells(backlog),
        // Without a writer's figure, only the node's own spool is known.
        (None, Some(lines)) if node.condition != NodeCondition::Down => [
            TableCell::number(format_metrics(lines)),
            TableCell::number(stats.oldest_seconds.map(format_seconds).unwrap_or_default()),
        ],
        (None, _) if node.kind == NodeKind::Agent => [TableCell::number("?"), TableCell::default()],
        (None, _) => Default::default(),
    };

    let mut full_time = stats.full_seconds.map(format_seconds);
    if let Some(estimate) = &node.estimate {
        full_time = match estimate.full_seconds {
            Some(0) => Some("~full".to_owned()),
            Some(seconds) if estimate.is_minimum => Some(format!(">{}", format_seconds(seconds))),
            seconds => seconds.map(|seconds| format!("~{}", format_seconds(seconds))),
        };
    }
    let unacknowledged = stats.unacknowledged_metrics.filter(|&lines| lines > 0);

    vec![
        TableCell::text(&node.name),
        state,
        watermark,
        backlog,
        TableCell::number(unacknowledged.map(format_metrics).unwrap_or_default()),
        oldest,
        TableCell::number(full_time.unwrap_or_default()),
        TableCell::text(format_node_details(node)),
    ]
}

/// Formats the last column: the node's summary, its queues, and the reason why its watermark is late.
fn format_node_details(node: &MeshNodeView) -> String {
    // If the node has a problem, that is the better explanation for late metrics.
    if matches!(node.level, HealthLevel::Critical | HealthLevel::Warning) {
        return node.description.clone();
    }

    let mut details = Vec::new();
    if !node.description.is_empty() {
        details.push(node.description.clone());
    }

    for queue in &node.queues {
        let messages = queue.messages.map_or("?".to_owned(), format_thousands);
        let subscriptions = queue.consumers.map_or("?".to_owned(), format_thousands);
        details.push(format!("{}: messages {messages}, subscriptions {subscriptions}", queue.name));
    }

    if let Some(watermark) = node.watermarks.first()
        && let Some(reason) = &watermark.waits_for
    {
        details.push(reason.clone());
    }
    details.join("; ")
}
