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
//! | in the memory of Graphite's daemon, carbon | the site's spool as *held*, or the consumer's if the site cannot replay | `replay_window` of unbroken contact |
//! | in Graphite's files | the database | |
//!
//! **Evidence** is an observation that proves a loss or a fault. A gap before an acknowledged message is evidence, and causes
//! a *resend*; silence is not. carbon confirms no write, so *contact*, a connection on which it keeps responding, has to show
//! that it has not crashed. Any *break* in that contact causes a *replay* of the held batches, as does a loss in carbon's own
//! reports. Without evidence that carbon has restarted, its cache may be full, so the replay is slower. Graphite keeps the
//! last value that it reads, so whatever arrives late is followed by a *correction* with the newest values.
//!
//! **A watermark promises** that the database has read everything that a site accepted before that time, except for what is
//! listed as lost, or as *unverified* if neither can be proved. It travels with the metrics. Each node lowers it to its
//! oldest queued or unacknowledged batch, and stops it during a replay.
//!
//! | module | job |
//! |---|---|
//! | `acks` | the replies, the choice between the two queues, and the window of unacknowledged messages |
//! | `reader` | connects the subscriptions of a consumer or collecting agent to the other modules |
//! | `watermark` | the incoming and outgoing watermarks, and the unverified ranges |
//! | `replay` | the breaks, and the requests for their replays |
//! | `carbon_cache` | reads the reports of carbon and its relays from graphite-web: cache space and losses |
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
    AgentDowntime, Arrivals, BacklogLimit, BacklogOutlook, ClockOffsets, CompetitorSnapshot, FaultKind,
    FaultReport, FeedSnapshot, InboundFeedKey, NodeEgressRoute, NodeRecord, OriginArrivals, OriginOutlooks,
    OriginWatermarks, OutletNextHop, OutletUpdate, OverdueLossVerdict, OverdueMessages,
    ProcessedMessageQuery, REJECTED_SAMPLES_BACKLOG, SavedWatermarkState, SiteWatermark,
    UnverifiedDeliveryReason, UnverifiedRange, WatermarkMessage, WatermarkPlan, WatermarkSnapshot,
    WatermarkTracker, WatermarkUpdater, broker_queue_key, retry_backlog_name, to_local_time,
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
