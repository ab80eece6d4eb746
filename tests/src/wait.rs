//! Polls for a condition, with a timeout.

use std::fmt::Display;
use std::time::{Duration, Instant};

const BETWEEN_PROBES: Duration = Duration::from_millis(20);
/// Polling backs off to this interval, so that a waiting test leaves the CPU to other tests.
const BACKOFF_MAX: Duration = Duration::from_millis(250);

/// Calls `probe` until it returns `Ok`, and returns the value. An `Err` describes the observed state.
///
/// # Panics
/// After `limit`. The message contains `what` and the last `Err`.
#[track_caller]
pub fn until<T, E: Display>(limit: Duration, what: &str, probe: impl FnMut() -> Result<T, E>) -> T {
    until_every(BETWEEN_PROBES, limit, what, probe)
}

/// Like [`until`], with a longer `pause` for a probe that is expensive.
///
/// # Panics
/// After `limit`.
#[track_caller]
pub fn until_every<T, E: Display>(
    pause: Duration,
    limit: Duration,
    what: &str,
    mut probe: impl FnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match probe() {
            Ok(found) => return found,
            Err(seen) if began.elapsed() >= limit => {
                panic!("waited {limit:?} in vain for {what}; last seen: {seen}")
            }
            Err(_) => std::thread::sleep(pause.max(BACKOFF_MAX.min(began.elapsed() / 10))),
        }
    }
}

/// Turns a condition into a result for a probe of [`until`]. The error is what was `seen` instead.
pub fn when<S>(done: bool, seen: S) -> Result<(), S> {
    if done { Ok(()) } else { Err(seen) }
}
