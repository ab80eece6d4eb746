//! A consumer whose disk is full.

use tests::deployment::consumer_group::{ConsumerGroupConfig, WAIT_TIMEOUT};
use tests::faults::small_disk::SmallDisk;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer};
use tests::wait::{ok_if, poll_until};

/// The consumer starts twice: first without a dead-letter file, then with a non-empty one.
#[test]
fn on_a_full_disk_good_lines_are_delivered_and_bad_ones_wait_for_free_space() {
    let disk = SmallDisk::with_size_mib(96);
    disk.fill();
    let plan = ConsumerGroupConfig {
        dead_letters: Some(disk.path().join("packetboat")),
        ..ConsumerGroupConfig::new(BrokerServer::shared(BrokerKind::RabbitMq), 1)
    };
    let mut group = plan.start_and_subscribe();
    let points = TestPoints::new("messages.disk", 10, 100);
    let mut session = group.broker.connect();

    for round in 0..2 {
        let first = 50 * round;
        let half = 50 * round + 25;
        let last = 50 * round + 50;
        let mixed_lines = points.lines(first..half) + "bad line of mine\n";
        session.send(&group.queue, mixed_lines.as_bytes()).unwrap();
        session
            .write_frame("SEND", &[("destination", &group.queue), ("packetboat-wire", "1")], b"not of a node")
            .unwrap();
        session
            .send(&group.queue, points.lines(half..last).as_bytes())
            .unwrap();

        let consumer = &mut group.consumers[0];
        let delivered_lines = || consumer.sink.ledger().distinct_count();
        poll_until(WAIT_TIMEOUT, "all good lines", || ok_if(delivered_lines() == last, delivered_lines()));
        assert_eq!(consumer.process.http_get("/healthz").unwrap().0, 200);

        disk.remove_filler();
        let expected_dead_letters = 2 * (round + 1);
        poll_until(WAIT_TIMEOUT, "all dead letters", || {
            let dead_letters = consumer.process.status()["spool"]["rejects"].clone();
            ok_if(dead_letters == expected_dead_letters, dead_letters)
        });
        assert_eq!(consumer.read_dead_letters().len(), expected_dead_letters);

        if round == 0 {
            assert!(consumer.process.terminate(WAIT_TIMEOUT).success());
            disk.fill();
            consumer.process.restart();
            consumer.process.wait_until_healthy();
            consumer.wait_for_subscription();
        }
    }

    group.consumers[0].wait_for_all_arrived(&points);
    group.stop_and_assert_empty();
}
