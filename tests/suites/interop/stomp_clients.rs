//! Third-party STOMP clients work unchanged. They send metrics to an agent, and consume them from the brokers that it
//! forwards to.

mod client;
mod session;
mod subscriber;
mod tls;

use std::time::Duration;

use tests::deployment::running_agent::Edge;
use tests::mocks::graphite::Sink;
use tests::points::{Points, now_seconds};
use tests::process::Process;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use tests::wait::{until, when};

use client::Client;

const LIMIT: Duration = Duration::from_secs(60);
const POINTS: usize = 200;
/// Artemis is excluded: these clients subscribe without a subscription type, so it would queue nothing for them.
const BROKERS: [Kind; 2] = [Kind::RabbitMq, Kind::ActiveMq];
/// A tagged name with multi-byte characters.
const TAGGED: &str = "interop.größe;ort=Köln";

#[test]
fn the_classic_ruby_scripts_work_unchanged() {
    lines_arrive_once_and_intact(Client::Ruby);
}

#[test]
fn pythons_client_works_unchanged() {
    lines_arrive_once_and_intact(Client::Python);
}

#[test]
fn perls_client_works_unchanged() {
    lines_arrive_once_and_intact(Client::Perl);
}

#[test]
fn phps_client_works_unchanged() {
    lines_arrive_once_and_intact(Client::Php);
}

#[test]
fn the_tokio_stomp_client_works_unchanged() {
    lines_arrive_once_and_intact(Client::Rust);
}

#[test]
fn nodes_client_works_unchanged() {
    lines_arrive_once_and_intact(Client::Node);
}

/// The client sends all lines to the agent, which forwards them to both brokers. At each broker, the client
/// consumes the lines and writes them into a Graphite.
fn lines_arrive_once_and_intact(client: Client) {
    let scratch = Scratch::new(client.name());
    let passcode_file = passcode_file(&scratch);
    let queue = fresh_queue("interop");
    let brokers = BROKERS.map(Broker::shared);

    let entry =
        |broker: &Broker| topology_entry(&broker.kind().to_string(), broker.address(), &passcode_file);
    let link = |kind: Kind| format!("{{ to: {kind}, queue: {queue} }}");
    let forward = format!("[{}]", BROKERS.map(link).join(", "));
    let edge = Edge::start(scratch, &brokers.each_ref().map(entry).concat(), &forward);
    let consumers =
        brokers.each_ref().map(|broker| BrokerConsumer::new(client, broker, &queue, edge.scratch()));

    let points = Points::new(&format!("interop.{}", client.name()), 50, POINTS);
    let timestamp = now_seconds();
    let tagged = format!("{TAGGED} -1.5e3 {timestamp}\n");
    client.produce(&edge, &(points.lines(points.all()) + &tagged));

    for consumer in consumers {
        consumer.check(&points, timestamp);
    }
    edge.drained();
    let accepted = edge.agent.metrics().get("packetboat_accepted_metrics_total{input=\"stomp\"}");
    assert_eq!(accepted, Some((POINTS + 1) as f64));
}

/// The consumer of one broker, and its Graphite.
struct BrokerConsumer {
    consumer: Process,
    sink: Sink,
}

impl BrokerConsumer {
    fn new(client: Client, broker: &Broker, queue: &str, scratch: &Scratch) -> Self {
        let sink = Sink::alone();
        let name = broker.kind().to_string();
        Self { consumer: client.consume(&name, broker.address(), queue, sink.address(), scratch), sink }
    }

    fn check(mut self, points: &Points, timestamp: i64) {
        let ledger = self.sink.ledger();
        until(LIMIT, &format!("all lines from the {}", self.consumer.name()), || {
            if let Some(status) = self.consumer.ended() {
                panic!("the {} ended with {status}: {}", self.consumer.name(), self.consumer.log());
            }
            when(ledger.distinct() == points.count() + 1, ledger.distinct())
        });

        let comparison = ledger.compare(points, points.all());
        assert_eq!(comparison.missing, [0; 0]);
        assert_eq!(comparison.altered, [0; 0]);
        assert_eq!(comparison.duplicates, 0);
        assert_eq!((comparison.strangers, ledger.times(TAGGED, timestamp)), (1, 1));
        assert_eq!(ledger.bad(), [""; 0]);
    }
}
