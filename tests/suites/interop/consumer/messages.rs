//! Message formats: one line or many, a mix of valid and invalid lines, pure garbage, and an agent's batches.

use forwarder::{Batch, Encoding, Epoch, Label, Part, wire};
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::consumer_group::{LIMIT, Plan};
use tests::deployment::running_agent::Edge;
use tests::points::Points;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use topology::model;

#[test]
fn good_lines_arrive_and_bad_ones_are_set_aside_from_rabbitmq() {
    good_lines_arrive_and_bad_ones_are_set_aside(Kind::RabbitMq);
}

#[test]
fn good_lines_arrive_and_bad_ones_are_set_aside_from_activemq() {
    good_lines_arrive_and_bad_ones_are_set_aside(Kind::ActiveMq);
}

fn good_lines_arrive_and_bad_ones_are_set_aside(kind: Kind) {
    let group = Plan::of(Broker::shared(kind), 1).subscribe();
    let points = Points::new(&format!("messages.{kind}"), 100, 10_000);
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
    consumer.all_confirmed(&points);

    let dead_letters = consumer.rejects();
    let reasons: Vec<&str> = dead_letters.iter().map(|letter| letter["reason"].as_str().unwrap()).collect();
    assert_eq!(reasons, ["fields", "value", "timestamp", "value", "name"]);
    let lines: Vec<&str> = dead_letters.iter().map(|letter| letter["line"].as_str().unwrap()).collect();
    assert_eq!(
        lines[..4],
        ["no.value", "inf.value inf 1700000000", "all.bad 1 tomorrow", "all,bad one 1700000000"]
    );

    let sender = format!(" of {} at {}", group.queue, group.broker.address());
    assert!(
        dead_letters.iter().all(|letter| letter["sender"].as_str().unwrap().ends_with(&sender)),
        "{dead_letters:?}"
    );

    let rejected_count = consumer.process.metrics().sum("packetboat_rejected_metrics_total");
    assert_eq!(rejected_count, Some(5.0));
    group.ends_empty();
}

#[test]
fn a_damaged_batch_becomes_one_dead_letter() {
    let group = Plan::of(Broker::shared(Kind::RabbitMq), 1).subscribe();
    let points = Points::new("messages.wire", 1, 10);
    let body = points.lines(points.all());
    let mut session = group.broker.connect();
    let mut send = |headers: &[(&str, &str)]| {
        let common_headers = [("destination", &*group.queue), ("receipt", "sent")];
        session.write("SEND", &[&common_headers, headers].concat(), body.as_bytes()).unwrap();
        session.read_receipt().unwrap();
    };

    send(&[("packetboat-wire", "1"), ("packetboat-mesh", "test"), ("packetboat-crc", "00000000")]);
    send(&[]);

    let consumer = &group.consumers[0];
    consumer.all_confirmed(&points);
    let dead_letters = consumer.rejects();
    let reasons: Vec<&str> = dead_letters.iter().map(|letter| letter["reason"].as_str().unwrap()).collect();
    assert!(reasons[0].contains("CRC32C"), "{reasons:?}");
    assert_eq!(reasons.len(), 1);
    assert!(dead_letters.iter().all(|letter| letter["line"] == body), "{dead_letters:?}");
    group.ends_empty();
}

#[test]
fn batches_of_another_mesh_are_delivered_and_those_of_a_later_version_stay() {
    let mut group = Plan::of(Broker::shared(Kind::RabbitMq), 1).subscribe();
    let points = Points::new("messages.meshes", 10, 100);
    let mut session = group.broker.connect();
    let mut send = |headers: &[(&str, &str)], body: &[u8]| {
        let common_headers = [("destination", &*group.queue), ("receipt", "sent")];
        session.write("SEND", &[&common_headers, headers].concat(), body).unwrap();
        session.read_receipt().unwrap();
    };

    send(&[("packetboat-wire", "3")], b"later");
    send(&[], points.lines(0..50).as_bytes());
    let foreign_batch = of_another_mesh(points.lines(50..100));
    let headers: Vec<_> = foreign_batch.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    send(&headers, &foreign_batch.body);

    let consumer = &mut group.consumers[0];
    consumer.all_confirmed(&points);
    assert_eq!(consumer.reconnects(), 0);
    let log = consumer.process.log();
    assert!(log.contains("wire version `3` is not supported: upgrade this node"), "{log}");
    assert!(log.contains("accepted metrics from another mesh") && log.contains("mesh=\"other\""), "{log}");

    assert!(consumer.process.terminate(LIMIT).success());
    session.subscribe(&group.queue, 1).unwrap();
    let message = session.message().unwrap();
    assert_eq!(message.text(), "later");
    session.ack(&message).unwrap();
    session.disconnect().unwrap();
}

/// A broker forwards all of a producer's headers. It would redeliver the message forever if the consumer rejected it.
#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn a_message_with_very_large_headers_is_delivered() {
    for kind in Kind::all() {
        let group = Plan::of(Broker::shared(kind), 1).subscribe();
        let points = Points::new(&format!("messages.head.{kind}"), 10, 100);
        let mut session = group.broker.connect();

        let names: Vec<String> = (0..100).map(|number| format!("note-{number}")).collect();
        let note = "x".repeat(4000);
        let mut headers = vec![("destination", &*group.queue), ("receipt", "sent")];
        headers.extend(names.iter().map(|name| (name.as_str(), note.as_str())));

        session.write("SEND", &headers, points.lines(0..50).as_bytes()).unwrap();
        session.read_receipt().unwrap();
        session.send(&group.queue, points.lines(50..100).as_bytes()).unwrap();

        group.consumers[0].all_confirmed(&points);
        group.ends_empty();
    }
}

fn of_another_mesh(lines: String) -> wire::Encoded {
    let origin = Label::new("web", Epoch([7; 16]));
    let part = Part {
        seq: 1,
        lines: u32::try_from(lines.lines().count()).unwrap(),
        raw_bytes: u32::try_from(lines.len()).unwrap(),
        body: lines.into(),
        plain: None,
    };
    let batch =
        Batch { label: Some(origin), encoding: Encoding::Plain, parts: vec![part], accepted_ms: 1..=1 };

    wire::encode(&batch, "other", "web", model::Encoding::Plain).unwrap()
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn an_agents_compressed_batches_and_plain_messages_share_a_queue() {
    for kind in Kind::all() {
        let broker = Broker::shared(kind);
        let queue = fresh_queue("zstd");
        let scratch = Scratch::new("zstd");
        let entry = topology_entry("eu", broker.address(), &passcode_file(&scratch));
        let edge = Edge::start(scratch, &entry, &format!("{{ to: eu, queue: {queue}, encoding: zstd }}"));

        let points = Points::new(&format!("messages.zstd.{kind}"), 100, 20_000);
        plaintext(edge.graphite(), &points, 0..19_000).unwrap();
        edge.drained();

        let mut session = broker.connect();
        session.send(&queue, points.lines(19_000..20_000).as_bytes()).unwrap();
        the_first_message_is_compressed(session, &queue);

        let group = Plan { queue, ..Plan::of(broker, 1) }.subscribe();
        group.consumers[0].all_confirmed(&points);
        group.ends_empty();
    }
}

/// Checks the first message, and leaves it on the queue.
fn the_first_message_is_compressed(mut session: Stomp, queue: &str) {
    session.subscribe(queue, 1).unwrap();
    let message = session.message().unwrap();
    assert_eq!(message.header("content-encoding"), Some("zstd"), "{message:?}");
    assert_eq!(message.header("packetboat-wire"), Some("1"), "{message:?}");
    session.disconnect().unwrap();
}
