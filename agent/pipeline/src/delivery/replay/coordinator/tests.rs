use tokio::time::advance;
use topology::model::{Endpoint, GraphiteConfirmMode};

use super::*;

const WINDOW: Duration = Duration::from_secs(600);
const START: WallTime = WallTime(1_800_000_000_000);

struct CoordinatorFixture {
    coordinator: ReplayCoordinator,
    now: WallTime,
}

impl CoordinatorFixture {
    /// A consumer of the site `us` that has just delivered to the server `a`.
    fn new(window: Option<Duration>) -> Self {
        let sources = vec![UpstreamBacklogRef {
            agent: "us".to_owned(),
            backlog: "eu".to_owned(),
            origins: vec!["us".to_owned()],
            can_replay: true,
        }];
        let plan = NodeReplaySettings {
            manual_sources: sources.clone(),
            database_links: [(
                "c1".to_owned(),
                LinkReplaySettings {
                    has_graphite_web: true,
                    window,
                    confirm: Some(GraphiteConfirmMode::HalfClose),
                    servers: vec![Endpoint { host: "a".to_owned(), port: 2003 }],
                    sources,
                },
            )]
            .into(),
            ..NodeReplaySettings::default()
        };

        let mut writer = Self {
            coordinator: ReplayCoordinator { plan, ..ReplayCoordinator::default() },
            now: START,
        };
        writer.coordinator.record_delivery("c1", "a:2003", START);
        writer
    }

    fn lose_contact(&mut self, server: &str) {
        self.coordinator
            .record_break("c1", server, ContactBreakCause::ConnectionLost, self.now);
    }

    async fn advance_seconds(&mut self, seconds: u64) {
        advance(Duration::from_secs(seconds)).await;
        self.now = self.now + Duration::from_secs(seconds);
        self.coordinator.tick(self.now);
    }

    fn receive_report(&mut self, sent_ms: WallTime, replays: Option<Vec<ReportedReplayProgress>>) {
        let mut report = watermark_from_us(replays);
        report.sent_at = sent_ms;
        self.coordinator.on_source_report(&report, self.now);
    }

    fn restart_states(&self) -> Vec<RestartRecoveryState> {
        self.coordinator
            .state
            .restarts
            .iter()
            .map(|restart| restart.state)
            .collect()
    }
}

#[test]
fn a_break_needs_no_replay_if_all_deliveries_are_safe() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer.lose_contact("standby");
    writer.coordinator.take_last_delivery("c1", "a:2003");
    writer.lose_contact("a:2003");
    assert_eq!(writer.restart_states(), []);
}

#[test]
fn every_restart_of_the_writer_is_a_break_that_holds_back_the_watermark() {
    let now = START + 3 * WINDOW;
    for (has_stopped_cleanly, cause, last_ms) in [
        (true, ContactBreakCause::WriterStopped, START + WINDOW),
        (false, ContactBreakCause::WriterCrashed, now),
    ] {
        let mut coordinator = CoordinatorFixture::new(Some(WINDOW)).coordinator;
        coordinator.restore(
            DatabaseRecoveryHistory { has_stopped_cleanly, ..coordinator.state.clone() },
            &[],
            now,
        );

        let mut watermarks = [("us".to_owned(), now + WINDOW)].into();
        coordinator.cap_watermarks("c1", &mut watermarks);
        assert_eq!((coordinator.state.restarts[0].cause, watermarks["us"]), (cause, last_ms));
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_carbon_holds_the_watermark_and_its_replay_accounts_for_the_drops_that_it_covers() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    let range = TimeRange::from_instant(START);
    let loss = crate::delivery::replay::ReportedLoss {
        cause: ContactBreakCause::ReportsStopped,
        instance: "a".to_owned(),
        last_report: 1,
        range,
    };
    writer.coordinator.record_reported_loss("c1", &loss, START);
    writer.advance_seconds(600).await;

    let mut watermarks = [("us".to_owned(), writer.now)].into();
    writer.coordinator.cap_watermarks("c1", &mut watermarks);
    assert!(watermarks["us"] <= START);
    assert_eq!(writer.coordinator.state.replays, [], "the relay would drop the replay too");

    // The site holds only the second half of the window before the outage.
    writer.coordinator.end_reported_loss("c1", 1, writer.now);
    let id = writer.coordinator.state.replays[0].id;
    let progress = ReportedReplayProgress {
        id,
        is_done: true,
        uncovered_ms: Some(300_000),
        ..Default::default()
    };
    writer.receive_report(writer.now, Some(vec![progress]));
    writer.advance_seconds(1).await;

    let history = &writer.coordinator.state;
    assert_eq!(writer.restart_states(), [RestartRecoveryState::Unverified]);
    assert!(history.accounts_for_drops(TimeRange { first: START, last: START + WINDOW }));
    assert!(!history.accounts_for_drops(TimeRange { first: START - WINDOW, last: START + WINDOW }));
}

fn watermark_from_us(replays: Option<Vec<ReportedReplayProgress>>) -> WatermarkMessage {
    let mut watermark = WatermarkMessage::default();
    watermark.sender = "us".to_owned();
    watermark.backlog = "eu".to_owned();
    watermark.replays = replays;
    watermark
}

#[tokio::test(start_paused = true)]
async fn the_range_covers_the_last_deliveries_despite_a_hang_clock_skew_and_delays() {
    const SKEW: Duration = Duration::from_secs(7200);
    const DELAY: Duration = Duration::from_secs(20);

    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer.advance_seconds(1800).await;
    let killed_at = writer.now;
    writer.lose_contact("a:2003");
    writer.receive_report(writer.now - DELAY - SKEW, Some(Vec::new()));
    writer.advance_seconds(5).await;

    let request = writer.coordinator.requests_for("us", writer.now).remove(0);
    let (range, _) = request.to_local_times(writer.now + DELAY - SKEW).unwrap();

    assert_eq!(
        range,
        TimeRange {
            first: START - WINDOW - DELAY - SKEW,
            last: killed_at + DELAY - SKEW
        }
    );
    assert_eq!(
        request.to_local_times(writer.now + WINDOW - SKEW),
        None,
        "it has waited too long in the queue"
    );
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_replayed_only_once_the_whole_range_is_delivered() {
    for (progress, state) in [
        (Some((false, None)), RestartRecoveryState::Replaying),
        (Some((true, None)), RestartRecoveryState::Replayed),
        (Some((true, Some(1000))), RestartRecoveryState::Unverified),
        (None, RestartRecoveryState::Unverified),
    ] {
        let mut writer = CoordinatorFixture::new(Some(WINDOW));
        writer.lose_contact("a:2003");
        writer.advance_seconds(5).await;

        let id = writer.coordinator.state.replays[0].id;
        let progress = progress.map(|(is_done, uncovered_ms)| {
            vec![ReportedReplayProgress {
                id,
                is_done,
                uncovered_ms,
                ..ReportedReplayProgress::default()
            }]
        });
        writer.receive_report(writer.now, progress);
        writer.advance_seconds(1).await;

        assert_eq!(writer.restart_states(), [state]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_loop_extends_a_single_request_to_about_three_windows() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    let crash_repeatedly = async |writer: &mut CoordinatorFixture, count| {
        for _ in 0..count {
            writer.coordinator.record_delivery("c1", "a:2003", writer.now);
            writer.advance_seconds(30).await;
            writer.lose_contact("a:2003");
        }
    };

    crash_repeatedly(&mut writer, 40).await;
    let [replay] = &writer.coordinator.state.replays[..] else {
        panic!("{:?}", writer.coordinator)
    };
    assert_eq!((replay.first_ms, replay.last_ms, replay.failed_attempts), (START - WINDOW, writer.now, 39));
    assert_eq!(writer.restart_states(), [RestartRecoveryState::Replaying]);

    crash_repeatedly(&mut writer, 10).await;
    assert_eq!(writer.restart_states(), [RestartRecoveryState::Replaying, RestartRecoveryState::Unverified]);
    assert!(!writer.coordinator.state.replays[1].is_pending());
}

#[tokio::test(start_paused = true)]
async fn a_request_lasts_until_its_source_is_removed() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer.receive_report(START, Some(Vec::new()));
    writer.lose_contact("a:2003");
    writer.advance_seconds(48 * 3600).await;
    assert_eq!(writer.coordinator.requests_for("us", writer.now).len(), 1);

    writer.coordinator.reconfigure(NodeReplaySettings::default());
    writer.advance_seconds(1).await;
    assert_eq!(writer.restart_states(), [RestartRecoveryState::Unverified]);
}

#[tokio::test(start_paused = true)]
async fn a_spool_that_was_replaced_while_the_writer_was_down_leaves_the_restart_unverified() {
    let mut crashed_writer = CoordinatorFixture::new(Some(WINDOW));
    crashed_writer.receive_report(START, Some(Vec::new()));

    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer
        .coordinator
        .restore(crashed_writer.coordinator.state, &[], START);
    writer.advance_seconds(5).await;

    let id = writer.coordinator.state.replays[0].id;
    let progress = ReportedReplayProgress { id, is_done: true, ..ReportedReplayProgress::default() };
    let mut report = watermark_from_us(Some(vec![progress]));
    report.spool_created_ms = Some(START);
    writer.coordinator.on_source_report(&report, writer.now);
    writer.advance_seconds(1).await;

    assert_eq!(writer.restart_states(), [RestartRecoveryState::Unverified]);
}

#[tokio::test(start_paused = true)]
async fn only_a_complete_manual_replay_verifies_a_restart() {
    let mut writer = CoordinatorFixture::new(None);
    writer.lose_contact("a:2003");

    for (first, uncovered_ms, expected) in [
        (START, None, RestartRecoveryState::Unverified),
        (START - WINDOW, Some(1000), RestartRecoveryState::Unverified),
        (START - WINDOW, None, RestartRecoveryState::Replayed),
    ] {
        let range = TimeRange { first, last: writer.now };
        let id = writer.coordinator.start_manual(range, None, writer.now).unwrap();
        let progress = ReportedReplayProgress {
            id,
            is_done: true,
            uncovered_ms,
            ..ReportedReplayProgress::default()
        };
        writer.receive_report(writer.now, Some(vec![progress]));
        writer.advance_seconds(1).await;

        assert_eq!(writer.restart_states(), [expected]);
    }
}

#[test]
fn a_renamed_link_replays_its_unsafe_deliveries_and_continues_its_replay() {
    for is_replaying in [false, true] {
        let mut writer = CoordinatorFixture::new(Some(WINDOW));
        if is_replaying {
            writer.lose_contact("a:2003");
        }

        let mut plan = writer.coordinator.plan.clone();
        let settings = plan.database_links.remove("c1").unwrap();
        plan.database_links.insert("renamed".to_owned(), settings);
        writer.coordinator.reconfigure(plan);
        writer.coordinator.tick(START);

        let replay = &writer.coordinator.state.replays[0];
        assert_eq!((replay.link.as_deref(), replay.first_ms), (Some("renamed"), START - WINDOW));
        assert_eq!(writer.restart_states(), [RestartRecoveryState::Replaying]);
    }
}
