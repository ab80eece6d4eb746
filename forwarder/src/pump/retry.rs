//! Reconnect delays: exponential backoff with full jitter. Only this module uses the `backoff` crate.
//!
//! A link retries indefinitely. Each delay is drawn uniformly between zero and an interval that doubles from 500 ms to
//! 30 s. Starting at 500 ms lets a link recover from a short interruption unnoticed; a transatlantic connection alone
//! takes 200 ms to open. With the 30 s cap, a restored link reconnects after 15 s on average, and a dead upstream gets
//! four attempts per minute.

use std::time::Duration;

use backoff::backoff::Backoff;
use backoff::{ExponentialBackoff, ExponentialBackoffBuilder};
use tokio::time::Instant;

/// The interval of the first delay.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);
/// The longest delay.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// A session without traffic counts as stable after this long. This exceeds the receipt deadline, so an upstream that
/// receives batches but never confirms them does not count as stable.
const STABLE_AFTER: Duration = Duration::from_secs(120);

/// The reconnect backoff of one link.
#[derive(Debug)]
pub struct Retry {
    backoff: ExponentialBackoff,
    delay_max: Duration,
    stands_since: Option<Instant>,
}

impl Default for Retry {
    fn default() -> Self {
        Self::new(FIRST_INTERVAL, DELAY_MAX)
    }
}

impl Retry {
    /// Creates a backoff whose interval grows from `initial_interval` to `max_delay`.
    pub fn new(initial_interval: Duration, max_delay: Duration) -> Self {
        let backoff = ExponentialBackoffBuilder::new()
            .with_initial_interval(initial_interval.min(max_delay))
            .with_max_interval(max_delay)
            .with_randomization_factor(0.0)
            .with_multiplier(2.0)
            .with_max_elapsed_time(None)
            .build();
        Self { backoff, delay_max: max_delay, stands_since: None }
    }

    /// Records that a session was established. This does not reset the backoff, because an upstream may keep accepting
    /// and closing connections.
    pub fn stands(&mut self) {
        self.stands_since = Some(Instant::now());
    }

    /// Resets the backoff, because the session delivered a batch.
    pub fn confirmed(&mut self) {
        self.backoff.reset();
    }

    /// Returns the delay before the next attempt, which never exceeds the maximum. Resets the backoff first if the last
    /// session was stable.
    pub fn delay(&mut self) -> Duration {
        let connected_at = self.stands_since.take();
        let was_stable = connected_at.is_some_and(|time| time.elapsed() >= STABLE_AFTER);
        if was_stable {
            self.backoff.reset();
        }

        // There is always a delay, because the elapsed time has no limit. The crate's floating-point rounding
        // may exceed the interval, so the maximum is enforced here.
        let interval = self.backoff.next_backoff().unwrap_or(self.delay_max);

        // Apply jitter here, because the simulation needs a seedable generator and the crate has none.
        interval.min(self.delay_max).mul_f64(fastrand::f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[tokio::test(start_paused = true)]
    async fn over_a_day_the_retry_never_gives_up_and_never_exceeds_its_cap() {
        let mut retry = Retry::default();
        let start = Instant::now();
        let mut delays = Vec::new();

        while start.elapsed() < DAY {
            let delay = retry.delay();
            assert!(delay <= DELAY_MAX, "{delay:?}");
            delays.push(delay);
            tokio::time::advance(delay).await;
        }

        // A policy that gives up would return the maximum for ever, and the mean would be 30 s.
        let mean = start.elapsed() / u32::try_from(delays.len()).expect("count");
        assert!(mean > DELAY_MAX * 4 / 10 && mean < DELAY_MAX * 6 / 10, "{mean:?}");

        let last_delays = &delays[delays.len() - 500..];
        assert!(last_delays.iter().any(|delay| *delay < DELAY_MAX / 10));
        assert!(last_delays.iter().any(|delay| *delay > DELAY_MAX * 9 / 10));
    }

    #[tokio::test(start_paused = true)]
    async fn the_interval_doubles_from_the_first_to_the_cap() {
        for _ in 0..200 {
            let mut retry = Retry::default();
            for attempt in 0..10 {
                let interval = FIRST_INTERVAL * (1 << attempt);
                assert!(retry.delay() <= interval.min(DELAY_MAX) + Duration::from_nanos(1));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cap_below_the_first_interval_holds() {
        let mut retry = Retry::new(FIRST_INTERVAL, Duration::from_millis(10));
        assert!((0..1000).all(|_| retry.delay() <= Duration::from_millis(10)));
    }

    /// The longest first delay after `session`, over many links that had reached the maximum.
    async fn longest_after(session: impl AsyncFn(&mut Retry)) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..100 {
            let mut retry = Retry::default();
            let longest_before = (0..10).map(|_| retry.delay()).max();
            assert!(longest_before > Some(FIRST_INTERVAL));

            session(&mut retry).await;
            longest = longest.max(retry.delay());
        }
        longest
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stable_or_confirming_session_resets_the_delay() {
        let stay_connected = async |retry: &mut Retry, time| {
            retry.stands();
            tokio::time::advance(time).await;
        };
        let max_first_delay = FIRST_INTERVAL + Duration::from_nanos(1);
        let millisecond = Duration::from_millis(1);

        assert!(
            longest_after(async |retry| stay_connected(retry, STABLE_AFTER).await).await <= max_first_delay
        );
        assert!(
            longest_after(async |retry| stay_connected(retry, STABLE_AFTER - millisecond).await).await
                > max_first_delay
        );

        let deliver_batch = async |retry: &mut Retry| {
            retry.stands();
            retry.confirmed();
        };
        assert!(longest_after(deliver_batch).await <= max_first_delay);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_between_attempts_does_not_reset_the_backoff() {
        let wait_a_day = async |_: &mut Retry| tokio::time::advance(DAY).await;
        assert!(longest_after(wait_a_day).await > FIRST_INTERVAL * 2);
    }
}
