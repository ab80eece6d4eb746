//! Builds the problem lists of the overview, in which a fault appears once however many nodes report it.

use std::collections::{BTreeSet, HashMap, HashSet};

use forwarder::WallTime;

use super::ratings::Ratings;
use super::{MeshNodeView, MeshProblem, ProblemScope, format_name_list};
use crate::problems::headline::{self, Countdown, HeadlineFacts};
use crate::problems::{
    Component, ComponentKind, Finding, ProblemKind, ProblemSubject, Severity, StatusProblem, estimates, sites,
};

const LOST_USERS_REMEDY: &str = "It rejects every node, so it has probably lost its users or their permissions, as after an \
    upgrade that reset its data. Install its bundle again, or create the users there. The nodes need no change";

/// What the reports of different nodes have in common if they are the same problem.
#[derive(PartialEq, Eq, Hash)]
enum MergeKey {
    Consequence(ProblemKind, Component),
    Outage(Component),
    Peer(ProblemKind, Component),
    Recovery,
    InvalidMessages(ProblemSubject),
    Advice(Severity, ProblemSubject, String),
}

impl MeshProblem {
    pub(super) fn from_finding(Finding { observer, problem, sites, .. }: Finding, now: WallTime) -> Self {
        let mut scope = match problem.kind {
            ProblemKind::DatabaseUnreached => ProblemScope::Database,
            ProblemKind::BrokerAlarm => ProblemScope::Queue,
            ProblemKind::NodeDown
            | ProblemKind::NodeStatusInvalid
            | ProblemKind::BrokerDegraded
            | ProblemKind::SpoolEstimatedFull => ProblemScope::Node,
            _ => ProblemScope::Component,
        };

        let mut nodes = Vec::new();
        if matches!(observer.kind, ComponentKind::Node | ComponentKind::Broker) {
            nodes.push(observer.name);
        }

        let mut components = BTreeSet::from([problem.component.clone()]);
        for site in sites {
            scope = ProblemScope::Site;
            components.extend(sites::site_group_problem(&[&site], now).map(|problem| problem.component));
            nodes.push(site.origin);
        }
        Self {
            problem,
            nodes,
            components,
            affected: BTreeSet::new(),
            scope,
            full_seconds: None,
        }
    }
}

/// Whether `problem` is the outage of a broker or a database, as seen by a link.
fn is_server_outage(problem: &StatusProblem) -> bool {
    problem.kind.is_link_outage()
        && matches!(problem.component.kind, ComponentKind::Broker | ComponentKind::Database)
}

fn merge_key(problem: &StatusProblem) -> MergeKey {
    if let Some(cause) = &problem.caused_by {
        MergeKey::Consequence(problem.kind, cause.clone())
    } else if is_server_outage(problem) || problem.kind == ProblemKind::AcksOverdue {
        MergeKey::Outage(problem.component.clone())
    } else if matches!(problem.subject, ProblemSubject::Node(_)) {
        MergeKey::Peer(problem.kind, problem.component.clone())
    } else if problem.kind == ProblemKind::Recovering {
        MergeKey::Recovery
    } else if problem.kind == ProblemKind::InvalidMessages {
        MergeKey::InvalidMessages(problem.subject.clone())
    } else {
        MergeKey::Advice(problem.severity, problem.subject.clone(), problem.remedy.clone())
    }
}

/// Merges the reports of the same problem, as when a hundred agents lose their broker, and prefixes each subject with
/// its node's name. `problems` is sorted worst first, and keeps its order.
pub(super) fn merge_duplicate_problems(problems: Vec<MeshProblem>) -> Vec<MeshProblem> {
    let mut merged_problems: Vec<MeshProblem> = Vec::new();
    let mut first_index_by_key = HashMap::new();

    for next in problems {
        if next.scope != ProblemScope::Component {
            merged_problems.push(next);
            continue;
        }

        let first_index = *first_index_by_key
            .entry(merge_key(&next.problem))
            .or_insert(merged_problems.len());
        match merged_problems.get_mut(first_index) {
            // Two losses on the same node remain separate problems.
            Some(first) if first.nodes[0] != next.nodes[0] => {
                first.problem.add_invalid_messages(&next.problem);
                first.components.extend(next.components);
                if !first.nodes.contains(&next.nodes[0]) {
                    first.nodes.extend(next.nodes);
                }
            }
            _ => merged_problems.push(next),
        }
    }

    for MeshProblem { problem, nodes, scope, .. } in &mut merged_problems {
        if *scope != ProblemScope::Component {
            continue;
        }

        if problem.kind == ProblemKind::InvalidMessages {
            problem.text += &format!(" by {}", format_name_list(nodes));
            continue;
        }

        // The subject already names the node at fault.
        if matches!(problem.subject, ProblemSubject::Node(_)) {
            problem.text += &format!(" (reported by {})", format_name_list(nodes));
            continue;
        }

        problem.subject = ProblemSubject::Other(format!("{}, {}", nodes[0], problem.subject));
        if nodes.len() > 1 {
            problem.text += &format!("; also on {}", format_name_list(&nodes[1..]));
        }
    }
    merged_problems
}

/// Titles each link outage with the component at fault. A database that receives nothing because of its own outage
/// says so in that title, instead of in `consequences`.
pub(super) fn title_outages(
    causes: &mut [MeshProblem],
    consequences: &mut Vec<MeshProblem>,
    ratings: &Ratings,
) {
    for MeshProblem { problem, scope, components, .. } in causes {
        let is_single_path = problem.component.to.is_some() && components.len() == 1;
        if !is_server_outage(problem) && !is_single_path && problem.kind != ProblemKind::Recovering {
            continue;
        }

        problem.text = format!("{}: {}", problem.subject, problem.text);
        problem.subject = ProblemSubject::Other(ratings.label(&problem.component));
        if problem.component.kind == ComponentKind::Broker {
            *scope = ProblemScope::Queue;
            if problem.kind == ProblemKind::LoginRejected {
                LOST_USERS_REMEDY.clone_into(&mut problem.remedy);
            }
        }

        let unreached = consequences.iter().position(|entry| {
            let database = &entry.problem.component;
            entry.problem.kind == ProblemKind::DatabaseUnreached
                && (*database == problem.component || problem.component.to.as_ref() == Some(&database.name))
        });
        if let Some(index) = unreached {
            problem.subject = consequences.remove(index).problem.subject;
            *scope = ProblemScope::Database;
        }
    }
}

/// Lists the components that each fault affects, under the worst of its `causes`.
pub(super) fn list_affected(causes: &mut [MeshProblem], ratings: &Ratings) {
    let names_by_cause = ratings.affected_names_by_cause();
    let mut listed = HashSet::new();

    for MeshProblem { components, affected, .. } in causes {
        for component in components.iter() {
            if listed.insert(component)
                && let Some(names) = names_by_cause.get(component)
            {
                affected.extend(names.iter().map(|&name| name.to_owned()));
            }
        }
    }
}

/// Appends the estimate of each silent agent to its problem, unless that problem covers several agents.
pub(super) fn append_estimates(causes: &mut [MeshProblem], nodes: &[MeshNodeView]) {
    let all_estimates: Vec<_> = nodes.iter().filter_map(|node| node.estimate.clone()).collect();
    for cause in causes.iter_mut().filter(|cause| cause.components.len() == 1) {
        let estimate = estimates::append_estimate(&mut cause.problem, &all_estimates);
        cause.full_seconds = estimate.and_then(|estimate| estimate.full_seconds);
    }
}

/// Gives each of the `causes` its headline, with the first spool that it will fill.
pub(super) fn add_headlines(causes: &mut [MeshProblem], nodes: &[MeshNodeView], ratings: &Ratings) {
    let nodes_by_name: HashMap<_, _> = nodes.iter().map(|node| (node.name.as_str(), node)).collect();

    for cause in causes {
        let mut facts = HeadlineFacts {
            culprit: ratings.label(&cause.problem.component),
            ..HeadlineFacts::default()
        };
        if estimates::is_silence(&cause.problem) {
            facts.nodes = cause
                .components
                .iter()
                .map(|component| component.name.as_str())
                .collect();
            facts.are_unheard = facts
                .nodes
                .iter()
                .all(|name| nodes_by_name.get(name).is_some_and(|node| node.estimate.is_some()));
        } else {
            facts.nodes = cause.nodes.iter().map(String::as_str).collect();
        }

        for name in cause.nodes.iter().chain(&cause.affected) {
            let Some(node) = nodes_by_name.get(name.as_str()) else {
                continue;
            };
            facts.countdowns.extend(match &node.estimate {
                Some(estimate) => Countdown::estimated(estimate),
                None => Countdown::reported(name, node.stats.full_seconds),
            });
        }
        cause.problem.headline = headline::describe(&cause.problem, facts);
    }
}
