//! Tests watermark propagation in simulated meshes, without I/O.

use std::time::Duration;

use forwarder::wire::SendSeq;
use forwarder::{Epoch, TimeRange};

use super::*;

const RUN: Epoch = Epoch([7; 16]);

fn at_second(second: i64) -> WallTime {
    WallTime(second * 1000)
}

fn send_seqs(numbers: impl IntoIterator<Item = u64>) -> SeqRangeSet {
    SeqRangeSet::from_ranges(RUN, numbers.into_iter().map(|number| (number, number)).collect())
}

impl WatermarkTestNode {
    /// Runs one update, and returns the watermark of `us`.
    fn update_and_read(&mut self, now: WallTime) -> Option<WallTime> {
        self.update(&SeqRangeSet::default(), now);
        let sites = self.snapshot(now).sites;
        sites
            .into_iter()
            .find(|site| site.origin == "us")
            .unwrap()
            .complete_until
    }
}

const LARGEST_OUTLOOK: BacklogOutlook = BacklogOutlook {
    is_minimum: false,
    full_seconds: Some(999_999_999),
    waiting_metrics: 999_999_999_999,
    relay_metrics: 999_999_999_999,
    oldest_seconds: 9_999_999,
    metrics_per_minute: 999_999_999,
    is_warming_up: false,
    is_estimated: true,
    limit: BacklogLimit::MaxSize,
    is_upstream: true,
};

#[test]
fn the_watermark_is_the_minimum_of_all_routes_and_unknown_while_one_is_silent() {
    let [mut us, mut h1, mut h2, mut eu] =
        ["us", "h1", "h2", "eu"].map(|name| WatermarkTestNode::new(HUB_TOPOLOGY, name));
    us.send_watermarks(&h1, at_second(11));
    h1.send_watermarks(&eu, at_second(12));
    assert_eq!(eu.update_and_read(at_second(13)), None);

    h2.send_watermarks(&eu, at_second(14));
    assert_eq!(eu.update_and_read(at_second(15)), None, "h2 has not heard from the site");

    us.send_watermarks(&h2, at_second(21));
    h2.send_watermarks(&eu, at_second(22));
    assert_eq!(eu.update_and_read(at_second(23)), Some(at_second(10)));
}

#[test]
fn only_the_sender_of_a_feed_is_trusted() {
    let mut us = WatermarkTestNode::new(HUB_TOPOLOGY, "us");
    let h1 = WatermarkTestNode::new(HUB_TOPOLOGY, "h1");
    let other_mesh = WatermarkTestNode::new(&HUB_TOPOLOGY.replace("mesh: m", "mesh: other"), "us")
        .update(&SeqRangeSet::default(), at_second(5));
    let own_mesh = us.update(&SeqRangeSet::default(), at_second(5));

    for (peer, watermark) in [
        (Some("h2"), &own_mesh[0][..]),
        (None, &own_mesh[0]),
        (Some("us"), &other_mesh[0]),
        (Some("us"), b"{"),
    ] {
        h1.process(peer, watermark, at_second(6));
    }

    assert_eq!(
        h1.watermark_tracker
            .input_watermarks("/queue/graphite", at_second(7))
            .get("us"),
        None
    );
}

#[test]
fn a_clock_that_was_ahead_does_not_vouch_for_the_future() {
    let mut us = WatermarkTestNode::new(HUB_TOPOLOGY, "us");
    let h1 = WatermarkTestNode::new(HUB_TOPOLOGY, "h1");

    h1.process(Some("us"), &us.update(&SeqRangeSet::default(), at_second(9000))[0], at_second(10));
    assert_eq!(
        h1.watermark_tracker
            .input_watermarks("/queue/graphite", at_second(500))["us"],
        at_second(9)
    );

    us.send_watermarks(&h1, at_second(600));
    assert_eq!(
        h1.watermark_tracker
            .input_watermarks("/queue/graphite", at_second(700))["us"],
        at_second(599)
    );
}

#[test]
fn many_origins_need_several_watermarks() {
    let name = "m".repeat(255);
    let now = at_second(1_800_000_000);
    let times: OriginWatermarks = (0..600).map(|number| (format!("{number:0>60}"), now)).collect();

    let mut send_seqs = SeqRangeSet::default();
    for run in 0..8 {
        let ranges = (1..=6).map(|index| (index << 40, (index << 40) + 5)).collect();
        send_seqs = send_seqs.union(&SeqRangeSet::from_ranges(Epoch([run; 16]), ranges));
    }

    let unverified = Some(UnverifiedRange::new(
        &name,
        UnverifiedDeliveryReason::Unacknowledged,
        TimeRange::from_instant(now),
        now,
    ));
    let claim = WatermarkClaim {
        times: times.clone(),
        send_seqs,
        lines: Some(u64::MAX),
        ..WatermarkClaim::default()
    };
    let watermarks = WatermarkMessage {
        records: Vec::new(),
        acknowledged: SeqRangeSet::default(),
        is_drained: false,
        outlook: None,
        relayed_outlooks: times.keys().map(|origin| (origin.clone(), LARGEST_OUTLOOK)).collect(),
        downtimes: vec![AgentDowntime { node: name.clone(), first_ms: now, last_ms: now }; 4],
        reader_offsets_ms: BTreeMap::new(),
        slow_origins_ms: BTreeMap::new(),
        started_ms: None,
        replays: None,
        mesh: name.clone(),
        sender: name.clone(),
        backlog: name,
        sent_at: now,
        spool_created_ms: Some(now),
        unverified,
        claim,
    }
    .encode();

    assert!(
        watermarks
            .iter()
            .all(|watermark| watermark.len() <= forwarder::wire::MAX_WATERMARK_BYTES)
    );
    let decoded_times: OriginWatermarks = watermarks
        .iter()
        .flat_map(|watermark| WatermarkMessage::decode(watermark).unwrap().claim.times)
        .collect();
    assert_eq!(decoded_times, times);
}

/// The broker delivers messages and watermarks to any consumer, in any order and more than once. Consumers crash and
/// sometimes fail to reach each other. The watermark may pass a queued message only after a consumer has reported it as
/// overdue, which takes several later watermarks.
#[test]
fn the_watermark_passes_no_message_silently_whatever_the_broker_does() {
    for seed in 0..test_support::scaled_cases(100).into() {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut us = WatermarkTestNode::new(BROKER_TOPOLOGY, "us");
        let mut consumers = ["c1", "c2", "c3"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
        let mut sent_seqs = SeqRangeSet::default();
        let mut queue = Vec::new();
        let mut watermarks = Vec::new();
        let mut watermark_seconds = Vec::new();

        for second in 1..=300 {
            let now = at_second(second);
            let is_calm = second > 280;

            // Each message uses the current second as its send sequence number. Without a receipt it does not count as
            // sent.
            if rng.u8(..10) > 0 {
                sent_seqs = sent_seqs.union(&send_seqs([second.unsigned_abs()]));
                queue.push(second);
            }
            if rng.bool() {
                watermarks.push(us.update(&sent_seqs, now));
                watermark_seconds.push(second);
            }

            // The broker delivers some messages and one watermark.
            while !queue.is_empty() && (is_calm || rng.bool()) {
                let consumer = &mut consumers[rng.usize(..3)];
                let message = queue.swap_remove(rng.usize(..queue.len()));
                consumer.processed_seqs = consumer.processed_seqs.union(&send_seqs([message.unsigned_abs()]));
            }
            let watermark = if is_calm {
                watermarks.last()
            } else {
                rng.choice(&watermarks)
            };
            if let Some(watermark) = watermark {
                consumers[rng.usize(..3)].receive_from_broker(watermark, now);
            }

            for index in 0..3 {
                for other in 0..3 {
                    if other != index && (is_calm || rng.u8(..4) == 0) {
                        consumers[index].query_competitor(&consumers[other], now);
                    }
                }

                // The consumer crashes, and may lose its state file.
                if !is_calm && rng.u8(..50) == 0 {
                    let tracker = &mut consumers[index].watermark_tracker;
                    let snapshot = if rng.bool() {
                        tracker.state_to_save()
                    } else {
                        SavedWatermarkState::default()
                    };
                    *tracker =
                        WatermarkTestNode::new(BROKER_TOPOLOGY, &format!("c{}", index + 1)).watermark_tracker;
                    tracker.restore(snapshot, now);
                }

                let until = consumers[index].update_and_read(now);
                let passed_messages = queue
                    .iter()
                    .filter(|&&message| until.is_some_and(|until| at_second(message) < until));
                for &message in passed_messages {
                    let send_seq = send_seqs([message.unsigned_abs()]);
                    let mut reports = consumers.iter().flat_map(|consumer| &consumer.overdue);
                    let is_reported =
                        reports.any(|overdue| send_seq.difference(&overdue.send_seqs).is_empty());
                    let later_watermarks =
                        watermark_seconds.iter().filter(|&&sent_at| sent_at > message).count() as u64;
                    assert!(
                        is_reported && later_watermarks >= reconcile::OVERDUE_TIMEOUT_WATERMARKS,
                        "seed {seed}, second {second}"
                    );
                }

                let has_caught_up = until.is_some_and(|until| until >= at_second(280));
                assert!(second < 300 || has_caught_up, "seed {seed}: {until:?}");
            }
        }
    }
}

/// For five minutes, `us` sends five messages of 100 lines and a watermark every ten seconds. `c1` gets them after a
/// `delay`, and has no record of those that are `missing`. Returns the lines that it lists as lost and as unverified.
fn simulate_missing_messages(
    c1: &mut WatermarkTestNode,
    missing: impl IntoIterator<Item = u64>,
    delay: Duration,
) -> [u64; 2] {
    let mut us = WatermarkTestNode::new(BROKER_TOPOLOGY, "us");
    let missing_seqs = send_seqs(missing);

    for update in 1..=30_u64 {
        let sent_at = at_second(10 * update.cast_signed());
        let sent_seqs = send_seqs(1..=5 * update);
        c1.processed_seqs = sent_seqs.difference(&missing_seqs);
        c1.receive_from_broker(&us.update(&sent_seqs, sent_at), sent_at + delay);
        c1.update_and_read(sent_at + delay);
    }

    let lost_lines = c1
        .overdue
        .iter()
        .filter(|overdue| overdue.outcome == OverdueLossVerdict::Lost)
        .map(|overdue| overdue.lines)
        .sum();
    let unverified_lines = c1
        .watermark_tracker
        .unverified_ranges()
        .iter()
        .filter_map(|range| range.metrics)
        .sum();
    [lost_lines, unverified_lines]
}

fn cut_off_from_c2() -> WatermarkTestNode {
    let c1 = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1");
    c1.watermark_tracker
        .set_competitor_query_errors([("c2".to_owned(), "no route".to_owned())].into());
    c1
}

#[test]
fn messages_that_a_broker_has_lost_are_listed_before_the_watermark_advances() {
    let mut c1 = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1");

    assert_eq!(simulate_missing_messages(&mut c1, 22..=32, Duration::ZERO), [1100, 0]);
    assert_eq!(c1.overdue[0].accepted_at.first, at_second(39));
    assert_eq!(c1.update_and_read(at_second(300)), Some(at_second(299)));
}

#[test]
fn nothing_is_lost_while_a_reader_or_a_long_queue_may_have_it() {
    assert_eq!(
        simulate_missing_messages(
            &mut WatermarkTestNode::new(BROKER_TOPOLOGY, "c1"),
            21..=25,
            Duration::from_secs(600)
        ),
        [0, 0]
    );

    let [mut c1, c2] = ["c1", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
    let _writing = c2
        .watermark_tracker
        .mark_in_progress("us", SendSeq { run: RUN, number: 21 });
    let snapshot = c2.watermark_tracker.snapshot_for_competitors();
    c1.watermark_tracker.merge_snapshot(snapshot, at_second(0));

    assert_eq!(simulate_missing_messages(&mut c1, 21..=25, Duration::ZERO), [0, 0]);
    assert_eq!(c1.update_and_read(at_second(300)), Some(at_second(39)));
}

#[test]
fn the_watermark_waits_for_an_unreachable_competitor_that_is_still_reading() {
    let mut c1 = cut_off_from_c2();
    assert_eq!(simulate_missing_messages(&mut c1, (21..150).step_by(2), Duration::ZERO), [0, 0]);
    assert_eq!(c1.update_and_read(at_second(400)), Some(at_second(39)));
}

#[test]
fn messages_are_unverified_if_a_reader_without_records_may_have_written_them() {
    let reinstalled = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1");
    reinstalled
        .watermark_tracker
        .restore(SavedWatermarkState::default(), at_second(55));
    let cases = [
        ("a dead competitor", cut_off_from_c2(), (21..=25).step_by(1)),
        ("a lost directory", reinstalled, (21..=25).step_by(1)),
        ("an unknown reader", WatermarkTestNode::new(BROKER_TOPOLOGY, "c1"), (21..=29).step_by(2)),
    ];

    for (case, mut c1, missing) in cases {
        assert_eq!(simulate_missing_messages(&mut c1, missing, Duration::ZERO), [0, 500], "{case}");
        assert_eq!(c1.update_and_read(at_second(300)), Some(at_second(299)), "{case}");
    }
}

#[test]
fn messages_from_before_the_first_watermark_are_no_loss() {
    let mut c1 = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1");
    c1.watermark_tracker.record_message_size("us", 80);

    assert_eq!(simulate_missing_messages(&mut c1, 1..=5, Duration::ZERO), [0, 400]);
}

#[test]
fn a_new_route_does_not_pass_the_messages_in_the_old_queue_silently() {
    let us = WatermarkTestNode::new(BROKER_TOPOLOGY, "us");
    let mut moved = WatermarkTestNode::new(&BROKER_TOPOLOGY.replace("mq", "other"), "us");
    moved
        .watermark_tracker
        .restore(us.watermark_tracker.state_to_save(), at_second(0));
    let outlet = &moved.watermark_tracker.plan().outlets[0];
    assert_eq!(
        moved.watermark_tracker.queues_listed_in_watermarks(outlet),
        ["other /queue/graphite", "mq /queue/graphite"]
    );

    moved
        .watermark_tracker
        .reconfigure(WatermarkTestNode::new(HUB_TOPOLOGY, "us").watermark_tracker.plan());
    let hub = WatermarkTestNode::new(HUB_TOPOLOGY, "h1");
    hub.process(Some("us"), &moved.update(&send_seqs([1]), at_second(10))[0], at_second(10));

    assert_eq!(hub.watermark_tracker.unverified_ranges()[0].reason, UnverifiedDeliveryReason::Rerouted);
}

#[test]
fn clock_skew_hides_no_backlog() {
    let mut us = WatermarkTestNode::new(HUB_TOPOLOGY, "us");
    let h1 = WatermarkTestNode::new(HUB_TOPOLOGY, "h1");
    us.backlog.unknown_site = Some(TimeRange::from_instant(at_second(8700)));
    h1.process(Some("us"), &us.update(&SeqRangeSet::default(), at_second(9000))[0], at_second(1000));

    // The clock is corrected.
    us.send_watermarks(&h1, at_second(1010));
    assert_eq!(
        h1.watermark_tracker
            .input_watermarks("/queue/graphite", at_second(1020))["us"],
        at_second(700)
    );

    let mut times = h1
        .watermark_tracker
        .input_watermarks("/queue/graphite", at_second(1020));
    let by_site = [("us".to_owned(), TimeRange { first: at_second(1015), last: at_second(8700) })].into();
    h1.watermark_tracker.cap_at_backlog(
        &mut times,
        &BacklogAcceptTimes { by_site, unknown_site: None },
        at_second(1020),
    );
    assert_eq!(times.get("us"), None, "the same batch waits at the hub, beside a new one");
}

#[test]
fn a_site_that_has_moved_waits_for_its_former_hub() {
    let [old_topology, new_topology] = ["h1", "h2"].map(|hub| HUB_TOPOLOGY.replace("[h1, h2]", hub));
    let [mut us, mut h1, mut h2, mut eu] =
        ["us", "h1", "h2", "eu"].map(|name| WatermarkTestNode::new(&old_topology, name));
    h1.backlog
        .by_site
        .insert("us".to_owned(), TimeRange::from_instant(at_second(5)));
    us.send_watermarks(&h1, at_second(11));
    h1.send_watermarks(&eu, at_second(12));

    for WatermarkTestNode { watermark_tracker, .. } in [&us, &h1, &h2, &eu] {
        watermark_tracker.reconfigure(
            WatermarkTestNode::new(&new_topology, &watermark_tracker.plan().node)
                .watermark_tracker
                .plan(),
        );
    }
    us.send_watermarks(&h2, at_second(21));
    h2.send_watermarks(&eu, at_second(22));
    assert_eq!(eu.update_and_read(at_second(23)), Some(at_second(5)), "h1 is unreachable");

    h1.send_watermarks(&eu, at_second(24));
    assert_eq!(eu.update_and_read(at_second(25)), Some(at_second(5)), "h1 still has batches");

    let snapshot = h1.watermark_tracker.state_to_save();
    h1 = WatermarkTestNode::new(&new_topology, "h1");
    h1.watermark_tracker.restore(snapshot, at_second(25));
    h1.backlog.unknown_site = Some(TimeRange::from_instant(at_second(6)));
    h1.send_watermarks(&eu, at_second(25));
    assert_eq!(
        eu.update_and_read(at_second(25)),
        Some(at_second(6)),
        "a ring may have its lines, also after a restart"
    );

    h1.backlog = BacklogAcceptTimes::default();
    h1.send_watermarks(&eu, at_second(26));
    assert_eq!(eu.update_and_read(at_second(27)), Some(at_second(20)));
}

#[test]
fn the_gaps_of_many_outages_use_no_memory() {
    let config = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1")
        .watermark_tracker
        .plan()
        .feeds[0]
        .clone();
    let mut feed = FeedWatermarkState::new(config, FeedWatermarkCheckpoint::default(), MIN_RANGES_PER_FEED);

    for outage in 1..=2 * MIN_RANGES_PER_FEED as u64 {
        let now = at_second(outage.cast_signed());
        feed.mark_processed(&send_seqs([2 * outage]));
        let send_seqs = send_seqs((1..=outage).map(|number| 2 * number)).highest_ranges_per_epoch(48);
        let claim = message::WatermarkClaim {
            times: [("us".to_owned(), now)].into(),
            send_seqs,
            ..WatermarkClaim::default()
        };
        feed.on_watermark(WatermarkMessage { sent_at: now, claim, ..WatermarkMessage::default() }, now);

        assert_eq!(feed.effective_watermark("us"), Some(now));
    }
}

#[test]
fn only_the_part_that_covers_a_former_origin_removes_it() {
    let config = WatermarkTestNode::new(BROKER_TOPOLOGY, "c1")
        .watermark_tracker
        .plan()
        .feeds[0]
        .clone();
    let mut feed = FeedWatermarkState::new(config, FeedWatermarkCheckpoint::default(), MIN_RANGES_PER_FEED);
    let name = |number: usize| format!("{number:0>60}");

    // Only the second of the two parts can list the last origin.
    for (second, origin_count, expected) in
        [(10, 60, [false, true]), (20, 60, [true, true]), (30, 59, [true, false])]
    {
        let now = at_second(second);
        let times = (0..origin_count).map(|number| (name(number), at_second(5))).collect();
        let claim = WatermarkClaim { times, ..WatermarkClaim::default() };
        let parts = WatermarkMessage { sent_at: now, claim, ..WatermarkMessage::default() }.encode();
        assert_eq!(parts.len(), 2);
        let first_part: serde_json::Value = serde_json::from_slice(&parts[0]).unwrap();
        assert_eq!(first_part["spans"], serde_json::json!([{ "start": "", "end": name(38) }]));

        for (part, is_known) in parts.iter().zip(expected) {
            feed.on_watermark(WatermarkMessage::decode(part).unwrap(), now);
            assert_eq!(feed.effective_watermark(&name(59)).is_some(), is_known);
        }
    }
}

#[test]
fn a_verified_sender_cannot_move_the_watermark_of_another_site() {
    let topology = "mesh: m
brokers: { mq: { urls: [stomp://mq], acks: end-to-end, verify_senders: true } }
agents:
  us: { host: us, forward: { to: mq, login: us, passcode_file: /p } }
  dmz: { host: dmz, forward: { to: mq, login: dmz, passcode_file: /p } }
consumers: { c1: { host: c1, from: mq, graphite: [g] } }";
    let watermark = |sender: &str, us_ms: i64| {
        let json = serde_json::json!({
            "mesh": "m", "sender": sender, "backlog": "mq", "told_ms": 1_000_000,
            "times": { "us": us_ms, "dmz": 1_000_000 },
        });
        WatermarkMessages::from([json.to_string().into()])
    };
    let now = at_second(1000);
    let consumer = WatermarkTestNode::new(topology, "c1");
    let watermark_of_us = || {
        consumer
            .watermark_tracker
            .input_watermarks("/queue/graphite", now)
            .remove("us")
    };

    consumer.receive_from_broker(&watermark("dmz", 1_000_000), now);
    assert_eq!(watermark_of_us(), None);

    consumer.receive_from_broker(&watermark("us", 900_000), now);
    consumer.receive_from_broker(&watermark("dmz", 1), now);
    assert_eq!(watermark_of_us(), Some(at_second(900)));
}

/// Sends the watermarks of `site` through the broker for `seconds`.
fn relay(site: &mut WatermarkTestNode, consumer: &mut WatermarkTestNode, seconds: std::ops::Range<i64>) {
    for now in seconds.step_by(10).map(at_second) {
        consumer.receive_from_broker(&site.update(&SeqRangeSet::default(), now), now);
        consumer.update(&SeqRangeSet::default(), now);
    }
}

#[test]
fn competing_consumers_agree_on_the_range_of_a_replaced_spool() {
    for first_created in [None, Some(at_second(5))] {
        let [mut us, mut reinstalled, mut c1, mut c2] =
            ["us", "us", "c1", "c2"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
        us.watermark_tracker.set_spool_created_at(first_created);
        relay(&mut us, &mut c2, 10..50);
        relay(&mut us, &mut c1, 50..110);
        assert_eq!(c1.watermark_tracker.unverified_ranges(), []);

        reinstalled
            .watermark_tracker
            .set_spool_created_at(Some(at_second(900)));
        relay(&mut reinstalled, &mut c2, 910..950);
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
        ["us", "us", "c1"].map(|name| WatermarkTestNode::new(BROKER_TOPOLOGY, name));
    first.watermark_tracker.set_spool_created_at(Some(at_second(5)));
    second.watermark_tracker.set_spool_created_at(Some(at_second(100)));

    relay(&mut first, &mut consumer, 10..100);
    relay(&mut second, &mut consumer, 110..210);
    relay(&mut first, &mut consumer, 900..1000);

    let ranges: Vec<_> = consumer
        .watermark_tracker
        .unverified_ranges()
        .iter()
        .map(|range| (range.first_ms, range.last_ms))
        .collect();
    assert_eq!(ranges, [(at_second(199), at_second(900))]);
}

#[test]
fn a_watermark_returns_the_clock_offset_from_a_reply() {
    let mut us = WatermarkTestNode::new(BROKER_TOPOLOGY, "us");
    for (reply_second, expected) in [(700, Some(ClockOffset(-600_000))), (100, None)] {
        us.watermark_tracker
            .record_reply("c1", None, Some(at_second(reply_second)), at_second(100));

        let watermarks = us.update(&SeqRangeSet::default(), at_second(100));
        let watermark = WatermarkMessage::decode(&watermarks[0]).unwrap();
        assert_eq!(watermark.reader_offsets_ms.get("c1").copied(), expected);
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
        ..BacklogOutlook::default()
    };
    us.outlooks.insert("us".to_owned(), outlook);
    restarted_us
        .outlooks
        .insert("us".to_owned(), BacklogOutlook { is_warming_up: true, ..BacklogOutlook::default() });

    relay(&mut us, &mut c1, 10..100);
    relay(&mut restarted_us, &mut c1, 100..110);
    c2.query_competitor(&c1, at_second(150));
    restarted_c2
        .watermark_tracker
        .restore(c2.watermark_tracker.state_to_save(), at_second(300));

    let feeds = restarted_c2.snapshot(at_second(400)).feeds;
    let outlook = feeds[0].outlooks["us"];
    assert_eq!((outlook.waiting_metrics, outlook.full_seconds), (300, Some(600)));
}
