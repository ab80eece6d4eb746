//! Rates a site as stalled if its database keeps rejecting samples and accepts none. Set-aside samples are otherwise
//! only a warning, because the site's other metrics arrive.

use spool::SpoolReport;

use super::LinkStatusView;
use crate::delivery::watermark::{BEHIND_THRESHOLD, SiteWatermarkStatus, WatermarkView};

/// Marks the `sites` whose samples keep being set aside on one of the `idle_links`, which have long delivered nothing.
pub(super) fn mark_rejected_sites_stalled(
    sites: &mut [WatermarkView],
    spool: &SpoolReport,
    idle_links: &[LinkStatusView],
) {
    for site in sites.iter_mut().filter(|site| site.is_set_aside) {
        let is_database_idle = idle_links
            .iter()
            .flat_map(|link| &link.next_hops)
            .any(|next_hop| next_hop.database.as_ref() == Some(&site.database));
        // One rejected sample on a link without traffic is not an outage.
        let has_lasting_rejections = spool.links.iter().flat_map(|link| &link.rejections).any(|rejection| {
            rejection.site == site.origin && rejection.last_ms.since(rejection.first_ms) >= BEHIND_THRESHOLD
        });

        if is_database_idle && has_lasting_rejections {
            site.state = SiteWatermarkStatus::Stalled;
            site.waits_for = Some("the database accepts none of its metrics".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use forwarder::WallTime;
    use spool::{RejectedSamplesSummary, SpoolLinkReport};

    use super::*;
    use crate::status::next_hop::NextHopDetails;

    #[test]
    fn only_lasting_rejections_without_any_delivery_are_a_stall() {
        let is_stalled = |last_ms, idle_database: &str| {
            let mut sites = [WatermarkView {
                database: "db".to_owned(),
                is_set_aside: true,
                ..Default::default()
            }];
            let rejections =
                vec![RejectedSamplesSummary { last_ms: WallTime(last_ms), ..Default::default() }];
            let spool = SpoolReport {
                links: vec![SpoolLinkReport { rejections, ..Default::default() }],
                ..Default::default()
            };
            let next_hops = vec![NextHopDetails {
                database: Some(idle_database.to_owned()),
                ..Default::default()
            }];

            mark_rejected_sites_stalled(
                &mut sites,
                &spool,
                &[LinkStatusView { next_hops, ..Default::default() }],
            );
            sites[0].state == SiteWatermarkStatus::Stalled
        };

        assert!(is_stalled(180_000, "db"));
        assert!(!is_stalled(0, "db"));
        assert!(!is_stalled(180_000, "other"));
    }
}
