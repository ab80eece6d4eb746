//! The delivery state as the `status` crate gets it: it can be read, but not changed.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::WallTime;

use super::DeliveryTrackers;
use super::acks::AcksView;
use super::carbon_cache::ShortReplayWindow;
use super::carbon_cache::drops::CarbonDropStatus;
use super::replay::state::DatabaseRecoveryHistory;
use super::watermark::{ClockOffsets, NodeRecord, WatermarkSnapshot};

/// A handle that returns copies of the delivery state of one node.
#[derive(Debug)]
pub struct ReadOnlyDelivery(DeliveryTrackers);

impl ReadOnlyDelivery {
    /// A handle to `trackers`.
    pub fn new(trackers: &DeliveryTrackers) -> Self {
        Self(trackers.clone())
    }

    /// The watermarks. `sender_clocks` says how far the clock of each sender is ahead of this node's.
    pub fn watermarks(&self, sender_clocks: &ClockOffsets, now: WallTime) -> WatermarkSnapshot {
        self.0.watermarks.snapshot(sender_clocks, now)
    }

    /// The records of outages and losses that other nodes have sent, by node.
    pub fn stored_records(&self) -> BTreeMap<String, NodeRecord> {
        self.0.watermarks.stored_records()
    }

    /// The end-to-end acknowledgements.
    pub fn acks(&self) -> AcksView {
        self.0.acks.view()
    }

    /// The recent breaks in contact with Graphite, and their replays.
    pub fn replays(&self) -> DatabaseRecoveryHistory {
        self.0.replays.state()
    }

    /// Whether this node's spool is currently delivering a replay.
    pub fn is_replay_advancing(&self) -> bool {
        self.0.replays.is_advancing()
    }

    /// How far back `packetboat replay` can reach.
    pub fn replay_reach(&self) -> Duration {
        self.0.replays.manual_reach()
    }

    /// Whether an operator has successfully replayed the deliveries from `first` to `last`, from all sites.
    pub fn was_replayed_manually(&self, first: WallTime, last: WallTime) -> bool {
        self.0.replays.was_replayed_manually(first, last)
    }

    /// Whether replays are waiting for space in carbon's cache.
    pub fn is_any_cache_full(&self) -> bool {
        self.0.carbon_caches.is_any_cache_full()
    }

    /// Whether a carbon behind `link` has stopped reporting, even if that does not count as a loss yet.
    pub fn is_carbon_silent(&self, link: &str) -> bool {
        self.0.replays.is_carbon_silent(link)
    }

    /// The recent drops behind each graphite-web.
    pub fn recent_carbon_drops(&self) -> Vec<CarbonDropStatus> {
        self.0.carbon_caches.recent_drops()
    }

    /// The links whose `replay_window` would not cover a crash of carbon.
    pub fn short_replay_windows(&self) -> BTreeMap<String, ShortReplayWindow> {
        self.0.carbon_caches.short_replay_windows()
    }
}
