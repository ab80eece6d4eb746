//! The rules for the views that see only a part of the deployment: the status of each node, and `/mesh` at a site.

use std::collections::BTreeSet;

use status::problems::{Component, ProblemKind, Severity, StatusProblem};
use status::survey::overview::HealthLevel;

use super::checks::{drawn_at_fault, is_path_to};
use super::deployment::{BROKER, CONSUMER_1, CONSUMER_2, GRAPHITE, Observation};

/// Checks that no node's view blames a healthy component. Once the fault `is_detected`, no `/mesh` may look healthy,
/// and the remedies must fit.
pub(super) fn check_other_views(
    seen: &Observation,
    culprits: &BTreeSet<Component>,
    is_detected: bool,
) -> Vec<String> {
    let mut violations = Vec::new();

    for (name, status) in &seen.statuses {
        for problem in status
            .problems
            .iter()
            .filter(|problem| problem.severity != Severity::Info)
        {
            if !is_allowed(problem, &problem.component, culprits) {
                violations
                    .push(format!("the status of {name} blames {}: {}", problem.component, problem.kind));
            }
            if is_detected {
                violations.extend(check_remedy(name, problem, culprits));
            }
        }
    }

    for (name, mesh) in &seen.other_meshes {
        let mut blamed = BTreeSet::new();
        for entry in &mesh.problems {
            blamed.extend(entry.components.iter().cloned());
            for component in entry
                .components
                .iter()
                .filter(|it| !is_allowed(&entry.problem, it, culprits))
            {
                violations.push(format!("/mesh on {name} blames {component}: {}", entry.problem.kind));
            }
        }
        for component in drawn_at_fault(mesh).difference(&blamed) {
            violations.push(format!("/mesh on {name} draws {component} at fault without a problem"));
        }

        let looks_healthy =
            mesh.problems.is_empty() && mesh.nodes.iter().all(|node| node.level == HealthLevel::Ok);
        if is_detected && looks_healthy && !culprits.is_empty() {
            violations.push(format!("/mesh on {name} looks healthy"));
        }
    }
    violations
}

/// Whether `problem` may blame `component`: a culprit, a path with a culprit at either end, or an end of a broken path
/// if it says only that nothing arrives from there.
fn is_allowed(problem: &StatusProblem, component: &Component, culprits: &BTreeSet<Component>) -> bool {
    let is_silence =
        matches!(problem.kind, ProblemKind::SiteBehind | ProblemKind::SiteStalled | ProblemKind::PeerSilent);

    culprits.iter().any(|culprit| {
        let is_own_path = [BROKER, GRAPHITE]
            .iter()
            .any(|remote| *component == Component::path(&culprit.name, remote));
        let is_beyond_broker = [BROKER, CONSUMER_1, CONSUMER_2, GRAPHITE].contains(&&*culprit.name);

        component == culprit
            || is_own_path
            || is_path_to(component, culprit)
            || (is_beyond_broker && *component == Component::path_beyond(BROKER))
            || (is_silence && *component == Component::node(&culprit.name))
    })
}

/// Checks that a remedy sends nobody to a healthy broker, and suggests no cause that the topology rules out.
fn check_remedy(node: &str, problem: &StatusProblem, culprits: &BTreeSet<Component>) -> Option<String> {
    let mut wrong_words = vec!["cluster", "release", "max_rate"];
    if !culprits.contains(&Component::broker(BROKER)) {
        wrong_words.push("rabbitmq");
    }

    let word = wrong_words.into_iter().find(|word| problem.remedy.contains(word))?;
    Some(format!("{node} mentions {word}: {}", problem.remedy))
}
