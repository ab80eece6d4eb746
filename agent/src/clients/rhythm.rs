//! Detects that a recurring event has stopped, based on its past intervals. No I/O.

use std::time::Duration;

use forwarder::Steady;

/// A longer gap starts a new sequence.
pub(super) const GAP_MAX: Duration = Duration::from_secs(10 * 60);

/// A sequence of events without a long gap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rhythm {
    pub(super) first: Steady,
    pub(super) last: Steady,
    /// The longest gap, which decays while later gaps are shorter.
    gap: Duration,
}

impl Rhythm {
    /// Starts a sequence with its first event.
    pub(super) fn at(now: Steady) -> Self {
        Self { first: now, last: now, gap: Duration::ZERO }
    }

    /// Records another event.
    pub(super) fn beat(&mut self, now: Steady) {
        let gap = now.since(self.last);
        if gap.is_zero() {
            return;
        }
        if gap > GAP_MAX {
            *self = Self::at(now);
            return;
        }

        let decay = gap / 8;
        self.gap = self.gap.saturating_sub(decay).max(gap);
        self.last = now;
    }

    /// The time from the first event to the last.
    pub(super) fn lasted(&self) -> Duration {
        self.last.since(self.first)
    }

    /// Whether two events are overdue and the silence has lasted for `min_silence` or longer.
    pub(super) fn has_stopped(&self, min_silence: Duration, now: Steady) -> bool {
        let silence = now.since(self.last);
        let are_two_events_overdue = silence >= 3 * self.gap;
        are_two_events_overdue && silence >= min_silence
    }
}
