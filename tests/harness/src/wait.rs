//! Polls for a condition, with a timeout.

use std::fmt::Display;
use std::time::{Duration, Instant};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Polling backs off to this interval, so that a waiting test leaves the CPU to other tests.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Calls `probe` until it returns `Ok`, and returns the value. An `Err` describes the observed state.
///
/// # Panics
/// After `timeout`. The message contains `description` and the last `Err`.
#[track_caller]
pub fn poll_until<T, E: Display>(
    timeout: Duration,
    description: &str,
    probe: impl FnMut() -> Result<T, E>,
) -> T {
    poll_with_interval(MIN_POLL_INTERVAL, timeout, description, probe)
}

/// Like [`poll_until`], with a longer `interval` for a probe that is expensive.
///
/// # Panics
/// After `timeout`.
#[track_caller]
pub fn poll_with_interval<T, E: Display>(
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
        let backoff = MAX_POLL_INTERVAL.min(start.elapsed() / 10);
        std::thread::sleep(interval.max(backoff));
    }
}

/// Turns a condition into a result for a probe of [`poll_until`]. The error is the state that was observed instead.
pub fn ok_if<S>(condition: bool, observed_state: S) -> Result<(), S> {
    if condition { Ok(()) } else { Err(observed_state) }
}
