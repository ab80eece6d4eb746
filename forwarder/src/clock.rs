//! Time types, and the clock that provides them. The clock is injected, so that tests can set it.
//!
//! | type | use |
//! |---|---|
//! | [`WallTime`] | a time that is stored, sent or shown |
//! | [`SteadyTime`] | a time that stays in this process, and is shown later |
//! | `tokio::time::Instant` | a timer, or a time that is never shown |
//! | `Duration` | an age or a limit |
//! | [`ClockOffset`] | the difference between two clocks |
//!
//! The wall clock may be stepped while the process is running. The steady clock is the wall clock without these steps,
//! so it follows the monotonic clock. Only [`Clock::read`] detects a step.
//!
//! Other nodes and corrupt files can supply arbitrary timestamps, so all arithmetic saturates.

use std::fmt;
use std::ops::{Add, Sub};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// The minimum divergence between the wall clock and the monotonic clock that counts as a step.
const MIN_CLOCK_STEP_MS: i64 = 1000;

/// A wall clock timestamp, in ms since the Unix epoch. JSON, the spool and the wire format use this representation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WallTime(pub i64);

/// A steady clock timestamp, in ms. Wall clock steps do not affect its age. [`ClockReading::to_wall`] converts it for
/// display.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SteadyTime(pub i64);

/// Clock skew: how far one clock is ahead of another, in ms. Negative if it is behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClockOffset(pub i64);

/// The time range from a first event to a last event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TimeRange {
    /// The time of the first event.
    pub first: WallTime,
    /// The time of the last event.
    pub last: WallTime,
}

/// Implements duration arithmetic for a timestamp type.
macro_rules! arithmetic {
    ($time:ty) => {
        impl $time {
            /// The time elapsed since `earlier`, or zero if `earlier` is after `self`.
            pub fn since(self, earlier: Self) -> Duration {
                let elapsed_ms = self.0.saturating_sub(earlier.0).max(0);
                Duration::from_millis(elapsed_ms.unsigned_abs())
            }
        }

        impl Add<Duration> for $time {
            type Output = Self;
            fn add(self, duration: Duration) -> Self {
                Self(self.0.saturating_add(saturating_millis(duration)))
            }
        }

        impl Sub<Duration> for $time {
            type Output = Self;
            fn sub(self, duration: Duration) -> Self {
                Self(self.0.saturating_sub(saturating_millis(duration)))
            }
        }
    };
}
arithmetic!(WallTime);
arithmetic!(SteadyTime);

impl WallTime {
    /// Earlier than any other time.
    pub const MIN: Self = Self(i64::MIN);
    /// Later than any other time.
    pub const MAX: Self = Self(i64::MAX);
    /// The Unix epoch.
    pub const EPOCH: Self = Self(0);

    /// Whole seconds since the Unix epoch.
    pub fn seconds(self) -> i64 {
        self.0.div_euclid(1000)
    }

    /// How far a clock that reads `self` is ahead of a clock that reads `other`.
    pub fn offset_from(self, other: Self) -> ClockOffset {
        ClockOffset(self.0.saturating_sub(other.0))
    }
}

impl SteadyTime {
    /// The timestamp in whole minutes.
    pub fn minute(self) -> i64 {
        self.0.div_euclid(60_000)
    }
}

impl ClockOffset {
    /// The size of the difference.
    pub fn abs(self) -> Duration {
        Duration::from_millis(self.0.unsigned_abs())
    }

    /// Whether the clock is behind the other one.
    pub fn is_behind(self) -> bool {
        self.0 < 0
    }
}

impl Sub for ClockOffset {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl TimeRange {
    /// The period of one event.
    pub fn from_instant(time: WallTime) -> Self {
        Self { first: time, last: time }
    }

    /// The period between two timestamps in ms since the Unix epoch.
    pub fn from_ms(first: i64, last: i64) -> Self {
        Self { first: WallTime(first), last: WallTime(last) }
    }

    /// The period that covers both.
    pub fn union(self, other: Self) -> Self {
        Self {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }
}

/// The time source. Cheap to clone. Steady timestamps are comparable only between clones of one clock.
#[derive(Clone)]
pub struct Clock(Arc<ClockSources>);

struct ClockSources {
    wall_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    /// Starts at the wall clock time.
    monotonic_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    /// The sum of all wall clock steps detected so far.
    wall_offset_ms: AtomicI64,
}

/// A simultaneous reading of the wall time and steady time of a [`Clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The time on the wall clock.
    pub wall: WallTime,
    /// How far the wall clock is ahead of the steady clock: the sum of all steps so far.
    pub wall_offset: ClockOffset,
}

impl ClockReading {
    /// The time on the steady clock.
    pub fn steady(self) -> SteadyTime {
        self.to_steady(self.wall)
    }

    /// Converts `time` to the wall clock as it is currently set.
    pub fn to_wall(self, time: SteadyTime) -> WallTime {
        WallTime(time.0.saturating_add(self.wall_offset.0))
    }

    /// Converts a past `time` to the steady clock. A future `time` is clamped to now, because it may come from a clock
    /// that was ahead.
    pub fn to_steady(self, time: WallTime) -> SteadyTime {
        let past_time = time.min(self.wall);
        SteadyTime(past_time.0.saturating_sub(self.wall_offset.0))
    }
}

impl Clock {
    /// The system's clock.
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the system's clocks")]
    pub fn system() -> Self {
        let wall_ms = || saturating_millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());

        let start_ms = wall_ms();
        let start = Instant::now();
        let monotonic_ms = move || start_ms.saturating_add(saturating_millis(start.elapsed()));

        Self::new(wall_ms, monotonic_ms)
    }

    /// A clock that returns the value of `now_ms`. Changes to that value never count as steps.
    pub fn manual(now_ms: Arc<AtomicI64>) -> Self {
        let read_ms = move || now_ms.load(Ordering::Relaxed);
        Self::new(read_ms.clone(), read_ms)
    }

    /// A clock with these sources, in ms since the Unix epoch. A change in their difference is a step.
    pub fn new(
        wall_ms: impl Fn() -> i64 + Send + Sync + 'static,
        monotonic_ms: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(ClockSources {
            wall_ms: Box::new(wall_ms),
            monotonic_ms: Box::new(monotonic_ms),
            wall_offset_ms: 0.into(),
        }))
    }

    /// The time on the wall clock.
    pub fn now(&self) -> WallTime {
        WallTime(self.now_ms())
    }

    /// The wall clock time in ms since the Unix epoch, as used in samples.
    pub fn now_ms(&self) -> i64 {
        (self.0.wall_ms)()
    }

    /// The wall clock time in whole seconds, as used in lines.
    pub fn now_seconds(&self) -> i64 {
        self.now().seconds()
    }

    /// The time on the steady clock.
    pub fn steady(&self) -> SteadyTime {
        self.read().steady()
    }

    /// The wall time, and how far it was stepped.
    pub fn read(&self) -> ClockReading {
        // The thread may be suspended between these readings, which must not count as a step.
        let before_ms = (self.0.monotonic_ms)();
        let wall = self.now();
        let after_ms = (self.0.monotonic_ms)();

        let min_offset_ms = wall.0 - after_ms - MIN_CLOCK_STEP_MS;
        let max_offset_ms = wall.0 - before_ms + MIN_CLOCK_STEP_MS;
        let known_offset_ms = self.0.wall_offset_ms.load(Ordering::Relaxed);
        if (min_offset_ms..=max_offset_ms).contains(&known_offset_ms) {
            return ClockReading { wall, wall_offset: ClockOffset(known_offset_ms) };
        }

        let new_offset_ms = wall.0 - after_ms;
        let previous_offset_ms = self.0.wall_offset_ms.swap(new_offset_ms, Ordering::Relaxed);

        // Another thread may have found the same step.
        let step_ms = new_offset_ms - previous_offset_ms;
        if step_ms.abs() >= MIN_CLOCK_STEP_MS {
            tracing::info!(seconds = step_ms / 1000, "the system clock was stepped");
        }

        ClockReading { wall, wall_offset: ClockOffset(new_offset_ms) }
    }
}

fn saturating_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({} ms)", self.now_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_overflows() {
        assert_eq!(WallTime::MAX.since(WallTime::MIN), Duration::from_millis(i64::MAX.unsigned_abs()));
        assert_eq!(WallTime::MIN.since(WallTime::MAX), Duration::ZERO);
        assert_eq!(WallTime(1) + Duration::MAX, WallTime::MAX);
        assert_eq!(WallTime(-1) - Duration::MAX, WallTime::MIN);
        assert_eq!(WallTime::MIN.offset_from(WallTime::MAX) - ClockOffset(1), ClockOffset(i64::MIN));
    }

    #[test]
    fn a_steady_time_keeps_its_age_when_the_clock_is_stepped() {
        let then = ClockReading { wall: WallTime(9000), wall_offset: ClockOffset(0) }.steady();
        let now = ClockReading { wall: WallTime(1200), wall_offset: ClockOffset(-8000) };

        assert_eq!(now.steady().since(then), Duration::from_millis(200));
        assert_eq!(now.to_wall(then), WallTime(1000));
        assert_eq!(now.to_steady(WallTime(1000)), then);
        assert_eq!(now.to_steady(WallTime(9000)), now.steady(), "a time in the future");
    }
}
