//! The messages that each release has left in a broker queue are delivered. `tests/fixtures/released/messages.py`
//! defines their contents.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};
use tests::wait::{ok_if, poll_until};

use super::mesh::{CONSUMER, LIMIT, MixedVersionMesh};
use super::versions::{Version, at_once, commits, folder};

/// Plaintext metrics per encoding.
const LINES: usize = 100;
const TIMESTAMP: i64 = 1_700_000_000;

#[test]
fn the_queued_messages_of_every_release_are_delivered() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    at_once(commits().into_iter().map(|commit| (commit.clone(), commit)), |commit| {
        let json = std::fs::read(folder().join(commit).join("messages.json")).unwrap();
        let messages: Vec<Value> = serde_json::from_slice(&json).unwrap();
        let queue = unique_queue("released");
        publish(&broker, &queue, &messages);

        let mesh = MixedVersionMesh::new(&[CONSUMER]);
        let entry = topology_entry("mq", broker.address(), &write_passcode_file(mesh.deployment.scratch()));
        let topology = format!("{}queue: {queue}\nbrokers:\n{entry}", mesh.topology_with_consumer(&[], "mq"));
        let consumer = mesh.start(CONSUMER, &Version::today(), &topology);

        let names = expected_names(&messages);
        assert!(names.len() >= 2 * LINES);
        poll_until(LIMIT, "all metrics in Graphite", || {
            let missing = names
                .iter()
                .find(|name| mesh.sink.ledger().arrival_count(name, TIMESTAMP) == 0);
            ok_if(missing.is_none(), format!("{missing:?}"))
        });
        assert_eq!(consumer.status()["spool"]["rejects"], 0);
    });
}

fn publish(broker: &BrokerServer, queue: &str, messages: &[Value]) {
    let mut connection = broker.connect();
    for message in messages {
        let mut headers = vec![("destination", queue), ("receipt", "sent")];
        for (name, value) in message["headers"].as_object().unwrap() {
            headers.push((name, value.as_str().unwrap()));
        }

        let body = BASE64_STANDARD.decode(message["body"].as_str().unwrap()).unwrap();
        connection.write_frame("SEND", &headers, &body).unwrap();
        connection.read_receipt().unwrap();
    }
}

/// Each agent is named after its encoding. Its batch with one line is from remote write.
fn expected_names(messages: &[Value]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for headers in messages.iter().map(|message| &message["headers"]) {
        let Some(encoding) = headers["packetboat-origin"].as_str() else {
            continue;
        };
        if headers["packetboat-count"] == "1" {
            names.insert(format!("written_{encoding}"));
        } else {
            names.extend((0..LINES).map(|number| format!("{encoding}.{number}")));
        }
    }
    names
}
