//! Tracks the unconfirmed batches of a subscription.
//!
//! A broker requeues a message only when the session closes, and some brokers drop a message after too many
//! redeliveries. A batch whose lease was dropped therefore stays here and is leased again ahead of later batches.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::ReceivedMessageId;
use crate::batch::{Batch, FRESH_BATCHES_PER_BACKLOG_BATCH, Lane, Lease, LeaseKey, LeaseOwner};
use crate::source::{BackoffPolicy, RetryQueue};

/// A batch with its message and lane.
struct UnconfirmedInboundBatch {
    message: ReceivedMessageId,
    lane: Lane,
    batch: Batch,
    /// Whether this is the first batch of its message.
    starts_message: bool,
    /// Whether this is the last batch of its message and has never been leased.
    ends_message: bool,
}

/// The unconfirmed batches. Keys are assigned in arrival order and never change.
pub(super) struct SubscriptionBatchQueue {
    fresh_first: bool,
    /// Unleased batches per [`Lane`]. Strict ordering uses only the first lane.
    queued: [BTreeMap<LeaseKey, UnconfirmedInboundBatch>; 2],
    /// Batches that are leased or in retry backoff. Boxed to keep the map's empty slots small.
    leased: HashMap<LeaseKey, Box<UnconfirmedInboundBatch>>,
    /// Suspected poison batches in retry backoff.
    retry_queue: RetryQueue<()>,
    /// Number of fresh lines leased since the last backlog batch.
    fresh_lines: u64,
    next_key: u64,
    dropped_leases: Arc<DroppedLeases>,
}

/// The leases that were dropped.
#[derive(Default)]
struct DroppedLeases {
    keys: Mutex<Vec<LeaseKey>>,
    changed: Notify,
}

impl LeaseOwner for DroppedLeases {
    fn release(&self, key: LeaseKey) {
        self.keys.lock().push(key);
        self.changed.notify_one();
    }
}

impl SubscriptionBatchQueue {
    pub(super) fn new(fresh_first: bool) -> Self {
        let policy = if fresh_first {
            BackoffPolicy::LINK
        } else {
            BackoffPolicy::IN_ORDER
        };
        Self {
            fresh_first,
            queued: Default::default(),
            leased: HashMap::new(),
            retry_queue: RetryQueue::new(policy),
            fresh_lines: 0,
            next_key: 0,
            dropped_leases: Arc::default(),
        }
    }

    /// Appends the batches of a message to their lane.
    pub(super) fn add_message(&mut self, message: ReceivedMessageId, batches: Vec<Batch>) {
        let last_index = batches.len().saturating_sub(1);
        for (index, batch) in batches.into_iter().enumerate() {
            let key = LeaseKey(self.next_key);
            self.next_key += 1;

            let lane = match &batch.origin {
                Some(origin) if self.fresh_first => origin.lane,
                _ => Lane::Fresh,
            };
            let starts_message = index == 0;
            if starts_message && lane == Lane::Backlog {
                self.demote_fresh_batches_before(&batch);
            }

            let ends_message = index == last_index;
            self.enqueue(key, UnconfirmedInboundBatch { message, lane, batch, starts_message, ends_message });
        }
    }

    /// A batch that was fresh when an outage began is older than its site's backlog, and must not delay fresh batches.
    fn demote_fresh_batches_before(&mut self, backlog_batch: &Batch) {
        let site = backlog_batch.origin.as_ref().map(|origin| &origin.node);
        let is_stale = |batch: &Batch| {
            batch.accepted_ms.end() < backlog_batch.accepted_ms.start()
                && batch.origin.as_ref().map(|origin| &origin.node) == site
        };

        let fresh = &mut self.queued[Lane::Fresh as usize];
        if !fresh.values().any(|entry| is_stale(&entry.batch)) {
            return;
        }

        for (key, mut entry) in std::mem::take(fresh) {
            if is_stale(&entry.batch) {
                entry.lane = Lane::Backlog;
            }
            self.enqueue(key, entry);
        }
    }

    /// Leases the next batch. Also returns whether this is the first lease of its message's last batch.
    pub(super) fn lease(&mut self, now: Instant) -> Option<(Lease, bool)> {
        self.requeue_due_batches(now);

        let (key, mut entry) = self.dequeue()?;
        let ends_message = std::mem::take(&mut entry.ends_message);
        let lease = Lease::new(key, entry.batch.clone(), self.dropped_leases.clone());

        entry.batch.drop_plain_content();
        self.leased.insert(key, Box::new(entry));
        Some((lease, ends_message))
    }

    /// Completes once a lease was dropped. Cancel-safe.
    pub(super) async fn wait_for_dropped_lease(&self) {
        self.dropped_leases.changed.notified().await;
    }

    /// When the next backoff expires.
    pub(super) fn next_retry_at(&self) -> Option<Instant> {
        self.retry_queue.next_retry_at()
    }

    /// Whether any batches are in flight to the next hop.
    pub(super) fn poll_has_batches_in_flight(&mut self, now: Instant) -> bool {
        self.requeue_due_batches(now);
        self.leased.len() > self.retry_queue.len()
    }

    /// Puts a leased batch into retry backoff, or requeues it immediately if too many batches are in backoff.
    pub(super) fn back_off(&mut self, lease: Lease, now: Instant) {
        let key = lease.end_without_release();
        if self.retry_queue.back_off(key, (), now).is_err() {
            tracing::debug!(batch = key.0, "retrying the batch without backoff");
            self.requeue(key);
        }
    }

    /// Records that the next hop accepted a batch.
    pub(super) fn end_failure_streak(&mut self, key: LeaseKey, now: Instant) {
        self.retry_queue.end_failure_streak(key, now);
    }

    /// Removes a finished batch. Returns its message, or `None` if the batch is not leased.
    pub(super) fn remove_leased(&mut self, key: LeaseKey) -> Option<ReceivedMessageId> {
        self.leased.remove(&key).map(|batch| batch.message)
    }

    /// Whether the next batch of a lane continues a message.
    pub(super) fn has_partly_leased_message(&self) -> bool {
        let mut next_batches = self.queued.iter().filter_map(|lane| lane.values().next());
        next_batches.any(|batch| !batch.starts_message)
    }

    /// Whether `message` has batches that are not done.
    pub(super) fn has_batches_of(&self, message: ReceivedMessageId) -> bool {
        let queued_batches = self.queued.iter().flat_map(BTreeMap::values);
        let leased_batches = self.leased.values().map(Box::as_ref);
        queued_batches
            .chain(leased_batches)
            .any(|batch| batch.message == message)
    }

    /// Requeues the batches whose lease was dropped or whose backoff has expired.
    fn requeue_due_batches(&mut self, now: Instant) {
        let dropped_leases = std::mem::take(&mut *self.dropped_leases.keys.lock());
        for key in dropped_leases {
            self.requeue(key);
        }

        while let Some((key, ())) = self.retry_queue.take_due(now) {
            self.requeue(key);
        }
    }

    fn requeue(&mut self, key: LeaseKey) {
        if let Some(batch) = self.leased.remove(&key) {
            self.enqueue(key, *batch);
        }
    }

    fn enqueue(&mut self, key: LeaseKey, batch: UnconfirmedInboundBatch) {
        self.queued[batch.lane as usize].insert(key, batch);
    }

    /// The next batch to lease. Fresh batches have priority, because a broker may have pushed a large backlog. The
    /// backlog's one-tenth share is counted in lines, because its batches are often much larger.
    fn dequeue(&mut self) -> Option<(LeaseKey, UnconfirmedInboundBatch)> {
        let [fresh, backlog] = &mut self.queued;

        if let Some((_, oldest)) = backlog.first_key_value() {
            let fresh_quota = u64::from(FRESH_BATCHES_PER_BACKLOG_BATCH) * oldest.batch.line_count();
            if fresh.is_empty() || self.fresh_lines >= fresh_quota {
                self.fresh_lines = 0;
                return backlog.pop_first();
            }
        }

        let (key, entry) = fresh.pop_first()?;
        self.fresh_lines += entry.batch.line_count();
        Some((key, entry))
    }
}
