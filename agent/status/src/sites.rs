//! Judges the sites whose metrics a node writes, from snapshots of its watermarks. No I/O.
//!
//! `progress` follows each watermark from update to update, `feeds` finds the feed that holds it back, and `rating`
//! decides the site's state. `gaps` keeps the history.

mod feeds;
mod gaps;
mod progress;
mod rating;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use delivery::{
    Arrivals, ClockOffsets, SiteWatermark, UnverifiedDeliveryReason, WatermarkSnapshot, to_local_time,
};
use forwarder::{ClockReading, TimeRange};
use serde::{Deserialize, Serialize};

pub use self::gaps::DeliveryGap;
use self::gaps::{DeliveryGapHistory, LocalSiteWatermark};
use self::progress::{OriginDatabaseKey, SiteObservation, SiteProgressTracker};
pub(crate) use self::progress::{ReplayActivity, STALL_TIMEOUT};
pub(crate) use self::rating::WriterFacts;
use self::rating::{SiteFacts, rate_site};
pub use self::rating::{SiteWatermarkStatus, WatermarkView, WriterDelay};
use crate::peers::SavedPeer;
use crate::silence::LocalOutages;
use crate::{NodeKind, NodeStatus};

/// The progress and the gaps of all sites.
#[derive(Debug, Default)]
pub(crate) struct SiteMonitor {
    progress: SiteProgressTracker,
    gaps: DeliveryGapHistory,
}

/// What a node remembers about its sites across restarts, as keys of `marks.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedSiteHistory {
    /// Newest first.
    holes: Vec<DeliveryGap>,
    /// The running stall timers, by origin.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    stall_seconds: BTreeMap<String, u64>,
    /// The role of the node that has saved this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kind: Option<NodeKind>,
    /// The skewed clocks among its origins.
    #[serde(rename = "origin_clocks_ms", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) origin_clocks: ClockOffsets,
    /// By name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) peers: BTreeMap<String, SavedPeer>,
}

impl SavedSiteHistory {
    /// A status that has only what was saved here.
    pub fn into_status(self) -> NodeStatus {
        NodeStatus {
            kind: self.kind.unwrap_or_default(),
            peers: self.peers.iter().map(|(name, peer)| peer.view(name)).collect(),
            origin_clocks: self.origin_clocks,
            gaps: self.holes,
            ..NodeStatus::default()
        }
    }
}

impl SiteMonitor {
    pub(crate) fn from_saved(saved: SavedSiteHistory) -> Self {
        Self {
            progress: SiteProgressTracker::from_saved(saved.stall_seconds),
            gaps: DeliveryGapHistory::from_saved(saved.holes),
        }
    }

    pub(crate) fn to_saved(&self) -> SavedSiteHistory {
        SavedSiteHistory {
            holes: self.gaps.to_vec(),
            stall_seconds: self.progress.stall_seconds(),
            ..SavedSiteHistory::default()
        }
    }

    /// The open gaps, followed by the closed gaps.
    pub(crate) fn gaps(&self) -> Vec<DeliveryGap> {
        self.gaps.to_vec()
    }

    /// Records the result of a watermark update: the progress of each site, and the gaps that opened or were filled.
    pub(crate) fn update(
        &mut self,
        snapshot: &WatermarkSnapshot,
        arrivals: &Arrivals,
        outages: &LocalOutages,
        replays: ReplayActivity,
        now: ClockReading,
    ) {
        let mut observations = Vec::new();
        let mut watermarks = Vec::new();
        for site in &snapshot.sites {
            let observation = observe_site(site, snapshot, outages, now);

            // A gap is not filled while some of its metrics are set aside.
            let set_aside_delay = site
                .set_aside
                .as_ref()
                .map_or(Duration::ZERO, |delay| delay.duration());
            let watermark = self.progress.local_watermark(&observation, now);
            watermarks.push(LocalSiteWatermark {
                key: observation.key.clone(),
                watermark: watermark.map(|time| now.to_wall(time) - set_aside_delay),
                clock_lag: observation.clock_lag,
            });
            observations.push(observation);
        }

        self.gaps.update(watermarks, now.wall);
        self.gaps.mark_permanent_gaps(&local_downtimes(snapshot));
        self.progress.update(observations, arrivals, replays, now);
    }

    /// The watermark and the state of each site at `now`.
    pub(crate) fn rate(
        &self,
        snapshot: &WatermarkSnapshot,
        outages: &LocalOutages,
        writer: &WriterFacts,
        now: ClockReading,
    ) -> Vec<WatermarkView> {
        let mut views = Vec::new();
        for site in &snapshot.sites {
            let observation = observe_site(site, snapshot, outages, now);
            views.push(rate_site(&self.collect_facts(site, &observation, now), writer));
        }
        views
    }

    fn collect_facts(
        &self,
        site: &SiteWatermark,
        observation: &SiteObservation,
        now: ClockReading,
    ) -> SiteFacts {
        let key = &observation.key;
        let site_time = now.wall - observation.clock_lag;
        let local_watermark = self.progress.local_watermark(observation, now);
        let stall_timer = self.progress.stall_timer(observation, now);

        SiteFacts {
            origin: site.origin.clone(),
            database: site.database.clone(),
            watermark: site.complete_until,
            writers: site.writers,
            covers_all_writers: site.covers_all_writers,
            lag: local_watermark.map(|time| now.steady().since(time)),
            set_aside: site
                .set_aside
                .as_ref()
                .map(|delay| (delay.node.clone(), delay.duration())),
            has_slow_clock: !observation.clock_lag.is_zero(),
            late_feed: feeds::describe_late_feed(site, site_time),
            has_stall_timer_expired: stall_timer.has_expired(),
            has_recent_batches: self.progress.has_recent_batches(key, now),
            is_advancing: self.progress.is_advancing(key, now),
            keeps_own_pace: site
                .feeds
                .iter()
                .any(|feed| feed.config.broker.is_some() && !feed.config.has_end_to_end_acks),
            is_queued_behind_backlog: self.progress.is_queued_behind_backlog(key, now),
            eta: self.progress.eta(key, now),
            is_hidden_by_writer_outage: observation.is_hidden_by_local_outage,
            is_writer_recovering: stall_timer.is_recovering(),
            has_caught_up_since_update: feeds::has_caught_up_since_update(site, site_time, now.wall),
        }
    }
}

fn observe_site(
    site: &SiteWatermark,
    snapshot: &WatermarkSnapshot,
    outages: &LocalOutages,
    now: ClockReading,
) -> SiteObservation {
    let clock_lag = match snapshot.origin_clocks.get(&site.origin) {
        Some(offset) if offset.is_behind() => offset.abs(),
        _ => Duration::ZERO,
    };

    let late_sources = feeds::late_sources(site, now.wall - clock_lag);
    let is_source_inaudible = late_sources.iter().any(|source| !outages.can_hear(source));

    // An agent keeps receiving while its database is down, so it can still see that a site has failed.
    let has_seen_site_fail = snapshot.plan.spools_all_metrics && !late_sources.is_empty();
    let is_database_down = outages.databases.contains(&site.database);

    SiteObservation {
        key: OriginDatabaseKey { origin: site.origin.clone(), database: site.database.clone() },
        watermark: site.sendable_until,
        clock_lag,
        is_hidden_by_local_outage: is_source_inaudible || (is_database_down && !has_seen_site_fail),
        is_feed_late: !late_sources.is_empty(),
        has_seen_site_fail,
    }
}

/// The periods in which each origin was not running, on this node's clock.
fn local_downtimes(snapshot: &WatermarkSnapshot) -> HashMap<&str, Vec<TimeRange>> {
    let mut downtimes = HashMap::<&str, Vec<TimeRange>>::new();
    for downtime in &snapshot.downtimes {
        let clock = snapshot
            .origin_clocks
            .get(&downtime.node)
            .copied()
            .unwrap_or_default();
        downtimes.entry(&downtime.node).or_default().push(TimeRange {
            first: to_local_time(downtime.first_ms, clock),
            last: to_local_time(downtime.last_ms, clock),
        });
    }

    // An agent that returns with a new spool has neither its backlog nor a record of its downtime.
    for range in &snapshot.unverified {
        if range.reason == UnverifiedDeliveryReason::SpoolReplaced {
            downtimes
                .entry(&range.node)
                .or_default()
                .push(TimeRange { first: range.first_ms, last: range.last_ms });
        }
    }
    downtimes
}
