//! Tracks where each watermark would be without the batches that are set aside, in retry backoff or orphaned.
//!
//! Such a batch holds the watermark back (I30), possibly for days, while all other metrics arrive. A site's progress is
//! therefore rated by its **sendable watermark**, which ignores these batches. It still stalls in a real outage. It
//! serves only for diagnosis, and never as evidence of delivery.

use std::collections::BTreeMap;

use forwarder::WallTime;
use spool::BacklogAcceptTimes;

use super::message::SetAsideDelay;
use super::{NodeEgressRoute, OutletNextHop, WatermarkTracker, WatermarkTrackerState, oldest_accept_time};

/// The sendable watermark of an origin whose real watermark is held back.
#[derive(Debug, Clone)]
pub(super) struct SendableWatermark {
    until: WallTime,
    /// The node that has the batches.
    node: String,
}

impl SendableWatermark {
    /// The lead over the real `watermark`, if there is one.
    fn delay_of(&self, watermark: WallTime) -> Option<SetAsideDelay> {
        if self.until <= watermark {
            return None;
        }
        Some(SetAsideDelay {
            node: self.node.clone(),
            delay_ms: self.until.0.abs_diff(watermark.0),
        })
    }
}

impl WatermarkTracker {
    /// Advances the sendable watermarks of `outlet`, given its whole `backlog` and the `sendable` part. Call this before
    /// [`Self::advance_and_publish`].
    pub fn advance_sendable_watermarks(
        &self,
        outlet: &NodeEgressRoute,
        backlog: &BacklogAcceptTimes,
        sendable: &BacklogAcceptTimes,
        now: WallTime,
    ) {
        let inputs = self.input_watermarks(&outlet.queue, now);
        let state = &mut *self.0.lock();

        // A batch looks sendable during a retry, so an entry stays until the real watermark has reached it.
        let mut watermarks = state.sendable_watermarks.remove(&outlet.name).unwrap_or_default();
        watermarks.retain(|origin, watermark| {
            let is_ahead = state
                .outgoing_watermark(outlet, origin)
                .is_some_and(|real| real < watermark.until);
            is_ahead && watermark.until <= now
        });

        let mut upstream_watermarks = state.upstream_sendable_watermarks(&outlet.queue);
        for (origin, input) in inputs {
            let oldest_sendable = oldest_accept_time(sendable, &origin);
            let is_held_here = oldest_accept_time(backlog, &origin) != oldest_sendable;
            let mut watermark = match upstream_watermarks.remove(&origin) {
                Some(watermark) => watermark,
                None if is_held_here => SendableWatermark { until: input, node: state.plan.node.clone() },
                None => continue,
            };

            watermark.until = watermark.until.min(oldest_sendable.unwrap_or(now)).min(now);
            if watermarks
                .get(&origin)
                .is_none_or(|previous| previous.until < watermark.until)
            {
                watermarks.insert(origin, watermark);
            }
        }
        state.sendable_watermarks.insert(outlet.name.clone(), watermarks);
    }
}

impl WatermarkTrackerState {
    /// The minimum across the feeds of `queue`, for each origin that an upstream node holds back.
    fn upstream_sendable_watermarks(&self, queue: &str) -> BTreeMap<String, SendableWatermark> {
        let feeds = self.feeds.values().filter(|feed| feed.config.queue == queue);

        let mut watermarks = BTreeMap::new();
        for feed in feeds.clone() {
            for (origin, delay) in &feed.checkpoint.effective_claim.set_aside {
                watermarks.insert(
                    origin.clone(),
                    SendableWatermark { until: WallTime::MAX, node: delay.node.clone() },
                );
            }
        }

        for feed in feeds {
            for (origin, &time) in &feed.checkpoint.watermarks {
                if let Some(watermark) = watermarks.get_mut(origin) {
                    let delay = feed.checkpoint.effective_claim.set_aside.get(origin);
                    watermark.until = watermark.until.min(delay.map_or(time, |delay| delay.add_to(time)));
                }
            }
        }
        watermarks
    }

    /// The delays to publish with the watermarks of `outlet`, by origin.
    pub(super) fn set_aside_delays(&self, outlet: &NodeEgressRoute) -> BTreeMap<String, SetAsideDelay> {
        let mut delays = BTreeMap::new();
        for (origin, sendable) in self.sendable_watermarks.get(&outlet.name).into_iter().flatten() {
            if let Some(watermark) = self.outgoing_watermark(outlet, origin)
                && let Some(delay) = sendable.delay_of(watermark)
            {
                delays.insert(origin.clone(), delay);
            }
        }
        delays
    }

    /// The delay of the watermark of `origin` across all outlets to `database`.
    pub(super) fn set_aside_delay_at_database(&self, database: &str, origin: &str) -> Option<SetAsideDelay> {
        let mut real_until = WallTime::MAX;
        let mut until = WallTime::MAX;
        let mut node = None;
        for outlet in &self.plan.outlets {
            if !matches!(&outlet.destination, OutletNextHop::Database(name) if name == database) {
                continue;
            }
            let Some(watermark) = self.outgoing_watermark(outlet, origin) else {
                continue;
            };

            real_until = real_until.min(watermark);
            match self
                .sendable_watermarks
                .get(&outlet.name)
                .and_then(|by_origin| by_origin.get(origin))
            {
                Some(sendable) if sendable.until > watermark => {
                    until = until.min(sendable.until);
                    node = Some(&sendable.node);
                }
                _ => until = until.min(watermark),
            }
        }

        SendableWatermark { until, node: node?.clone() }.delay_of(real_until)
    }
}
