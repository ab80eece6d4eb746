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
    pub first: Duration,
    /// The maximum delay.
    pub longest: Duration,
    /// Maximum number of batches in backoff at the same time.
    pub count_max: usize,
    /// Number of immediate retries before the first backoff.
    pub at_once: u32,
    /// Whether a batch stays in backoff even if there is nothing else to send. A link does not need this, because it
    /// has its own reconnect backoff.
    pub always: bool,
}

impl BackoffPolicy {
    /// The policy for a link's batches.
    pub const LINK: Self = Self {
        first: Duration::from_secs(60),
        longest: Duration::from_secs(3600),
        count_max: 1000,
        at_once: 0,
        always: false,
    };

    /// The policy for strict ordering. Later batches overtake a batch in backoff, so backoff starts only after many
    /// attempts.
    pub const IN_ORDER: Self = Self { at_once: 6, ..Self::LINK };

    /// The delay after this many earlier backoffs.
    pub fn length(&self, earlier_backoffs: u32) -> Duration {
        let factor = 1 << earlier_backoffs.min(MAX_DOUBLINGS);
        self.first.saturating_mul(factor).min(self.longest)
    }
}

/// The batches of one link that are in retry backoff. `T` is the data that the owner keeps for each batch.
#[derive(Debug)]
pub struct RetryQueue<T> {
    rule: BackoffPolicy,
    /// Batches in backoff, ordered by retry time.
    asleep: BTreeMap<(Instant, LeaseKey), T>,
    /// Retry history of the batches that have failed since the next hop last responded to them.
    records: HashMap<LeaseKey, Record>,
    /// Number of batches that entered backoff since the last response.
    in_a_row: u32,
}

/// The retry history of one batch.
#[derive(Debug, Default)]
struct Record {
    /// Number of failed attempts counted against the batch.
    returns: u32,
    /// Whether the next hop has accepted other batches since this one entered backoff.
    others_passed: bool,
    /// Whether the batch entered backoff after the next hop's last response.
    is_in_row: bool,
}

impl<T> RetryQueue<T> {
    /// Creates an empty queue.
    pub fn new(policy: BackoffPolicy) -> Self {
        Self { rule: policy, asleep: BTreeMap::new(), records: HashMap::new(), in_a_row: 0 }
    }

    /// Whether the queue belongs to a link rather than to subscribers.
    pub fn is_of_link(&self) -> bool {
        !self.rule.always
    }

    /// Puts a batch into backoff. Returns `data` as the error if the queue is full or the batch has immediate retries
    /// left. The caller then resends the batch immediately.
    pub fn back_off(&mut self, key: LeaseKey, data: T, now: Instant) -> Result<(), T> {
        if self.asleep.len() >= self.rule.count_max {
            return Err(data);
        }

        self.forget_old();
        let record = self.records.entry(key).or_default();

        // Further failures do not count against a batch while the next hop accepts no other batch.
        if record.returns <= self.rule.at_once || record.others_passed {
            record.returns += 1;
        }

        let Some(earlier_backoffs) = record.returns.checked_sub(self.rule.at_once + 1) else {
            return Err(data);
        };
        if !record.is_in_row {
            record.is_in_row = true;
            self.in_a_row += 1;
        }

        let retry_at = now + self.rule.length(earlier_backoffs);
        self.asleep.insert((retry_at, key), data);
        Ok(())
    }

    /// Records that the next hop responded to a batch.
    pub fn answered(&mut self, key: LeaseKey, now: Instant) {
        self.records.remove(&key);

        match std::mem::take(&mut self.in_a_row) {
            0 => {}
            // Only one batch failed while the next hop accepts others, so the batch is to blame.
            1 => {
                for record in self.records.values_mut() {
                    record.others_passed = true;
                    record.is_in_row = false;
                }
            }
            // The next hop was rejecting everything. Reset the backoff, but not the count of immediate retries.
            _ => {
                for record in self.records.values_mut() {
                    *record = Record { returns: record.returns.min(self.rule.at_once), ..Record::default() };
                }
                self.shorten(now + self.rule.first);
            }
        }
    }

    /// Removes and returns a batch whose backoff has expired.
    pub fn take_due(&mut self, now: Instant) -> Option<(LeaseKey, T)> {
        let entry = self.asleep.first_entry()?;
        let &(retry_at, key) = entry.key();
        if retry_at > now {
            return None;
        }
        Some((key, entry.remove()))
    }

    /// Removes and returns a batch that is in backoff but not blamed. Call this when there is nothing else to send.
    pub fn take_blameless(&mut self) -> Option<(LeaseKey, T)> {
        if self.rule.always {
            return None;
        }

        let is_blameless = |key| self.records.get(key).is_none_or(|record| !record.others_passed);
        let &(retry_at, key) = self.asleep.keys().find(|(_, key)| is_blameless(key))?;
        let data = self.asleep.remove(&(retry_at, key))?;
        Some((key, data))
    }

    /// Removes and returns the first batch that matches `is_wanted`.
    pub fn take(&mut self, is_wanted: impl Fn(LeaseKey, &T) -> bool) -> Option<(LeaseKey, T)> {
        let (&(retry_at, key), _) = self.asleep.iter().find(|((_, key), data)| is_wanted(*key, data))?;
        let data = self.asleep.remove(&(retry_at, key))?;
        Some((key, data))
    }

    /// When the next backoff expires.
    pub fn next_due(&self) -> Option<Instant> {
        self.asleep.first_key_value().map(|((retry_at, _), _)| *retry_at)
    }

    /// Whether a batch has failed since the next hop last responded to it.
    pub fn has_come_back(&self, key: LeaseKey) -> bool {
        self.records.contains_key(&key)
    }

    /// The batches in backoff.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseKey, &T)> {
        self.asleep.iter().map(|((_, key), data)| (*key, data))
    }

    /// Number of batches in backoff.
    pub fn len(&self) -> usize {
        self.asleep.len()
    }

    /// Whether no batch is in backoff.
    pub fn is_empty(&self) -> bool {
        self.asleep.is_empty()
    }

    /// Makes every backoff expire by `deadline`.
    fn shorten(&mut self, deadline: Instant) {
        let late_batches = self.asleep.split_off(&(deadline, LeaseKey(0)));
        for ((_, key), data) in late_batches {
            self.asleep.insert((deadline, key), data);
        }
    }

    /// Prunes the records if there are too many. A dropped batch never gets a response that would remove its record,
    /// and only the batches in backoff are known to still exist.
    fn forget_old(&mut self) {
        let max_records = 2 * self.rule.count_max;
        if self.records.len() > max_records {
            self.records.retain(|key, _| self.asleep.keys().any(|(_, queued_key)| queued_key == key));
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
            assert_eq!(queue.next_due(), Some(due));
            assert_eq!(queue.take_due(due - Duration::from_millis(1)), None);
            assert_eq!(queue.take_due(due), Some((LeaseKey(1), ())));

            // The next hop confirms another batch meanwhile.
            queue.answered(LeaseKey(2), due);
            now = due;
        }

        queue.answered(LeaseKey(1), now);
        assert!(!queue.has_come_back(LeaseKey(1)));
        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.next_due(), Some(now + MINUTE));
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
        queue.answered(LeaseKey(2), now);
        assert_eq!(queue.next_due(), Some(now + MINUTE));
    }

    #[test]
    fn in_strict_order_a_batch_backs_off_only_after_many_attempts() {
        let mut queue = RetryQueue::new(BackoffPolicy::IN_ORDER);
        let now = Instant::now();

        for _ in 0..BackoffPolicy::IN_ORDER.at_once {
            assert_eq!(queue.back_off(LeaseKey(1), (), now), Err(()));
            assert!(queue.has_come_back(LeaseKey(1)));
        }

        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.next_due(), Some(now + MINUTE));

        // The next hop also rejects a second batch.
        while queue.back_off(LeaseKey(2), (), now).is_err() {}
        queue.answered(LeaseKey(3), now);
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
        queue.answered(LeaseKey(99), responded_at);
        assert_eq!(queue.len(), 10);

        while queue.take_due(responded_at + MINUTE).is_some() {}
        assert!(queue.is_empty());

        queue.back_off(LeaseKey(1), (), responded_at).unwrap();
        assert_eq!(queue.next_due(), Some(responded_at + MINUTE));
    }

    #[test]
    fn the_number_of_queued_batches_and_records_is_bounded() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        let max_batches = BackoffPolicy::LINK.count_max;
        for key in 0..max_batches as u64 {
            queue.back_off(LeaseKey(key), (), now).unwrap();
        }
        assert_eq!(queue.back_off(LeaseKey(u64::MAX), (), now), Err(()));

        for key in 0..2 * max_batches as u64 {
            queue.take_due(now + MINUTE * 60);
            queue.back_off(LeaseKey(10_000 + key), (), now).unwrap();
            assert!(queue.records.len() <= 2 * max_batches + 1);
        }
    }

    #[test]
    fn a_batch_is_suspected_only_if_others_pass() {
        let mut queue = RetryQueue::new(BackoffPolicy::LINK);
        let now = Instant::now();

        queue.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(queue.take_blameless(), Some((LeaseKey(1), ())));

        queue.back_off(LeaseKey(1), (), now).unwrap();
        queue.answered(LeaseKey(2), now);
        assert_eq!(queue.take_blameless(), None);

        // The next hop also rejected other batches, so this one is no longer blamed.
        for key in 3..5 {
            queue.back_off(LeaseKey(key), (), now).unwrap();
        }
        queue.answered(LeaseKey(9), now);
        assert_eq!(std::iter::from_fn(|| queue.take_blameless()).count(), 3);
        assert!(queue.has_come_back(LeaseKey(1)), "the batch still has a retry record");
    }
}
