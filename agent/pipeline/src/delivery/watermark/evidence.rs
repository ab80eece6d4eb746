//! Collects the evidence about the watermark of each origin in each database. `rating` draws the conclusions.

use std::collections::{BTreeMap, HashMap};

use forwarder::WallTime;
use forwarder::humanize::to_metric_path_segment;

use super::feed::FeedWatermarkState;
use super::progress::{OriginDatabaseKey, SiteObservation};
use super::rating::{SiteEvidence, WatermarkBlockage};
use super::skew::cap_at_latest_claims;
use super::{
    BEHIND_THRESHOLD, FEED_LAG_THRESHOLD, NodeEgressRoute, OutletNextHop, WatermarkTracker,
    WatermarkTrackerState,
};

impl WatermarkTracker {
    /// Returns the evidence about each origin in each of this node's databases.
    pub fn site_evidence(&self, now: WallTime) -> Vec<SiteEvidence> {
        let state = self.0.lock();

        let feeds_by_origin = state.feeds_by_origin();

        let mut sites = Vec::new();
        for ((database, origin), writers) in state.writers_per_database_origin() {
            let feeds = feeds_by_origin.get(&origin).map(Vec::as_slice).unwrap_or_default();
            sites.push(state.collect_evidence(&OriginDatabaseKey { origin, database }, writers, feeds, now));
        }
        sites
    }

    /// Rates all sites by their watermarks alone.
    #[cfg(any(test, feature = "test-util", fuzzing, clippy))]
    pub fn views(&self, now: WallTime) -> Vec<super::WatermarkView> {
        let writer = super::WriterEvidence { node: self.plan().node.clone(), ..Default::default() };
        self.site_evidence(now)
            .iter()
            .map(|site| super::rate_site(site, &writer))
            .collect()
    }

    /// Returns the watermarks as Graphite self-metrics, each with its name suffix. An unknown watermark is 0, so that
    /// `minSeries` does not skip it.
    pub(crate) fn self_metrics(&self, now: WallTime) -> Vec<(String, i64)> {
        if !self.plan().has_self_metrics {
            return Vec::new();
        }

        let mut metrics = Vec::new();
        for site in self.site_evidence(now) {
            let suffix = format!(
                "complete_until.{}.{}",
                to_metric_path_segment(&site.database),
                to_metric_path_segment(&site.origin)
            );
            metrics.push((suffix, site.watermark.map_or(0, WallTime::seconds)));
        }
        metrics
    }
}

/// Whether the `feeds` of `origin` are current, but were behind when the last update read them.
fn has_caught_up_since_update(
    origin: &str,
    feeds: &[&FeedWatermarkState],
    site_time: WallTime,
    now: WallTime,
) -> bool {
    let was_behind = feeds.iter().any(|feed| match &feed.last_read {
        // If the updates have stopped, the delay is on this node.
        Some((read_at, watermarks)) if now.since(*read_at) < FEED_LAG_THRESHOLD => watermarks
            .get(origin)
            .is_none_or(|&time| site_time.since(time) >= BEHIND_THRESHOLD),
        _ => false,
    });
    was_behind && feeds.iter().all(|feed| !feed.is_late(origin, site_time))
}

impl WatermarkTrackerState {
    fn feeds_by_origin(&self) -> HashMap<&String, Vec<&FeedWatermarkState>> {
        let mut feeds_by_origin = HashMap::<_, Vec<_>>::new();
        for feed in self.feeds.values() {
            for origin in feed.origins() {
                feeds_by_origin.entry(origin).or_default().push(feed);
            }
        }
        feeds_by_origin
    }

    /// Observes each origin in each of this node's databases.
    pub(super) fn observe_sites(&self, now: WallTime) -> Vec<(OriginDatabaseKey, SiteObservation)> {
        let feeds_by_origin = self.feeds_by_origin();

        let mut observations = Vec::new();
        for (database, origin) in self.writers_per_database_origin().into_keys() {
            let feeds = feeds_by_origin.get(&origin).map(Vec::as_slice).unwrap_or_default();
            let key = OriginDatabaseKey { origin, database };
            let observation = self.observe_site(&key, feeds, now);
            observations.push((key, observation));
        }
        observations
    }

    fn observe_site(
        &self,
        key: &OriginDatabaseKey,
        feeds: &[&FeedWatermarkState],
        now: WallTime,
    ) -> SiteObservation {
        let clock_lag = self.clock_lag(&key.origin);
        let mut watermark = self.complete_until(&key.database, &key.origin, feeds);
        if !clock_lag.is_zero() {
            watermark = watermark.map(|time| cap_at_latest_claims(time, &key.origin, feeds.iter().copied()));
        }
        if let Some(delay) = self.set_aside_delay_at_database(&key.database, &key.origin) {
            watermark = watermark.map(|time| delay.add_to(time));
        }

        SiteObservation {
            watermark,
            clock_lag,
            is_hidden_by_local_outage: self.is_hidden_by_local_outage(key, feeds, now),
        }
    }

    /// Collects the evidence about a site whose metrics arrive on `feeds`.
    fn collect_evidence(
        &self,
        key: &OriginDatabaseKey,
        writers: usize,
        feeds: &[&FeedWatermarkState],
        now: WallTime,
    ) -> SiteEvidence {
        let OriginDatabaseKey { origin, database } = key;
        let observation = self.observe_site(key, feeds, now);
        let site_time = now - observation.clock_lag;
        let local_watermark = self.progress.local_watermark(key, observation, now);
        let stall_timer = self.progress.stall_timer(key, observation, now);
        let set_aside = self.set_aside_delay_at_database(database, origin);

        SiteEvidence {
            origin: origin.clone(),
            database: database.clone(),
            watermark: self.complete_until(database, origin, feeds).map(|time| time.min(now)),
            writers,
            covers_all_writers: self
                .plan
                .written_by_one_group
                .contains(&(database.clone(), origin.clone())),
            lag: local_watermark.map(|time| now.since(time)),
            set_aside: set_aside.map(|delay| (delay.node.clone(), delay.duration())),
            has_slow_clock: !observation.clock_lag.is_zero(),
            late_feed: self.describe_late_feed(origin, feeds, site_time),
            has_stall_timer_expired: stall_timer.has_expired(),
            has_recent_batches: self.progress.has_recent_batches(origin, now),
            is_queued_behind_backlog: self.progress.is_queued_behind_backlog(key, now),
            eta: self.progress.eta(key, now),
            is_hidden_by_writer_outage: observation.is_hidden_by_local_outage,
            is_writer_recovering: stall_timer.is_recovering(),
            has_caught_up_since_update: has_caught_up_since_update(origin, feeds, site_time, now),
        }
    }

    /// Returns the plan's writer counts, plus former origins that still have metrics in transit.
    fn writers_per_database_origin(&self) -> BTreeMap<(String, String), usize> {
        let mut writers = self.plan.writer_counts.clone();
        for outlet in &self.plan.outlets {
            let OutletNextHop::Database(database) = &outlet.destination else {
                continue;
            };
            let Some(watermarks) = self.outgoing_watermarks.get(&outlet.backlog) else {
                continue;
            };
            for origin in watermarks.keys() {
                writers.entry((database.clone(), origin.clone())).or_insert(1);
            }
        }

        writers.retain(|(_, origin), _| self.plan.sites.contains(origin));
        writers
    }

    /// Returns the minimum watermark across all outlets that deliver metrics from `origin` to `database`. The metrics
    /// arrive on `feeds`.
    fn complete_until(
        &self,
        database: &str,
        origin: &str,
        feeds: &[&FeedWatermarkState],
    ) -> Option<WallTime> {
        let mut watermarks = Vec::new();
        for outlet in &self.plan.outlets {
            let leads_to_database =
                matches!(&outlet.destination, OutletNextHop::Database(name) if name == database);
            if !leads_to_database {
                continue;
            }

            let carries_origin =
                origin == self.plan.node || feeds.iter().any(|feed| feed.config.queue == outlet.queue);
            match self.outgoing_watermark(outlet, origin) {
                Some(watermark) => watermarks.push(watermark),
                // One unknown watermark makes the minimum unknown.
                None if carries_origin => return None,
                None => {}
            }
        }
        watermarks.into_iter().min()
    }

    /// The watermark of `origin` at `outlet`, if it is known.
    pub(super) fn outgoing_watermark(&self, outlet: &NodeEgressRoute, origin: &str) -> Option<WallTime> {
        self.outgoing_watermarks.get(&outlet.backlog)?.get(origin).copied()
    }

    /// Describes the slowest of the `feeds` of `origin`, if it is late.
    fn describe_late_feed(
        &self,
        origin: &str,
        feeds: &[&FeedWatermarkState],
        site_time: WallTime,
    ) -> Option<WatermarkBlockage> {
        // A feed with an unknown watermark counts as the slowest, because `None` sorts first.
        let slowest_feed = feeds.iter().min_by_key(|feed| feed.effective_watermark(origin))?;
        if !slowest_feed.is_late(origin, site_time) {
            return None;
        }

        let query_errors = &self.reconciliation.query_errors;
        let node = slowest_feed.blocking_node(query_errors, site_time);
        let silent_link = feeds
            .iter()
            .filter(|feed| feed.config.sender == *node && !feed.has_recent_watermark(site_time))
            .find_map(|feed| feed.config.link_name());

        Some(WatermarkBlockage {
            node: node.clone(),
            link: silent_link.map(str::to_owned),
            reason: slowest_feed.describe_delay(origin, query_errors, site_time),
        })
    }
}
