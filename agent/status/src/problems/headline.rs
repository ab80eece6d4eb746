//! Says what an outage means in one line: who has failed, and how much time is left. The node status and the mesh view
//! share these texts.

use std::time::Duration;

use forwarder::RoundedDuration;

use super::estimates::is_silence;
use super::{ComponentKind, ProblemKind, StatusProblem, format_name_list};
use crate::NodeStatus;
use crate::sites::WatermarkView;

/// A spool that lasts longer than this sets no deadline.
const MAX_DEADLINE_SECONDS: u64 = 30 * 24 * 3600;

/// What is known about the nodes that a problem concerns.
#[derive(Debug, Default)]
pub(crate) struct HeadlineFacts<'a> {
    /// The display name of the component at fault.
    pub(crate) culprit: String,
    /// The nodes that report the problem. For a silence, the nodes that are silent.
    pub(crate) nodes: Vec<&'a str>,
    /// Whether all silent nodes are presumed to keep accepting metrics.
    pub(crate) are_buffering: bool,
    /// The seconds until the spool is full, for each agent whose backlog grows because of the problem.
    pub(crate) countdowns: Vec<(u64, &'a str)>,
}

/// The headline of a `problem` in the status of one node. `sites` are its late sites, if it has any.
pub(super) fn for_node(
    problem: &StatusProblem,
    sites: &[WatermarkView],
    status: &NodeStatus,
) -> Option<String> {
    let mut facts = HeadlineFacts {
        culprit: problem.component.to_string(),
        ..HeadlineFacts::default()
    };
    if !is_silence(problem) {
        facts.nodes.push(&status.name);
        facts
            .countdowns
            .extend(status.forecast.full_seconds.map(|seconds| (seconds, &*status.name)));
        return describe(problem, facts);
    }

    facts.nodes.push(&problem.component.name);
    facts.nodes.extend(
        sites
            .iter()
            .map(|site| site.blocked_at.as_deref().unwrap_or(&site.origin)),
    );

    facts.are_buffering = true;
    for &node in &facts.nodes {
        match status.estimates.iter().find(|estimate| estimate.node == node) {
            Some(estimate) => facts
                .countdowns
                .extend(estimate.full_seconds.map(|seconds| (seconds, node))),
            None => facts.are_buffering = false,
        }
    }
    describe(problem, facts)
}

/// The headline of `problem`. `None` if its subject and text say it best.
pub(crate) fn describe(problem: &StatusProblem, mut facts: HeadlineFacts<'_>) -> Option<String> {
    if problem.caused_by.is_some() {
        return None;
    }
    facts.nodes.sort_unstable();
    facts.nodes.dedup();

    let fault = describe_fault(problem, &facts)?;
    let Some(&(seconds, agent)) = facts.countdowns.iter().min() else {
        return Some(fault);
    };

    let spool = if facts.nodes == [agent] {
        "Spool".to_owned()
    } else {
        format!("Spool of {agent}")
    };
    Some(match seconds {
        0 if is_silence(problem) => format!("{fault}. {spool} probably full"),
        0 => format!("{fault}. {spool} full"),
        1..=MAX_DEADLINE_SECONDS => {
            format!("{fault}. {spool} full in about {}", RoundedDuration(Duration::from_secs(seconds)))
        }
        _ => format!("{fault}. {spool} lasts over 30d"),
    })
}

fn describe_fault(problem: &StatusProblem, facts: &HeadlineFacts<'_>) -> Option<String> {
    let culprit = &facts.culprit;
    let nodes = format_name_list(facts.nodes.iter().copied());
    let are = if facts.nodes.len() == 1 { "is" } else { "are" };

    let fault = match (problem.kind, &problem.component.to) {
        _ if is_silence(problem) && facts.are_buffering => format!("{nodes} {are} cut off and buffering"),
        (ProblemKind::SiteStalled, _) => format!("metrics from {nodes} have stalled"),

        (ProblemKind::LoginRejected, _) if problem.component.kind == ComponentKind::Broker => {
            format!("{culprit} rejects all logins")
        }
        (ProblemKind::LoginRejected, _) => format!("{nodes} cannot log in"),
        (ProblemKind::LinkDown, Some(remote)) => format!("{nodes} cannot reach {remote}"),
        (ProblemKind::LinkDown, None) if problem.component.kind != ComponentKind::Node => {
            format!("{culprit} is unreachable")
        }
        (ProblemKind::LinkStalled | ProblemKind::LinkRejected | ProblemKind::BrokerAlarm, None) => {
            format!("{culprit} is not accepting metrics")
        }
        (kind, _) if kind.is_link_outage() => format!("{nodes} cannot deliver metrics"),

        _ if facts.countdowns.is_empty() => return None,
        (ProblemKind::LinkSlow | ProblemKind::ReadersSlow | ProblemKind::AcksOverdue, _) => {
            format!("{nodes} {are} falling behind")
        }
        _ => return None,
    };
    Some(fault)
}
