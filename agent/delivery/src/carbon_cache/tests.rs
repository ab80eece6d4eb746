use forwarder::Lane;
use forwarder::pace::{BacklogState, CacheFeedback, CatchUpPolicy, PaceSettings, Traffic};
use topology::model::{HttpUrl, TlsClientSettings};

use super::*;
use crate::replay::ReportedLoss;

const MINUTE: Duration = Duration::from_secs(60);
/// Stands for a missing report.
const MISSING: f64 = -1.0;

/// One value per minute, until now.
fn series(instance: &str, name: &str, values: &[f64]) -> RenderApiSeries {
    let mut datapoints = Vec::new();
    for (&value, timestamp) in values.iter().zip((1_800_000_000..).step_by(60)) {
        datapoints.push((Some(value).filter(|&value| value >= 0.0), timestamp));
    }
    RenderApiSeries {
        target: format!("carbon.agents.{instance}.{name}"),
        datapoints,
    }
}

fn go_carbon(instance: &str, sizes: &[f64]) -> Vec<RenderApiSeries> {
    let constant = |value| Vec::from_iter(sizes.iter().map(|&size| if size < 0.0 { MISSING } else { value }));
    vec![
        series(instance, "cache.size", sizes),
        series(instance, "cache.maxSize", &constant(1e6)),
        series(instance, "cache.overflow", &constant(0.0)),
    ]
}

struct Writer {
    follower: CarbonCacheFollower,
    pacer: CatchUpPacer,
}

impl Writer {
    fn new(writers: usize) -> Self {
        let endpoint = std::net::SocketAddr::from(([127, 0, 0, 1], 80)).into();
        let web = GraphiteWebSettings {
            url: HttpUrl { is_tls: false, endpoint, path: String::new() },
            login: None,
            passcode_file: None,
            tls: TlsClientSettings::default(),
            prefix: "carbon".to_owned(),
            instances: Vec::new(),
        };
        let link = LinkToCarbon {
            name: "c1".to_owned(),
            writers,
            replay_window: Some(MINUTE * 10),
        };
        let pacer = CatchUpPacer::default();
        pacer.configure(PaceSettings { policy: CatchUpPolicy::Default, ..PaceSettings::default() });

        let links = vec![(link, pacer.clone())];
        let follower =
            CarbonCacheFollower::new(web, links, CarbonCacheTracker::default(), ReplayManager::default());
        Self { follower, pacer }
    }

    fn ongoing_loss(&self) -> Option<ContactBreakCause> {
        self.follower.replays.ongoing_loss("c1").map(|loss| loss.cause)
    }

    /// Sends at these rates for a minute, and then polls `response`. Returns the rounded rate and whether replays wait.
    async fn step(&mut self, [usual, extra]: [u64; 2], response: &[RenderApiSeries]) -> Option<(f64, bool)> {
        sleep(MINUTE).await;
        self.pacer.observe_backlog(BacklogState {
            lines: 60 * usual,
            accepted_within: Some(MINUTE),
            ..BacklogState::default()
        });
        self.pacer.charge_batch(Traffic::Fresh, Lane::Fresh, 60 * usual);
        self.pacer.charge_batch(Traffic::Backlog, Lane::Backlog, 60 * extra);

        self.follower.on_response(response, &Clock::system());
        let CacheFeedback { extra_rate, is_cache_full } = self.pacer.feedback()?;
        Some((extra_rate?.round(), is_cache_full))
    }
}

#[tokio::test(start_paused = true)]
async fn each_report_cancels_the_growth_and_fills_a_third_of_the_space() {
    let mut writer = Writer::new(1);
    let sizes = [30_000.0, 30_000.0, 30_000.0, 210_000.0, 800_000.0];

    assert_eq!(writer.step([2000, 0], &go_carbon("a", &sizes[..1])).await, Some((4000.0, false)));
    assert_eq!(
        writer.step([2000, 0], &go_carbon("a", &sizes[..2])).await,
        Some((4000.0, false)),
        "no credit"
    );
    assert_eq!(writer.step([2000, 4000], &go_carbon("a", &sizes[..3])).await, Some((8000.0, false)));
    assert_eq!(writer.step([2000, 8000], &go_carbon("a", &sizes[..4])).await, Some((8000.0, false)));
    assert_eq!(writer.step([2000, 8000], &go_carbon("a", &sizes)).await, Some((200.0, true)));
}

#[tokio::test(start_paused = true)]
async fn writers_share_the_budget_of_the_fullest_instance() {
    let mut response = go_carbon("a", &[0.0]);
    response.extend(go_carbon("b", &[390_000.0]));
    assert_eq!(Writer::new(2).step([0, 0], &response).await, Some((1000.0, false)));
}

#[tokio::test(start_paused = true)]
async fn missing_reports_slow_a_catch_up_down_until_nothing_is_known() {
    for later_response in [go_carbon("a", &[0.0, 0.0, MISSING, MISSING, MISSING]), Vec::new()] {
        let mut writer = Writer::new(1);
        writer.step([4000, 0], &go_carbon("a", &[0.0])).await;
        writer.step([4000, 4000], &go_carbon("a", &[0.0, 0.0])).await;

        writer.step([4000, 8000], &later_response).await;
        assert_eq!(writer.step([4000, 8000], &later_response).await, Some((2000.0, false)));

        sleep(QUERY_RANGE).await;
        assert_eq!(writer.step([4000, 0], &[]).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_instance_does_not_hide_the_reports_of_the_others() {
    let mut writer = Writer::new(1);
    let mut silent_sizes = vec![0.0, MISSING];
    let mut sizes = vec![0.0; 2];

    for (size, expected) in [(0.0, (4167.0, false)), (800_000.0, (100.0, true))] {
        silent_sizes.push(MISSING);
        sizes.push(size);
        let mut response = go_carbon("silent", &silent_sizes);
        response.extend(go_carbon("a", &sizes));
        assert_eq!(writer.step([0, 0], &response).await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_vanishes_from_the_response_is_overdue() {
    let mut writer = Writer::new(1);
    let mut response = go_carbon("a", &[0.0]);
    response.extend(go_carbon("b", &[390_000.0]));
    assert_eq!(writer.step([0, 0], &response).await, Some((2000.0, false)));

    for reports in 2..30 {
        assert_eq!(writer.step([0, 1000], &go_carbon("a", &vec![0.0; reports])).await, Some((1000.0, false)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_instance_stops_counting_after_four_reports() {
    let mut writer = Writer::new(1);
    let mut dead_sizes = vec![800_000.0; 3];

    for expected in [(100.0, true), (100.0, true), (100.0, true), (4167.0, false)] {
        dead_sizes.push(MISSING);
        let mut response = go_carbon("dead", &dead_sizes);
        response.extend(go_carbon("a", &vec![0.0; dead_sizes.len()]));
        assert_eq!(writer.step([0, 0], &response).await, Some(expected));
    }
    assert_eq!(writer.step([0, 0], &go_carbon("a", &[0.0; 8])).await, Some((4167.0, false)));
}

#[tokio::test(start_paused = true)]
async fn a_silent_instance_that_was_nearly_full_stays_overdue() {
    let mut response = go_carbon("full", &[vec![990_000.0; 3], vec![MISSING; 10]].concat());
    response.extend(go_carbon("a", &[0.0; 13]));
    assert_eq!(Writer::new(1).step([0, 0], &response).await, Some((1000.0, false)));
}

#[tokio::test(start_paused = true)]
async fn a_failed_first_poll_does_not_raise_the_pace() {
    let mut writer = Writer::new(1);
    writer.follower.on_response(&[], &Clock::system());
    assert_eq!(writer.pacer.feedback().unwrap().extra_rate, Some(1000.0));
    assert_eq!(writer.step([0, 0], &[]).await, None);
}

#[tokio::test(start_paused = true)]
async fn an_overflow_is_remembered_if_a_later_report_overwrites_its_count() {
    let mut writer = Writer::new(1);
    let mut response = go_carbon("a", &[0.0]);
    response[2] = series("a", "cache.overflow", &[7.0]);
    writer.step([0, 0], &response).await;

    writer.step([0, 0], &go_carbon("a", &[0.0])).await;
    assert_eq!(writer.ongoing_loss(), Some(ContactBreakCause::CacheOverflow));
    writer.step([0, 0], &go_carbon("a", &[0.0, 0.0])).await;
    assert_eq!(writer.ongoing_loss(), None, "its replay has been requested");
}

#[tokio::test(start_paused = true)]
async fn a_cache_without_a_limit_may_reach_half_a_million_points_or_grow_by_half() {
    for (usual_size, expected_rate) in [(140_000.0, 2000.0), (1_800_000.0, 5000.0)] {
        let response = [series("a", "cache.size", &[usual_size; 3])];
        assert_eq!(Writer::new(1).step([0, 0], &response).await, Some((expected_rate, false)));
    }
}

#[tokio::test(start_paused = true)]
async fn replays_do_not_wait_forever_for_a_cache_that_is_always_above_the_target() {
    let mut writer = Writer::new(1);
    let mut sizes = vec![100_000.0; 40];
    writer.step([0, 0], &go_carbon("a", &sizes)).await;

    sizes.extend([800_000.0; 30]);
    assert_eq!(writer.step([0, 0], &go_carbon("a", &sizes)).await, Some((100.0, true)));
    sizes.push(800_000.0);
    assert_eq!(writer.step([0, 0], &go_carbon("a", &sizes)).await, Some((1000.0, false)));
}

#[tokio::test(start_paused = true)]
async fn a_window_is_short_if_it_does_not_cover_two_passes() {
    for (cached_series, expected_seconds) in [(250_000.0, Some(1000)), (140_000.0, None)] {
        let response = [
            series("a", "cache.size", &[300_000.0; 3]),
            series("a", "cache.queues", &[cached_series; 3]),
            series("a", "updateOperations", &[30_000.0; 3]),
        ];
        let mut writer = Writer::new(1);
        writer.step([0, 0], &response).await;

        let windows = writer.follower.tracker.short_replay_windows();
        assert_eq!(windows.get("c1").map(|window| window.needed_seconds), expected_seconds);
    }
}

#[tokio::test]
async fn an_overflow_is_found_once_even_if_it_has_dropped_its_own_report() {
    let now = Clock::system().now();
    let mut reported = go_carbon("a", &[0.0, 0.0, 5e5, 0.0, 0.0, 0.0]);
    reported[2] = series("a", "cache.overflow", &[0.0, 0.0, 7.0, 0.0, 0.0, 0.0]);
    let unreported = go_carbon("a", &[0.0, 9.5e5, MISSING, 0.0, 0.0, 0.0]);

    for response in [reported, unreported] {
        let [overflow] = &find_losses(&response, &[], 0, now)[..] else {
            panic!("expected one loss")
        };
        assert_eq!(overflow.cause, ContactBreakCause::CacheOverflow);
        assert!(
            now.since(overflow.range.first) >= MINUTE * 5 && now.since(overflow.range.last) <= MINUTE * 2,
            "{overflow:?}"
        );
        assert_eq!(find_losses(&response, &[], overflow.last_report, now), []);
    }

    let restarted = go_carbon("a", &[5e5, 5e5, MISSING, 0.0]);
    assert_eq!(find_losses(&restarted, &[], 0, now), []);
}

fn loss_causes(response: &[RenderApiSeries], contact_minutes: &[Option<u32>]) -> Vec<ContactBreakCause> {
    let losses = find_losses(response, contact_minutes, 0, Clock::system().now());
    losses.iter().map(|loss| loss.cause).collect()
}

/// The losses in `response`, with servers whose contact has been unbroken for these minutes.
fn find_losses(
    response: &[RenderApiSeries],
    contact_minutes: &[Option<u32>],
    since: i64,
    now: WallTime,
) -> Vec<ReportedLoss> {
    let evidence = LossEvidence {
        response,
        web: &Writer::new(1).follower.web,
        caches: &reports::parse(response, "carbon"),
        contact_times: contact_minutes
            .iter()
            .map(|minutes| minutes.map(|minutes| now - MINUTE * minutes))
            .collect(),
        now,
    };
    evidence.find_losses(since)
}

/// One cache per word, and one minute per character, with `.` for a missing report.
fn caches(reports: &str) -> Vec<RenderApiSeries> {
    let mut response = Vec::new();
    for (index, word) in reports.split(' ').enumerate() {
        let sizes: Vec<_> = word
            .chars()
            .map(|char| if char == '.' { MISSING } else { 0.0 })
            .collect();
        response.extend(go_carbon(&index.to_string(), &sizes));
    }
    response
}

#[tokio::test]
async fn a_gap_in_the_reports_is_a_loss_only_if_the_connection_did_not_show_it() {
    use ContactBreakCause::{ReportMissing, ReportsStopped};

    for (case, reports, contact_minutes, expected) in [
        ("late", "xxxxx..", &[Some(60)][..], &[][..]),
        ("down behind a relay", "xxxx...", &[Some(60)], &[ReportsStopped]),
        ("one shard is down behind a relay", "xxxx... xxxxxxx", &[Some(60)], &[ReportsStopped]),
        ("down behind two relays", "xxxx...", &[Some(60), None], &[ReportsStopped]),
        ("restarted behind a relay", "xxxx.xx", &[Some(60)], &[ReportMissing]),
        ("replaced behind a relay", "xxxx.... ......xx", &[Some(60)], &[ReportMissing]),
        ("down", "xxxx...", &[None], &[]),
        ("has just started", "xxxx......", &[Some(2)], &[]),
        ("restarted", "xxxx....xx", &[Some(3)], &[]),
        ("one shard of a ring is down", "xxxx... xxxxxxx", &[None, Some(60)], &[]),
        ("down behind a relay for hours", ".......", &[Some(4)], &[ReportsStopped]),
        ("has just started after hours", ".......", &[Some(2)], &[]),
        ("down for hours", ".......", &[None], &[]),
        ("retired long ago", "....... xxxxxxx", &[Some(60)], &[]),
    ] {
        assert_eq!(loss_causes(&caches(reports), contact_minutes), expected, "{case}");
    }
}

#[tokio::test]
async fn the_drops_of_each_relay_are_losses() {
    let python = "carbon.relays.r.destinations.127_0_0_1:2004:None.fullQueueDrops";
    let c = "carbon.relays.r.metricsDropped";
    let ng = "service_is_carbon-relay-ng.instance_is_r.mtype_is_counter.dest_is_d.unit_is_Metric.action_is_drop.reason_is_slow_conn";

    for (target, values, is_loss) in [
        (python, [MISSING, 7.0, MISSING], true),
        (c, [7.0, 7.0, 7.0], false),
        (c, [7.0, MISSING, 9.0], true),
        (c, [7.0, 0.0, 0.0], false),
        (c, [7.0, 3.0, 0.0], true),
        (ng, [0.0, 0.0, 1.0], true),
        (ng, [1.0, 1.0, 1.0], false),
    ] {
        let mut response = [RenderApiSeries { target: target.to_owned(), ..series("", "", &values) }];
        assert_eq!(response[0].instance_name("carbon"), "r");
        counters::convert_to_drop_counts(&mut response, "carbon");
        assert_eq!(
            loss_causes(&response, &[Some(60)]) == [ContactBreakCause::RelayDrops],
            is_loss,
            "{target} {values:?}"
        );
    }
}

/// An idle cache, and a relay with these drops per minute.
fn behind_relay(drops: &[f64]) -> Vec<RenderApiSeries> {
    let mut response = go_carbon("a", &vec![0.0; drops.len()]);
    response.push(RenderApiSeries {
        target: "carbon.relays.r.metricsDropped".to_owned(),
        ..series("", "", drops)
    });
    response
}

#[tokio::test(start_paused = true)]
async fn the_replay_waits_for_a_report_of_the_relay_without_drops_and_is_slower_than_what_caused_them() {
    let mut writer = Writer::new(1);
    writer.step([0, 0], &behind_relay(&[0.0])).await;
    writer.step([0, 2000], &behind_relay(&[0.0, 0.0])).await;

    writer.step([0, 2000], &behind_relay(&[0.0, 0.0, 9.0])).await;
    writer.step([0, 0], &behind_relay(&[0.0, 0.0, 9.0, MISSING])).await;
    assert_eq!(writer.ongoing_loss(), Some(ContactBreakCause::RelayDrops));

    let pace = writer
        .step([0, 0], &behind_relay(&[0.0, 0.0, 9.0, MISSING, 0.0]))
        .await;
    assert_eq!((writer.ongoing_loss(), pace), (None, Some((1000.0, false))));
}

#[tokio::test]
async fn a_cache_whose_reports_have_left_the_queried_range_is_still_down() {
    let response = caches("....... xxxxxxx");
    let evidence = LossEvidence {
        response: &response,
        web: &Writer::new(1).follower.web,
        caches: &reports::parse(&response, "carbon"),
        contact_times: Vec::new(),
        now: Clock::system().now(),
    };
    assert!(evidence.has_silent_cache("0") && !evidence.has_silent_cache("1"));
}

#[tokio::test(start_paused = true)]
async fn the_drops_of_a_relay_are_replayed_even_if_no_cache_reports() {
    let mut writer = Writer::new(1);
    writer.step([0, 0], &behind_relay(&[0.0, 9.0])[3..]).await;
    writer.step([0, 0], &[]).await;
    writer.step([0, 0], &behind_relay(&[0.0, 9.0, MISSING])[3..]).await;
    assert_eq!(writer.ongoing_loss(), Some(ContactBreakCause::RelayDrops));

    writer.step([0, 0], &behind_relay(&[0.0, 9.0, 0.0])[3..]).await;
    assert_eq!(writer.ongoing_loss(), None);
}

#[tokio::test(start_paused = true)]
async fn new_series_are_replayed_once_carbon_has_stopped_dropping_them() {
    let mut writer = Writer::new(1);
    let counts = [0.0, 900.0, 400.0, 0.0];

    for (reports, is_dropping) in [(2, true), (3, true), (4, false)] {
        let response = [
            series("a", "cache.size", &vec![0.0; reports]),
            series("a", "droppedCreates", &counts[..reports]),
        ];
        writer.step([0, 0], &response).await;
        assert_eq!(writer.ongoing_loss(), is_dropping.then_some(ContactBreakCause::CreatesThrottled));
    }
    assert_eq!(writer.follower.replays.last_replayed_report("c1"), Some(1_800_000_120));
}

#[tokio::test(start_paused = true)]
async fn dropped_series_wait_for_a_later_count_even_if_carbon_cannot_report_its_size() {
    let mut writer = Writer::new(1);
    writer
        .step([0, 0], &[series("a", "droppedCreates", &[900.0, MISSING])])
        .await;
    assert_eq!(writer.ongoing_loss(), Some(ContactBreakCause::CreatesThrottled));

    writer
        .step([0, 0], &[series("a", "droppedCreates", &[900.0, 0.0])])
        .await;
    assert_eq!(writer.ongoing_loss(), None);
}

#[tokio::test]
async fn a_silence_limits_the_watermark_from_the_first_contact() {
    let now = Clock::system().now();
    for (reports, silent_minutes) in [("xxxxxxx", None), ("xx.....", Some(5)), (".......", Some(60))] {
        let response = caches(reports);
        let evidence = LossEvidence {
            response: &response,
            web: &Writer::new(1).follower.web,
            caches: &reports::parse(&response, "carbon"),
            contact_times: vec![Some(now)],
            now,
        };
        assert_eq!(evidence.coverage().silent_since, silent_minutes.map(|minutes| now - MINUTE * minutes));
    }
}
