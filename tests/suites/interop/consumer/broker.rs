//! The broker rejects the login, or dies.

use tests::deployment::consumer_group::{LIMIT, MORE_THAN_PREFETCHED, PREFETCHED_LINES_MAX, Plan};
use tests::points::Points;
use tests::servers::broker::{Broker, Kind, PASSCODE};
use tests::wait::{until, when};

const WRONG: &str = "not-the-passcode";

#[test]
fn a_wrong_passcode_for_rabbitmq_is_reported() {
    a_wrong_passcode_is_reported(Kind::RabbitMq);
}

#[test]
fn a_wrong_passcode_for_activemq_is_reported() {
    a_wrong_passcode_is_reported(Kind::ActiveMq);
}

/// The log and the status report where and why the login failed, without revealing the passcode. Once the file contains
/// the correct passcode, the consumer logs in without a restart.
fn a_wrong_passcode_is_reported(kind: Kind) {
    let group = Plan { passcode: WRONG, ..Plan::of(Broker::shared(kind), 1) }.start();
    let consumer = &group.consumers[0];

    let link = until(LIMIT, "the refusal", || {
        let link = consumer.link();
        if link["last_error"].is_null() { Err(link) } else { Ok(link) }
    });
    assert_eq!(link["state"], "down", "{link}");
    let error = link["last_error"].as_str().unwrap();
    let expected_error = format!("{}: the login was rejected: ", group.broker.address());
    assert!(error.contains(&expected_error) && error.contains("passcode_file"), "{error}");

    let log = consumer.process.log();
    let warning = log.lines().find(|line| line.contains(" WARN ") && line.contains(&expected_error));
    assert!(warning.is_some_and(|line| line.contains("drain-0")), "{log}");
    assert!(!log.contains(WRONG) && !link.to_string().contains(WRONG), "{log}");

    std::fs::write(&group.passcode_file, PASSCODE).unwrap();
    consumer.subscribed();

    let points = Points::new(&format!("passcode.{kind}"), 10, 100);
    group.fill(&points, points.all());
    consumer.all_confirmed(&points);
    group.ends_empty();
}

#[test]
fn messages_in_flight_when_rabbitmq_dies_are_redelivered() {
    messages_in_flight_when_the_broker_dies_are_redelivered(Kind::RabbitMq);
}

#[test]
fn messages_in_flight_when_activemq_dies_are_redelivered() {
    messages_in_flight_when_the_broker_dies_are_redelivered(Kind::ActiveMq);
}

fn messages_in_flight_when_the_broker_dies_are_redelivered(kind: Kind) {
    let mut group = Plan::of(Broker::start(kind), 1).subscribe();
    let points = Points::new(&format!("died.{kind}"), 100, MORE_THAN_PREFETCHED);

    group.consumers[0].sink.proxy().hold_after(5_000);
    group.fill(&points, points.all());
    let consumer = &group.consumers[0];
    until(LIMIT, "lines in flight", || when(consumer.sink.proxy().is_held(), "not yet"));

    let queue = group.queue.clone();
    group.broker.has_on_disk(&queue);
    group.broker.kill();
    until(LIMIT, "the consumer to notice", || {
        let link = consumer.link();
        when(link["state"] == "down", link)
    });

    consumer.sink.proxy().restore();
    group.broker.restart();

    consumer.all_arrived(&points);
    // Lines that the proxy held may have arrived before the broker sends them again.
    until(LIMIT, "a receipt for every line", || {
        when(consumer.delivered() >= points.count(), consumer.delivered())
    });

    let duplicates = consumer.sink.ledger().compare(&points, points.all()).duplicates;
    assert!((1..=PREFETCHED_LINES_MAX as u64).contains(&duplicates), "{duplicates} lines came twice");
    assert_eq!(consumer.reconnects(), 1);
    group.ends_empty();
}
