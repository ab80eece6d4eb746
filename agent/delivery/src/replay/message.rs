//! The wire format of replay requests and of their progress.
//!
//! The clocks of two nodes may differ, and a reply may wait in its queue. A request therefore gives its range as ages,
//! together with a lower bound on the agent's own clock, which the writer derives from a watermark. The time of arrival
//! is an upper bound. The agent widens the range to both bounds, so a delay can only make it replay more.
//!
//! For example, a request for "10 minutes ago until 1 minute ago" has the lower bound 12:00:00, and arrives at 12:00:20
//! on the agent's clock. The start counts back from the lower bound and the end from the arrival: 11:50:00 to 11:59:20.

use std::time::Duration;

use forwarder::{DatabaseTag, TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use crate::timeouts::{MAX_CLOCK_UNCERTAINTY, MIN_CLOCK_STEP};

/// Requests that an agent replay what one of its backlogs has delivered in a time range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplayRequest {
    pub(super) id: u32,
    pub(super) backlog: String,
    /// A lower bound on the agent's clock when the request was sent.
    pub(super) clock_ms: WallTime,
    pub(super) first_ago_ms: u64,
    pub(super) last_ago_ms: u64,
    /// Batches that were replayed more recently than this are skipped.
    pub(super) lost_ago_ms: u64,
    /// The writer's `replay_window`. 0 if an operator has started the replay.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) window_ms: u64,
    /// The only database that is to get the copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) database: Option<DatabaseTag>,
    /// Whether nothing shows that the database has lost anything.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) is_precaution: bool,
}

impl ReplayRequest {
    /// The range and the time of the loss on the clock of the agent, which receives the request at `now`.
    pub(super) fn to_local_times(&self, now: WallTime) -> Option<(TimeRange, WallTime)> {
        let plausible_times = now - MAX_CLOCK_UNCERTAINTY..=now + MIN_CLOCK_STEP;
        if !plausible_times.contains(&self.clock_ms) {
            return None;
        }

        let first = self.clock_ms.min(now) - Duration::from_millis(self.first_ago_ms);
        let last = now - Duration::from_millis(self.last_ago_ms);
        let lost_at = now - Duration::from_millis(self.lost_ago_ms);
        Some((TimeRange { first, last }, lost_at))
    }
}

/// How far an agent has got with a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReportedReplayProgress {
    pub(super) id: u32,
    /// The number of metrics that the request has queued.
    pub(super) metrics: u64,
    /// An upper bound on how many of them are undelivered.
    pub(crate) remaining: u64,
    /// The lines that readers have rejected while the replay was running.
    #[serde(skip_serializing_if = "is_zero")]
    pub(super) rejected: u64,
    pub(super) is_done: bool,
    /// The length of the start of the range that the spool no longer had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uncovered_ms: Option<u64>,
}

pub(crate) fn is_zero<T: Default + PartialEq>(count: &T) -> bool {
    *count == T::default()
}

pub(super) fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
