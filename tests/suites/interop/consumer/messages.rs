//! Message formats: one line or many, a mix of valid and invalid lines, pure garbage, and an agent's batches.

use forwarder::{Batch, BatchEncoding, BatchOrigin, BatchPart, Epoch, wire};
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::consumer_group::{ConsumerGroupConfig, WAIT_TIMEOUT};
use tests::deployment::running_agent::RunningAgent;
use tests::points::TestPoints;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};
use topology::model;

#[test]
fn good_lines_arrive_and_bad_ones_are_set_aside_from_rabbitmq() {
    good_lines_arrive_and_bad_ones_are_set_aside(BrokerKind::RabbitMq);
}

#[test]
fn good_lines_arrive_and_bad_ones_are_set_aside_from_activemq() {
    good_lines_arrive_and_bad_ones_are_set_aside(BrokerKind::ActiveMq);
}

fn good_lines_arrive_and_bad_ones_are_set_aside(kind: BrokerKind) {
    let group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 1).start_and_subscribe();
    let points = TestPoints::new(&format!("messages.{kind}"), 100, 10_000);
    let mut session = group.broker.connect();
    let mut send = |body: &[u8]| session.send(&group.queue, body).unwrap();

    for number in 0..10 {
        send(points.lines(number..number + 1).trim_end().as_bytes());
    }
    send(points.lines(10..100).as_bytes());
    send(points.lines(100..200).replace('\n', "\r\n").as_bytes());
    let mixed_lines = format!("no.value\n{}inf.value inf 1700000000\n\n", points.lines(200..201));
    send((mixed_lines + points.lines(201..300).trim_end()).as_bytes());
    send(b"all.bad 1 tomorrow\nall,bad one 1700000000");
    send(b"\xff\xfe 1 1700000000");
    send(b"");
    // More than fits into one batch.
    send(points.lines(300..10_000).as_bytes());

    let consumer = &group.consumers[0];
    consumer.wait_for_all_confirmed(&points);

    let dead_letters = consumer.read_dead_letters();
    let reasons: Vec<&str> = dead_letters
        .iter()
        .map(|letter| letter["reason"].as_str().unwrap())
        .collect();
    assert_eq!(reasons, ["fields", "value", "timestamp", "value", "name"]);
    let lines: Vec<&str> = dead_letters
        .iter()
        .map(|letter| letter["line"].as_str().unwrap())
        .collect();
    assert_eq!(
        lines[..4],
        ["no.value", "inf.value inf 1700000000", "all.bad 1 tomorrow", "all,bad one 1700000000"]
    );

    let sender = format!(" of {} at {}", group.queue, group.broker.address());
    assert!(
        dead_letters
            .iter()
            .all(|letter| letter["sender"].as_str().unwrap().ends_with(&sender)),
        "{dead_letters:?}"
    );

    let rejected_count = consumer.process.metrics().sum("packetboat_rejected_metrics_total");
    assert_eq!(rejected_count, Some(5.0));
    group.stop_and_assert_empty();
}

#[test]
fn a_damaged_batch_becomes_one_dead_letter() {
    let group = ConsumerGroupConfig::new(BrokerServer::shared(BrokerKind::RabbitMq), 1).start_and_subscribe();
    let points = TestPoints::new("messages.wire", 1, 10);
    let body = points.lines(points.all());
    let mut session = group.broker.connect();
    let mut send = |headers: &[(&str, &str)]| {
        let common_headers = [("destination", &*group.queue), ("receipt", "sent")];
        session
            .write_frame("SEND", &[&common_headers, headers].concat(), body.as_bytes())
            .unwrap();
        session.read_receipt().unwrap();
    };

    send(&[("packetboat-wire", "1"), ("packetboat-mesh", "test"), ("packetboat-crc", "00000000")]);
    send(&[]);

    let consumer = &group.consumers[0];
    consumer.wait_for_all_confirmed(&points);
    let dead_letters = consumer.read_dead_letters();
    let reasons: Vec<&str> = dead_letters
        .iter()
        .map(|letter| letter["reason"].as_str().unwrap())
        .collect();
    assert!(reasons[0].contains("CRC32C"), "{reasons:?}");
    assert_eq!(reasons.len(), 1);
    assert!(dead_letters.iter().all(|letter| letter["line"] == body), "{dead_letters:?}");
    group.stop_and_assert_empty();
}

#[test]
fn batches_of_another_mesh_are_delivered_and_those_of_a_later_version_stay() {
    let mut group =
        ConsumerGroupConfig::new(BrokerServer::shared(BrokerKind::RabbitMq), 1).start_and_subscribe();
    let points = TestPoints::new("messages.meshes", 10, 100);
    let mut session = group.broker.connect();
    let mut send = |headers: &[(&str, &str)], body: &[u8]| {
        let common_headers = [("destination", &*group.queue), ("receipt", "sent")];
        session
            .write_frame("SEND", &[&common_headers, headers].concat(), body)
            .unwrap();
        session.read_receipt().unwrap();
    };

    send(&[("packetboat-wire", "4")], b"later");
    send(&[], points.lines(0..50).as_bytes());
    let foreign_batch = encode_batch_from_other_mesh(points.lines(50..100));
    let headers: Vec<_> = foreign_batch
        .headers
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    send(&headers, &foreign_batch.body);

    let consumer = &mut group.consumers[0];
    consumer.wait_for_all_confirmed(&points);
    assert_eq!(consumer.reconnects(), 0);
    let log = consumer.process.log();
    assert!(log.contains("wire version `4` is not supported: upgrade this node"), "{log}");
    assert!(log.contains("accepted metrics from another mesh") && log.contains("mesh=\"other\""), "{log}");

    assert!(consumer.process.terminate(WAIT_TIMEOUT).success());
    session.subscribe(&group.queue, 1).unwrap();
    let message = session.read_message().unwrap();
    assert_eq!(message.body_text(), "later");
    session.ack(&message).unwrap();
    session.disconnect().unwrap();
}

/// A broker forwards all of a producer's headers. It would redeliver the message forever if the consumer rejected it.
#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn a_message_with_very_large_headers_is_delivered() {
    for kind in BrokerKind::all() {
        let group = ConsumerGroupConfig::new(BrokerServer::shared(kind), 1).start_and_subscribe();
        let points = TestPoints::new(&format!("messages.head.{kind}"), 10, 100);
        let mut session = group.broker.connect();

        let names: Vec<String> = (0..100).map(|number| format!("note-{number}")).collect();
        let note = "x".repeat(4000);
        let mut headers = vec![("destination", &*group.queue), ("receipt", "sent")];
        headers.extend(names.iter().map(|name| (name.as_str(), note.as_str())));

        session
            .write_frame("SEND", &headers, points.lines(0..50).as_bytes())
            .unwrap();
        session.read_receipt().unwrap();
        session.send(&group.queue, points.lines(50..100).as_bytes()).unwrap();

        group.consumers[0].wait_for_all_confirmed(&points);
        group.stop_and_assert_empty();
    }
}

fn encode_batch_from_other_mesh(lines: String) -> wire::WireEncodedBatch {
    let origin = BatchOrigin::new("web", Epoch([7; 16]));
    let part = BatchPart {
        seq: 1,
        lines: u32::try_from(lines.lines().count()).unwrap(),
        raw_bytes: u32::try_from(lines.len()).unwrap(),
        body: lines.into(),
        plain: None,
    };
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: 1..=1,
    };

    wire::encode(&batch, "other", "web", model::LinkEncoding::Plain).unwrap()
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn an_agents_compressed_batches_and_plain_messages_share_a_queue() {
    for kind in BrokerKind::all() {
        let broker = BrokerServer::shared(kind);
        let queue = unique_queue("zstd");
        let scratch = ScratchDir::new("zstd");
        let entry = topology_entry("eu", broker.address(), &write_passcode_file(&scratch));
        let edge =
            RunningAgent::start(scratch, &entry, &format!("{{ to: eu, queue: {queue}, encoding: zstd }}"));

        let points = TestPoints::new(&format!("messages.zstd.{kind}"), 100, 20_000);
        send_plaintext(edge.graphite_address(), &points, 0..19_000).unwrap();
        edge.wait_for_empty_backlog();

        let mut session = broker.connect();
        session.send(&queue, points.lines(19_000..20_000).as_bytes()).unwrap();
        assert_first_message_is_compressed(session, &queue);

        let group =
            ConsumerGroupConfig { queue, ..ConsumerGroupConfig::new(broker, 1) }.start_and_subscribe();
        group.consumers[0].wait_for_all_confirmed(&points);
        group.stop_and_assert_empty();
    }
}

/// Checks the first message, and leaves it on the queue.
fn assert_first_message_is_compressed(mut session: StompConnection, queue: &str) {
    session.subscribe(queue, 1).unwrap();
    let message = session.read_message().unwrap();
    assert_eq!(message.header("content-encoding"), Some("zstd"), "{message:?}");
    assert_eq!(message.header("packetboat-wire"), Some("1"), "{message:?}");
    session.disconnect().unwrap();
}
