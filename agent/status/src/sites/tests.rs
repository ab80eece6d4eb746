//! Tests how a consumer classifies sites, in virtual time.

use std::ops::{Deref, DerefMut, Range};

use SiteWatermarkStatus::{Behind, Current, Stalled, Unknown};
use delivery::{BROKER_TOPOLOGY, BacklogOutlook, HUB_TOPOLOGY, WatermarkTestNode};
use forwarder::wire::WatermarkMessages;
use forwarder::{BatchOrigin, ClockOffset, Epoch, WallTime};
use spool::SeqRangeSet;

use super::*;

const TWO_SITE_TOPOLOGY: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  sa: { host: sa, forward: { to: mq } }
  us: { host: us, forward: { to: mq } }
consumers: { c: { host: c, from: mq, graphite: [g] } }";

fn mesh() -> [TestNode; 3] {
    ["sa", "us", "c"].map(|name| TestNode::new(TWO_SITE_TOPOLOGY, name))
}

/// A node's watermarks, and its judgement of them.
struct TestNode {
    node: WatermarkTestNode,
    sites: SiteMonitor,
    outages: LocalOutages,
    replays: ReplayActivity,
    /// The sum of the steps of its clock.
    wall_offset: ClockOffset,
}

impl Deref for TestNode {
    type Target = WatermarkTestNode;

    fn deref(&self) -> &WatermarkTestNode {
        &self.node
    }
}

impl DerefMut for TestNode {
    fn deref_mut(&mut self) -> &mut WatermarkTestNode {
        &mut self.node
    }
}

impl TestNode {
    fn new(yaml: &str, name: &str) -> Self {
        Self {
            node: WatermarkTestNode::new(yaml, name),
            sites: SiteMonitor::default(),
            outages: LocalOutages::default(),
            replays: ReplayActivity::default(),
            wall_offset: ClockOffset::default(),
        }
    }

    /// The next process of the consumer in [`TWO_SITE_TOPOLOGY`].
    fn restart(&self, now: WallTime) -> Self {
        let mut restarted = Self::new(TWO_SITE_TOPOLOGY, "c");
        restarted
            .watermark_tracker
            .restore(self.watermark_tracker.state_to_save(), now);
        restarted.sites = SiteMonitor::from_saved(self.sites.to_saved());
        restarted
    }

    fn update(&mut self, wall: WallTime) -> WatermarkMessages {
        let messages = self.node.update(&SeqRangeSet::default(), wall);
        let now = ClockReading { wall, wall_offset: self.wall_offset };
        self.sites
            .update(&self.node.snapshot(wall), &self.node.arrivals, &self.outages, self.replays, now);
        messages
    }

    fn views(&self, wall: WallTime) -> Vec<WatermarkView> {
        let writer = WriterFacts {
            node: self.watermark_tracker.plan().node.clone(),
            ..WriterFacts::default()
        };
        let now = ClockReading { wall, wall_offset: self.wall_offset };
        self.sites.rate(&self.snapshot(wall), &self.outages, &writer, now)
    }

    /// Runs one update, and returns the rating of `us`.
    fn update_and_view(&mut self, now: WallTime) -> WatermarkView {
        self.update(now);
        self.views(now).into_iter().find(|view| view.origin == "us").unwrap()
    }

    fn write_message(&self, site: &str, accepted_at: WallTime) {
        self.watermark_tracker
            .on_message_written(&batch_origin(site), accepted_at);
    }

    fn set_database_down(&mut self, is_down: bool) {
        self.outages.databases.clear();
        if is_down {
            let database = self.views(at_second(0)).remove(0).database;
            self.outages.databases.insert(database);
        }
    }

    fn set_sender_clock(&mut self, sender: &str, ahead_seconds: i64) {
        self.sender_clocks = [(sender.to_owned(), ClockOffset(ahead_seconds * 1000))].into();
    }
}

fn at_second(second: i64) -> WallTime {
    WallTime(second * 1000)
}

pub(crate) fn batch_origin(site: &str) -> BatchOrigin {
    BatchOrigin {
        hops: [site.into()].into(),
        ..BatchOrigin::new(site, Epoch([7; 16]))
    }
}

/// Simulates `seconds`, during which only the `connected` sites reach the broker. Returns the states of `sa` and `us`.
fn simulate(
    consumer: &mut TestNode,
    connected: &mut [&mut TestNode],
    seconds: Range<i64>,
) -> Vec<SiteWatermarkStatus> {
    for now in seconds.clone().step_by(10).map(at_second) {
        for site in connected.iter_mut() {
            consumer.receive_from_broker(&site.update(now), now);
        }
        consumer.update(now);
    }

    consumer
        .views(at_second(seconds.end))
        .iter()
        .map(|view| view.state)
        .collect()
}

#[test]
fn an_unreachable_site_stalls_and_stays_stalled_over_a_restart() {
    let [mut sa, mut us, mut consumer] = mesh();
    assert_eq!(simulate(&mut consumer, &mut [&mut sa, &mut us], 10..3600), [Current; 2]);
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 3600..3690), [Current; 2]);
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 3690..3750), [Current, Stalled]);

    let mut restarted = consumer.restart(at_second(3750));
    assert_eq!(simulate(&mut restarted, &mut [&mut sa], 3750..3760), [Current, Stalled]);
    assert_eq!(simulate(&mut restarted, &mut [&mut sa, &mut us], 3760..3770), [Current; 2]);
}

#[test]
fn a_site_without_watermarks_stalls_unless_its_metrics_arrive() {
    let [mut sa, _, mut consumer] = mesh();
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 10..100), [Current, Unknown]);
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 100..200), [Current, Stalled]);

    consumer.watermark_tracker.on_batch_received(&batch_origin("us"));
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 200..210), [Current, SiteWatermarkStatus::Unverified]);
}

#[test]
fn a_replay_that_holds_back_the_watermarks_is_no_stall_while_it_advances() {
    let [mut sa, mut us, mut writer] = mesh();
    simulate(&mut writer, &mut [&mut sa, &mut us], 10..100);

    writer.replays.is_advancing = true;
    assert_eq!(simulate(&mut writer, &mut [], 100..500), [Behind; 2]);

    writer.replays.is_advancing = false;
    assert_eq!(simulate(&mut writer, &mut [], 500..650), [Stalled; 2]);

    writer.replays.is_advancing = true;
    assert_eq!(simulate(&mut writer, &mut [], 650..700), [Stalled; 2], "a later replay is no sign of life");
}

#[test]
fn a_removed_site_is_not_classified() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);

    let without_us = TWO_SITE_TOPOLOGY.replace("  us: { host: us, forward: { to: mq } }\n", "");
    consumer
        .watermark_tracker
        .reconfigure(TestNode::new(&without_us, "c").watermark_tracker.plan());

    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 100..900), [Current]);
}

#[test]
fn a_site_that_drains_its_own_backlog_has_an_eta() {
    let [_, mut us, mut consumer] = mesh();
    for second in (3600..3800).step_by(10) {
        us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(4 * (second - 3600))));
        assert_eq!(simulate(&mut consumer, &mut [&mut us], second..second + 1)[1], Behind);
    }

    assert_eq!(consumer.views(at_second(3790))[1].eta_seconds, Some(1010));
}

/// `us` has sent its whole backlog to the broker. All later watermarks queue behind it, waiting for a slow Graphite.
#[test]
fn a_backlog_at_the_broker_is_no_stall_and_hides_no_earlier_one() {
    for (is_sa_alive, state_of_sa) in [(true, Behind), (false, Stalled)] {
        let [mut sa, mut us, mut consumer] = mesh();
        simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);
        let connected: &mut [&mut TestNode] = if is_sa_alive { &mut [&mut sa] } else { &mut [] };
        simulate(&mut consumer, connected, 100..1000);

        for second in (1000..1600).step_by(10) {
            consumer.write_message("us", at_second(100 + (second - 1000) * 3 / 2));
            assert_eq!(simulate(&mut consumer, &mut [], second..second + 1)[1], Behind);
        }

        let views = consumer.views(at_second(1600));
        assert_eq!(views[0].state, state_of_sa);
        assert_eq!(views[1].eta_seconds, Some(1210));
        assert_eq!(simulate(&mut consumer, &mut [], 1600..1840), [Stalled; 2], "Graphite has stopped");
    }
}

/// Each message takes a minute to write. Watermarks arrive, but do not take effect until the backlog is written.
#[test]
fn during_a_slow_catch_up_only_a_silent_site_stalls() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..1000);

    let outage_start = 3000;
    for second in (1000..outage_start + 200).step_by(10) {
        let now = at_second(second);
        if second % 60 == 0 {
            consumer.write_message("us", at_second(200));
        }

        let mut connected = vec![&mut us];
        if second < outage_start {
            connected.push(&mut sa);
        }
        for site in connected {
            consumer.receive_behind_backlog(&site.update(now)[0], now);
        }

        let states = simulate(&mut consumer, &mut [], second..second + 1);
        assert_eq!(
            [states[0] == Stalled, states[1] == Stalled],
            [second >= outage_start + 140, false],
            "{second}"
        );
    }
}

#[test]
fn a_backlog_at_a_competing_consumer_is_no_stall() {
    let [mut us, mut c1, mut c2] = ["us", "c1", "c2"].map(|name| TestNode::new(BROKER_TOPOLOGY, name));
    simulate(&mut c1, &mut [&mut us], 10..100);
    simulate(&mut c2, &mut [&mut us], 100..110);

    for second in (110..900).step_by(10) {
        c2.write_message("us", at_second(0));
        c2.update(at_second(second));
        c1.query_competitor(&c2, at_second(second));
        assert_ne!(simulate(&mut c1, &mut [], second..second + 1), [Stalled]);
    }

    assert_eq!(simulate(&mut c1, &mut [], 900..1140), [Stalled]);
}

#[test]
fn only_a_dead_site_stalls_after_an_outage_of_the_consumer() {
    for fault in ["link", "suspension", "restart"] {
        let [mut sa, mut us, mut consumer] = mesh();
        simulate(&mut consumer, &mut [&mut sa, &mut us], 10..200);

        if fault == "link" {
            simulate(&mut consumer, &mut [], 200..290);
            consumer.set_database_down(true);
            assert_eq!(simulate(&mut consumer, &mut [], 290..900), [Behind; 2]);
            consumer.set_database_down(false);
        } else if fault == "restart" {
            consumer = consumer.restart(at_second(900));
        }

        assert_eq!(simulate(&mut consumer, &mut [], 900..960), [Behind; 2], "{fault}");
        assert_eq!(consumer.update_and_view(at_second(960)).delayed_by, Some(WriterDelay::Recovery));
        assert_eq!(simulate(&mut consumer, &mut [&mut sa], 970..1060), [Current, Stalled], "{fault}");

        consumer.set_database_down(true);
        assert_eq!(simulate(&mut consumer, &mut [], 1060..1500), [Behind, Stalled], "{fault}");
    }
}

#[test]
fn brief_reconnects_do_not_hide_a_dead_site() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);

    for second in (100..360).step_by(10) {
        consumer.set_database_down(second % 60 == 0);
        simulate(&mut consumer, &mut [&mut sa], second..second + 1);
    }
    assert_eq!(consumer.update_and_view(at_second(360)).state, Stalled);
}

#[test]
fn a_site_does_not_stall_while_its_replay_advances() {
    let [_, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut us], 10..100);
    us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(50)));

    for second in (100..900).step_by(10) {
        us.replay_lines = Some(1000 - i64::unsigned_abs(second).min(600));

        let state = simulate(&mut consumer, &mut [&mut us], second..second + 1)[1];
        assert_eq!(state == Stalled, second >= 750, "{second}");
    }
}

#[test]
fn a_clock_that_is_stepped_and_corrected_causes_no_delay_and_no_gap() {
    for (site_error, consumer_error) in [(-600, 0), (600, 0), (0, 600), (0, -600)] {
        let [_, mut us, mut consumer] = mesh();
        for second in (1000..3000).step_by(10) {
            let is_wrong = i64::from((1200..2400).contains(&second));
            let now = at_second(second + is_wrong * consumer_error);
            consumer.wall_offset = now.offset_from(at_second(second));

            let is_measured = i64::from((1230..2400).contains(&second));
            consumer.set_sender_clock("us", is_measured * (site_error - consumer_error));
            let is_late = consumer.views(now)[1].state <= Behind;
            assert!(!is_late, "{site_error} {consumer_error} {second}");

            let site_time = at_second(second + is_wrong * site_error);
            consumer.receive_from_broker(&us.update(site_time), now);
            assert_eq!(
                consumer.update_and_view(now).state,
                Current,
                "{site_error} {consumer_error} {second}"
            );
        }
        assert_eq!(consumer.sites.gaps(), []);
    }
}

#[test]
fn a_slow_clock_behind_a_hub_is_current_until_the_site_dies() {
    let topology = HUB_TOPOLOGY.replace("[h1, h2]", "h1");
    let [mut us, mut hub, mut eu] = ["us", "h1", "eu"].map(|name| TestNode::new(&topology, name));

    for second in (9000..9800).step_by(10) {
        let now = at_second(second);
        let error = if second < 9100 { 0 } else { -3600 };
        if second <= 9500 {
            let watermarks = us.update(at_second(second + error));
            hub.process(Some("us"), &watermarks[0], now);
        }
        hub.set_sender_clock("us", error);
        hub.send_watermarks(&eu, now);
        eu.set_sender_clock("h1", 0);

        let expected = match second {
            ..9620 => Current,
            9620..9650 => Behind,
            _ => Stalled,
        };
        assert_eq!(eu.update_and_view(now).state, expected, "{second}");
    }
}

#[test]
fn a_constant_lag_has_no_eta_and_leaves_no_gap_if_it_was_clock_skew() {
    let [_, mut us, mut consumer] = mesh();
    for second in (1000..1500).step_by(10) {
        let site_time = at_second(second - 600 + second % 7);
        consumer.receive_from_broker(&us.update(site_time), at_second(second));

        let view = consumer.update_and_view(at_second(second));
        assert_eq!((view.state, view.eta_seconds), (Behind, None));
    }

    consumer.set_sender_clock("us", -600);
    assert_eq!(consumer.update_and_view(at_second(1500)).state, Current);
    assert_eq!(consumer.sites.gaps(), []);
}

#[test]
fn the_gap_of_a_dead_agent_is_permanent_and_the_gap_of_a_cut_link_is_filled() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);
    simulate(&mut consumer, &mut [], 100..460);
    us.watermark_tracker
        .record_own_downtime(TimeRange { first: at_second(90), last: at_second(450) });
    simulate(&mut consumer, &mut [&mut sa, &mut us], 460..470);

    let mut restarted = consumer.restart(at_second(470));
    simulate(&mut restarted, &mut [&mut sa, &mut us], 470..500);

    for node in [consumer, restarted] {
        let gaps = node.sites.gaps();
        let outcomes: Vec<_> = gaps
            .iter()
            .map(|gap| (gap.origin.as_str(), gap.filled_ms, gap.downtime_seconds))
            .collect();
        assert_eq!(outcomes, [("us", None, 360), ("sa", Some(at_second(460)), 0)]);
        assert_eq!(node.snapshot(at_second(500)).downtimes, us.snapshot(at_second(500)).downtimes);
    }
}

#[test]
fn a_site_with_a_slow_clock_is_current_if_a_competitor_gets_its_watermarks() {
    let [mut us, mut c1, c2] = ["us", "c1", "c2"].map(|name| TestNode::new(BROKER_TOPOLOGY, name));
    c1.set_sender_clock("us", -600);
    c1.receive_from_broker(&us.update(at_second(400)), at_second(1000));

    for second in (1010..1400).step_by(10) {
        let now = at_second(second);
        c2.receive_from_broker(&us.update(at_second(second - 600)), now);
        c1.query_competitor(&c2, now);
        assert_eq!(c1.update_and_view(now).state, Current, "{second}");
    }
}

#[test]
fn a_shrinking_lag_gives_no_eta_while_a_replay_is_pending() {
    for (remaining, eta_seconds) in [(0, Some(1010)), (79_000, None)] {
        let [_, mut us, mut consumer] = mesh();
        for second in (3600..3800).step_by(10) {
            let now = at_second(second);
            us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(4 * (second - 3600))));
            us.replay_lines = Some(remaining);
            consumer.receive_from_broker(&us.update(now), now);
            consumer.update(now);
        }
        assert_eq!(consumer.views(at_second(3790))[1].eta_seconds, eta_seconds);
    }
}

#[test]
fn a_replaced_spool_is_only_a_downtime_if_its_drain_was_not_cancelled() {
    for is_cancelled in [false, true] {
        let [mut us, mut rebuilt, mut consumer] =
            ["us", "us", "c"].map(|name| TestNode::new(TWO_SITE_TOPOLOGY, name));
        us.watermark_tracker.set_spool_created_at(Some(at_second(5)));
        rebuilt.watermark_tracker.set_spool_created_at(Some(at_second(900)));

        simulate(&mut consumer, &mut [&mut us], 10..50);
        us.is_drained = true;
        simulate(&mut consumer, &mut [&mut us], 50..100);
        us.is_drained = !is_cancelled;
        simulate(&mut consumer, &mut [&mut us], 100..110);
        simulate(&mut consumer, &mut [], 110..910);
        simulate(&mut consumer, &mut [&mut rebuilt], 910..950);

        let snapshot = consumer.snapshot(at_second(950));
        let counts = (snapshot.unverified.len(), snapshot.downtimes.len());
        assert_eq!(counts, if is_cancelled { (1, 0) } else { (0, 1) });

        let gap = consumer
            .sites
            .gaps()
            .into_iter()
            .find(|gap| gap.origin == "us")
            .unwrap();
        assert_eq!(gap.filled_ms, None, "the gap is permanent");
    }
}

#[test]
fn a_set_aside_batch_is_no_stall_and_hides_no_outage() {
    for holder in ["us", "h1", "eu"] {
        let [mut us, mut h1, mut h2, mut eu] = ["us", "h1", "h2", "eu"].map(|name| {
            let mut node = TestNode::new(HUB_TOPOLOGY, name);
            if name == holder {
                node.backlog
                    .by_site
                    .insert("us".to_owned(), TimeRange::from_ms(5000, 5000));
                node.is_backlog_set_aside = true;
            }
            node
        });
        let mut run = |seconds: Range<i64>, is_site_up: bool| {
            let mut view = WatermarkView::default();
            for now in seconds.step_by(10).map(at_second) {
                if is_site_up {
                    us.send_watermarks(&h1, now);
                    us.send_watermarks(&h2, now);
                }
                h1.send_watermarks(&eu, now);
                h2.send_watermarks(&eu, now);
                view = eu.update_and_view(now);
            }
            view
        };

        let view = run(10..600, true);
        assert_eq!((view.state, view.is_set_aside), (Behind, true), "{holder}");
        assert_eq!((view.until_ms, view.blocked_at.as_deref()), (Some(at_second(5)), Some(holder)));

        let view = run(600..800, false);
        assert_eq!((view.state, view.is_set_aside), (Stalled, false), "{holder}");

        assert!(run(800..820, true).is_set_aside, "{holder}");
    }
}

#[test]
fn a_gap_has_its_range_and_the_time_at_which_it_was_filled() {
    let mut gaps = DeliveryGapHistory::default();
    for (now, until) in
        [(100, 90), (150, 90), (200, 90), (300, 90), (310, 150), (320, 200), (330, 320), (340, 330)]
    {
        let site = LocalSiteWatermark {
            key: OriginDatabaseKey { origin: "us".to_owned(), database: String::new() },
            watermark: Some(at_second(until)),
            clock_lag: Duration::ZERO,
        };
        gaps.update(vec![site], at_second(now));

        // The node restarts while the gap is open.
        if now == 200 {
            gaps = DeliveryGapHistory::from_saved(gaps.to_vec());
        }
    }

    let expected = DeliveryGap {
        origin: "us".to_owned(),
        database: String::new(),
        first_ms: at_second(90),
        last_ms: at_second(300),
        filled_ms: Some(at_second(330)),
        ..DeliveryGap::default()
    };
    assert_eq!(gaps.to_vec(), [expected]);
}

#[test]
fn a_feed_without_watermarks_is_named_together_with_an_unreachable_competitor() {
    let mut c1 = TestNode::new(BROKER_TOPOLOGY, "c1");
    assert_eq!(c1.update_and_view(at_second(10)).waits_for.unwrap(), "no watermark received from us");

    c1.watermark_tracker
        .set_competitor_query_errors([("c2".to_owned(), "no route".to_owned())].into());
    assert_eq!(
        c1.update_and_view(at_second(20)).waits_for.unwrap(),
        "no watermarks are arriving from us, and competing consumer c2 cannot be queried: no route"
    );
}

#[test]
fn a_hub_is_blamed_only_for_metrics_that_have_reached_it() {
    for (is_upstream, is_hub_up, expected) in [(true, true, "us"), (false, true, "h1"), (true, false, "h1")] {
        let [mut us, mut h1, mut h2, mut eu] =
            ["us", "h1", "h2", "eu"].map(|name| TestNode::new(HUB_TOPOLOGY, name));
        us.send_watermarks(&h1, at_second(0));
        h1.outlooks
            .insert("us".to_owned(), BacklogOutlook { is_upstream, ..BacklogOutlook::default() });

        for second in (10..300).step_by(10) {
            let now = at_second(second);
            us.send_watermarks(&h2, now);
            h2.send_watermarks(&eu, now);
            if is_hub_up || second == 10 {
                h1.send_watermarks(&eu, now);
            }
            eu.update(now);
        }

        assert_eq!(eu.update_and_view(at_second(300)).blocked_at.unwrap(), expected);
    }
}
