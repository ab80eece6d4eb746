use forwarder::DatabaseTag;
use forwarder::sink::prometheus::DurabilityEvent;
use tokio::time::advance;
use topology::model::{Endpoint, GraphiteConfirmMode};

use super::*;
use crate::replay::message::ReportedReplayProgress;
use crate::replay::plan::UpstreamBacklogRef;
use crate::watermark::WatermarkMessage;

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
        let mut plan = NodeReplaySettings::default();
        plan.manual_sources.clone_from(&sources);
        let link = LinkReplaySettings {
            database: DatabaseTag::new("c1", true),
            has_graphite_web: true,
            window,
            confirm: Some(GraphiteConfirmMode::HalfClose),
            servers: vec![Endpoint { host: "a".to_owned(), port: 2003 }],
            sources,
        };
        plan.database_links.insert("c1".to_owned(), link);

        let mut writer = Self {
            coordinator: ReplayCoordinator { plan, ..ReplayCoordinator::default() },
            now: START,
        };
        writer.coordinator.record_delivery("c1", "a:2003", START);
        writer
    }

    /// Like [`Self::new`], with a remote write database that has had no delivery yet.
    fn with_remote_write() -> Self {
        let mut writer = Self::new(Some(WINDOW));
        writer.coordinator.state.delivered_ms.clear();
        writer.coordinator.plan.database_links.get_mut("c1").unwrap().confirm = None;
        writer
    }

    fn observe(&mut self, seconds: u64, event: DurabilityEvent) {
        self.now = START + Duration::from_secs(seconds);
        self.coordinator.on_durability_event("c1", "a:2003", event, self.now);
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
            Ok(DatabaseRecoveryHistory { has_stopped_cleanly, ..coordinator.state.clone() }),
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
    let loss = crate::replay::ReportedLoss {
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

    writer
        .coordinator
        .reconfigure(NodeReplaySettings::default(), writer.now);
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
        .restore(Ok(crashed_writer.coordinator.state), &[], START);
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
        let id = writer
            .coordinator
            .start_manual(range, None, None, writer.now)
            .unwrap();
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
        writer.coordinator.reconfigure(plan, START);
        writer.coordinator.tick(START);

        let replay = &writer.coordinator.state.replays[0];
        assert_eq!((replay.link.as_deref(), replay.first_ms), (Some("renamed"), START - WINDOW));
        assert_eq!(writer.restart_states(), [RestartRecoveryState::Replaying]);
    }
}

#[test]
fn a_new_address_is_a_break_whether_the_writer_reloads_or_restarts() {
    for (link, is_restart) in [("c1", false), ("c1", true), ("named-after-b", false), ("named-after-b", true)]
    {
        let ReplayCoordinator { mut plan, state, .. } = CoordinatorFixture::new(Some(WINDOW)).coordinator;
        let mut settings = plan.database_links.remove("c1").unwrap();
        settings.servers[0].host = "b".to_owned();
        plan.database_links.insert(link.to_owned(), settings);

        let mut coordinator = ReplayCoordinator::default();
        if is_restart {
            coordinator.reconfigure(plan, START);
            coordinator.restore(Ok(state), &[], START);
        } else {
            coordinator.state = state;
            coordinator.reconfigure(plan, START);
        }

        let [replay] = &coordinator.state.replays[..] else {
            panic!("{coordinator:?}")
        };
        assert_eq!((replay.link.as_deref(), replay.first_ms), (Some(link), START - WINDOW));
        assert_eq!(coordinator.state.restarts[0].cause, ContactBreakCause::Moved);
    }
}

#[test]
fn a_delivery_is_safe_once_a_later_reading_of_the_uptime_shows_no_restart() {
    let running = |uptime, write_delay| DurabilityEvent::Running {
        uptime: Duration::from_secs(uptime),
        write_delay: Duration::from_secs(write_delay),
    };

    for (case, reading, is_replayed) in [
        ("flushed", running(5000, 30), false),
        ("a long flush interval", running(5000, 600), true),
        ("a hidden uptime", DurabilityEvent::UptimeHidden, true),
        ("a durable database", DurabilityEvent::Durable, false),
    ] {
        let mut writer = CoordinatorFixture::with_remote_write();
        writer.observe(0, DurabilityEvent::Delivered);
        writer.observe(100, reading);
        assert_eq!(writer.restart_states(), [], "{case}");

        writer.observe(200, running(50, 30));
        let replay = writer.coordinator.state.replays.first();
        assert_eq!(replay.is_some_and(|replay| replay.first_ms <= START), is_replayed, "{case}");
    }
}

#[test]
fn a_restart_that_a_proxy_has_hidden_is_replayed_once_despite_later_deliveries() {
    let mut writer = CoordinatorFixture::with_remote_write();
    writer.observe(0, DurabilityEvent::Delivered);
    writer.observe(90, DurabilityEvent::Delivered);

    for (seconds, uptime) in [(100, 20), (400, 320)] {
        let uptime = Duration::from_secs(uptime);
        let write_delay = Duration::from_secs(30);
        writer.observe(seconds, DurabilityEvent::Running { uptime, write_delay });

        let [replay] = &writer.coordinator.state.replays[..] else {
            panic!("{:?}", writer.coordinator)
        };
        assert!(replay.first_ms <= START && replay.last_ms == START + Duration::from_secs(80));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replay_of_new_series_holds_the_watermark_until_a_later_report() {
    let mut writer = CoordinatorFixture::new(Some(WINDOW));
    let loss = crate::replay::ReportedLoss {
        cause: ContactBreakCause::CreatesThrottled,
        instance: "a".to_owned(),
        last_report: 1,
        range: TimeRange::from_instant(START),
    };
    writer.coordinator.record_reported_loss("c1", &loss, START);
    writer.coordinator.end_reported_loss("c1", 1, START);
    let id = writer.coordinator.state.replays[0].id;
    writer.receive_report(
        START,
        Some(vec![ReportedReplayProgress { id, is_done: true, ..Default::default() }]),
    );

    for (counted_until, is_open) in [(START, true), (START + Duration::from_secs(90), false)] {
        let coverage = ReportCoverage { counted_until, silent_since: None };
        writer.coordinator.report_coverage.insert("c1".to_owned(), coverage);
        writer.advance_seconds(60).await;

        let mut watermarks = [("us".to_owned(), writer.now)].into();
        writer.coordinator.cap_watermarks("c1", &mut watermarks);
        assert_eq!(watermarks["us"] < START, is_open);
        assert_eq!(writer.coordinator.state.is_repairing_new_series(writer.now), is_open);
    }
}

#[test]
fn a_consumer_with_several_databases_asks_the_sites_for_the_one_that_broke() {
    for has_sole_copy in [false, true] {
        let mut writer = CoordinatorFixture::new(Some(WINDOW));
        let plan = &mut writer.coordinator.plan;
        plan.has_several_databases = true;
        plan.has_competitors = true;
        plan.node = "c1".to_owned();
        plan.database_links.get_mut("c1").unwrap().sources[0].agent = "c1".to_owned();
        if has_sole_copy {
            writer.coordinator.record_sole_copy_in_spool(START);
        }

        writer.lose_contact("a:2003");
        let id = writer.coordinator.state.replays[0].id;
        writer.coordinator.on_evidence(id, false);

        let DatabaseRecoveryHistory { replays, restarts, .. } = &writer.coordinator.state;
        assert!(replays[0].has_source("us") && !replays[0].has_source("c1"));
        assert_eq!(replays[0].database, Some(DatabaseTag::new("c1", true)));
        assert_eq!(restarts[0].reason.is_some(), has_sole_copy, "only that copy leaves it unverified");
    }
}

#[tokio::test(start_paused = true)]
async fn after_an_unreadable_history_a_spool_covers_only_the_time_since_its_creation() {
    for (spool_age, expected_state) in
        [(WINDOW * 2, RestartRecoveryState::Replayed), (WINDOW / 2, RestartRecoveryState::Unverified)]
    {
        let mut writer = CoordinatorFixture::new(Some(WINDOW));
        writer
            .coordinator
            .restore(Err(UnreadableFile { modified_at: Some(START) }), &[], START);

        let state = &writer.coordinator.state;
        let replayed = &state.restarts[0];
        let listed = state.restarts.last().unwrap();
        assert_eq!(
            (listed.state, listed.first_ms),
            (RestartRecoveryState::Unverified, START - UNVERIFIED_DISPLAY_DURATION)
        );
        assert_eq!(
            (replayed.cause, replayed.first_ms),
            (ContactBreakCause::HistoryUnreadable, START - WINDOW)
        );

        let progress =
            ReportedReplayProgress { id: state.replays[0].id, is_done: true, ..Default::default() };
        let mut report = watermark_from_us(Some(vec![progress]));
        report.sent_at = START;
        report.spool_created_ms = Some(START - spool_age);
        writer.coordinator.on_source_report(&report, START);
        writer.advance_seconds(1).await;

        assert_eq!(writer.restart_states()[0], expected_state);
    }
}
