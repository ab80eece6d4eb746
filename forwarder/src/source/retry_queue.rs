//! Retry backoff for suspected poison batches. Does no I/O: the caller passes in the time.
//!
//! A next hop that just closes the connection does not identify the batch it rejects. Even a batch that was alone on
//! the connection may be valid, so a suspect is only delayed, with capped exponential backoff.
//!
//! If several batches enter backoff with no confirmation in between, the next hop is rejecting everything. The next
//! confirmation then shortens every backoff to the initial delay.
//!
//! A batch is blamed only once the next hop has confirmed another batch. Until then, it is retried immediately if there
//! is nothing else to send.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use crate::batch::LeaseKey;

/// Limits the exponent of the backoff, so that its factor cannot overflow.
const MAX_DOUBLINGS: u32 = 16;

/// Backoff delays, and the limit on batches in backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffPolicy {
    /// The initial delay. It doubles with each further backoff.
    pub initial_delay: Duration,
    /// The maximum delay.
    pub max_delay: Duration,
    /// Maximum number of batches in backoff at the same time.
    pub max_batches: usize,
    /// Number of immediate retries before the first backoff.
    pub immediate_retries: u32,
    /// Whether a batch stays in backoff even if there is nothing else to send. A link does not need this, because it
    /// has its own reconnect backoff.
    pub waits_when_idle: bool,
}

impl BackoffPolicy {
    /// The policy for a link's batches.
    pub const LINK: Self = Self {
        initial_delay: Duration::from_secs(60),
        max_delay: Duration::from_secs(3600),
        max_batches: 1000,
        immediate_retries: 0,
        waits_when_idle: false,
    };

    /// The policy for strict ordering. Later batches overtake a batch in backoff, so backoff starts only after many
    /// attempts.
    pub const IN_ORDER: Self = Self { immediate_retries: 6, ..Self::LINK };

    /// The delay after this many earlier backoffs.
    pub fn delay_after(&self, earlier_backoffs: u32) -> Duration {
        let factor = 1 << earlier_backoffs.min(MAX_DOUBLINGS);
        self.initial_delay.saturating_mul(factor).min(self.max_delay)
    }
}

/// The batches of one link that are in retry backoff. `T` is the data that the owner keeps for each batch.
#[derive(Debug)]
pub struct RetryQueue<T> {
    policy: BackoffPolicy,
    /// Batches in backoff, ordered by retry time.
    in_backoff: BTreeMap<(Instant, LeaseKey), T>,
    /// Retry history of the batches that have failed since the next hop last responded to them.
    histories: HashMap<LeaseKey, BatchRetryHistory>,
    /// Number of batches that entered backoff since the last response.
    streak_len: u32,
}

/// The retry history of one batch.
#[derive(Debug, Default)]
struct BatchRetryHistory {
    /// Number of failed attempts counted against the batch.
    failures: u32,
    /// Whether the next hop has accepted other batches since this one entered backoff.
    is_blamed: bool,
    /// Whether the batch entered backoff after the next hop's last response.
    is_in_streak: bool,
}

impl<T> RetryQueue<T> {
    /// Creates an empty queue.
    pub fn new(policy: BackoffPolicy) -> Self {
        Self {
            policy,
            in_backoff: BTreeMap::new(),
            histories: HashMap::new(),
            streak_len: 0,
        }
    }

    /// Whether the queue belongs to a link rather than to subscribers.
    pub fn is_for_link(&self) -> bool {
        !self.policy.waits_when_idle
    }

    /// Puts a batch into backoff. Returns `data` as the error if the queue is full or the batch has immediate retries
    /// left. The caller then resends the batch immediately.
    pub fn back_off(&mut self, key: LeaseKey, data: T, now: Instant) -> Result<(), T> {
        if self.in_backoff.len() >= self.policy.max_batches {
            return Err(data);
        }

        self.prune_retry_histories();
        let record = self.histories.entry(key).or_default();

        // Further failures do not count against a batch while the next hop accepts no other batch.
        if record.failures <= self.policy.immediate_retries || record.is_blamed {
            record.failures += 1;
        }

        let Some(earlier_backoffs) = record.failures.checked_sub(self.policy.immediate_retries + 1) else {
            return Err(data);
        };
        if !record.is_in_streak {
            record.is_in_streak = true;
            self.streak_len += 1;
        }

        let retry_at = now + self.policy.delay_after(earlier_backoffs);
        self.in_backoff.insert((retry_at, key), data);
        Ok(())
    }

    /// Records that the next hop responded to a batch.
    pub fn end_failure_streak(&mut self, key: LeaseKey, now: Instant) {
        self.histories.remove(&key);

        match std::mem::take(&mut self.streak_len) {
            0 => {}
            // Only one batch failed while the next hop accepts others, so the batch is to blame.
            1 => {
                for record in self.histories.values_mut() {
                    record.is_blamed = true;
                    record.is_in_streak = false;
                }
            }
            // The next hop was rejecting everything. Reset the backoff, but not the count of immediate retries.
            _ => {
                for record in self.histories.values_mut() {
                    *record = BatchRetryHistory {
                        failures: record.failures.min(self.policy.immediate_retries),
                        ..BatchRetryHistory::default()
                    };
                }
                self.cap_retry_times(now + self.policy.initial_delay);
            }
        }
    }

    /// Removes and returns a batch whose backoff has expired.
    pub fn take_due(&mut self, now: Instant) -> Option<(LeaseKey, T)> {
        let entry = self.in_backoff.first_entry()?;
        let &(retry_at, key) = entry.key();
        if retry_at > now {
            return None;
        }
        Some((key, entry.remove()))
    }

    /// Removes and returns a batch that is in backoff but not blamed. Call this when there is nothing else to send.
    pub fn take_blameless(&mut self) -> Option<(LeaseKey, T)> {
        if self.policy.waits_when_idle {
            return None;
        }

        let is_blameless = |key| self.histories.get(key).is_none_or(|record| !record.is_blamed);
        let &(retry_at, key) = self.in_backoff.keys().find(|(_, key)| is_blameless(key))?;
        let data = self.in_backoff.remove(&(retry_at, key))?;
        Some((key, data))
    }

    /// Removes and returns the first batch that matches `is_wanted`.
    pub fn take_matching(&mut self, is_wanted: impl Fn(LeaseKey, &T) -> bool) -> Option<(LeaseKey, T)> {
        let (&(retry_at, key), _) = self
            .in_backoff
            .iter()
            .find(|((_, key), data)| is_wanted(*key, data))?;
        let data = self.in_backoff.remove(&(retry_at, key))?;
        Some((key, data))
    }

    /// When the next backoff expires.
    pub fn next_retry_at(&self) -> Option<Instant> {
        self.in_backoff.first_key_value().map(|((retry_at, _), _)| *retry_at)
    }

    /// Whether a batch has failed since the next hop last responded to it.
    pub fn has_failed_before(&self, key: LeaseKey) -> bool {
        self.histories.contains_key(&key)
    }

    /// The batches in backoff.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseKey, &T)> {
        self.in_backoff.iter().map(|((_, key), data)| (*key, data))
    }

    /// Number of batches in backoff.
    pub fn len(&self) -> usize {
        self.in_backoff.len()
    }

    /// Whether no batch is in backoff.
    pub fn is_empty(&self) -> bool {
        self.in_backoff.is_empty()
    }

    /// Makes every backoff expire by `deadline`.
    fn cap_retry_times(&mut self, deadline: Instant) {
        let late_batches = self.in_backoff.split_off(&(deadline, LeaseKey(0)));
        for ((_, key), data) in late_batches {
            self.in_backoff.insert((deadline, key), data);
        }
    }

    /// Prunes the records if there are too many. A dropped batch never gets a response that would remove its record,
    /// and only the batches in backoff are known to still exist.
    fn prune_retry_histories(&mut self) {
        let max_records = 2 * self.policy.max_batches;
        if self.histories.len() > max_records {
            self.histories
                .retain(|key, _| self.in_backoff.keys().any(|(_, queued_key)| queued_key == key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn the_backoff_doubles_up_to_an_hour() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let mut now = Instant::now();

        for minutes in [1, 2, 4, 8, 16, 32, 60, 60] {
            queue.back_off(LeaseKey(1), (), now).unwrap();
            let due = now + MINUTE * minutes;
            assert_eq!(queue.next_retry_at(), Some(due));
            assert_eq!(queue.take_due(due - Duration::from_millis(1)), None);
            assert_eq!(queue.take_due(due), Some((LeaseKey(1), ())));

            // The next hop confirms another batch meanwhile.
            queue.end_failure_streak(LeaseKey(2), due);
            now = due;
        }

        queue.end_failure_streak(LeaseKey(1), now);
        assert!(!queue.has_failed_before(LeaseKey(1)));
        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.next_retry_at(), Some(now + MINUTE));
    }

    #[test]
    fn an_outage_does_not_lengthen_the_backoff() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        for _ in 0..10 {
            queue.back_off(LeaseKey(1), (), now).unwrap();
            assert!(queue.take_blameless().is_some());
        }

        queue.back_off(LeaseKey(1), (), now).unwrap();
        queue.end_failure_streak(LeaseKey(2), now);
        assert_eq!(queue.next_retry_at(), Some(now + MINUTE));
    }

    #[test]
    fn in_strict_order_a_batch_backs_off_only_after_many_attempts() {
        let mut queue = RetryQueue::new(BackoffPolicy::IN_ORDER);
        let now = Instant::now();

        for _ in 0..BackoffPolicy::IN_ORDER.immediate_retries {
            assert_eq!(queue.back_off(LeaseKey(1), (), now), Err(()));
            assert!(queue.has_failed_before(LeaseKey(1)));
        }

        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.next_retry_at(), Some(now + MINUTE));

        // The next hop also rejects a second batch.
        while queue.back_off(LeaseKey(2), (), now).is_err() {}
        queue.end_failure_streak(LeaseKey(3), now);
        queue.take_due(now + MINUTE).unwrap();
        queue.back_off(LeaseKey(1), (), now).unwrap();
    }

    #[test]
    fn backoffs_reset_once_a_next_hop_that_rejected_everything_responds() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        for round in 0..5 {
            let start = now + MINUTE * 60 * round;
            for key in 0..10 {
                queue.back_off(LeaseKey(key), (), start).unwrap();
            }
            while round < 4 && queue.take_due(start + MINUTE * 60).is_some() {}
        }

        let responded_at = now + MINUTE * 60 * 4 + MINUTE / 2;
        queue.end_failure_streak(LeaseKey(99), responded_at);
        assert_eq!(queue.len(), 10);

        while queue.take_due(responded_at + MINUTE).is_some() {}
        assert!(queue.is_empty());

        queue.back_off(LeaseKey(1), (), responded_at).unwrap();
        assert_eq!(queue.next_retry_at(), Some(responded_at + MINUTE));
    }

    #[test]
    fn the_number_of_queued_batches_and_records_is_bounded() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        let max_batches = BackoffPolicy::LINK.max_batches;
        for key in 0..max_batches as u64 {
            queue.back_off(LeaseKey(key), (), now).unwrap();
        }
        assert_eq!(queue.back_off(LeaseKey(u64::MAX), (), now), Err(()));

        for key in 0..2 * max_batches as u64 {
            queue.take_due(now + MINUTE * 60);
            queue.back_off(LeaseKey(10_000 + key), (), now).unwrap();
            assert!(queue.histories.len() <= 2 * max_batches + 1);
        }
    }

    #[test]
    fn a_batch_is_suspected_only_if_others_pass() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.take_blameless(), Some((LeaseKey(1), ())));

        queue.back_off(LeaseKey(1), (), now).unwrap();
        queue.end_failure_streak(LeaseKey(2), now);
        assert_eq!(queue.take_blameless(), None);

        // The next hop also rejected other batches, so this one is no longer blamed.
        for key in 3..5 {
            queue.back_off(LeaseKey(key), (), now).unwrap();
        }
        queue.end_failure_streak(LeaseKey(9), now);
        assert_eq!(std::iter::from_fn(|| queue.take_blameless()).count(), 3);
        assert!(queue.has_failed_before(LeaseKey(1)), "the batch still has a retry record");
    }
}
