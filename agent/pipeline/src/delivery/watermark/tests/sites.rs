//! Tests how a consumer classifies sites, in virtual time.

use std::ops::Range;

use SiteWatermarkStatus::{Behind, Current, Stalled, Unknown};
use forwarder::{ClockOffset, ClockReading, Lane};

use super::*;

const TWO_SITE_TOPOLOGY: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  sa: { host: sa, forward: { to: mq } }
  us: { host: us, forward: { to: mq } }
consumers: { c: { host: c, from: mq, graphite: [g] } }";

fn mesh() -> [WatermarkTestNode; 3] {
    ["sa", "us", "c"].map(|name| WatermarkTestNode::new(TWO_SITE_TOPOLOGY, name))
}

fn batch_origin(site: &str) -> BatchOrigin {
    BatchOrigin {
        node: site.into(),
        epoch: RUN,
        hops: [site.into()].into(),
        lane: Lane::Backlog,
        is_unawaited: false,
        is_from_intermittent_link: false,
    }
}

/// Simulates `seconds`, during which only the `connected` sites reach the broker. Returns the states of `sa` and `us`.
fn simulate(
    consumer: &mut WatermarkTestNode,
    connected: &mut [&mut WatermarkTestNode],
    seconds: Range<i64>,
) -> Vec<SiteWatermarkStatus> {
    for now in seconds.clone().step_by(10).map(at_second) {
        for site in connected.iter_mut() {
            consumer.receive_from_broker(&site.update(&SeqRangeSet::default(), now), now);
        }
        consumer.update(&SeqRangeSet::default(), now);
    }

    consumer
        .watermark_tracker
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

    let mut restarted = WatermarkTestNode::new(TWO_SITE_TOPOLOGY, "c");
    restarted
        .watermark_tracker
        .restore(consumer.watermark_tracker.state_to_save(), at_second(3750));
    assert_eq!(simulate(&mut restarted, &mut [&mut sa], 3750..3760), [Current, Stalled]);
    assert_eq!(simulate(&mut restarted, &mut [&mut sa, &mut us], 3760..3770), [Current; 2]);
}

#[test]
fn a_site_without_watermarks_stalls_unless_its_metrics_arrive() {
    let [mut sa, _, mut consumer] = mesh();
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 10..100), [Current, Unknown]);
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 100..200), [Current, Stalled]);

    consumer
        .watermark_tracker
        .on_batch_received(&batch_origin("us"), at_second(200));
    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 200..210), [Current, SiteWatermarkStatus::Unverified]);
}

#[test]
fn a_replay_that_holds_back_the_watermarks_is_no_stall_while_it_advances() {
    let [mut sa, mut us, mut writer] = mesh();
    simulate(&mut writer, &mut [&mut sa, &mut us], 10..100);

    writer.watermark_tracker.on_replay_progress();
    assert_eq!(simulate(&mut writer, &mut [], 400..500), [Behind; 2]);
    assert_eq!(simulate(&mut writer, &mut [], 500..600), [Stalled; 2]);
}

#[test]
fn a_removed_site_is_not_classified() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);

    let without_us = TWO_SITE_TOPOLOGY.replace("  us: { host: us, forward: { to: mq } }\n", "");
    consumer
        .watermark_tracker
        .reconfigure(WatermarkTestNode::new(&without_us, "c").watermark_tracker.plan());

    assert_eq!(simulate(&mut consumer, &mut [&mut sa], 100..900), [Current]);
}

#[test]
fn a_site_that_drains_its_own_backlog_has_an_eta() {
    let [_, mut us, mut consumer] = mesh();
    for second in (3600..3800).step_by(10) {
        us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(4 * (second - 3600))));
        assert_eq!(simulate(&mut consumer, &mut [&mut us], second..second + 1)[1], Behind);
    }

    assert_eq!(consumer.watermark_tracker.views(at_second(3790))[1].eta_seconds, Some(1010));
}

/// `us` has sent its whole backlog to the broker. All later watermarks queue behind it, waiting for a slow Graphite.
#[test]
fn a_backlog_at_the_broker_is_no_stall_and_hides_no_earlier_one() {
    for (is_sa_alive, state_of_sa) in [(true, Behind), (false, Stalled)] {
        let [mut sa, mut us, mut consumer] = mesh();
        simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);
        let connected: &mut [&mut WatermarkTestNode] = if is_sa_alive { &mut [&mut sa] } else { &mut [] };
        simulate(&mut consumer, connected, 100..1000);

        for second in (1000..1600).step_by(10) {
            let sender_backlog = (second == 1000).then_some(1_000_000);
            let message =
                ConsumedMessageSummary { accepted_at: at_second(200), lines: 10_000, sender_backlog };
            consumer
                .watermark_tracker
                .on_message_written(&batch_origin("us"), message, at_second(second));
            assert_eq!(simulate(&mut consumer, &mut [], second..second + 1)[1], Behind);
        }

        let views = consumer.watermark_tracker.views(at_second(1600));
        assert_eq!(views[0].state, state_of_sa);
        assert_eq!(views[1].eta_seconds, Some(400));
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
            let message = ConsumedMessageSummary {
                accepted_at: at_second(200),
                lines: 2500,
                sender_backlog: None,
            };
            consumer
                .watermark_tracker
                .on_message_written(&batch_origin("us"), message, now);
        }

        let mut connected = vec![&mut us];
        if second < outage_start {
            connected.push(&mut sa);
        }
        for site in connected {
            consumer
                .watermark_tracker
                .record_watermark_arrival(&site.update(&SeqRangeSet::default(), now)[0], now);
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
    let [mut us, mut c1, mut c2] =
        ["us", "c1", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
    simulate(&mut c1, &mut [&mut us], 10..100);
    simulate(&mut c2, &mut [&mut us], 100..110);

    for second in (110..900).step_by(10) {
        let message = ConsumedMessageSummary { accepted_at: at_second(0), lines: 2500, sender_backlog: None };
        c2.watermark_tracker
            .on_message_written(&batch_origin("us"), message, at_second(second));
        c1.query_competitor(&c2, at_second(second));
        assert_ne!(simulate(&mut c1, &mut [], second..second + 1), [Stalled]);
    }

    assert_eq!(simulate(&mut c1, &mut [], 900..1140), [Stalled]);
}

#[test]
fn competing_consumers_agree_on_the_range_of_a_replaced_spool() {
    for first_created in [None, Some(at_second(5))] {
        let [mut us, mut reinstalled, mut c1, mut c2] =
            ["us", "us", "c1", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
        us.watermark_tracker.set_spool_created_at(first_created);
        simulate(&mut c2, &mut [&mut us], 10..50);
        simulate(&mut c1, &mut [&mut us], 50..110);
        assert_eq!(c1.watermark_tracker.unverified_ranges(), []);

        reinstalled
            .watermark_tracker
            .set_spool_created_at(Some(at_second(900)));
        simulate(&mut c2, &mut [&mut reinstalled], 910..950);
        c1.query_competitor(&c2, at_second(950));
        c2.query_competitor(&c1, at_second(950));

        let expected = [UnverifiedRange {
            node: "us".to_owned(),
            reason: UnverifiedDeliveryReason::SpoolReplaced,
            first_ms: at_second(99),
            last_ms: at_second(900),
            detected_ms: at_second(910),
            metrics: None,
        }];
        assert_eq!(c1.watermark_tracker.unverified_ranges(), expected);
        assert_eq!(c2.watermark_tracker.state_to_save().unverified_ranges(), expected);
    }
}

#[test]
fn a_spool_that_is_abandoned_for_the_earlier_one_is_unverified() {
    let [mut first, mut second, mut consumer] =
        ["us", "us", "c"].map(|name| WatermarkTestNode::new(TWO_SITE_TOPOLOGY, name));
    first.watermark_tracker.set_spool_created_at(Some(at_second(5)));
    second.watermark_tracker.set_spool_created_at(Some(at_second(100)));

    simulate(&mut consumer, &mut [&mut first], 10..100);
    simulate(&mut consumer, &mut [&mut second], 110..210);
    simulate(&mut consumer, &mut [&mut first], 900..1000);

    let ranges: Vec<_> = consumer
        .watermark_tracker
        .unverified_ranges()
        .iter()
        .map(|range| (range.first_ms, range.last_ms))
        .collect();
    assert_eq!(ranges, [(at_second(199), at_second(900))]);
}

fn set_database_down(writer: &WatermarkTestNode, is_down: bool) {
    let mut outages = LocalOutages::default();
    if is_down {
        outages
            .databases
            .insert(writer.watermark_tracker.views(at_second(0)).remove(0).database);
    }
    writer.watermark_tracker.set_local_outages(outages);
}

#[test]
fn only_a_dead_site_stalls_after_an_outage_of_the_consumer() {
    for fault in ["link", "suspension", "restart"] {
        let [mut sa, mut us, mut consumer] = mesh();
        simulate(&mut consumer, &mut [&mut sa, &mut us], 10..200);

        if fault == "link" {
            simulate(&mut consumer, &mut [], 200..290);
            set_database_down(&consumer, true);
            assert_eq!(simulate(&mut consumer, &mut [], 290..900), [Behind; 2]);
            set_database_down(&consumer, false);
        } else if fault == "restart" {
            let snapshot = consumer.watermark_tracker.state_to_save();
            consumer = WatermarkTestNode::new(TWO_SITE_TOPOLOGY, "c");
            consumer.watermark_tracker.restore(snapshot, at_second(900));
        }

        assert_eq!(simulate(&mut consumer, &mut [], 900..960), [Behind; 2], "{fault}");
        assert_eq!(consumer.update_and_view(at_second(960)).delayed_by, Some(WriterDelay::Recovery));
        assert_eq!(simulate(&mut consumer, &mut [&mut sa], 970..1060), [Current, Stalled], "{fault}");

        set_database_down(&consumer, true);
        assert_eq!(simulate(&mut consumer, &mut [], 1060..1500), [Behind, Stalled], "{fault}");
    }
}

#[test]
fn brief_reconnects_do_not_hide_a_dead_site() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);

    for second in (100..360).step_by(10) {
        set_database_down(&consumer, second % 60 == 0);
        simulate(&mut consumer, &mut [&mut sa], second..second + 1);
    }
    assert_eq!(consumer.update_and_view(at_second(360)).state, Stalled);
}

#[test]
fn a_site_does_not_stall_while_its_replay_advances() {
    let [_, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut us], 10..100);
    us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(50)));
    let backlog = us.watermark_tracker.plan().outlets[0].backlog.clone();

    for second in (100..900).step_by(10) {
        let mut progress = ReportedReplayProgress::default();
        progress.remaining = 1000 - i64::unsigned_abs(second).min(600);
        us.watermark_tracker.set_replay_progress(&backlog, vec![progress]);

        let state = simulate(&mut consumer, &mut [&mut us], second..second + 1)[1];
        assert_eq!(state == Stalled, second >= 750, "{second}");
    }
}

fn set_sender_clock(receiver: &WatermarkTestNode, sender: &str, ahead_seconds: i64) {
    let offsets = [(sender.to_owned(), ClockOffset(ahead_seconds * 1000))].into();
    receiver.watermark_tracker.set_sender_clocks(&offsets);
}

#[test]
fn a_clock_that_is_stepped_and_corrected_causes_no_delay_and_no_gap() {
    for (site_error, consumer_error) in [(-600, 0), (600, 0), (0, 600), (0, -600)] {
        let [_, mut us, mut consumer] = mesh();
        for second in (1000..3000).step_by(10) {
            let is_wrong = i64::from((1200..2400).contains(&second));
            let now = at_second(second + is_wrong * consumer_error);
            let wall_offset = now.offset_from(at_second(second));
            consumer
                .watermark_tracker
                .adjust_for_clock_steps(ClockReading { wall: now, wall_offset });

            let is_measured = i64::from((1230..2400).contains(&second));
            set_sender_clock(&consumer, "us", is_measured * (site_error - consumer_error));
            let is_late = consumer.watermark_tracker.views(now)[1].state <= Behind;
            assert!(!is_late, "{site_error} {consumer_error} {second}");

            let site_time = at_second(second + is_wrong * site_error);
            consumer.receive_from_broker(&us.update(&SeqRangeSet::default(), site_time), now);
            assert_eq!(
                consumer.update_and_view(now).state,
                Current,
                "{site_error} {consumer_error} {second}"
            );
        }
        assert_eq!(consumer.watermark_tracker.gaps(), []);
    }
}

#[test]
fn a_slow_clock_behind_a_hub_is_current_until_the_site_dies() {
    let topology = HUB_TOPOLOGY.replace("[h1, h2]", "h1");
    let [mut us, mut hub, mut eu] = ["us", "h1", "eu"].map(|name| WatermarkTestNode::new(&topology, name));

    for second in (9000..9800).step_by(10) {
        let now = at_second(second);
        let error = if second < 9100 { 0 } else { -3600 };
        if second <= 9500 {
            let watermarks = us.update(&SeqRangeSet::default(), at_second(second + error));
            hub.watermark_tracker
                .process_watermark(Some("us"), &watermarks[0], now);
        }
        set_sender_clock(&hub, "us", error);
        hub.send_watermarks(&eu, now);
        set_sender_clock(&eu, "h1", 0);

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
        consumer.receive_from_broker(&us.update(&SeqRangeSet::default(), site_time), at_second(second));

        let view = consumer.update_and_view(at_second(second));
        assert_eq!((view.state, view.eta_seconds), (Behind, None));
    }

    set_sender_clock(&consumer, "us", -600);
    assert_eq!(consumer.update_and_view(at_second(1500)).state, Current);
    assert_eq!(consumer.watermark_tracker.gaps(), []);
}

#[test]
fn a_watermark_returns_the_clock_offset_from_a_reply() {
    let [_, mut us, consumer] = mesh();
    for (reply_second, expected) in [(700, Some(ClockOffset(-600_000))), (100, None)] {
        us.watermark_tracker
            .record_reader_clock("c", at_second(reply_second), at_second(100));
        let watermarks = us.update(&SeqRangeSet::default(), at_second(100));

        let sender = consumer
            .watermark_tracker
            .record_watermark_arrival(&watermarks[0], at_second(reply_second));
        assert_eq!(sender.unwrap().reply_offset, expected);
    }
}

#[test]
fn the_gap_of_a_dead_agent_is_permanent_and_the_gap_of_a_cut_link_is_filled() {
    let [mut sa, mut us, mut consumer] = mesh();
    simulate(&mut consumer, &mut [&mut sa, &mut us], 10..100);
    simulate(&mut consumer, &mut [], 100..460);
    us.watermark_tracker
        .record_own_downtime(TimeRange { first: at_second(90), last: at_second(450) });
    simulate(&mut consumer, &mut [&mut sa, &mut us], 460..470);

    let mut restarted = WatermarkTestNode::new(TWO_SITE_TOPOLOGY, "c");
    restarted
        .watermark_tracker
        .restore(consumer.watermark_tracker.state_to_save(), at_second(470));
    simulate(&mut restarted, &mut [&mut sa, &mut us], 470..500);

    for node in [consumer, restarted] {
        let gaps = node.watermark_tracker.gaps();
        let outcomes: Vec<_> = gaps
            .iter()
            .map(|gap| (gap.origin.as_str(), gap.filled_ms, gap.downtime_seconds))
            .collect();
        assert_eq!(outcomes, [("us", None, 360), ("sa", Some(at_second(460)), 0)]);
        assert_eq!(node.watermark_tracker.downtimes(), us.watermark_tracker.downtimes());
    }
}

#[test]
fn a_site_with_a_slow_clock_is_current_if_a_competitor_gets_its_watermarks() {
    let [mut us, mut c1, c2] = ["us", "c1", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
    set_sender_clock(&c1, "us", -600);
    c1.receive_from_broker(&us.update(&SeqRangeSet::default(), at_second(400)), at_second(1000));

    for second in (1010..1400).step_by(10) {
        let now = at_second(second);
        c2.receive_from_broker(&us.update(&SeqRangeSet::default(), at_second(second - 600)), now);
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
            let messages = us.update(&SeqRangeSet::default(), now);
            let mut watermark: serde_json::Value = serde_json::from_slice(&messages[0]).unwrap();
            watermark["replays"] = serde_json::json!([{ "remaining": remaining }]);

            consumer.receive_from_broker(&[watermark.to_string().into()].into(), now);
            consumer.update(&SeqRangeSet::default(), now);
        }
        assert_eq!(consumer.watermark_tracker.views(at_second(3790))[1].eta_seconds, eta_seconds);
    }
}

#[test]
fn the_last_outlook_reaches_competitors_and_survives_restarts() {
    let [mut us, mut restarted_us, mut c1, c2, restarted_c2] =
        ["us", "us", "c1", "c2", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
    let outlook = BacklogOutlook {
        full_seconds: Some(900),
        waiting_metrics: 1,
        metrics_per_minute: 60,
    };
    let backlog = us.watermark_tracker.plan().outlets[0].backlog.clone();
    us.watermark_tracker.set_outlooks([(backlog, outlook)].into());

    simulate(&mut c1, &mut [&mut us], 10..100);
    simulate(&mut c1, &mut [&mut restarted_us], 100..110);
    assert!(c1.watermark_tracker.silent_feeds(at_second(110)).is_empty());

    c2.query_competitor(&c1, at_second(150));
    restarted_c2
        .watermark_tracker
        .restore(c2.watermark_tracker.state_to_save(), at_second(300));

    let feeds = restarted_c2.watermark_tracker.silent_feeds(at_second(400));
    assert_eq!((feeds[0].outlook, feeds[0].silence), (outlook, Duration::from_secs(300)));
}

#[test]
fn a_replaced_spool_is_only_a_downtime_if_its_drain_was_not_cancelled() {
    for is_cancelled in [false, true] {
        let [mut us, mut rebuilt, mut consumer] =
            ["us", "us", "c"].map(|name| WatermarkTestNode::new(TWO_SITE_TOPOLOGY, name));
        us.watermark_tracker.set_spool_created_at(Some(at_second(5)));
        rebuilt.watermark_tracker.set_spool_created_at(Some(at_second(900)));

        simulate(&mut consumer, &mut [&mut us], 10..50);
        us.watermark_tracker.set_drained(true);
        simulate(&mut consumer, &mut [&mut us], 50..100);
        us.watermark_tracker.set_drained(!is_cancelled);
        simulate(&mut consumer, &mut [&mut us], 100..110);
        simulate(&mut consumer, &mut [], 110..910);
        simulate(&mut consumer, &mut [&mut rebuilt], 910..950);

        let tracker = &consumer.watermark_tracker;
        let counts = (tracker.unverified_ranges().len(), tracker.downtimes().len());
        assert_eq!(counts, if is_cancelled { (1, 0) } else { (0, 1) });

        let gap = tracker.gaps().into_iter().find(|gap| gap.origin == "us").unwrap();
        assert_eq!(gap.filled_ms, None, "the gap is permanent");
    }
}
