//! Detects that a recurring event has stopped, based on its past intervals. No I/O.

use std::time::Duration;

use forwarder::SteadyTime;

/// A longer gap starts a new sequence.
pub(super) const MAX_EVENT_GAP: Duration = Duration::from_secs(10 * 60);

/// A sequence of events without a long gap.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecurrenceTracker {
    pub(super) first_at: SteadyTime,
    pub(super) last_at: SteadyTime,
    /// The longest gap, which decays while later gaps are shorter.
    longest_gap: Duration,
}

impl RecurrenceTracker {
    /// Starts a sequence with its first event.
    pub(super) fn new(now: SteadyTime) -> Self {
        Self { first_at: now, last_at: now, longest_gap: Duration::ZERO }
    }

    /// Records another event.
    pub(super) fn record_occurrence(&mut self, now: SteadyTime) {
        let gap = now.since(self.last_at);
        if gap.is_zero() {
            return;
        }
        if gap > MAX_EVENT_GAP {
            *self = Self::new(now);
            return;
        }

        let decay = gap / 8;
        self.longest_gap = self.longest_gap.saturating_sub(decay).max(gap);
        self.last_at = now;
    }

    /// The time from the first event to the last.
    pub(super) fn duration(&self) -> Duration {
        self.last_at.since(self.first_at)
    }

    /// Whether two events are overdue and the silence has lasted for `min_silence` or longer.
    pub(super) fn has_stopped(&self, min_silence: Duration, now: SteadyTime) -> bool {
        let silence = now.since(self.last_at);
        let are_two_events_overdue = silence >= 3 * self.longest_gap;
        are_two_events_overdue && silence >= min_silence
    }
}
