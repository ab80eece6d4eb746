//! Follows the bytes of one connection on their way to Graphite's host. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::dial::kernel::TcpState;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A path is congested if a lease has waited this long for it.
const CONGESTED_AFTER: Duration = Duration::from_secs(2);
/// A path on which nothing arrives for this long may be gone. It must not hold back other connections.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// How far the bytes have come. The half-close counts as one byte.
#[derive(Debug)]
pub(super) struct Travel {
    arrived: u64,
    looked_at: Instant,
    moved_at: Instant,
    /// Whether bytes waited for the path at the last look.
    is_travelling: bool,
    /// How long the half-close has waited for the path. The time in which Graphite does not read is no part of it.
    half_close_delay: Duration,
}

impl Travel {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            arrived: 0,
            looked_at: now,
            moved_at: now,
            is_travelling: false,
            half_close_delay: Duration::ZERO,
        }
    }

    /// When to look again, unless all `sent` bytes have arrived.
    pub(super) fn look_at(&self, sent: u64) -> Option<Instant> {
        (self.arrived < sent).then_some(self.looked_at + LOOK_EVERY)
    }

    /// Takes over what the kernel says about the `sent` bytes.
    pub(super) fn note(
        &mut self,
        state: &TcpState,
        sent: u64,
        half_closed_at: Option<Instant>,
        now: Instant,
    ) {
        let arrived = sent.saturating_sub(state.unacknowledged_bytes);
        if arrived > self.arrived {
            (self.arrived, self.moved_at) = (arrived, now);
        }
        self.is_travelling = state.is_travelling();
        if let Some(at) = half_closed_at.filter(|_| self.is_travelling) {
            self.half_close_delay += now.saturating_duration_since(at.max(self.looked_at));
        }
        self.looked_at = now;
    }

    pub(super) fn arrived(&self) -> u64 {
        self.arrived
    }

    pub(super) fn moved_at(&self) -> Instant {
        self.moved_at
    }

    pub(super) fn half_close_delay(&self) -> Duration {
        self.half_close_delay
    }

    /// Whether bytes wait for the path, and none has arrived for long.
    pub(super) fn is_stuck(&self) -> bool {
        self.is_travelling && self.looked_at >= self.moved_at + STUCK_AFTER
    }

    /// When bytes last arrived, if the path is congested. The oldest lease that has not arrived waits `since` then.
    pub(super) fn crept_at(&self, since: Instant) -> Option<Instant> {
        let is_congested =
            self.is_travelling && !self.is_stuck() && self.looked_at >= since + CONGESTED_AFTER;
        is_congested.then_some(self.moved_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks once a second for 20 s after a half-close. Returns its delay in seconds, and whether the path is congested.
    fn after_20_seconds(bytes_per_second: u64, is_window_open: bool) -> (u64, bool) {
        let (begin, sent) = (Instant::now(), 100_000_u64);
        let mut travel = Travel::new(begin);
        for second in 1..=20 {
            let unacknowledged_bytes = sent.saturating_sub(second * bytes_per_second);
            let state = TcpState { unacknowledged_bytes, is_window_open, ..TcpState::default() };
            travel.note(&state, sent, Some(begin), begin + Duration::from_secs(second));
        }
        (travel.half_close_delay().as_secs(), travel.crept_at(begin).is_some())
    }

    #[test]
    fn only_the_path_delays_a_half_close() {
        assert_eq!(after_20_seconds(4000, true), (20, true));
        assert_eq!(after_20_seconds(8000, true), (12, false));
        assert_eq!(after_20_seconds(4000, false), (0, false), "Graphite is the limit");
        assert_eq!(after_20_seconds(0, true), (20, false), "the path is stuck");
    }
}
