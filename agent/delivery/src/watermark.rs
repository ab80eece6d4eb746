//! Implements a low watermark per origin: the time before which all metrics accepted by that origin have passed through
//! this node. At a database, the watermark is reported as "complete until".
//!
//! ```text
//! feed watermarks --> input, by queue --> capped by unsent batches --> outgoing, by backlog --> next hops
//!                                                                                          '--> complete until
//! ```
//!
//! A feed is another agent's backlog whose metrics come to this node. Its sender emits `WatermarkMessage` messages,
//! which assert for each listed origin that the next hop has confirmed everything accepted before the given time. An
//! origin derives its watermark from its own clock, so the watermark advances even while it is idle. Each node computes
//! the minimum over all its feeds, and caps it at its own oldest unsent batch. The watermark is unknown until every
//! feed has reported one.
//!
//! A broker's receipt does not mean that the nodes reading from the broker have the metrics. With end-to-end
//! acknowledgements, the sender therefore counts a batch as unsent until it is acknowledged. Without them, its watermark
//! lists send sequence numbers, and takes effect only once the readers have processed them all (`reconcile`).
//!
//! `unverified` lists the ranges that a watermark has passed without evidence of delivery, and `node_records`
//! carries the outages and losses of each agent. The tracker does not judge
//! whether a site is late: it publishes a `snapshot` and the `arrivals`, from which `status` rates each site.
//!
//! The tracker does no I/O. The `updater` reads the spool on its behalf.

mod arrivals;
mod downtime;
mod duplicate_agents;
mod feed;
mod in_progress;
pub(crate) mod message;
mod node_records;
mod outlets;
mod outlook;
mod plan;
mod reader_spools;
mod reconcile;
mod saved_state;
mod set_aside;
mod skew;
mod snapshot;
#[cfg(any(test, feature = "test-util"))]
mod test_node;
#[cfg(test)]
mod tests;
mod unverified;
mod updater;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use forwarder::wire::{OutgoingWatermarkFeed, WatermarkMessages};
use forwarder::{BatchOrigin, ClockOffset, TimeRange, WallTime};
use parking_lot::Mutex;
use spool::{BacklogAcceptTimes, DeletedUnackedMetrics, SeqRangeSet};
use tokio::sync::watch;

use crate::replay::message::ReportedReplayProgress;
use crate::timeouts::LATE_THRESHOLD;
pub use arrivals::{Arrivals, OriginArrivals};
pub use downtime::AgentDowntime;
use downtime::DowntimeHistory;
use duplicate_agents::DuplicateAgentDetector;
pub use feed::InboundFeedKey;
use feed::{FeedWatermarkCheckpoint, FeedWatermarkState};
use in_progress::InProgressMessages;
pub use message::{OriginWatermarks, WatermarkMessage};
use message::{WatermarkClaim, advance_watermarks};
use node_records::NodeRecords;
pub use node_records::{FaultKind, FaultReport, NodeRecord};
pub use outlets::{
    NodeEgressRoute, OutletNextHop, REJECTED_SAMPLES_BACKLOG, broker_queue_key, retry_backlog_name,
};
use outlook::{AgentContact, DatedOutlook, SiteRoute};
pub use outlook::{BacklogLimit, BacklogOutlook, OriginOutlooks};
pub use plan::WatermarkPlan;
use reader_spools::ReaderSpoolLossDetector;
pub(crate) use reader_spools::ReaderSpoolWatermark;
use reconcile::BrokerReconciliationState;
pub use reconcile::{CompetitorSnapshot, OverdueLossVerdict, OverdueMessages, ProcessedMessageQuery};
pub use saved_state::SavedWatermarkState;
use set_aside::SendableWatermark;
use skew::FastReaderClocks;
pub use skew::{ClockOffsets, to_local_time};
pub use snapshot::{FeedSnapshot, SiteWatermark, WatermarkSnapshot};
#[cfg(any(test, feature = "test-util"))]
pub use test_node::{BROKER_TOPOLOGY, HUB_TOPOLOGY, WatermarkTestNode};
pub use unverified::{UnverifiedDeliveryReason, UnverifiedRange};
pub use updater::WatermarkUpdater;

/// Maximum number of send sequence ranges kept for the current runs, across all feeds. A run is one start of a link.
const MAX_TOTAL_RANGES: usize = 32 * 1024;
/// The minimum number of ranges that each feed may keep.
const MIN_RANGES_PER_FEED: usize = 256;
/// A broker hands each message to one consumer, and a drained agent is about to stop. It therefore repeats its watermark.
const DRAIN_ANNOUNCEMENT_COPIES: usize = 8;

/// The content of the next watermark of one outlet.
#[derive(Debug, Default)]
pub struct OutletUpdate {
    /// The input watermarks, capped at the outlet's backlog.
    pub watermarks: OriginWatermarks,
    /// The messages in [`WatermarkTracker::queues_listed_in_watermarks`], and the number of lines that the outlet has
    /// delivered.
    pub sent_messages: Option<(SeqRangeSet, u64)>,
    /// Those of the messages that a reader has acknowledged.
    pub acknowledged: SeqRangeSet,
    /// Whether the agent accepts no metrics and has delivered all that it had. The next hops then do not suspect a loss
    /// if its spool is replaced.
    pub is_drained: bool,
    /// The metrics of each origin that have yet to pass the outlet.
    pub outlooks: OriginOutlooks,
    /// The progress of requested replays. `None` if the backlog accepts no requests.
    pub replays: Option<Vec<ReportedReplayProgress>>,
}

/// Tracks the low watermarks of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct WatermarkTracker(Arc<Mutex<WatermarkTrackerState>>);

#[derive(Debug, Default)]
struct WatermarkTrackerState {
    plan: Arc<WatermarkPlan>,
    feeds: BTreeMap<InboundFeedKey, FeedWatermarkState>,
    /// The origins of all feeds.
    origins: BTreeSet<String>,
    /// When each site was last in `origins`.
    planned_at: OriginWatermarks,
    /// The outgoing watermarks, by backlog.
    outgoing_watermarks: HashMap<String, OriginWatermarks>,
    /// By backlog and origin.
    sendable_watermarks: HashMap<String, BTreeMap<String, SendableWatermark>>,
    /// Publishes the outgoing watermarks to the connections of each backlog.
    publishers: HashMap<String, watch::Sender<WatermarkMessages>>,

    /// When this process sent its first watermark.
    started_at: Option<WallTime>,
    spool_created_at: Option<WallTime>,
    has_backlog: bool,

    /// The evicted metrics for which the spool no longer expects an acknowledgement.
    abandoned_evictions: Vec<UnverifiedRange>,
    /// The evicted metrics that may still be acknowledged. They hold back the watermark, so the next hops need not know.
    awaited_evictions: Vec<UnverifiedRange>,
    /// The period of which an unreadable state file had the record.
    unreadable_range: Option<UnverifiedRange>,

    in_progress: InProgressMessages,
    reader_spools: ReaderSpoolLossDetector,
    agent_processes: DuplicateAgentDetector,
    downtimes: DowntimeHistory,
    node_records: NodeRecords,
    reader_clocks: FastReaderClocks,
    arrivals: Arrivals,
    /// By agent.
    contacts: HashMap<String, AgentContact>,
    /// By site.
    routes: HashMap<String, SiteRoute>,

    /// The state for links with `acks: broker`.
    reconciliation: BrokerReconciliationState,
}

impl WatermarkTracker {
    /// Switches to `plan`. Feeds and outlets that remain keep their watermarks.
    pub fn reconfigure(&self, plan: Arc<WatermarkPlan>) {
        let state = &mut *self.0.lock();

        let mut previous_feeds = std::mem::take(&mut state.feeds);
        let max_ranges = MIN_RANGES_PER_FEED.max(MAX_TOTAL_RANGES / plan.feeds.len().max(1));
        for feed in &plan.feeds {
            let key = InboundFeedKey::new(&feed.sender, &feed.backlog);
            let checkpoint = match previous_feeds.remove(&key) {
                Some(previous_feed) => previous_feed.into_checkpoint(feed),
                None => FeedWatermarkCheckpoint::default(),
            };
            state
                .feeds
                .insert(key, FeedWatermarkState::new(feed.clone(), checkpoint, max_ranges));
        }
        state.origins = plan
            .feeds
            .iter()
            .flat_map(|feed| feed.origins.iter().cloned())
            .collect();

        state
            .outgoing_watermarks
            .retain(|backlog, _| plan.has_outlet(backlog));
        state
            .sendable_watermarks
            .retain(|backlog, _| plan.has_outlet(backlog));
        state
            .publishers
            .retain(|backlog, publisher| plan.has_outlet(backlog) || publisher.receiver_count() > 0);

        state.reconciliation.reconfigure(&plan.outlets);
        state.plan = plan;
    }

    /// The current configuration.
    pub fn plan(&self) -> Arc<WatermarkPlan> {
        Arc::clone(&self.0.lock().plan)
    }

    /// Returns the stream of watermarks that the connections of `backlog` send.
    pub fn subscribe(&self, backlog: &str) -> OutgoingWatermarkFeed {
        let mut state = self.0.lock();
        let publisher = state.publishers.entry(backlog.to_owned()).or_default();
        OutgoingWatermarkFeed::subscribe(publisher)
    }

    /// Processes a watermark received directly from the agent `peer`, or through a broker if `peer` is `None`.
    /// Ignores watermarks that belong to no feed.
    pub fn process_watermark(
        &self,
        peer: Option<&str>,
        mut watermark: WatermarkMessage,
        sender_clock: ClockOffset,
        now: WallTime,
    ) {
        let state = &mut *self.0.lock();
        watermark
            .claim
            .times
            .retain(|origin, _| state.plan.sites.contains(origin));
        watermark.claim.set_aside.retain(|origin, delay| {
            watermark.claim.times.contains_key(origin) && state.plan.sites.contains(&delay.node)
        });

        let key = InboundFeedKey::new(&watermark.sender, &watermark.backlog);
        let Some(feed) = state.feeds.get_mut(&key) else { return };

        // I24: a watermark is trusted only if it took the path that the topology declares.
        let took_declared_path = match feed.config.broker {
            Some(_) => peer.is_none(),
            None => peer == Some(watermark.sender.as_str()),
        };
        if watermark.mesh != state.plan.mesh || !took_declared_path {
            return;
        }
        feed.remove_foreign_origins(&mut watermark);

        if let Some(started_at) = watermark.started_ms {
            state
                .agent_processes
                .record_watermark(&watermark.sender, started_at, watermark.sent_at, now);
        }
        for downtime in watermark.downtimes.drain(..) {
            if feed.config.origins.contains(&downtime.node) {
                state.downtimes.insert(downtime);
            }
        }

        for page in watermark.records.drain(..) {
            if page.node == feed.config.sender || feed.config.origins.contains(&page.node) {
                state.node_records.insert_page(page, now);
            }
        }

        let sent_at = to_local_time(watermark.sent_at, sender_clock);
        for (origin, outlook) in watermark.take_outlooks() {
            feed.record_outlook(&origin, DatedOutlook { reported_ms: sent_at, outlook }, now);
        }
        let contact = state.contacts.entry(watermark.sender.clone()).or_default();
        contact.record(TimeRange::from_instant(sent_at), now);

        feed.on_watermark(watermark, now);
    }

    /// Records that this node has processed a batch whose site accepted it at `accepted_at` on its `site_clock`.
    pub fn on_batch_processed(
        &self,
        origin: &BatchOrigin,
        accepted_at: TimeRange,
        site_clock: ClockOffset,
        now: WallTime,
    ) {
        let accepted_at = TimeRange {
            first: to_local_time(accepted_at.first, site_clock),
            last: to_local_time(accepted_at.last, site_clock),
        };

        let state = &mut *self.0.lock();
        let site = origin.site();
        let Some(sender) = origin.hops.last() else { return };
        if !state.origins.contains(&**sender) {
            return;
        }

        state
            .contacts
            .entry(sender.to_string())
            .or_default()
            .record(accepted_at, now);
        if state.origins.contains(site) {
            let route = state.routes.entry(site.to_owned());
            route
                .or_insert_with(|| SiteRoute::new(Arc::clone(sender)))
                .record(sender, accepted_at, now);
        }
    }

    /// Makes a `watermark` rest on the broker's receipts alone, if the readers of its queue cannot compare their
    /// records. Call this only if they cannot reply to its sender either.
    pub(crate) fn trust_receipts_if_unverifiable(&self, watermark: &mut WatermarkMessage) {
        watermark.claim.is_provisional = false;

        let state = self.0.lock();
        if let Some(feed) = state
            .feeds
            .get(&InboundFeedKey::new(&watermark.sender, &watermark.backlog))
            && feed.config.negotiates_acks
            && !feed.config.can_query_competitors
        {
            // After a move to the private queue, the watermarks still list these messages.
            watermark.acknowledged = std::mem::take(&mut watermark.claim.send_seqs);
        }
    }

    /// Overrides the creation time of the spool.
    #[cfg(any(test, feature = "test-util"))]
    pub fn set_spool_created_at(&self, created_at: Option<WallTime>) {
        self.0.lock().spool_created_at = created_at;
    }

    /// Whether metrics from `origin` are routed to this node. The spool records sequence numbers only for these
    /// origins, which bounds its records.
    pub(crate) fn is_expected_origin(&self, origin: &str) -> bool {
        self.0.lock().origins.contains(origin)
    }

    /// Whether `sender` asks for replies, according to the topology.
    pub(crate) fn expects_replies(&self, sender: &str) -> bool {
        let state = self.0.lock();
        let feeds = state.feeds.range(InboundFeedKey::new(sender, "")..);
        feeds
            .take_while(|(key, _)| key.sender == sender)
            .any(|(_, feed)| feed.config.has_end_to_end_acks)
    }

    /// Returns the input watermark per origin: the time before which all its metrics for `queue` have reached the
    /// spool. Each feed notes what was read.
    pub fn input_watermarks(&self, queue: &str, now: WallTime) -> OriginWatermarks {
        let mut state = self.0.lock();

        let mut watermarks = OriginWatermarks::new();
        if state.plan.is_origin {
            // More recent lines may still be waiting for their commit.
            watermarks.insert(state.plan.node.clone(), now - state.plan.max_commit_delay);
        }

        let mut unknown_origins = BTreeSet::new();
        for feed in state.feeds.values_mut().filter(|feed| feed.config.queue == queue) {
            feed.last_read = Some((now, feed.checkpoint.watermarks.clone()));
            for origin in feed.origins() {
                let Some(feed_watermark) = feed.effective_watermark(origin) else {
                    unknown_origins.insert(origin);
                    continue;
                };
                let minimum = watermarks.entry(origin.clone()).or_insert(feed_watermark);
                *minimum = feed_watermark.min(*minimum);
            }
        }

        // A feed that has reported no watermark may still deliver metrics of any age.
        watermarks.retain(|origin, _| !unknown_origins.contains(origin));
        watermarks
    }

    /// Caps the input `watermarks` at the oldest metrics that are still in the `backlog`.
    pub fn cap_at_backlog(
        &self,
        watermarks: &mut OriginWatermarks,
        backlog: &BacklogAcceptTimes,
        now: WallTime,
    ) {
        let state = self.0.lock();

        // A site that the topology no longer routes through this node may have no input watermark, although its metrics
        // are still in the backlog. Start its watermark at `now`, so that it is capped below like the others.
        //
        // Ring batches mix lines from any site. They count for each site that was still an origin when the oldest of
        // them was accepted, with `LATE_THRESHOLD` as a margin.
        let mut sites_with_backlog: Vec<_> = backlog.by_site.keys().collect();
        if let Some(mixed_batches) = backlog.unknown_site {
            for (site, &planned_at) in &state.planned_at {
                if mixed_batches.first < planned_at + LATE_THRESHOLD {
                    sites_with_backlog.push(site);
                }
            }
        }
        for site in sites_with_backlog {
            let is_former_origin = !state.origins.contains(site) && state.plan.sites.contains(site);
            if is_former_origin {
                watermarks.entry(site.clone()).or_insert(now);
            }
        }

        for (origin, watermark) in watermarks.iter_mut() {
            if let Some(oldest) = oldest_accept_time(backlog, origin) {
                *watermark = oldest.min(*watermark);
            }
        }

        // A batch with a future accept time has an unknown age, so the watermark is unknown too. Minor clock skew is
        // tolerated.
        let skew_limit = now + LATE_THRESHOLD;
        watermarks.retain(|origin, _| {
            let origin_batches = if *origin == state.plan.node {
                backlog.unknown_site
            } else {
                backlog.by_site.get(origin).copied()
            };
            let has_future_batch = origin_batches.is_some_and(|accepted_at| accepted_at.last >= skew_limit)
                || oldest_accept_time(backlog, origin).is_some_and(|oldest| oldest >= skew_limit);
            !has_future_batch
        });
    }

    /// Records the metrics that this node's spool has evicted without an acknowledgement: those that it has given up on,
    /// newest first, and those whose acknowledgement it still awaits.
    pub fn set_evicted_metrics(
        &self,
        abandoned_metrics: Vec<DeletedUnackedMetrics>,
        awaited_metrics: Vec<DeletedUnackedMetrics>,
    ) {
        let state = &mut *self.0.lock();
        let to_range = |metrics| UnverifiedRange::from_evicted_metrics(&state.plan.node, metrics);
        state.abandoned_evictions = abandoned_metrics.into_iter().map(to_range).collect();
        state.awaited_evictions = awaited_metrics.into_iter().map(to_range).collect();
    }

    /// Advances the outgoing watermarks of `outlet`, and publishes them to its next hop.
    pub fn advance_and_publish(
        &self,
        outlet: &NodeEgressRoute,
        update: OutletUpdate,
        sender_clocks: &ClockOffsets,
        now: WallTime,
    ) {
        let OutletUpdate {
            watermarks,
            sent_messages,
            acknowledged,
            is_drained,
            mut outlooks,
            replays,
        } = update;
        let state = &mut *self.0.lock();

        let mut claim = WatermarkClaim::default();
        if let Some((send_seqs, lines)) = sent_messages {
            if matches!(outlet.destination, OutletNextHop::Broker { .. }) {
                claim.send_seqs = send_seqs;
                claim.lines = Some(lines);
            } else {
                state.abandon_inherited_queues(outlet, &send_seqs, now);
            }
        }

        // A former origin stays only while it still has a watermark here.
        let outgoing = state.outgoing_watermarks.entry(outlet.name.clone()).or_default();
        outgoing.retain(|origin, _| {
            *origin == state.plan.node || state.origins.contains(origin) || watermarks.contains_key(origin)
        });
        advance_watermarks(outgoing, watermarks, now);

        // The path ends at a database, where the watermarks are only reported.
        if matches!(outlet.destination, OutletNextHop::Database(_)) {
            return;
        }

        claim.times = outgoing.clone();
        claim.set_aside = state.set_aside_delays(outlet);
        if !state.plan.aggregation_delay.is_zero() {
            claim
                .aggregation_seconds
                .insert(state.plan.node.clone(), state.plan.aggregation_delay.as_secs());
        }

        let mut watermark = state.new_watermark(&outlet.name, claim, now);
        watermark.acknowledged = acknowledged;
        watermark.is_drained = is_drained;
        watermark.outlook = outlooks.remove(&state.plan.node);
        watermark.relayed_outlooks = outlooks;
        watermark.replays = replays;
        state.describe_slow_clocks(&mut watermark, sender_clocks);

        let mut messages = watermark.encode();
        if is_drained {
            let count = messages.len() * DRAIN_ANNOUNCEMENT_COPIES;
            messages = messages.iter().cycle().take(count).cloned().collect();
        }
        let publisher = state.publishers.entry(outlet.name.clone()).or_default();
        publisher.send_replace(messages);
    }

    /// Completes an update of all outlets, and returns what has arrived since the previous one.
    pub fn finish_update(&self, sender_clocks: &ClockOffsets, now: WallTime) -> Arrivals {
        let state = &mut *self.0.lock();

        // An agent that was drained and rebuilt has lost nothing, but it has no record of its downtime either.
        for (key, feed) in &state.feeds {
            for period in feed.checkpoint.unverified.rebuild_periods() {
                state.downtimes.insert(AgentDowntime::new(&key.sender, period));
            }
        }
        state.downtimes.rotate();
        state.node_records.rotate();
        state.reader_spools.give_up_on_removed_readers(&state.plan.sites, now);

        state.routes.retain(|site, _| state.plan.sites.contains(site));
        state.contacts.retain(|site, _| state.plan.sites.contains(site));
        state.planned_at.retain(|site, _| state.plan.sites.contains(site));
        for origin in &state.origins {
            state.planned_at.insert(origin.clone(), now);
        }

        let origin_clocks = state.origin_clocks(sender_clocks);
        state.arrivals.take(&origin_clocks, now)
    }

    /// The unverified ranges, newest first.
    pub fn unverified_ranges(&self) -> Vec<UnverifiedRange> {
        let state = self.0.lock();

        let mut ranges = Vec::new();
        for (key, feed) in &state.feeds {
            ranges.extend(feed.checkpoint.unverified.ranges(&key.sender));
        }
        ranges.extend_from_slice(&state.abandoned_evictions);
        ranges.extend_from_slice(&state.awaited_evictions);
        ranges.extend(state.reconciliation.rerouted_range.clone());
        ranges.extend(state.unreadable_range.clone());
        ranges.extend_from_slice(&state.reader_spools.unverified);

        UnverifiedRange::sort_and_dedup(ranges.into_iter())
    }
}

impl WatermarkTrackerState {
    /// A watermark of `backlog` with this `claim`.
    fn new_watermark(&mut self, backlog: &str, claim: WatermarkClaim, now: WallTime) -> WatermarkMessage {
        let started_at = *self.started_at.get_or_insert(now);
        let own_ranges = self
            .abandoned_evictions
            .iter()
            .chain(&self.reconciliation.rerouted_range)
            .chain(&self.unreadable_range);
        let latest_unverified = own_ranges.max_by_key(|range| range.detected_ms);

        WatermarkMessage {
            mesh: self.plan.mesh.clone(),
            sender: self.plan.node.clone(),
            backlog: backlog.to_owned(),
            sent_at: now,
            started_ms: Some(started_at),
            spool_created_ms: self.spool_created_at,
            unverified: latest_unverified.cloned(),
            downtimes: self.downtimes.announcements(&claim.times, now),
            records: self.node_records.pages_to_send(&self.plan.node, now),
            claim,
            ..WatermarkMessage::default()
        }
    }
}

/// The accept time of the oldest batch in `backlog` that may contain metrics from `origin`.
fn oldest_accept_time(backlog: &BacklogAcceptTimes, origin: &str) -> Option<WallTime> {
    match (backlog.by_site.get(origin), &backlog.unknown_site) {
        (Some(site_batches), Some(mixed_batches)) => Some(site_batches.first.min(mixed_batches.first)),
        (Some(batches), None) | (None, Some(batches)) => Some(batches.first),
        (None, None) => None,
    }
}
