//! Runs argon2 checks, at most two at a time, on threads that do not serve sessions. Concurrent attempts with the same
//! login and passcode share one check (single flight). The queue is bounded in total and per network, so that a
//! brute-force attack cannot lock others out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::users::error::AuthenticationError;
use crate::users::keyed_hash::HmacTag;
use crate::users::stored_hash::StoredPasscodeHash;

/// Maximum number of concurrent checks. Each needs 19 MiB and 20 ms by default, or more up to the hash cost limits.
const MAX_RUNNING_CHECKS: usize = 2;
/// Maximum number of running and queued checks. At 20 ms each, the last waits for 5 s.
const MAX_PENDING_CHECKS: usize = 512;
/// Maximum number of running and queued checks per network. After an agent restart, all producers at a site log in at
/// once.
const MAX_CHECKS_PER_NETWORK: usize = 128;
/// The per-network limit after recent failed logins.
const MAX_CHECKS_PER_FAILING_NETWORK: usize = 16;

/// The function that checks a passcode. Tests pass in one that counts its calls.
pub(super) type VerifyPasscodeFn = Arc<dyn Fn(&StoredPasscodeHash, &[u8]) -> bool + Send + Sync>;

/// Checks passcodes against hashes. Cheap to clone.
#[derive(Clone)]
pub(super) struct PasscodeChecker {
    verify: VerifyPasscodeFn,
    permits: Arc<Semaphore>,
    pending_checks: PendingPasscodeChecks,
}

/// The running and queued checks.
#[derive(Debug, Clone, Default)]
struct PendingPasscodeChecks(Arc<Mutex<HashMap<HmacTag, PendingPasscodeCheck>>>);

/// A running or queued check.
#[derive(Debug)]
struct PendingPasscodeCheck {
    network: IpAddr,
    outcome: PasscodeMatchReceiver,
}

/// The result of a check, or `None` until it is known.
type PasscodeMatchReceiver = watch::Receiver<Option<bool>>;

/// Held by the caller that runs a check. If it is dropped without an outcome, a waiting caller takes over.
#[derive(Debug)]
struct PasscodeCheckGuard {
    tag: HmacTag,
    outcome: watch::Sender<Option<bool>>,
    pending_checks: PendingPasscodeChecks,
}

/// How a caller gets the outcome of its check.
enum SharedPasscodeCheckRole {
    /// The caller runs the check.
    Leader(PasscodeCheckGuard),
    /// The caller waits for another caller's check.
    Follower(PasscodeMatchReceiver),
}

impl PasscodeChecker {
    pub(super) fn new(verify: VerifyPasscodeFn) -> Self {
        Self {
            verify,
            permits: Arc::new(Semaphore::new(MAX_RUNNING_CHECKS)),
            pending_checks: PendingPasscodeChecks::default(),
        }
    }

    /// Returns whether `passcode` matches `hash`. `tag` identifies the combination of login, hash and passcode.
    /// `has_recent_failures` is whether logins from the client's `network` have failed recently. Cancel-safe: a check
    /// that has started continues for the other callers.
    pub(super) async fn verify_passcode(
        &self,
        tag: HmacTag,
        network: IpAddr,
        has_recent_failures: bool,
        hash: &Arc<StoredPasscodeHash>,
        passcode: &[u8],
    ) -> Result<bool, AuthenticationError> {
        loop {
            match self
                .pending_checks
                .join_or_register(tag, network, has_recent_failures)?
            {
                SharedPasscodeCheckRole::Leader(guard) => {
                    return self.run_check(guard, Arc::clone(hash), passcode).await;
                }
                SharedPasscodeCheckRole::Follower(mut receiver) => {
                    // The wait fails if the other caller was cancelled before its check started.
                    if let Ok(outcome) = receiver.wait_for(Option::is_some).await {
                        return outcome.ok_or(AuthenticationError::Busy);
                    }
                }
            }
        }
    }

    async fn run_check(
        &self,
        guard: PasscodeCheckGuard,
        hash: Arc<StoredPasscodeHash>,
        passcode: &[u8],
    ) -> Result<bool, AuthenticationError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;

        let verify = Arc::clone(&self.verify);
        let passcode = passcode.to_vec();
        let check = move || {
            // The check owns the permit, because it outlives a cancelled caller.
            let _permit = permit;
            let is_match = verify(&hash, &passcode);
            guard.outcome.send_replace(Some(is_match));
            is_match
        };

        #[expect(clippy::disallowed_methods, reason = "unrelated to the spool, and at most two run at once")]
        let task = tokio::task::spawn_blocking(check);
        // The task fails only if the runtime is shutting down.
        task.await.map_err(|_| AuthenticationError::Busy)
    }
}

impl PendingPasscodeChecks {
    /// Joins the check for `tag`, or registers a new check if the limits allow it.
    fn join_or_register(
        &self,
        tag: HmacTag,
        network: IpAddr,
        has_recent_failures: bool,
    ) -> Result<SharedPasscodeCheckRole, AuthenticationError> {
        let mut checks = self.0.lock();
        if let Some(check) = checks.get(&tag) {
            return Ok(SharedPasscodeCheckRole::Follower(check.outcome.clone()));
        }
        if checks.len() >= MAX_PENDING_CHECKS {
            return Err(AuthenticationError::Busy);
        }

        let network_limit = if has_recent_failures {
            MAX_CHECKS_PER_FAILING_NETWORK
        } else {
            MAX_CHECKS_PER_NETWORK
        };
        let network_checks = checks.values().filter(|check| check.network == network).count();
        if network_checks >= network_limit {
            return Err(AuthenticationError::Busy);
        }

        let (sender, receiver) = watch::channel(None);
        checks.insert(tag, PendingPasscodeCheck { network, outcome: receiver });
        Ok(SharedPasscodeCheckRole::Leader(PasscodeCheckGuard {
            tag,
            outcome: sender,
            pending_checks: self.clone(),
        }))
    }
}

impl Drop for PasscodeCheckGuard {
    fn drop(&mut self) {
        self.pending_checks.0.lock().remove(&self.tag);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::pin::pin;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use tokio::task::{unconstrained, yield_now};
    use tokio::time::timeout;

    use super::*;
    use crate::users::keyed_hash::HmacKey;
    use crate::users::quick_hash;

    /// Counts the checks of a test.
    #[derive(Debug, Default)]
    pub(in crate::users) struct PasscodeCheckCounter {
        running: AtomicUsize,
        max_concurrent: AtomicUsize,
        total: AtomicUsize,
        /// No check completes while this is set.
        is_blocked: AtomicBool,
    }

    impl PasscodeCheckCounter {
        /// A check that takes `pause` longer than the real one, and is counted.
        pub(in crate::users) fn counting_verifier(self: &Arc<Self>, pause: Duration) -> VerifyPasscodeFn {
            let counter = Arc::clone(self);
            Arc::new(move |hash, passcode| {
                let running = counter.running.fetch_add(1, Ordering::SeqCst) + 1;
                counter.max_concurrent.fetch_max(running, Ordering::SeqCst);
                counter.total.fetch_add(1, Ordering::SeqCst);

                #[expect(clippy::disallowed_methods, reason = "argon2 blocks its thread, too")]
                std::thread::sleep(pause);
                while counter.is_blocked.load(Ordering::SeqCst) {
                    std::thread::yield_now();
                }

                let is_match = hash.verify_passcode(passcode);
                counter.running.fetch_sub(1, Ordering::SeqCst);
                is_match
            })
        }

        pub(in crate::users) fn max_concurrent(&self) -> usize {
            self.max_concurrent.load(Ordering::SeqCst)
        }

        pub(in crate::users) fn total(&self) -> usize {
            self.total.load(Ordering::SeqCst)
        }
    }

    /// Starts all `attempts` before the first check can run, then lets them finish.
    pub(in crate::users) async fn run_simultaneously<F: Future>(
        checker: &PasscodeChecker,
        attempts: impl Iterator<Item = F>,
    ) -> Vec<F::Output> {
        let all_permits = checker.permits.acquire_many(2).await.unwrap();
        let mut attempts = pin!(unconstrained(join_all(attempts)));
        assert!(attempts.as_mut().now_or_never().is_none());

        drop(all_permits);
        attempts.await
    }

    /// A network with recent failed logins.
    const FAILING_NETWORK: u32 = 0;
    const CHECK_DELAY: Duration = Duration::from_millis(5);

    struct CheckerFixture {
        counter: Arc<PasscodeCheckCounter>,
        checker: PasscodeChecker,
        key: HmacKey,
        hash: Arc<StoredPasscodeHash>,
    }

    impl CheckerFixture {
        fn new() -> Self {
            let counter = Arc::new(PasscodeCheckCounter::default());
            let checker = PasscodeChecker::new(counter.counting_verifier(CHECK_DELAY));
            let hash = Arc::new(StoredPasscodeHash::parse(&quick_hash("right")).unwrap());
            Self { counter, checker, key: HmacKey::generate().unwrap(), hash }
        }

        async fn check(&self, network: u32, passcode: &str) -> Result<bool, AuthenticationError> {
            let tag = self.key.compute_tag(&[passcode.as_bytes()]);
            let address = IpAddr::V4(network.into());
            let has_recent_failures = network == FAILING_NETWORK;
            self.checker
                .verify_passcode(tag, address, has_recent_failures, &self.hash, passcode.as_bytes())
                .await
        }

        fn is_idle(&self) -> bool {
            self.checker.pending_checks.0.lock().is_empty()
                && self.checker.permits.available_permits() == MAX_RUNNING_CHECKS
        }
    }

    #[tokio::test]
    async fn two_checks_run_at_a_time_and_the_others_wait() {
        let fixture = CheckerFixture::new();
        let guesses: Vec<String> = (0..50).map(|number| format!("guess {number}")).collect();

        let checks = guesses
            .iter()
            .zip(0..)
            .map(|(guess, network)| fixture.check(network, guess));
        assert!(join_all(checks).await.iter().all(|outcome| *outcome == Ok(false)));
        assert_eq!((fixture.counter.max_concurrent(), fixture.counter.total()), (2, 50));
        assert!(fixture.is_idle());
    }

    #[tokio::test]
    async fn one_check_serves_all_identical_attempts() {
        let fixture = CheckerFixture::new();

        let right = run_simultaneously(&fixture.checker, (0..50).map(|_| fixture.check(1, "right"))).await;
        assert!(right.iter().all(|outcome| *outcome == Ok(true)));
        assert_eq!(fixture.counter.total(), 1);

        let wrong = run_simultaneously(&fixture.checker, (0..50).map(|_| fixture.check(1, "wrong"))).await;
        assert!(wrong.iter().all(|outcome| *outcome == Ok(false)));
        assert_eq!(fixture.counter.total(), 2);
    }

    #[tokio::test]
    async fn open_checks_are_limited_per_network_and_in_total() {
        let fixture = CheckerFixture::new();
        let guess = |number: u32| format!("guess {number}");
        let guesses: Vec<String> = (0..600).map(guess).collect();
        let count_busy = async |count: usize, network: fn(u32) -> u32| {
            let attempts = (0..)
                .zip(&guesses[..count])
                .map(|(number, guess)| fixture.check(network(number), guess));
            let outcomes = run_simultaneously(&fixture.checker, attempts).await;
            outcomes
                .iter()
                .filter(|outcome| **outcome == Err(AuthenticationError::Busy))
                .count()
        };

        assert_eq!(count_busy(40, |_| FAILING_NETWORK).await, 40 - MAX_CHECKS_PER_FAILING_NETWORK);
        assert_eq!(count_busy(300, |_| 1).await, 300 - MAX_CHECKS_PER_NETWORK);
        assert_eq!(count_busy(600, |number| number + 1).await, 600 - MAX_PENDING_CHECKS);
        assert!(fixture.is_idle());
    }

    #[tokio::test]
    async fn a_cancelled_attempt_does_not_cancel_the_check_for_others() {
        let fixture = CheckerFixture::new();

        // Both permits are in use, so the first of the two identical checks is queued, and its caller is cancelled.
        let a = fixture.check(1, "a");
        let b = fixture.check(1, "b");
        let cancelled_check = timeout(Duration::ZERO, fixture.check(1, "right"));
        let remaining_check = fixture.check(1, "right");
        let (a, b, cancelled_outcome, remaining_outcome) =
            tokio::join!(a, b, cancelled_check, remaining_check);
        assert_eq!((a, b, remaining_outcome), (Ok(false), Ok(false), Ok(true)));
        assert!(cancelled_outcome.is_err(), "it did not wait");
        assert_eq!(fixture.counter.max_concurrent(), 2);

        // If a caller is cancelled while its check is running, the check continues for the others.
        let checks_before = fixture.counter.total();
        fixture.counter.is_blocked.store(true, Ordering::SeqCst);
        let mut cancelled_check = Box::pin(fixture.check(1, "c"));
        while fixture.counter.total() == checks_before {
            assert!(cancelled_check.as_mut().now_or_never().is_none());
            yield_now().await;
        }
        drop(cancelled_check);

        let mut remaining_check = Box::pin(fixture.check(1, "c"));
        assert!(remaining_check.as_mut().now_or_never().is_none());
        fixture.counter.is_blocked.store(false, Ordering::SeqCst);
        assert_eq!(remaining_check.await, Ok(false));
        assert_eq!(fixture.counter.total(), checks_before + 1);
    }
}
