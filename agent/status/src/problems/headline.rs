//! Says what an outage means in one line: who has failed, and how much time is left. The node status and the mesh view
//! share these texts.

use std::time::Duration;

use delivery::BacklogLimit;
use forwarder::RoundedDuration;

use super::estimates::is_silence;
use super::{ComponentKind, ProblemKind, StatusProblem, format_name_list};
use crate::NodeStatus;
use crate::estimates::SpoolEstimate;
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
    /// Whether the reports of all silent nodes have stopped too.
    pub(crate) are_unheard: bool,
    /// One for each agent whose backlog grows because of the problem.
    pub(crate) countdowns: Vec<Countdown<'a>>,
}

/// The time until the backlog of an agent reaches a limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Countdown<'a> {
    agent: &'a str,
    seconds: u64,
    limit: BacklogLimit,
    is_estimated: bool,
    is_minimum: bool,
}

impl<'a> Countdown<'a> {
    /// The countdown that an agent reports for its own spool.
    pub(crate) fn reported(agent: &'a str, full_seconds: Option<u64>) -> Option<Self> {
        Some(Self {
            agent,
            seconds: full_seconds?,
            limit: BacklogLimit::Spool,
            is_estimated: false,
            is_minimum: false,
        })
    }

    pub(crate) fn estimated(estimate: &'a SpoolEstimate) -> Option<Self> {
        Some(Self {
            agent: &estimate.node,
            seconds: estimate.full_seconds?,
            limit: estimate.limit,
            is_estimated: true,
            is_minimum: estimate.is_minimum,
        })
    }

    fn describe(self, names_agent: bool) -> String {
        let (part, state) = match self.limit {
            _ if self.seconds > MAX_DEADLINE_SECONDS => ("Spool", "lasts over 30d"),
            BacklogLimit::Spool => ("Spool", "full"),
            BacklogLimit::MaxSize => ("Backlog", "at its max_size"),
            BacklogLimit::MaxAge => ("Backlog", "at its max_age"),
        };

        let mut text = part.to_owned();
        if names_agent {
            text += &format!(" of {}", self.agent);
        }
        if self.seconds == 0 && self.is_estimated {
            text += if self.is_minimum { " possibly" } else { " probably" };
        }
        text += &format!(" {state}");
        if (1..=MAX_DEADLINE_SECONDS).contains(&self.seconds) {
            let accuracy = if self.is_minimum { "at least" } else { "about" };
            text += &format!(" in {accuracy} {}", RoundedDuration(Duration::from_secs(self.seconds)));
        }
        text
    }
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
            .extend(Countdown::reported(&status.name, status.forecast.full_seconds));
        return describe(problem, facts);
    }

    facts.nodes.push(&problem.component.name);
    facts.nodes.extend(
        sites
            .iter()
            .map(|site| site.blocked_at.as_deref().unwrap_or(&site.origin)),
    );

    facts.are_unheard = true;
    for &node in &facts.nodes {
        match status.estimates.iter().find(|estimate| estimate.node == node) {
            Some(estimate) => facts.countdowns.extend(Countdown::estimated(estimate)),
            None => facts.are_unheard = false,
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
    let earliest = facts
        .countdowns
        .iter()
        .min_by_key(|countdown| (countdown.seconds, countdown.agent));
    let Some(countdown) = earliest else {
        return Some(fault);
    };

    let deadline = countdown.describe(facts.nodes != [countdown.agent]);
    let condition = if is_silence(problem) {
        " if the agent is running"
    } else {
        ""
    };
    Some(format!("{fault}. {deadline}{condition}"))
}

fn describe_fault(problem: &StatusProblem, facts: &HeadlineFacts<'_>) -> Option<String> {
    let culprit = &facts.culprit;
    let nodes = format_name_list(facts.nodes.iter().copied());
    let are = if facts.nodes.len() == 1 { "is" } else { "are" };

    let fault = match (problem.kind, &problem.component.to) {
        _ if is_silence(problem) && facts.are_unheard => format!("{nodes} {are} cut off or down"),
        (ProblemKind::SiteStalled, _) => format!("metrics from {nodes} have stalled"),

        (ProblemKind::LoginRejected, _) if problem.component.kind == ComponentKind::Broker => {
            format!("{culprit} rejects all logins")
        }
        (ProblemKind::LoginRejected, _) => format!("{nodes} cannot log in"),
        (ProblemKind::LinkDown, Some(remote)) => format!("{nodes} cannot reach {remote}"),
        (ProblemKind::LinkDown, None) if !facts.nodes.contains(&problem.component.name.as_str()) => {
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
