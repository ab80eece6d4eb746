//! A copy of the facts that the tracker has established. The `status` crate draws its conclusions from it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use forwarder::WallTime;
use topology::humanize::to_metric_path_segment;
use topology::model::InboundFeed;

use super::feed::FeedWatermarkState;
use super::message::SetAsideDelay;
use super::outlook::OriginOutlooks;
use super::skew::{ClockOffsets, cap_at_latest_claims};
use super::{
    AgentDowntime, NodeEgressRoute, OriginWatermarks, OutletNextHop, UnverifiedRange, WatermarkPlan,
    WatermarkTracker, WatermarkTrackerState,
};

/// The watermarks of a node at one moment.
#[derive(Debug, Default)]
pub struct WatermarkSnapshot {
    /// The node's feeds and outlets.
    pub plan: Arc<WatermarkPlan>,
    /// Each origin in each of this node's databases, sorted by database.
    pub sites: Vec<SiteWatermark>,
    /// Sorted by sender.
    pub feeds: Vec<Arc<FeedSnapshot>>,
    /// How far each origin with a skewed clock is ahead of this node.
    pub origin_clocks: ClockOffsets,
    /// Newest first.
    pub unverified: Vec<UnverifiedRange>,
    /// The downtimes of this node and of its origins, newest first.
    pub downtimes: Vec<AgentDowntime>,
    /// The names under which several agents are sending to this node.
    pub duplicate_agents: Vec<String>,
    /// When this node's spool was created, if that is known.
    pub spool_created_at: Option<WallTime>,
}

/// The watermark of one origin in one database.
#[derive(Debug, Clone)]
pub struct SiteWatermark {
    /// The site that accepted the metrics.
    pub origin: String,
    /// The database that they are written to.
    pub database: String,
    /// The watermark, if it is known.
    pub complete_until: Option<WallTime>,
    /// Where the watermark would be without set-aside batches, even after the origin's clock was set back. This is no
    /// evidence of delivery.
    pub sendable_until: Option<WallTime>,
    /// The set-aside batches that hold the watermark back.
    pub set_aside: Option<SetAsideDelay>,
    /// The number of nodes that write the origin's metrics to the database.
    pub writers: usize,
    /// Whether the watermark is valid for all of them.
    pub covers_all_writers: bool,
    /// The feeds on which the origin's metrics arrive.
    pub feeds: Vec<Arc<FeedSnapshot>>,
}

/// The state of one feed.
#[derive(Debug)]
pub struct FeedSnapshot {
    /// The feed as the topology declares it.
    pub config: InboundFeed,
    /// The effective watermark of each origin.
    pub watermarks: OriginWatermarks,
    /// When an update last read the effective watermarks, and their values then.
    pub last_read: Option<(WallTime, OriginWatermarks)>,
    /// When the latest watermark was sent.
    pub latest_sent_at: Option<WallTime>,
    /// The number of messages that the oldest pending watermark is waiting for. `None` if no watermark is pending.
    pub missing_messages: Option<u64>,
    /// A competing consumer that could not be queried, and its error.
    pub unreachable_competitor: Option<(String, String)>,
    /// The metrics of each origin that have yet to arrive on this feed. Omits the origins that have never reported them.
    pub outlooks: OriginOutlooks,
    /// When the sender's latest outlook was sent, on this node's clock.
    pub outlook_sent_at: Option<WallTime>,
}

impl WatermarkTracker {
    /// Copies the current state. `sender_clocks` says how far the clock of each sender is ahead of this node's.
    pub fn snapshot(&self, sender_clocks: &ClockOffsets, now: WallTime) -> WatermarkSnapshot {
        let unverified = self.unverified_ranges();
        let state = self.0.lock();
        let origin_clocks = state.origin_clocks(sender_clocks);

        let mut feeds = Vec::new();
        let mut feeds_by_origin = HashMap::<_, Vec<_>>::new();
        for feed in state.feeds.values() {
            let snapshot = Arc::new(state.snapshot_feed(feed, now));
            for origin in feed.origins() {
                feeds_by_origin
                    .entry(origin)
                    .or_default()
                    .push((feed, Arc::clone(&snapshot)));
            }
            feeds.push(snapshot);
        }

        let mut sites = Vec::new();
        for (key, writers) in state.writers_per_database_origin() {
            let covers_all_writers = state.plan.written_by_one_group.contains(&key);
            let (database, origin) = key;
            let (origin_feeds, feeds): (Vec<_>, Vec<_>) =
                feeds_by_origin.get(&origin).into_iter().flatten().cloned().unzip();

            let complete_until = state.complete_until(&database, &origin, &origin_feeds);
            let set_aside = state.set_aside_delay_at_database(&database, &origin);
            let mut sendable_until = complete_until;
            if let Some(time) = &mut sendable_until {
                if origin_clocks.get(&origin).is_some_and(|clock| clock.is_behind()) {
                    *time = cap_at_latest_claims(*time, &origin, origin_feeds.into_iter());
                }
                if let Some(delay) = &set_aside {
                    *time = delay.add_to(*time);
                }
            }

            sites.push(SiteWatermark {
                origin,
                database,
                complete_until: complete_until.map(|time| time.min(now)),
                sendable_until,
                set_aside,
                writers,
                covers_all_writers,
                feeds,
            });
        }

        WatermarkSnapshot {
            plan: Arc::clone(&state.plan),
            sites,
            feeds,
            origin_clocks,
            unverified,
            downtimes: state.downtimes.entries.clone(),
            duplicate_agents: state.agent_processes.duplicate_names(now),
            spool_created_at: state.spool_created_at,
        }
    }

    /// Returns the watermarks as Graphite self-metrics, each with its name suffix. An unknown watermark is 0, so that
    /// `minSeries` does not skip it.
    pub fn self_metrics(&self, now: WallTime) -> Vec<(String, i64)> {
        if !self.plan().has_self_metrics {
            return Vec::new();
        }

        let mut metrics = Vec::new();
        let mut covers_all_writers = BTreeMap::new();
        for site in self.snapshot(&ClockOffsets::new(), now).sites {
            let database = to_metric_path_segment(&site.database);
            let path = format!("{database}.{}", to_metric_path_segment(&site.origin));

            metrics
                .push((format!("complete_until.{path}"), site.complete_until.map_or(0, WallTime::seconds)));
            if let Some(time) = site.complete_until {
                metrics
                    .push((format!("watermark_age_seconds.{path}"), now.since(time).as_secs().cast_signed()));
            }
            *covers_all_writers.entry(database).or_insert(true) &=
                site.covers_all_writers || site.writers == 1;
        }

        for (database, covers_all) in covers_all_writers {
            metrics.push((format!("covers_all_writers.{database}"), covers_all.into()));
        }
        metrics
    }
}

impl WatermarkTrackerState {
    fn snapshot_feed(&self, feed: &FeedWatermarkState, now: WallTime) -> FeedSnapshot {
        let checkpoint = &feed.checkpoint;
        let oldest_pending = checkpoint.pending.values().next();
        let unreachable_competitor = feed
            .config
            .competing_consumers
            .iter()
            .find_map(|competitor| self.reconciliation.query_errors.get_key_value(competitor));

        FeedSnapshot {
            config: feed.config.clone(),
            watermarks: checkpoint.watermarks.clone(),
            last_read: feed.last_read.clone(),
            latest_sent_at: checkpoint.latest_sent_at,
            missing_messages: oldest_pending
                .map(|claim| claim.send_seqs.difference(&checkpoint.processed_seqs).count()),
            unreachable_competitor: unreachable_competitor.map(|(name, error)| (name.clone(), error.clone())),
            outlooks: self.current_outlooks(feed, now),
            outlook_sent_at: checkpoint.outlook.map(|outlook| outlook.reported_ms),
        }
    }

    /// The outlooks of `feed` at `now`. Each metric counts on only one feed, although every hub in a failover list
    /// reports the backlog of its site.
    fn current_outlooks(&self, feed: &FeedWatermarkState, now: WallTime) -> OriginOutlooks {
        let sender = &feed.config.sender;
        let contact = self.contacts.get(sender).copied().unwrap_or_default();

        let mut outlooks = OriginOutlooks::new();
        for (origin, outlook) in feed.outlooks() {
            let outlook = if !feed.config.has_failover || self.current_sender(origin) == Some(sender) {
                outlook.at(now, contact)
            } else {
                let left_at = self.routes.get(origin).and_then(|route| route.left_at(sender));
                outlook.left_behind(left_at, now, contact)
            };
            outlooks.insert(origin.clone(), outlook);
        }
        outlooks
    }

    /// The sender through which the metrics of `origin` arrive. Until a batch shows it, that is the one that has
    /// reported last.
    fn current_sender(&self, origin: &str) -> Option<&str> {
        if let Some(route) = self.routes.get(origin) {
            return Some(&route.sender);
        }

        let feeds = self.feeds.values().filter(|feed| {
            feed.config
                .origins
                .binary_search_by(|name| name.as_str().cmp(origin))
                .is_ok()
        });
        let latest_feed = feeds.max_by_key(|feed| feed.checkpoint.latest_sent_at)?;
        Some(&latest_feed.config.sender)
    }

    /// Returns the plan's writer counts, plus former origins that still have metrics in transit.
    fn writers_per_database_origin(&self) -> BTreeMap<(String, String), usize> {
        let mut writers = self.plan.writer_counts.clone();
        for outlet in &self.plan.outlets {
            let OutletNextHop::Database(database) = &outlet.destination else {
                continue;
            };
            let Some(watermarks) = self.outgoing_watermarks.get(&outlet.name) else {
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
        self.outgoing_watermarks.get(&outlet.name)?.get(origin).copied()
    }
}
