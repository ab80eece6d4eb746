//! Rates each site by the watermarks that its writers report. The site itself need not be reachable.

use std::collections::{HashMap, HashSet};

use forwarder::{LinkState, WallTime};

use super::{HealthLevel, MeshNodeState, MeshNodeView, MeshProblem, ProblemScope};
use crate::delivery::watermark::{SiteWatermarkStatus, WatermarkView};
use crate::status::problems::{ProblemImpactTiming, ProblemSubject, Severity, sites};
use crate::survey::results::SurveyResults;

/// Rates the sites among `nodes`, and adds a problem for each late site that `problems` does not already explain.
pub(super) fn assess_sites_by_watermark(
    results: &SurveyResults<'_>,
    nodes: &mut [MeshNodeView],
    problems: &mut Vec<MeshProblem>,
    now: WallTime,
) {
    let paused_hops: HashSet<_> = nodes.iter().flat_map(blockages_explained_by_pause).collect();
    let mut worst_by_site: HashMap<&str, &WatermarkView> = HashMap::new();
    let mut unexplained_watermarks = Vec::new();

    for writer in &results.roster.members {
        for watermark in results.nodes[writer.name.as_str()].watermarks.values() {
            if paused_hops.contains(&(blocking_node(watermark), watermark.blocked_link.as_deref())) {
                continue;
            }

            let worst = worst_by_site.entry(&watermark.origin).or_insert(watermark);
            if worst_watermark_sort_key(watermark) < worst_watermark_sort_key(worst) {
                *worst = watermark;
            }

            let Some(severity) = sites::severity_for_state(watermark.state) else {
                continue;
            };
            if !problems
                .iter()
                .any(|problem| is_cause_of_delay(problem, watermark, severity, &writer.name))
            {
                unexplained_watermarks.push(watermark);
            }
        }
    }

    for node in nodes {
        if let Some(watermark) = worst_by_site.get(node.name.as_str()) {
            set_health_from_watermark(node, watermark, now);
        }
    }

    for group in sites::group_sites_by_delay_cause(unexplained_watermarks) {
        if let Some(problem) = sites::site_group_problem(&group, now) {
            let origins = group.iter().map(|watermark| watermark.origin.clone()).collect();
            problems.push(MeshProblem { problem, nodes: origins, scope: ProblemScope::Site });
        }
    }
}

/// The node that holds `watermark` back. Defaults to its origin.
fn blocking_node(watermark: &WatermarkView) -> &String {
    watermark.blocked_at.as_ref().unwrap_or(&watermark.origin)
}

/// Lower is worse. In the same state, a watermark with an ETA comes first.
fn worst_watermark_sort_key(watermark: &WatermarkView) -> (SiteWatermarkStatus, bool) {
    (watermark.state, watermark.eta_seconds.is_none())
}

/// Whether `candidate` explains why the `watermark` of `writer` is late, which has this `severity`.
fn is_cause_of_delay(
    candidate: &MeshProblem,
    watermark: &WatermarkView,
    severity: Severity,
    writer: &String,
) -> bool {
    let MeshProblem { problem, nodes, scope } = candidate;

    let is_less_severe = problem.severity > severity;
    let is_catching_up = watermark.eta_seconds.is_some();
    if is_less_severe || is_catching_up {
        return false;
    }

    match (scope, &problem.subject) {
        (ProblemScope::Database, _) => nodes.contains(writer),
        (ProblemScope::Node, _) => {
            nodes.contains(blocking_node(watermark)) || nodes.contains(&watermark.origin)
        }
        (_, ProblemSubject::Link(_)) => {
            problem.phase == ProblemImpactTiming::Present && nodes.contains(&watermark.origin)
        }
        _ => false,
    }
}

/// The `blocked_at` and `blocked_link` values that a paused link of `node` explains. A pause never hides a failing
/// link.
fn blockages_explained_by_pause(node: &MeshNodeView) -> Vec<(&String, Option<&str>)> {
    let links = &node.stats.links;
    if links.iter().any(|link| link.state.is_failing()) {
        return Vec::new();
    }

    let mut hops = Vec::new();
    for link in links.iter().filter(|link| link.state == LinkState::Paused) {
        let name_without_queue = link.name.split(':').next();
        hops.push((&node.name, None));
        hops.push((&node.name, name_without_queue));

        // A paused collector leaves the metrics on the node that it collects from.
        if link.fetches {
            hops.push((&link.node, None));
        }
    }
    hops
}

fn set_health_from_watermark(site: &mut MeshNodeView, watermark: &WatermarkView, now: WallTime) {
    if let Some(problem) = sites::site_group_problem(&[watermark], now) {
        let level = HealthLevel::from(problem.severity);
        if level < site.level {
            site.set_level(level, problem.text);
        }
    } else if watermark.state == SiteWatermarkStatus::Current && site.is_unobserved() {
        site.set_state(
            HealthLevel::Ok,
            MeshNodeState::Heard,
            "unreachable from here; its watermark is current".to_owned(),
        );
    }
}
