//! Tests of the harness: its brokers, its carbon and its whisper reader.

use std::io::ErrorKind;
use std::net::TcpStream;
use std::process::Command;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tests::clients::load::{StompLoadGenerator, send_plaintext};
use tests::clients::stomp::{RawStompFrame, StompConnection};
use tests::faults::proxy::FaultProxy;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, LOGIN, unique_queue};
use tests::servers::carbon::CarbonCache;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

// Brokers.

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn every_broker_delivers_a_receipted_message() {
    for kind in BrokerKind::all() {
        let broker = BrokerServer::shared(kind);
        let queue = unique_queue("instruments");
        broker.connect().send(&queue, b"a.b 1 1700000000").unwrap();
        let message = consume_only_message(&broker, &queue);
        assert_eq!(message.body_text(), "a.b 1 1700000000", "{kind}");
    }
}

/// Takes one message off `queue`, and checks that the queue is empty after it.
fn consume_only_message(broker: &BrokerServer, queue: &str) -> RawStompFrame {
    let mut consumer = broker.connect();
    consumer.subscribe(queue, 10).unwrap();
    let message = consumer.read_message().unwrap();
    consumer.ack(&message).unwrap();
    consumer.disconnect().unwrap();

    let mut second_consumer = broker.connect();
    second_consumer.subscribe(queue, 10).unwrap();
    second_consumer
        .socket()
        .set_read_timeout(Some(Duration::from_millis(500)))
        .unwrap();
    let error = second_consumer.read_message().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WouldBlock, "an acknowledged message came again: {error}");
    message
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn every_broker_rejects_a_wrong_passcode_and_accepts_a_guest() {
    for kind in BrokerKind::all() {
        let broker = BrokerServer::shared(kind);
        let login_result =
            StompConnection::connect(broker.address(), &[("login", LOGIN), ("passcode", "wrong")]);
        assert!(login_result.is_err(), "{kind} took a wrong passcode");
        StompConnection::connect(broker.address(), &[]).unwrap();
    }
}

#[test]
fn rabbitmq_keeps_a_receipted_message_over_kill_and_stop() {
    keeps_a_receipted_message_over_kill_and_stop(BrokerKind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn rabbitmq4_keeps_a_receipted_message_over_kill_and_stop() {
    keeps_a_receipted_message_over_kill_and_stop(BrokerKind::RabbitMq4);
}

#[test]
fn activemq_keeps_a_receipted_message_over_kill_and_stop() {
    keeps_a_receipted_message_over_kill_and_stop(BrokerKind::ActiveMq);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn artemis_keeps_a_receipted_message_over_kill_and_stop() {
    keeps_a_receipted_message_over_kill_and_stop(BrokerKind::Artemis);
}

fn keeps_a_receipted_message_over_kill_and_stop(kind: BrokerKind) {
    let mut broker = BrokerServer::start(kind);
    let queue = unique_queue("instruments");

    // Each kind of shutdown uses its own message.
    for (method, shut_down) in
        [("kill -9", BrokerServer::kill as fn(&mut BrokerServer)), ("its stop", BrokerServer::stop)]
    {
        broker.connect().send(&queue, method.as_bytes()).unwrap();
        broker.wait_for_queue_on_disk(&queue);

        shut_down(&mut broker);
        assert!(TcpStream::connect(broker.address()).is_err(), "{kind} listens after {method}");

        broker.restart();
        // RabbitMQ accepts connections before it has recovered its queues. During that time, a new subscription
        // receives nothing, and a stop may lose a message.
        if matches!(kind, BrokerKind::RabbitMq | BrokerKind::RabbitMq4) {
            broker.rabbitmqctl(&["await_startup"]);
        }
        assert_eq!(consume_only_message(&broker, &queue).body_text(), method);
    }
}

#[test]
fn the_load_counts_only_receipted_points_when_its_broker_dies() {
    let broker = BrokerServer::shared(BrokerKind::ActiveMq);
    let link = FaultProxy::new(broker.address());
    let points = TestPoints::new("instruments.receipts", 10, 10_000);
    let progress = AtomicUsize::new(0);
    let load = StompLoadGenerator {
        destination: unique_queue("instruments"),
        lines_per_send: 10,
        window: 20,
    };

    link.disconnect_after(points.lines(0..4_000).len() as u64);
    let session = StompConnection::connect(link.address(), &[]);
    let outcome = load.run(session, &points, points.all(), &progress);

    assert!(outcome.error.is_some(), "the cut was not noticed");
    let confirmed_count = outcome.numbers().count();
    assert!(
        (1..4_000).contains(&confirmed_count),
        "{confirmed_count} of about 3,000 points receipted before the cut"
    );
    assert_eq!(progress.into_inner(), confirmed_count);
}

// Graphite.

#[test]
fn carbon_writes_and_whisper_reads_back() {
    let mut carbon = CarbonCache::start();
    let points = TestPoints::new("instruments.carbon", 200, 20_000);
    send_plaintext(carbon.address(), &points, 0..19_000).unwrap();
    carbon.whisper().wait_for_points(&points, 0..19_000, WAIT_TIMEOUT);
    assert_eq!(
        carbon.whisper().missing_points(&points, points.all()).len(),
        1_000,
        "points that were never sent are missing"
    );

    carbon.kill();
    carbon.restart();
    send_plaintext(carbon.address(), &points, 19_000..20_000).unwrap();
    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);

    carbon.stop();
    assert!(TcpStream::connect(carbon.address()).is_err(), "carbon listens after its stop");
}

#[test]
fn the_whisper_reader_agrees_with_whisper_fetch() {
    let mut carbon = CarbonCache::start();
    let points = TestPoints::new("instruments.fetch", 1, 60);
    send_plaintext(carbon.address(), &points, points.all()).unwrap();
    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);
    carbon.stop();

    let first = points.point(0);
    let last = points.point(59);
    let output = Command::new("/usr/bin/python3")
        .arg("/usr/bin/whisper-fetch")
        .args([format!("--from={}", first.timestamp - 1), format!("--until={}", last.timestamp)])
        .arg(carbon.whisper().metric_path(&first.name))
        .output()
        .unwrap();

    let expected: String = points
        .all()
        .map(|number| points.point(number))
        .map(|point| format!("{}\t{}.000000\n", point.timestamp, point.value))
        .collect();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), expected);
}
