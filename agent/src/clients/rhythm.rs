//! Tells from the times of earlier events whether they have stopped. Pure.

use std::time::Duration;

use forwarder::Steady;

/// After a longer gap, events begin anew.
pub(super) const GAP_MAX: Duration = Duration::from_secs(10 * 60);

/// Events that have followed each other without a long gap.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rhythm {
    pub(super) first: Steady,
    pub(super) last: Steady,
    /// The longest gap. It shrinks while the gaps are shorter.
    gap: Duration,
}

impl Rhythm {
    /// The first event.
    pub(super) fn at(now: Steady) -> Self {
        Self { first: now, last: now, gap: Duration::ZERO }
    }

    /// Notes a further event.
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

    /// Whether two events are overdue, and none has come for at `least` this long.
    pub(super) fn has_stopped(&self, least: Duration, now: Steady) -> bool {
        now.since(self.last) >= least.max(3 * self.gap)
    }
}
