//! Collects the problems that nodes report, and adds those that only a comparison of the nodes reveals.

use std::time::Duration;

use forwarder::{LinkState, WallTime};

use super::rounded_duration;
use crate::health::PeerHealthReport;
use crate::problems::sites::CHECK_AGAIN_ADVICE;
use crate::problems::{
    Component, ComponentKind, DeliveryGraph, Finding, ProblemKind, ProblemSubject, Severity, StatusProblem,
    local_clock_problem,
};
use crate::survey::node_summary::{MeshLinkSummary, SurveyedNodeSummary};
use crate::survey::results::SurveyResults;

/// A clock further than this from the median is skewed. This exceeds the duration of a survey.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(120);
/// A reconnect explains the delays along its route for this long.
const RECOVERY_SECONDS: u64 = 120;

/// The median of all clocks, including the surveyor's.
pub(super) fn median_clock(results: &SurveyResults<'_>, now: WallTime) -> WallTime {
    let mut clocks = vec![now];
    for node in results.nodes.values() {
        if let Ok(summary) = &node.response {
            clocks.push(summary.clock_time);
        }
    }

    // An even number of clocks has two middle values. Use the one that is closer to our own clock.
    clocks.sort_unstable();
    now.clamp(clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2])
}

/// The findings of the node `name`, which has returned its status.
pub(super) fn findings_from_status(
    name: &str,
    summary: &SurveyedNodeSummary,
    median_clock: WallTime,
    graph: &DeliveryGraph<'_>,
) -> Vec<Finding> {
    let node = Component::node(name);
    let mut problems: Vec<_> = summary
        .problems
        .iter()
        .map(|problem| validate(problem.clone(), &node, graph))
        .collect();

    let offset = summary.clock_time.offset_from(median_clock);
    let reports_skew = problems.iter().any(|problem| problem.kind == ProblemKind::ClockSkew);
    if offset.abs() > MAX_CLOCK_SKEW && !reports_skew {
        problems.push(local_clock_problem(offset, "the mesh").with_component(node.clone()));
    }

    for link in &summary.stats.links {
        if link.state == LinkState::Up && link.state_seconds < RECOVERY_SECONDS {
            problems.push(recovery_problem(link, summary.clock_time));
        }
    }

    problems
        .into_iter()
        .map(|problem| Finding::new(node.clone(), problem, summary.clock_time))
        .collect()
}

/// A recent reconnect. It is shown only if it explains a delay.
fn recovery_problem(link: &MeshLinkSummary, now: WallTime) -> StatusProblem {
    let subject = ProblemSubject::Link(link.name.clone());
    let text = format!(
        "connected {} ago; some delayed metrics have yet to arrive",
        rounded_duration(link.state_seconds)
    );
    StatusProblem::new(ProblemKind::Recovering, Severity::Info, subject, text, CHECK_AGAIN_ADVICE.to_owned())
        .with_component(Component::mesh())
        .with_start_time(now - Duration::from_secs(link.state_seconds))
}

/// The findings in the `health` report that the node `receiver` got from a node which cannot be queried.
pub(super) fn findings_from_health_report(
    health: &PeerHealthReport,
    receiver: &str,
    graph: &DeliveryGraph<'_>,
) -> Vec<Finding> {
    let node = Component::node(&health.name);
    let receiver_edges = graph.opened_by(&Component::node(receiver));

    let mut findings = Vec::new();
    for entry in &health.problems {
        // The report has passed through the broker, so the link to that broker works again.
        let is_resolved = receiver_edges
            .iter()
            .any(|edge| edge.fetches && entry.next_hop_names.contains(&edge.remote.name));
        if is_resolved {
            continue;
        }

        let mut problem = entry.problem.clone();
        problem.remedy =
            format!("it reports: \"{}\". Run `packetboat status` on its host for details", problem.remedy);

        // Any sender can push a report, so it may blame only the components that it is connected to.
        let is_checked_later = matches!(problem.component.kind, ComponentKind::Client | ComponentKind::Path);
        if !is_checked_later && !graph.are_adjacent(&node, &problem.component) {
            problem.component = node.clone();
        }
        findings.push(Finding::new(node.clone(), validate(problem, &node, graph), health.now_ms));
    }
    findings
}

/// Removes the conclusions that only a survey can draw from a `problem` that `node` reports.
fn validate(mut problem: StatusProblem, node: &Component, graph: &DeliveryGraph<'_>) -> StatusProblem {
    problem.caused_by = None;

    if problem.kind.is_found_by_survey() {
        problem.kind = ProblemKind::Unknown;
        problem.component = node.clone();
    }

    let is_local_kind = matches!(
        problem.kind,
        ProblemKind::SpoolFull | ProblemKind::CertificateExpired | ProblemKind::ClockSkew
    );
    let is_invalid = match problem.component.kind {
        ComponentKind::Path => graph.remote_end(node, &problem.component).is_none(),
        kind => kind == ComponentKind::Unknown,
    };
    if is_local_kind || is_invalid {
        problem.component = node.clone();
    }
    problem
}
