//! Runs argon2 checks, at most two at a time, on threads that do not serve sessions. Concurrent attempts with the same
//! login and passcode share one check (single flight). The queue is bounded in total and per network, so that a
//! brute-force attack cannot lock others out.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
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

/// Held by the caller that runs a check. If it is dropped without a verdict, a waiting caller takes over.
#[derive(Debug)]
struct RunGuard {
    tag: Tag,
    verdict: watch::Sender<Option<bool>>,
    open_checks: OpenChecks,
}

/// How a caller gets its verdict.
enum CallerRole {
    /// The caller runs the check.
    Runs(RunGuard),
    /// The caller waits for another caller's check.
    Waits(Verdict),
}

impl PasscodeChecker {
    pub(super) fn new(fits: CheckPasscode) -> Self {
        Self { fits, permits: Arc::new(Semaphore::new(AT_A_TIME)), open_checks: OpenChecks::default() }
    }

    /// Returns whether `passcode` matches `hash`. `tag` identifies the combination of login, hash and passcode.
    /// `has_failed` is whether the client's `network` has recent failed logins. Cancel-safe: a check that has started
    /// continues for the other callers.
    pub(super) async fn check(
        &self,
        tag: Tag,
        (network, has_failed): (IpAddr, bool),
        hash: &Arc<StoredHash>,
        passcode: &[u8],
    ) -> Result<bool, Denied> {
        loop {
            match self.open_checks.role(tag, network, has_failed)? {
                CallerRole::Runs(guard) => return self.run(guard, Arc::clone(hash), passcode).await,
                CallerRole::Waits(mut verdict) => {
                    if let Ok(verdict) = verdict.wait_for(Option::is_some).await {
                        return verdict.ok_or(Denied::Busy);
                    }
                }
            }
        }
    }

    async fn run(&self, guard: RunGuard, hash: Arc<StoredHash>, passcode: &[u8]) -> Result<bool, Denied> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let (fits, passcode) = (Arc::clone(&self.fits), passcode.to_vec());
        let check = move || {
            let _one_of_two = permit;
            let verdict = fits(&hash, &passcode);
            guard.verdict.send_replace(Some(verdict));
            verdict
        };
        #[expect(clippy::disallowed_methods, reason = "unrelated to the spool, and at most two run at once")]
        let checked = tokio::task::spawn_blocking(check);
        // The task fails only if the runtime is shutting down.
        checked.await.map_err(|_| Denied::Busy)
    }
}

impl OpenChecks {
    fn role(&self, tag: Tag, network: IpAddr, has_failed: bool) -> Result<CallerRole, Denied> {
        let mut checks = self.0.lock();
        let most = if has_failed { OPEN_CHECKS_PER_SUSPECT } else { OPEN_CHECKS_PER_NETWORK };
        let is_full = checks.len() >= OPEN_CHECKS_MAX
            || checks.values().filter(|check| check.network == network).count() >= most;
        match checks.entry(tag) {
            Entry::Occupied(check) => Ok(CallerRole::Waits(check.get().verdict.clone())),
            Entry::Vacant(_) if is_full => Err(Denied::Busy),
            Entry::Vacant(place) => {
                let (sender, verdict) = watch::channel(None);
                place.insert(Check { network, verdict });
                Ok(CallerRole::Runs(RunGuard { tag, verdict: sender, open_checks: self.clone() }))
            }
        }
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
    use crate::users::stored_hash::tests::quick;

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
            let runs = Arc::clone(self);
            Arc::new(move |hash, passcode| {
                let now = runs.now.fetch_add(1, Ordering::SeqCst) + 1;
                runs.most.fetch_max(now, Ordering::SeqCst);
                runs.total.fetch_add(1, Ordering::SeqCst);
                #[expect(clippy::disallowed_methods, reason = "argon2 blocks its thread, too")]
                std::thread::sleep(pause);
                while runs.is_blocked.load(Ordering::SeqCst) {
                    std::thread::yield_now();
                }
                let fits = hash.fits(passcode);
                runs.now.fetch_sub(1, Ordering::SeqCst);
                fits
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
        let both = checker.permits.acquire_many(2).await.unwrap();
        let mut attempts = pin!(unconstrained(join_all(attempts)));
        assert!(attempts.as_mut().now_or_never().is_none());
        drop(both);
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
            let runs = Arc::new(Runs::default());
            let checker = PasscodeChecker::new(runs.counted(PAUSE));
            let hash = Arc::new(StoredHash::parse(&quick("right")).unwrap());
            Self { runs, checker, key: Key::draw().unwrap(), hash }
        }

        async fn check(&self, network: u32, passcode: &str) -> Result<bool, Denied> {
            let tag = self.key.tag(&[passcode.as_bytes()]);
            let from = (IpAddr::V4(network.into()), network == SUSPECT);
            self.checker.check(tag, from, &self.hash, passcode.as_bytes()).await
        }

        fn is_idle(&self) -> bool {
            self.checker.open_checks.0.lock().is_empty()
                && self.checker.permits.available_permits() == AT_A_TIME
        }
    }

    #[tokio::test]
    async fn two_checks_run_at_a_time_and_the_others_wait() {
        let rig = Rig::new();
        let guesses: Vec<String> = (0..50).map(|number| format!("guess {number}")).collect();
        let checks = guesses.iter().zip(0..).map(|(guess, network)| rig.check(network, guess));
        assert!(join_all(checks).await.iter().all(|verdict| *verdict == Ok(false)));
        assert_eq!((rig.runs.most(), rig.runs.total()), (2, 50));
        assert!(rig.is_idle());
    }

    #[tokio::test]
    async fn one_check_serves_all_identical_attempts() {
        let rig = Rig::new();
        let right = all_at_once(&rig.checker, (0..50).map(|_| rig.check(1, "right"))).await;
        assert!(right.iter().all(|verdict| *verdict == Ok(true)));
        assert_eq!(rig.runs.total(), 1);
        let wrong = all_at_once(&rig.checker, (0..50).map(|_| rig.check(1, "wrong"))).await;
        assert!(wrong.iter().all(|verdict| *verdict == Ok(false)));
        assert_eq!(rig.runs.total(), 2);
    }

    #[tokio::test]
    async fn open_checks_are_limited_per_network_and_in_total() {
        let rig = Rig::new();
        let guess = |number: u32| format!("guess {number}");
        let guesses: Vec<String> = (0..600).map(guess).collect();
        let busy = async |count: usize, network: fn(u32) -> u32| {
            let attempts =
                (0..).zip(&guesses[..count]).map(|(number, guess)| rig.check(network(number), guess));
            let verdicts = all_at_once(&rig.checker, attempts).await;
            verdicts.iter().filter(|verdict| **verdict == Err(Denied::Busy)).count()
        };
        assert_eq!(busy(40, |_| SUSPECT).await, 40 - OPEN_CHECKS_PER_SUSPECT);
        assert_eq!(busy(300, |_| 1).await, 300 - OPEN_CHECKS_PER_NETWORK);
        assert_eq!(busy(600, |number| number + 1).await, 600 - OPEN_CHECKS_MAX);
        assert!(rig.is_idle());
    }

    #[tokio::test]
    async fn a_cancelled_attempt_does_not_cancel_the_check_for_others() {
        let rig = Rig::new();
        // Both permits are in use, so the first of the two identical checks is queued, and its caller is cancelled.
        let (a, b) = (rig.check(1, "a"), rig.check(1, "b"));
        let leaves = timeout(Duration::ZERO, rig.check(1, "right"));
        let stays = rig.check(1, "right");
        let (a, b, left, stayed) = tokio::join!(a, b, leaves, stays);
        assert_eq!((a, b, stayed), (Ok(false), Ok(false), Ok(true)));
        assert!(left.is_err(), "it did not wait");
        assert_eq!(rig.runs.most(), 2);
        // If a caller is cancelled while its check is running, the check continues for the others.
        let before = rig.runs.total();
        rig.runs.is_blocked.store(true, Ordering::SeqCst);
        let mut leaves = Box::pin(rig.check(1, "c"));
        while rig.runs.total() == before {
            assert!(leaves.as_mut().now_or_never().is_none());
            yield_now().await;
        }
        drop(leaves);
        let mut stays = Box::pin(rig.check(1, "c"));
        assert!(stays.as_mut().now_or_never().is_none());
        rig.runs.is_blocked.store(false, Ordering::SeqCst);
        assert_eq!(stays.await, Ok(false));
        assert_eq!(rig.runs.total(), before + 1);
    }
}
