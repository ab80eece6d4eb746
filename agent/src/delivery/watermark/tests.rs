//! Tests watermark propagation in simulated meshes, without I/O.

mod sites;

use forwarder::Epoch;
use forwarder::wire::SendSeq;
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
    fn new(text: &str, name: &str) -> Self {
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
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
    /// `issued`.
    fn round(&mut self, issued: &NumberSet, now: Wall) -> Watermarks {
        let Self { watermark_tracker, redeemed, lost, unsent } = self;
        for (feed, ..) in watermark_tracker.missing() {
            watermark_tracker.redeem(&feed, redeemed, now);
            if let Some(overdue) = watermark_tracker.overdue(&feed, now) {
                watermark_tracker.redeem(&feed, &overdue.send_seqs, now);
                lost.push(overdue);
            }
        }
        let outlet = &watermark_tracker.plan().outlets[0];
        let mut times = watermark_tracker.arrived(&outlet.queue, now);
        watermark_tracker.hold_back(&mut times, unsent, now);
        watermark_tracker.pass(outlet, times, Some((issued.clone(), 100 * issued.count())), now);
        watermark_tracker.finish_update(now);
        watermark_tracker.watermarks_of(&outlet.backlog).next().now_or_never().unwrap()
    }

    fn tell(&mut self, next: &Self, now: Wall) {
        let name = self.watermark_tracker.plan().node.clone();
        self.round(&NumberSet::default(), now)
            .iter()
            .for_each(|it| next.watermark_tracker.heard(Some(&name), it, now));
    }

    fn fetch(&self, watermarks: &Watermarks, now: Wall) {
        for watermark in watermarks.iter() {
            self.watermark_tracker.received_watermark(watermark, now);
            self.watermark_tracker.heard(None, watermark, now);
        }
    }

    fn ask(&self, competitor: &Self, now: Wall) {
        let page = serde_json::to_vec(&competitor.watermark_tracker.for_competitors()).unwrap();
        self.watermark_tracker.learn(serde_json::from_slice(&page).unwrap(), now);
    }

    /// Runs one update, and returns the watermark of `us`.
    fn complete(&mut self, now: Wall) -> CompleteShown {
        self.round(&NumberSet::default(), now);
        self.watermark_tracker.shown(now).into_iter().find(|it| it.origin == "us").unwrap()
    }
}

#[test]
fn the_watermark_is_the_minimum_of_all_routes_and_unknown_while_one_is_silent() {
    let [mut us, mut h1, mut h2, mut eu] = ["us", "h1", "h2", "eu"].map(|name| Node::new(HUBS, name));
    us.tell(&h1, at(11));
    h1.tell(&eu, at(12));
    let waits_for = Some("no watermark received from h2; releases before 0.2.0 send none".to_owned());
    assert_eq!((eu.complete(at(13)).until_ms, eu.complete(at(13)).waits_for), (None, waits_for));
    h2.tell(&eu, at(14));
    assert_eq!(eu.complete(at(15)).until_ms, None, "h2 has not heard from the site");
    us.tell(&h2, at(21));
    h2.tell(&eu, at(22));
    assert_eq!(eu.complete(at(23)).until_ms, Some(at(10)));
}

#[test]
fn only_the_sender_of_a_feed_is_trusted() {
    let (mut us, h1) = (Node::new(HUBS, "us"), Node::new(HUBS, "h1"));
    let other_mesh =
        Node::new(&HUBS.replace("mesh: m", "mesh: other"), "us").round(&NumberSet::default(), at(5));
    let own = us.round(&NumberSet::default(), at(5));
    for (from, watermark) in
        [(Some("h2"), &own[0][..]), (None, &own[0]), (Some("us"), &other_mesh[0]), (Some("us"), b"{")]
    {
        h1.watermark_tracker.heard(from, watermark, at(6));
    }
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(7)).get("us"), None);
}

#[test]
fn a_clock_that_was_ahead_does_not_vouch_for_the_future() {
    let (mut us, h1) = (Node::new(HUBS, "us"), Node::new(HUBS, "h1"));
    h1.watermark_tracker.heard(Some("us"), &us.round(&NumberSet::default(), at(9000))[0], at(10));
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(500))["us"], at(9));
    us.tell(&h1, at(600));
    assert_eq!(h1.watermark_tracker.arrived("/queue/graphite", at(700))["us"], at(599));
}

#[test]
fn many_origins_need_several_watermarks() {
    let name = "m".repeat(255);
    let times = Times::from_iter((0..600).map(|number| (format!("{number:0>60}"), at(1_800_000_000))));
    let run =
        |run| NumberSet::of_epoch(Epoch([run; 16]), (1..=6).map(|it| (it << 40, (it << 40) + 5)).collect());
    let send_seqs = (0..8).fold(NumberSet::default(), |all, number| all.union(&run(number)));
    let (now, [mesh, sender, backlog]) = (at(1_800_000_000), [&name; 3].map(String::clone));
    let unverified = Some(Unverified::new(&name, UnverifiedReason::Unacknowledged, Period::at(now), now));
    let claim = Claim { times: times.clone(), send_seqs, lines: Some(u64::MAX) };
    let watermarks = Watermark {
        started_ms: None,
        replays: None,
        mesh,
        sender,
        backlog,
        told_ms: now,
        spool_created_ms: Some(now),
        unverified,
        claim,
    }
    .write();
    assert!(watermarks.iter().all(|watermark| watermark.len() <= forwarder::wire::WATERMARK_BYTES_MAX));
    assert_eq!(
        Times::from_iter(
            watermarks.iter().flat_map(|watermark| Watermark::read(watermark).unwrap().claim.times)
        ),
        times
    );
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
        let (mut issued, mut queue, mut watermarks) = (NumberSet::default(), Vec::new(), Vec::new());
        let mut watermark_seconds = Vec::new();
        for second in 1..=300 {
            let (now, is_calm) = (at(second), second > 280);
            // Each message uses the current second as its send sequence number. Without a receipt it does not count as
            // issued.
            if rng.u8(..10) > 0 {
                issued = issued.union(&send_seqs([second.unsigned_abs()]));
                queue.push(second);
            }
            if rng.bool() {
                watermarks.push(us.round(&issued, now));
                watermark_seconds.push(second);
            }
            while !queue.is_empty() && (is_calm || rng.bool()) {
                let consumer = &mut consumers[rng.usize(..3)];
                let taken = queue.swap_remove(rng.usize(..queue.len()));
                consumer.redeemed = consumer.redeemed.union(&send_seqs([taken.unsigned_abs()]));
            }
            if let Some(watermark) = if is_calm { watermarks.last() } else { rng.choice(&watermarks) } {
                consumers[rng.usize(..3)].fetch(watermark, now);
            }
            for own in 0..3 {
                (0..3)
                    .filter(|&it| it != own && (is_calm || rng.u8(..4) == 0))
                    .for_each(|it| consumers[own].ask(&consumers[it], now));
                if !is_calm && rng.u8(..50) == 0 {
                    let saved = if rng.bool() {
                        consumers[own].watermark_tracker.for_file()
                    } else {
                        Saved::default()
                    };
                    consumers[own].watermark_tracker =
                        Node::new(BROKER, &format!("c{}", own + 1)).watermark_tracker;
                    consumers[own].watermark_tracker.learn(saved, now);
                }
                let until = consumers[own].complete(now).until_ms;
                for &passed in queue.iter().filter(|&&waiting| Some(at(waiting)) < until) {
                    let message = send_seqs([passed.unsigned_abs()]);
                    let is_reported = consumers
                        .iter()
                        .flat_map(|it| &it.lost)
                        .any(|it| message.difference(&it.send_seqs).is_empty());
                    let later = watermark_seconds.iter().filter(|&&sent| sent > passed).count() as u64;
                    assert!(is_reported && later >= feed::OVERDUE_AFTER, "seed {seed}, second {second}");
                }
                assert!(second < 300 || until >= Some(at(280)), "seed {seed}: {until:?}");
            }
        }
    }
}

/// For five minutes, `us` sends five messages of 100 lines and a watermark every ten seconds. `c1` gets them `late`, and
/// has no record of those that are `missing`. Returns the lines that it lists as lost and as unverified.
fn miss(c1: &mut Node, missing: impl IntoIterator<Item = u64>, late: Duration) -> [u64; 2] {
    let (mut us, missing) = (Node::new(BROKER, "us"), send_seqs(missing));
    for round in 1..=30_u64 {
        let (told, issued) = (at(10 * round.cast_signed()), send_seqs(1..=5 * round));
        c1.redeemed = issued.difference(&missing);
        c1.fetch(&us.round(&issued, told), told + late);
        c1.complete(told + late);
    }
    let unverified = c1.watermark_tracker.unverified().iter().filter_map(|it| it.metrics).sum();
    [c1.lost.iter().filter(|it| it.is_lost).map(|it| it.lines).sum(), unverified]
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
        let mut page = c2.watermark_tracker.for_competitors();
        page.in_progress.take_if(|_| is_old_release);
        c1.watermark_tracker.learn(page, at(0));
        assert_eq!(miss(&mut c1, 21..=25, Duration::ZERO), [0, 0]);
        assert_eq!(c1.complete(at(300)).until_ms, Some(at(39)));
    }
}

#[test]
fn the_watermark_waits_for_an_unreachable_competitor_that_is_still_reading() {
    let mut c1 = cut_off_from_c2();
    assert_eq!(miss(&mut c1, (21..150).step_by(2), Duration::ZERO), [0, 0]);
    let shown = c1.complete(at(400));
    assert_eq!(shown.until_ms, Some(at(39)));
    assert_eq!(
        shown.waits_for.unwrap(),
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
        let (origin, until_ms) = ("us".to_owned(), Some(at(until)));
        gaps.note(&[CompleteShown { origin, until_ms, ..CompleteShown::default() }], at(now));
        gaps = if now == 200 { Gaps::of(gaps.all()) } else { gaps };
    }
    let (origin, filled_ms) = ("us".to_owned(), Some(at(330)));
    assert_eq!(
        gaps.all(),
        [Gap { origin, database: String::new(), first_ms: at(90), last_ms: at(300), filled_ms }]
    );
}

#[test]
fn clock_skew_hides_no_backlog() {
    let (mut us, h1) = (Node::new(HUBS, "us"), Node::new(HUBS, "h1"));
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
    let [before, after] = ["h1", "h2"].map(|hub| HUBS.replace("[h1, h2]", hub));
    let [mut us, mut h1, mut h2, mut eu] = ["us", "h1", "h2", "eu"].map(|name| Node::new(&before, name));
    h1.unsent.by_site.insert("us".to_owned(), Period::at(at(5)));
    us.tell(&h1, at(11));
    h1.tell(&eu, at(12));
    for Node { watermark_tracker, .. } in [&us, &h1, &h2, &eu] {
        watermark_tracker.follow(Node::new(&after, &watermark_tracker.plan().node).watermark_tracker.plan());
    }
    us.tell(&h2, at(21));
    h2.tell(&eu, at(22));
    assert_eq!(eu.complete(at(23)).until_ms, Some(at(5)), "h1 is unreachable");
    h1.tell(&eu, at(24));
    assert_eq!(eu.complete(at(25)).until_ms, Some(at(5)), "h1 still has batches");
    let saved = h1.watermark_tracker.for_file();
    h1 = Node::new(&after, "h1");
    h1.watermark_tracker.learn(saved, at(25));
    h1.unsent.of_any_site = Some(Period::at(at(6)));
    h1.tell(&eu, at(25));
    assert_eq!(eu.complete(at(25)).until_ms, Some(at(6)), "a ring may have its lines, also after a restart");
    h1.unsent = Waiting::default();
    h1.tell(&eu, at(26));
    assert_eq!(eu.complete(at(27)).until_ms, Some(at(20)));
}

#[test]
fn the_gaps_of_many_outages_use_no_memory() {
    let feed = Node::new(BROKER, "c1").watermark_tracker.plan().feeds[0].clone();
    let mut feed = FeedState::new(feed, Proof::default(), RANGES_MIN);
    for cut in 1..=2 * RANGES_MIN as u64 {
        let now = at(cut.cast_signed());
        feed.redeem(&send_seqs([2 * cut]));
        let send_seqs = send_seqs((1..=cut).map(|it| 2 * it)).last(48);
        let claim = message::Claim { times: [("us".to_owned(), now)].into(), send_seqs, lines: None };
        feed.heard(Watermark { told_ms: now, claim, ..Watermark::default() }, now);
        assert_eq!(feed.time_of("us"), Some(now));
    }
}
