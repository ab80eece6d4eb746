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
        self.first.saturating_mul(1 << earlier_backoffs.min(16)).min(self.longest)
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
    pub fn new(rule: BackoffPolicy) -> Self {
        Self { rule, asleep: BTreeMap::new(), records: HashMap::new(), in_a_row: 0 }
    }

    /// Whether the queue belongs to a link rather than to subscribers.
    pub fn is_of_link(&self) -> bool {
        !self.rule.always
    }

    /// Puts a batch into backoff. Returns `kept` as the error if the queue is full or the batch has immediate retries
    /// left. The caller then resends the batch immediately.
    pub fn back_off(&mut self, key: LeaseKey, kept: T, now: Instant) -> Result<(), T> {
        if self.asleep.len() >= self.rule.count_max {
            return Err(kept);
        }
        self.forget_old();
        let record = self.records.entry(key).or_default();
        // Further failures do not count against a batch while the next hop accepts no other batch.
        if record.returns <= self.rule.at_once || record.others_passed {
            record.returns += 1;
        }
        let Some(rests) = record.returns.checked_sub(self.rule.at_once + 1) else { return Err(kept) };
        self.in_a_row += u32::from(!std::mem::replace(&mut record.is_in_row, true));
        self.asleep.insert((now + self.rule.length(rests), key), kept);
        Ok(())
    }

    /// Records that the next hop responded to a batch.
    pub fn answered(&mut self, key: LeaseKey, now: Instant) {
        self.records.remove(&key);
        match std::mem::take(&mut self.in_a_row) {
            0 => {}
            1 => self.records.values_mut().for_each(|record| {
                (record.others_passed, record.is_in_row) = (true, false);
            }),
            _ => {
                // Reset the backoff, but not the count of immediate retries.
                let at_once = self.rule.at_once;
                self.records.values_mut().for_each(|record| {
                    *record = Record { returns: record.returns.min(at_once), ..Record::default() };
                });
                self.shorten(now + self.rule.first);
            }
        }
    }

    /// Removes and returns a batch whose backoff has expired.
    pub fn take_due(&mut self, now: Instant) -> Option<(LeaseKey, T)> {
        let first = self.asleep.first_entry().filter(|first| first.key().0 <= now)?;
        let ((_, key), kept) = first.remove_entry();
        Some((key, kept))
    }

    /// Removes and returns a batch that is in backoff but not blamed. Call this when there is nothing else to send.
    pub fn take_blameless(&mut self) -> Option<(LeaseKey, T)> {
        if self.rule.always {
            return None;
        }
        let is_blameless = |key| self.records.get(key).is_none_or(|record| !record.others_passed);
        let first = self.asleep.keys().find(|(_, key)| is_blameless(key)).copied()?;
        self.asleep.remove(&first).map(|kept| (first.1, kept))
    }

    /// Removes and returns the first batch that matches `is_wanted`.
    pub fn take(&mut self, is_wanted: impl Fn(LeaseKey, &T) -> bool) -> Option<(LeaseKey, T)> {
        let (&first, _) = self.asleep.iter().find(|((_, key), kept)| is_wanted(*key, kept))?;
        self.asleep.remove(&first).map(|kept| (first.1, kept))
    }

    /// When the next backoff expires.
    pub fn next_due(&self) -> Option<Instant> {
        self.asleep.first_key_value().map(|((due, _), _)| *due)
    }

    /// Whether a batch has failed since the next hop last responded to it.
    pub fn has_come_back(&self, key: LeaseKey) -> bool {
        self.records.contains_key(&key)
    }

    /// The batches in backoff.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseKey, &T)> {
        self.asleep.iter().map(|((_, key), kept)| (*key, kept))
    }

    /// Number of batches in backoff.
    pub fn len(&self) -> usize {
        self.asleep.len()
    }

    /// Whether no batch is in backoff.
    pub fn is_empty(&self) -> bool {
        self.asleep.is_empty()
    }

    fn shorten(&mut self, latest: Instant) {
        let late = self.asleep.split_off(&(latest, LeaseKey(0)));
        self.asleep.extend(late.into_iter().map(|((_, key), kept)| ((latest, key), kept)));
    }

    /// Prunes the records if there are too many. A dropped batch never gets a response that would remove its record,
    /// and only the batches in backoff are known to still exist.
    fn forget_old(&mut self) {
        if self.records.len() > 2 * self.rule.count_max {
            let asleep = &self.asleep;
            self.records.retain(|key, _| asleep.keys().any(|(_, resting)| resting == key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn resting() -> (RetryQueue<()>, Instant) {
        (RetryQueue::new(BackoffPolicy::LINK), Instant::now())
    }

    #[test]
    fn the_backoff_doubles_up_to_an_hour() {
        let (mut resting, mut now) = resting();
        for minutes in [1, 2, 4, 8, 16, 32, 60, 60] {
            resting.back_off(LeaseKey(1), (), now).unwrap();
            let due = now + MINUTE * minutes;
            assert_eq!(resting.next_due(), Some(due));
            assert_eq!(resting.take_due(due - Duration::from_millis(1)), None);
            assert_eq!(resting.take_due(due), Some((LeaseKey(1), ())));
            // The next hop confirms another batch meanwhile.
            resting.answered(LeaseKey(2), due);
            now = due;
        }
        resting.answered(LeaseKey(1), now);
        assert!(!resting.has_come_back(LeaseKey(1)));
        resting.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(resting.next_due(), Some(now + MINUTE));
    }

    #[test]
    fn an_outage_does_not_lengthen_the_backoff() {
        let (mut resting, now) = resting();
        for _ in 0..10 {
            resting.back_off(LeaseKey(1), (), now).unwrap();
            assert!(resting.take_blameless().is_some());
        }
        resting.back_off(LeaseKey(1), (), now).unwrap();
        resting.answered(LeaseKey(2), now);
        assert_eq!(resting.next_due(), Some(now + MINUTE));
    }

    #[test]
    fn in_strict_order_a_batch_backs_off_only_after_many_attempts() {
        let (mut resting, now) = (RetryQueue::new(BackoffPolicy::IN_ORDER), Instant::now());
        for _ in 0..BackoffPolicy::IN_ORDER.at_once {
            assert_eq!(resting.back_off(LeaseKey(1), (), now), Err(()));
            assert!(resting.has_come_back(LeaseKey(1)));
        }
        resting.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(resting.next_due(), Some(now + MINUTE));
        // The next hop also rejects a second batch.
        while resting.back_off(LeaseKey(2), (), now).is_err() {}
        resting.answered(LeaseKey(3), now);
        resting.take_due(now + MINUTE).unwrap();
        resting.back_off(LeaseKey(1), (), now).unwrap();
    }

    #[test]
    fn backoffs_reset_once_a_next_hop_that_rejected_everything_responds() {
        let (mut resting, now) = resting();
        for round in 0..5 {
            let begin = now + MINUTE * 60 * round;
            (0..10).for_each(|key| resting.back_off(LeaseKey(key), (), begin).unwrap());
            while round < 4 && resting.take_due(begin + MINUTE * 60).is_some() {}
        }
        let answered = now + MINUTE * 60 * 4 + MINUTE / 2;
        resting.answered(LeaseKey(99), answered);
        assert_eq!(resting.len(), 10);
        while resting.take_due(answered + MINUTE).is_some() {}
        assert!(resting.is_empty());
        resting.back_off(LeaseKey(1), (), answered).unwrap();
        assert_eq!(resting.next_due(), Some(answered + MINUTE));
    }

    #[test]
    fn the_number_of_queued_batches_and_records_is_bounded() {
        let (mut resting, now) = resting();
        let count_max = BackoffPolicy::LINK.count_max;
        for key in 0..count_max as u64 {
            resting.back_off(LeaseKey(key), (), now).unwrap();
        }
        assert_eq!(resting.back_off(LeaseKey(u64::MAX), (), now), Err(()));
        for key in 0..2 * count_max as u64 {
            resting.take_due(now + MINUTE * 60);
            resting.back_off(LeaseKey(10_000 + key), (), now).unwrap();
            assert!(resting.records.len() <= 2 * count_max + 1);
        }
    }

    #[test]
    fn a_batch_is_suspected_only_if_others_pass() {
        let (mut resting, now) = resting();
        resting.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(resting.take_blameless(), Some((LeaseKey(1), ())));
        resting.back_off(LeaseKey(1), (), now).unwrap();
        resting.answered(LeaseKey(2), now);
        assert_eq!(resting.take_blameless(), None);
        // The next hop also rejected other batches, so this one is no longer blamed.
        (3..5).for_each(|key| resting.back_off(LeaseKey(key), (), now).unwrap());
        resting.answered(LeaseKey(9), now);
        assert_eq!(std::iter::from_fn(|| resting.take_blameless()).count(), 3);
        assert!(resting.has_come_back(LeaseKey(1)), "the batch still has a retry record");
    }
}
