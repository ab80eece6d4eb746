//! An in-memory source and upstream for testing the pump and its callers. The source verifies each confirmation. A
//! [`Judge`] scripts the upstream.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::batch::{Batch, Encoding, Lease, LeaseKey, LeaseOwner, Part, Receipt};
use crate::clock::Clock;
use crate::pump::{Connect, LinkObserver, LinkWatch};
use crate::sink::{Event, Sink, SinkEnd};
use crate::source::{BackoffPolicy, RetryQueue, Source, SourceEnd};

/// The upstream's response delay, which gives the pump time to fill its window.
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// The state of every batch. One mutex guards all of it.
pub(crate) struct BatchStates {
    pub(crate) waiting: BTreeMap<LeaseKey, Batch>,
    pub(crate) leased: BTreeMap<LeaseKey, Batch>,
    pub(crate) resting: RetryQueue<Batch>,
    /// Batches that the upstream accepted, in order and including duplicates.
    pub(crate) taken: Vec<LeaseKey>,
    pub(crate) confirmed: Vec<LeaseKey>,
    pub(crate) set_aside: Vec<LeaseKey>,
    /// Number of leases that were dropped.
    pub(crate) released: usize,
    /// Number of sessions that were closed gracefully.
    pub(crate) closed_sessions: usize,
}

impl Default for BatchStates {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            leased: BTreeMap::new(),
            resting: RetryQueue::new(BackoffPolicy::LINK),
            taken: Vec::new(),
            confirmed: Vec::new(),
            set_aside: Vec::new(),
            released: 0,
            closed_sessions: 0,
        }
    }
}

impl BatchStates {
    /// Checks that every batch is in exactly one state.
    pub(crate) fn check(&self, count: usize) {
        let mut keys: Vec<_> = self.waiting.keys().copied().collect();
        keys.extend(self.leased.keys());
        keys.extend(self.resting.iter().map(|(key, _)| key));
        keys.extend(&self.confirmed);
        keys.extend(&self.set_aside);

        let distinct_keys: BTreeSet<_> = keys.iter().collect();
        assert_eq!(keys.len(), count);
        assert_eq!(distinct_keys.len(), count);
    }
}

/// The source. It leases the oldest batch first. It is closed once every batch is confirmed or set aside.
#[derive(Clone, Default)]
pub(crate) struct Model(Arc<Shared>);

#[derive(Default)]
struct Shared {
    batches: Mutex<BatchStates>,
    changed: Notify,
}

impl Model {
    pub(crate) fn with(count: u64) -> Self {
        let model = Self::default();
        for number in 0..count {
            model.add(number);
        }
        model
    }

    pub(crate) fn add(&self, number: u64) {
        self.batches().waiting.insert(LeaseKey(number), batch(number));
        self.0.changed.notify_one();
    }

    pub(crate) fn batches(&self) -> MutexGuard<'_, BatchStates> {
        self.0.batches.lock()
    }

    fn try_lease(&self) -> Option<Result<Lease, SourceEnd>> {
        let mut batches = self.batches();
        while let Some((key, batch)) = batches.resting.take_due(Instant::now()) {
            batches.waiting.insert(key, batch);
        }
        if batches.waiting.is_empty()
            && let Some((key, batch)) = batches.resting.take_blameless()
        {
            batches.waiting.insert(key, batch);
        }

        let is_done = batches.leased.is_empty() && batches.resting.is_empty();
        match batches.waiting.pop_first() {
            Some((key, batch)) => {
                batches.leased.insert(key, batch.clone());
                Some(Ok(Lease::new(key, batch, self.0.clone())))
            }
            None if is_done => Some(Err(SourceEnd::Closed)),
            None => None,
        }
    }
}

impl LeaseOwner for Shared {
    fn release(&self, key: LeaseKey) {
        let mut batches = self.batches.lock();
        let batch = batches.leased.remove(&key).expect("a released batch was leased");
        batches.waiting.insert(key, batch);
        batches.released += 1;
        self.changed.notify_one();
    }
}

impl Source for Model {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        loop {
            if let Some(result) = self.try_lease() {
                return result;
            }

            let next_due = self.batches().resting.next_due();
            tokio::select! {
                () = self.0.changed.notified() => {}
                () = sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
            }
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceEnd> {
        let mut batches = self.batches();
        assert_eq!(lease.key(), receipt.key());
        assert!(batches.taken.contains(&lease.key()), "the upstream has not accepted the confirmed batch");

        let key = lease.end();
        batches.leased.remove(&key).expect("a confirmed batch was leased");
        batches.resting.answered(key, Instant::now());
        batches.confirmed.push(key);
        self.0.changed.notify_one();
        Ok(())
    }

    fn back_off(&mut self, lease: Lease) {
        let mut batches = self.batches();
        let key = lease.end();
        let batch = batches.leased.remove(&key).expect("a batch entering backoff was leased");

        if let Err(batch) = batches.resting.back_off(key, batch, Instant::now()) {
            batches.waiting.insert(key, batch);
        }
        self.0.changed.notify_one();
    }

    async fn set_aside(&mut self, lease: Lease, _reason: &str) -> Result<(), SourceEnd> {
        let mut batches = self.batches();
        let key = lease.end();
        batches.leased.remove(&key).expect("a set-aside batch was leased");
        batches.set_aside.push(key);
        self.0.changed.notify_one();
        Ok(())
    }
}

fn batch(number: u64) -> Batch {
    let line = format!("a.b {number} {number}\n");
    Batch {
        label: None,
        encoding: Encoding::Plain,
        accepted_ms: 0..=0,
        parts: vec![Part {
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
pub(crate) enum Act {
    /// Accepts and confirms the nth batch in flight.
    Confirm(usize),
    /// Accepts the nth batch in flight, but closes the session before the confirmation arrives.
    TakeAndClose(usize),
    /// Explicitly rejects the nth batch in flight.
    Refuse(usize),
    /// Loses the nth batch in flight, and reports that it may be the cause.
    Suspect(usize),
    /// Loses the nth batch in flight for an unrelated reason.
    Lose(usize),
    /// Loses this many of the oldest batches in flight, and accepts none for this long.
    Away(usize, Duration),
    End(SinkEnd),
    Pause(Duration),
}

/// Decides what the upstream does.
pub(crate) trait Judge: Send {
    /// Called on each connection attempt. Returns whether it succeeds.
    fn dialled(&mut self) -> bool {
        true
    }

    /// Chooses the next action for these in-flight batches. `None` waits for more batches.
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act>;
}

/// A mock upstream that accepts connections.
#[derive(Clone)]
pub(crate) struct Upstream {
    pub(crate) model: Model,
    pub(crate) window: usize,
    pub(crate) judge: Arc<Mutex<dyn Judge>>,
}

impl Upstream {
    pub(crate) fn new(model: &Model, window: usize, behavior: impl Judge + 'static) -> Self {
        Self { model: model.clone(), window, judge: Arc::new(Mutex::new(behavior)) }
    }

    pub(crate) fn session(&self) -> Session {
        Session { upstream: self.clone(), in_flight: Vec::new(), pause: None, away: None }
    }
}

impl Connect for Upstream {
    type Session = Session;
    type Error = SinkEnd;

    async fn connect(&mut self) -> Result<Session, SinkEnd> {
        let is_accepted = self.judge.lock().dialled();
        if !is_accepted {
            return Err(SinkEnd::Closed("connection refused".into()));
        }
        Ok(self.session())
    }
}

pub(crate) struct Session {
    upstream: Upstream,
    in_flight: Vec<Lease>,
    pause: Option<Instant>,
    away: Option<MockOutage>,
}

struct MockOutage {
    remaining_losses: usize,
    ends_at: Instant,
}

impl Session {
    /// Removes a lease in flight. `index` wraps around, so that any random number is valid.
    fn remove_lease(&mut self, index: usize) -> Lease {
        self.in_flight.remove(index % self.in_flight.len())
    }

    fn take(&mut self, index: usize) -> Lease {
        let lease = self.remove_lease(index);
        self.upstream.model.batches().taken.push(lease.key());
        lease
    }
}

impl Sink for Session {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        // The upstream may have become unreachable since it reported capacity.
        assert!(self.has_room() || self.away.is_some(), "sent to a full sink");
        self.in_flight.push(lease);
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        loop {
            if let Some(outage) = &mut self.away {
                if outage.remaining_losses > 0 && !self.in_flight.is_empty() {
                    outage.remaining_losses -= 1;
                    return Ok(Event::Lost {
                        leases: vec![self.in_flight.remove(0)],
                        may_be_at_fault: false,
                    });
                }

                sleep_until(outage.ends_at).await;
                self.away = None;
                return Ok(Event::Room);
            }

            let respond_at = *self.pause.get_or_insert_with(|| Instant::now() + ROUND_TRIP);
            sleep_until(respond_at).await;
            self.pause = None;

            let keys: Vec<_> = self.in_flight.iter().map(Lease::key).collect();
            let action = self.upstream.judge.lock().act(&keys);
            match action {
                None => return pending().await,
                Some(Act::Pause(time)) => self.pause = Some(Instant::now() + time),
                Some(Act::Away(remaining_losses, time)) => {
                    self.away = Some(MockOutage { remaining_losses, ends_at: Instant::now() + time });
                }
                Some(Act::End(end)) => return Err(end),
                Some(Act::Confirm(index)) => {
                    let lease = self.take(index);
                    let receipt = Receipt::of(&lease);
                    return Ok(Event::Confirmed(lease, receipt));
                }
                Some(Act::TakeAndClose(index)) => {
                    let lease = self.take(index);
                    self.in_flight.push(lease);
                    return Err(SinkEnd::Closed("end of stream".into()));
                }
                Some(Act::Refuse(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(Event::Refused(lease, "not this one".into()));
                }
                Some(Act::Suspect(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(Event::Lost { leases: vec![lease], may_be_at_fault: true });
                }
                Some(Act::Lose(index)) => {
                    let lease = self.remove_lease(index);
                    return Ok(Event::Lost { leases: vec![lease], may_be_at_fault: false });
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

    fn has_room(&self) -> bool {
        self.away.is_none() && self.in_flight.len() < self.upstream.window
    }
}

/// An observer that ignores everything.
pub(crate) struct NoObserver;

impl LinkObserver for NoObserver {
    fn link_up(&self, _: bool) {}
    fn reconnected(&self) {}
    fn confirmed(&self, _: u64, _: Duration, _: Duration) {}
}

pub(crate) fn watch() -> LinkWatch {
    LinkWatch::new("eu", Clock::system(), Arc::new(NoObserver))
}
