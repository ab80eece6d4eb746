//! Exponential backoff for failed logins. No I/O apart from sleeping.
//!
//! Failures are counted per network and login, and also per network. A network is an IPv4 address or an IPv6 /64
//! prefix. The first counter slows down brute-force attacks, with a delay of up to 5 s. The second slows down clients
//! that try many logins, each of which costs a check. Its delay is capped at 500 ms, so that a producer with an
//! incorrect passcode barely delays others on the same host.
//!
//! An attempt that would have to wait too long is rejected after a short delay. This slows down a client that fails in
//! a loop, and leaves other clients at its address their share of the rate-limited cache lookups (`passcode_cache`).

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use crate::users::error::AuthenticationError;
use crate::users::keyed_hash::HmacTag;

/// The delay after the first failure.
const MIN_LOGIN_DELAY: Duration = Duration::from_millis(100);
/// Maximum delay between attempts per network and login.
const MAX_LOGIN_DELAY: Duration = Duration::from_secs(5);
/// Maximum delay between attempts per network, across all logins.
const MAX_NETWORK_DELAY: Duration = Duration::from_millis(500);
/// Enough to reach either maximum delay, without overflowing the factor.
const MAX_DOUBLINGS: u32 = 16;
/// An attempt that would have to wait longer than this is rejected.
const MAX_BACKOFF_WAIT: Duration = Duration::from_secs(5);
/// Delay before responding to an attempt that is rejected without a check.
pub(super) const REJECTION_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of tracked scopes. A client could evict its own entry by failing with other logins, but those checks
/// would take longer than the delay it avoids.
const MAX_TRACKED_SCOPES: usize = 4096;
/// An entry expires if its scope makes no attempt for this long after its delay ends.
const PENALTY_TTL: Duration = Duration::from_secs(600);

/// The key under which failed logins are counted and delayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LoginBackoffScope {
    network: IpAddr,
    /// `None` stands for all logins of the network together.
    login: Option<HmacTag>,
}

/// The scopes with recent failed logins.
#[derive(Debug, Default)]
pub(super) struct LoginBackoff(Mutex<HashMap<LoginBackoffScope, LoginPenalty>>);

#[derive(Debug, Clone, Copy)]
struct LoginPenalty {
    failures: u32,
    /// When the next attempt may be made.
    next_attempt_at: Instant,
}

impl LoginBackoffScope {
    pub(super) fn from_login(network: IpAddr, login: HmacTag) -> Self {
        Self { network, login: Some(login) }
    }

    pub(super) fn from_network(network: IpAddr) -> Self {
        Self { network, login: None }
    }

    fn backoff_delay(&self, failures: u32) -> Duration {
        let max_delay = if self.login.is_some() {
            MAX_LOGIN_DELAY
        } else {
            MAX_NETWORK_DELAY
        };
        let doublings = failures.saturating_sub(1).min(MAX_DOUBLINGS);
        (MIN_LOGIN_DELAY * (1 << doublings)).min(max_delay)
    }
}

impl LoginBackoff {
    /// Waits until all `scopes` may make their next attempt. The call reserves that attempt, so concurrent attempts
    /// queue behind each other.
    pub(super) async fn reserve_and_wait_for_attempt(
        &self,
        scopes: &[LoginBackoffScope],
    ) -> Result<(), AuthenticationError> {
        match self.reserve_next_attempt(scopes) {
            Ok(None) => Ok(()),
            Ok(Some(attempt_at)) => {
                sleep_until(attempt_at).await;
                Ok(())
            }
            Err(error) => {
                sleep(REJECTION_DELAY).await;
                Err(error)
            }
        }
    }

    /// Whether `scope` has recent failed logins.
    pub(super) fn has_recent_failures(&self, scope: &LoginBackoffScope) -> bool {
        let now = Instant::now();
        self.0
            .lock()
            .get(scope)
            .is_some_and(|penalty| !penalty.is_expired(now))
    }

    /// Records a failed attempt for `scopes`.
    pub(super) fn record_failure(&self, scopes: &[LoginBackoffScope]) {
        let now = Instant::now();
        let mut penalties = self.0.lock();

        for &scope in scopes {
            if penalties.len() >= MAX_TRACKED_SCOPES && !penalties.contains_key(&scope) {
                evict_penalties(&mut penalties, now);
            }

            let penalty = penalties
                .entry(scope)
                .or_insert(LoginPenalty { failures: 0, next_attempt_at: now });
            if penalty.is_expired(now) {
                penalty.failures = 0;
            }
            penalty.failures = penalty.failures.saturating_add(1);
            penalty.next_attempt_at = penalty
                .next_attempt_at
                .max(now + scope.backoff_delay(penalty.failures));
        }
    }

    /// Records a successful attempt, which resets the backoff for `scopes`.
    pub(super) fn record_success(&self, scopes: &[LoginBackoffScope]) {
        let mut penalties = self.0.lock();
        for scope in scopes {
            penalties.remove(scope);
        }
    }

    /// Reserves the next attempt and returns its time, or `None` if it may be made at once.
    fn reserve_next_attempt(
        &self,
        scopes: &[LoginBackoffScope],
    ) -> Result<Option<Instant>, AuthenticationError> {
        let now = Instant::now();
        let mut penalties = self.0.lock();

        let latest_deadline = scopes
            .iter()
            .filter_map(|scope| penalties.get(scope))
            .filter(|penalty| !penalty.is_expired(now))
            .map(|penalty| penalty.next_attempt_at)
            .max();
        let Some(latest_deadline) = latest_deadline else {
            return Ok(None);
        };

        let attempt_at = latest_deadline.max(now);
        let wait = attempt_at - now;
        if wait > MAX_BACKOFF_WAIT {
            return Err(AuthenticationError::TooManyFailures { seconds: wait.as_secs() + 1 });
        }

        for scope in scopes {
            if let Some(penalty) = penalties.get_mut(scope) {
                // Each scope advances from its own deadline, so a long delay for one login does not delay the whole
                // network.
                penalty.next_attempt_at =
                    penalty.next_attempt_at.max(now) + scope.backoff_delay(penalty.failures);
            }
        }
        Ok(Some(attempt_at))
    }
}

/// Frees a slot by removing expired penalties and, if necessary, the penalty that ends soonest.
fn evict_penalties(penalties: &mut HashMap<LoginBackoffScope, LoginPenalty>, now: Instant) {
    penalties.retain(|_, penalty| !penalty.is_expired(now));
    if penalties.len() < MAX_TRACKED_SCOPES {
        return;
    }

    if let Some((&scope, _)) = penalties.iter().min_by_key(|(_, penalty)| penalty.next_attempt_at) {
        penalties.remove(&scope);
    }
}

impl LoginPenalty {
    fn is_expired(&self, now: Instant) -> bool {
        now >= self.next_attempt_at + PENALTY_TTL
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::keyed_hash::HmacKey;

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn login_source(number: u32) -> LoginBackoffScope {
        let key = HmacKey::generate().unwrap();
        LoginBackoffScope::from_login(address("192.0.2.1"), key.compute_tag(&[&number.to_le_bytes()]))
    }

    /// How long the next attempt waits.
    async fn measure_wait(
        penalties: &LoginBackoff,
        scopes: &[LoginBackoffScope],
    ) -> Result<Duration, AuthenticationError> {
        let start = Instant::now();
        penalties.reserve_and_wait_for_attempt(scopes).await?;
        Ok(start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_doubles_up_to_its_limit_and_a_success_resets_it() {
        let penalties = LoginBackoff::default();
        let scope = login_source(1);
        assert_eq!(measure_wait(&penalties, &[scope]).await, Ok(Duration::ZERO));

        for expected_ms in [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000] {
            penalties.record_failure(&[scope]);
            assert_eq!(measure_wait(&penalties, &[scope]).await, Ok(Duration::from_millis(expected_ms)));
        }

        penalties.record_success(&[scope]);
        assert_eq!(measure_wait(&penalties, &[scope]).await, Ok(Duration::ZERO));

        penalties.record_failure(&[scope]);
        assert_eq!(
            measure_wait(&penalties, &[scope]).await,
            Ok(MIN_LOGIN_DELAY),
            "the delay starts from its minimum again"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_delay_of_a_whole_network_is_shorter_than_that_of_a_login() {
        let penalties = LoginBackoff::default();
        let network = LoginBackoffScope::from_network(address("192.0.2.1"));
        for number in 0..100 {
            penalties.record_failure(&[login_source(number), network]);
        }

        assert_eq!(measure_wait(&penalties, &[login_source(1000), network]).await, Ok(MAX_NETWORK_DELAY));
        assert_eq!(measure_wait(&penalties, &[login_source(1001)]).await, Ok(Duration::ZERO));
        let other_network = LoginBackoffScope::from_network(address("192.0.2.2"));
        assert_eq!(measure_wait(&penalties, &[other_network]).await, Ok(Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_delay_of_one_login_hardly_delays_others_of_its_network() {
        let penalties = LoginBackoff::default();
        let network = LoginBackoffScope::from_network(address("192.0.2.1"));
        let failing_sources = [login_source(1), network];
        let other_sources = [login_source(2), network];
        for _ in 0..10 {
            penalties.record_failure(&failing_sources);
        }

        let (failing_wait, other_wait) = tokio::join!(
            measure_wait(&penalties, &failing_sources),
            measure_wait(&penalties, &other_sources)
        );

        assert_eq!(failing_wait, Ok(MAX_LOGIN_DELAY));
        assert_eq!(other_wait, Ok(2 * MAX_NETWORK_DELAY), "this is the second attempt of its network");
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_at_the_same_time_wait_for_each_other_and_too_many_are_rejected() {
        let penalties = LoginBackoff::default();
        let scopes = [login_source(1)];
        for _ in 0..4 {
            penalties.record_failure(&scopes);
        }

        // The attempts are 0.8 s apart, and the first one also waits for 0.8 s.
        let waits = futures_util::future::join_all((0..100).map(|_| measure_wait(&penalties, &scopes))).await;
        let expected = (1..=6).map(|number| Ok(Duration::from_millis(800 * number)));
        assert_eq!(waits[..6], expected.collect::<Vec<_>>());
        assert!(
            waits[6..]
                .iter()
                .all(|wait| *wait == Err(AuthenticationError::TooManyFailures { seconds: 6 })),
            "{:?}",
            waits[6]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_penalty_expires_after_ten_minutes() {
        let penalties = LoginBackoff::default();
        let scope = login_source(1);
        for _ in 0..10 {
            penalties.record_failure(&[scope]);
        }

        tokio::time::advance(MAX_LOGIN_DELAY + PENALTY_TTL).await;
        assert_eq!(measure_wait(&penalties, &[scope]).await, Ok(Duration::ZERO));

        penalties.record_failure(&[scope]);
        assert_eq!(measure_wait(&penalties, &[scope]).await, Ok(MIN_LOGIN_DELAY));
    }

    #[tokio::test(start_paused = true)]
    async fn the_list_of_penalties_is_bounded() {
        let penalties = LoginBackoff::default();
        let scopes: Vec<LoginBackoffScope> = (0..5000).map(login_source).collect();

        penalties.record_failure(&scopes[..1]);
        tokio::time::advance(Duration::from_millis(1)).await;
        penalties.record_failure(&scopes[1..]);
        assert_eq!(penalties.0.lock().len(), MAX_TRACKED_SCOPES);
        assert_eq!(
            measure_wait(&penalties, &scopes[..1]).await,
            Ok(Duration::ZERO),
            "the oldest penalty is deleted"
        );

        tokio::time::advance(MAX_LOGIN_DELAY + PENALTY_TTL).await;
        penalties.record_failure(&[login_source(6000)]);
        assert_eq!(penalties.0.lock().len(), 1, "expired penalties are deleted first");
    }
}
