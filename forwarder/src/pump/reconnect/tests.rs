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

async fn run_link(model: &Model, judge: impl Judge + 'static, stop: &CancellationToken) -> LinkWatch {
    let (upstream, watch, mut source) = (Upstream::new(model, 5, judge), watch(), model.clone());
    let (retry, window) = (Retry::default(), Blame::new(false));
    let link = keep_pumping(&mut source, upstream, retry, window, &watch, stop);
    timeout(LIMIT, link).await.expect("it hangs").expect("the model is never lost");
    watch
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_upstream_is_retried_until_it_responds() {
    let model = Model::with(20);
    let begin = Instant::now();
    let watch = run_link(&model, Unreachable(1000), &CancellationToken::new()).await;
    assert_eq!(model.batches().confirmed.len(), 20);
    assert_eq!(watch.status().reconnects, 0);
    // A thousand attempts took hours, so the delays did grow.
    assert!(begin.elapsed() > Duration::from_secs(3600));
}

#[tokio::test(start_paused = true)]
async fn a_link_can_stop_while_connecting() {
    let (model, stop) = (Model::with(20), CancellationToken::new());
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
    let ends = |model: &Model| {
        let batches = model.batches();
        (batches.confirmed.len(), batches.closed_sessions)
    };
    assert_eq!(ends(&model), (20, 1));

    let (model, stop) = (Model::with(20), CancellationToken::new());
    let stopping = async {
        sleep(Duration::from_secs(1)).await;
        stop.cancel();
    };
    tokio::join!(run_link(&model, Slow(1, false), &stop), stopping);
    assert_eq!(ends(&model), (5, 1));
}

#[test]
fn links_and_consumers_can_run_as_spawned_tasks() {
    fn is_task<T: Send>(_: T) {}
    let (model, stop, watch) = (Model::with(0), CancellationToken::new(), watch());
    let pool = || Upstream::new(&model, 5, Mute);
    let broker = Broker {
        model: model.clone(),
        log: Log::default(),
        open: true,
        lives: Arc::default(),
        beats: Arc::default(),
    };
    let subscribe = Subscribe(broker, Instant::now());
    let (retry, window, mut source) = (Retry::default, Blame::new(false), model.clone());
    is_task(keep_pumping(&mut source, pool(), retry(), window, &watch, &stop));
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
    let (upstream, watch) = (Upstream::new(&model, 5, Unreachable(1)), watch());
    let (mut source, stop) = (FailingSource(model.clone()), CancellationToken::new());
    let (retry, window) = (Retry::default(), Blame::new(false));
    let link = keep_pumping(&mut source, upstream, retry, window, &watch, &stop);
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

fn note(log: &Log, begin: Instant, what: &'static str) {
    let seconds = begin.elapsed().as_secs();
    log.lock().push((what, seconds));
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
struct Subscribe(Broker, Instant);

type ConnectionDriver = Pin<Box<dyn Future<Output = SourceEnd> + Send>>;

impl Connect for Subscribe {
    type Session = (Subscription, ConnectionDriver);
    type Error = SourceEnd;

    async fn connect(&mut self) -> Result<Self::Session, SourceEnd> {
        let Self(broker, begin) = self.clone();
        if !broker.open {
            return Err(SourceEnd::Lost("connection refused".into()));
        }
        note(&broker.log, begin, "subscribed");
        let (model, log) = (broker.model.clone(), broker.log.clone());
        let subscription = Subscription { model, log, begin, dropped: Arc::default() };
        let dropped = subscription.dropped.clone();
        Ok((subscription, Box::pin(carry(broker, begin, dropped))))
    }
}

/// Sends a heartbeat every ten seconds until the subscription is dropped or expires.
async fn carry(broker: Broker, begin: Instant, dropped: Arc<Notify>) -> SourceEnd {
    let life = broker.lives.lock().pop_front();
    let life_over = sleep(life.unwrap_or(LIMIT * 2));
    let beating = async {
        loop {
            sleep(Duration::from_secs(10)).await;
            broker.beats.fetch_add(1, Ordering::Relaxed);
        }
    };
    let reason = tokio::select! {
        () = dropped.notified() => {
            sleep(Duration::from_secs(1)).await;
            note(&broker.log, begin, "closed");
            "closed"
        }
        () = life_over => {
            note(&broker.log, begin, "lost");
            "the broker is gone"
        }
        () = beating => "never",
    };
    SourceEnd::Lost(reason.to_owned())
}

/// Opens a pool whenever its judge allows it.
struct Open(Upstream, Log, Instant);

impl Connect for Open {
    type Session = Session;
    type Error = SinkEnd;

    async fn connect(&mut self) -> Result<Session, SinkEnd> {
        note(&self.1, self.2, "dialled");
        self.0.connect().await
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
        self.log.iter().map(|(what, _)| *what).collect()
    }

    fn count(&self, what: &str) -> usize {
        self.log.iter().filter(|(event, _)| *event == what).count()
    }
}

/// Drains 20 messages for `time`. `lives` lists the lifetimes of the first subscriptions, in seconds.
async fn drain_for(time: Duration, lives: &[u64], judge: impl Judge + 'static) -> Drained {
    drain_broker(time, lives, true, judge).await
}

async fn drain_broker(time: Duration, lives: &[u64], open: bool, judge: impl Judge + 'static) -> Drained {
    let (model, log, beats) = (Model::with(20), Log::default(), Arc::new(AtomicUsize::new(0)));
    let lives = lives.iter().map(|life| Duration::from_secs(*life)).collect();
    let broker = Broker {
        model: model.clone(),
        log: log.clone(),
        open,
        lives: Arc::new(Mutex::new(lives)),
        beats: beats.clone(),
    };
    let (begin, stop, watch) = (Instant::now(), CancellationToken::new(), watch());
    let pool = Open(Upstream::new(&model, 5, judge), log.clone(), begin);
    let subscribe = Subscribe(broker, begin);
    let draining = keep_fetching(pool, Retry::default(), subscribe, Retry::default(), &watch, &stop);
    let stopping = async {
        sleep(time).await;
        stop.cancel();
    };
    timeout(LIMIT, async { tokio::join!(draining, stopping) }).await.expect("it hangs");
    let log = log.lock().clone();
    model.batches().check(20);
    assert!(model.batches().leased.is_empty());
    Drained { model, log, beats: beats.load(Ordering::Relaxed), watch }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_drains_its_queue_and_keeps_its_session() {
    let drained = drain_for(LIMIT / 2, &[], Unreachable(1)).await;
    assert_eq!(drained.events(), ["dialled", "subscribed", "closed"]);
    assert_eq!(drained.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_subscribes_only_once_graphite_is_connected() {
    let drained = drain_for(LIMIT / 2, &[], Unreachable(50)).await;
    let mut expected = vec!["dialled"; 50];
    expected.extend(["subscribed", "closed"]);
    assert_eq!(drained.events(), expected);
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
        in_flight.first()?;
        self.taken += 1;
        Some(Act::Confirm(0))
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_keeps_its_subscription_while_graphite_restarts() {
    let drained = drain_for(LIMIT / 2, &[], Restarted { taken: 0, dials: 0 }).await;
    assert_eq!(drained.events(), ["dialled", "subscribed", "dialled", "dialled", "dialled", "closed"]);
    assert_eq!(drained.model.batches().confirmed.len(), 20);
    let error = drained.watch.status().last_error;
    assert_eq!(error.as_deref(), Some("connection lost: connection refused"));
}

/// Confirms one batch, and then none for this many seconds.
struct Moody(u64, u32);

impl Judge for Moody {
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        in_flight.first()?;
        self.1 += 1;
        Some(match self.1 % 3 {
            1 => Act::Confirm(0),
            2 => Act::Pause(Duration::from_secs(self.0)),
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
    let times = |drained: &Drained| -> Vec<u64> {
        let handed_over = drained.log.iter().filter(|(event, _)| *event == "handed over");
        handed_over.map(|(_, second)| *second).collect()
    };
    let refused = drain_for(Duration::from_secs(3000), &[], Refusing).await;
    assert_eq!((times(&refused), refused.count("subscribed")), (vec![HAND_OVER_AFTER.as_secs()], 1));
    // The interval between handovers grows with each subscription.
    let again = drain_for(Duration::from_secs(20_000), &[100; 100], Refusing).await;
    let apart: Vec<u64> = times(&again).windows(2).map(|two| two[1] - two[0]).collect();
    assert!(apart[0] < 200 && apart.len() < 12, "{apart:?}");
    assert!(apart.last().is_some_and(|last| *last >= HAND_OVER_EVERY.as_secs()), "{apart:?}");
    // Each sink accepts one batch, so the handover timeout never expires.
    let moody = drain_for(Duration::from_secs(400), &[], Moody(20, 0)).await;
    assert_eq!((times(&moody).len(), moody.model.batches().released > 10), (0, true));
}

/// Receives batches but never responds.
struct Mute;

impl Judge for Mute {
    fn act(&mut self, _: &[LeaseKey]) -> Option<Act> {
        None
    }
}

/// Closes this many seconds after it was opened.
struct ShortLived(u64, bool);

impl Judge for ShortLived {
    fn act(&mut self, _: &[LeaseKey]) -> Option<Act> {
        self.1 = !self.1;
        let pause = Act::Pause(Duration::from_secs(self.0));
        let end = Act::End(SinkEnd::Closed("no connection for 10s".into()));
        Some(if self.1 { pause } else { end })
    }
}

#[tokio::test(start_paused = true)]
async fn the_pool_is_reopened_while_the_broker_is_down() {
    let drained = drain_broker(Duration::from_secs(600), &[], false, ShortLived(30, false)).await;
    assert!(drained.count("dialled") >= 10, "{:?}", drained.log);
    assert_eq!(drained.count("subscribed"), 0);
}

#[tokio::test(start_paused = true)]
async fn the_pool_keeps_its_connections_while_the_broker_is_down() {
    let drained = drain_broker(LIMIT / 2, &[], false, Mute).await;
    assert_eq!(drained.events(), ["dialled"]);
}

/// Confirms one batch per interval of this many seconds.
struct Slow(u64, bool);

impl Judge for Slow {
    fn act(&mut self, in_flight: &[LeaseKey]) -> Option<Act> {
        in_flight.first()?;
        self.1 = !self.1;
        let pause = Act::Pause(Duration::from_secs(self.0));
        Some(if self.1 { pause } else { Act::Confirm(0) })
    }
}

#[tokio::test(start_paused = true)]
async fn with_a_slow_graphite_the_session_stays_open_and_sends_heartbeats() {
    // Five batches are in flight, so each is confirmed after 1000 s. All 20 are confirmed after 4000 s.
    let drained = drain_for(Duration::from_secs(4100), &[], Slow(200, false)).await;
    assert_eq!(drained.events(), ["dialled", "subscribed", "closed"]);
    assert_eq!(drained.model.batches().confirmed.len(), 20);
    assert!(drained.beats > 400, "{} beats", drained.beats);
}

#[tokio::test(start_paused = true)]
async fn a_lost_subscription_also_closes_the_pool_and_both_are_opened_again() {
    let drained = drain_for(LIMIT / 2, &[15, 15], Slow(10, false)).await;
    assert_eq!((drained.count("dialled"), drained.count("subscribed")), (3, 3));
    assert_eq!((drained.count("lost"), drained.count("closed")), (2, 1));
    assert_eq!(drained.model.batches().confirmed.len(), 20);
    let error = drained.watch.status().last_error;
    assert_eq!(error.as_deref(), Some("the source failed: the broker is gone"));
}

#[tokio::test(start_paused = true)]
async fn the_sink_finishes_its_writes_before_a_lost_subscription_is_renewed() {
    // Four batches remain in flight after the loss, and the sink confirms one per second.
    let drained = drain_for(LIMIT / 2, &[2], Slow(1, false)).await;
    assert_eq!(drained.log[2..4], [("lost", 2), ("dialled", 6)]);
    assert_eq!(drained.model.batches().confirmed.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_session_lost_while_graphite_hangs_releases_all_leases() {
    let drained = drain_for(LIMIT / 2, &[1200], Mute).await;
    assert_eq!(drained.log[2], ("lost", 1200));
    assert_eq!((drained.count("dialled"), drained.count("subscribed")), (2, 2));
    assert_eq!(drained.model.batches().waiting.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn short_lived_connections_are_opened_again_with_growing_delays() {
    let hour = Duration::from_secs(3600);
    let drained = drain_for(hour, &[1; 4000], Mute).await;
    let subscribed = drained.count("subscribed");
    assert!((100..1000).contains(&subscribed), "{subscribed}");
    let drained = drain_for(hour, &[], ShortLived(1, false)).await;
    let dialled = drained.count("dialled");
    assert!((100..1000).contains(&dialled), "{dialled}");
}
