//! Describes the clock skew of the origins, so that it is not rated as a delay.
//!
//! A watermark is on its origin's clock, so a slow clock makes it look old. The measured skew corrects only the site's
//! state and gaps. The watermark itself never advances because of an estimate (I30).

use std::collections::{BTreeMap, VecDeque};

use forwarder::{ClockOffset, WallTime};

use super::WatermarkTrackerState;
use super::feed::FeedWatermarkState;
use super::message::WatermarkMessage;
use crate::timeouts::MIN_CORRECTED_SKEW;

/// Maximum number of readers, and of relayed origins, whose clocks one watermark describes.
const MAX_CLOCKS_PER_MESSAGE: usize = 8;

/// How far the clocks of other nodes are ahead of this node's, by node name.
pub type ClockOffsets = BTreeMap<String, ClockOffset>;

/// The readers whose replies were dated in the future, with this node's offset from each. Newest first.
#[derive(Debug, Default)]
pub(super) struct FastReaderClocks(VecDeque<(String, ClockOffset)>);

impl FastReaderClocks {
    /// Records the send time of a reply from `reader`. No delay can explain a time in the future, so it proves that this
    /// node's clock is behind the reader's. The next watermarks return that proof.
    pub(super) fn record_reply(&mut self, reader: &str, sent_at: WallTime, now: WallTime) {
        self.0.retain(|(name, _)| name != reader);
        if sent_at.since(now) > MIN_CORRECTED_SKEW {
            self.0.push_front((reader.to_owned(), now.offset_from(sent_at)));
            self.0.truncate(MAX_CLOCKS_PER_MESSAGE);
        }
    }
}

/// Converts a `time` on a clock that is ahead by `offset` to this node's clock.
pub fn to_local_time(time: WallTime, offset: ClockOffset) -> WallTime {
    if offset.abs() <= MIN_CORRECTED_SKEW {
        return time;
    }
    WallTime(time.0.saturating_sub(offset.0))
}

impl WatermarkTrackerState {
    /// Derives the skewed clocks among the origins from the clocks of the senders that relay them.
    pub(super) fn origin_clocks(&self, sender_clocks: &ClockOffsets) -> ClockOffsets {
        let mut origin_clocks = ClockOffsets::new();
        for feed in self.feeds.values() {
            let Some(sender_offset) = sender_clocks.get(&feed.config.sender) else {
                continue;
            };
            for origin in &feed.config.origins {
                let relayed_offset = feed.slow_origins.get(origin).copied().unwrap_or_default();
                let offset = ClockOffset(sender_offset.0.saturating_add(relayed_offset.0));
                if offset.abs() > MIN_CORRECTED_SKEW && *origin != self.plan.node {
                    origin_clocks.insert(origin.clone(), offset);
                }
            }
        }
        origin_clocks
    }

    /// Adds to an outgoing `message` what its receivers need to recognize slow clocks.
    pub(super) fn describe_slow_clocks(&self, message: &mut WatermarkMessage, sender_clocks: &ClockOffsets) {
        message.reader_offsets_ms = self.reader_clocks.0.iter().cloned().collect();

        for (origin, offset) in self.origin_clocks(sender_clocks) {
            if offset.is_behind()
                && message.slow_origins_ms.len() < MAX_CLOCKS_PER_MESSAGE
                && let Some(watermark) = message.claim.times.get_mut(&origin)
            {
                *watermark = cap_at_latest_claims(*watermark, &origin, self.feeds.values());
                message.slow_origins_ms.insert(origin, offset);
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
