//! Finds the nodes whose topology fingerprint differs from the most common one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use super::{HealthLevel, MeshNodeView, MeshProblem, ProblemScope, format_name_list};
use crate::problems::{Component, ProblemKind, Severity};
use crate::topology_file::ROLLOUT_GRACE_PERIOD;

/// How widely and for how long a topology has been in use.
#[derive(Default)]
struct TopologyRolloutStats {
    node_count: usize,
    /// The time since the first node loaded it.
    age_seconds: u64,
}

/// Adds a warning for the nodes that still run a different topology after a rollout.
pub(super) fn report_topology_mismatches(nodes: &mut [MeshNodeView], problems: &mut Vec<MeshProblem>) {
    let Some((common_fingerprint, common_usage)) = most_common_topology(nodes) else {
        return;
    };
    let nodes_with_topology_problem: HashSet<_> = problems
        .iter()
        .filter(|entry| entry.problem.kind == ProblemKind::TopologyNotApplied)
        .flat_map(|entry| &entry.nodes)
        .collect();

    let mut outliers = Vec::new();
    for node in nodes {
        let Some(fingerprint) = &node.stats.topology else {
            continue;
        };
        if *fingerprint == common_fingerprint {
            continue;
        }

        let mismatch_seconds = node.stats.topology_age_seconds.min(common_usage.age_seconds);
        let is_rolling_out = mismatch_seconds < ROLLOUT_GRACE_PERIOD.as_secs();
        if is_rolling_out || nodes_with_topology_problem.contains(&node.name) {
            continue;
        }

        outliers.push(node.name.clone());
        if node.level > HealthLevel::Warning || node.impact.is_affected {
            node.set_level(HealthLevel::Warning, "runs a different topology".to_owned());
        }
    }
    if outliers.is_empty() {
        return;
    }

    let subject = "topology".to_owned();
    let text = format!("differs between {} and the other nodes", format_name_list(&outliers));
    let remedy = "Install the same file on all hosts, then run \
                  `systemctl reload 'packetboat@*' 'packetboat-consumer@*'` there";
    let components = outliers.iter().map(|name| Component::node(name)).collect();
    problems.push(
        MeshProblem::new(
            ProblemKind::TopologyMismatch,
            ProblemScope::Mesh,
            Severity::Warning,
            outliers,
            subject,
            text,
            remedy.to_owned(),
        )
        .with_components(components),
    );
}

/// The fingerprint that most nodes report, with its usage.
fn most_common_topology(nodes: &[MeshNodeView]) -> Option<(String, TopologyRolloutStats)> {
    let mut usages: BTreeMap<String, TopologyRolloutStats> = BTreeMap::new();
    for node in nodes {
        let Some(fingerprint) = &node.stats.topology else {
            continue;
        };
        let usage = usages.entry(fingerprint.clone()).or_default();
        usage.node_count += 1;
        usage.age_seconds = usage.age_seconds.max(node.stats.topology_age_seconds);
    }

    // The newer topology wins a tie.
    usages
        .into_iter()
        .max_by_key(|(_, usage)| (usage.node_count, Reverse(usage.age_seconds)))
}
