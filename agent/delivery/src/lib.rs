//! Tracks metrics beyond the next hop.
//!
//! A receipt proves only that the next hop has a batch. A broker can still lose its queue, and Graphite can lose its
//! cache. Three mechanisms cover the rest of the path:
//!
//! | module | question | direction |
//! |---|---|---|
//! | `acks` | Has a reader received this batch from the broker, or must it be resent? | reader to agent |
//! | `watermark` | Up to what time does the database have all metrics of a site? | agent to reader |
//! | `replay` | Which delivered batches must be sent again, because Graphite may have lost them? | both |
//!
//! ```text
//!          batches, and watermarks with replay progress
//!  agent ------------------> data queue ------------------> reader --> database
//!    ^                                                         |
//!    '---------------------- reply queue <---------------------'
//!          acknowledgements and replay requests
//! ```
//!
//! A reader is a consumer or a collecting agent, and the `reader` module connects its subscriptions to all three
//! mechanisms. The batches themselves stay in the agent's spool, and an unacknowledged batch holds the watermark back.
//!
//! With `graphite_web`, `carbon_cache` adapts the pace of backlogs and replays to the space in carbon's cache, and finds
//! the losses that a relay hides.

mod acks;
mod carbon_cache;
#[cfg(test)]
mod formats;
#[cfg(any(fuzzing, clippy))]
#[path = "../../../tests/fuzz/delivery/mod.rs"]
pub mod fuzz;
mod pace;
pub mod peers;
mod read_only;
mod reader;
mod replay;
mod timeouts;
mod watermark;

pub use self::acks::link::EndToEndAckLink;
pub use self::acks::private_queues::PrivateQueueStore;
pub use self::acks::receiver::AckReplyHandler;
pub use self::acks::reply::{AckReply, private_queue_remedy, reply_queue_remedy, subscribe_to_replies};
pub use self::acks::session::RefusalBackoff;
pub use self::acks::source::{AckPacedSource, LaneAckRequester};
pub use self::acks::{AckTracker, AcksView, ReplyQueueDirection, ReplyQueueRejection};
use self::carbon_cache::CarbonCacheTracker;
pub use self::carbon_cache::drops::{
    CarbonCounterGap, CarbonDropStatus, RecentCarbonDrops, check_graphite_web,
};
pub use self::carbon_cache::long_names::LongNameReport;
pub use self::carbon_cache::render_api::{HttpRenderApi, RenderApi, RenderApiSeries};
pub use self::carbon_cache::{CarbonCacheFollower, ShortReplayWindow};
pub use self::pace::{CatchUpPlan, LinkToCarbon, WatchedCarbon};
pub use self::read_only::ReadOnlyDelivery;
pub use self::reader::copies::OwnCopies;
pub use self::reader::written::WrittenBatchIdCache;
pub use self::reader::{ReaderContext, ReaderDedupStrategy, ReaderDeliveryObserver};
pub use self::replay::contact::{SuspendedWatch, WatchedServer};
pub use self::replay::hold_expiry::HoldExpiryGuard;
pub use self::replay::plan::{NodeReplaySettings, OWN_COPIES_BACKLOG};
pub use self::replay::state::{
    ContactBreakCause, DatabaseRecoveryHistory, GraphiteRestartRecord, ReplayRequestProgress,
    ReplaySourceProgress, ReplaySourceState, RestartRecoveryState,
};
pub use self::replay::{LinkContactObserver, ReplayManager};
pub use self::timeouts::{
    FEED_LAG_THRESHOLD, LATE_THRESHOLD, MAX_REPORT_DELAY, MAX_TIME_IN_CACHE, MIN_CORRECTED_SKEW,
    PEER_SILENCE_TIMEOUT, SAVE_INTERVAL, SELF_METRICS_INTERVAL, WATERMARK_UPDATE_INTERVAL,
};
pub use self::watermark::{
    AgentDowntime, Arrivals, BacklogLimit, BacklogOutlook, ClockOffsets, CompetitorSnapshot, FeedSnapshot,
    InboundFeedKey, NodeEgressRoute, OriginArrivals, OriginOutlooks, OriginWatermarks, OutletNextHop,
    OutletUpdate, OverdueLossVerdict, OverdueMessages, ProcessedMessageQuery, REJECTED_SAMPLES_BACKLOG,
    SavedWatermarkState, SiteWatermark, UnverifiedDeliveryReason, UnverifiedRange, WatermarkMessage,
    WatermarkPlan, WatermarkSnapshot, WatermarkTracker, WatermarkUpdater, broker_queue_key,
    retry_backlog_name, to_local_time,
};
#[cfg(feature = "test-util")]
pub use self::watermark::{BROKER_TOPOLOGY, HUB_TOPOLOGY, WatermarkTestNode};

/// The end-to-end delivery state of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DeliveryTrackers {
    /// The end-to-end acknowledgements that this node awaits or sends.
    pub acks: AckTracker,
    /// The incoming and outgoing watermarks.
    pub watermarks: WatermarkTracker,
    /// The replays that this node requests from its peers, or serves to them.
    pub replays: ReplayManager,
    /// The state of carbon's cache, according to its own reports.
    pub carbon_caches: CarbonCacheTracker,
}
