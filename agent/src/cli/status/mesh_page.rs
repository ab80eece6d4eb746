//! The page of a whole mesh: one table with the worst node first, then the problems with their remedies.

use std::collections::{BTreeMap, HashMap};

use serde::Serialize;

use super::node_page::{age, problem_paragraphs, seconds_shown};
use super::screen::{Cell, Screen, Tone};
use crate::clients::neighbours::NeighbourShown;
use crate::figures::grouped;
use crate::status::Status;
use crate::status::losses::minute;
use crate::status::problems::Severity;

/// The states of the nodes of a mesh, as `--json` prints them.
#[derive(Debug, Serialize)]
pub(super) struct MeshStatus {
    pub(super) mesh: String,
    pub(super) now_ms: i64,
    /// The nodes that answered.
    pub(super) nodes: BTreeMap<String, Status>,
    /// Why the others did not answer.
    pub(super) unreachable: BTreeMap<String, String>,
}

/// A row of the table. Rows with a lower rank go first.
#[derive(Debug)]
struct Row {
    rank: u8,
    name: String,
    state: Cell,
    waiting: Option<i64>,
    oldest: Option<String>,
    full: Option<String>,
    what: String,
}

impl MeshStatus {
    pub(super) fn page(&self, screen: &Screen) -> String {
        let (answered, all) = (self.nodes.len(), self.nodes.len() + self.unreachable.len());
        let title =
            format!("mesh {}, at {} UTC: {answered} of {all} nodes answer", self.mesh, minute(self.now_ms));
        let mut page = screen.paint(Tone::Strong, &title) + "\n" + &screen.separator();
        let heard = self.last_heard();
        let unreached = self
            .unreachable
            .iter()
            .map(|(name, why)| Self::unreached(name, why, heard.get(&**name).copied()));
        let mut rows: Vec<Row> = self.nodes.values().map(answered_row).chain(unreached).collect();
        rows.sort_by_key(|row| row.rank);
        let cells: Vec<Vec<Cell>> = rows.into_iter().map(Row::cells).collect();
        page += &screen.table(&["NODE", "STATE", "WAITING", "OLDEST", "FULL IN", "WHAT"], &cells);
        page + &self.remedies(screen)
    }

    /// All problems that need an action, with their remedies.
    fn remedies(&self, screen: &Screen) -> String {
        let problems = self.nodes.values().flat_map(|node| node.problems.iter().map(move |it| (node, it)));
        let mut problems: Vec<_> = problems.filter(|(_, it)| it.severity != Severity::Info).collect();
        problems.sort_by_key(|(_, problem)| problem.severity);
        let mut page = if problems.is_empty() { String::new() } else { screen.separator() };
        for (node, problem) in problems {
            page += &problem_paragraphs(problem, &format!("{}, ", node.name), node.now_ms, screen);
        }
        page
    }

    /// For each neighbour, the node that has heard from it last, and what that node knows of it.
    fn last_heard(&self) -> HashMap<&str, (&Status, &NeighbourShown)> {
        let heard = self.nodes.values().flat_map(|by| by.neighbours.iter().map(move |node| (by, node)));
        let mut heard: Vec<_> = heard.collect();
        heard.sort_by_key(|(_, node)| node.last_seen_ms);
        heard.into_iter().map(|(by, node)| (&*node.name, (by, node))).collect()
    }

    /// A node that did not answer. Another node may have `heard` from it.
    fn unreached(name: &str, why: &str, heard: Option<(&Status, &NeighbourShown)>) -> Row {
        let row = |rank, state, what| Row {
            rank,
            name: name.to_owned(),
            state,
            waiting: heard.and_then(|(_, node)| node.backlog_metrics),
            oldest: heard.and_then(|(by, node)| Some(age(by.now_ms, node.backlog_oldest_ms?).to_string())),
            full: None,
            what,
        };
        let Some((by, node)) = heard else {
            return row(2, Cell::text("no answer").tone(Tone::Doubtful), why.to_owned());
        };
        let ago = age(by.now_ms, node.last_seen_ms);
        match node.silent_since_ms {
            Some(_) => {
                let what = format!("{} has heard nothing from it for {ago}", by.name);
                row(0, Cell::text("SILENT").tone(Tone::Bad), what)
            }
            None => {
                let what = format!("not reached from here; {} heard from it {ago} ago", by.name);
                row(3, Cell::text("heard").tone(Tone::Good), what)
            }
        }
    }
}

fn answered_row(status: &Status) -> Row {
    let first = status.problems.first();
    let (rank, state) = match first.map(|problem| problem.severity) {
        Some(Severity::Critical) => (0, Cell::text("CRITICAL").tone(Tone::Bad)),
        Some(Severity::Warning) => (1, Cell::text("WARNING").tone(Tone::Doubtful)),
        Some(Severity::Info) | None => (3, Cell::text("ok").tone(Tone::Good)),
    };
    let what = first.map(|problem| match status.problems.len() {
        1 => format!("{}: {}", problem.subject, problem.text),
        all => format!("(1 of {all}) {}: {}", problem.subject, problem.text),
    });
    Row {
        rank,
        name: status.name.clone(),
        state,
        waiting: (status.kind != "consumer").then(|| status.spool.waiting_lines()),
        oldest: status.spool.oldest_ms().map(|oldest_ms| age(status.now_ms, oldest_ms).to_string()),
        full: status.forecast.full_seconds.map(seconds_shown),
        what: what.unwrap_or_default(),
    }
}

impl Row {
    fn cells(self) -> Vec<Cell> {
        let waiting = self.waiting.map(|lines| grouped(lines.max(0).unsigned_abs()));
        vec![
            Cell::text(self.name),
            self.state,
            Cell::number(waiting.unwrap_or_default()),
            Cell::number(self.oldest.unwrap_or_default()),
            Cell::number(self.full.unwrap_or_default()),
            Cell::text(self.what),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::problems::Problem;

    #[test]
    fn the_worst_node_comes_first_and_neighbours_tell_of_the_others() {
        let now_ms = 1_797_490_920_000;
        let problem = |severity, subject: &str| Problem {
            severity,
            subject: subject.to_owned(),
            text: "down for 2h".to_owned(),
            since_ms: None,
            remedy: "try again".to_owned(),
            tense: Default::default(),
        };
        let node = |name: &str, problems| {
            let status = Status { name: name.to_owned(), now_ms, problems, ..Status::default() };
            (name.to_owned(), status)
        };
        let heard = |name: &str, minutes: i64| NeighbourShown {
            name: name.to_owned(),
            last_seen_ms: now_ms - minutes * 60_000,
            silent_since_ms: (minutes > 3).then_some(now_ms - minutes * 60_000),
            backlog_metrics: Some(1234),
            backlog_oldest_ms: None,
        };
        let mut nodes = BTreeMap::from([
            node("asia", vec![]),
            node("eu", vec![problem(Severity::Warning, "link archive"), problem(Severity::Info, "link x")]),
            node("us", vec![problem(Severity::Critical, "link eu")]),
        ]);
        nodes.get_mut("asia").unwrap().neighbours = vec![heard("dmz-1", 1), heard("dmz-2", 10)];
        let why = "connection refused".to_owned();
        let unreachable = ["dmz-1", "dmz-2", "lab"].map(|name| (name.to_owned(), why.clone())).into();
        let mesh = MeshStatus { mesh: "acme".to_owned(), now_ms, nodes, unreachable };
        insta::assert_snapshot!(mesh.page(&Screen::default()), @r"
        mesh acme, at 2026-12-17 07:02 UTC: 3 of 6 nodes answer

        NODE   STATE      WAITING  WHAT
        us     CRITICAL         0  link eu: down for 2h
        dmz-2  SILENT       1,234  asia has heard nothing from it for 10m
        eu     WARNING          0  (1 of 2) link archive: down for 2h
        lab    no answer           connection refused
        asia   ok               0
        dmz-1  heard        1,234  not reached from here; asia heard from it 1m ago

        CRITICAL  us, link eu: down for 2h
                  try again
        WARNING   eu, link archive: down for 2h
                  try again
        ");
    }
}
