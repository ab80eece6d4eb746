//! The batches of a subscription that have no answer yet.
//!
//! A broker takes a message back only when the session ends, and some brokers count that and drop a message that came
//! back too often. So a batch whose lease was dropped stays here. It is leased again, before all that came after it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::MessageKey;
use crate::batch::{Batch, FRESH_PER_BACKLOG, Lane, Lease, LeaseKey, LeaseOwner};
use crate::source::{BackoffPolicy, RetryQueue};

/// A batch, and where it belongs.
struct Unanswered {
    message: MessageKey,
    lane: Lane,
    batch: Batch,
    /// Whether its first lease is the last one that the message waits for.
    ends_message: bool,
}

/// The batches without an answer. Each has its key for good, in the order in which they came.
pub(super) struct Batches {
    fresh_first: bool,
    /// Batches without a lease, for each [`Lane`]. In strict order, all are in the first.
    waiting: [BTreeMap<LeaseKey, Unanswered>; 2],
    /// Batches that are leased or rest. They are boxed, so that the empty places of the map are small.
    leased: HashMap<LeaseKey, Box<Unanswered>>,
    /// Batches that may be at fault.
    resting: RetryQueue<()>,
    /// Fresh lines since the last batch of the backlog.
    fresh_lines: u64,
    next_key: u64,
    returned: Arc<ReturnedLeases>,
}

/// The leases that were dropped.
#[derive(Default)]
struct ReturnedLeases {
    keys: Mutex<Vec<LeaseKey>>,
    changed: Notify,
}

impl LeaseOwner for ReturnedLeases {
    fn release(&self, key: LeaseKey) {
        self.keys.lock().push(key);
        self.changed.notify_one();
    }
}

impl Batches {
    pub(super) fn new(fresh_first: bool) -> Self {
        let rule = if fresh_first { BackoffPolicy::LINK } else { BackoffPolicy::IN_ORDER };
        Self {
            fresh_first,
            waiting: Default::default(),
            leased: HashMap::new(),
            resting: RetryQueue::new(rule),
            fresh_lines: 0,
            next_key: 0,
            returned: Arc::default(),
        }
    }

    /// Puts the batches of a message behind those of their lane.
    pub(super) fn add(&mut self, message: MessageKey, batches: Vec<Batch>) {
        let last = batches.len().saturating_sub(1);
        for (number, batch) in batches.into_iter().enumerate() {
            let label = batch.label.as_ref().filter(|_| self.fresh_first);
            let lane = label.map_or(Lane::Fresh, |label| label.lane);
            let key = LeaseKey(self.next_key);
            self.next_key += 1;
            let ends_message = number == last;
            self.wait(key, Unanswered { message, lane, batch, ends_message });
        }
    }

    /// Leases the next batch. Also returns whether its message has no more batches that were never leased.
    pub(super) fn lease(&mut self, now: Instant) -> Option<(Lease, bool)> {
        self.take_back(now);
        let (key, mut next) = self.next_waiting()?;
        let ends_message = std::mem::take(&mut next.ends_message);
        let lease = Lease::new(key, next.batch.clone(), self.returned.clone());
        next.batch.forget_plain();
        self.leased.insert(key, Box::new(next));
        Some((lease, ends_message))
    }

    /// Completes once a lease was dropped. Cancel-safe.
    pub(super) async fn returned(&self) {
        self.returned.changed.notified().await;
    }

    /// When the next rest ends.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.resting.next_due()
    }

    /// Whether some batches are with the next hop.
    pub(super) fn has_leases(&mut self, now: Instant) -> bool {
        self.take_back(now);
        self.leased.len() > self.resting.len()
    }

    /// Lets a leased batch rest. If too many rest already, it is leased again at once.
    pub(super) fn back_off(&mut self, lease: Lease, now: Instant) {
        let key = lease.end();
        if self.resting.back_off(key, (), now).is_err() {
            self.wait_again(key);
        }
    }

    /// The next hop has taken a batch.
    pub(super) fn confirmed(&mut self, key: LeaseKey, now: Instant) {
        self.resting.answered(key, now);
    }

    /// Forgets a batch that is done. Returns its message, or `None` if the batch is not leased.
    pub(super) fn done(&mut self, key: LeaseKey) -> Option<MessageKey> {
        self.leased.remove(&key).map(|batch| batch.message)
    }

    /// Whether `message` has batches that are not done.
    pub(super) fn has_batches_of(&self, message: MessageKey) -> bool {
        let waiting = self.waiting.iter().flat_map(BTreeMap::values);
        waiting.chain(self.leased.values().map(Box::as_ref)).any(|batch| batch.message == message)
    }

    /// Lets the batches wait again whose leases were dropped, or whose rest is over.
    fn take_back(&mut self, now: Instant) {
        let returned = std::mem::take(&mut *self.returned.keys.lock());
        returned.into_iter().for_each(|key| self.wait_again(key));
        while let Some((key, ())) = self.resting.take_due(now) {
            self.wait_again(key);
        }
    }

    fn wait_again(&mut self, key: LeaseKey) {
        if let Some(batch) = self.leased.remove(&key) {
            self.wait(key, *batch);
        }
    }

    fn wait(&mut self, key: LeaseKey, batch: Unanswered) {
        self.waiting[batch.lane as usize].insert(key, batch);
    }

    /// The next batch to lease. A broker may have pushed a large backlog, and fresh ones do not wait for it. The backlog
    /// gets a tenth of the lines, because its batches are often much larger than fresh ones.
    fn next_waiting(&mut self) -> Option<(LeaseKey, Unanswered)> {
        let [fresh, backlog] = &mut self.waiting;
        let part = |next: &Unanswered| u64::from(FRESH_PER_BACKLOG) * next.batch.lines();
        let is_backlogs_turn = backlog
            .first_key_value()
            .is_some_and(|(_, next)| fresh.is_empty() || self.fresh_lines >= part(next));
        let (key, next) = if is_backlogs_turn { backlog } else { fresh }.pop_first()?;
        self.fresh_lines = if is_backlogs_turn { 0 } else { self.fresh_lines + next.batch.lines() };
        Some((key, next))
    }
}
