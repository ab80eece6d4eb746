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
//! With `graphite_web`, `carbon_cache` adapts the pace of backlogs and replays to the space in carbon's cache.

pub mod acks;
pub mod carbon_cache;
mod read_only;
pub mod reader;
pub mod replay;
pub mod watermark;

use self::acks::AckTracker;
use self::carbon_cache::CarbonCacheTracker;
pub use self::read_only::ReadOnlyDelivery;
use self::replay::ReplayManager;
use self::watermark::WatermarkTracker;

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
