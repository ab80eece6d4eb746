//! Separates causes from consequences. A node calls [`attribute`] with its own problems and links, and a survey calls
//! it with those of the whole mesh.

mod faults;
mod locate;
mod rules;

use std::collections::HashMap;

use self::faults::FaultIndex;
use super::finding::Finding;
use super::graph::DeliveryGraph;
use super::{Component, ProblemKind, Severity};

/// The result of [`attribute`].
#[derive(Debug, Default)]
pub(crate) struct Attribution {
    /// The findings, in their original order. A consequence has `caused_by`, and a cause does not.
    pub(crate) findings: Vec<Finding>,
    /// The components whose metrics cannot get through, each with the component at fault.
    pub(crate) blocked: HashMap<Component, Component>,
}

/// Decides which component is at fault for each finding, and which findings only follow from others.
///
/// 1. [`locate`] compares the links to each component. If it works for another node, the path is at fault. If it
///    fails for several, it is at fault itself.
/// 2. [`rules`] looks for the cause of each finding along the routes in `graph`.
/// 3. Each cause takes the worst severity of its consequences, so the causes alone determine the overall state.
///    A recovery is at most a warning.
///
/// A finding is a cause unless a rule explains it, and no rule explains a loss, a full spool, a dead node or an unknown
/// kind. The consequences of a pause are omitted, because an operator asked for them.
pub(crate) fn attribute(mut findings: Vec<Finding>, graph: &DeliveryGraph<'_>) -> Attribution {
    locate::locate_link_faults(&mut findings, graph);

    let faults = FaultIndex::new(&findings, graph);
    let direct_causes: Vec<_> = findings
        .iter()
        .map(|finding| rules::find_cause(finding, &faults))
        .collect();

    let mut blocked = HashMap::new();
    for source in graph.sources() {
        if let Some(index) = faults.blockage(graph.leaving(source), None) {
            let cause = &findings[root_cause(index, &direct_causes)].problem;
            if cause.kind != ProblemKind::LinkPaused {
                blocked.insert(source.clone(), cause.component.clone());
            }
        }
    }

    let mut is_intended = vec![false; findings.len()];
    for index in 0..findings.len() {
        let root = root_cause(index, &direct_causes);
        if root == index {
            continue;
        }
        if findings[root].problem.kind == ProblemKind::LinkPaused {
            is_intended[index] = true;
            continue;
        }

        // Severities are ordered worst first.
        let mut severity = findings[index].problem.severity;
        if findings[root].problem.kind == ProblemKind::Recovering {
            severity = severity.max(Severity::Warning);
        }
        findings[root].problem.severity = findings[root].problem.severity.min(severity);
        findings[index].problem.caused_by = Some(findings[root].problem.component.clone());
    }

    let mut attribution = Attribution { findings: Vec::new(), blocked };
    for (finding, is_intended) in findings.into_iter().zip(is_intended) {
        if !is_intended {
            attribution.findings.push(finding);
        }
    }
    attribution
}

/// Follows `direct_causes` from the finding `start` to one without a cause. Findings in a cycle remain causes.
fn root_cause(start: usize, direct_causes: &[Option<usize>]) -> usize {
    let mut index = start;
    for _ in direct_causes {
        match direct_causes[index] {
            Some(cause) => index = cause,
            None => return index,
        }
    }
    start
}
