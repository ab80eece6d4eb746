use std::sync::atomic::AtomicI64;

use super::*;
use crate::batch::{BatchEncoding, BatchPart, LeaseKey};
use crate::sink::SinkError;

/// Records every call.
#[derive(Default)]
struct CallRecorder(Mutex<Vec<String>>);

impl CallRecorder {
    fn record(&self, text: String) {
        self.0.lock().push(text);
    }

    fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

impl LinkObserver for CallRecorder {
    fn on_up_changed(&self, up: bool) {
        self.record(format!("up {up}"));
    }

    fn on_reconnected(&self) {
        self.record("reconnected".into());
    }

    fn on_confirmed(&self, lines: u64, since_sent: Duration, age: Duration) {
        self.record(format!("confirmed {lines} {since_sent:?} {age:?}"));
    }
}

struct LinkWatchFixture {
    watch: LinkWatch,
    recorder: Arc<CallRecorder>,
    now_ms: Arc<AtomicI64>,
}

fn new_fixture() -> LinkWatchFixture {
    let recorder = Arc::new(CallRecorder::default());
    let now_ms = Arc::new(AtomicI64::new(1000));
    let watch = LinkWatch::new("eu", Clock::manual(now_ms.clone()), recorder.clone());
    LinkWatchFixture { watch, recorder, now_ms }
}

impl LinkWatchFixture {
    fn set_time(&self, now_ms: i64) -> &LinkWatch {
        self.now_ms.store(now_ms, std::sync::atomic::Ordering::Relaxed);
        &self.watch
    }

    fn state(&self) -> (LinkState, i64) {
        let status = self.watch.status();
        (status.state, status.since.0)
    }
}

fn sent_batch(lines: u32, accepted_ms: i64) -> SentBatchSummary {
    SentBatchSummary::from_batch(&Batch {
        origin: None,
        encoding: BatchEncoding::Plain,
        parts: vec![BatchPart {
            seq: 1,
            lines,
            raw_bytes: 0,
            body: bytes::Bytes::new(),
            plain: None,
        }],
        accepted_ms: accepted_ms..=i64::MAX,
    })
}

fn connection_lost() -> SinkError {
    SinkError::Closed("end of stream".into())
}

#[test]
fn the_watch_shows_whether_a_link_is_up_and_since_when() {
    let rig = new_fixture();
    assert_eq!(rig.state(), (LinkState::Down, 1000));

    rig.set_time(2000).on_failure(&connection_lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 1000));

    rig.set_time(3000).on_connected(false);
    assert_eq!(rig.state(), (LinkState::Up, 3000));

    rig.set_time(4000).on_failure(&connection_lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 4000));

    rig.set_time(5000).on_connected(false);
    assert_eq!(rig.recorder.take_calls(), ["up true", "up false", "reconnected", "up true"]);

    rig.set_time(6000).on_stopped();
    rig.set_time(7000).on_stopped();
    assert_eq!(rig.recorder.take_calls(), ["up false"]);

    let status = rig.watch.status();
    assert_eq!(status.reconnects, 1);
    assert_eq!(status.since.0, 6000);
    assert_eq!(status.last_error.as_deref(), Some("connection lost: end of stream"));
}

#[test]
fn a_refused_link_stays_refused_until_a_batch_is_confirmed() {
    let rig = new_fixture();
    rig.set_time(2000).on_connected(false);
    rig.set_time(3000).on_failure(&connection_lost(), true);
    rig.set_time(4000).on_connected(true);
    rig.set_time(5000).on_failure(&connection_lost(), true);
    assert_eq!(rig.state(), (LinkState::Refused, 3000));

    rig.set_time(6000).on_connected(true);
    rig.set_time(7000)
        .on_confirmed(&sent_batch(5, 6500), Duration::from_secs(1));
    assert_eq!(rig.state(), (LinkState::Up, 7000));
    let expected = ["up true", "up false", "reconnected", "reconnected", "up true", "confirmed 5 1s 500ms"];
    assert_eq!(rig.recorder.take_calls(), expected);
}

/// Sends a batch and lets `seconds` pass.
async fn send_and_wait(rig: &LinkWatchFixture, key: u64, seconds: u64) {
    rig.watch.in_flight_tracker().insert(LeaseKey(key));
    tokio::time::advance(Duration::from_secs(seconds)).await;
    rig.watch.update_stall_state(0);
}

#[tokio::test(start_paused = true)]
async fn a_link_is_stalled_while_the_next_hop_confirms_no_batches() {
    let rig = new_fixture();
    rig.set_time(2000).on_connected(false);
    send_and_wait(&rig, 1, 1).await;
    rig.watch.in_flight_tracker().remove(&LeaseKey(1));
    rig.set_time(3000).on_confirmed(&sent_batch(5, 3000), Duration::ZERO);
    tokio::time::advance(Duration::from_secs(3600)).await;
    rig.watch.update_stall_state(0);
    assert_eq!(rig.state(), (LinkState::Up, 2000), "an idle link is not stalled");

    send_and_wait(&rig, 2, 20).await;
    send_and_wait(&rig, 3, 9).await;
    assert_eq!(rig.state(), (LinkState::Up, 2000));

    rig.set_time(33_000);
    send_and_wait(&rig, 4, 1).await;
    assert_eq!(rig.state(), (LinkState::Stalled, 3000), "since the last confirmation");
    let status = rig.watch.status();
    assert_eq!(status.in_flight_batches, 3);
    assert_eq!(status.oldest_in_flight, Some(Duration::from_secs(30)));

    for key in 2..=4 {
        assert!(rig.watch.in_flight_tracker().remove(&LeaseKey(key)).is_some());
    }
    rig.set_time(60_000).on_failure(&connection_lost(), false);
    assert_eq!(rig.state().0, LinkState::Stalled);

    rig.set_time(61_000).on_connected(false);
    assert_eq!(rig.state(), (LinkState::Stalled, 3000));

    rig.set_time(62_000).on_failure(&connection_lost(), false);
    rig.set_time(63_000).on_failure(&connection_lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 63_000), "the next hop cannot be reached");

    rig.set_time(64_000).on_connected(false);
    assert_eq!(rig.state(), (LinkState::Stalled, 3000));

    rig.set_time(65_000)
        .on_confirmed(&sent_batch(5, 3000), Duration::ZERO);
    rig.watch.update_stall_state(0);
    assert_eq!(rig.state(), (LinkState::Up, 65_000));
}

#[tokio::test(start_paused = true)]
async fn a_link_stays_stalled_while_each_session_passes_one_batch() {
    let rig = new_fixture();
    rig.watch.on_connected(false);
    rig.watch.on_confirmed(&sent_batch(5, 0), Duration::ZERO);
    send_and_wait(&rig, 0, 30).await;

    for session in 1..10 {
        rig.watch.in_flight_tracker().remove(&LeaseKey(session - 1));
        rig.set_time(60_000 * session.cast_signed())
            .on_failure(&connection_lost(), false);
        rig.watch.on_connected(false);
        rig.watch.on_confirmed(&sent_batch(5, 0), Duration::ZERO);
        for seconds in [1, 1, 1, 57] {
            send_and_wait(&rig, session, seconds).await;
            assert_eq!(rig.state(), (LinkState::Stalled, 1000));
        }
    }

    assert!(rig.watch.status().is_trickling);
    assert_eq!(
        rig.recorder
            .take_calls()
            .iter()
            .filter(|call| call.starts_with("up"))
            .count(),
        2
    );
}

/// During a resource alarm, the consumers cannot acknowledge either, so the link soon has nothing that it may send.
#[tokio::test(start_paused = true)]
async fn an_idle_link_is_stalled_until_one_connection_confirms_several_probes() {
    let rig = new_fixture();
    let backlog = rig.watch.for_backlog();
    let wait = async |seconds| {
        for _ in 0..seconds {
            tokio::time::advance(Duration::from_secs(1)).await;
            rig.watch.update_stall_state(0);
        }
    };
    let probe_successfully = async |lane: &LinkWatch| {
        lane.on_probe_sent();
        lane.on_probe_confirmed();
        wait(10).await;
    };

    rig.watch.on_connected(false);
    rig.watch.on_probe_sent();
    wait(30).await;
    assert_eq!(rig.state().0, LinkState::Stalled);

    for lane in [&rig.watch, &backlog, &rig.watch, &backlog] {
        probe_successfully(lane).await;
    }
    rig.watch.on_probe_sent();
    wait(1800).await;
    assert_eq!(rig.recorder.take_calls(), ["up true", "up false"]);

    for _ in 0..3 {
        probe_successfully(&rig.watch).await;
    }
    assert_eq!(rig.state().0, LinkState::Up);
}

#[test]
fn the_cause_of_an_error_ends_with_the_outage() {
    let rig = new_fixture();
    rig.watch.on_failure(&connection_lost(), false);
    assert!(rig.watch.status().fault.is_some());

    rig.watch.on_connected(false);
    assert_eq!(rig.watch.status().fault, None);
}

#[test]
fn a_link_that_was_down_before_a_restart_is_down_since_then() {
    let LinkWatchFixture { watch, .. } = new_fixture();
    let watch = watch.with_last_confirmation(Some(WallTime(100)));

    watch.on_failure(&connection_lost(), false);
    assert_eq!(watch.status().state, LinkState::Down);
    assert_eq!(watch.status().since.0, 100);

    watch.on_connected(false);
    assert_eq!(watch.status().state, LinkState::Up);
    assert_eq!(watch.status().since.0, 1000);
}

#[test]
fn confirmed_and_set_aside_batches_are_counted() {
    let rig = new_fixture();
    rig.set_time(1500)
        .on_confirmed(&sent_batch(5, 1000), Duration::from_millis(90));
    rig.set_time(1500).on_confirmed(&sent_batch(7, 9000), Duration::ZERO);
    rig.set_time(1500).on_set_aside("loop");

    assert_eq!(rig.recorder.take_calls(), ["confirmed 5 90ms 500ms", "confirmed 7 0ns 0ns"]);
    let status = rig.watch.status();
    assert_eq!(status.confirmed_batches, 2);
    assert_eq!(status.confirmed_lines, 12);
    assert_eq!(status.set_aside_batches, 1);
}

#[test]
fn an_error_is_shown_with_its_causes() {
    #[derive(Debug, thiserror::Error)]
    #[error("no session with mq1:61613")]
    struct Outer(#[source] SinkError);
    impl ClassifyLinkError for Outer {
        fn classify(&self) -> LinkErrorCause {
            self.0.classify()
        }
    }

    let rig = new_fixture();
    rig.watch.on_failure(&Outer(connection_lost()), false);

    let expected = "no session with mq1:61613: connection lost: end of stream";
    assert_eq!(rig.watch.status().last_error.as_deref(), Some(expected));
}

/// After a restart, all queued batches are backlog, so the fresh connection has nothing to send.
#[test]
fn a_link_whose_whole_backlog_is_rejected_is_refused() {
    let rig = new_fixture();
    rig.watch.on_connected(false);
    let backlog = rig.watch.for_backlog();

    for _ in 0..3 {
        backlog.on_failure(&SinkError::Closed("no".into()), true);
    }
    assert_eq!(rig.state().0, LinkState::Refused);
    assert!(rig.watch.has_session());
    assert!(rig.watch.status().last_error.is_some());

    backlog.on_confirmed(&sent_batch(1, 0), Duration::ZERO);
    assert_eq!(rig.state().0, LinkState::Up);

    backlog.on_failure(&SinkError::Closed("no".into()), true);
    assert_eq!(rig.state().0, LinkState::Up, "the next hop has accepted a batch since");
}

#[test]
fn a_step_of_the_clock_does_not_change_the_age_of_a_state() {
    let times = Arc::new(Mutex::new((900_000, 900_000)));
    let wall = Arc::clone(&times);
    let monotonic = Arc::clone(&times);
    let clock = Clock::new(move || wall.lock().0, move || monotonic.lock().1);
    let watch = LinkWatch::new("eu", clock, Arc::new(CallRecorder::default()));

    for wall_ms in [920_000, 50_000, 7_000_000] {
        *times.lock() = (wall_ms, 920_000);
        assert_eq!(wall_ms - watch.status().since.0, 20_000);
    }
}

#[test]
fn a_link_is_not_down_since_a_time_in_the_future() {
    assert_eq!(
        new_fixture()
            .watch
            .with_last_confirmation(Some(WallTime(9000)))
            .status()
            .since
            .0,
        1000
    );
}

#[tokio::test(start_paused = true)]
async fn only_a_silent_failure_begins_at_the_last_receipt() {
    for (kind, failed_ms, since_ms) in [
        (LinkErrorKind::PacketsDropped, 30_000, 5000),
        (LinkErrorKind::PacketsDropped, 635_000, 600_000),
        (LinkErrorKind::Other, 30_000, 30_000),
    ] {
        let rig = new_fixture();
        rig.watch.on_connected(false);
        rig.set_time(5000).on_confirmed(&sent_batch(1, 0), Duration::ZERO);

        rig.set_time(failed_ms)
            .on_failure(&SinkError::Upstream("failed".to_owned(), kind), false);
        assert_eq!(rig.state(), (LinkState::Down, since_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stall_does_not_show_the_error_of_an_earlier_outage() {
    let rig = new_fixture();
    rig.watch.on_failure(&connection_lost(), false);
    rig.watch.on_connected(false);
    send_and_wait(&rig, 1, 30).await;

    let status = rig.watch.status();
    assert_eq!((status.state, status.last_error), (LinkState::Stalled, None));
}

#[tokio::test(start_paused = true)]
async fn a_stall_continues_after_a_reload() {
    let rig = new_fixture();
    rig.watch.on_connected(false);
    send_and_wait(&rig, 1, 30).await;
    rig.watch.in_flight_tracker().remove(&LeaseKey(1));
    let since_ms = rig.watch.status().since.0;

    rig.set_time(5000).on_stopped();
    assert_eq!(rig.watch.lock_data().stall_detector.stalled_since(), Some(SteadyTime(since_ms)));

    rig.set_time(6000).on_connected(false);
    assert_eq!(rig.state(), (LinkState::Stalled, since_ms));
}

#[tokio::test(start_paused = true)]
async fn a_link_whose_backlog_is_gone_is_neither_stalled_nor_refused_for_ever() {
    for (rejects_all, state) in [(false, LinkState::Stalled), (true, LinkState::Refused)] {
        let rig = new_fixture();
        rig.watch.on_connected(rejects_all);
        send_and_wait(&rig, 1, 30).await;
        rig.watch.in_flight_tracker().remove(&LeaseKey(1));

        for (late_lines, expected) in [(5, state), (5, state), (0, state), (0, LinkState::Up)] {
            tokio::time::advance(IDLE_RESET_TIMEOUT).await;
            rig.watch.update_stall_state(late_lines);
            assert_eq!(rig.state().0, expected);
        }

        send_and_wait(&rig, 2, 1).await;
        assert_eq!(rig.state().0, LinkState::Up, "the old silence no longer counts");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_link_stays_down_while_it_is_idle() {
    let rig = new_fixture();
    rig.watch.on_connected(false);
    rig.watch.update_stall_state(0);
    rig.watch.on_stopped();

    tokio::time::advance(IDLE_RESET_TIMEOUT).await;
    rig.watch.update_stall_state(0);
    assert_eq!(rig.state().0, LinkState::Down);
}
