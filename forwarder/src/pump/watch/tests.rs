use std::sync::atomic::AtomicI64;

use super::*;
use crate::batch::{Encoding, LeaseKey, Part};
use crate::sink::SinkEnd;

/// Records every call.
#[derive(Default)]
struct CallRecorder(Mutex<Vec<String>>);

impl CallRecorder {
    fn note(&self, text: String) {
        self.0.lock().push(text);
    }

    fn heard(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock())
    }
}

impl LinkObserver for CallRecorder {
    fn link_up(&self, up: bool) {
        self.note(format!("up {up}"));
    }

    fn reconnected(&self) {
        self.note("reconnected".into());
    }

    fn confirmed(&self, lines: u64, since_sent: Duration, age: Duration) {
        self.note(format!("confirmed {lines} {since_sent:?} {age:?}"));
    }
}

struct Rig {
    watch: LinkWatch,
    recorder: Arc<CallRecorder>,
    now: Arc<AtomicI64>,
}

fn rig() -> Rig {
    let recorder = Arc::new(CallRecorder::default());
    let now_ms = Arc::new(AtomicI64::new(1000));
    let watch = LinkWatch::new("eu", Clock::manual(now_ms.clone()), recorder.clone());
    Rig { watch, recorder, now: now_ms }
}

impl Rig {
    fn at(&self, now_ms: i64) -> &LinkWatch {
        self.now.store(now_ms, std::sync::atomic::Ordering::Relaxed);
        &self.watch
    }

    fn state(&self) -> (LinkState, i64) {
        let status = self.watch.status();
        (status.state, status.since.0)
    }
}

fn carried(lines: u32, accepted_ms: i64) -> SentBatch {
    SentBatch::of(&Batch {
        label: None,
        encoding: Encoding::Plain,
        parts: vec![Part { seq: 1, lines, raw_bytes: 0, body: bytes::Bytes::new(), plain: None }],
        accepted_ms: accepted_ms..=i64::MAX,
    })
}

fn lost() -> SinkEnd {
    SinkEnd::Closed("end of stream".into())
}

#[test]
fn the_watch_shows_whether_a_link_is_up_and_since_when() {
    let rig = rig();
    assert_eq!(rig.state(), (LinkState::Down, 1000));

    rig.at(2000).failed(&lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 1000));

    rig.at(3000).stands(false);
    assert_eq!(rig.state(), (LinkState::Up, 3000));

    rig.at(4000).failed(&lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 4000));

    rig.at(5000).stands(false);
    assert_eq!(rig.recorder.heard(), ["up true", "up false", "reconnected", "up true"]);

    rig.at(6000).stopped();
    rig.at(7000).stopped();
    assert_eq!(rig.recorder.heard(), ["up false"]);

    let status = rig.watch.status();
    assert_eq!(status.reconnects, 1);
    assert_eq!(status.since.0, 6000);
    assert_eq!(status.last_error.as_deref(), Some("connection lost: end of stream"));
}

#[test]
fn a_refused_link_stays_refused_until_a_batch_is_confirmed() {
    let rig = rig();
    rig.at(2000).stands(false);
    rig.at(3000).failed(&lost(), true);
    rig.at(4000).stands(true);
    rig.at(5000).failed(&lost(), true);
    assert_eq!(rig.state(), (LinkState::Refused, 3000));

    rig.at(6000).stands(true);
    rig.at(7000).confirmed(&carried(5, 6500), Duration::from_secs(1));
    assert_eq!(rig.state(), (LinkState::Up, 7000));
    let expected = ["up true", "up false", "reconnected", "reconnected", "up true", "confirmed 5 1s 500ms"];
    assert_eq!(rig.recorder.heard(), expected);
}

/// Sends a batch and lets `seconds` pass.
async fn send_and_wait(rig: &Rig, key: u64, seconds: u64) {
    rig.watch.flight().insert(LeaseKey(key));
    tokio::time::advance(Duration::from_secs(seconds)).await;
    rig.watch.tick(0);
}

#[tokio::test(start_paused = true)]
async fn a_link_is_stalled_while_the_next_hop_confirms_no_batches() {
    let rig = rig();
    rig.at(2000).stands(false);
    send_and_wait(&rig, 1, 1).await;
    rig.watch.flight().remove(&LeaseKey(1));
    rig.at(3000).confirmed(&carried(5, 3000), Duration::ZERO);
    tokio::time::advance(Duration::from_secs(3600)).await;
    rig.watch.tick(0);
    assert_eq!(rig.state(), (LinkState::Up, 2000), "an idle link is not stalled");

    send_and_wait(&rig, 2, 20).await;
    send_and_wait(&rig, 3, 9).await;
    assert_eq!(rig.state(), (LinkState::Up, 2000));

    rig.at(33_000);
    send_and_wait(&rig, 4, 1).await;
    assert_eq!(rig.state(), (LinkState::Stalled, 3000), "since the last confirmation");
    let status = rig.watch.status();
    assert_eq!(status.in_flight_batches, 3);
    assert_eq!(status.oldest_in_flight, Some(Duration::from_secs(30)));

    for key in 2..=4 {
        assert!(rig.watch.flight().remove(&LeaseKey(key)).is_some());
    }
    rig.at(60_000).failed(&lost(), false);
    assert_eq!(rig.state().0, LinkState::Stalled);

    rig.at(61_000).stands(false);
    assert_eq!(rig.state(), (LinkState::Stalled, 3000));

    rig.at(62_000).failed(&lost(), false);
    rig.at(63_000).failed(&lost(), false);
    assert_eq!(rig.state(), (LinkState::Down, 63_000), "the next hop cannot be reached");

    rig.at(64_000).stands(false);
    assert_eq!(rig.state(), (LinkState::Stalled, 3000));

    rig.at(65_000).confirmed(&carried(5, 3000), Duration::ZERO);
    rig.watch.tick(0);
    assert_eq!(rig.state(), (LinkState::Up, 65_000));
}

#[tokio::test(start_paused = true)]
async fn a_link_stays_stalled_while_each_session_passes_one_batch() {
    let rig = rig();
    rig.watch.stands(false);
    rig.watch.confirmed(&carried(5, 0), Duration::ZERO);
    send_and_wait(&rig, 0, 30).await;

    for session in 1..10 {
        rig.watch.flight().remove(&LeaseKey(session - 1));
        rig.at(60_000 * session.cast_signed()).failed(&lost(), false);
        rig.watch.stands(false);
        rig.watch.confirmed(&carried(5, 0), Duration::ZERO);
        for seconds in [1, 1, 1, 57] {
            send_and_wait(&rig, session, seconds).await;
            assert_eq!(rig.state(), (LinkState::Stalled, 1000));
        }
    }

    assert!(rig.watch.status().trickles);
    assert_eq!(rig.recorder.heard().iter().filter(|call| call.starts_with("up")).count(), 2);
}

#[test]
fn a_link_that_was_down_before_a_restart_is_down_since_then() {
    let Rig { watch, .. } = rig();
    let watch = watch.confirmed_before(Some(Wall(100)));

    watch.failed(&lost(), false);
    assert_eq!(watch.status().state, LinkState::Down);
    assert_eq!(watch.status().since.0, 100);

    watch.stands(false);
    assert_eq!(watch.status().state, LinkState::Up);
    assert_eq!(watch.status().since.0, 1000);
}

#[test]
fn confirmed_and_set_aside_batches_are_counted() {
    let rig = rig();
    rig.at(1500).confirmed(&carried(5, 1000), Duration::from_millis(90));
    rig.at(1500).confirmed(&carried(7, 9000), Duration::ZERO);
    rig.at(1500).set_aside("loop");

    assert_eq!(rig.recorder.heard(), ["confirmed 5 90ms 500ms", "confirmed 7 0ns 0ns"]);
    let status = rig.watch.status();
    assert_eq!(status.confirmed_batches, 2);
    assert_eq!(status.confirmed_lines, 12);
    assert_eq!(status.set_aside_batches, 1);
}

#[test]
fn an_error_is_shown_with_its_causes() {
    #[derive(Debug, thiserror::Error)]
    #[error("no session with mq1:61613")]
    struct Outer(#[source] SinkEnd);
    impl Fault for Outer {
        fn fault(&self) -> LinkFault {
            self.0.fault()
        }
    }

    let rig = rig();
    rig.watch.failed(&Outer(lost()), false);

    let expected = "no session with mq1:61613: connection lost: end of stream";
    assert_eq!(rig.watch.status().last_error.as_deref(), Some(expected));
}

/// After a restart, all queued batches are backlog, so the fresh connection has nothing to send.
#[test]
fn a_link_whose_whole_backlog_is_rejected_is_refused() {
    let rig = rig();
    rig.watch.stands(false);
    let backlog = rig.watch.for_backlog();

    for _ in 0..3 {
        backlog.failed(&SinkEnd::Closed("no".into()), true);
    }
    assert_eq!(rig.state().0, LinkState::Refused);
    assert!(rig.watch.has_session());
    assert!(rig.watch.status().last_error.is_some());

    backlog.confirmed(&carried(1, 0), Duration::ZERO);
    assert_eq!(rig.state().0, LinkState::Up);

    backlog.failed(&SinkEnd::Closed("no".into()), true);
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
    assert_eq!(rig().watch.confirmed_before(Some(Wall(9000))).status().since.0, 1000);
}

#[tokio::test(start_paused = true)]
async fn a_stall_continues_after_a_reload() {
    let rig = rig();
    rig.watch.stands(false);
    send_and_wait(&rig, 1, 30).await;
    rig.watch.flight().remove(&LeaseKey(1));
    let since_ms = rig.watch.status().since.0;

    rig.at(5000).stopped();
    assert_eq!(rig.watch.data().detector.stalled_since(), Some(Steady(since_ms)));

    rig.at(6000).stands(false);
    assert_eq!(rig.state(), (LinkState::Stalled, since_ms));
}

#[tokio::test(start_paused = true)]
async fn a_link_whose_backlog_is_gone_is_neither_stalled_nor_refused_for_ever() {
    for (rejects_all, state) in [(false, LinkState::Stalled), (true, LinkState::Refused)] {
        let rig = rig();
        rig.watch.stands(rejects_all);
        send_and_wait(&rig, 1, 30).await;
        rig.watch.flight().remove(&LeaseKey(1));

        for (late_lines, expected) in [(5, state), (5, state), (0, state), (0, LinkState::Up)] {
            tokio::time::advance(IDLE_MAX).await;
            rig.watch.tick(late_lines);
            assert_eq!(rig.state().0, expected);
        }

        send_and_wait(&rig, 2, 1).await;
        assert_eq!(rig.state().0, LinkState::Up, "the old silence no longer counts");
    }
}
