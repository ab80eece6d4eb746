//! An in-memory source and upstream for testing the pump and its callers. The source verifies each confirmation. A
//! [`MockUpstreamScript`] scripts the upstream.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::batch::{Batch, BatchEncoding, BatchPart, Lease, LeaseKey, LeaseOwner, Receipt};
use crate::clock::Clock;
use crate::pump::{Connect, LinkObserver, LinkWatch};
use crate::sink::{Sink, SinkError, SinkEvent};
use crate::source::{BackoffPolicy, RetryQueue, Source, SourceError};

/// The upstream's response delay, which gives the pump time to fill its window.
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// The state of every batch. One mutex guards all of it.
pub(crate) struct MockBatchStates {
    pub(crate) queued: BTreeMap<LeaseKey, Batch>,
    pub(crate) leased: BTreeMap<LeaseKey, Batch>,
    pub(crate) in_backoff: RetryQueue<Batch>,
    /// Batches that the upstream accepted, in order and including duplicates.
    pub(crate) accepted: Vec<LeaseKey>,
    pub(crate) confirmed: Vec<LeaseKey>,
    pub(crate) set_aside: Vec<LeaseKey>,
    /// Number of leases that were dropped.
    pub(crate) released: usize,
    /// Number of sessions that were closed gracefully.
    pub(crate) closed_sessions: usize,
}

impl Default for MockBatchStates {
    fn default() -> Self {
        Self {
            queued: BTreeMap::new(),
            leased: BTreeMap::new(),
            in_backoff: RetryQueue::new(BackoffPolicy::LINK),
            accepted: Vec::new(),
            confirmed: Vec::new(),
            set_aside: Vec::new(),
            released: 0,
            closed_sessions: 0,
        }
    }
}

impl MockBatchStates {
    /// Checks that every batch is in exactly one state.
    pub(crate) fn assert_each_in_one_state(&self, count: usize) {
        let mut keys: Vec<_> = self.queued.keys().copied().collect();
        keys.extend(self.leased.keys());
        keys.extend(self.in_backoff.iter().map(|(key, _)| key));
        keys.extend(&self.confirmed);
        keys.extend(&self.set_aside);

        let distinct_keys: BTreeSet<_> = keys.iter().collect();
        assert_eq!(keys.len(), count);
        assert_eq!(distinct_keys.len(), count);
    }
}

/// The source. It leases the oldest batch first. It is closed once every batch is confirmed or set aside.
#[derive(Clone, Default)]
pub(crate) struct MockSource(Arc<MockSourceState>);

#[derive(Default)]
struct MockSourceState {
    batches: Mutex<MockBatchStates>,
    changed: Notify,
}

impl MockSource {
    pub(crate) fn with_batches(count: u64) -> Self {
        let model = Self::default();
        for number in 0..count {
            model.add_batch(number);
        }
        model
    }

    pub(crate) fn add_batch(&self, number: u64) {
        self.batches().queued.insert(LeaseKey(number), one_line_batch(number));
        self.0.changed.notify_one();
    }

    pub(crate) fn batches(&self) -> MutexGuard<'_, MockBatchStates> {
        self.0.batches.lock()
    }

    fn try_lease(&self) -> Option<Result<Lease, SourceError>> {
        let mut batches = self.batches();
        while let Some((key, batch)) = batches.in_backoff.take_due(Instant::now()) {
            batches.queued.insert(key, batch);
        }
        if batches.queued.is_empty()
            && let Some((key, batch)) = batches.in_backoff.take_blameless()
        {
            batches.queued.insert(key, batch);
        }

        let is_done = batches.leased.is_empty() && batches.in_backoff.is_empty();
        match batches.queued.pop_first() {
            Some((key, batch)) => {
                batches.leased.insert(key, batch.clone());
                Some(Ok(Lease::new(key, batch, self.0.clone())))
            }
            None if is_done => Some(Err(SourceError::Closed)),
            None => None,
        }
    }
}

impl LeaseOwner for MockSourceState {
    fn release(&self, key: LeaseKey) {
        let mut batches = self.batches.lock();
        let batch = batches.leased.remove(&key).expect("a released batch was leased");
        batches.queued.insert(key, batch);
        batches.released += 1;
        self.changed.notify_one();
    }
}

impl Source for MockSource {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        loop {
            if let Some(result) = self.try_lease() {
                return result;
            }

            let next_due = self.batches().in_backoff.next_retry_at();
            tokio::select! {
                () = self.0.changed.notified() => {}
                () = sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
            }
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        let mut batches = self.batches();
        assert_eq!(lease.key(), receipt.key());
        assert!(batches.accepted.contains(&lease.key()), "the upstream has not accepted the confirmed batch");

        let key = lease.end_without_release();
        batches.leased.remove(&key).expect("a confirmed batch was leased");
        batches.in_backoff.end_failure_streak(key, Instant::now());
        batches.confirmed.push(key);
        self.0.changed.notify_one();
        Ok(())
    }

    fn back_off(&mut self, lease: Lease) {
        let mut batches = self.batches();
        let key = lease.end_without_release();
        let batch = batches
            .leased
            .remove(&key)
            .expect("a batch entering backoff was leased");

        if let Err(batch) = batches.in_backoff.back_off(key, batch, Instant::now()) {
            batches.queued.insert(key, batch);
        }
        self.0.changed.notify_one();
    }

    async fn set_aside(&mut self, lease: Lease, _reason: &str) -> Result<(), SourceError> {
        let mut batches = self.batches();
        let key = lease.end_without_release();
        batches.leased.remove(&key).expect("a set-aside batch was leased");
        batches.set_aside.push(key);
        self.0.changed.notify_one();
        Ok(())
    }

    fn set_waiting_since(&mut self, _: Option<Instant>) {}

    fn is_blocked_on_receipts(&self) -> bool {
        false
    }

    async fn defer_remainder(&mut self, lease: Lease, _: &str) -> Result<(), SourceError> {
        self.back_off(lease);
        Ok(())
    }
}

fn one_line_batch(number: u64) -> Batch {
    let line = format!("a.b {number} {number}\n");
    Batch {
        origin: None,
        encoding: BatchEncoding::Plain,
        accepted_ms: 0..=0,
        parts: vec![BatchPart {
            seq: number,
            lines: 1,
            raw_bytes: u32::try_from(line.len()).expect("a short line"),
            body: Bytes::from(line),
            plain: None,
        }],
    }
}

/// The next action of the upstream.
#[derive(Debug, Clone)]
pub(crate) enum MockUpstreamAction {
    /// Accepts and confirms the nth batch in flight.
    Confirm(usize),
    /// Accepts the nth batch in flight, but closes the session before the confirmation arrives.
    AcceptAndClose(usize),
    /// Explicitly rejects the nth batch in flight.
    Reject(usize),
    /// Loses the nth batch in flight, and reports that it may be the cause.
    LoseAsSuspect(usize),
    /// Loses the nth batch in flight for an unrelated reason.
    Lose(usize),
    /// Loses this many of the oldest batches in flight, and accepts none for this long.
    Outage(usize, Duration),
    Fail(SinkError),
    Pause(Duration),
}

/// Decides what the upstream does.
pub(crate) trait MockUpstreamScript: Send {
    /// Called on each connection attempt. Returns whether it succeeds.
    fn on_connect_attempt(&mut self) -> bool {
        true
    }

    /// Chooses the next action for these in-flight batches. `None` waits for more batches.
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction>;
}

/// A mock upstream that accepts connections.
#[derive(Clone)]
pub(crate) struct MockUpstream {
    pub(crate) model: MockSource,
    pub(crate) window: usize,
    pub(crate) behavior: Arc<Mutex<dyn MockUpstreamScript>>,
}

impl MockUpstream {
    pub(crate) fn new(
        model: &MockSource,
        window: usize,
        behavior: impl MockUpstreamScript + 'static,
    ) -> Self {
        Self {
            model: model.clone(),
            window,
            behavior: Arc::new(Mutex::new(behavior)),
        }
    }

    pub(crate) fn open_session(&self) -> MockUpstreamSession {
        MockUpstreamSession {
            upstream: self.clone(),
            in_flight: Vec::new(),
            paused_until: None,
            outage: None,
        }
    }
}

impl Connect for MockUpstream {
    type Session = MockUpstreamSession;
    type Error = SinkError;

    async fn connect(&mut self) -> Result<MockUpstreamSession, SinkError> {
        let is_accepted = self.behavior.lock().on_connect_attempt();
        if !is_accepted {
            return Err(SinkError::Closed("connection refused".into()));
        }
        Ok(self.open_session())
    }

    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}

    async fn wait_for_preferred_endpoint(&mut self) {
        std::future::pending().await
    }
}

pub(crate) struct MockUpstreamSession {
    upstream: MockUpstream,
    in_flight: Vec<Lease>,
    paused_until: Option<Instant>,
    outage: Option<MockOutage>,
}

struct MockOutage {
    remaining_losses: usize,
    ends_at: Instant,
}

impl MockUpstreamSession {
    /// Removes a lease in flight. `index` wraps around, so that any random number is valid.
    fn remove_lease(&mut self, index: usize) -> Lease {
        self.in_flight.remove(index % self.in_flight.len())
    }

    fn accept_batch(&mut self, index: usize) -> Lease {
        let lease = self.remove_lease(index);
        self.upstream.model.batches().accepted.push(lease.key());
        lease
    }
}

impl Sink for MockUpstreamSession {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        // The upstream may have become unreachable since it reported capacity.
        assert!(self.has_capacity() || self.outage.is_some(), "sent to a full sink");
        self.in_flight.push(lease);
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        loop {
            if let Some(outage) = &mut self.outage {
                if outage.remaining_losses > 0 && !self.in_flight.is_empty() {
                    outage.remaining_losses -= 1;
                    return Ok(SinkEvent::Lost {
                        leases: vec![self.in_flight.remove(0)],
                        may_be_poison: false,
                    });
                }

                sleep_until(outage.ends_at).await;
                self.outage = None;
                return Ok(SinkEvent::CapacityAvailable);
            }

            let respond_at = *self.paused_until.get_or_insert_with(|| Instant::now() + ROUND_TRIP);
            sleep_until(respond_at).await;
            self.paused_until = None;

            let keys: Vec<_> = self.in_flight.iter().map(Lease::key).collect();
            let action = self.upstream.behavior.lock().next_action(&keys);
            match action {
                None => return pending().await,
                Some(MockUpstreamAction::Pause(time)) => self.paused_until = Some(Instant::now() + time),
                Some(MockUpstreamAction::Outage(remaining_losses, time)) => {
                    self.outage = Some(MockOutage { remaining_losses, ends_at: Instant::now() + time });
                }
                Some(MockUpstreamAction::Fail(end)) => return Err(end),
                Some(MockUpstreamAction::Confirm(index)) => {
                    let lease = self.accept_batch(index);
                    let receipt = Receipt::for_lease(&lease);
                    return Ok(SinkEvent::Confirmed(lease, receipt));
                }
                Some(MockUpstreamAction::AcceptAndClose(index)) => {
                    let lease = self.accept_batch(index);
                    self.in_flight.push(lease);
                    return Err(SinkError::Closed("end of stream".into()));
                }
                Some(MockUpstreamAction::Reject(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(SinkEvent::Rejected(lease, "not this one".into()));
                }
                Some(MockUpstreamAction::LoseAsSuspect(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(SinkEvent::Lost { leases: vec![lease], may_be_poison: true });
                }
                Some(MockUpstreamAction::Lose(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(SinkEvent::Lost { leases: vec![lease], may_be_poison: false });
                }
            }
        }
    }

    async fn close(self) {
        self.upstream.model.batches().closed_sessions += 1;
    }

    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.in_flight)
    }

    fn has_capacity(&self) -> bool {
        self.outage.is_none() && self.in_flight.len() < self.upstream.window
    }
}

/// An observer that ignores everything.
pub(crate) struct NoopLinkObserver;

impl LinkObserver for NoopLinkObserver {
    fn on_up_changed(&self, _: bool) {}
    fn on_reconnected(&self) {}
    fn on_confirmed(&self, _: u64, _: Duration, _: Duration) {}
}

pub(crate) fn new_link_watch() -> LinkWatch {
    LinkWatch::new("eu", Clock::system(), Arc::new(NoopLinkObserver))
}
