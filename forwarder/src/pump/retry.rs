//! Reconnect delays: exponential backoff with full jitter. Only this module uses the `backoff` crate.
//!
//! A link retries indefinitely. Each delay is drawn uniformly between zero and an interval that doubles from 500 ms to
//! 30 s. Starting at 500 ms lets a link recover from a short interruption unnoticed; a transatlantic connection alone
//! takes 200 ms to open. With the 30 s cap, an upstream that refuses or rejects us gets four attempts per minute.
//!
//! An attempt that gets no answer costs only a few SYNs and burdens no server, so it is repeated without backoff.

use std::time::Duration;

use backoff::backoff::Backoff;
use backoff::{ExponentialBackoff, ExponentialBackoffBuilder};
use tokio::time::Instant;

use crate::link_error::LinkErrorCause;

/// The interval of the first delay.
const INITIAL_BACKOFF_INTERVAL: Duration = Duration::from_millis(500);
/// The longest delay.
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(30);
/// Unanswered attempts start at most this far apart. Within an attempt, the kernel's SYNs are no further apart.
const UNANSWERED_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A session without traffic counts as stable after this long. This exceeds the receipt deadline, so an upstream that
/// receives batches but never confirms them does not count as stable.
const MIN_STABLE_SESSION_DURATION: Duration = Duration::from_secs(120);

/// A link that was up only briefly after an outage may be so again, and the usual delays would miss most of those chances.
/// That matters where an outage is answered, as by a proxy or a tunnel. It retries quickly for a while.
/// The session may include the time to detect that the link is dead.
const MIN_OUTAGE_BEFORE_BRIEF_SESSION: Duration = Duration::from_secs(15);
const MAX_BRIEF_SESSION: Duration = Duration::from_secs(45);
const QUICK_RETRY_MAX_DELAY: Duration = Duration::from_secs(3);
const QUICK_RETRY_DURATION: Duration = Duration::from_secs(300);

/// The reconnect backoff of one link.
#[derive(Debug)]
pub struct ReconnectBackoff {
    backoff: ExponentialBackoff,
    max_delay: Duration,
    connected_at: Option<Instant>,
    /// The first failure since the last delivery.
    failing_since: Option<Instant>,
    /// When the latest outage ended, until the next failure.
    recovered_at: Option<Instant>,
    retries_quickly_until: Option<Instant>,
}

impl Default for ReconnectBackoff {
    fn default() -> Self {
        Self::new(INITIAL_BACKOFF_INTERVAL, MAX_RECONNECT_DELAY)
    }
}

impl ReconnectBackoff {
    /// Creates a backoff whose interval grows from `initial_interval` to `max_delay`.
    pub fn new(initial_interval: Duration, max_delay: Duration) -> Self {
        let backoff = ExponentialBackoffBuilder::new()
            .with_initial_interval(initial_interval.min(max_delay))
            .with_max_interval(max_delay)
            .with_randomization_factor(0.0)
            .with_multiplier(2.0)
            .with_max_elapsed_time(None)
            .build();
        Self {
            backoff,
            max_delay,
            connected_at: None,
            failing_since: None,
            recovered_at: None,
            retries_quickly_until: None,
        }
    }

    /// Records that a session was established. This does not reset the backoff, because an upstream may keep accepting
    /// and closing connections.
    pub fn on_connected(&mut self) {
        self.connected_at = Some(Instant::now());
    }

    /// Resets the backoff, because the session delivered a batch.
    pub fn on_delivery(&mut self) {
        self.backoff.reset();

        if let (Some(failing_since), Some(connected_at)) = (self.failing_since.take(), self.connected_at)
            && connected_at - failing_since >= MIN_OUTAGE_BEFORE_BRIEF_SESSION
        {
            self.recovered_at = Some(connected_at);
        }
    }

    /// Returns the delay before the next attempt, which never exceeds the maximum. Resets the backoff first if the last
    /// session was stable.
    pub fn next_delay(&mut self) -> Duration {
        let connected_at = self.connected_at.take();
        let was_stable = connected_at.is_some_and(|time| time.elapsed() >= MIN_STABLE_SESSION_DURATION);
        if was_stable {
            self.backoff.reset();
        }

        // There is always a delay, because the elapsed time has no limit. The crate's floating-point rounding
        // may exceed the interval, so the maximum is enforced here.
        let interval = self.backoff.next_backoff().unwrap_or(self.max_delay);

        let max_delay = self.max_delay_after_failure(Instant::now());

        // Apply jitter here, because the simulation needs a seedable generator and the crate has none.
        interval.min(max_delay).mul_f64(fastrand::f64())
    }

    /// Like [`Self::next_delay`], after a connection attempt that has failed with `error` after `attempt_duration`.
    pub fn delay_after_attempt(&mut self, error: &LinkErrorCause, attempt_duration: Duration) -> Duration {
        if !error.is_unanswered() {
            return self.next_delay();
        }

        let interval = UNANSWERED_RETRY_INTERVAL.min(self.max_delay);
        interval
            .mul_f64(0.5 + fastrand::f64() / 2.0)
            .saturating_sub(attempt_duration)
    }

    fn max_delay_after_failure(&mut self, now: Instant) -> Duration {
        self.failing_since.get_or_insert(now);
        if self
            .recovered_at
            .take()
            .is_some_and(|time| now - time < MAX_BRIEF_SESSION)
        {
            self.retries_quickly_until = Some(now + QUICK_RETRY_DURATION);
        }

        if self.retries_quickly_until.is_some_and(|time| now < time) {
            self.max_delay.min(QUICK_RETRY_MAX_DELAY)
        } else {
            self.max_delay
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    #[tokio::test(start_paused = true)]
    async fn only_a_brief_session_after_an_outage_shortens_the_delays() {
        for (outage_seconds, session_seconds, is_quick) in [(55, 5, true), (55, 60, false), (1, 5, false)] {
            let mut retry = ReconnectBackoff::default();
            retry.next_delay();
            tokio::time::advance(Duration::from_secs(outage_seconds)).await;
            retry.on_connected();
            tokio::time::advance(Duration::from_secs(session_seconds)).await;
            retry.on_delivery();

            assert_eq!((0..100).all(|_| retry.next_delay() <= QUICK_RETRY_MAX_DELAY), is_quick);
            tokio::time::advance(QUICK_RETRY_DURATION).await;
            assert!((0..100).any(|_| retry.next_delay() > QUICK_RETRY_MAX_DELAY));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_attempt_that_was_answered_backs_off() {
        let unreachable = LinkErrorCause::from(crate::link_error::LinkErrorKind::Unreachable);
        let mut retry = ReconnectBackoff::default();
        for _ in 0..100 {
            let after_no_route = retry.delay_after_attempt(&unreachable, Duration::ZERO);
            assert!((UNANSWERED_RETRY_INTERVAL / 2..=UNANSWERED_RETRY_INTERVAL).contains(&after_no_route));
            assert_eq!(retry.delay_after_attempt(&unreachable, Duration::from_secs(5)), Duration::ZERO);
        }

        let refused_by_standby = LinkErrorCause { was_answered_elsewhere: true, ..unreachable };
        let mut after_refusal = || retry.delay_after_attempt(&refused_by_standby, Duration::ZERO);
        assert!(after_refusal() <= INITIAL_BACKOFF_INTERVAL);
        assert!((0..100).any(|_| after_refusal() > MAX_RECONNECT_DELAY / 2));
    }

    #[tokio::test(start_paused = true)]
    async fn over_a_day_the_retry_never_gives_up_and_never_exceeds_its_cap() {
        let mut retry = ReconnectBackoff::default();
        let start = Instant::now();
        let mut delays = Vec::new();

        while start.elapsed() < DAY {
            let delay = retry.next_delay();
            assert!(delay <= MAX_RECONNECT_DELAY, "{delay:?}");
            delays.push(delay);
            tokio::time::advance(delay).await;
        }

        // A policy that gives up would return the maximum for ever, and the mean would be 30 s.
        let mean = start.elapsed() / u32::try_from(delays.len()).expect("count");
        assert!(mean > MAX_RECONNECT_DELAY * 4 / 10 && mean < MAX_RECONNECT_DELAY * 6 / 10, "{mean:?}");

        let last_delays = &delays[delays.len() - 500..];
        assert!(last_delays.iter().any(|delay| *delay < MAX_RECONNECT_DELAY / 10));
        assert!(last_delays.iter().any(|delay| *delay > MAX_RECONNECT_DELAY * 9 / 10));
    }

    #[tokio::test(start_paused = true)]
    async fn the_interval_doubles_from_the_first_to_the_cap() {
        for _ in 0..200 {
            let mut retry = ReconnectBackoff::default();
            for attempt in 0..10 {
                let interval = INITIAL_BACKOFF_INTERVAL * (1 << attempt);
                assert!(retry.next_delay() <= interval.min(MAX_RECONNECT_DELAY) + Duration::from_nanos(1));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cap_below_the_first_interval_holds() {
        let mut retry = ReconnectBackoff::new(INITIAL_BACKOFF_INTERVAL, Duration::from_millis(10));
        assert!((0..1000).all(|_| retry.next_delay() <= Duration::from_millis(10)));
    }

    /// The longest first delay after `session`, over many links that had reached the maximum.
    async fn longest_delay_after(session: impl AsyncFn(&mut ReconnectBackoff)) -> Duration {
        let mut longest = Duration::ZERO;
        for _ in 0..100 {
            let mut retry = ReconnectBackoff::default();
            let longest_before = (0..10).map(|_| retry.next_delay()).max();
            assert!(longest_before > Some(INITIAL_BACKOFF_INTERVAL));

            session(&mut retry).await;
            longest = longest.max(retry.next_delay());
        }
        longest
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stable_or_confirming_session_resets_the_delay() {
        let stay_connected = async |retry: &mut ReconnectBackoff, time| {
            retry.on_connected();
            tokio::time::advance(time).await;
        };
        let max_first_delay = INITIAL_BACKOFF_INTERVAL + Duration::from_nanos(1);
        let millisecond = Duration::from_millis(1);

        assert!(
            longest_delay_after(async |retry| stay_connected(retry, MIN_STABLE_SESSION_DURATION).await).await
                <= max_first_delay
        );
        assert!(
            longest_delay_after(async |retry| stay_connected(
                retry,
                MIN_STABLE_SESSION_DURATION - millisecond
            )
            .await)
            .await
                > max_first_delay
        );

        let deliver_batch = async |retry: &mut ReconnectBackoff| {
            retry.on_connected();
            retry.on_delivery();
        };
        assert!(longest_delay_after(deliver_batch).await <= max_first_delay);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_wait_between_attempts_does_not_reset_the_backoff() {
        let wait_a_day = async |_: &mut ReconnectBackoff| tokio::time::advance(DAY).await;
        assert!(longest_delay_after(wait_a_day).await > INITIAL_BACKOFF_INTERVAL * 2);
    }
}
