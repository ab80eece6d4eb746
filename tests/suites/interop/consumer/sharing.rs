//! Competing consumers share the messages of a queue. If one consumer dies, no message is lost.

use tests::checks::ledger::Comparison;
use tests::deployment::consumer_group::{LIMIT, MORE_THAN_PREFETCHED, PREFETCHED_LINES_MAX, Plan};
use tests::points::Points;
use tests::servers::broker::{Broker, Kind};
use tests::wait::{until, when};

const POINTS: usize = 10_000;

#[test]
fn two_consumers_share_a_queue_of_rabbitmq() {
    two_consumers_share_a_queue(Kind::RabbitMq);
}

#[test]
fn two_consumers_share_a_queue_of_activemq() {
    two_consumers_share_a_queue(Kind::ActiveMq);
}

fn two_consumers_share_a_queue(kind: Kind) {
    let group = Plan::of(Broker::shared(kind), 2).subscribe();
    let points = Points::new(&format!("sharing.{kind}"), 100, POINTS);

    group.fill(&points, points.all());
    until(LIMIT, "a receipt for every line", || {
        let delivered: Vec<usize> = group.consumers.iter().map(|consumer| consumer.delivered()).collect();
        when(delivered.iter().sum::<usize>() == POINTS, format!("{delivered:?}"))
    });

    // The points that one consumer misses are exactly the points that the other one has.
    let mut missing = Vec::new();
    for consumer in &group.consumers {
        let comparison = consumer.sink.ledger().compare(&points, points.all());
        assert!(comparison.missing.len() < POINTS, "each consumer gets some points");
        missing.extend(comparison.missing.iter().copied());
        assert_eq!(Comparison { missing: Vec::new(), ..comparison }, Comparison::default());
    }

    missing.sort_unstable();
    assert!(missing.into_iter().eq(points.all()), "each point arrives at one of the two");
    group.ends_empty();
}

#[test]
fn rabbitmq_redelivers_the_messages_of_a_killed_consumer() {
    the_broker_redelivers_the_messages_of_a_killed_consumer(Kind::RabbitMq);
}

#[test]
fn activemq_redelivers_the_messages_of_a_killed_consumer() {
    the_broker_redelivers_the_messages_of_a_killed_consumer(Kind::ActiveMq);
}

fn the_broker_redelivers_the_messages_of_a_killed_consumer(kind: Kind) {
    let mut group = Plan::of(Broker::shared(kind), 1).subscribe();
    let points = Points::new(&format!("killed.{kind}"), 100, MORE_THAN_PREFETCHED);
    let consumer = &mut group.consumers[0];
    consumer.sink.proxy().hold_after(5_000);
    group.fill(&points, points.all());

    let consumer = &mut group.consumers[0];
    until(LIMIT, "lines in flight", || when(consumer.sink.proxy().is_held(), "not yet"));
    let delivered_before_kill = consumer.delivered();
    consumer.process.kill();
    consumer.sink.proxy().restore();
    consumer.process.restart();
    consumer.process.answers();

    consumer.all_arrived(&points);
    // Lines that the proxy held may have arrived before the broker sends them again.
    until(LIMIT, "a receipt for every line", || {
        let delivered = delivered_before_kill + consumer.delivered();
        when(delivered >= points.count(), delivered)
    });

    let duplicates = consumer.sink.ledger().compare(&points, points.all()).duplicates;
    assert!((1..=PREFETCHED_LINES_MAX as u64).contains(&duplicates), "{duplicates} lines came twice");
    group.ends_empty();
}
