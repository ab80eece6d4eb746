//! Rates a late site as catching up while the node that blocks it is draining its backlog.
//!
//! The watermark alone does not show that progress if the backlog was accepted all at once, as in a replay or an
//! import.

use forwarder::Wall;

use super::health::Health;
use crate::delivery::watermark::{CompleteShown, LATE_AFTER, SiteState};

/// Fills in each late site's missing ETA with the drain time from the blocking node's health report.
pub(super) fn apply(sites: &mut [CompleteShown], reports: &[Health], now: Wall) {
    for site in sites.iter_mut().filter(|it| it.state <= SiteState::Behind && it.eta_seconds.is_none()) {
        let report = reports.iter().find(|it| Some(&it.name) == site.blocked_at.as_ref());
        site.eta_seconds =
            report.filter(|it| now.since(it.now_ms) < LATE_AFTER).and_then(|it| it.drain_seconds);
        if site.eta_seconds.is_some() {
            site.state = SiteState::Behind;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_fresh_report_of_a_shrinking_backlog_ends_a_stall() {
        let rated = |age_seconds: i64, drain_seconds| {
            let mut sites = [CompleteShown {
                state: SiteState::Stalled,
                blocked_at: Some("sa".into()),
                ..CompleteShown::default()
            }];
            apply(
                &mut sites,
                &[Health { name: "sa".into(), drain_seconds, ..Health::default() }],
                Wall(age_seconds * 1000),
            );
            (sites[0].state, sites[0].eta_seconds)
        };
        assert_eq!(rated(30, Some(600)), (SiteState::Behind, Some(600)));
        assert_eq!([rated(120, Some(600)), rated(30, None)], [(SiteState::Stalled, None); 2]);
    }
}
