//! The broker rejects the login, or dies.

use tests::deployment::consumer_group::{
    ConsumerGroupConfig, LINES_EXCEEDING_PREFETCH, MAX_PREFETCHED_LINES, WAIT_TIMEOUT,
};
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, PASSCODE};
use tests::wait::{ok_if, poll_until};

const WRONG_PASSCODE: &str = "not-the-passcode";

#[test]
fn a_wrong_passcode_for_rabbitmq_is_reported() {
    a_wrong_passcode_is_reported(BrokerKind::RabbitMq);
}

#[test]
fn a_wrong_passcode_for_activemq_is_reported() {
    a_wrong_passcode_is_reported(BrokerKind::ActiveMq);
}

/// The log and the status report where and why the login failed, without revealing the passcode. Once the file contains
/// the correct passcode, the consumer logs in without a restart.
fn a_wrong_passcode_is_reported(kind: BrokerKind) {
    let group = ConsumerGroupConfig {
        passcode: WRONG_PASSCODE,
        ..ConsumerGroupConfig::new(BrokerServer::shared(kind), 1)
    }
    .start();
    let consumer = &group.consumers[0];

    let link = poll_until(WAIT_TIMEOUT, "the refusal", || {
        let link = consumer.link_status();
        if link["last_error"].is_null() {
            Err(link)
        } else {
            Ok(link)
        }
    });
    assert_eq!(link["state"], "down", "{link}");
    let error = link["last_error"].as_str().unwrap();
    let expected_error = format!("{}: the login was rejected: ", group.broker.address());
    assert!(error.contains(&expected_error) && error.contains("passcode_file"), "{error}");

    poll_until(WAIT_TIMEOUT, "the warning", || {
        ok_if(consumer.process.log().contains(" WARN "), consumer.process.log())
    });
    let log = consumer.process.log();
    let warning = log
        .lines()
        .find(|line| line.contains(" WARN ") && line.contains(&expected_error));
    assert!(warning.is_some_and(|line| line.contains("drain-0")), "{log}");
    assert!(!log.contains(WRONG_PASSCODE) && !link.to_string().contains(WRONG_PASSCODE), "{log}");

    std::fs::write(&group.passcode_file, PASSCODE).unwrap();
    consumer.wait_for_subscription();

    let points = TestPoints::new(&format!("passcode.{kind}"), 10, 100);
    group.fill_queue(&points, points.all());
    consumer.wait_for_all_confirmed(&points);
    group.stop_and_assert_empty();
}

#[test]
fn messages_in_flight_when_rabbitmq_dies_are_redelivered() {
    messages_in_flight_when_the_broker_dies_are_redelivered(BrokerKind::RabbitMq);
}

#[test]
fn messages_in_flight_when_activemq_dies_are_redelivered() {
    messages_in_flight_when_the_broker_dies_are_redelivered(BrokerKind::ActiveMq);
}

fn messages_in_flight_when_the_broker_dies_are_redelivered(kind: BrokerKind) {
    let mut group = ConsumerGroupConfig::new(BrokerServer::start(kind), 1).start_and_subscribe();
    let points = TestPoints::new(&format!("died.{kind}"), 100, LINES_EXCEEDING_PREFETCH);

    // The queue is filled first, because that can take longer than a consumer stays subscribed with a hung Graphite.
    let queue = group.queue.clone();
    group.consumers[0].process.kill();
    group.fill_queue(&points, points.all());
    group.broker.wait_for_queue_on_disk(&queue);

    group.consumers[0].sink.proxy().stall_after(5_000);
    group.consumers[0].process.restart();
    group.consumers[0].process.wait_until_healthy();
    let consumer = &group.consumers[0];
    poll_until(WAIT_TIMEOUT, "lines in flight", || ok_if(consumer.sink.proxy().is_stalled(), "not yet"));

    group.broker.kill();
    poll_until(WAIT_TIMEOUT, "the consumer to notice", || {
        let link = consumer.link_status();
        ok_if(link["state"] == "down", link)
    });

    consumer.sink.proxy().restore();
    group.broker.restart();

    consumer.wait_for_all_arrived(&points);
    // Lines that the proxy held may have arrived before the broker sends them again.
    poll_until(WAIT_TIMEOUT, "a receipt for every line", || {
        ok_if(consumer.delivered_count() >= points.count(), consumer.delivered_count())
    });

    let duplicates = consumer.sink.ledger().compare(&points, points.all()).duplicates;
    assert!((1..=MAX_PREFETCHED_LINES as u64).contains(&duplicates), "{duplicates} lines came twice");
    assert_eq!(consumer.reconnects(), 1);
    group.stop_and_assert_empty();
}
