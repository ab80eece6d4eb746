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
use crate::batch::{Batch, BatchOrigin, FRESH_BATCHES_PER_BACKLOG_BATCH, Lane, Lease, LeaseKey, LeaseOwner};
use crate::clock::TimeRange;
use crate::pace::{CatchUpPacer, PacedMessage};
use crate::source::{BackoffPolicy, RetryQueue};

/// A message whose batches are ready to be leased.
pub(super) struct DecodedMessage {
    pub(super) id: ReceivedMessageId,
    /// `None` unless a node of this mesh sent it.
    pub(super) origin: Option<BatchOrigin>,
    /// The agent that has asked for an end-to-end acknowledgement.
    pub(super) ack_requester: Option<Arc<str>>,
    /// Empty if there is nothing to forward.
    pub(super) batches: Vec<Batch>,
}

/// The cost of a message for the pacer. The pacer delays only whole messages, so that a stopping pump can finish one.
struct MessageCost {
    paced: PacedMessage,
    /// The agent that has accepted its metrics, and when.
    site: Option<Arc<str>>,
    accepted_at: TimeRange,
}

/// A batch with its message and lane.
struct UnconfirmedInboundBatch {
    message: ReceivedMessageId,
    lane: Lane,
    batch: Batch,
    /// Set for the first batch of a message.
    message_cost: Option<Box<MessageCost>>,
    /// `None` once it has been leased.
    first_lease: Option<FirstLease>,
}

/// What is known about a batch when it is leased for the first time.
pub(super) struct FirstLease {
    /// Whether it is the last batch of its message.
    pub(super) ends_message: bool,
    pub(super) ack_requester: Option<Arc<str>>,
}

/// The unconfirmed batches. Keys are assigned in arrival order and never change.
pub(super) struct SubscriptionBatchQueue {
    fresh_first: bool,
    pub(super) pacer: CatchUpPacer,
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
            pacer: CatchUpPacer::default(),
            queued: Default::default(),
            leased: HashMap::new(),
            retry_queue: RetryQueue::new(policy),
            fresh_lines: 0,
            next_key: 0,
            dropped_leases: Arc::default(),
        }
    }

    /// Appends the batches of a message to their lane.
    pub(super) fn add_message(
        &mut self,
        DecodedMessage { id, origin, ack_requester, batches }: DecodedMessage,
    ) {
        let Some(first_batch) = batches.first() else { return };
        let lines = batches.iter().map(Batch::line_count).sum();
        let cost = MessageCost {
            paced: self.pacer.on_message(origin.as_ref(), lines),
            site: origin.as_ref().map(|origin| Arc::clone(&origin.node)),
            accepted_at: first_batch.accepted_time_range(),
        };

        let sender_lane = origin.map_or(Lane::Fresh, |origin| origin.lane);
        let lane = if self.fresh_first { sender_lane } else { Lane::Fresh };
        if lane == Lane::Backlog {
            self.demote_fresh_messages_before(&cost);
        }

        let mut message_cost = Some(Box::new(cost));
        let last_index = batches.len() - 1;
        for (index, batch) in batches.into_iter().enumerate() {
            let key = LeaseKey(self.next_key);
            self.next_key += 1;

            let entry = UnconfirmedInboundBatch {
                message: id,
                lane,
                batch,
                message_cost: message_cost.take(),
                first_lease: Some(FirstLease {
                    ends_message: index == last_index,
                    ack_requester: ack_requester.clone(),
                }),
            };
            self.enqueue(key, entry);
        }
    }

    /// A message that was fresh when an outage began is older than its site's backlog, and must not delay fresh batches.
    fn demote_fresh_messages_before(&mut self, backlog: &MessageCost) {
        let is_stale = |cost: &MessageCost| {
            cost.site == backlog.site && cost.accepted_at.last < backlog.accepted_at.first
        };

        let fresh = &mut self.queued[Lane::Fresh as usize];
        if !fresh
            .values()
            .any(|entry| entry.message_cost.as_deref().is_some_and(is_stale))
        {
            return;
        }

        let mut stale_message = None;
        for (key, mut entry) in std::mem::take(fresh) {
            if entry.message_cost.as_deref().is_some_and(is_stale) {
                stale_message = Some(entry.message);
            }
            if stale_message == Some(entry.message) {
                entry.lane = Lane::Backlog;
            }
            self.enqueue(key, entry);
        }
    }

    /// Leases the next batch.
    pub(super) fn lease(&mut self, now: Instant) -> Option<(Lease, Option<FirstLease>)> {
        self.requeue_due_batches(now);

        let (key, mut entry) = self.dequeue()?;
        if let Some(cost) = &entry.message_cost {
            self.pacer.charge_message(cost.paced);
        }

        let first_lease = entry.first_lease.take();
        let lease = Lease::new(key, entry.batch.clone(), self.dropped_leases.clone());

        entry.batch.drop_plain_content();
        self.leased.insert(key, Box::new(entry));
        Some((lease, first_lease))
    }

    /// Completes once a lease was dropped. Cancel-safe.
    pub(super) async fn wait_for_dropped_lease(&self) {
        self.dropped_leases.changed.notified().await;
    }

    /// When to try again if no batch could be leased, because of a retry backoff or the pace.
    pub(super) fn next_retry_at(&self, now: Instant) -> Option<Instant> {
        let mut times = Vec::from_iter(self.retry_queue.next_retry_at());
        for lane in Lane::ALL {
            if !self.queued[lane as usize].is_empty() {
                // The pause may have ended just now.
                times.push(self.paused_until(lane).unwrap_or(now));
            }
        }
        times.into_iter().min()
    }

    /// Set while the pacer holds back the next message in `lane`.
    fn paused_until(&self, lane: Lane) -> Option<Instant> {
        let (_, next) = self.queued[lane as usize].first_key_value()?;
        self.pacer.paused_until(next.message_cost.as_ref()?.paced.traffic)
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
        next_batches.any(|batch| batch.message_cost.is_none())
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
        let [may_send_fresh, may_send_backlog] = Lane::ALL.map(|lane| self.paused_until(lane).is_none());
        let [fresh, backlog] = &mut self.queued;

        if may_send_backlog && let Some((_, oldest)) = backlog.first_key_value() {
            let fresh_quota = u64::from(FRESH_BATCHES_PER_BACKLOG_BATCH) * oldest.batch.line_count();
            if fresh.is_empty() || !may_send_fresh || self.fresh_lines >= fresh_quota {
                self.fresh_lines = 0;
                return backlog.pop_first();
            }
        }

        if !may_send_fresh {
            return None;
        }
        let (key, entry) = fresh.pop_first()?;
        self.fresh_lines += entry.batch.line_count();
        Some((key, entry))
    }
}
