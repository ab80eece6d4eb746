//! Runs argon2 checks, at most two at a time, on threads that do not serve sessions. Concurrent attempts with the same
//! login and passcode share one check (single flight). The queue is bounded in total and per network, so that a
//! brute-force attack cannot lock others out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::users::denied::Denied;
use crate::users::keyed::Tag;
use crate::users::stored_hash::StoredHash;

/// Maximum number of concurrent checks. Each needs 19 MiB and 20 ms by default, or more up to the hash cost limits.
const AT_A_TIME: usize = 2;
/// Maximum number of running and queued checks. At 20 ms each, the last waits for 5 s.
const OPEN_CHECKS_MAX: usize = 512;
/// Maximum number of running and queued checks per network. After an agent restart, all producers at a site log in at
/// once.
const OPEN_CHECKS_PER_NETWORK: usize = 128;
/// The per-network limit after recent failed logins.
const OPEN_CHECKS_PER_SUSPECT: usize = 16;

/// The function that checks a passcode. Tests pass in one that counts its calls.
pub(super) type CheckPasscode = Arc<dyn Fn(&StoredHash, &[u8]) -> bool + Send + Sync>;

/// Checks passcodes against hashes. Cheap to clone.
#[derive(Clone)]
pub(super) struct PasscodeChecker {
    fits: CheckPasscode,
    permits: Arc<Semaphore>,
    open_checks: OpenChecks,
}

/// The running and queued checks.
#[derive(Debug, Clone, Default)]
struct OpenChecks(Arc<Mutex<HashMap<Tag, Check>>>);

/// A running or queued check.
#[derive(Debug)]
struct Check {
    network: IpAddr,
    verdict: Verdict,
}

/// The result of a check, or `None` until it is known.
type Verdict = watch::Receiver<Option<bool>>;

/// Held by the caller that runs a check. If it is dropped without an outcome, a waiting caller takes over.
#[derive(Debug)]
struct RunGuard {
    tag: Tag,
    verdict: watch::Sender<Option<bool>>,
    open_checks: OpenChecks,
}

/// How a caller gets the outcome of its check.
enum CallerRole {
    /// The caller runs the check.
    Runs(RunGuard),
    /// The caller waits for another caller's check.
    Waits(Verdict),
}

impl PasscodeChecker {
    pub(super) fn new(verify: CheckPasscode) -> Self {
        Self {
            fits: verify,
            permits: Arc::new(Semaphore::new(AT_A_TIME)),
            open_checks: OpenChecks::default(),
        }
    }

    /// Returns whether `passcode` matches `hash`. `tag` identifies the combination of login, hash and passcode.
    /// `has_recent_failures` is whether logins from the client's `network` have failed recently. Cancel-safe: a check
    /// that has started continues for the other callers.
    pub(super) async fn check(
        &self,
        tag: Tag,
        network: IpAddr,
        has_recent_failures: bool,
        hash: &Arc<StoredHash>,
        passcode: &[u8],
    ) -> Result<bool, Denied> {
        loop {
            match self.open_checks.role(tag, network, has_recent_failures)? {
                CallerRole::Runs(guard) => return self.run(guard, Arc::clone(hash), passcode).await,
                CallerRole::Waits(mut receiver) => {
                    // The wait fails if the other caller was cancelled before its check started.
                    if let Ok(outcome) = receiver.wait_for(Option::is_some).await {
                        return outcome.ok_or(Denied::Busy);
                    }
                }
            }
        }
    }

    async fn run(&self, guard: RunGuard, hash: Arc<StoredHash>, passcode: &[u8]) -> Result<bool, Denied> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;

        let verify = Arc::clone(&self.fits);
        let passcode = passcode.to_vec();
        let check = move || {
            // The check owns the permit, because it outlives a cancelled caller.
            let _permit = permit;
            let is_match = verify(&hash, &passcode);
            guard.verdict.send_replace(Some(is_match));
            is_match
        };

        #[expect(clippy::disallowed_methods, reason = "unrelated to the spool, and at most two run at once")]
        let task = tokio::task::spawn_blocking(check);
        // The task fails only if the runtime is shutting down.
        task.await.map_err(|_| Denied::Busy)
    }
}

impl OpenChecks {
    /// Joins the check for `tag`, or registers a new check if the limits allow it.
    fn role(&self, tag: Tag, network: IpAddr, has_recent_failures: bool) -> Result<CallerRole, Denied> {
        let mut checks = self.0.lock();
        if let Some(check) = checks.get(&tag) {
            return Ok(CallerRole::Waits(check.verdict.clone()));
        }
        if checks.len() >= OPEN_CHECKS_MAX {
            return Err(Denied::Busy);
        }

        let network_limit =
            if has_recent_failures { OPEN_CHECKS_PER_SUSPECT } else { OPEN_CHECKS_PER_NETWORK };
        let network_checks = checks.values().filter(|check| check.network == network).count();
        if network_checks >= network_limit {
            return Err(Denied::Busy);
        }

        let (sender, receiver) = watch::channel(None);
        checks.insert(tag, Check { network, verdict: receiver });
        Ok(CallerRole::Runs(RunGuard { tag, verdict: sender, open_checks: self.clone() }))
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        self.open_checks.0.lock().remove(&self.tag);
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
    use crate::users::keyed::Key;
    use crate::users::stored_hash::tests::quick_hash;

    /// Counts the checks of a test.
    #[derive(Debug, Default)]
    pub(in crate::users) struct Runs {
        now: AtomicUsize,
        most: AtomicUsize,
        total: AtomicUsize,
        /// No check completes while this is set.
        is_blocked: AtomicBool,
    }

    impl Runs {
        /// A check that takes `pause` longer than the real one, and is counted.
        pub(in crate::users) fn counted(self: &Arc<Self>, pause: Duration) -> CheckPasscode {
            let counter = Arc::clone(self);
            Arc::new(move |hash, passcode| {
                let running = counter.now.fetch_add(1, Ordering::SeqCst) + 1;
                counter.most.fetch_max(running, Ordering::SeqCst);
                counter.total.fetch_add(1, Ordering::SeqCst);

                #[expect(clippy::disallowed_methods, reason = "argon2 blocks its thread, too")]
                std::thread::sleep(pause);
                while counter.is_blocked.load(Ordering::SeqCst) {
                    std::thread::yield_now();
                }

                let is_match = hash.fits(passcode);
                counter.now.fetch_sub(1, Ordering::SeqCst);
                is_match
            })
        }

        pub(in crate::users) fn most(&self) -> usize {
            self.most.load(Ordering::SeqCst)
        }

        pub(in crate::users) fn total(&self) -> usize {
            self.total.load(Ordering::SeqCst)
        }
    }

    /// Starts all `attempts` before the first check can run, then lets them finish.
    pub(in crate::users) async fn all_at_once<F: Future>(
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
    const SUSPECT: u32 = 0;
    const PAUSE: Duration = Duration::from_millis(5);

    struct Rig {
        runs: Arc<Runs>,
        checker: PasscodeChecker,
        key: Key,
        hash: Arc<StoredHash>,
    }

    impl Rig {
        fn new() -> Self {
            let counter = Arc::new(Runs::default());
            let checker = PasscodeChecker::new(counter.counted(PAUSE));
            let hash = Arc::new(StoredHash::parse(&quick_hash("right")).unwrap());
            Self { runs: counter, checker, key: Key::draw().unwrap(), hash }
        }

        async fn check(&self, network: u32, passcode: &str) -> Result<bool, Denied> {
            let tag = self.key.tag(&[passcode.as_bytes()]);
            let address = IpAddr::V4(network.into());
            let has_recent_failures = network == SUSPECT;
            self.checker.check(tag, address, has_recent_failures, &self.hash, passcode.as_bytes()).await
        }

        fn is_idle(&self) -> bool {
            self.checker.open_checks.0.lock().is_empty()
                && self.checker.permits.available_permits() == AT_A_TIME
        }
    }

    #[tokio::test]
    async fn two_checks_run_at_a_time_and_the_others_wait() {
        let fixture = Rig::new();
        let guesses: Vec<String> = (0..50).map(|number| format!("guess {number}")).collect();

        let checks = guesses.iter().zip(0..).map(|(guess, network)| fixture.check(network, guess));
        assert!(join_all(checks).await.iter().all(|outcome| *outcome == Ok(false)));
        assert_eq!((fixture.runs.most(), fixture.runs.total()), (2, 50));
        assert!(fixture.is_idle());
    }

    #[tokio::test]
    async fn one_check_serves_all_identical_attempts() {
        let fixture = Rig::new();

        let right = all_at_once(&fixture.checker, (0..50).map(|_| fixture.check(1, "right"))).await;
        assert!(right.iter().all(|outcome| *outcome == Ok(true)));
        assert_eq!(fixture.runs.total(), 1);

        let wrong = all_at_once(&fixture.checker, (0..50).map(|_| fixture.check(1, "wrong"))).await;
        assert!(wrong.iter().all(|outcome| *outcome == Ok(false)));
        assert_eq!(fixture.runs.total(), 2);
    }

    #[tokio::test]
    async fn open_checks_are_limited_per_network_and_in_total() {
        let fixture = Rig::new();
        let guess = |number: u32| format!("guess {number}");
        let guesses: Vec<String> = (0..600).map(guess).collect();
        let count_busy = async |count: usize, network: fn(u32) -> u32| {
            let attempts =
                (0..).zip(&guesses[..count]).map(|(number, guess)| fixture.check(network(number), guess));
            let outcomes = all_at_once(&fixture.checker, attempts).await;
            outcomes.iter().filter(|outcome| **outcome == Err(Denied::Busy)).count()
        };

        assert_eq!(count_busy(40, |_| SUSPECT).await, 40 - OPEN_CHECKS_PER_SUSPECT);
        assert_eq!(count_busy(300, |_| 1).await, 300 - OPEN_CHECKS_PER_NETWORK);
        assert_eq!(count_busy(600, |number| number + 1).await, 600 - OPEN_CHECKS_MAX);
        assert!(fixture.is_idle());
    }

    #[tokio::test]
    async fn a_cancelled_attempt_does_not_cancel_the_check_for_others() {
        let fixture = Rig::new();

        // Both permits are in use, so the first of the two identical checks is queued, and its caller is cancelled.
        let a = fixture.check(1, "a");
        let b = fixture.check(1, "b");
        let cancelled_check = timeout(Duration::ZERO, fixture.check(1, "right"));
        let remaining_check = fixture.check(1, "right");
        let (a, b, cancelled_outcome, remaining_outcome) =
            tokio::join!(a, b, cancelled_check, remaining_check);
        assert_eq!((a, b, remaining_outcome), (Ok(false), Ok(false), Ok(true)));
        assert!(cancelled_outcome.is_err(), "it did not wait");
        assert_eq!(fixture.runs.most(), 2);

        // If a caller is cancelled while its check is running, the check continues for the others.
        let checks_before = fixture.runs.total();
        fixture.runs.is_blocked.store(true, Ordering::SeqCst);
        let mut cancelled_check = Box::pin(fixture.check(1, "c"));
        while fixture.runs.total() == checks_before {
            assert!(cancelled_check.as_mut().now_or_never().is_none());
            yield_now().await;
        }
        drop(cancelled_check);

        let mut remaining_check = Box::pin(fixture.check(1, "c"));
        assert!(remaining_check.as_mut().now_or_never().is_none());
        fixture.runs.is_blocked.store(false, Ordering::SeqCst);
        assert_eq!(remaining_check.await, Ok(false));
        assert_eq!(fixture.runs.total(), checks_before + 1);
    }
}
