//! Adds the estimates for silent agents to the problems. The node status and the mesh view share these texts.

use std::time::Duration;

use delivery::BacklogLimit;
use forwarder::RoundedDuration;
use topology::humanize::format_count;

use super::{
    Component, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem, replace_backticks,
};
use crate::estimates::SpoolEstimate;

/// The problem of an agent whose backlog should have reached a limit by now.
pub(crate) fn diagnose_estimate(estimate: &SpoolEstimate) -> Option<StatusProblem> {
    if !estimate.has_run_out() {
        return None;
    }

    let node = replace_backticks(&estimate.node);
    let (part, effect, key) = match estimate.limit {
        BacklogLimit::Spool => ("spool", "full, so producers are blocked or metrics are dropped", "max_size"),
        BacklogLimit::MaxSize => (
            "backlog",
            "at the max_size of its link or queue, so metrics are dropped or producers are blocked",
            "max_size",
        ),
        BacklogLimit::MaxAge => {
            ("backlog", "at its link's max_age, so the oldest metrics are dropped", "max_age")
        }
    };

    let subject = ProblemSubject::Other(format!("{part} of {node}"));
    let likelihood = if estimate.is_minimum { "possibly" } else { "probably" };
    let text = format!(
        "{likelihood} {effect} if the agent is running; estimated from a report {} ago",
        RoundedDuration(Duration::from_secs(estimate.report_age_seconds))
    );
    let remedy = format!(
        "Run `packetboat status` on the host of {node}. To gain time, raise the `{key}` that it names there, and reload"
    );

    let problem =
        StatusProblem::new(ProblemKind::SpoolEstimatedFull, Severity::Critical, subject, text, remedy);
    Some(
        problem
            .with_component(Component::node(&estimate.node))
            .with_phase(ProblemImpactTiming::Losing),
    )
}

/// Appends an agent's estimated backlog to `problem`, if the problem is that this agent is silent. Returns that estimate.
pub(crate) fn append_estimate<'e>(
    problem: &mut StatusProblem,
    estimates: &'e [SpoolEstimate],
) -> Option<&'e SpoolEstimate> {
    if !is_silence(problem) {
        return None;
    }

    let estimate = estimates
        .iter()
        .find(|estimate| estimate.node == problem.component.name)?;
    problem.text += &format!(
        "; an estimated {} waiting if it is running",
        format_count(estimate.waiting_metrics, "metric", "metrics")
    );
    Some(estimate)
}

/// Whether `problem` is that nothing arrives from a node, and nothing else explains it.
pub(crate) fn is_silence(problem: &StatusProblem) -> bool {
    matches!(problem.kind, ProblemKind::SiteStalled | ProblemKind::PeerSilent | ProblemKind::NodeDown)
        && problem.caused_by.is_none()
}
