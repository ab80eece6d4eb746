//! Describes the state of a pacer for the status.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use topology::catch_up::CatchUpPolicy;

use super::{CacheFeedback, CatchUpPacer, LIMIT_REPORT_DURATION, MAX_FRESH_AGE, PacerState};
use crate::batch::Lane;

/// The source of the limit on a catch-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatchUpLimit {
    /// The free space in carbon's cache.
    Cache,
    /// carbon's cache is above its target size.
    CacheFull,
    /// The consumers behind the broker, which follow carbon's cache or their `max_rate`.
    Consumers,
    /// The link's `max_bandwidth`.
    Bandwidth,
    /// The default pace.
    #[serde(other)]
    Default,
}

/// How the pace currently affects a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The limit that protects Graphite. It is also set while no catch-up is in progress.
    pub limit: Option<CatchUpLimit>,
    /// Whether this pacer is holding back a backlog or a replay.
    pub is_holding_back: bool,
    /// The lines per second beyond the normal traffic, while it does.
    pub extra_rate: Option<u64>,
    /// How late fresh metrics are, if they are queued behind old batches that it is holding back.
    pub fresh_delay: Option<Duration>,
}

impl CatchUpPacer {
    /// The current state, for the status.
    pub fn status(&self) -> CatchUpStatus {
        let state = self.state.lock();
        let now = Instant::now();

        // The budget delays single messages even while the pace is the lower limit.
        if state.bandwidth.is_limiting(now) && !state.has_paused_a_lane(now) {
            return CatchUpStatus {
                limit: Some(CatchUpLimit::Bandwidth),
                is_holding_back: true,
                ..CatchUpStatus::default()
            };
        }

        let Some(limit) = state.limit() else {
            return CatchUpStatus::default();
        };

        let has_paused =
            state.has_paused_a_lane(now) || state.replay.has_paused_within(LIMIT_REPORT_DURATION, now);
        let mut status = CatchUpStatus {
            limit: Some(limit),
            is_holding_back: has_paused || limit == CatchUpLimit::CacheFull,
            ..CatchUpStatus::default()
        };
        if has_paused {
            status.extra_rate = state.extra_rate.lines_per_second(now);
        }

        let fresh_lane = &state.lanes[Lane::Fresh as usize].schedule;
        if fresh_lane.has_paused_within(LIMIT_REPORT_DURATION, now) && state.fresh_lane_age >= MAX_FRESH_AGE {
            status.fresh_delay = Some(state.fresh_lane_age);
        }
        status
    }
}

impl PacerState {
    fn limit(&self) -> Option<CatchUpLimit> {
        match (self.policy, self.feedback) {
            (CatchUpPolicy::RemoteWrite { .. }, _) | (CatchUpPolicy::Unpaced, None) => None,
            (_, Some(CacheFeedback { is_cache_full: true, .. })) => Some(CatchUpLimit::CacheFull),
            (_, Some(CacheFeedback { extra_rate: Some(_), .. })) => Some(CatchUpLimit::Cache),
            (_, Some(CacheFeedback { extra_rate: None, .. })) => Some(CatchUpLimit::Consumers),
            (_, None) => Some(CatchUpLimit::Default),
        }
    }
}
