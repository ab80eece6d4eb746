//! Rates a late site as catching up while the node that blocks it is draining its backlog.
//!
//! The watermark alone does not show that progress if the backlog was accepted all at once, as in a replay or an
//! import.

use forwarder::WallTime;

use super::health::PeerHealthReport;
use crate::delivery::watermark::{LATE_THRESHOLD, SiteWatermarkStatus, WatermarkView, WriterDelay};

/// Fills in each late site's missing ETA with the drain time from the blocking node's health report.
pub(super) fn mark_sites_catching_up(
    sites: &mut [WatermarkView],
    reports: &[PeerHealthReport],
    now: WallTime,
) {
    for site in sites {
        let is_late = matches!(site.state, SiteWatermarkStatus::Stalled | SiteWatermarkStatus::Behind);
        if !is_late
            || site.is_set_aside
            || site.eta_seconds.is_some()
            || site.delayed_by == Some(WriterDelay::WriterOutage)
        {
            continue;
        }

        let Some(blocking_node) = &site.blocked_at else {
            continue;
        };
        let Some(report) = reports.iter().find(|report| report.name == *blocking_node) else {
            continue;
        };

        let is_fresh = now.since(report.now_ms) < LATE_THRESHOLD;
        if is_fresh && let Some(seconds) = report.drain_seconds {
            site.eta_seconds = Some(seconds);
            site.state = SiteWatermarkStatus::Behind;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fresh_report_of_a_shrinking_backlog_ends_a_stall() {
        let rate_site = |age_seconds: i64, drain_seconds| {
            let mut sites = [WatermarkView {
                state: SiteWatermarkStatus::Stalled,
                blocked_at: Some("sa".into()),
                ..WatermarkView::default()
            }];
            let report = PeerHealthReport {
                name: "sa".into(),
                drain_seconds,
                ..PeerHealthReport::default()
            };
            mark_sites_catching_up(&mut sites, &[report], WallTime(age_seconds * 1000));
            (sites[0].state, sites[0].eta_seconds)
        };

        assert_eq!(rate_site(30, Some(600)), (SiteWatermarkStatus::Behind, Some(600)));
        assert_eq!(rate_site(120, Some(600)), (SiteWatermarkStatus::Stalled, None));
        assert_eq!(rate_site(30, None), (SiteWatermarkStatus::Stalled, None));
    }
}
