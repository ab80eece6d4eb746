//! Judges each site by the watermarks that its writers report. The site itself need not be reachable.

use std::collections::HashSet;

use super::{HealthLevel, MeshNodeState, MeshNodeView};
use crate::problems::{Component, Finding, ProblemKind};
use crate::sites::SiteWatermarkStatus;
use crate::survey::results::SurveyResults;

/// Returns a finding for each late watermark, and marks the unreachable sites whose watermarks advance as heard.
pub(super) fn assess_sites_by_watermark(
    results: &SurveyResults<'_>,
    nodes: &mut [MeshNodeView],
) -> Vec<Finding> {
    let mut current_sites = HashSet::new();
    let mut current_in_group = HashSet::new();
    let mut recovering_sites = HashSet::new();
    for writer in &results.roster.members {
        for (key, watermark) in &results.nodes[writer.name.as_str()].watermarks {
            if watermark.state == SiteWatermarkStatus::Current && !watermark.is_copy {
                current_sites.insert(&watermark.origin);
                current_in_group.extend(writer.consumer_group.as_ref().map(|group| (group, key)));
            } else if watermark.eta_seconds.is_some() && !watermark.is_copy {
                recovering_sites.insert(&watermark.origin);
            }
        }
    }

    let mut findings = Vec::new();
    for writer in &results.roster.members {
        let node = &results.nodes[writer.name.as_str()];
        let Ok(summary) = &node.response else { continue };
        let is_failing = summary.stats.links.iter().any(|link| link.state.is_failing());

        for (key, watermark) in &node.watermarks {
            // A consumer that is cut off has stale watermarks, while the rest of its group delivers the site.
            let is_delivered_by_group = writer
                .consumer_group
                .as_ref()
                .is_some_and(|group| current_in_group.contains(&(group, key)));
            if !(is_failing && is_delivered_by_group) {
                findings.extend(Finding::from_watermark(&writer.name, watermark, summary.clock_time));
            }
        }
    }

    for site in nodes {
        let evidence = if current_sites.contains(&site.name) {
            "its watermark is current"
        } else if recovering_sites.contains(&site.name) {
            "it is catching up"
        } else {
            continue;
        };
        if site.is_unobserved() {
            site.set_state(HealthLevel::Ok, MeshNodeState::Heard, format!("not queried; {evidence}"));
        }
    }
    findings
}

/// The sites that are behind, and that no writer can tell to be current, catching up or stalled.
pub(super) fn late_sites<'r>(results: &'r SurveyResults<'_>) -> HashSet<&'r String> {
    let mut late_sites = HashSet::new();
    let mut settled_sites = HashSet::new();
    let watermarks = results.nodes.values().flat_map(|node| node.watermarks.values());
    for watermark in watermarks.filter(|watermark| !watermark.is_copy) {
        match watermark.state {
            SiteWatermarkStatus::Behind if watermark.eta_seconds.is_none() => {
                late_sites.insert(&watermark.origin)
            }
            SiteWatermarkStatus::Behind | SiteWatermarkStatus::Current | SiteWatermarkStatus::Stalled => {
                settled_sites.insert(&watermark.origin)
            }
            SiteWatermarkStatus::Unverified | SiteWatermarkStatus::Unknown => continue,
        };
    }
    &late_sites - &settled_sites
}

/// The sites that the `findings` report as stalled.
pub(super) fn stalled_sites(findings: &[Finding]) -> HashSet<String> {
    findings
        .iter()
        .flat_map(|finding| &finding.sites)
        .filter(|site| site.state == SiteWatermarkStatus::Stalled)
        .map(|site| site.origin.clone())
        .collect()
}

/// Reports a site that is both unreachable and stalled as stalled, because its writers and the alerts do the same.
pub(super) fn prefer_stalls_to_lost_contact(findings: &mut Vec<Finding>, nodes: &[MeshNodeView]) {
    let lost_nodes: HashSet<_> = nodes
        .iter()
        .filter(|node| matches!(node.state, MeshNodeState::Lost | MeshNodeState::Silent))
        .map(MeshNodeView::component)
        .collect();
    let is_about_own_site = |finding: &Finding| {
        let site = finding.sites.first().map(|site| Component::node(&site.origin));
        site.as_ref() == Some(&finding.problem.component) && finding.problem.caused_by == site
    };

    let mut stalled_nodes = HashSet::new();
    for finding in findings.iter().filter(|finding| is_about_own_site(finding)) {
        if finding.problem.kind == ProblemKind::SiteStalled && lost_nodes.contains(&finding.problem.component)
        {
            stalled_nodes.insert(finding.problem.component.clone());
        }
    }

    findings.retain(|finding| {
        finding.problem.kind != ProblemKind::NodeDown || !stalled_nodes.contains(&finding.problem.component)
    });
    for finding in findings {
        let is_own_watermark = finding
            .sites
            .first()
            .is_some_and(|site| stalled_nodes.contains(&Component::node(&site.origin)));
        if is_own_watermark {
            finding.problem.caused_by = None;
        }
    }
}
