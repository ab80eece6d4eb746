//! The wall clock, passed in so that a test can set it. Monotonic time is `tokio::time::Instant`,
//! which a test can step.
//!
//! Somebody may step the wall clock while the process runs. The steady clock is the wall clock without these steps, so it follows
//! the monotonic clock. Ages come from it.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// A smaller difference between the wall clock and the monotonic clock is no step.
const STEP_MIN_MS: i64 = 1000;

/// Tells the wall time. Cheap to clone. Only clones have the same steady clock.
#[derive(Clone)]
pub struct Clock(Arc<Inner>);

struct Inner {
    wall_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    /// It begins at the wall time.
    monotonic_ms: Box<dyn Fn() -> i64 + Send + Sync>,
    stepped_ms: AtomicI64,
}

/// One look at a [`Clock`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    /// Milliseconds since the Unix epoch.
    pub wall_ms: i64,
    /// The sum of all steps so far. A steady time plus this sum is a time on the wall clock as it is set now.
    pub stepped_ms: i64,
}

impl Reading {
    /// The time on the steady clock.
    pub fn steady_ms(self) -> i64 {
        self.wall_ms - self.stepped_ms
    }
}

impl Clock {
    /// The system's clock.
    #[expect(clippy::disallowed_methods, reason = "the one place that reads the system's clocks")]
    pub fn system() -> Self {
        let wall_ms = || ms(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default());
        let (began_ms, began) = (wall_ms(), Instant::now());
        Self::new(wall_ms, move || began_ms.saturating_add(ms(began.elapsed())))
    }

    /// A clock that returns the value of `now_ms`. No change of it counts as a step.
    pub fn manual(now_ms: Arc<AtomicI64>) -> Self {
        let now_ms = move || now_ms.load(Ordering::Relaxed);
        Self::new(now_ms.clone(), now_ms)
    }

    pub(crate) fn new(
        wall_ms: impl Fn() -> i64 + Send + Sync + 'static,
        monotonic_ms: impl Fn() -> i64 + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Inner {
            wall_ms: Box::new(wall_ms),
            monotonic_ms: Box::new(monotonic_ms),
            stepped_ms: 0.into(),
        }))
    }

    /// Milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        (self.0.wall_ms)()
    }

    /// Whole seconds since the Unix epoch.
    pub fn now_seconds(&self) -> i64 {
        self.now_ms().div_euclid(1000)
    }

    /// The time on the steady clock, in ms.
    pub fn steady_ms(&self) -> i64 {
        self.read().steady_ms()
    }

    /// The wall time, and how far it was stepped.
    pub fn read(&self) -> Reading {
        // The thread may be held up between two of these readings. That is no step.
        let (before_ms, wall_ms, after_ms) =
            ((self.0.monotonic_ms)(), self.now_ms(), (self.0.monotonic_ms)());
        let possible = wall_ms - after_ms - STEP_MIN_MS..=wall_ms - before_ms + STEP_MIN_MS;
        let mut stepped_ms = self.0.stepped_ms.load(Ordering::Relaxed);
        if !possible.contains(&stepped_ms) {
            stepped_ms = wall_ms - after_ms;
            self.0.stepped_ms.store(stepped_ms, Ordering::Relaxed);
        }
        Reading { wall_ms, stepped_ms }
    }
}

fn ms(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({} ms)", self.now_ms())
    }
}
