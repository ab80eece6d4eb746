//! Tests watermark propagation in simulated meshes, without I/O.

mod sites;

use forwarder::wire::SendSeq;
use forwarder::{Epoch, Period};
use futures_util::FutureExt as _;
use topology::Topology;

use super::*;
use crate::node::setup::Setup;

const BROKER: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents: { us: { host: us, forward: { to: mq } } }
consumers:
  c1: { host: c1, from: mq, graphite: [g] }
  c2: { host: c2, from: mq, graphite: [g] }
  c3: { host: c3, from: mq, graphite: [g] }";
const HUBS: &str = "mesh: m
agents:
  us: { host: us, forward: { name: hubs, to: [h1, h2] } }
  h1: { host: h1, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: eu } }
  h2: { host: h2, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: eu } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { name: db, to: 'graphite://g' } }";
const RUN: Epoch = Epoch([7; 16]);

fn at(second: i64) -> Wall {
    Wall(second * 1000)
}

fn send_seqs(numbers: impl IntoIterator<Item = u64>) -> NumberSet {
    NumberSet::of_epoch(RUN, numbers.into_iter().map(|number| (number, number)).collect())
}

struct Node {
    watermark_tracker: WatermarkTracker,
    /// The send sequence numbers recorded in the node's spool.
    redeemed: NumberSet,
    lost: Vec<Overdue>,
    unsent: Waiting,
}

impl Node {
    fn new(yaml: &str, name: &str) -> Self {
        let mesh = Topology::parse(yaml).unwrap_or_else(|errors| panic!("{errors}"));
        let setup =
            Setup::of_agent(&mesh, name).or_else(|_| Setup::of_consumer(&mesh, name, "/".into())).unwrap();

        let watermark_tracker = WatermarkTracker::default();
        watermark_tracker.follow(setup.watermarks);
        Self {
            watermark_tracker,
            redeemed: NumberSet::default(),
            lost: Vec::new(),
            unsent: Waiting::default(),
        }
    }

    /// Runs one update, and returns the watermarks of the first outlet. Its broker has confirmed the messages in
    /// `sent_seqs`.
    fn round(&mut self, sent_seqs: &NumberSet, now: Wall) -> Watermarks {
        let watermark_tracker = &self.watermark_tracker;
        for RecordLookup { feed, .. } in watermark_tracker.missing() {
            watermark_tracker.redeem(&feed, &self.redeemed, now);
            if let Some(overdue) = watermark_tracker.overdue(&feed, now) {
                watermark_tracker.redeem(&feed, &overdue.send_seqs, now);
                self.lost.push(overdue);
            }
        }

        let outlet = &watermark_tracker.plan().outlets[0];
        let mut watermarks = watermark_tracker.arrived(&outlet.queue, now);
        watermark_tracker.hold_back(&mut watermarks, &self.unsent, now);
        watermark_tracker.pass(outlet, watermarks, Some((sent_seqs.clone(), 100 * sent_seqs.count())), now);
        watermark_tracker.finish_update(now);

        watermark_tracker.watermarks_of(&outlet.backlog).next().now_or_never().unwrap()
    }

    /// Runs one update, and sends the watermarks directly to `next_hop`.
    fn tell(&mut self, next_hop: &Self, now: Wall) {
        let name = self.watermark_tracker.plan().node.clone();
        for watermark in self.round(&NumberSet::default(), now).iter() {
            next_hop.watermark_tracker.heard(Some(&name), watermark, now);
        }
    }

    fn fetch(&self, watermarks: &Watermarks, now: Wall) {
        for watermark in watermarks.iter() {
            self.watermark_tracker.received_watermark(watermark, now);
            self.watermark_tracker.heard(None, watermark, now);
        }
    }

    fn ask(&self, competitor: &Self, now: Wall) {
        let response = serde_json::to_vec(&competitor.watermark_tracker.for_competitors()).unwrap();
        self.watermark_tracker.learn(serde_json::from_slice(&response).unwrap(), now);
    }

    /// Runs one update, and returns the watermark of `us`.
    fn complete(&mut self, now: Wall) -> CompleteShown {
        self.round(&NumberSet::default(), now);
        self.watermark_tracker.shown(now).into_iter().find(|view| view.origin == "us").unwrap()
    }
}

#[test]
fn the_watermark_is_the_minimum_of_all_routes_and_unknown_while_one_is_silent() {
    let [mut us, mut h1, mut h2, mut eu] = ["us", "h1", "h2", "eu"].map(|name| Node::new(HUBS, name));
    us.tell(&h1, at(11));
    h1.tell(&eu, at(12));
    let reason = "no watermark received from h2; releases before 0.2.0 send none";
    assert_eq!(eu.complete(at(13)).until_ms, None);
    assert_eq!(eu.complete(at(13)).waits_for.as_deref(), Some(reason));

    h2.tell(&eu, at(14));
    assert_eq!(eu.complete(at(15)).until_ms, None, "h2 has not heard from the site");

    us.tell(&h2, at(21));
    h2.tell(&eu, at(22));
    assert_eq!(eu.complete(at(23)).until_ms, Some(at(10)));
}

#[test]
fn only_the_sender_of_a_feed_is_trusted() {
    let mut us = Node::new(HUBS, "us");
    let h1 = Node::new(HUBS, "h1");
    let other_mesh =
        Node::new(&HUBS.replace("mesh: m", "mesh: other"), "us").round(&NumberSet::default(), at(5));
    let own_mesh = us.round(&NumberSet::default(), at(5));

    for (peer, watermark) in [
        (Some("h2"), &own_mesh[0][..]),
        (None, &own_mesh[0]),
        (Some("us"), &other_mesh[0]),
        (Some("us"), b"{"),
    ] {
        h1.watermark_tracker.heard(peer, watermark, at(6));
    }

    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(7)).get("us"), None);
}

#[test]
fn a_clock_that_was_ahead_does_not_vouch_for_the_future() {
    let mut us = Node::new(HUBS, "us");
    let h1 = Node::new(HUBS, "h1");

    h1.watermark_tracker.heard(Some("us"), &us.round(&NumberSet::default(), at(9000))[0], at(10));
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(500))["us"], at(9));

    us.tell(&h1, at(600));
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(700))["us"], at(599));
}

#[test]
fn many_origins_need_several_watermarks() {
    let name = "m".repeat(255);
    let now = at(1_800_000_000);
    let times: Times = (0..600).map(|number| (format!("{number:0>60}"), now)).collect();

    let mut send_seqs = NumberSet::default();
    for run in 0..8 {
        let ranges = (1..=6).map(|index| (index << 40, (index << 40) + 5)).collect();
        send_seqs = send_seqs.union(&NumberSet::of_epoch(Epoch([run; 16]), ranges));
    }

    let unverified = Some(Unverified::new(&name, UnverifiedReason::Unacknowledged, Period::at(now), now));
    let claim = Claim { times: times.clone(), send_seqs, lines: Some(u64::MAX) };
    let watermarks = Watermark {
        started_ms: None,
        replays: None,
        mesh: name.clone(),
        sender: name.clone(),
        backlog: name,
        told_ms: now,
        spool_created_ms: Some(now),
        unverified,
        claim,
    }
    .write();

    assert!(watermarks.iter().all(|watermark| watermark.len() <= forwarder::wire::WATERMARK_BYTES_MAX));
    let decoded_times: Times =
        watermarks.iter().flat_map(|watermark| Watermark::read(watermark).unwrap().claim.times).collect();
    assert_eq!(decoded_times, times);
}

/// The broker delivers messages and watermarks to any consumer, in any order and more than once. Consumers crash and
/// sometimes fail to reach each other. The watermark may pass a queued message only after a consumer has reported it as
/// overdue, which takes several later watermarks.
#[test]
fn the_watermark_passes_no_message_silently_whatever_the_broker_does() {
    for seed in 0..crate::cases::scaled(100).into() {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let mut us = Node::new(BROKER, "us");
        let mut consumers = ["c1", "c2", "c3"].map(|name| Node::new(BROKER, name));
        let mut sent_seqs = NumberSet::default();
        let mut queue = Vec::new();
        let mut watermarks = Vec::new();
        let mut watermark_seconds = Vec::new();

        for second in 1..=300 {
            let now = at(second);
            let is_calm = second > 280;

            // Each message uses the current second as its send sequence number. Without a receipt it does not count as
            // sent.
            if rng.u8(..10) > 0 {
                sent_seqs = sent_seqs.union(&send_seqs([second.unsigned_abs()]));
                queue.push(second);
            }
            if rng.bool() {
                watermarks.push(us.round(&sent_seqs, now));
                watermark_seconds.push(second);
            }

            // The broker delivers some messages and one watermark.
            while !queue.is_empty() && (is_calm || rng.bool()) {
                let consumer = &mut consumers[rng.usize(..3)];
                let message = queue.swap_remove(rng.usize(..queue.len()));
                consumer.redeemed = consumer.redeemed.union(&send_seqs([message.unsigned_abs()]));
            }
            let watermark = if is_calm { watermarks.last() } else { rng.choice(&watermarks) };
            if let Some(watermark) = watermark {
                consumers[rng.usize(..3)].fetch(watermark, now);
            }

            for index in 0..3 {
                for other in 0..3 {
                    if other != index && (is_calm || rng.u8(..4) == 0) {
                        consumers[index].ask(&consumers[other], now);
                    }
                }

                // The consumer crashes, and may lose its state file.
                if !is_calm && rng.u8(..50) == 0 {
                    let tracker = &mut consumers[index].watermark_tracker;
                    let snapshot = if rng.bool() { tracker.for_file() } else { Saved::default() };
                    *tracker = Node::new(BROKER, &format!("c{}", index + 1)).watermark_tracker;
                    tracker.learn(snapshot, now);
                }

                let until = consumers[index].complete(now).until_ms;
                let passed_messages =
                    queue.iter().filter(|&&message| until.is_some_and(|until| at(message) < until));
                for &message in passed_messages {
                    let send_seq = send_seqs([message.unsigned_abs()]);
                    let mut reports = consumers.iter().flat_map(|consumer| &consumer.lost);
                    let is_reported =
                        reports.any(|overdue| send_seq.difference(&overdue.send_seqs).is_empty());
                    let later_watermarks =
                        watermark_seconds.iter().filter(|&&sent_at| sent_at > message).count() as u64;
                    assert!(
                        is_reported && later_watermarks >= reconcile::OVERDUE_AFTER,
                        "seed {seed}, second {second}"
                    );
                }

                let has_caught_up = until.is_some_and(|until| until >= at(280));
                assert!(second < 300 || has_caught_up, "seed {seed}: {until:?}");
            }
        }
    }
}

/// For five minutes, `us` sends five messages of 100 lines and a watermark every ten seconds. `c1` gets them after a
/// `delay`, and has no record of those that are `missing`. Returns the lines that it lists as lost and as unverified.
fn miss(c1: &mut Node, missing: impl IntoIterator<Item = u64>, delay: Duration) -> [u64; 2] {
    let mut us = Node::new(BROKER, "us");
    let missing_seqs = send_seqs(missing);

    for update in 1..=30_u64 {
        let sent_at = at(10 * update.cast_signed());
        let sent_seqs = send_seqs(1..=5 * update);
        c1.redeemed = sent_seqs.difference(&missing_seqs);
        c1.fetch(&us.round(&sent_seqs, sent_at), sent_at + delay);
        c1.complete(sent_at + delay);
    }

    let lost_lines = c1.lost.iter().filter(|overdue| overdue.is_lost).map(|overdue| overdue.lines).sum();
    let unverified_lines = c1.watermark_tracker.unverified().iter().filter_map(|range| range.metrics).sum();
    [lost_lines, unverified_lines]
}

fn cut_off_from_c2() -> Node {
    let c1 = Node::new(BROKER, "c1");
    c1.watermark_tracker.set_unasked([("c2".to_owned(), "no route".to_owned())].into());
    c1
}

#[test]
fn messages_that_a_broker_has_lost_are_listed_before_the_watermark_advances() {
    let mut c1 = Node::new(BROKER, "c1");

    assert_eq!(miss(&mut c1, 22..=32, Duration::ZERO), [1100, 0]);
    assert_eq!(c1.lost[0].accepted_at.first, at(39));
    assert_eq!(c1.complete(at(300)).until_ms, Some(at(299)));
}

#[test]
fn nothing_is_lost_while_a_reader_or_a_long_queue_may_have_it() {
    assert_eq!(miss(&mut Node::new(BROKER, "c1"), 21..=25, Duration::from_secs(600)), [0, 0]);

    for is_old_release in [false, true] {
        let [mut c1, c2] = ["c1", "c2"].map(|name| Node::new(BROKER, name));
        let _writing = c2.watermark_tracker.begin("us", SendSeq { run: RUN, number: 21 });
        let mut snapshot = c2.watermark_tracker.for_competitors();
        if is_old_release {
            snapshot.in_progress = None;
        }
        c1.watermark_tracker.learn(snapshot, at(0));

        assert_eq!(miss(&mut c1, 21..=25, Duration::ZERO), [0, 0]);
        assert_eq!(c1.complete(at(300)).until_ms, Some(at(39)));
    }
}

#[test]
fn the_watermark_waits_for_an_unreachable_competitor_that_is_still_reading() {
    let mut c1 = cut_off_from_c2();
    assert_eq!(miss(&mut c1, (21..150).step_by(2), Duration::ZERO), [0, 0]);

    let view = c1.complete(at(400));
    assert_eq!(view.until_ms, Some(at(39)));
    assert_eq!(
        view.waits_for.unwrap(),
        "no watermarks are arriving from us, and competing consumer c2 cannot be queried: no route"
    );
}

#[test]
fn messages_are_unverified_if_a_reader_without_records_may_have_written_them() {
    let reinstalled = Node::new(BROKER, "c1");
    reinstalled.watermark_tracker.restore(Saved::default(), at(55));
    let cases = [
        ("a dead competitor", cut_off_from_c2(), (21..=25).step_by(1)),
        ("a lost directory", reinstalled, (21..=25).step_by(1)),
        ("an unknown reader", Node::new(BROKER, "c1"), (21..=29).step_by(2)),
    ];

    for (case, mut c1, missing) in cases {
        assert_eq!(miss(&mut c1, missing, Duration::ZERO), [0, 500], "{case}");
        assert_eq!(c1.complete(at(300)).until_ms, Some(at(299)), "{case}");
    }
}

#[test]
fn messages_from_before_the_first_watermark_are_no_loss() {
    let mut c1 = Node::new(BROKER, "c1");
    c1.watermark_tracker.note_size("us", 80);

    assert_eq!(miss(&mut c1, 1..=5, Duration::ZERO), [0, 400]);
}

#[test]
fn a_new_route_does_not_pass_the_messages_in_the_old_queue_silently() {
    let us = Node::new(BROKER, "us");
    let mut moved = Node::new(&BROKER.replace("mq", "other"), "us");
    moved.watermark_tracker.restore(us.watermark_tracker.for_file(), at(0));
    let outlet = &moved.watermark_tracker.plan().outlets[0];
    assert_eq!(
        moved.watermark_tracker.queues_to_verify(outlet),
        ["other /queue/graphite", "mq /queue/graphite"]
    );

    moved.watermark_tracker.follow(Node::new(HUBS, "us").watermark_tracker.plan());
    let hub = Node::new(HUBS, "h1");
    hub.watermark_tracker.heard(Some("us"), &moved.round(&send_seqs([1]), at(10))[0], at(10));

    assert_eq!(hub.watermark_tracker.unverified()[0].reason, UnverifiedReason::Rerouted);
}

#[test]
fn a_gap_has_its_range_and_the_time_at_which_it_was_filled() {
    let mut gaps = Gaps::default();
    for (now, until) in
        [(100, 90), (150, 90), (200, 90), (300, 90), (310, 150), (320, 200), (330, 320), (340, 330)]
    {
        let view =
            CompleteShown { origin: "us".to_owned(), until_ms: Some(at(until)), ..CompleteShown::default() };
        gaps.note(&[view], at(now));

        // The node restarts while the gap is open.
        if now == 200 {
            gaps = Gaps::of(gaps.all());
        }
    }

    let expected = Gap {
        origin: "us".to_owned(),
        database: String::new(),
        first_ms: at(90),
        last_ms: at(300),
        filled_ms: Some(at(330)),
    };
    assert_eq!(gaps.all(), [expected]);
}

#[test]
fn clock_skew_hides_no_backlog() {
    let mut us = Node::new(HUBS, "us");
    let h1 = Node::new(HUBS, "h1");
    us.unsent.of_any_site = Some(Period::at(at(8700)));
    h1.watermark_tracker.heard(Some("us"), &us.round(&NumberSet::default(), at(9000))[0], at(1000));

    // The clock is corrected.
    us.tell(&h1, at(1010));
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(1020))["us"], at(700));

    let mut times = h1.watermark_tracker.arrived("/queue/graphite", at(1020));
    let by_site = [("us".to_owned(), Period { first: at(1015), last: at(8700) })].into();
    h1.watermark_tracker.hold_back(&mut times, &Waiting { by_site, of_any_site: None }, at(1020));
    assert_eq!(times.get("us"), None, "the same batch waits at the hub, beside a new one");
}

#[test]
fn a_site_that_has_moved_waits_for_its_former_hub() {
    let [old_topology, new_topology] = ["h1", "h2"].map(|hub| HUBS.replace("[h1, h2]", hub));
    let [mut us, mut h1, mut h2, mut eu] =
        ["us", "h1", "h2", "eu"].map(|name| Node::new(&old_topology, name));
    h1.unsent.by_site.insert("us".to_owned(), Period::at(at(5)));
    us.tell(&h1, at(11));
    h1.tell(&eu, at(12));

    for Node { watermark_tracker, .. } in [&us, &h1, &h2, &eu] {
        watermark_tracker
            .follow(Node::new(&new_topology, &watermark_tracker.plan().node).watermark_tracker.plan());
    }
    us.tell(&h2, at(21));
    h2.tell(&eu, at(22));
    assert_eq!(eu.complete(at(23)).until_ms, Some(at(5)), "h1 is unreachable");

    h1.tell(&eu, at(24));
    assert_eq!(eu.complete(at(25)).until_ms, Some(at(5)), "h1 still has batches");

    let snapshot = h1.watermark_tracker.for_file();
    h1 = Node::new(&new_topology, "h1");
    h1.watermark_tracker.learn(snapshot, at(25));
    h1.unsent.of_any_site = Some(Period::at(at(6)));
    h1.tell(&eu, at(25));
    assert_eq!(eu.complete(at(25)).until_ms, Some(at(6)), "a ring may have its lines, also after a restart");

    h1.unsent = Waiting::default();
    h1.tell(&eu, at(26));
    assert_eq!(eu.complete(at(27)).until_ms, Some(at(20)));
}

#[test]
fn the_gaps_of_many_outages_use_no_memory() {
    let config = Node::new(BROKER, "c1").watermark_tracker.plan().feeds[0].clone();
    let mut feed = FeedState::new(config, Proof::default(), RANGES_MIN);

    for outage in 1..=2 * RANGES_MIN as u64 {
        let now = at(outage.cast_signed());
        feed.redeem(&send_seqs([2 * outage]));
        let send_seqs = send_seqs((1..=outage).map(|number| 2 * number)).last(48);
        let claim = message::Claim { times: [("us".to_owned(), now)].into(), send_seqs, lines: None };
        feed.heard(Watermark { told_ms: now, claim, ..Watermark::default() }, now);

        assert_eq!(feed.time_of("us"), Some(now));
    }
}
