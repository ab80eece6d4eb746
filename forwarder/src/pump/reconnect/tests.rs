use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::*;
use crate::batch::{Lease, LeaseKey, Receipt};
use crate::fault::FaultKind;
use crate::pump::LinkState;
use crate::pump::model::{Act, Judge, Model, Session, Upstream, watch};

const LIMIT: Duration = Duration::from_secs(24 * 3600);

/// Refuses the first connection attempts, then confirms every batch.
struct Unreachable(usize);

impl Judge for Unreachable {
    fn dialled(&mut self) -> bool {
        self.0 = self.0.saturating_sub(1);
        self.0 == 0
    }

    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        in_flight.first().map(|_| Act::Confirm(0))
    }
}

async fn run_link(model: &Model, behavior: impl Judge + 'static, stop: &CancellationToken) -> LinkWatch {
    let upstream = Upstream::new(model, 5, behavior);
    let watch = watch();
    let mut source = model.clone();
    let retry = Retry::default();
    let detector = Blame::new(false);

    let link = keep_pumping(&mut source, upstream, retry, detector, &watch, stop);
    timeout(LIMIT, link).await.expect("it hangs").expect("the model is never lost");
    watch
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_upstream_is_retried_until_it_responds() {
    let model = Model::with(20);
    let start = Instant::now();

    let watch = run_link(&model, Unreachable(1000), &CancellationToken::new()).await;

    assert_eq!(model.batches().confirmed.len(), 20);
    assert_eq!(watch.status().reconnects, 0);
    // A thousand attempts took hours, so the delays did grow.
    assert!(start.elapsed() > Duration::from_secs(3600));
}

#[tokio::test(start_paused = true)]
async fn a_link_can_stop_while_connecting() {
    let model = Model::with(20);
    let stop = CancellationToken::new();

    let stopping = async {
        sleep(Duration::from_secs(100)).await;
        stop.cancel();
    };
    let (watch, ()) = tokio::join!(run_link(&model, Unreachable(usize::MAX), &stop), stopping);

    let status = watch.status();
    assert_eq!(status.state, LinkState::Down);
    assert_eq!(status.last_error.as_deref(), Some("connection lost: connection refused"));
    assert_eq!(model.batches().waiting.len(), 20);
}

/// Covers both a closed source and a requested stop.
#[tokio::test(start_paused = true)]
async fn a_stopping_link_closes_its_session_cleanly() {
    let model = Model::with(20);
    run_link(&model, Unreachable(1), &CancellationToken::new()).await;
    let counts = |model: &Model| {
        let batches = model.batches();
        (batches.confirmed.len(), batches.closed_sessions)
    };
    assert_eq!(counts(&model), (20, 1));

    let model = Model::with(20);
    let stop = CancellationToken::new();
    let stopping = async {
        sleep(Duration::from_secs(1)).await;
        stop.cancel();
    };
    tokio::join!(run_link(&model, Slow::from_secs(1), &stop), stopping);
    assert_eq!(counts(&model), (5, 1));
}

#[test]
fn links_and_consumers_can_run_as_spawned_tasks() {
    fn is_task<T: Send>(_: T) {}

    let model = Model::with(0);
    let stop = CancellationToken::new();
    let watch = watch();
    let pool = || Upstream::new(&model, 5, Mute);
    let broker = Broker {
        model: model.clone(),
        log: Log::default(),
        open: true,
        lives: Arc::default(),
        beats: Arc::default(),
    };
    let subscribe = Subscribe { broker, start: Instant::now() };
    let retry = Retry::default;
    let detector = Blame::new(false);
    let mut source = model.clone();

    is_task(keep_pumping(&mut source, pool(), retry(), detector, &watch, &stop));
    is_task(keep_fetching(pool(), retry(), subscribe, retry(), &watch, &stop));
}

/// A spool that fails on confirmation.
struct FailingSource(Model);

impl Source for FailingSource {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        self.0.lease().await
    }

    async fn confirm(&mut self, _: Lease, _: Receipt) -> Result<(), SourceEnd> {
        Err(SourceEnd::Lost("disk I/O error".into()))
    }

    fn back_off(&mut self, lease: Lease) {
        drop(lease);
    }

    async fn set_aside(&mut self, _: Lease, _: &str) -> Result<(), SourceEnd> {
        Err(SourceEnd::Lost("disk I/O error".into()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_spool_stops_the_link_with_an_error() {
    let model = Model::with(20);
    let upstream = Upstream::new(&model, 5, Unreachable(1));
    let watch = watch();
    let mut source = FailingSource(model.clone());
    let stop = CancellationToken::new();
    let retry = Retry::default();
    let detector = Blame::new(false);

    let link = keep_pumping(&mut source, upstream, retry, detector, &watch, &stop);
    assert!(matches!(link.await, Err(SourceEnd::Lost(_))));

    model.batches().check(20);
    assert_eq!(model.batches().waiting.len(), 20);
    assert_eq!(watch.status().state, LinkState::Down);
}

/// A broker whose subscriptions lease batches from a model. It logs what the consumer does.
#[derive(Clone)]
struct Broker {
    model: Model,
    log: Log,
    /// Whether it accepts subscriptions.
    open: bool,
    /// Lifetimes of the first subscriptions. Later subscriptions never expire.
    lives: Arc<Mutex<VecDeque<Duration>>>,
    beats: Arc<AtomicUsize>,
}

type Log = Arc<Mutex<Vec<(&'static str, u64)>>>;

fn note(log: &Log, start: Instant, event: &'static str) {
    let seconds = start.elapsed().as_secs();
    log.lock().push((event, seconds));
}

/// Leases batches from the model while its driver runs.
struct Subscription {
    model: Model,
    log: Log,
    begin: Instant,
    dropped: Arc<Notify>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.dropped.notify_one();
    }
}

impl Source for Subscription {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        match self.model.lease().await {
            // An empty queue does not close its subscription.
            Err(SourceEnd::Closed) => std::future::pending().await,
            lease => lease,
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceEnd> {
        self.model.confirm(lease, receipt).await
    }

    fn back_off(&mut self, lease: Lease) {
        self.model.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        self.model.set_aside(lease, reason).await
    }

    fn hand_over(&mut self) {
        note(&self.log, self.begin, "handed over");
    }
}

#[derive(Clone)]
struct Subscribe {
    broker: Broker,
    start: Instant,
}

type ConnectionDriver = Pin<Box<dyn Future<Output = SourceEnd> + Send>>;

impl Connect for Subscribe {
    type Session = (Subscription, ConnectionDriver);
    type Error = SourceEnd;

    async fn connect(&mut self) -> Result<Self::Session, SourceEnd> {
        let Self { broker, start } = self.clone();
        if !broker.open {
            return Err(SourceEnd::Lost("connection refused".into()));
        }

        note(&broker.log, start, "subscribed");
        let model = broker.model.clone();
        let log = broker.log.clone();
        let subscription = Subscription { model, log, begin: start, dropped: Arc::default() };
        let dropped = subscription.dropped.clone();
        Ok((subscription, Box::pin(carry(broker, start, dropped))))
    }
}

/// Sends a heartbeat every ten seconds until the subscription is dropped or expires.
async fn carry(broker: Broker, start: Instant, dropped: Arc<Notify>) -> SourceEnd {
    let lifetime = broker.lives.lock().pop_front();
    let expiry = sleep(lifetime.unwrap_or(LIMIT * 2));
    let heartbeat_loop = async {
        loop {
            sleep(Duration::from_secs(10)).await;
            broker.beats.fetch_add(1, Ordering::Relaxed);
        }
    };

    let reason = tokio::select! {
        () = dropped.notified() => {
            sleep(Duration::from_secs(1)).await;
            note(&broker.log, start, "closed");
            "closed"
        }
        () = expiry => {
            note(&broker.log, start, "lost");
            "the broker is gone"
        }
        () = heartbeat_loop => "never",
    };
    SourceEnd::Lost(reason.to_owned())
}

/// Opens a pool whenever the upstream allows it, and logs each attempt.
struct Open {
    upstream: Upstream,
    log: Log,
    start: Instant,
}

impl Connect for Open {
    type Session = Session;
    type Error = SinkEnd;

    async fn connect(&mut self) -> Result<Session, SinkEnd> {
        note(&self.log, self.start, "connect");
        self.upstream.connect().await
    }
}

struct Drained {
    model: Model,
    log: Vec<(&'static str, u64)>,
    beats: usize,
    watch: LinkWatch,
}

impl Drained {
    fn events(&self) -> Vec<&'static str> {
        self.log.iter().map(|(event, _)| *event).collect()
    }

    fn count(&self, name: &str) -> usize {
        self.log.iter().filter(|(event, _)| *event == name).count()
    }
}

/// Drains 20 messages for `time`. `lifetimes` lists the lifetimes of the first subscriptions, in seconds.
async fn drain_for(time: Duration, lifetimes: &[u64], behavior: impl Judge + 'static) -> Drained {
    drain_broker(time, lifetimes, true, behavior).await
}

async fn drain_broker(
    time: Duration,
    lifetimes: &[u64],
    is_open: bool,
    behavior: impl Judge + 'static,
) -> Drained {
    let model = Model::with(20);
    let log = Log::default();
    let heartbeats = Arc::new(AtomicUsize::new(0));
    let lifetimes = lifetimes.iter().map(|lifetime| Duration::from_secs(*lifetime)).collect();
    let broker = Broker {
        model: model.clone(),
        log: log.clone(),
        open: is_open,
        lives: Arc::new(Mutex::new(lifetimes)),
        beats: heartbeats.clone(),
    };

    let start = Instant::now();
    let stop = CancellationToken::new();
    let watch = watch();
    let pool = Open { upstream: Upstream::new(&model, 5, behavior), log: log.clone(), start };
    let subscribe = Subscribe { broker, start };

    let draining = keep_fetching(pool, Retry::default(), subscribe, Retry::default(), &watch, &stop);
    let stopping = async {
        sleep(time).await;
        stop.cancel();
    };
    timeout(LIMIT, async { tokio::join!(draining, stopping) }).await.expect("it hangs");

    let log = log.lock().clone();
    model.batches().check(20);
    assert!(model.batches().leased.is_empty());
    Drained { model, log, beats: heartbeats.load(Ordering::Relaxed), watch }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_drains_its_queue_and_keeps_its_session() {
    let run = drain_for(LIMIT / 2, &[], Unreachable(1)).await;
    assert_eq!(run.events(), ["connect", "subscribed", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_subscribes_only_once_graphite_is_connected() {
    let run = drain_for(LIMIT / 2, &[], Unreachable(50)).await;

    let mut expected = vec!["connect"; 50];
    expected.extend(["subscribed", "closed"]);
    assert_eq!(run.events(), expected);
}

/// Confirms five batches, then loses its connections. The next two connection attempts fail.
struct Restarted {
    taken: usize,
    dials: usize,
}

impl Judge for Restarted {
    fn dialled(&mut self) -> bool {
        self.dials += 1;
        self.dials == 1 || self.dials > 3
    }

    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        if self.taken == 5 && self.dials == 1 {
            return Some(Act::End(SinkEnd::Closed("no connection for 10s".into())));
        }

        if in_flight.is_empty() {
            return None;
        }

        self.taken += 1;
        Some(Act::Confirm(0))
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_keeps_its_subscription_while_graphite_restarts() {
    let run = drain_for(LIMIT / 2, &[], Restarted { taken: 0, dials: 0 }).await;

    assert_eq!(run.events(), ["connect", "subscribed", "connect", "connect", "connect", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
    let error = run.watch.status().last_error;
    assert_eq!(error.as_deref(), Some("connection lost: connection refused"));
}

/// Confirms one batch, pauses, and then fails.
struct Moody {
    pause_seconds: u64,
    step: u32,
}

impl Judge for Moody {
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        if in_flight.is_empty() {
            return None;
        }

        self.step += 1;
        Some(match self.step % 3 {
            1 => Act::Confirm(0),
            2 => Act::Pause(Duration::from_secs(self.pause_seconds)),
            _ => Act::End(SinkEnd::Error("500".into(), FaultKind::Other)),
        })
    }
}

/// Responds to each batch with an error.
struct Refusing;

impl Judge for Refusing {
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        in_flight.first().map(|_| Act::End(SinkEnd::Error("500".into(), FaultKind::Other)))
    }
}

/// Other consumers may have a working database, but brokers limit redeliveries.
#[tokio::test(start_paused = true)]
async fn messages_that_no_sink_accepts_are_handed_over_with_backoff() {
    let handover_times = |run: &Drained| -> Vec<u64> {
        let handovers = run.log.iter().filter(|(event, _)| *event == "handed over");
        handovers.map(|(_, second)| *second).collect()
    };

    let rejecting_run = drain_for(Duration::from_secs(3000), &[], Refusing).await;
    assert_eq!(handover_times(&rejecting_run), vec![HAND_OVER_AFTER.as_secs()]);
    assert_eq!(rejecting_run.count("subscribed"), 1);

    // The interval between handovers grows with each subscription.
    let resubscribing_run = drain_for(Duration::from_secs(20_000), &[100; 100], Refusing).await;
    let intervals: Vec<u64> =
        handover_times(&resubscribing_run).windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(intervals[0] < 200 && intervals.len() < 12, "{intervals:?}");
    assert!(intervals.last().is_some_and(|last| *last >= HAND_OVER_EVERY.as_secs()), "{intervals:?}");

    // Each sink accepts one batch, so the handover timeout never expires.
    let intermittent_run =
        drain_for(Duration::from_secs(400), &[], Moody { pause_seconds: 20, step: 0 }).await;
    assert_eq!(handover_times(&intermittent_run).len(), 0);
    assert!(intermittent_run.model.batches().released > 10);
}

/// Receives batches but never responds.
struct Mute;

impl Judge for Mute {
    fn act(&mut self, _: &[LeaseKey]) -> Option<Act> {
        None
    }
}

/// Closes each session after `lifetime`.
struct ShortLived {
    lifetime: Duration,
    is_open: bool,
}

impl ShortLived {
    fn from_secs(seconds: u64) -> Self {
        Self { lifetime: Duration::from_secs(seconds), is_open: false }
    }
}

impl Judge for ShortLived {
    fn act(&mut self, _: &[LeaseKey]) -> Option<Act> {
        self.is_open = !self.is_open;
        if self.is_open {
            return Some(Act::Pause(self.lifetime));
        }
        Some(Act::End(SinkEnd::Closed("no connection for 10s".into())))
    }
}

#[tokio::test(start_paused = true)]
async fn the_pool_is_reopened_while_the_broker_is_down() {
    let run = drain_broker(Duration::from_secs(600), &[], false, ShortLived::from_secs(30)).await;
    assert!(run.count("connect") >= 10, "{:?}", run.log);
    assert_eq!(run.count("subscribed"), 0);
}

#[tokio::test(start_paused = true)]
async fn the_pool_keeps_its_connections_while_the_broker_is_down() {
    let run = drain_broker(LIMIT / 2, &[], false, Mute).await;
    assert_eq!(run.events(), ["connect"]);
}

/// Confirms one batch per `interval`.
struct Slow {
    interval: Duration,
    is_pausing: bool,
}

impl Slow {
    fn from_secs(seconds: u64) -> Self {
        Self { interval: Duration::from_secs(seconds), is_pausing: false }
    }
}

impl Judge for Slow {
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        if in_flight.is_empty() {
            return None;
        }

        self.is_pausing = !self.is_pausing;
        Some(if self.is_pausing { Act::Pause(self.interval) } else { Act::Confirm(0) })
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_slow_graphite_the_session_stays_open_and_sends_heartbeats() {
    // Five batches are in flight, so each is confirmed after 1000 s. All 20 are confirmed after 4000 s.
    let run = drain_for(Duration::from_secs(4100), &[], Slow::from_secs(200)).await;

    assert_eq!(run.events(), ["connect", "subscribed", "closed"]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
    assert!(run.beats > 400, "{} beats", run.beats);
}

#[tokio::test(start_paused = true)]
async fn a_lost_subscription_also_closes_the_pool_and_both_are_opened_again() {
    let run = drain_for(LIMIT / 2, &[15, 15], Slow::from_secs(10)).await;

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
    let run = drain_for(LIMIT / 2, &[2], Slow::from_secs(1)).await;

    assert_eq!(run.log[2..4], [("lost", 2), ("connect", 6)]);
    assert_eq!(run.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_session_lost_while_graphite_hangs_releases_all_leases() {
    let run = drain_for(LIMIT / 2, &[1200], Mute).await;

    assert_eq!(run.log[2], ("lost", 1200));
    assert_eq!(run.count("connect"), 2);
    assert_eq!(run.count("subscribed"), 2);
    assert_eq!(run.model.batches().waiting.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn short_lived_connections_are_opened_again_with_growing_delays() {
    let hour = Duration::from_secs(3600);
    let run = drain_for(hour, &[1; 4000], Mute).await;
    let subscriptions = run.count("subscribed");
    assert!((100..1000).contains(&subscriptions), "{subscriptions}");

    let run = drain_for(hour, &[], ShortLived::from_secs(1)).await;
    let attempts = run.count("connect");
    assert!((100..1000).contains(&attempts), "{attempts}");
}
