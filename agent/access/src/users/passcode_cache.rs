//! Caches each user's correct passcode and recent incorrect ones. Traditional producers connect once per metric, and an
//! argon2 check takes tens of milliseconds.
//!
//! A cached passcode is accepted even while its address is in backoff after failed logins, so one client cannot lock
//! out others behind the same address. These lookups are rate-limited, because they would speed up a brute-force
//! attack.
//!
//! A producer with an outdated passcode retries it indefinitely. Repeating the rejection reveals nothing new, so it is
//! served from the cache. Otherwise that producer would use up the checks of other clients at its address.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::users::keyed_hash::HmacTag;

/// Limits lookups by suspected attackers to 100 per second. At 10,000 per second, a dictionary attack would succeed
/// within minutes.
const MIN_LOOKUP_INTERVAL: Duration = Duration::from_millis(10);
/// Burst allowance: unused lookups accumulate for at most this long.
const LOOKUP_BURST_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of cached incorrect passcodes.
const MAX_WRONG_PASSCODES: usize = 256;

/// The keyed hash of one user's correct passcode. A user has only one valid passcode at a time. The tag covers the
/// login, stored hash and passcode, so changing the stored hash invalidates it.
#[derive(Debug, Default)]
pub(super) struct CorrectPasscodeCache(Mutex<PasscodeCacheState>);

#[derive(Debug, Default)]
struct PasscodeCacheState {
    correct_tag: Option<HmacTag>,
    /// Rate limiter state. Each lookup of a possible guess advances it by [`MIN_LOOKUP_INTERVAL`].
    ///
    /// It may run ahead of the clock by at most [`LOOKUP_BURST_WINDOW`]. After a quiet second, 100 lookups can
    /// therefore be made at once, and then one every 10 ms.
    next_lookup_at: Option<Instant>,
}

impl CorrectPasscodeCache {
    /// Whether `tag` is cached as correct.
    pub(super) fn contains(&self, tag: &HmacTag) -> bool {
        self.0.lock().is_correct(tag)
    }

    /// Like [`CorrectPasscodeCache::contains`], for an attempt that may be a guess. Also returns `false` if the rate
    /// limit is exceeded.
    pub(super) fn look_up_rate_limited(&self, tag: &HmacTag) -> bool {
        let now = Instant::now();
        let mut cache = self.0.lock();

        let lookup_at = cache.next_lookup_at.unwrap_or(now).max(now);
        let next_lookup_at = lookup_at + MIN_LOOKUP_INTERVAL;
        if next_lookup_at > now + LOOKUP_BURST_WINDOW {
            return false;
        }

        cache.next_lookup_at = Some(next_lookup_at);
        cache.is_correct(tag)
    }

    /// Caches `tag` as correct.
    pub(super) fn replace(&self, tag: HmacTag) {
        self.0.lock().correct_tag = Some(tag);
    }
}

/// The keyed hashes of the most recent incorrect passcodes, across all logins.
#[derive(Debug, Default)]
pub(super) struct WrongPasscodeCache(Mutex<VecDeque<HmacTag>>);

impl WrongPasscodeCache {
    /// Whether `tag` is cached as incorrect.
    pub(super) fn contains(&self, tag: &HmacTag) -> bool {
        self.0
            .lock()
            .iter()
            .any(|cached_tag| cached_tag.constant_time_eq(tag))
    }

    /// Caches `tag` as incorrect.
    pub(super) fn insert(&self, tag: HmacTag) {
        let mut tags = self.0.lock();
        // Several sessions may have tried it at the same time.
        if tags.iter().any(|cached_tag| cached_tag.constant_time_eq(&tag)) {
            return;
        }

        if tags.len() == MAX_WRONG_PASSCODES {
            tags.pop_front();
        }
        tags.push_back(tag);
    }
}

impl PasscodeCacheState {
    fn is_correct(&self, tag: &HmacTag) -> bool {
        self.correct_tag
            .is_some_and(|correct_tag| correct_tag.constant_time_eq(tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::keyed_hash::HmacKey;

    #[test]
    fn only_the_last_correct_passcode_is_cached() {
        let key = HmacKey::generate().unwrap();
        let old = key.compute_tag(&[b"old"]);
        let new = key.compute_tag(&[b"new"]);
        let cache = CorrectPasscodeCache::default();
        assert!(!cache.contains(&old));

        cache.replace(old);
        assert!(cache.contains(&old) && !cache.contains(&new));

        cache.replace(new);
        assert!(cache.contains(&new) && !cache.contains(&old));
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_get_a_hundred_cache_lookups_per_second() {
        let correct_tag = HmacKey::generate().unwrap().compute_tag(&[b"right"]);
        let cache = CorrectPasscodeCache::default();
        cache.replace(correct_tag);
        let count_hits = || {
            (0..10_000)
                .filter(|_| cache.look_up_rate_limited(&correct_tag))
                .count()
        };
        assert_eq!(count_hits(), 100);

        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(count_hits(), 10);

        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(count_hits(), 100, "the allowance never exceeds that of one second");
        assert!(cache.contains(&correct_tag), "clients that do not guess are not limited");
    }
}
