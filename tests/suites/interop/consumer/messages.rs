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
    let drain = Plan::of(Broker::shared(kind), 1).subscribe();
    let points = Points::new(&format!("messages.{kind}"), 100, 10_000);
    let mut session = drain.broker.connect();
    let mut send = |body: &[u8]| session.send(&drain.queue, body).unwrap();
    for number in 0..10 {
        send(points.lines(number..number + 1).trim_end().as_bytes());
    }
    send(points.lines(10..100).as_bytes());
    send(points.lines(100..200).replace('\n', "\r\n").as_bytes());
    let bad = format!("no.value\n{}inf.value inf 1700000000\n\n", points.lines(200..201));
    send((bad + points.lines(201..300).trim_end()).as_bytes());
    send(b"all.bad 1 tomorrow\nall,bad one 1700000000");
    send(b"\xff\xfe 1 1700000000");
    send(b"");
    // More than fits into one batch.
    send(points.lines(300..10_000).as_bytes());

    let consumer = &drain.consumers[0];
    consumer.all_confirmed(&points);
    let rejects = consumer.rejects();
    let reasons: Vec<&str> = rejects.iter().map(|reject| reject["reason"].as_str().unwrap()).collect();
    assert_eq!(reasons, ["fields", "value", "timestamp", "value", "name"]);
    let lines: Vec<&str> = rejects.iter().map(|reject| reject["line"].as_str().unwrap()).collect();
    assert_eq!(
        lines[..4],
        ["no.value", "inf.value inf 1700000000", "all.bad 1 tomorrow", "all,bad one 1700000000"]
    );
    let sender = format!(" of {} at {}", drain.queue, drain.broker.address());
    assert!(
        rejects.iter().all(|reject| reject["sender"].as_str().unwrap().ends_with(&sender)),
        "{rejects:?}"
    );
    let rejected = consumer.process.metrics().sum("packetboat_rejected_metrics_total");
    assert_eq!(rejected, Some(5.0));
    drain.ends_empty();
}

#[test]
fn a_damaged_batch_becomes_one_dead_letter() {
    let drain = Plan::of(Broker::shared(Kind::RabbitMq), 1).subscribe();
    let points = Points::new("messages.wire", 1, 10);
    let body = points.lines(points.all());
    let mut session = drain.broker.connect();
    let mut send = |headers: &[(&str, &str)]| {
        let fixed = [("destination", &*drain.queue), ("receipt", "sent")];
        session.write("SEND", &[&fixed, headers].concat(), body.as_bytes()).unwrap();
        session.read_receipt().unwrap();
    };
    send(&[("packetboat-wire", "1"), ("packetboat-mesh", "test"), ("packetboat-crc", "00000000")]);
    send(&[]);

    let consumer = &drain.consumers[0];
    consumer.all_confirmed(&points);
    let rejects = consumer.rejects();
    let reasons: Vec<&str> = rejects.iter().map(|reject| reject["reason"].as_str().unwrap()).collect();
    assert!(reasons[0].contains("CRC32C"), "{reasons:?}");
    assert_eq!(reasons.len(), 1);
    assert!(rejects.iter().all(|reject| reject["line"] == body), "{rejects:?}");
    drain.ends_empty();
}

#[test]
fn batches_of_another_mesh_are_delivered_and_those_of_a_later_version_stay() {
    let mut drain = Plan::of(Broker::shared(Kind::RabbitMq), 1).subscribe();
    let points = Points::new("messages.meshes", 10, 100);
    let mut session = drain.broker.connect();
    let mut send = |headers: &[(&str, &str)], body: &[u8]| {
        let fixed = [("destination", &*drain.queue), ("receipt", "sent")];
        session.write("SEND", &[&fixed, headers].concat(), body).unwrap();
        session.read_receipt().unwrap();
    };
    send(&[("packetboat-wire", "3")], b"later");
    send(&[], points.lines(0..50).as_bytes());
    let other = of_another_mesh(points.lines(50..100));
    let headers: Vec<_> = other.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    send(&headers, &other.body);

    let consumer = &mut drain.consumers[0];
    consumer.all_confirmed(&points);
    assert_eq!(consumer.reconnects(), 0);
    let log = consumer.process.log();
    assert!(log.contains("wire version `3` is not supported: upgrade this node"), "{log}");
    assert!(log.contains("accepted metrics from another mesh") && log.contains("mesh=\"other\""), "{log}");
    assert!(consumer.process.terminate(LIMIT).success());
    session.subscribe(&drain.queue, 1).unwrap();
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
        let drain = Plan::of(Broker::shared(kind), 1).subscribe();
        let points = Points::new(&format!("messages.head.{kind}"), 10, 100);
        let mut session = drain.broker.connect();
        let (names, note): (Vec<String>, _) =
            ((0..100).map(|n| format!("note-{n}")).collect(), "x".repeat(4000));
        let mut headers = vec![("destination", &*drain.queue), ("receipt", "sent")];
        headers.extend(names.iter().map(|name| (name.as_str(), note.as_str())));
        session.write("SEND", &headers, points.lines(0..50).as_bytes()).unwrap();
        session.read_receipt().unwrap();
        session.send(&drain.queue, points.lines(50..100).as_bytes()).unwrap();
        drain.consumers[0].all_confirmed(&points);
        drain.ends_empty();
    }
}

fn of_another_mesh(lines: String) -> wire::Encoded {
    let label = Label::new("web", Epoch([7; 16]));
    let part = Part {
        seq: 1,
        lines: u32::try_from(lines.lines().count()).unwrap(),
        raw_bytes: u32::try_from(lines.len()).unwrap(),
        body: lines.into(),
        plain: None,
    };
    let batch =
        Batch { label: Some(label), encoding: Encoding::Plain, parts: vec![part], accepted_ms: 1..=1 };
    wire::encode(&batch, "other", "web", model::Encoding::Plain).unwrap()
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn an_agents_compressed_batches_and_plain_messages_share_a_queue() {
    for kind in Kind::all() {
        let (broker, queue) = (Broker::shared(kind), fresh_queue("zstd"));
        let scratch = Scratch::new("zstd");
        let entry = topology_entry("eu", broker.address(), &passcode_file(&scratch));
        let edge = Edge::start(scratch, &entry, &format!("{{ to: eu, queue: {queue}, encoding: zstd }}"));
        let points = Points::new(&format!("messages.zstd.{kind}"), 100, 20_000);
        plaintext(edge.graphite(), &points, 0..19_000).unwrap();
        edge.drained();
        let mut session = broker.connect();
        session.send(&queue, points.lines(19_000..20_000).as_bytes()).unwrap();
        the_first_message_is_compressed(session, &queue);

        let drain = Plan { queue, ..Plan::of(broker, 1) }.subscribe();
        drain.consumers[0].all_confirmed(&points);
        drain.ends_empty();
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
