use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use proptest::prelude::*;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::mocks::*;
use super::*;
use crate::batch::LeaseKey;
use crate::pump::{ReconnectBackoff, pump_with_reconnect};

/// Longer than any of these tests should take in virtual time.
const TEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Follows its script, and then confirms every batch.
struct ScriptedUpstream(VecDeque<MockUpstreamAction>);

impl MockUpstreamScript for ScriptedUpstream {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        let needs_batch = !matches!(
            self.0.front(),
            Some(MockUpstreamAction::Fail(_) | MockUpstreamAction::Pause(_) | MockUpstreamAction::Outage(..))
        );
        if needs_batch && in_flight.is_empty() {
            return None;
        }
        Some(self.0.pop_front().unwrap_or(MockUpstreamAction::Confirm(0)))
    }
}

fn any_actions() -> impl Strategy<Value = Vec<MockUpstreamAction>> {
    let any = any::<usize>();
    let act = prop_oneof![
        8 => any.prop_map(MockUpstreamAction::Confirm),
        1 => any.prop_map(MockUpstreamAction::AcceptAndClose),
        1 => any.prop_map(MockUpstreamAction::Reject),
        1 => any.prop_map(MockUpstreamAction::LoseAsSuspect),
        2 => any.prop_map(MockUpstreamAction::Lose),
        1 => Just(MockUpstreamAction::Fail(SinkError::Upstream("no".into(), LinkErrorKind::Other))),
        1 => Just(MockUpstreamAction::Fail(SinkError::Closed("end of stream".into()))),
        1 => Just(MockUpstreamAction::Fail(SinkError::Timeout(Duration::from_secs(60)))),
        2 => (0_u64..5000).prop_map(|ms| MockUpstreamAction::Pause(Duration::from_millis(ms))),
        1 => (any, 0_u64..5000).prop_map(|(losses, ms)| MockUpstreamAction::Outage(losses, Duration::from_millis(ms))),
    ];
    prop::collection::vec(act, 0..200)
}

fn run_in_virtual_time<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("runtime");
    runtime.block_on(async { timeout(TEST_TIMEOUT, test).await.expect("the test hangs") })
}

/// Runs a link until every batch is confirmed or set aside, or until `stop` is cancelled.
async fn run_link(model: &MockSource, upstream: &MockUpstream, stop: &CancellationToken) -> LinkWatch {
    let mut source = model.clone();
    let watch = new_link_watch();
    let retry = ReconnectBackoff::default();
    let detector = PoisonDetector::new(false);

    let result = pump_with_reconnect(&mut source, upstream.clone(), retry, detector, &watch, stop).await;
    result.expect("the model is never lost");
    watch
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn no_upstream_causes_a_loss_or_a_confirmation_without_a_receipt(
        acts in any_actions(),
        count in 0_usize..60,
        window in 1_usize..10,
        stops_ms in prop::collection::vec(0_u64..10_000, 0..4),
    ) {
        run_in_virtual_time(async {
            let model = MockSource::with_batches(count as u64);
            let upstream = MockUpstream::new(&model, window, ScriptedUpstream(acts.into()));

            for stop_ms in stops_ms {
                let stop = CancellationToken::new();
                let stopping = async {
                    tokio::time::sleep(Duration::from_millis(stop_ms)).await;
                    stop.cancel();
                };
                tokio::join!(run_link(&model, &upstream, &stop), stopping);

                model.batches().assert_each_in_one_state(count);
                assert!(model.batches().leased.is_empty(), "a stopped link keeps no lease");
            }

            run_link(&model, &upstream, &CancellationToken::new()).await;

            let batches = model.batches();
            batches.assert_each_in_one_state(count);
            assert_eq!(batches.confirmed.len() + batches.set_aside.len(), count);
        });
    }

    #[test]
    fn without_losses_the_order_is_kept(
        pauses in prop::collection::vec(0_u64..100, 0..60),
        window in 1_usize..10,
    ) {
        run_in_virtual_time(async {
            let model = MockSource::with_batches(60);
            let act = |ms| [MockUpstreamAction::Pause(Duration::from_millis(ms)), MockUpstreamAction::Confirm(0)];
            let script = ScriptedUpstream(pauses.into_iter().flat_map(act).collect());
            let upstream = MockUpstream::new(&model, window, script);

            run_link(&model, &upstream, &CancellationToken::new()).await;

            let in_order: Vec<_> = (0..60).map(LeaseKey).collect();
            assert_eq!(model.batches().accepted, in_order);
            assert_eq!(model.batches().confirmed, in_order);
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(10_000)))]

    /// The next hop disconnects for unrelated reasons, such as a full queue, a crash or a proxy. It rejects no specific
    /// batch, so every batch is eventually delivered.
    #[test]
    fn an_upstream_that_closes_at_random_loses_no_healthy_batch(
        capacities in prop::collection::vec(0_usize..6, 0..60),
        count in 1_u64..60,
        window in 1_usize..20,
    ) {
        run_in_virtual_time(async {
            let model = MockSource::with_batches(count);
            let upstream = MockUpstream::new(&model, window, IntermittentlyFullQueue::new(capacities.into()));

            run_link(&model, &upstream, &CancellationToken::new()).await;

            assert_eq!(model.batches().confirmed.len() as u64, count);
            assert_eq!(model.batches().set_aside, []);
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn a_poison_batch_backs_off_and_the_others_are_delivered(
        poison in prop::collection::btree_set(0_u64..80, 0..5),
        window in 1_usize..20,
        closes in any::<bool>(),
    ) {
        run_in_virtual_time(async {
            let poison: BTreeSet<_> = poison.into_iter().map(LeaseKey).collect();
            let model = MockSource::with_batches(160);
            let upstream = MockUpstream::new(&model, window, FailsOnPoisonBatch { poison: poison.clone(), closes });
            let mut source = model.clone();
            let watch = new_link_watch();
            let stop = CancellationToken::new();

            let link = pump_with_reconnect(&mut source, upstream, ReconnectBackoff::default(), PoisonDetector::new(false), &watch, &stop);
            let healthy_batches_delivered = async {
                while model.batches().confirmed.len() + poison.len() < 160 {
                    sleep(Duration::from_secs(1)).await;
                }
            };
            tokio::select! {
                _ = link => assert!(poison.is_empty(), "a poison batch is never accepted"),
                () = healthy_batches_delivered => {}
            }

            let batches = model.batches();
            batches.assert_each_in_one_state(160);
            assert_eq!(batches.set_aside, []);
            assert!(batches.confirmed.iter().all(|key| !poison.contains(key)));
        });
    }
}

/// Confirms batches in order, and closes the session when it reaches a poison batch.
struct FailsOnPoisonBatch {
    poison: BTreeSet<LeaseKey>,
    closes: bool,
}

impl MockUpstreamScript for FailsOnPoisonBatch {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        let next = in_flight.first()?;
        if !self.poison.contains(next) {
            return Some(MockUpstreamAction::Confirm(0));
        }

        let end = if self.closes {
            SinkError::Closed("end of stream".into())
        } else {
            SinkError::Upstream("malformed".into(), LinkErrorKind::Other)
        };
        Some(MockUpstreamAction::Fail(end))
    }
}

/// A queue that is intermittently full. Each list entry is the number of batches that one session accepts before it
/// closes. Once the list is exhausted, every batch is accepted.
struct IntermittentlyFullQueue {
    session_capacities: VecDeque<usize>,
    remaining_capacity: usize,
}

impl IntermittentlyFullQueue {
    fn new(session_capacities: VecDeque<usize>) -> Self {
        Self { session_capacities, remaining_capacity: 0 }
    }
}

impl MockUpstreamScript for IntermittentlyFullQueue {
    fn on_connect_attempt(&mut self) -> bool {
        self.remaining_capacity = self.session_capacities.pop_front().unwrap_or(usize::MAX);
        true
    }

    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        if in_flight.is_empty() {
            return None;
        }

        if self.remaining_capacity == 0 {
            return Some(MockUpstreamAction::Fail(SinkError::Closed("end of stream".into())));
        }

        self.remaining_capacity -= 1;
        Some(MockUpstreamAction::Confirm(0))
    }
}

#[test]
fn if_every_batch_is_lost_none_is_set_aside_and_the_link_is_refused() {
    run_in_virtual_time(async {
        let model = MockSource::with_batches(200);
        let stop = CancellationToken::new();
        let full = IntermittentlyFullQueue::new(vec![0; 100_000].into());
        let upstream = MockUpstream::new(&model, 50, full);
        let mut source = model.clone();
        let watch = new_link_watch();

        let link = pump_with_reconnect(
            &mut source,
            upstream.clone(),
            ReconnectBackoff::default(),
            PoisonDetector::new(false),
            &watch,
            &stop,
        );
        let half_a_day = tokio::time::sleep(TEST_TIMEOUT / 2);
        tokio::select! {
            _ = link => panic!("the link gave up"),
            () = half_a_day => {}
        }

        let status = watch.status();
        assert_eq!(status.state, crate::pump::LinkState::Refused);
        assert_eq!(
            status.last_error.as_deref(),
            Some("every batch is rejected: connection lost: end of stream")
        );
        // The delays grow until they are 15 s on average.
        assert!(status.reconnects > 2000 && status.reconnects < 4000, "{status:?}");

        let batches = model.batches();
        batches.assert_each_in_one_state(200);
        assert_eq!(batches.confirmed.len(), 0);
        assert_eq!(batches.set_aside.len(), 0);
    });
}

/// Explicitly rejects each batch below this number.
struct RejectsKeysBelow(u64);

impl MockUpstreamScript for RejectsKeysBelow {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        let is_rejected = *in_flight.first()? < LeaseKey(self.0);
        Some(if is_rejected {
            MockUpstreamAction::Reject(0)
        } else {
            MockUpstreamAction::Confirm(0)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_valid_batch_behind_a_thousand_rejected_ones_needs_no_new_session() {
    let model = MockSource::with_batches(1001);
    let start = Instant::now();
    let upstream = MockUpstream::new(&model, 20, RejectsKeysBelow(1000));

    let watch = run_link(&model, &upstream, &CancellationToken::new()).await;

    let batches = model.batches();
    assert_eq!(batches.set_aside.len(), 1000);
    assert_eq!(&*batches.confirmed, &[LeaseKey(1000)][..]);
    assert_eq!(watch.status().reconnects, 0);
    assert!(start.elapsed() < Duration::from_secs(10), "{:?} of virtual time", start.elapsed());
}

/// An agent with a misconfigured topology may reject everything. Healthy batches must not use up the space for
/// set-aside batches.
#[tokio::test(start_paused = true)]
async fn if_every_batch_is_explicitly_rejected_the_link_stops_setting_batches_aside() {
    let model = MockSource::with_batches(5000);
    let stop = CancellationToken::new();
    let upstream = MockUpstream::new(&model, 20, RejectsKeysBelow(u64::MAX));
    let mut source = model.clone();
    let watch = new_link_watch();

    let link = pump_with_reconnect(
        &mut source,
        upstream,
        ReconnectBackoff::default(),
        PoisonDetector::new(false),
        &watch,
        &stop,
    );
    assert!(timeout(Duration::from_secs(3600), link).await.is_err());

    let batches = model.batches();
    batches.assert_each_in_one_state(5000);
    assert_eq!(batches.set_aside.len(), 1024);
    assert_eq!(watch.status().state, crate::pump::LinkState::Refused);
}

#[test]
fn a_queue_that_is_full_now_and_then_loses_no_batch() {
    for pattern in [&[0_usize][..], &[1], &[2], &[5], &[0, 1], &[1, 1, 0], &[1, 2, 0, 4], &[3, 1]] {
        run_in_virtual_time(async {
            let model = MockSource::with_batches(100);
            let capacities = pattern.iter().copied().cycle().take(200).collect();
            let upstream = MockUpstream::new(&model, 20, IntermittentlyFullQueue::new(capacities));

            run_link(&model, &upstream, &CancellationToken::new()).await;

            model.batches().assert_each_in_one_state(100);
            assert_eq!(model.batches().confirmed.len(), 100, "{pattern:?}");
        });
    }
}

#[test]
fn after_a_poison_batch_the_window_grows_to_its_full_size() {
    run_in_virtual_time(async {
        let model = MockSource::with_batches(2000);
        let behavior = PeakInFlightRecorder { poison: Some(LeaseKey(3)), peak_in_flight: 0 };
        let behavior = std::sync::Arc::new(parking_lot::Mutex::new(behavior));
        let upstream = MockUpstream { model: model.clone(), window: 30, behavior: behavior.clone() };

        run_link(&model, &upstream, &CancellationToken::new()).await;

        assert_eq!(model.batches().confirmed.len(), 2000);
        assert_eq!(behavior.lock().peak_in_flight, 30);
    });
}

/// Closes the session on one poison batch. After batch 1000 it confirms everything and records the peak number of
/// batches in flight.
struct PeakInFlightRecorder {
    poison: Option<LeaseKey>,
    peak_in_flight: usize,
}

impl MockUpstreamScript for PeakInFlightRecorder {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        let next = *in_flight.first()?;
        if next > LeaseKey(1000) {
            self.peak_in_flight = self.peak_in_flight.max(in_flight.len());
            self.poison = None;
        }

        if self.poison == Some(next) {
            return Some(MockUpstreamAction::Fail(SinkError::Upstream(
                "malformed".into(),
                LinkErrorKind::Other,
            )));
        }
        Some(MockUpstreamAction::Confirm(0))
    }
}

/// Confirms each batch only after `delay`.
struct ConfirmsAfterDelay {
    delay: Duration,
    is_pausing: bool,
}

impl MockUpstreamScript for ConfirmsAfterDelay {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        if in_flight.is_empty() {
            return None;
        }

        self.is_pausing = !self.is_pausing;
        Some(if self.is_pausing {
            MockUpstreamAction::Pause(self.delay)
        } else {
            MockUpstreamAction::Confirm(0)
        })
    }
}

/// Runs one session and stops it when its window is full.
async fn run_and_stop_session(model: &MockSource, response_delay: Duration) -> (PumpExit, Duration) {
    let upstream =
        MockUpstream::new(model, 5, ConfirmsAfterDelay { delay: response_delay, is_pausing: false });
    let mut source = model.clone();
    let mut sink = upstream.open_session();
    let stop = CancellationToken::new();
    let start = Instant::now();
    let mut detector = PoisonDetector::new(false);
    let watch = new_link_watch();
    let stopping = async {
        sleep(Duration::from_millis(1)).await;
        stop.cancel();
    };

    let pumping = pump(&mut source, &mut sink, &mut detector, &watch, &stop);
    let (end, ()) = tokio::join!(pumping, stopping);
    drop(sink);
    (end, start.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_stopping_pump_leases_no_more_and_waits_for_batches_in_flight() {
    let model = MockSource::with_batches(20);
    let (end, _) = run_and_stop_session(&model, Duration::from_secs(1)).await;

    assert!(matches!(end, PumpExit::Stopped), "{end:?}");
    let in_flight: Vec<_> = (0..5).map(LeaseKey).collect();
    assert_eq!(model.batches().confirmed, in_flight);
    assert_eq!(model.batches().queued.len(), 15);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_pump_does_not_wait_for_ever() {
    let model = MockSource::with_batches(20);
    let (end, elapsed) = run_and_stop_session(&model, TEST_TIMEOUT).await;

    assert!(matches!(end, PumpExit::Stopped), "{end:?}");
    assert!(elapsed < STOP_GRACE_PERIOD * 2);
    assert_eq!(model.batches().queued.len(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_closed_source_ends_the_pump_once_all_batches_are_confirmed() {
    let model = MockSource::with_batches(20);
    let upstream = MockUpstream::new(&model, 5, ScriptedUpstream(VecDeque::new()));
    let mut source = model.clone();
    let mut sink = upstream.open_session();
    let mut detector = PoisonDetector::new(false);
    let stop = CancellationToken::new();

    let end = pump(&mut source, &mut sink, &mut detector, &new_link_watch(), &stop).await;

    assert!(matches!(end, PumpExit::Source(SourceError::Closed)), "{end:?}");
    assert_eq!(model.batches().confirmed.len(), 20);
}

/// Reports no event before receipts are requested.
#[derive(Default)]
struct DeferredReceiptSink {
    in_flight: VecDeque<Lease>,
    has_receipt_request: bool,
}

impl Sink for DeferredReceiptSink {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        self.in_flight.push_back(lease);
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        if !self.has_receipt_request {
            return std::future::pending().await;
        }

        match self.in_flight.pop_front() {
            Some(lease) => Ok(SinkEvent::Rejected(lease, "seen".into())),
            None => std::future::pending().await,
        }
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < 5
    }

    fn request_receipts(&mut self) {
        self.has_receipt_request = true;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopping_pump_requests_receipts() {
    let model = MockSource::with_batches(20);
    let stop = CancellationToken::new();
    let mut source = model.clone();
    let mut sink = DeferredReceiptSink::default();
    let start = Instant::now();
    let watch = new_link_watch();
    let mut detector = PoisonDetector::new(false);

    let pumping = pump(&mut source, &mut sink, &mut detector, &watch, &stop);
    let stopping = async {
        sleep(Duration::from_secs(3600)).await;
        stop.cancel();
    };
    let (end, ()) = tokio::join!(pumping, stopping);

    assert!(matches!(end, PumpExit::Stopped), "{end:?}");
    assert_eq!(start.elapsed(), Duration::from_secs(3600));
    assert_eq!(model.batches().set_aside.len(), 5);
}

/// A sink whose `send` never returns.
struct BlockedSink;

impl Sink for BlockedSink {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        let _held = lease;
        std::future::pending().await
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        std::future::pending().await
    }

    fn has_capacity(&self) -> bool {
        true
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_sink_does_not_delay_a_stop() {
    let model = MockSource::with_batches(20);
    let stop = CancellationToken::new();
    let mut detector = PoisonDetector::new(false);
    let watch = new_link_watch();
    let mut source = model.clone();
    let mut sink = BlockedSink;

    let pumping = pump(&mut source, &mut sink, &mut detector, &watch, &stop);
    let stopping = async {
        sleep(Duration::from_secs(30)).await;
        stop.cancel();
    };
    let (end, ()) = tokio::join!(timeout(TEST_TIMEOUT, pumping), stopping);

    assert!(matches!(end.expect("the test hangs"), PumpExit::Stopped));
    model.batches().assert_each_in_one_state(20);
    assert_eq!(model.batches().queued.len(), 20);
}

/// Loses each batch the first time, and confirms it the second time.
struct LosesEachBatchOnce(BTreeSet<LeaseKey>);

impl MockUpstreamScript for LosesEachBatchOnce {
    fn next_action(&mut self, in_flight: &[LeaseKey]) -> Option<MockUpstreamAction> {
        let is_new = self.0.insert(*in_flight.first()?);
        Some(if is_new {
            MockUpstreamAction::Lose(0)
        } else {
            MockUpstreamAction::Confirm(0)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_lost_during_a_session_goes_back_to_its_source() {
    let model = MockSource::with_batches(20);
    let upstream = MockUpstream::new(&model, 5, LosesEachBatchOnce(BTreeSet::new()));

    let watch = run_link(&model, &upstream, &CancellationToken::new()).await;

    assert_eq!(model.batches().confirmed.len(), 20);
    assert_eq!(model.batches().released, 20);
    assert_eq!(watch.status().reconnects, 0);
}
