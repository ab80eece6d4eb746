//! The watermark state that a node keeps across restarts.

use std::collections::BTreeMap;

use files::state_file::UnreadableFile;
use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use super::feed::{FeedCheckpoints, FeedWatermarkCheckpoint, FeedWatermarkState};
use super::reader_spools::ReaderSpoolLossDetector;
use super::reconcile::BrokerQueuesToReconcile;
use super::{
    AgentDowntime, InboundFeedKey, MIN_RANGES_PER_FEED, NodeRecord, OriginWatermarks,
    UnverifiedDeliveryReason, UnverifiedRange, WatermarkPlan, WatermarkTracker, WatermarkTrackerState,
};
use crate::timeouts::UNVERIFIED_DISPLAY_DURATION;

/// Maximum number of ranges per run that a feed saves to disk.
const MAX_SAVED_RANGES: usize = MIN_RANGES_PER_FEED;

/// The tracker's keys in `marks.json`. A stale copy is still safe to use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedWatermarkState {
    mesh: String,
    /// The node that saved the state.
    pub name: String,
    pub(super) feeds: FeedCheckpoints,
    /// When each site was last an origin for this node.
    #[serde(skip_serializing_if = "OriginWatermarks::is_empty")]
    planned_ms: OriginWatermarks,
    /// Newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub downtimes: Vec<AgentDowntime>,
    /// The records that other nodes have sent, by node.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub records: BTreeMap<String, NodeRecord>,
    /// When this node's spool was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spool_created_ms: Option<WallTime>,
    /// The names of the competing consumers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) competitors: Vec<String>,
    #[serde(skip_serializing_if = "BrokerQueuesToReconcile::is_empty")]
    routes: BrokerQueuesToReconcile,
    #[serde(skip_serializing_if = "Option::is_none")]
    rerouted: Option<UnverifiedRange>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<UnverifiedRange>,
    #[serde(skip_serializing_if = "ReaderSpoolLossDetector::is_empty")]
    reader_spools: ReaderSpoolLossDetector,
}

impl SavedWatermarkState {
    /// Whether the node with this `plan` has saved the state.
    pub fn belongs_to(&self, plan: &WatermarkPlan) -> bool {
        self.mesh == plan.mesh && self.name == plan.node
    }

    /// The unverified ranges, newest first.
    pub fn unverified_ranges(&self) -> Vec<UnverifiedRange> {
        let mut ranges = Vec::new();
        for (sender, checkpoints) in &self.feeds {
            for checkpoint in checkpoints.values() {
                ranges.extend(checkpoint.unverified.ranges(sender));
            }
        }
        ranges.extend(self.rerouted.clone());
        ranges.extend(self.unreadable.clone());
        ranges.extend_from_slice(&self.reader_spools.unverified);

        UnverifiedRange::sort_and_dedup(ranges.into_iter())
    }
}

impl WatermarkTracker {
    /// Returns the state to persist across restarts.
    pub fn state_to_save(&self) -> SavedWatermarkState {
        let records = self.stored_records();
        let state = self.0.lock();
        let competitors = state.plan.competitors.iter();

        SavedWatermarkState {
            mesh: state.plan.mesh.clone(),
            name: state.plan.node.clone(),
            feeds: state.feed_checkpoints(|feed| Some(feed.checkpoint_for_file(MAX_SAVED_RANGES))),
            planned_ms: state.planned_at.clone(),
            downtimes: state.downtimes.entries.clone(),
            records,
            spool_created_ms: state.spool_created_at,
            competitors: competitors.map(|competitor| competitor.name.clone()).collect(),
            routes: state.reconciliation.routes.clone(),
            rerouted: state.reconciliation.rerouted_range.clone(),
            unreadable: state.unreadable_range.clone(),
            reader_spools: state.reader_spools.clone(),
        }
    }

    /// Records that the saved state is lost, and with it the unverified ranges that the status was showing. The spool
    /// has lost its identity too, and gets a new one.
    pub fn record_unreadable_state(&self, file: UnreadableFile, now: WallTime) {
        let state = &mut *self.0.lock();
        let period = TimeRange {
            first: file.modified_at.unwrap_or(now).min(now) - UNVERIFIED_DISPLAY_DURATION,
            last: now,
        };
        state.spool_created_at = Some(now);
        state.unreadable_range = Some(UnverifiedRange::new(
            &state.plan.node,
            UnverifiedDeliveryReason::StateUnreadable,
            period,
            now,
        ));
    }

    /// Continues from the `saved` state at startup. The state of another node only identifies the spool.
    pub fn restore(&self, saved: SavedWatermarkState, now: WallTime) {
        let state = &mut *self.0.lock();
        state.mark_lost_records_unavailable(&saved, now);
        state.spool_created_at = saved.spool_created_ms;
        if !saved.belongs_to(&state.plan) {
            return;
        }

        state.merge_feed_checkpoints(saved.feeds, |_| true, now);
        for downtime in saved.downtimes {
            state.downtimes.insert(downtime);
        }

        state.node_records.records = saved.records;
        state.planned_at = saved.planned_ms;
        state.reader_spools = saved.reader_spools;
        state.reconciliation.rerouted_range = saved.rerouted;
        state.unreadable_range = saved.unreadable;
        state.reconciliation.routes = saved.routes;
        state.reconciliation.routes.reconfigure(&state.plan.outlets);
    }
}

impl WatermarkTrackerState {
    /// The checkpoints of the feeds for which `to_checkpoint` returns one.
    pub(super) fn feed_checkpoints(
        &self,
        to_checkpoint: impl Fn(&FeedWatermarkState) -> Option<FeedWatermarkCheckpoint>,
    ) -> FeedCheckpoints {
        let mut checkpoints = FeedCheckpoints::new();
        for (key, feed) in &self.feeds {
            if let Some(checkpoint) = to_checkpoint(feed) {
                let by_backlog = checkpoints.entry(key.sender.clone()).or_default();
                by_backlog.insert(key.backlog.clone(), checkpoint);
            }
        }
        checkpoints
    }

    /// Merges the `checkpoints` into the feeds for which `is_trusted` returns true.
    pub(super) fn merge_feed_checkpoints(
        &mut self,
        checkpoints: FeedCheckpoints,
        is_trusted: impl Fn(&FeedWatermarkState) -> bool,
        now: WallTime,
    ) {
        for (sender, by_backlog) in checkpoints {
            for (backlog, mut checkpoint) in by_backlog {
                if let Some(feed) = self.feeds.get_mut(&InboundFeedKey::new(&sender, &backlog))
                    && is_trusted(feed)
                {
                    checkpoint.retain_origins(&self.plan.sites);
                    feed.merge_checkpoint(checkpoint, now);
                }
            }
        }
    }
}
