//! Decides what each message that a consumer or a collecting agent receives has to wait for, and what it costs.

use std::time::Duration;

use tokio::time::Instant;

use super::senders::SenderPaces;
use super::{CatchUpPacer, MIN_DEPTH_SECONDS, PacerState, Traffic};
use crate::batch::{BatchOrigin, Lane};

/// A broker does not give the readers strict turns, so a message pays for up to this many of each competitor's.
const MAX_COMPETING_MESSAGES: f64 = 8.0;

/// A message that has arrived at a reader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PacedMessage {
    pub(crate) traffic: Traffic,
    /// Its tokens, together with those of the messages that have gone to competitors.
    tokens: f64,
    /// The most tokens that its sender takes at once.
    burst: f64,
}

impl CatchUpPacer {
    /// Records the arrival of a message with `lines` at a reader.
    pub(crate) fn on_message(&self, origin: Option<&BatchOrigin>, lines: u64) -> PacedMessage {
        self.update(|state, now| state.classify_message(origin, lines as f64, now))
    }

    /// Charges a message that a reader is passing on.
    pub(crate) fn charge_message(&self, message: PacedMessage) {
        let mut state = self.0.lock();
        let now = Instant::now();
        let cost = state.cost_of(message, now);
        state.charge(message.traffic, cost, now);
    }
}

impl PacerState {
    fn classify_message(&mut self, origin: Option<&BatchOrigin>, lines: f64, now: Instant) -> PacedMessage {
        let lane = origin.map_or(Lane::Fresh, |origin| origin.lane);
        let Some((sender, pace)) = origin.and_then(|origin| origin.hops.last().zip(origin.pace)) else {
            let tokens = self.with_competitors(lines);
            let mut traffic = Traffic::Backlog;
            if lane == Lane::Fresh {
                self.accepted.record(tokens, now);
                traffic = Traffic::Fresh;
            }
            return PacedMessage { traffic, tokens, burst: tokens };
        };

        let has_same_pace = pace.extra_rate > 0 && self.feedback.is_none() && self.limits_backlog();
        PacedMessage {
            traffic: if lane == Lane::Fresh || has_same_pace {
                Traffic::Relayed(lane)
            } else {
                Traffic::Backlog
            },
            tokens: self.senders.record(sender, pace, lane, now).map_or(lines, f64::from),
            burst: lines.max(pace.depth.into()),
        }
    }

    /// The competitors may have read alone for a while, and have then paid for those messages themselves. A reader
    /// therefore pays for several of their messages only while it is working through a full queue.
    fn cost_of(&self, message: PacedMessage, now: Instant) -> f64 {
        if self.has_paused(now) {
            message
                .tokens
                .min(self.with_competitors(MAX_COMPETING_MESSAGES * message.burst))
        } else {
            message.tokens.min(message.burst)
        }
    }

    pub(super) fn poll_relayed_delay(&mut self, lane: Lane, now: Instant) -> Duration {
        let delay = match lane {
            Lane::Fresh => self.limiter.fresh_delay(self.relayed_burst(), now),
            Lane::Backlog => self.limiter.overdraft_delay(now),
        };
        if delay.is_zero() || !self.limits_replays() {
            return Duration::ZERO;
        }

        match lane {
            Lane::Fresh => self.fresh_paused_at = Some(now),
            Lane::Backlog => self.backlog_paused_until = self.backlog_paused_until.max(Some(now)),
        }
        delay
    }

    /// The senders' share of a reader's rate. The messages of other programs cannot be paced, so a pile of them looks like
    /// usual traffic. That must not speed up the senders' messages.
    pub(super) fn senders_share(&self) -> f64 {
        let SenderPaces { usual_rate, extra_rate, .. } = self.senders;
        let senders_rate = usual_rate + usual_rate.max(extra_rate).max(self.settings.floor);
        senders_rate / (self.usage.usual_rate + self.default_extra_rate())
    }

    /// The depth and the overdraft of all senders, scaled to the whole rate.
    fn relayed_burst(&self) -> f64 {
        let min_depth = MIN_DEPTH_SECONDS * self.limiter.limit().rate;
        2.0 * min_depth.max(self.senders.depth / self.senders_share())
    }
}
