//! How long an agent could buffer its metrics, as it tells its next hops.
//!
//! The outlook travels with the watermark, because a feed's checkpoint already survives a restart and is shared among
//! competing consumers. `status::estimates` counts down from it while the sender is silent.

use forwarder::WallTime;
use serde::{Deserialize, Serialize};

/// A backlog's prospects if the agent were cut off now.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogOutlook {
    /// The time until the backlog or the spool reaches a limit. `None` if no metrics are arriving.
    pub full_seconds: Option<u64>,
    /// The number of metrics that are in the backlog now.
    pub waiting_metrics: u64,
    /// The rate at which the backlog would grow.
    pub metrics_per_minute: u64,
}

/// An outlook that a sender has reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatedOutlook {
    /// When it was sent, on this node's clock.
    pub reported_ms: WallTime,
    /// What the sender reported.
    #[serde(flatten)]
    pub outlook: BacklogOutlook,
}

impl DatedOutlook {
    /// Returns this outlook, unless the `previous` one is more recent.
    pub(super) fn or_later(mut self, previous: Option<Self>, now: WallTime) -> Self {
        // Cap the times at `now`, so that a clock that was ahead cannot block later outlooks.
        self.reported_ms = self.reported_ms.min(now);
        match previous {
            Some(previous) if previous.reported_ms.min(now) > self.reported_ms => previous,
            _ => self,
        }
    }
}
