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
        *self = match now.since(self.last) {
            Duration::ZERO => return,
            gap if gap > GAP_MAX => Self::at(now),
            gap => Self { last: now, gap: gap.max(self.gap.saturating_sub(gap / 8)), ..*self },
        };
    }

    /// The time from the first event to the last.
    pub(super) fn lasted(&self) -> Duration {
        self.last.since(self.first)
    }

    /// Whether two events are overdue and the silence has lasted for `least` or longer.
    pub(super) fn has_stopped(&self, least: Duration, now: Steady) -> bool {
        now.since(self.last) >= least.max(3 * self.gap)
    }
}
