//! The proof that a metric has reached its database.
//!
//! Like a TCP ACK, a receipt proves only that the next hop has a batch. A broker can still lose its queue, and Graphite its
//! cache. This crate closes both gaps. The spool stores the facts, and this crate decides what they prove.
//!
//! **Two contracts.** On the *named queue*, any program may read, so the broker's receipt counts, as with Kafka's `acks=all`.
//! On the mesh's *private queue*, only our readers do, so a batch is undelivered until one of them acknowledges it in a
//! *reply*. Each message has a sequence number, and a reply lists ranges of them, like a selective ACK.
//!
//! **Somebody always holds a metric**, and lets go only when the next holder has said so:
//!
//! | the metric is | who holds it | until |
//! |---|---|---|
//! | accepted | the site's spool, as *queued* | the next hop's receipt |
//! | in the private queue | the site's spool, as *unacknowledged* | a reader's reply |
//! | in the named queue | the broker | the reader's ACK |
//! | in carbon's cache | the site's spool as *held*, or else the spool of the node that wrote it | `replay_window` of unbroken contact |
//! | in whisper | the database | |
//!
//! **Evidence** is an observation that proves a loss or a fault. Silence is none, and only slows a link down. A gap before
//! an acknowledged message causes a *resend*. A *break* in the contact with carbon, or a loss in its own reports, causes a
//! *replay* of the held batches; without evidence of a restart, the replay is slower. Late data is followed by a
//! *correction*, which sends the newest values again. What cannot be proved or repaired is listed as *unverified*.
//!
//! **A watermark promises** that everything a site accepted before that time is in the database, or is listed as lost or
//! unverified. It travels with the metrics, and each node lowers it to its oldest queued or unacknowledged batch.
//!
//! | module | job |
//! |---|---|
//! | `acks` | the replies, the choice between the two queues, and the window of unacknowledged messages |
//! | `reader` | connects the subscriptions of a consumer or collecting agent to the other modules |
//! | `watermark` | the incoming and outgoing watermarks, and the unverified ranges |
//! | `replay` | the breaks, and the requests for their replays |
//! | `carbon_cache` | reads carbon's reports from graphite-web: the space in its cache, and its losses |
//! | `pace` | chooses how fast each link may catch up. `forwarder::pace` applies that |
//! | [`peers`] | the clock, backlog and health that each sender reports |
//! | `timeouts` | the timeouts that depend on each other |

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
