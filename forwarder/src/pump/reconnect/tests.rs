use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::*;
use crate::batch::{Lease, LeaseKey, Receipt};
use crate::link_error::LinkErrorKind;
use crate::pump::LinkState;
use crate::pump::mocks::{
    MockSource, MockUpstream, MockUpstreamAction, MockUpstreamScript, MockUpstreamSession, new_link_watch,
};
use crate::pump::release::{HUNG_SINK_TIMEOUT, MAX_RELEASE_INTERVAL, RELEASE_TIMEOUT};

const TEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Refuses the first connection attempts, then confirms every batch.
struct ReachableFromAttempt(usize);

impl MockUpstreamScript for ReachableFromAttempt {
    fn on_connect_attempt(&mut self) -> bool {
        self.0 = self.0.saturating_sub(1);
        self.0 == 0
    }

    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        in_flight.first().map(|_| MockUpstreamAction::Confirm(0))
    }
}

async fn run_link(
    model: &MockSource,
    behavior: impl MockUpstreamScript + 'static,
    stop: &CancellationToken,
) -> LinkWatch {
    let upstream = MockUpstream::new(model, 5, behavior);
    let watch = new_link_watch();
    let mut source = model.clone();
    let retry = ReconnectBackoff::default();
    let detector = PoisonDetector::new(false);

    let link = pump_with_reconnect(&mut source, upstream, retry, detector, &watch, stop);
    timeout(TEST_TIMEOUT, link)
        .await
        .expect("it hangs")
        .expect("the model is never lost");
    watch
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_upstream_is_retried_until_it_responds() {
    let model = MockSource::with_batches(20);
    let start = Instant::now();

    let watch = run_link(&model, ReachableFromAttempt(1000), &CancellationToken::new()).await;

    assert_eq!(model.batches().confirmed.len(), 20);
    assert_eq!(watch.status().reconnects, 0);
    // A thousand attempts took hours, so the delays did grow.
    assert!(start.elapsed() > Duration::from_secs(3600));
}

#[tokio::test(start_paused = true)]
async fn a_link_can_stop_while_connecting() {
    let model = MockSource::with_batches(20);
    let stop = CancellationToken::new();

    let stopping = async {
        sleep(Duration::from_secs(100)).await;
        stop.cancel();
    };
    let (watch, ()) = tokio::join!(run_link(&model, ReachableFromAttempt(usize::MAX), &stop), stopping);

    let status = watch.status();
    assert_eq!(status.state, LinkState::Down);
    assert_eq!(status.last_error.as_deref(), Some("connection lost: connection refused"));
    assert_eq!(model.batches().queued.len(), 20);
}

/// Covers both a closed source and a requested stop.
#[tokio::test(start_paused = true)]
async fn a_stopping_link_closes_its_session_cleanly() {
    let model = MockSource::with_batches(20);
    run_link(&model, ReachableFromAttempt(1), &CancellationToken::new()).await;
    let counts = |model: &MockSource| {
        let batches = model.batches();
        (batches.confirmed.len(), batches.closed_sessions)
    };
    assert_eq!(counts(&model), (20, 1));

    let model = MockSource::with_batches(20);
    let stop = CancellationToken::new();
    let stopping = async {
        sleep(Duration::from_secs(1)).await;
        stop.cancel();
    };
    tokio::join!(run_link(&model, SlowUpstream::from_secs(1), &stop), stopping);
    assert_eq!(counts(&model), (5, 1));
}

#[test]
fn links_and_consumers_can_run_as_spawned_tasks() {
    fn assert_send<T: Send>(_: T) {}

    let model = MockSource::with_batches(0);
    let stop = CancellationToken::new();
    let watch = new_link_watch();
    let pool = || MockUpstream::new(&model, 5, UnresponsiveUpstream);
    let broker = RecordingBroker {
        model: model.clone(),
        log: ConsumerEventLog::default(),
        is_open: true,
        lifetimes: Arc::default(),
        heartbeats: Arc::default(),
    };
    let subscribe = MockSubscriptionConnector { broker, start: Instant::now() };
    let retry = ReconnectBackoff::default;
    let detector = PoisonDetector::new(false);
    let mut source = model.clone();

    assert_send(pump_with_reconnect(&mut source, pool(), retry(), detector, &watch, &stop));
    assert_send(consume_with_reconnect(pool(), retry(), subscribe, retry(), &watch, &stop));
}

/// A spool that fails on confirmation.
struct FailingSource(MockSource);

impl Source for FailingSource {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        self.0.lease().await
    }

    async fn confirm(&mut self, _: Lease, _: Receipt) -> Result<(), SourceError> {
        Err(SourceError::Failed("disk I/O error".into()))
    }

    fn back_off(&mut self, lease: Lease) {
        drop(lease);
    }

    async fn set_aside(&mut self, _: Lease, _: &str) -> Result<(), SourceError> {
        Err(SourceError::Failed("disk I/O error".into()))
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

#[tokio::test(start_paused = true)]
async fn a_failed_spool_stops_the_link_with_an_error() {
    let model = MockSource::with_batches(20);
    let upstream = MockUpstream::new(&model, 5, ReachableFromAttempt(1));
    let watch = new_link_watch();
    let mut source = FailingSource(model.clone());
    let stop = CancellationToken::new();
    let retry = ReconnectBackoff::default();
    let detector = PoisonDetector::new(false);

    let link = pump_with_reconnect(&mut source, upstream, retry, detector, &watch, &stop);
    assert!(matches!(link.await, Err(SourceError::Failed(_))));

    model.batches().assert_each_in_one_state(20);
    assert_eq!(model.batches().queued.len(), 20);
    assert_eq!(watch.status().state, LinkState::Down);
}

/// A broker whose subscriptions lease batches from a model. It logs what the consumer does.
#[derive(Clone)]
struct RecordingBroker {
    model: MockSource,
    log: ConsumerEventLog,
    /// Whether it accepts subscriptions.
    is_open: bool,
    /// Lifetimes of the first subscriptions. Later subscriptions never expire.
    lifetimes: Arc<Mutex<VecDeque<Duration>>>,
    heartbeats: Arc<AtomicUsize>,
}

type ConsumerEventLog = Arc<Mutex<Vec<(&'static str, u64)>>>;

fn record_event(log: &ConsumerEventLog, start: Instant, event: &'static str) {
    let seconds = start.elapsed().as_secs();
    log.lock().push((event, seconds));
}

/// Leases batches from the model while its driver runs.
struct MockSubscription {
    model: MockSource,
    log: ConsumerEventLog,
    begin: Instant,
    dropped: Arc<Notify>,
}

impl Drop for MockSubscription {
    fn drop(&mut self) {
        self.dropped.notify_one();
    }
}

impl Source for MockSubscription {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        match self.model.lease().await {
            // An empty queue does not close its subscription.
            Err(SourceError::Closed) => std::future::pending().await,
            lease => lease,
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        self.model.confirm(lease, receipt).await
    }

    fn back_off(&mut self, lease: Lease) {
        self.model.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.model.set_aside(lease, reason).await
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

impl SharedSource for MockSubscription {
    fn release_trigger(&self) -> ReleaseTrigger {
        let log = self.log.clone();
        let begin = self.begin;
        Box::new(move || record_event(&log, begin, "released"))
    }
}

#[derive(Clone)]
struct MockSubscriptionConnector {
    broker: RecordingBroker,
    start: Instant,
}

type ConnectionDriver = Pin<Box<dyn Future<Output = SourceError> + Send>>;

impl Connect for MockSubscriptionConnector {
    type Session = (MockSubscription, ConnectionDriver);
    type Error = SourceError;

    async fn connect(&mut self) -> Result<Self::Session, SourceError> {
        let Self { broker, start } = self.clone();
        if !broker.is_open {
            return Err(SourceError::Failed("connection refused".into()));
        }

        record_event(&broker.log, start, "subscribed");
        let model = broker.model.clone();
        let log = broker.log.clone();
        let subscription = MockSubscription { model, log, begin: start, dropped: Arc::default() };
        let dropped = subscription.dropped.clone();
        Ok((subscription, Box::pin(drive_subscription(broker, start, dropped))))
    }

    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}

    async fn wait_for_preferred_endpoint(&mut self) {
        std::future::pending().await
    }
}

/// Sends a heartbeat every ten seconds until the subscription is dropped or expires.
async fn drive_subscription(broker: RecordingBroker, start: Instant, dropped: Arc<Notify>) -> SourceError {
    let lifetime = broker.lifetimes.lock().pop_front();
    let expiry = sleep(lifetime.unwrap_or(TEST_TIMEOUT * 2));
    let heartbeat_loop = async {
        loop {
            sleep(Duration::from_secs(10)).await;
            broker.heartbeats.fetch_add(1, Ordering::Relaxed);
        }
    };

    let reason = tokio::select! {
        () = dropped.notified() => {
            sleep(Duration::from_secs(1)).await;
            record_event(&broker.log, start, "closed");
            "closed"
        }
        () = expiry => {
            record_event(&broker.log, start, "lost");
            "the broker is gone"
        }
        () = heartbeat_loop => "never",
    };
    SourceError::Failed(reason.to_owned())
}

/// Opens a pool whenever the upstream allows it, and logs each attempt.
struct MockPoolConnector {
    upstream: MockUpstream,
    log: ConsumerEventLog,
    start: Instant,
}

impl Connect for MockPoolConnector {
    type Session = MockUpstreamSession;
    type Error = SinkError;

    async fn connect(&mut self) -> Result<MockUpstreamSession, SinkError> {
        record_event(&self.log, self.start, "connect");
        self.upstream.connect().await
    }

    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}

    async fn wait_for_preferred_endpoint(&mut self) {
        std::future::pending().await
    }
}

struct ConsumerRunResult {
    model: MockSource,
    log: Vec<(&'static str, u64)>,
    heartbeats: usize,
    watch: LinkWatch,
}

impl ConsumerRunResult {
    fn events(&self) -> Vec<&'static str> {
        self.log.iter().map(|(event, _)| *event).collect()
    }

    fn count(&self, name: &str) -> usize {
        self.log.iter().filter(|(event, _)| *event == name).count()
    }
}

/// Drains 20 messages for `time`. `lifetimes` lists the lifetimes of the first subscriptions, in seconds.
async fn drain_for(
    time: Duration,
    lifetimes: &[u64],
    behavior: impl MockUpstreamScript + 'static,
) -> ConsumerRunResult {
    drain_broker(time, lifetimes, true, behavior).await
}

async fn drain_broker(
    time: Duration,
    lifetimes: &[u64],
    is_open: bool,
    behavior: impl MockUpstreamScript + 'static,
) -> ConsumerRunResult {
    let model = MockSource::with_batches(20);
    let log = ConsumerEventLog::default();
    let heartbeats = Arc::new(AtomicUsize::new(0));
    let lifetimes = lifetimes
        .iter()
        .map(|lifetime| Duration::from_secs(*lifetime))
        .collect();
    let broker = RecordingBroker {
        model: model.clone(),
        log: log.clone(),
        is_open,
        lifetimes: Arc::new(Mutex::new(lifetimes)),
        heartbeats: heartbeats.clone(),
    };

    let start = Instant::now();
    let stop = CancellationToken::new();
    let watch = new_link_watch();
    let pool = MockPoolConnector {
        upstream: MockUpstream::new(&model, 5, behavior),
        log: log.clone(),
        start,
    };
    let subscribe = MockSubscriptionConnector { broker, start };

    let draining = consume_with_reconnect(
        pool,
        ReconnectBackoff::default(),
        subscribe,
        ReconnectBackoff::default(),
        &watch,
        &stop,
    );
    let stopping = async {
        sleep(time).await;
        stop.cancel();
    };
    timeout(TEST_TIMEOUT, async { tokio::join!(draining, stopping) })
        .await
        .expect("it hangs");

    let log = log.lock().clone();
    model.batches().assert_each_in_one_state(20);
    assert!(model.batches().leased.is_empty());
    ConsumerRunResult {
        model,
        log,
        heartbeats: heartbeats.load(Ordering::Relaxed),
        watch,
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_drains_its_queue_and_keeps_its_session() {
    let run = drain_for(TEST_TIMEOUT / 2, &[], ReachableFromAttempt(1)).await;
    assert_eq!(run.events(), ["connect", "subscribed", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_subscribes_only_once_graphite_is_connected() {
    let run = drain_for(TEST_TIMEOUT / 2, &[], ReachableFromAttempt(50)).await;

    let mut expected = vec!["connect"; 50];
    expected.extend(["subscribed", "closed"]);
    assert_eq!(run.events(), expected);
}

/// Confirms five batches, then loses its connections. The next two connection attempts fail.
struct RestartingUpstream {
    confirmed_batches: usize,
    connect_attempts: usize,
}

impl MockUpstreamScript for RestartingUpstream {
    fn on_connect_attempt(&mut self) -> bool {
        self.connect_attempts += 1;
        self.connect_attempts == 1 || self.connect_attempts > 3
    }

    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        if self.confirmed_batches == 5 && self.connect_attempts == 1 {
            return Some(MockUpstreamAction::Fail(SinkError::Closed("no connection for 10s".into())));
        }

        if in_flight.is_empty() {
            return None;
        }

        self.confirmed_batches += 1;
        Some(MockUpstreamAction::Confirm(0))
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_keeps_its_subscription_while_graphite_restarts() {
    let run =
        drain_for(TEST_TIMEOUT / 2, &[], RestartingUpstream { confirmed_batches: 0, connect_attempts: 0 })
            .await;

    assert_eq!(run.events(), ["connect", "subscribed", "connect", "connect", "connect", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
    let error = run.watch.status().last_error;
    assert_eq!(error.as_deref(), Some("connection lost: connection refused"));
}

/// Confirms one batch, pauses, and then fails.
struct IntermittentUpstream {
    pause_seconds: u64,
    step: u32,
}

impl MockUpstreamScript for IntermittentUpstream {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        if in_flight.is_empty() {
            return None;
        }

        self.step += 1;
        Some(match self.step % 3 {
            1 => MockUpstreamAction::Confirm(0),
            2 => MockUpstreamAction::Pause(Duration::from_secs(self.pause_seconds)),
            _ => MockUpstreamAction::Fail(SinkError::Upstream("500".into(), LinkErrorKind::Other)),
        })
    }
}

/// Responds to each batch with an error.
struct FailsOnEveryBatch;

impl MockUpstreamScript for FailsOnEveryBatch {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        in_flight
            .first()
            .map(|_| MockUpstreamAction::Fail(SinkError::Upstream("500".into(), LinkErrorKind::Other)))
    }
}

/// Other consumers may have a working database, but brokers limit redeliveries.
#[tokio::test(start_paused = true)]
async fn messages_that_no_sink_accepts_are_handed_over_with_backoff() {
    let release_times = |run: &ConsumerRunResult| -> Vec<u64> {
        let releases = run.log.iter().filter(|(event, _)| *event == "released");
        releases.map(|(_, second)| *second).collect()
    };

    let rejecting_run = drain_for(Duration::from_secs(3000), &[], FailsOnEveryBatch).await;
    assert_eq!(release_times(&rejecting_run), vec![RELEASE_TIMEOUT.as_secs()]);
    assert_eq!(rejecting_run.count("subscribed"), 1);

    // The interval between releases grows with each subscription.
    let resubscribing_run = drain_for(Duration::from_secs(20_000), &[100; 100], FailsOnEveryBatch).await;
    let intervals: Vec<u64> = release_times(&resubscribing_run)
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .collect();
    assert!(intervals[0] < 200 && intervals.len() < 12, "{intervals:?}");
    assert!(
        intervals
            .last()
            .is_some_and(|last| *last >= MAX_RELEASE_INTERVAL.as_secs()),
        "{intervals:?}"
    );

    // Each sink accepts one batch, so the release timeout never expires.
    let intermittent_run =
        drain_for(Duration::from_secs(400), &[], IntermittentUpstream { pause_seconds: 20, step: 0 }).await;
    assert_eq!(release_times(&intermittent_run).len(), 0);
    assert!(intermittent_run.model.batches().released > 10);
}

/// Receives batches but never responds.
struct UnresponsiveUpstream;

impl MockUpstreamScript for UnresponsiveUpstream {
    fn next_action(&mut self, _: &[LeaseKey]) -> Option<MockUpstreamAction> {
        None
    }
}

/// Closes each session after `lifetime`.
struct ShortLivedUpstream {
    lifetime: Duration,
    is_open: bool,
}

impl ShortLivedUpstream {
    fn from_secs(seconds: u64) -> Self {
        Self { lifetime: Duration::from_secs(seconds), is_open: false }
    }
}

impl MockUpstreamScript for ShortLivedUpstream {
    fn next_action(&mut self, _: &[LeaseKey]) -> Option<MockUpstreamAction> {
        self.is_open = !self.is_open;
        if self.is_open {
            return Some(MockUpstreamAction::Pause(self.lifetime));
        }
        Some(MockUpstreamAction::Fail(SinkError::Closed("no connection for 10s".into())))
    }
}

#[tokio::test(start_paused = true)]
async fn the_pool_is_reopened_while_the_broker_is_down() {
    let run = drain_broker(Duration::from_secs(600), &[], false, ShortLivedUpstream::from_secs(30)).await;
    assert!(run.count("connect") >= 10, "{:?}", run.log);
    assert_eq!(run.count("subscribed"), 0);
}

#[tokio::test(start_paused = true)]
async fn the_pool_keeps_its_connections_while_the_broker_is_down() {
    let run = drain_broker(TEST_TIMEOUT / 2, &[], false, UnresponsiveUpstream).await;
    assert_eq!(run.events(), ["connect"]);
}

/// Confirms one batch per `interval`.
struct SlowUpstream {
    interval: Duration,
    is_pausing: bool,
}

impl SlowUpstream {
    fn from_secs(seconds: u64) -> Self {
        Self { interval: Duration::from_secs(seconds), is_pausing: false }
    }
}

impl MockUpstreamScript for SlowUpstream {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        if in_flight.is_empty() {
            return None;
        }

        self.is_pausing = !self.is_pausing;
        Some(if self.is_pausing {
            MockUpstreamAction::Pause(self.interval)
        } else {
            MockUpstreamAction::Confirm(0)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_slow_graphite_the_session_stays_open_and_sends_heartbeats() {
    // Five batches are in flight, so each is confirmed after 200 s.
    let run = drain_for(Duration::from_secs(4100), &[], SlowUpstream::from_secs(40)).await;

    assert_eq!(run.events(), ["connect", "subscribed", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
    assert!(run.heartbeats > 400, "{} beats", run.heartbeats);
}

#[tokio::test(start_paused = true)]
async fn a_lost_subscription_also_closes_the_pool_and_both_are_opened_again() {
    let run = drain_for(TEST_TIMEOUT / 2, &[15, 15], SlowUpstream::from_secs(10)).await;

    assert_eq!(run.count("connect"), 3);
    assert_eq!(run.count("subscribed"), 3);
    assert_eq!(run.count("lost"), 2);
    assert_eq!(run.count("closed"), 1);
    assert_eq!(run.model.batches().confirmed.len(), 20);
    let error = run.watch.status().last_error;
    assert_eq!(error.as_deref(), Some("the source failed: the broker is gone"));
}

#[tokio::test(start_paused = true)]
async fn the_sink_finishes_its_writes_before_a_lost_subscription_is_renewed() {
    // Four batches remain in flight after the loss, and the sink confirms one per second.
    let run = drain_for(TEST_TIMEOUT / 2, &[2], SlowUpstream::from_secs(1)).await;

    assert_eq!(run.log[2..4], [("lost", 2), ("connect", 6)]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_session_lost_while_graphite_hangs_releases_all_leases() {
    let run = drain_for(TEST_TIMEOUT / 2, &[1200], UnresponsiveUpstream).await;

    assert_eq!(run.log[2..4], [("released", HUNG_SINK_TIMEOUT.as_secs()), ("lost", 1200)]);
    assert_eq!(run.count("connect"), 2);
    assert_eq!(run.count("subscribed"), 2);
    assert_eq!(run.model.batches().queued.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn short_lived_connections_are_opened_again_with_growing_delays() {
    let hour = Duration::from_secs(3600);
    let run = drain_for(hour, &[1; 4000], UnresponsiveUpstream).await;
    let subscriptions = run.count("subscribed");
    assert!((100..1000).contains(&subscriptions), "{subscriptions}");

    let run = drain_for(hour, &[], ShortLivedUpstream::from_secs(1)).await;
    let attempts = run.count("connect");
    assert!((100..1000).contains(&attempts), "{attempts}");
}
