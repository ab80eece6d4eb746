//! Reports the watermark of each origin in each database, with its state and the reason for any delay.

use std::collections::{BTreeMap, HashMap};

use forwarder::WallTime;
use forwarder::humanize::to_metric_path_segment;
use serde::{Deserialize, Serialize};

use super::feed::FeedWatermarkState;
use super::progress::{OriginDatabaseKey, SiteObservation};
use super::skew::cap_at_latest_claims;
use super::{
    BEHIND_THRESHOLD, FEED_LAG_THRESHOLD, LATE_THRESHOLD, NodeEgressRoute, OutletNextHop,
    SiteWatermarkStatus, WatermarkTracker, WatermarkTrackerState,
};

/// The watermark of one origin in one database, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WatermarkView {
    pub(crate) origin: String,
    pub(crate) database: String,
    /// The watermark for the metrics that this node writes, or `None` if it is unknown.
    pub(crate) until_ms: Option<WallTime>,
    /// The part of its age that is due to aggregates. Only release 0.4.0 reports more than 0.
    pub(crate) aggregation_seconds: u64,
    /// The number of nodes that write the origin's metrics to the database. The database's watermark is the minimum
    /// across these nodes.
    pub(crate) writers: usize,
    /// Whether this node's watermark is valid for all writers, because they form one consumer group.
    #[serde(skip)]
    pub(crate) covers_all_writers: bool,
    /// The reason the watermark is late or unknown.
    pub(crate) waits_for: Option<String>,
    /// The nearest node that is blocking a late or unknown watermark.
    pub(crate) blocked_at: Option<String>,
    /// That node's link, if the cause is that no watermarks are arriving over it.
    pub(crate) blocked_link: Option<String>,
    pub(crate) state: SiteWatermarkStatus,
    /// Whether the site is late only because of batches at `blocked_at` that are set aside, in retry backoff or orphaned.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_set_aside: bool,
    /// The estimated time until a site that is behind has caught up.
    pub(crate) eta_seconds: Option<u64>,
    /// Set if the site is late through no fault of its own.
    pub(crate) delayed_by: Option<WriterDelay>,
}

/// A delay that the reporting node has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WriterDelay {
    /// The node's outage has just ended, the node has just started, or its next update will end the delay.
    Recovery,
    /// The node cannot receive or write the site's metrics.
    #[serde(other)]
    WriterOutage,
}

/// Why a watermark is late or unknown.
struct WatermarkDelayCause {
    reason: String,
    blocking_node: String,
}

impl WatermarkTracker {
    /// Returns the watermark of each origin in each of this node's databases.
    pub(crate) fn views(&self, now: WallTime) -> Vec<WatermarkView> {
        let state = self.0.lock();

        let feeds_by_origin = state.feeds_by_origin();

        let mut views = Vec::new();
        for ((database, origin), writers) in state.writers_per_database_origin() {
            let feeds = feeds_by_origin.get(&origin).map(Vec::as_slice).unwrap_or_default();
            views.push(state.site_view(&OriginDatabaseKey { origin, database }, writers, feeds, now));
        }
        views
    }

    /// Returns the watermarks as Graphite self-metrics, each with its name suffix. An unknown watermark is 0, so that
    /// `minSeries` does not skip it.
    pub(crate) fn self_metrics(&self, now: WallTime) -> Vec<(String, i64)> {
        if !self.plan().has_self_metrics {
            return Vec::new();
        }

        let mut metrics = Vec::new();
        for view in self.views(now) {
            let suffix = format!(
                "complete_until.{}.{}",
                to_metric_path_segment(&view.database),
                to_metric_path_segment(&view.origin)
            );
            metrics.push((suffix, view.until_ms.map_or(0, WallTime::seconds)));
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

    /// Describes the watermark of a site whose metrics arrive on `feeds`.
    fn site_view(
        &self,
        key: &OriginDatabaseKey,
        writers: usize,
        feeds: &[&FeedWatermarkState],
        now: WallTime,
    ) -> WatermarkView {
        let OriginDatabaseKey { origin, database } = key;
        let watermark = self.complete_until(database, origin, feeds).map(|time| time.min(now));
        let observation = self.observe_site(key, feeds, now);
        let mut view = WatermarkView {
            origin: origin.clone(),
            database: database.clone(),
            until_ms: watermark,
            writers,
            covers_all_writers: self
                .plan
                .written_by_one_group
                .contains(&(database.clone(), origin.clone())),
            state: self.progress.classify_site(key, observation, now),
            ..WatermarkView::default()
        };

        let is_behind = view.state == SiteWatermarkStatus::Behind;
        if is_behind && observation.is_hidden_by_local_outage {
            view.delayed_by = Some(WriterDelay::WriterOutage);
        } else if is_behind {
            view.eta_seconds = self.progress.eta(key, now).map(|eta| eta.as_secs());
            if self.progress.stall_timer(key, observation, now).is_recovering() {
                view.delayed_by = Some(WriterDelay::Recovery);
            }
        }

        let local_watermark = self.progress.local_watermark(key, observation, now);
        if view.state == SiteWatermarkStatus::Current
            && let Some(delay) = self.set_aside_delay_at_database(database, origin)
            && local_watermark.is_some_and(|time| now.since(time) + delay.duration() >= BEHIND_THRESHOLD)
        {
            view.state = SiteWatermarkStatus::Behind;
            view.is_set_aside = true;
            view.waits_for = Some(format!("some metrics are set aside at {}", delay.node));
            view.blocked_at = Some(delay.node);
            return view;
        }

        let is_late = local_watermark.is_none_or(|time| now.since(time) >= LATE_THRESHOLD);
        let site_time = now - observation.clock_lag;
        let node = &self.plan.node;

        let is_overdue = is_behind || view.state == SiteWatermarkStatus::Stalled;
        if is_overdue
            && !observation.is_hidden_by_local_outage
            && has_caught_up_since_update(origin, feeds, site_time, now)
        {
            view.state = SiteWatermarkStatus::Behind;
            view.delayed_by = Some(WriterDelay::Recovery);
        }

        let delay = if let Some(writer_delay) = view.delayed_by {
            let reason = match writer_delay {
                WriterDelay::WriterOutage => format!("{node} cannot receive or write its metrics"),
                WriterDelay::Recovery => format!("{node} has just resumed delivery"),
            };
            WatermarkDelayCause { reason, blocking_node: node.clone() }
        } else if is_behind && self.progress.is_queued_behind_backlog(key, now) {
            WatermarkDelayCause {
                reason: "the consumers are working through a backlog".to_owned(),
                blocking_node: self.plan.node.clone(),
            }
        } else if is_late {
            self.explain_delay(origin, feeds, site_time)
        } else {
            if !observation.clock_lag.is_zero() {
                view.waits_for = Some(format!("its clock is behind the clock of {node}"));
            }
            return view;
        };

        let mut silent_feeds = feeds.iter().filter(|feed| {
            feed.config.sender == delay.blocking_node && !feed.has_recent_watermark(site_time)
        });
        view.blocked_link = silent_feeds
            .find_map(|feed| feed.config.link_name())
            .map(str::to_owned);
        view.blocked_at = Some(delay.blocking_node);
        view.waits_for = Some(delay.reason);
        view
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

    /// Returns the reason the watermark of `origin` is late or unknown, and the node that is blocking it.
    fn explain_delay(
        &self,
        origin: &str,
        feeds: &[&FeedWatermarkState],
        now: WallTime,
    ) -> WatermarkDelayCause {
        // A feed with an unknown watermark counts as the slowest, because `None` sorts first.
        let slowest_feed = feeds.iter().min_by_key(|feed| feed.effective_watermark(origin));
        if let Some(feed) = slowest_feed
            && feed.is_late(origin, now)
        {
            let query_errors = &self.reconciliation.query_errors;
            return WatermarkDelayCause {
                reason: feed.describe_delay(origin, query_errors, now),
                blocking_node: feed.blocking_node(query_errors, now).clone(),
            };
        }

        // The feeds are current, so the delay is on this node.
        WatermarkDelayCause {
            reason: format!("its metrics are queued or set aside at {}", self.plan.node),
            blocking_node: self.plan.node.clone(),
        }
    }
}
