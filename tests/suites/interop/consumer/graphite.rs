//! Graphite is down, is slow, or does not respond to a half-close.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use tests::deployment::consumer_group::{ConsumerGroupConfig, WAIT_TIMEOUT};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const POINT_COUNT: usize = 10_000;

#[test]
fn without_graphite_messages_of_rabbitmq_go_to_other_consumers() {
    without_graphite_messages_go_to_other_consumers(BrokerKind::RabbitMq, FaultProxy::go_offline);
}

#[test]
fn without_graphite_messages_of_activemq_go_to_other_consumers() {
    without_graphite_messages_go_to_other_consumers(BrokerKind::ActiveMq, FaultProxy::go_offline);
}

/// The proxy accepts each connection and resets it at once.
#[test]
fn a_proxy_without_a_graphite_behind_it_counts_as_no_graphite() {
    without_graphite_messages_go_to_other_consumers(BrokerKind::RabbitMq, FaultProxy::disconnect);
}

/// Some time after losing its last Graphite connection, the consumer closes its session, so that its messages are
/// requeued. It resubscribes once a Graphite is back and has accepted a batch.
fn without_graphite_messages_go_to_other_consumers(kind: BrokerKind, start_outage: fn(&FaultProxy)) {
    let group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 2).start_and_subscribe();
    let points = TestPoints::new(&format!("down.{kind}"), 100, 2 * POINT_COUNT);
    let [affected_consumer, healthy_consumer] = &group.consumers[..] else {
        panic!("there are two consumers")
    };

    affected_consumer.sink.proxy().stall_after(5_000);
    group.fill_queue(&points, 0..POINT_COUNT);
    poll_until(WAIT_TIMEOUT, "lines in flight", || {
        ok_if(affected_consumer.sink.proxy().is_stalled(), "not yet")
    });

    #[expect(clippy::disallowed_methods, reason = "the consumer logs by the real time")]
    let outage_start = Instant::now();
    start_outage(affected_consumer.sink.proxy());

    poll_until(WAIT_TIMEOUT, "everything at the other one", || {
        ok_if(healthy_consumer.delivered_count() == POINT_COUNT, healthy_consumer.delivered_count())
    });
    let link = affected_consumer.link_status();
    let error = link["last_error"].as_str().unwrap();
    assert!(error.contains("no connection to Graphite"), "{error}");
    assert_eq!(affected_consumer.delivered_count(), 0);
    check_each_cause_is_logged_once_a_minute(&affected_consumer.process.log(), outage_start);

    affected_consumer.sink.proxy().restore();
    affected_consumer.wait_for_subscription();
    // The consumer has tested Graphite with a batch that the other consumer has delivered too.
    let probe_lines = affected_consumer.delivered_count();
    group.fill_queue(&points, POINT_COUNT..2 * POINT_COUNT);

    poll_until(WAIT_TIMEOUT, "the rest at both", || {
        let affected_count = affected_consumer.delivered_count() - probe_lines;
        let healthy_count = healthy_consumer.delivered_count();
        let is_complete = affected_count + healthy_count == 2 * POINT_COUNT;
        ok_if(is_complete && affected_count > 0, format!("{:?}", (affected_count, healthy_count)))
    });
    assert_eq!(
        healthy_consumer
            .sink
            .ledger()
            .compare(&points, points.all())
            .duplicates,
        0
    );
    assert_eq!(healthy_consumer.reconnects(), 0);
    group.stop_and_assert_empty();
}

/// The number of causes varies, because a reset may interrupt a connect, a read or a write.
fn check_each_cause_is_logged_once_a_minute(log: &str, since: Instant) {
    let causes: Vec<Vec<&str>> = log.lines().map(cause_words).collect();
    for cause in &causes {
        let lines = causes.iter().filter(|other| *other == cause).count() as u64;
        assert!(lines <= 2 + since.elapsed().as_secs() / 60, "{lines} times {cause:?}: {log}");
    }
}

/// The words of a log line, without its timestamp and without any field other than `error`.
fn cause_words(line: &str) -> Vec<&str> {
    line.split(' ')
        .skip(1)
        .filter(|word| !word.contains('=') || word.starts_with("error="))
        .collect()
}

#[test]
fn a_slow_graphite_does_not_end_the_session_with_rabbitmq() {
    a_slow_graphite_does_not_end_the_session(BrokerKind::RabbitMq);
}

#[test]
fn a_slow_graphite_does_not_end_the_session_with_activemq() {
    a_slow_graphite_does_not_end_the_session(BrokerKind::ActiveMq);
}

/// Graphite stops reading for so long that its acknowledgement is overdue.
fn a_slow_graphite_does_not_end_the_session(kind: BrokerKind) {
    let group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 1).start_and_subscribe();
    let points = TestPoints::new(&format!("slow.{kind}"), 100, POINT_COUNT);
    let consumer = &group.consumers[0];

    consumer.sink.proxy().stall_after(5_000);
    group.fill_queue(&points, points.all());
    poll_until(WAIT_TIMEOUT, "lines in flight", || ok_if(consumer.sink.proxy().is_stalled(), "not yet"));

    #[expect(clippy::disallowed_methods, reason = "Graphite is to hang for so long in real time")]
    std::thread::sleep(short_or_full(Duration::from_secs(12), Duration::from_secs(90)));
    assert_eq!((consumer.delivered_count(), consumer.reconnects()), (0, 0));
    assert_ne!(consumer.link_status()["state"], "down");

    consumer.sink.proxy().restore();
    consumer.wait_for_all_arrived(&points);
    poll_until(WAIT_TIMEOUT, "a receipt for every line", || {
        let delivered = consumer.delivered_count();
        ok_if(delivered == points.count(), delivered)
    });
    assert_eq!(consumer.reconnects(), 0);
    group.stop_and_assert_empty();
}

#[test]
fn with_confirm_kernel_a_receiver_need_not_respond_to_the_half_close() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sinks = vec![MockGraphite::without_receipts()];
    let group = ConsumerGroupConfig {
        sinks,
        // The connections that watch for a restart would each carry an empty line.
        setting: "confirm: kernel, replay_window: off",
        ..ConsumerGroupConfig::new(broker, 0)
    }
    .start_and_subscribe();

    let points = TestPoints::new("kernel", 100, POINT_COUNT);
    group.fill_queue(&points, points.all());
    group.consumers[0].wait_for_all_confirmed(&points);
    group.stop_and_assert_empty();
}

#[test]
fn without_a_response_to_the_half_close_no_message_is_acknowledged() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sinks = vec![MockGraphite::without_receipts()];
    let mut group =
        ConsumerGroupConfig { sinks, ..ConsumerGroupConfig::new(broker, 0) }.start_and_subscribe();
    let points = TestPoints::new("silent", 10, 500);
    let connections = group.consumers[0].sink.proxy().accepted_connections();

    group.fill_queue(&points, points.all());
    let consumer = &mut group.consumers[0];
    let sink = &consumer.sink;
    // The later messages may never be sent, because a Graphite that does not respond gets no more data.
    poll_until(WAIT_TIMEOUT, "the first message", || {
        ok_if(sink.ledger().distinct_count() >= 5, sink.ledger().distinct_count())
    });
    poll_until(WAIT_TIMEOUT, "the half-close, which comes once a successor is open", || {
        ok_if(sink.proxy().accepted_connections() > connections, sink.proxy().accepted_connections())
    });

    assert_eq!(consumer.delivered_count(), 0);
    consumer.process.kill();

    let mut session = group.broker.connect();
    session.subscribe(&group.queue, 1_000).unwrap();
    let mut queued_lines = HashSet::new();
    while queued_lines.len() < points.count() {
        let message = session.read_message().expect("every message is still in the queue");
        queued_lines.extend(message.body_text().lines().map(str::to_owned));
    }
    assert_eq!(queued_lines, points.lines(points.all()).lines().map(str::to_owned).collect());
}
