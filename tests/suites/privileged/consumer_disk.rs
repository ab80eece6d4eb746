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
    let mut group = plan.subscribe();
    let points = Points::new("messages.disk", 10, 100);
    let mut session = group.broker.connect();

    for round in 0..2 {
        let first = 50 * round;
        let half = 50 * round + 25;
        let last = 50 * round + 50;
        let mixed_lines = points.lines(first..half) + "bad line of mine\n";
        session.send(&group.queue, mixed_lines.as_bytes()).unwrap();
        session
            .write("SEND", &[("destination", &group.queue), ("packetboat-wire", "1")], b"not of a node")
            .unwrap();
        session.send(&group.queue, points.lines(half..last).as_bytes()).unwrap();

        let consumer = &mut group.consumers[0];
        let delivered_lines = || consumer.sink.ledger().distinct();
        until(LIMIT, "all good lines", || when(delivered_lines() == last, delivered_lines()));
        assert_eq!(consumer.process.get("/healthz").unwrap().0, 200);

        disk.clear();
        let expected_dead_letters = 2 * (round + 1);
        until(LIMIT, "all dead letters", || {
            let dead_letters = consumer.process.status()["spool"]["rejects"].clone();
            when(dead_letters == expected_dead_letters, dead_letters)
        });
        assert_eq!(consumer.rejects().len(), expected_dead_letters);

        if round == 0 {
            assert!(consumer.process.terminate(LIMIT).success());
            disk.fill();
            consumer.process.restart();
            consumer.process.answers();
            consumer.subscribed();
        }
    }

    group.consumers[0].all_arrived(&points);
    group.ends_empty();
}
