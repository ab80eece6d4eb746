//! Keeps clock skew from being rated as a delay.
//!
//! A watermark is on its origin's clock, so a slow clock makes it look old. The measured skew corrects only the site's
//! state and gaps. The watermark itself never advances because of an estimate (I30).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forwarder::{ClockOffset, WallTime};

use super::feed::FeedWatermarkState;
use super::message::WatermarkMessage;
use super::{WatermarkTracker, WatermarkTrackerState};

/// A smaller offset may be transit delay, and is not corrected.
pub(super) const MIN_CORRECTED_SKEW: Duration = Duration::from_secs(30);
/// Maximum number of readers, and of relayed origins, whose clocks one watermark describes.
const MAX_CLOCKS_PER_MESSAGE: usize = 8;

/// Clock offsets, by node name.
pub(crate) type ClockOffsets = BTreeMap<String, ClockOffset>;

/// The known clock skew between this node and others.
#[derive(Debug, Default)]
pub(super) struct KnownClockSkew {
    /// How far each origin with a skewed clock is ahead of this node.
    origins: ClockOffsets,
    /// The readers whose replies were dated in the future, with this node's offset from each. Newest first.
    readers: VecDeque<(String, ClockOffset)>,
}

impl KnownClockSkew {
    /// Converts a `time` on the clock of `origin` to this node's clock.
    pub(super) fn to_local_time(&self, origin: &str, time: WallTime) -> WallTime {
        let offset = self.origins.get(origin).copied().unwrap_or_default();
        WallTime(time.0.saturating_sub(offset.0))
    }
}

impl WatermarkTracker {
    /// Sets how far the clocks of the `senders` are ahead of this node's, and derives those of the origins behind them.
    pub fn set_sender_clocks(&self, senders: &ClockOffsets) {
        let state = &mut *self.0.lock();

        state.skew.origins.clear();
        for feed in state.feeds.values() {
            let Some(sender_offset) = senders.get(&feed.config.sender) else {
                continue;
            };
            for origin in &feed.config.origins {
                let relayed_offset = feed.slow_origins.get(origin).copied().unwrap_or_default();
                let offset = ClockOffset(sender_offset.0.saturating_add(relayed_offset.0));
                if offset.abs() > MIN_CORRECTED_SKEW && *origin != state.plan.node {
                    state.skew.origins.insert(origin.clone(), offset);
                }
            }
        }
    }

    /// Records the send time of a reply from `reader`. No delay can explain a time in the future, so it proves that this
    /// node's clock is behind the reader's. The next watermarks return that proof.
    pub(crate) fn record_reader_clock(&self, reader: &str, sent_at: WallTime, now: WallTime) {
        let state = &mut *self.0.lock();
        let readers = &mut state.skew.readers;

        readers.retain(|(name, _)| name != reader);
        if sent_at.since(now) > MIN_CORRECTED_SKEW && state.plan.sites.contains(reader) {
            readers.push_front((reader.to_owned(), now.offset_from(sent_at)));
            readers.truncate(MAX_CLOCKS_PER_MESSAGE);
        }
    }
}

impl WatermarkTrackerState {
    /// How far the clock of `origin` is behind this node's.
    pub(super) fn clock_lag(&self, origin: &str) -> Duration {
        match self.skew.origins.get(origin) {
            Some(offset) if offset.is_behind() => offset.abs(),
            _ => Duration::ZERO,
        }
    }

    /// Adds to an outgoing `message` what its receivers need to recognize slow clocks.
    pub(super) fn describe_slow_clocks(&self, message: &mut WatermarkMessage) {
        message.reader_offsets_ms = self.skew.readers.iter().cloned().collect();

        for (origin, &offset) in &self.skew.origins {
            if offset.is_behind()
                && message.slow_origins_ms.len() < MAX_CLOCKS_PER_MESSAGE
                && let Some(watermark) = message.claim.times.get_mut(origin)
            {
                *watermark = cap_at_latest_claims(*watermark, origin, self.feeds.values());
                message.slow_origins_ms.insert(origin.clone(), offset);
            }
        }
    }
}

/// Caps a `watermark` at the times that the `feeds` last claimed for `origin`. After the origin's clock is set back, its
/// watermark stands still, and only these times show its progress.
pub(super) fn cap_at_latest_claims<'a>(
    watermark: WallTime,
    origin: &str,
    feeds: impl Iterator<Item = &'a FeedWatermarkState>,
) -> WallTime {
    feeds
        .filter_map(|feed| feed.latest_claims.get(origin).copied())
        .fold(watermark, WallTime::min)
}
