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

use crate::users::keyed::Tag;

/// Limits lookups by suspected attackers to 100 per second. At 10,000 per second, a dictionary attack would succeed
/// within minutes.
const ANSWER_EVERY: Duration = Duration::from_millis(10);
/// Burst allowance: unused lookups accumulate for at most this long.
const SAVED: Duration = Duration::from_secs(1);
/// Maximum number of cached incorrect passcodes.
const WRONG_MAX: usize = 256;

/// The keyed hash of one user's correct passcode. A user has only one valid passcode at a time. The tag covers the
/// login, stored hash and passcode, so changing the stored hash invalidates it.
#[derive(Debug, Default)]
pub(super) struct Remembered(Mutex<RememberedPasscode>);

#[derive(Debug, Default)]
struct RememberedPasscode {
    right: Option<Tag>,
    /// Rate limiter state. Each lookup of a possible guess advances it by [`ANSWER_EVERY`].
    next_answer_at: Option<Instant>,
}

impl Remembered {
    /// Whether `tag` is cached as correct.
    pub(super) fn knows(&self, tag: &Tag) -> bool {
        self.0.lock().is_right(tag)
    }

    /// Like [`Remembered::knows`], for an attempt that may be a guess. Also returns `false` if the rate limit is
    /// exceeded.
    pub(super) fn knows_among_guesses(&self, tag: &Tag) -> bool {
        let now = Instant::now();
        let mut cache = self.0.lock();

        let lookup_at = cache.next_answer_at.unwrap_or(now).max(now);
        let next_lookup_at = lookup_at + ANSWER_EVERY;
        if next_lookup_at > now + SAVED {
            return false;
        }

        cache.next_answer_at = Some(next_lookup_at);
        cache.is_right(tag)
    }

    /// Caches `tag` as correct.
    pub(super) fn note(&self, tag: Tag) {
        self.0.lock().right = Some(tag);
    }
}

/// The keyed hashes of the most recent incorrect passcodes, across all logins.
#[derive(Debug, Default)]
pub(super) struct WrongPasscodes(Mutex<VecDeque<Tag>>);

impl WrongPasscodes {
    /// Whether `tag` is cached as incorrect.
    pub(super) fn knows(&self, tag: &Tag) -> bool {
        self.0.lock().iter().any(|cached_tag| cached_tag.is(tag))
    }

    /// Caches `tag` as incorrect.
    pub(super) fn note(&self, tag: Tag) {
        let mut tags = self.0.lock();
        // Several sessions may have tried it at the same time.
        if tags.iter().any(|cached_tag| cached_tag.is(&tag)) {
            return;
        }

        if tags.len() == WRONG_MAX {
            tags.pop_front();
        }
        tags.push_back(tag);
    }
}

impl RememberedPasscode {
    fn is_right(&self, tag: &Tag) -> bool {
        self.right.is_some_and(|correct_tag| correct_tag.is(tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::keyed::Key;

    #[test]
    fn only_the_last_correct_passcode_is_remembered() {
        let key = Key::draw().unwrap();
        let old = key.tag(&[b"old"]);
        let new = key.tag(&[b"new"]);
        let cache = Remembered::default();
        assert!(!cache.knows(&old));

        cache.note(old);
        assert!(cache.knows(&old) && !cache.knows(&new));

        cache.note(new);
        assert!(cache.knows(&new) && !cache.knows(&old));
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_get_a_hundred_cache_lookups_per_second() {
        let correct_tag = Key::draw().unwrap().tag(&[b"right"]);
        let cache = Remembered::default();
        cache.note(correct_tag);
        let count_hits = || (0..10_000).filter(|_| cache.knows_among_guesses(&correct_tag)).count();
        assert_eq!(count_hits(), 100);

        tokio::time::advance(Duration::from_millis(100)).await;
        assert_eq!(count_hits(), 10);

        tokio::time::advance(Duration::from_secs(3600)).await;
        assert_eq!(count_hits(), 100, "the allowance never exceeds that of one second");
        assert!(cache.knows(&correct_tag), "clients that do not guess are not limited");
    }
}
