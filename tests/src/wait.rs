//! Polls for a condition, with a timeout.

use std::fmt::Display;
use std::time::{Duration, Instant};

const BETWEEN_PROBES: Duration = Duration::from_millis(20);
/// Polling backs off to this interval, so that a waiting test leaves the CPU to other tests.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Calls `probe` until it returns `Ok`, and returns the value. An `Err` describes the observed state.
///
/// # Panics
/// After `timeout`. The message contains `description` and the last `Err`.
#[track_caller]
pub fn until<T, E: Display>(timeout: Duration, description: &str, probe: impl FnMut() -> Result<T, E>) -> T {
    until_every(BETWEEN_PROBES, timeout, description, probe)
}

/// Like [`until`], with a longer `interval` for a probe that is expensive.
///
/// # Panics
/// After `timeout`.
#[track_caller]
pub fn until_every<T, E: Display>(
    interval: Duration,
    timeout: Duration,
    description: &str,
    mut probe: impl FnMut() -> Result<T, E>,
) -> T {
    let start = Instant::now();
    loop {
        let state = match probe() {
            Ok(value) => return value,
            Err(state) => state,
        };
        assert!(
            start.elapsed() < timeout,
            "waited {timeout:?} in vain for {description}; last seen: {state}"
        );

        // The longer the wait has lasted, the less a slightly late result matters.
        let backoff = BACKOFF_MAX.min(start.elapsed() / 10);
        std::thread::sleep(interval.max(backoff));
    }
}

/// Turns a condition into a result for a probe of [`until`]. The error is the state that was observed instead.
pub fn when<S>(condition: bool, observed_state: S) -> Result<(), S> {
    if condition { Ok(()) } else { Err(observed_state) }
}
