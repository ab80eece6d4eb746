//! Finds databases that receive no metrics at all. No single node can detect this, because others may still be writing.

use std::collections::BTreeMap;

use topology::model::ListedDatabase;

use super::{Level, MeshProblem, NodeShown, NodeState, Reach};
use crate::status::NodeKind;
use crate::status::problems::{Severity, Subject, Tense};

/// Merges the problems that cut all writers off from a database into one critical problem. `problems` is sorted worst
/// first.
pub(super) fn judge(nodes: &mut [NodeShown], problems: &mut Vec<MeshProblem>) {
    let mut writers = BTreeMap::<ListedDatabase, Vec<usize>>::new();
    for (place, node) in nodes.iter().enumerate() {
        node.writes_to.iter().for_each(|database| writers.entry(database.clone()).or_default().push(place));
    }
    for (ListedDatabase { kind, name }, places) in writers {
        let all = || places.iter().map(|&place| &nodes[place]);
        let is_cut_off =
            |node: &NodeShown| node.is_gone() || node.figures.unreached_databases.contains(&name);
        // If all writers are consumers that are down, their queue's problem already reports it.
        if !all().all(is_cut_off) || all().all(|node| node.is_gone() && node.kind == NodeKind::Consumer) {
            continue;
        }
        let mut causes = problems.extract_if(.., |it| all().any(|node| keeps_from(it, node, &name)));
        let Some(mut first) = causes.next() else { continue };
        let more = causes.count();
        let node = if first.reach == Reach::Part { format!("{}, ", first.nodes[0]) } else { String::new() };
        let problem = &mut first.problem;
        problem.text = format!("{node}{}: {}", problem.subject, problem.text);
        problem.text +=
            &if more > 0 { format!("; {more} more of its links or writers failing") } else { String::new() };
        problem.subject = Subject::Other(format!("no metric reaches {kind} {name}"));
        problem.severity = Severity::Critical;
        let names = all().map(|node| node.name.clone()).collect();
        problems.push(MeshProblem { nodes: names, reach: Reach::Database, ..first });
        for place in places {
            let node = &mut nodes[place];
            if node.answers {
                (node.level, node.state) = (Level::Critical, NodeState::Rated(Level::Critical));
            }
        }
    }
}

/// Whether `problem` explains why `node` is not writing to `database`.
fn keeps_from(problem: &MeshProblem, node: &NodeShown, database: &String) -> bool {
    let leads_there = |link: &str| {
        node.figures.links.iter().any(|it| it.name == link && it.database_name.as_ref() == Some(database))
    };
    problem.nodes == [&*node.name]
        && match (&problem.problem.subject, problem.problem.tense) {
            (Subject::Link(link), Tense::Present) => leads_there(link),
            _ => problem.reach == Reach::Node,
        }
}
