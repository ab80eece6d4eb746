//! Batches that rest. A batch that may be at fault waits a while before it is sent again. Pure:
//! the caller passes the time in.
//!
//! A next hop that just closes the connection does not say which batch it refuses. The batch that was alone
//! on that connection may be innocent, so the suspicion costs nothing but time. The batch rests, twice as
//! long each time, up to a limit.
//!
//! If several batches in a row begin to rest and none is confirmed in between, the next hop refuses
//! everything. The next confirmation then shortens every rest to the length of the first one.
//!
//! A batch is to blame only if the next hop has confirmed another batch since. Until then, the batch is sent
//! again at once if there is nothing else to send.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use tokio::time::Instant;

use crate::batch::LeaseKey;

/// How long batches rest, and how many may rest at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffPolicy {
    /// The first rest of a batch. Each further one is twice as long.
    pub first: Duration,
    /// The longest rest.
    pub longest: Duration,
    /// Maximum number of batches that rest at the same time.
    pub count_max: usize,
    /// A batch is sent again at once this many times before its first rest.
    pub at_once: u32,
    /// Whether a batch rests even if there is nothing else to send. A link does not need this, because it
    /// waits before it connects again.
    pub always: bool,
}

impl BackoffPolicy {
    /// The rule for the batches of a link.
    pub const LINK: Self = Self {
        first: Duration::from_secs(60),
        longest: Duration::from_secs(3600),
        count_max: 1000,
        at_once: 0,
        always: false,
    };

    /// The rule where batches go in strict order. The others overtake a batch that rests, so it rests only after many
    /// attempts.
    pub const IN_ORDER: Self = Self { at_once: 6, ..Self::LINK };

    /// The length of a rest after so many earlier ones.
    pub fn length(&self, earlier_backoffs: u32) -> Duration {
        self.first.saturating_mul(1 << earlier_backoffs.min(16)).min(self.longest)
    }
}

/// The resting batches of one link. `T` is the data that the owner keeps for each batch.
#[derive(Debug)]
pub struct RetryQueue<T> {
    rule: BackoffPolicy,
    /// Resting batches, in the order in which their rests end.
    asleep: BTreeMap<(Instant, LeaseKey), T>,
    /// Records of the batches that have rested since the next hop last answered for them.
    records: HashMap<LeaseKey, Record>,
    /// Number of batches that began to rest since the last answer.
    in_a_row: u32,
}

#[derive(Debug, Default)]
struct Record {
    /// How often the batch has come back.
    returns: u32,
    /// The next hop took other batches since this one began to rest.
    others_passed: bool,
    /// The batch began to rest after the last answer of the next hop.
    is_in_row: bool,
}

impl<T> RetryQueue<T> {
    /// Creates a list without resting batches.
    pub fn new(rule: BackoffPolicy) -> Self {
        Self { rule, asleep: BTreeMap::new(), records: HashMap::new(), in_a_row: 0 }
    }

    /// Whether the batches are those of a link, not those of subscribers.
    pub fn is_of_link(&self) -> bool {
        !self.rule.always
    }

    /// Lets a batch rest. Returns `kept` as the error if too many batches rest already, or if the batch has not come back
    /// often enough. The caller then sends the batch again at once.
    pub fn back_off(&mut self, key: LeaseKey, kept: T, now: Instant) -> Result<(), T> {
        if self.asleep.len() >= self.rule.count_max {
            return Err(kept);
        }
        self.forget_old();
        let record = self.records.entry(key).or_default();
        // Further returns say nothing against a batch while the next hop takes no other one.
        if record.returns <= self.rule.at_once || record.others_passed {
            record.returns += 1;
        }
        let Some(rests) = record.returns.checked_sub(self.rule.at_once + 1) else { return Err(kept) };
        self.in_a_row += u32::from(!std::mem::replace(&mut record.is_in_row, true));
        self.asleep.insert((now + self.rule.length(rests), key), kept);
        Ok(())
    }

    /// Records that the next hop answered for a batch.
    pub fn answered(&mut self, key: LeaseKey, now: Instant) {
        self.records.remove(&key);
        match std::mem::take(&mut self.in_a_row) {
            0 => {}
            1 => self.records.values_mut().for_each(|record| {
                (record.others_passed, record.is_in_row) = (true, false);
            }),
            _ => {
                // The rests start over, but not the attempts before them.
                let at_once = self.rule.at_once;
                self.records.values_mut().for_each(|record| {
                    *record = Record { returns: record.returns.min(at_once), ..Record::default() };
                });
                self.shorten(now + self.rule.first);
            }
        }
    }

    /// Takes out a batch whose rest is over.
    pub fn take_due(&mut self, now: Instant) -> Option<(LeaseKey, T)> {
        let first = self.asleep.first_entry().filter(|first| first.key().0 <= now)?;
        let ((_, key), kept) = first.remove_entry();
        Some((key, kept))
    }

    /// Takes out a resting batch that is not to blame. Call this when there is nothing else to send.
    pub fn take_blameless(&mut self) -> Option<(LeaseKey, T)> {
        if self.rule.always {
            return None;
        }
        let is_blameless = |key| self.records.get(key).is_none_or(|record| !record.others_passed);
        let first = self.asleep.keys().find(|(_, key)| is_blameless(key)).copied()?;
        self.asleep.remove(&first).map(|kept| (first.1, kept))
    }

    /// Takes out the first resting batch that `is_wanted` selects.
    pub fn take(&mut self, is_wanted: impl Fn(LeaseKey, &T) -> bool) -> Option<(LeaseKey, T)> {
        let (&first, _) = self.asleep.iter().find(|((_, key), kept)| is_wanted(*key, kept))?;
        self.asleep.remove(&first).map(|kept| (first.1, kept))
    }

    /// When the next rest ends.
    pub fn next_due(&self) -> Option<Instant> {
        self.asleep.first_key_value().map(|((due, _), _)| *due)
    }

    /// Whether a batch has come back since the next hop last answered for it.
    pub fn has_come_back(&self, key: LeaseKey) -> bool {
        self.records.contains_key(&key)
    }

    /// The batches that rest.
    pub fn iter(&self) -> impl Iterator<Item = (LeaseKey, &T)> {
        self.asleep.iter().map(|((_, key), kept)| (*key, kept))
    }

    /// Number of resting batches.
    pub fn len(&self) -> usize {
        self.asleep.len()
    }

    /// Whether no batch rests.
    pub fn is_empty(&self) -> bool {
        self.asleep.is_empty()
    }

    fn shorten(&mut self, latest: Instant) {
        let late = self.asleep.split_off(&(latest, LeaseKey(0)));
        self.asleep.extend(late.into_iter().map(|((_, key), kept)| ((latest, key), kept)));
    }

    /// Removes old records if there are too many. The next hop never answers for a batch that was dropped
    /// meanwhile, and only the resting batches certainly still exist.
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
    fn each_rest_of_a_batch_is_twice_as_long_up_to_an_hour() {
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
    fn an_outage_does_not_lengthen_the_rest_of_a_batch() {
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
    fn in_strict_order_a_batch_rests_only_after_many_attempts() {
        let (mut resting, now) = (RetryQueue::new(BackoffPolicy::IN_ORDER), Instant::now());
        for _ in 0..BackoffPolicy::IN_ORDER.at_once {
            assert_eq!(resting.back_off(LeaseKey(1), (), now), Err(()));
            assert!(resting.has_come_back(LeaseKey(1)));
        }
        resting.back_off(LeaseKey(1), (), now).unwrap();
        assert_eq!(resting.next_due(), Some(now + MINUTE));
        // The next hop refuses a second one, too.
        while resting.back_off(LeaseKey(2), (), now).is_err() {}
        resting.answered(LeaseKey(3), now);
        resting.take_due(now + MINUTE).unwrap();
        resting.back_off(LeaseKey(1), (), now).unwrap();
    }

    #[test]
    fn once_a_next_hop_that_refused_everything_answers_the_rests_start_over() {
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
    fn the_number_of_resting_and_remembered_batches_is_bounded() {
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
        // The next hop refused other batches, too, so this one is no longer to blame.
        (3..5).for_each(|key| resting.back_off(LeaseKey(key), (), now).unwrap());
        resting.answered(LeaseKey(9), now);
        assert_eq!(std::iter::from_fn(|| resting.take_blameless()).count(), 3);
        assert!(resting.has_come_back(LeaseKey(1)), "the batch still counts as one that has rested");
    }
}
