//! Finds databases that receive no metrics at all. No single node can detect this, because others may still be writing.

use std::collections::BTreeMap;

use topology::model::RosterDatabase;

use super::{HealthLevel, MeshNodeState, MeshNodeView, MeshProblem, ProblemScope};
use crate::status::NodeKind;
use crate::status::problems::{ProblemImpactTiming, ProblemSubject, Severity};

/// Merges the problems that cut all writers off from a database into one critical problem. `problems` is sorted worst
/// first.
pub(super) fn consolidate_database_outages(nodes: &mut [MeshNodeView], problems: &mut Vec<MeshProblem>) {
    let mut writers_by_database: BTreeMap<RosterDatabase, Vec<usize>> = BTreeMap::new();
    for (index, node) in nodes.iter().enumerate() {
        for database in &node.writes_to {
            writers_by_database.entry(database.clone()).or_default().push(index);
        }
    }

    for (database, writer_indexes) in writers_by_database {
        let writers: Vec<_> = writer_indexes.iter().map(|&index| &nodes[index]).collect();
        let is_cut_off = writers
            .iter()
            .all(|node| node.is_down() || node.stats.unreachable_databases.contains(&database.name));
        // If all writers are consumers that are down, their queue's problem already reports it.
        let is_queue_problem = writers
            .iter()
            .all(|node| node.is_down() && node.kind == NodeKind::Consumer);
        if !is_cut_off || is_queue_problem {
            continue;
        }

        let causes = problems
            .extract_if(.., |problem| {
                writers
                    .iter()
                    .any(|node| is_cause_of_database_outage(problem, node, &database.name))
            })
            .collect();
        let Some(outage) = merge_into_database_outage(causes, &database, &writers) else {
            continue;
        };
        problems.push(outage);

        for index in writer_indexes {
            let node = &mut nodes[index];
            if node.has_responded {
                node.level = HealthLevel::Critical;
                node.state = MeshNodeState::Rated(HealthLevel::Critical);
            }
        }
    }
}

/// Builds the problem of a `database` from the first of its `causes`. `None` if there is no cause.
fn merge_into_database_outage(
    causes: Vec<MeshProblem>,
    database: &RosterDatabase,
    writers: &[&MeshNodeView],
) -> Option<MeshProblem> {
    let mut causes = causes.into_iter();
    let MeshProblem { mut problem, nodes, scope } = causes.next()?;
    let other_causes = causes.len();

    // A component's subject, such as `link eu`, does not name its node. Every cause has exactly one node.
    let node_prefix = if scope == ProblemScope::Component {
        format!("{}, ", nodes[0])
    } else {
        String::new()
    };
    problem.text = format!("{node_prefix}{}: {}", problem.subject, problem.text);
    if other_causes > 0 {
        problem.text += &format!("; {other_causes} more of its links or writers failing");
    }
    problem.subject = ProblemSubject::Other(format!("no metric reaches {} {}", database.kind, database.name));
    problem.severity = Severity::Critical;

    let writer_names = writers.iter().map(|node| node.name.clone()).collect();
    Some(MeshProblem { problem, nodes: writer_names, scope: ProblemScope::Database })
}

/// Whether `candidate` explains why `node` is not writing to `database`.
fn is_cause_of_database_outage(candidate: &MeshProblem, node: &MeshNodeView, database: &String) -> bool {
    if candidate.nodes != [node.name.as_str()] {
        return false;
    }

    match (&candidate.problem.subject, candidate.problem.phase) {
        // A link that is failing now is a cause if it leads to this database.
        (ProblemSubject::Link(name), ProblemImpactTiming::Present) => {
            let links = &node.stats.links;
            links
                .iter()
                .any(|link| link.name == *name && link.database_name.as_ref() == Some(database))
        }
        // Any other problem is a cause only if it concerns the node as a whole.
        _ => candidate.scope == ProblemScope::Node,
    }
}
