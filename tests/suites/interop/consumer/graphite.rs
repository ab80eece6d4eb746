//! Graphite is down, is slow, or does not respond to a half-close.

use std::time::{Duration, Instant};

use tests::deployment::consumer_group::{LIMIT, Plan};
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::points::Points;
use tests::servers::broker::{Broker, Kind};
use tests::short_or_full;
use tests::wait::{until, when};

const POINTS: usize = 10_000;

#[test]
fn without_graphite_messages_of_rabbitmq_go_to_other_consumers() {
    without_graphite_messages_go_to_other_consumers(Kind::RabbitMq, Proxy::leave);
}

#[test]
fn without_graphite_messages_of_activemq_go_to_other_consumers() {
    without_graphite_messages_go_to_other_consumers(Kind::ActiveMq, Proxy::leave);
}

/// The proxy accepts each connection and resets it at once.
#[test]
fn a_proxy_without_a_graphite_behind_it_counts_as_no_graphite() {
    without_graphite_messages_go_to_other_consumers(Kind::RabbitMq, Proxy::cut);
}

/// Some time after losing its last Graphite connection, the consumer closes its session, so that its messages are
/// requeued. It resubscribes once a Graphite is back and has accepted a batch.
fn without_graphite_messages_go_to_other_consumers(kind: Kind, start_outage: fn(&Proxy)) {
    let group = Plan::of(Broker::shared(kind), 2).subscribe();
    let points = Points::new(&format!("down.{kind}"), 100, 2 * POINTS);
    let [affected_consumer, healthy_consumer] = &group.consumers[..] else {
        panic!("there are two consumers")
    };

    affected_consumer.sink.proxy().hold_after(5_000);
    group.fill(&points, 0..POINTS);
    until(LIMIT, "lines in flight", || when(affected_consumer.sink.proxy().is_held(), "not yet"));

    #[expect(clippy::disallowed_methods, reason = "the consumer logs by the real time")]
    let outage_start = Instant::now();
    start_outage(affected_consumer.sink.proxy());

    until(LIMIT, "everything at the other one", || {
        when(healthy_consumer.delivered() == POINTS, healthy_consumer.delivered())
    });
    let link = affected_consumer.link();
    let error = link["last_error"].as_str().unwrap();
    assert!(error.contains("no connection to Graphite"), "{error}");
    assert_eq!(affected_consumer.delivered(), 0);
    check_each_cause_is_logged_once_a_minute(&affected_consumer.process.log(), outage_start);

    affected_consumer.sink.proxy().restore();
    affected_consumer.subscribed();
    group.fill(&points, POINTS..2 * POINTS);

    until(LIMIT, "the rest at both", || {
        let affected_count = affected_consumer.delivered();
        let healthy_count = healthy_consumer.delivered();
        let is_complete = affected_count + healthy_count == 2 * POINTS;
        when(is_complete && affected_count > 0, format!("{:?}", (affected_count, healthy_count)))
    });
    assert_eq!(healthy_consumer.sink.ledger().compare(&points, points.all()).duplicates, 0);
    assert_eq!(healthy_consumer.reconnects(), 0);
    group.ends_empty();
}

/// The number of causes varies, because a reset may interrupt a connect, a read or a write. "connected to Graphite" is
/// logged once more, before `since`.
fn check_each_cause_is_logged_once_a_minute(log: &str, since: Instant) {
    let causes: Vec<Vec<&str>> = log.lines().map(cause_words).collect();
    for cause in &causes {
        let lines = causes.iter().filter(|other| *other == cause).count() as u64;
        assert!(lines <= 2 + since.elapsed().as_secs() / 60, "{lines} times {cause:?}: {log}");
    }
}

/// The words of a log line, without its timestamp and without any field other than `error`.
fn cause_words(line: &str) -> Vec<&str> {
    line.split(' ').skip(1).filter(|word| !word.contains('=') || word.starts_with("error=")).collect()
}

#[test]
fn a_slow_graphite_does_not_end_the_session_with_rabbitmq() {
    a_slow_graphite_does_not_end_the_session(Kind::RabbitMq);
}

#[test]
fn a_slow_graphite_does_not_end_the_session_with_activemq() {
    a_slow_graphite_does_not_end_the_session(Kind::ActiveMq);
}

/// Graphite stops reading for so long that its acknowledgement is overdue.
fn a_slow_graphite_does_not_end_the_session(kind: Kind) {
    let group = Plan::of(Broker::shared(kind), 1).subscribe();
    let points = Points::new(&format!("slow.{kind}"), 100, POINTS);
    let consumer = &group.consumers[0];

    consumer.sink.proxy().hold_after(5_000);
    group.fill(&points, points.all());
    until(LIMIT, "lines in flight", || when(consumer.sink.proxy().is_held(), "not yet"));

    #[expect(clippy::disallowed_methods, reason = "Graphite is to hang for so long in real time")]
    std::thread::sleep(short_or_full(Duration::from_secs(12), Duration::from_secs(90)));
    assert_eq!((consumer.delivered(), consumer.reconnects()), (0, 0));
    assert_ne!(consumer.link()["state"], "down");

    consumer.sink.proxy().restore();
    consumer.all_arrived(&points);
    until(LIMIT, "a receipt for every line", || {
        let delivered = consumer.delivered();
        when(delivered == points.count(), delivered)
    });
    assert_eq!(consumer.reconnects(), 0);
    group.ends_empty();
}

#[test]
fn with_confirm_kernel_a_receiver_need_not_answer_the_half_close() {
    let broker = Broker::shared(Kind::RabbitMq);
    let sinks = vec![Sink::silent()];
    let group = Plan { sinks, setting: "confirm: kernel", ..Plan::of(broker, 0) }.subscribe();

    let points = Points::new("kernel", 100, POINTS);
    group.fill(&points, points.all());
    group.consumers[0].all_confirmed(&points);
    group.ends_empty();
}

#[test]
fn without_an_answer_to_the_half_close_no_message_is_acknowledged() {
    let broker = Broker::shared(Kind::RabbitMq);
    let sinks = vec![Sink::silent()];
    let mut group = Plan { sinks, ..Plan::of(broker, 0) }.subscribe();
    let points = Points::new("silent", 10, 500);
    let connections = group.consumers[0].sink.proxy().accepted();

    group.fill(&points, points.all());
    let consumer = &mut group.consumers[0];
    let sink = &consumer.sink;
    until(LIMIT, "all lines", || when(sink.ledger().distinct() == points.count(), sink.ledger().distinct()));
    until(LIMIT, "the half-close, which comes once a successor is open", || {
        when(sink.proxy().accepted() > connections, sink.proxy().accepted())
    });

    assert_eq!(consumer.delivered(), 0);
    consumer.process.kill();

    let mut session = group.broker.connect();
    session.subscribe(&group.queue, 1_000).unwrap();
    let first_message = session.message().unwrap();
    assert_eq!(first_message.text(), points.lines(0..5), "the first message was not acknowledged");
}
