use forwarder::sink::graphite::GraphiteUpstreamEvent::{Connected, Delivered, Disconnected, Refused};
use tokio::time::advance;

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
            can_replay: true,
        }];
        let plan = NodeReplaySettings {
            manual_sources: sources.clone(),
            graphite_links: [("c1".to_owned(), LinkReplaySettings { window, sources })].into(),
            ..NodeReplaySettings::default()
        };

        let mut writer = Self {
            coordinator: ReplayCoordinator { plan, ..ReplayCoordinator::default() },
            now: START,
        };
        writer.observe("a", &[Connected, Delivered]);
        writer
    }

    fn observe(&mut self, server: &str, events: &[GraphiteUpstreamEvent]) {
        for &event in events {
            self.coordinator
                .on_server_event("c1", server.to_owned(), event, self.now);
        }
    }

    async fn advance_seconds(&mut self, seconds: u64) {
        advance(Duration::from_secs(seconds)).await;
        self.now = self.now + Duration::from_secs(seconds);
        self.coordinator.tick(self.now);
    }

    fn receive_report(&mut self, sent_ms: WallTime, replays: Option<Vec<ReportedReplayProgress>>) {
        let report = ReplaySourceReport {
            sender: "us".to_owned(),
            backlog: "eu".to_owned(),
            sent_ms,
            replays,
            ..ReplaySourceReport::default()
        };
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
fn a_closed_connection_or_an_unused_server_is_no_evidence() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));

    writer.observe("a", &[Disconnected, Connected]);
    writer.observe("standby", &[Connected, Disconnected, Refused]);

    assert_eq!(writer.restart_states(), []);
}

#[test]
fn a_crash_or_reboot_of_the_writer_is_evidence_but_a_clean_restart_is_not() {
    for (has_stopped_cleanly, boot_id, evidence) in [
        (true, None, None),
        (false, None, Some(DatabaseRestartEvidence::WriterCrashed)),
        (true, Some("other".to_owned()), Some(DatabaseRestartEvidence::WriterRebooted)),
    ] {
        let mut coordinator = CoordinatorFixture::new(Some(WINDOW)).coordinator;

        coordinator.restore(
            DatabaseRecoveryHistory { has_stopped_cleanly, ..coordinator.state.clone() },
            boot_id,
            START,
        );

        assert_eq!(coordinator.state.restarts.first().map(|restart| restart.evidence), evidence);
    }
}

#[tokio::test(start_paused = true)]
async fn the_range_covers_the_last_deliveries_despite_a_hang_clock_skew_and_delays() {
    const SKEW: Duration = Duration::from_secs(7200);
    const DELAY: Duration = Duration::from_secs(20);

    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer.advance_seconds(1800).await;
    let killed_at = writer.now;
    writer.observe("a", &[Disconnected, Refused, Refused, Connected]);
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
        writer.observe("standby", &[Connected]);
        writer.observe("a", &[Refused]);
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
async fn a_crash_loop_gets_no_more_replays_until_it_ends() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    for _ in 0..100 {
        writer.observe("a", &[Refused, Connected, Delivered]);
        writer.advance_seconds(30).await;
    }
    assert_eq!(writer.coordinator.state.replays.len(), 2);

    writer.advance_seconds(30).await;
    assert_eq!(writer.restart_states(), [RestartRecoveryState::Replaying; 3]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_requested_if_replays_are_off_or_too_late() {
    for (window, down_for, cut_off_for) in
        [(None, 1, 1), (Some(WINDOW), 5 * 3600, 1), (Some(WINDOW), 1, 5 * 3600)]
    {
        let mut writer = CoordinatorFixture::new(window);
        writer.receive_report(START, Some(Vec::new()));

        writer.observe("a", &[Refused]);
        writer.advance_seconds(down_for).await;
        writer.observe("a", &[Connected]);
        writer.advance_seconds(5).await;
        writer.advance_seconds(cut_off_for).await;

        assert_eq!(writer.restart_states(), [RestartRecoveryState::Unverified]);
        assert_eq!(writer.coordinator.requests_for("us", writer.now), []);
    }
}

#[tokio::test(start_paused = true)]
async fn a_spool_that_was_replaced_while_the_writer_was_down_leaves_the_restart_unverified() {
    let mut crashed_writer = CoordinatorFixture::new(Some(WINDOW));
    crashed_writer.receive_report(START, Some(Vec::new()));

    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    writer
        .coordinator
        .restore(crashed_writer.coordinator.state, None, START);
    writer.advance_seconds(5).await;

    let id = writer.coordinator.state.replays[0].id;
    let report = ReplaySourceReport {
        sender: "us".to_owned(),
        backlog: "eu".to_owned(),
        spool_created_ms: Some(START),
        replays: Some(vec![ReportedReplayProgress {
            id,
            is_done: true,
            ..ReportedReplayProgress::default()
        }]),
        ..ReplaySourceReport::default()
    };
    writer.coordinator.on_source_report(&report, writer.now);
    writer.advance_seconds(1).await;

    assert_eq!(writer.restart_states(), [RestartRecoveryState::Unverified]);
}

#[tokio::test(start_paused = true)]
async fn only_a_complete_manual_replay_verifies_a_restart() {
    let mut writer = CoordinatorFixture::new(None);
    writer.observe("a", &[Refused, Connected]);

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
