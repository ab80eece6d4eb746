//! Tells the next hops how long this agent could buffer its metrics, and keeps what the senders have said last.
//!
//! The outlook travels with the watermark, because a feed's checkpoint already survives a restart and is shared among
//! competing consumers. `status::estimates` counts down from it while the sender is silent.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::WallTime;
use serde::{Deserialize, Serialize};

use super::feed::FeedWatermarkCheckpoint;
use super::{LATE_THRESHOLD, WatermarkTracker};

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

/// A sender's outlook, and when it was sent on this node's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DatedOutlook {
    reported_ms: WallTime,
    #[serde(flatten)]
    outlook: BacklogOutlook,
}

/// The last outlook of a feed whose watermarks have stopped arriving.
#[derive(Debug, Clone, Default)]
pub struct SilentFeed {
    /// The agent that sends the feed.
    pub sender: String,
    /// The sites whose metrics the feed carries.
    pub origins: Vec<String>,
    /// Whether the agent keeps its metrics until a reader acknowledges them.
    pub has_end_to_end_acks: bool,
    /// What the agent reported last.
    pub outlook: BacklogOutlook,
    /// The time since the outlook was sent.
    pub silence: Duration,
}

impl FeedWatermarkCheckpoint {
    /// Records the `outlook` in a watermark that was sent at `sent_at` on this node's clock. An agent that has just
    /// restarted has not measured its rates yet, so its previous outlook remains the best guess.
    pub(super) fn record_outlook(
        &mut self,
        outlook: Option<BacklogOutlook>,
        sent_at: WallTime,
        now: WallTime,
    ) {
        let previous_outlook = self.outlook.map(|previous| previous.outlook);
        if let Some(outlook) = outlook.or(previous_outlook) {
            self.keep_latest_outlook(DatedOutlook { reported_ms: sent_at, outlook }, now);
        }
    }

    pub(super) fn keep_latest_outlook(&mut self, mut candidate: DatedOutlook, now: WallTime) {
        // Cap the times at `now`, so that a clock that was ahead cannot block later outlooks.
        candidate.reported_ms = candidate.reported_ms.min(now);
        let is_latest = self
            .outlook
            .is_none_or(|previous| candidate.reported_ms >= previous.reported_ms.min(now));
        if is_latest {
            self.outlook = Some(candidate);
        }
    }
}

impl WatermarkTracker {
    /// Sets the `outlooks` for the next watermarks, by backlog.
    pub fn set_outlooks(&self, outlooks: HashMap<String, BacklogOutlook>) {
        self.0.lock().outlooks = outlooks;
    }

    /// The feeds whose last outlook is overdue, sorted by sender.
    pub fn silent_feeds(&self, now: WallTime) -> Vec<SilentFeed> {
        let mut silent_feeds = Vec::new();
        for feed in self.0.lock().feeds.values() {
            let Some(DatedOutlook { reported_ms, outlook }) = feed.checkpoint.outlook else {
                continue;
            };

            let silence = now.since(reported_ms);
            if silence >= LATE_THRESHOLD {
                silent_feeds.push(SilentFeed {
                    sender: feed.config.sender.clone(),
                    origins: feed.config.origins.to_vec(),
                    has_end_to_end_acks: feed.config.has_end_to_end_acks,
                    outlook,
                    silence,
                });
            }
        }
        silent_feeds
    }
}
