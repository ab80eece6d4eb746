//! Tests how a consumer classifies sites, in virtual time.

use std::ops::Range;

use SiteWatermarkStatus::{Behind, Current, Stalled, Unknown};
use forwarder::Lane;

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
        .merge_snapshot(consumer.watermark_tracker.snapshot_for_file(), at_second(3750));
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

    writer.watermark_tracker.on_replay_progress(at_second(400));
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
        assert_eq!(simulate(&mut consumer, &mut [&mut us], second..second + 1)[1] == Behind, second > 3600);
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
        assert_eq!(c2.watermark_tracker.snapshot_for_file().unverified_ranges(), expected);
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
