//! A consumer whose disk is full.

use tests::deployment::consumer_group::{LIMIT, Plan};
use tests::faults::small_disk::Disk;
use tests::points::Points;
use tests::servers::broker::{Broker, Kind};
use tests::wait::{until, when};

/// The consumer starts twice: first without a dead-letter file, then with a non-empty one.
#[test]
fn on_a_full_disk_good_lines_are_delivered_and_bad_ones_wait_for_room() {
    let disk = Disk::of_mib(96);
    disk.fill();
    let plan = Plan {
        dead_letters: Some(disk.path().join("packetboat")),
        ..Plan::of(Broker::shared(Kind::RabbitMq), 1)
    };
    let mut drain = plan.subscribe();
    let points = Points::new("messages.disk", 10, 100);
    let mut session = drain.broker.connect();
    for round in 0..2 {
        let (first, half, last) = (50 * round, 50 * round + 25, 50 * round + 50);
        let mixed = points.lines(first..half) + "bad line of mine\n";
        session.send(&drain.queue, mixed.as_bytes()).unwrap();
        session
            .write("SEND", &[("destination", &drain.queue), ("packetboat-wire", "1")], b"not of a node")
            .unwrap();
        session.send(&drain.queue, points.lines(half..last).as_bytes()).unwrap();

        let consumer = &mut drain.consumers[0];
        let arrived = || consumer.sink.ledger().distinct();
        until(LIMIT, "all good lines", || when(arrived() == last, arrived()));
        assert_eq!(consumer.process.get("/healthz").unwrap().0, 200);
        disk.clear();
        let kept = 2 * (round + 1);
        until(LIMIT, "all dead letters", || {
            let kept_now = consumer.process.status()["spool"]["rejects"].clone();
            when(kept_now == kept, kept_now)
        });
        assert_eq!(consumer.rejects().len(), kept);
        if round == 0 {
            assert!(consumer.process.terminate(LIMIT).success());
            disk.fill();
            consumer.process.restart();
            consumer.process.answers();
            consumer.subscribed();
        }
    }
    drain.consumers[0].all_arrived(&points);
    drain.ends_empty();
}
