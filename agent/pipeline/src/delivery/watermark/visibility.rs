//! Decides whether an outage of this node prevents it from observing a site's progress.

use std::collections::BTreeSet;

use forwarder::WallTime;

use super::feed::FeedWatermarkState;
use super::progress::OriginDatabaseKey;
use super::{WatermarkTracker, WatermarkTrackerState};

/// The parts of the mesh that this node currently cannot read from or write to.
#[derive(Debug, Default)]
pub struct LocalOutages {
    /// The databases that this node cannot write to.
    pub databases: BTreeSet<String>,
    /// The brokers whose link is not up, and the agents whose link is paused.
    pub sources: BTreeSet<String>,
    /// Whether this agent rejects metrics, because it is draining or full.
    pub is_rejecting: bool,
}

impl WatermarkTracker {
    /// Replaces the outages that explain a late watermark.
    pub fn set_local_outages(&self, outages: LocalOutages) {
        self.0.lock().local_outages = outages;
    }
}

impl WatermarkTrackerState {
    /// Whether a local outage holds back the watermark of a site whose metrics arrive on `feeds`.
    pub(super) fn is_hidden_by_local_outage(
        &self,
        key: &OriginDatabaseKey,
        feeds: &[&FeedWatermarkState],
        now: WallTime,
    ) -> bool {
        let outages = &self.local_outages;
        let site_time = now - self.clock_lag(&key.origin);

        let mut has_late_feed = false;
        for feed in feeds.iter().filter(|feed| feed.is_late(&key.origin, site_time)) {
            let source = feed.config.broker.as_ref().unwrap_or(&feed.config.sender);
            if outages.is_rejecting || outages.sources.contains(source) {
                return true;
            }
            has_late_feed = true;
        }

        // An agent keeps receiving while its database is down, so it can still see that a site has failed.
        let has_seen_site_fail = self.plan.spools_all_metrics && has_late_feed;
        outages.databases.contains(&key.database) && !has_seen_site_fail
    }
}
