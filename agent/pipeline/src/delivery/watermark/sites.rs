//! Feeds the site states and the gaps: reports arrivals to `progress`, and completes each update.

use std::collections::HashMap;

use forwarder::{BatchOrigin, ClockOffset, ClockReading, TimeRange, WallTime};

use super::gaps::LocalSiteWatermark;
use super::message::WatermarkMessage;
use super::{
    AgentDowntime, ConsumedMessageSummary, InboundFeedKey, UnverifiedDeliveryReason, UnverifiedRange,
    WatermarkTracker, WatermarkTrackerState,
};

/// The agent that has sent a watermark through a broker.
pub(crate) struct WatermarkSender {
    pub(crate) name: String,
    /// Its clock offset as measured from this node's replies, if it is behind.
    pub(crate) reply_offset: Option<ClockOffset>,
}

impl WatermarkTracker {
    /// Records that a broker has delivered a watermark. Returns the sending agent, if it belongs to this mesh.
    pub(crate) fn record_watermark_arrival(&self, json: &[u8], now: WallTime) -> Option<WatermarkSender> {
        let mut watermark = WatermarkMessage::decode(json)?;
        let state = &mut *self.0.lock();
        if watermark.mesh != state.plan.mesh {
            return None;
        }

        if let Some(feed) = state
            .feeds
            .get(&InboundFeedKey::new(&watermark.sender, &watermark.backlog))
        {
            feed.remove_foreign_origins(&mut watermark);
            let sent_at = state.skew.to_local_time(&watermark.sender, watermark.sent_at);
            state.progress.on_watermark_received(&watermark, sent_at, now);
        }

        let reply_offset = watermark.reader_offsets_ms.get(&state.plan.node).copied();
        Some(WatermarkSender { name: watermark.sender, reply_offset })
    }

    /// Records the arrival of a batch from `origin`.
    pub fn on_batch_received(&self, origin: &BatchOrigin, now: WallTime) {
        self.0.lock().progress.on_batch_received(origin.site(), now);
    }

    /// Records that this consumer has written a broker `message` from `origin`.
    pub(crate) fn on_message_written(
        &self,
        origin: &BatchOrigin,
        mut message: ConsumedMessageSummary,
        now: WallTime,
    ) {
        let mut state = self.0.lock();
        message.accepted_at = state.skew.to_local_time(origin.site(), message.accepted_at);

        let reachable_competitors = state
            .plan
            .competitors
            .len()
            .saturating_sub(state.reconciliation.query_errors.len());
        let consumers = 1 + reachable_competitors as u64;
        state
            .progress
            .record_backlog_progress(origin.site(), message, consumers, now);
    }

    /// Records progress in a replay from this node's spool. The replay holds back the watermarks, but is not a stall.
    pub fn on_replay_progress(&self) {
        self.0.lock().progress.restart_stall_timers();
    }

    /// Records whether replays are waiting for space in carbon's cache, which is not a stall either.
    pub fn set_cache_full(&self, is_full: bool) {
        self.0.lock().progress.is_cache_full = is_full;
    }

    /// Prevents a clock step from being counted as a stall. Call this before collecting the evidence at `now`.
    pub fn adjust_for_clock_steps(&self, now: ClockReading) {
        self.0.lock().progress.adjust_for_clock_steps(now.wall_offset);
    }

    /// Completes an update: records the current origins, their progress, and any gaps that opened or were filled.
    pub fn update_gaps_and_progress(&self, now: WallTime) {
        let unverified_ranges = self.unverified_ranges();
        let state = &mut *self.0.lock();
        let observations = state.observe_sites(now);

        let mut watermarks = Vec::new();
        for (key, observation) in &observations {
            let mut watermark = state.progress.local_watermark(key, *observation, now);
            // A gap is not filled while some of its metrics are set aside.
            if let Some(delay) = state.set_aside_delay_at_database(&key.database, &key.origin) {
                watermark = watermark.map(|time| time - delay.duration());
            }
            watermarks.push(LocalSiteWatermark {
                key: key.clone(),
                watermark,
                clock_lag: observation.clock_lag,
            });
        }
        state.gaps.update(watermarks, now);
        state.record_rebuilds_as_downtimes();
        state.mark_permanent_gaps(&unverified_ranges);

        state.progress.update_sites(observations, now);
        state.downtimes.rotate();
        state.reader_spools.give_up_on_removed_readers(&state.plan.sites, now);

        state.planned_at.retain(|site, _| state.plan.sites.contains(site));
        for origin in &state.origins {
            state.planned_at.insert(origin.clone(), now);
        }
    }
}

impl WatermarkTrackerState {
    /// An agent that was drained and rebuilt has lost nothing, but it has no record of its downtime either.
    fn record_rebuilds_as_downtimes(&mut self) {
        for (key, feed) in &self.feeds {
            for period in feed.checkpoint.unverified.rebuild_periods() {
                self.downtimes.insert(AgentDowntime {
                    node: key.sender.clone(),
                    first_ms: period.first,
                    last_ms: period.last,
                });
            }
        }
    }

    fn mark_permanent_gaps(&mut self, unverified_ranges: &[UnverifiedRange]) {
        let mut downtimes = HashMap::<&str, Vec<TimeRange>>::new();
        for downtime in &self.downtimes.entries {
            let first = self.skew.to_local_time(&downtime.node, downtime.first_ms);
            let last = self.skew.to_local_time(&downtime.node, downtime.last_ms);
            downtimes
                .entry(&downtime.node)
                .or_default()
                .push(TimeRange { first, last });
        }

        // An agent that returns with a new spool has neither its backlog nor a record of its downtime.
        for range in unverified_ranges {
            if range.reason == UnverifiedDeliveryReason::SpoolReplaced {
                downtimes
                    .entry(&range.node)
                    .or_default()
                    .push(TimeRange { first: range.first_ms, last: range.last_ms });
            }
        }

        self.gaps.mark_permanent_gaps(&downtimes);
    }
}
