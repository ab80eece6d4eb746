//! Leases the batches of one queue to any number of competing subscribers. They take turns, so that they share the
//! queue fairly. A released batch is leased again.
//!
//! A batch that is repeatedly delivered but not acknowledged goes into retry backoff. This avoids a busy loop without
//! losing batches when a subscriber crashes. This module is protocol-independent.

use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forwarder::log_throttle::OutageLogSummary;
use forwarder::{
    BackoffPolicy, Batch, Clock, Lane, Lease, LeaseKey, LeaseOwner as _, LinkObserver, LogThrottle, Source,
    SourceError, WallTime,
};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedMutexGuard};
use tokio::time::Instant;

use crate::backlog::LinkLeases;
use crate::ids::{BatchRowId, LinkIndex};
use crate::{DeliveryOutcome, PrefetchPermit, SpoolClosedError, SpoolHandle, SpoolSource};

/// The retry backoff for batches that subscribers do not acknowledge.
pub const SUBSCRIBER_BACKOFF: BackoffPolicy = BackoffPolicy {
    initial_delay: Duration::from_millis(100),
    max_delay: Duration::from_secs(30),
    waits_when_idle: true,
    ..BackoffPolicy::IN_ORDER
};

/// The subscribers of one queue. Clones share their state.
#[derive(Clone)]
pub struct QueueSubscribers {
    shared: Arc<QueueSubscribersInner>,
    /// The lane to lease from. `None` means both lanes, in order.
    lane: Option<Lane>,
    session_lock: Option<Arc<SubscriberSessionLock>>,
}

/// Subscribers are equal if they consume the same backlog.
impl PartialEq for QueueSubscribers {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

/// Lets only one session per node lease at a time. The lock is released when that session and all its deliveries are
/// dropped.
struct SubscriberSessionLock {
    node_lock: Arc<tokio::sync::Mutex<()>>,
    guard: OnceCell<OwnedMutexGuard<()>>,
}

struct QueueSubscribersInner {
    handle: SpoolHandle,
    /// The link that represents the subscribers.
    link: LinkIndex,
    leases: Arc<LinkLeases>,
    /// Indexed by lane. Subscribers queue on these locks while they wait for a batch.
    sources: [tokio::sync::Mutex<SpoolSource>; Lane::ALL.len()],
    /// Keyed by node name.
    node_locks: Mutex<HashMap<Vec<u8>, Arc<tokio::sync::Mutex<()>>>>,
    set_aside_warnings: Mutex<LogThrottle>,
    subscriber_count: AtomicUsize,
    observer: Arc<dyn LinkObserver>,
    clock: Clock,
}

/// A batch that is leased to a subscriber. Dropping it releases the lease.
pub struct SubscriberDelivery {
    key: LeaseKey,
    lines: u64,
    accepted_at: WallTime,
    subscribers: QueueSubscribers,
    leased_at: Instant,
    /// Whether the batch was delivered before and not acknowledged.
    is_redelivered: bool,
    /// Whether the subscriber received the batch. If so, it goes into retry backoff when released.
    is_delivered: bool,
    has_ended: bool,
    /// Its share of the subscription's prefetch limit.
    prefetch_permit: Option<PrefetchPermit>,
    /// The rows that it covers, set while its acknowledgement is part of a transaction. The batch stays
    /// leased until the transaction is committed.
    acked_rows: Option<RangeInclusive<BatchRowId>>,
}

/// Counts one subscriber until it is dropped.
pub struct SubscriberCountGuard(QueueSubscribers);

impl QueueSubscribers {
    /// The subscribers of `link`.
    pub fn new(
        handle: SpoolHandle,
        link: LinkIndex,
        backoff_policy: BackoffPolicy,
        observer: Arc<dyn LinkObserver>,
        clock: Clock,
    ) -> Self {
        let leases = handle.leases(link);
        leases.set_backoff_policy(backoff_policy);

        let shared = Arc::new(QueueSubscribersInner {
            leases,
            sources: Lane::ALL.map(|lane| SpoolSource::new(handle.clone(), link, lane).into()),
            handle,
            link,
            node_locks: Mutex::default(),
            set_aside_warnings: Mutex::default(),
            subscriber_count: AtomicUsize::new(0),
            observer,
            clock,
        });
        Self { shared, lane: None, session_lock: None }
    }

    /// Restricts the subscribers to one lane.
    pub fn with_lane(self, lane: Option<Lane>) -> Self {
        Self { lane, ..self }
    }

    /// Returns a view for one session of `node`, which needs the batches in order. It leases nothing until the node's
    /// earlier sessions have released their batches, because the node may reconnect before this agent notices the
    /// outage.
    pub fn with_ordered_session(self, node: &[u8]) -> Self {
        let mut node_locks = self.shared.node_locks.lock();
        // Forget the nodes that have no session.
        node_locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        let node_lock = Arc::clone(node_locks.entry(node.to_vec()).or_default());
        drop(node_locks);

        let session_lock = SubscriberSessionLock { node_lock, guard: OnceCell::new() };
        Self { session_lock: Some(Arc::new(session_lock)), ..self }
    }

    /// Counts one more subscriber until the guard is dropped. The link is up while there is any subscriber.
    pub fn add_subscriber(&self) -> SubscriberCountGuard {
        let is_first = self.shared.subscriber_count.fetch_add(1, Ordering::AcqRel) == 0;
        if is_first {
            self.shared.observer.on_up_changed(true);
        }
        SubscriberCountGuard(self.clone())
    }

    /// Waits in turn for the next batch. When leasing from both lanes, the backlog goes first to keep the batches in
    /// order. Cancel-safe.
    pub async fn lease(&self) -> Result<(SubscriberDelivery, Batch), SourceError> {
        if let Some(lock) = &self.session_lock {
            lock.guard
                .get_or_init(|| Arc::clone(&lock.node_lock).lock_owned())
                .await;
        }

        let lease = match self.lane {
            Some(lane) => self.lease_from(lane).await?,
            None => tokio::select! {
                biased;
                lease = self.lease_from(Lane::Backlog) => lease?,
                lease = self.lease_from(Lane::Fresh) => lease?,
            },
        };
        Ok(self.start_delivery(lease))
    }

    async fn lease_from(&self, lane: Lane) -> Result<Lease, SourceError> {
        let mut source = self.shared.sources[lane as usize].lock().await;
        source.lease().await
    }

    fn start_delivery(&self, lease: Lease) -> (SubscriberDelivery, Batch) {
        let batch = lease.batch().clone();
        let key = lease.end_without_release();
        let is_redelivered = self.shared.leases.is_redelivery(key);

        let delivery = SubscriberDelivery {
            key,
            lines: batch.line_count(),
            accepted_at: batch.accepted_time_range().first,
            subscribers: self.clone(),
            leased_at: Instant::now(),
            is_redelivered,
            is_delivered: false,
            has_ended: false,
            prefetch_permit: None,
            acked_rows: None,
        };
        (delivery, batch)
    }
}

impl QueueSubscribersInner {
    fn report_confirmation(&self, delivery: &SubscriberDelivery) {
        let age = self.clock.now().since(delivery.accepted_at);
        self.observer
            .on_confirmed(delivery.lines, delivery.leased_at.elapsed(), age);
    }
}

impl SubscriberDelivery {
    /// Whether it was delivered before.
    pub fn is_redelivered(&self) -> bool {
        self.is_redelivered
    }

    /// Marks the batch as sent to the subscriber. From now on it may go into retry backoff when released.
    pub fn mark_delivered(&mut self) {
        self.is_delivered = true;
    }

    /// Holds a share of the subscription's prefetch limit until the subscriber responds.
    pub fn with_prefetch_permit(mut self, permit: PrefetchPermit) -> Self {
        self.prefetch_permit = Some(permit);
        self
    }

    /// Frees the prefetch share after the subscriber has responded, so that it can get the next batch.
    pub fn release_prefetch_permit(mut self) -> Self {
        self.prefetch_permit = None;
        self
    }

    /// Puts the batch into retry backoff, because the subscriber rejected it without a reason.
    pub fn back_off(mut self) {
        // `self` is dropped here, which starts the backoff.
        self.is_delivered = true;
    }

    /// Makes the subscriber's acknowledgement part of a transaction. Call [`SubscriberDelivery::finish_ack`] after the
    /// transaction. Returns `None` if the batch is no longer leased.
    pub(crate) fn begin_ack(mut self) -> Option<Self> {
        self.acked_rows = self.subscribers.shared.leases.leased_rows(self.key);
        if self.acked_rows.is_none() {
            self.has_ended = true;
            self.subscribers.shared.report_confirmation(&self);
            return None;
        }
        Some(self)
    }

    /// The link and the rows that the transaction deletes.
    pub(crate) fn acked_rows(&self) -> Option<(LinkIndex, RangeInclusive<BatchRowId>)> {
        let link = self.subscribers.shared.leases.index()?;
        let rows = self.acked_rows.clone()?;
        Some((link, rows))
    }

    /// Ends the delivery after its transaction. If the commit failed, the batch is released.
    pub(crate) fn finish_ack(mut self, is_committed: bool) {
        // A failed commit is not the subscriber's fault.
        self.is_delivered = false;

        if is_committed && let Some(rows) = &self.acked_rows {
            let shared = &self.subscribers.shared;
            shared.leases.end_lease(self.key);
            shared.leases.on_outcomes_committed(rows);
            shared.report_confirmation(&self);
            self.has_ended = true;
        }
    }

    /// Confirms the batch, because the subscriber has it. The next commit deletes it.
    pub fn confirm(self) -> Result<(), SpoolClosedError> {
        self.end_lease(DeliveryOutcome::Delivered)
    }

    /// Sets the batch aside, because the subscriber rejected it for this reason.
    pub fn set_aside(self, reason: &str) -> Result<(), SpoolClosedError> {
        let subscribers = self.subscribers.clone();
        self.end_lease(DeliveryOutcome::SetAside(reason.to_owned()))?;

        let mut throttle = subscribers.shared.set_aside_warnings.lock();
        if let Some(OutageLogSummary { attempts, .. }) = throttle.record_failure(Instant::now(), reason) {
            tracing::warn!(batches = attempts, reason, "batches were set aside");
        }
        Ok(())
    }

    fn end_lease(mut self, outcome: DeliveryOutcome) -> Result<(), SpoolClosedError> {
        let shared = &self.subscribers.shared;
        let is_confirmed = outcome == DeliveryOutcome::Delivered;
        shared.handle.end_lease(shared.link, self.key, outcome)?;

        if is_confirmed {
            shared.report_confirmation(&self);
        }
        self.has_ended = true;
        Ok(())
    }
}

impl fmt::Debug for SubscriberDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SubscriberDelivery")
            .field("key", &self.key)
            .field("lines", &self.lines)
            .finish_non_exhaustive()
    }
}

impl Drop for SubscriberDelivery {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }

        let leases = &self.subscribers.shared.leases;
        if self.is_delivered {
            leases.back_off(self.key);
        } else {
            leases.release(self.key);
        }
    }
}

impl Drop for SubscriberCountGuard {
    fn drop(&mut self) {
        let shared = &self.0.shared;
        let was_last = shared.subscriber_count.fetch_sub(1, Ordering::AcqRel) == 1;

        // After a reload, a new `QueueSubscribers` may be reporting the link state.
        if was_last && shared.leases.index().is_some() {
            shared.observer.on_up_changed(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RawBatch, Spool, SpoolConfig};

    #[derive(Default)]
    struct ConfirmationCounter(AtomicUsize);

    impl LinkObserver for ConfirmationCounter {
        fn on_up_changed(&self, _up: bool) {}
        fn on_reconnected(&self) {}
        fn on_confirmed(&self, _lines: u64, _since_sent: Duration, _age: Duration) {
            self.0.fetch_add(1, Ordering::AcqRel);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_ack_confirms_a_batch_once_it_is_committed() {
        let dir = tempfile::tempdir().unwrap();
        let spool =
            Spool::open(SpoolConfig::with_one_link(dir.path(), "us-east", "eu"), WallTime(0)).unwrap();
        let (handle, worker) = SpoolHandle::new(spool, Arc::new(()), Clock::system());
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(worker.run_as_task());

        let lines = RawBatch { raw: b"a 1 1\n".to_vec(), lines: 1, ..RawBatch::default() };
        handle.write(lines.seal(0)).await.unwrap();

        let confirmations = Arc::<ConfirmationCounter>::default();
        let observer = Arc::clone(&confirmations) as Arc<dyn LinkObserver>;
        let subscribers =
            QueueSubscribers::new(handle, LinkIndex::FIRST, SUBSCRIBER_BACKOFF, observer, Clock::system());

        for is_committed in [false, true] {
            let (mut delivery, _) = subscribers.lease().await.unwrap();
            assert!(!delivery.is_redelivered(), "an acknowledged batch is not redelivered");
            delivery.mark_delivered();

            let acked_delivery = delivery.begin_ack().unwrap();
            assert_eq!(confirmations.0.load(Ordering::Acquire), 0, "nothing is committed yet");

            acked_delivery.finish_ack(is_committed);
            assert_eq!(confirmations.0.load(Ordering::Acquire), usize::from(is_committed));
        }
    }
}
