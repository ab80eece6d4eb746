//! Remembers the steps of the system clock, because the spool selects deliveries by the time that it showed then. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use forwarder::{ClockOffset, ClockReading, SteadyTime, TimeRange, WallTime};

/// The range of a replay has enough margin for smaller steps.
const MIN_STEP: Duration = Duration::from_secs(3);
const MAX_STEPS: usize = 100;

/// The steps since this process has started.
#[derive(Debug, Default)]
pub(super) struct ClockStepHistory {
    offset: ClockOffset,
    /// When each step was noticed, and the offset before it.
    steps: VecDeque<(SteadyTime, ClockOffset)>,
}

impl ClockStepHistory {
    pub(super) fn observe(&mut self, now: ClockReading) {
        if (now.wall_offset - self.offset).abs() < MIN_STEP {
            return;
        }

        if self.steps.len() == MAX_STEPS {
            self.steps.pop_front();
        }
        self.steps.push_back((now.steady(), self.offset));
        self.offset = now.wall_offset;
    }

    /// Extends `range` to all the times that the clock has shown during it.
    pub(super) fn widen(&self, range: TimeRange, now: ClockReading) -> TimeRange {
        let mut widened = range;
        for &(stepped_at, wall_offset) in &self.steps {
            if now.to_wall(stepped_at) >= range.first {
                let as_shown =
                    |time: WallTime| ClockReading { wall_offset, ..now }.to_wall(now.to_steady(time));
                widened =
                    widened.union(TimeRange { first: as_shown(range.first), last: as_shown(range.last) });
            }
        }
        widened
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_covers_the_times_before_a_step_in_either_direction() {
        for (step_ms, first_ms, last_ms) in [(90_000, 810_000, 1_000_000), (-90_000, 900_000, 1_090_000)] {
            let reading =
                |wall_ms| ClockReading { wall: WallTime(wall_ms), wall_offset: ClockOffset(step_ms) };
            let mut history = ClockStepHistory::default();
            history.observe(reading(950_000));

            let around_step = TimeRange::from_ms(900_000, 1_000_000);
            assert_eq!(history.widen(around_step, reading(1_000_000)), TimeRange::from_ms(first_ms, last_ms));

            let after_step = TimeRange::from_ms(960_000, 1_000_000);
            assert_eq!(history.widen(after_step, reading(1_000_000)), after_step);
        }
    }
}
