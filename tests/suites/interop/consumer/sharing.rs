//! Competing consumers share the messages of a queue. If one consumer dies, no message is lost.

use tests::checks::ledger::LedgerComparison;
use tests::deployment::consumer_group::{
    ConsumerGroupConfig, LINES_EXCEEDING_PREFETCH, MAX_PREFETCHED_LINES, WAIT_TIMEOUT,
};
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer};
use tests::wait::{ok_if, poll_until};

const POINT_COUNT: usize = 10_000;

#[test]
fn two_consumers_share_a_queue_of_rabbitmq() {
    two_consumers_share_a_queue(BrokerKind::RabbitMq);
}

#[test]
fn two_consumers_share_a_queue_of_activemq() {
    two_consumers_share_a_queue(BrokerKind::ActiveMq);
}

fn two_consumers_share_a_queue(kind: BrokerKind) {
    let group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 2).start_and_subscribe();
    let points = TestPoints::new(&format!("sharing.{kind}"), 100, POINT_COUNT);

    group.fill_queue(&points, points.all());
    poll_until(WAIT_TIMEOUT, "a receipt for every line", || {
        let delivered: Vec<usize> = group
            .consumers
            .iter()
            .map(|consumer| consumer.delivered_count())
            .collect();
        ok_if(delivered.iter().sum::<usize>() == POINT_COUNT, format!("{delivered:?}"))
    });

    // The points that one consumer misses are exactly the points that the other one has.
    let mut missing = Vec::new();
    for consumer in &group.consumers {
        let comparison = consumer.sink.ledger().compare(&points, points.all());
        assert!(comparison.missing.len() < POINT_COUNT, "each consumer gets some points");
        missing.extend(comparison.missing.iter().copied());
        assert_eq!(LedgerComparison { missing: Vec::new(), ..comparison }, LedgerComparison::default());
    }

    missing.sort_unstable();
    assert!(missing.into_iter().eq(points.all()), "each point arrives at one of the two");
    group.stop_and_assert_empty();
}

#[test]
fn rabbitmq_redelivers_the_messages_of_a_killed_consumer() {
    the_broker_redelivers_the_messages_of_a_killed_consumer(BrokerKind::RabbitMq);
}

#[test]
fn activemq_redelivers_the_messages_of_a_killed_consumer() {
    the_broker_redelivers_the_messages_of_a_killed_consumer(BrokerKind::ActiveMq);
}

fn the_broker_redelivers_the_messages_of_a_killed_consumer(kind: BrokerKind) {
    let mut group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 1).start_and_subscribe();
    let points = TestPoints::new(&format!("killed.{kind}"), 100, LINES_EXCEEDING_PREFETCH);
    let consumer = &mut group.consumers[0];
    consumer.sink.proxy().stall_after(5_000);
    group.fill_queue(&points, points.all());

    let consumer = &mut group.consumers[0];
    poll_until(WAIT_TIMEOUT, "lines in flight", || ok_if(consumer.sink.proxy().is_stalled(), "not yet"));
    let delivered_before_kill = consumer.delivered_count();
    consumer.process.kill();
    consumer.sink.proxy().restore();
    consumer.process.restart();
    consumer.process.wait_until_healthy();

    consumer.wait_for_all_arrived(&points);
    // Lines that the proxy held may have arrived before the broker sends them again.
    poll_until(WAIT_TIMEOUT, "a receipt for every line", || {
        let delivered = delivered_before_kill + consumer.delivered_count();
        ok_if(delivered >= points.count(), delivered)
    });

    let duplicates = consumer.sink.ledger().compare(&points, points.all()).duplicates;
    assert!((1..=MAX_PREFETCHED_LINES as u64).contains(&duplicates), "{duplicates} lines came twice");
    group.stop_and_assert_empty();
}
