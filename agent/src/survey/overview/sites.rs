//! Judges each site by the watermarks that its writers report. The site itself need not be reachable.

use std::collections::HashSet;

use super::{HealthLevel, MeshNodeState, MeshNodeView};
use crate::delivery::watermark::SiteWatermarkStatus;
use crate::status::problems::Finding;
use crate::survey::results::SurveyResults;

/// Returns a finding for each late watermark, and marks the unreachable sites whose watermarks are current as heard.
pub(super) fn assess_sites_by_watermark(
    results: &SurveyResults<'_>,
    nodes: &mut [MeshNodeView],
) -> Vec<Finding> {
    let mut current_sites = HashSet::new();
    let mut current_in_group = HashSet::new();
    for writer in &results.roster.members {
        for (key, watermark) in &results.nodes[writer.name.as_str()].watermarks {
            if watermark.state == SiteWatermarkStatus::Current {
                current_sites.insert(&watermark.origin);
                current_in_group.extend(writer.consumer_group.as_ref().map(|group| (group, key)));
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
        if site.is_unobserved() && current_sites.contains(&site.name) {
            site.set_state(
                HealthLevel::Ok,
                MeshNodeState::Heard,
                "unreachable from here; its watermark is current".to_owned(),
            );
        }
    }
    findings
}
