//! Describes the state of a pacer for the status.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{CacheFeedback, CatchUpPacer, CatchUpPolicy, DefaultPaceCause, PacerState, round_to_u32};

/// A delay counts as the limit of a link for this long.
const LIMIT_REPORT_DURATION: Duration = Duration::from_secs(10);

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
    /// The default pace, because the reports of `graphite_web` or of the consumers are missing.
    NoReports,
    /// The default pace, because the link cannot learn the pace of the node that writes to Graphite.
    NoFeedback,
    /// The default pace, because that node has no setting.
    #[serde(other)]
    Default,
}

impl CatchUpLimit {
    /// Whether this is the default pace, for whatever reason.
    pub fn is_default_pace(self) -> bool {
        matches!(self, Self::NoReports | Self::NoFeedback | Self::Default)
    }
}

/// How the pace currently affects a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CatchUpStatus {
    /// The limit that protects Graphite. It is also set while no catch-up is in progress.
    pub limit: Option<CatchUpLimit>,
    /// Whether this pacer is holding back a backlog or a replay.
    pub is_holding_back: bool,
    /// The lines per second beyond the usual rate, while it does.
    pub extra_rate: Option<u64>,
    /// The lowest such rate under the default pace.
    pub floor: u64,
    /// Whether fresh metrics are queued behind messages that it is holding back.
    pub is_delaying_fresh_metrics: bool,
}

impl CatchUpPacer {
    /// The current state, for the status.
    pub fn status(&self) -> CatchUpStatus {
        let state = self.0.lock();
        let now = Instant::now();

        let is_delaying_fresh_metrics = is_recent(state.fresh_paused_at, now);
        let has_paused = state.has_paused(now) || is_recent(state.next_replay_step_at, now);
        let floor = round_to_u32(state.settings.floor).into();

        // The budget delays single messages even while the pace is the lower limit.
        if state.is_limited_by_bandwidth(now) && !has_paused {
            return CatchUpStatus {
                limit: Some(CatchUpLimit::Bandwidth),
                is_holding_back: true,
                floor,
                ..CatchUpStatus::default()
            };
        }

        let Some(limit) = state.limit() else {
            return CatchUpStatus::default();
        };
        CatchUpStatus {
            limit: Some(limit),
            is_holding_back: has_paused || limit == CatchUpLimit::CacheFull,
            extra_rate: has_paused.then(|| round_to_u32(state.catch_up_rate(now)).max(1).into()),
            floor,
            is_delaying_fresh_metrics,
        }
    }
}

fn is_recent(time: Option<Instant>, now: Instant) -> bool {
    time.is_some_and(|time| now < time + LIMIT_REPORT_DURATION)
}

impl PacerState {
    pub(super) fn has_paused(&self, now: Instant) -> bool {
        is_recent(self.fresh_paused_at, now) || is_recent(self.backlog_paused_until, now)
    }

    pub(super) fn is_limited_by_bandwidth(&self, now: Instant) -> bool {
        is_recent(self.bandwidth_limited_at, now)
    }

    fn catch_up_rate(&self, now: Instant) -> f64 {
        let extra_rate = self.limiter.limit().rate - self.usage.usual_rate;
        if is_recent(self.next_replay_step_at, now) {
            extra_rate.min(self.replay_rate(self.replay_cause))
        } else {
            extra_rate
        }
    }

    fn limit(&self) -> Option<CatchUpLimit> {
        match (self.settings.policy, self.feedback) {
            (CatchUpPolicy::RemoteWrite { .. }, _) | (CatchUpPolicy::Unpaced, None) => None,
            (_, Some(CacheFeedback { is_cache_full: true, .. })) => Some(CatchUpLimit::CacheFull),
            (_, Some(CacheFeedback { extra_rate: Some(_), .. })) => Some(CatchUpLimit::Cache),
            (_, Some(CacheFeedback { extra_rate: None, .. })) => Some(CatchUpLimit::Consumers),
            (_, None) => Some(match self.settings.default_cause {
                DefaultPaceCause::NoSetting => CatchUpLimit::Default,
                DefaultPaceCause::NoReports => CatchUpLimit::NoReports,
                DefaultPaceCause::NoFeedback => CatchUpLimit::NoFeedback,
            }),
        }
    }
}
