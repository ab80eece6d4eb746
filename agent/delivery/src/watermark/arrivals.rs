//! Records what has arrived from each origin between two updates. That is no evidence of delivery, but it shows that a
//! site is alive while its watermark waits behind a backlog.

use std::collections::HashMap;

use forwarder::{BatchOrigin, ClockOffset, WallTime};

use super::skew::{ClockOffsets, to_local_time};
use super::{InboundFeedKey, WatermarkMessage, WatermarkTracker, WatermarkTrackerState};
use crate::timeouts::LATE_THRESHOLD;

/// What has arrived since the previous update. The times are on this node's clock.
#[derive(Debug, Default)]
pub struct Arrivals {
    /// By origin.
    pub origins: HashMap<String, OriginArrivals>,
    /// The latest send time of all watermarks that a broker has delivered.
    pub queue_time: WallTime,
    /// When this consumer or a competing one last wrote a late message.
    pub backlog_written_at: Option<WallTime>,
}

/// What has arrived from one origin.
#[derive(Debug, Clone, Copy, Default)]
pub struct OriginArrivals {
    /// Whether a batch has arrived.
    pub has_batch: bool,
    /// Whether a broker has delivered a recent watermark.
    pub has_watermark: bool,
    /// Whether that watermark reports a replay that holds it back.
    pub has_pending_replay: bool,
    /// Whether such a replay has advanced.
    pub has_replay_advanced: bool,
    /// The accept time of the oldest late message that this consumer has written.
    pub backlog_position: Option<WallTime>,
}

impl Arrivals {
    /// Ends the current interval. `origin_clocks` tells a late message from one with a slow clock.
    pub(super) fn take(&mut self, origin_clocks: &ClockOffsets, now: WallTime) -> Self {
        // The time may come from a competing consumer whose clock is ahead.
        self.backlog_written_at = self.backlog_written_at.map(|time| time.min(now));

        let mut origins = std::mem::take(&mut self.origins);
        for (origin, arrivals) in &mut origins {
            let Some(accepted_at) = arrivals.backlog_position.take() else {
                continue;
            };

            let clock = origin_clocks.get(origin).copied().unwrap_or_default();
            let accepted_at = to_local_time(accepted_at, clock);
            if now.since(accepted_at) >= LATE_THRESHOLD {
                arrivals.backlog_position = Some(accepted_at);
                self.backlog_written_at = Some(now);
            }
        }
        Self { origins, ..*self }
    }

    /// Records when a competing consumer last wrote a late message.
    pub(super) fn merge_backlog_written_at(&mut self, written_at: WallTime) {
        if self.backlog_written_at.is_none_or(|previous| previous < written_at) {
            self.backlog_written_at = Some(written_at);
        }
    }
}

impl WatermarkTracker {
    /// Records that a broker has delivered a `watermark`, which may still have to wait for earlier messages.
    pub(crate) fn on_watermark_arrived(
        &self,
        watermark: &WatermarkMessage,
        sender_clock: ClockOffset,
        now: WallTime,
    ) {
        let state = &mut *self.0.lock();
        let key = InboundFeedKey::new(&watermark.sender, &watermark.backlog);
        let Some(feed) = state.feeds.get_mut(&key) else { return };

        let sent_at = to_local_time(watermark.sent_at, sender_clock);
        state.arrivals.queue_time = state.arrivals.queue_time.max(sent_at).min(now);

        let replays = watermark.replays.iter().flatten();
        let replay_lines = replays.map(|replay| replay.remaining).fold(0, u64::saturating_add);
        let previous_replay_lines = std::mem::replace(&mut feed.replay_lines, replay_lines);

        // A relay keeps repeating the last watermark of a site that is down, which then falls behind the relay's own.
        let times = &watermark.claim.times;
        let sender_watermark = times.get(&watermark.sender).unwrap_or(&watermark.sent_at);
        for (origin, time) in times {
            let is_recent = sender_watermark.since(*time) < LATE_THRESHOLD;
            if is_recent && feed.may_speak_for(origin) && state.plan.sites.contains(origin) {
                let arrivals = state.arrivals.origins.entry(origin.clone()).or_default();
                arrivals.has_watermark = true;
                arrivals.has_pending_replay = replay_lines > 0;
                arrivals.has_replay_advanced |= replay_lines < previous_replay_lines;
            }
        }
    }

    /// Records the arrival of a batch from `origin`.
    pub fn on_batch_received(&self, origin: &BatchOrigin) {
        if let Some(arrivals) = self.0.lock().arrivals_of(origin.site()) {
            arrivals.has_batch = true;
        }
    }

    /// Records that this consumer has written a broker message, which `origin` accepted at `accepted_at`.
    pub fn on_message_written(&self, origin: &BatchOrigin, accepted_at: WallTime) {
        if let Some(arrivals) = self.0.lock().arrivals_of(origin.site())
            && arrivals
                .backlog_position
                .is_none_or(|position| accepted_at < position)
        {
            arrivals.backlog_position = Some(accepted_at);
        }
    }
}

impl WatermarkTrackerState {
    /// `None` if `site` is not in the topology, which bounds the number of entries.
    fn arrivals_of(&mut self, site: &str) -> Option<&mut OriginArrivals> {
        let origins = &mut self.arrivals.origins;
        if !origins.contains_key(site) && self.plan.sites.contains(site) {
            origins.insert(site.to_owned(), OriginArrivals::default());
        }
        origins.get_mut(site)
    }
}
