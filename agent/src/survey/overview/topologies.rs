//! Finds the nodes whose topology fingerprint differs from the most common one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use super::{Level, MeshProblem, NodeShown, NodeState, Reach, named};
use crate::status::problems::{Severity, Subject};
use crate::status::topology_file::ROLLOUT;

pub(super) fn judge(nodes: &mut [NodeShown], problems: &mut Vec<MeshProblem>) {
    // For each topology: the node count, and the seconds since the first node loaded it.
    let mut all = BTreeMap::<String, (usize, u64)>::new();
    for figures in nodes.iter().map(|node| &node.figures) {
        let Some(topology) = &figures.topology else { continue };
        let (count, seconds) = all.entry(topology.clone()).or_default();
        (*count, *seconds) = (*count + 1, figures.topology_seconds.max(*seconds));
    }
    // The newer topology wins a tie.
    let usual = all.into_iter().max_by_key(|&(_, (count, seconds))| (count, Reverse(seconds)));
    let Some((usual, (_, usual_seconds))) = usual else { return };
    let knowing: HashSet<_> = problems
        .iter()
        .filter(|it| it.problem.subject == Subject::Topology)
        .flat_map(|it| &it.nodes)
        .collect();
    let mut names = Vec::new();
    for node in nodes.iter_mut().filter(|node| node.figures.topology.as_ref().is_some_and(|it| *it != usual))
    {
        if node.figures.topology_seconds.min(usual_seconds) >= ROLLOUT.as_secs()
            && !knowing.contains(&node.name)
        {
            names.push(node.name.clone());
            if node.level > Level::Warning {
                node.is(
                    Level::Warning,
                    NodeState::Rated(Level::Warning),
                    "runs a different topology".to_owned(),
                );
            }
        }
    }
    if !names.is_empty() {
        let texts = [
            "topology".to_owned(),
            format!("differs between {} and the other nodes", named(&names)),
            "Install the same file on all hosts, then run `systemctl reload 'packetboat@*' 'packetboat-consumer@*'` there".to_owned(),
        ];
        problems.push(MeshProblem {
            nodes: names,
            ..MeshProblem::new(Reach::Mesh, Severity::Warning, "", texts)
        });
    }
}
