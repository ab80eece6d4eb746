//! Third-party STOMP clients work unchanged. They send metrics to an agent, and consume them from the brokers that it
//! forwards to.

mod client;
mod session;
mod subscriber;
mod tls;

use std::time::Duration;

use tests::deployment::running_agent::RunningAgent;
use tests::mocks::graphite::MockGraphite;
use tests::points::{TestPoints, now_seconds};
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};
use tests::wait::{ok_if, poll_until};

use client::ThirdPartyClient;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POINTS: usize = 200;
/// Artemis is excluded: these clients subscribe without a subscription type, so it would queue nothing for them.
const BROKERS: [BrokerKind; 2] = [BrokerKind::RabbitMq, BrokerKind::ActiveMq];
/// A tagged name with multi-byte characters.
const TAGGED_NAME: &str = "interop.größe;ort=Köln";

#[test]
fn the_classic_ruby_scripts_work_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Ruby);
}

#[test]
fn pythons_client_works_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Python);
}

#[test]
fn perls_client_works_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Perl);
}

#[test]
fn phps_client_works_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Php);
}

#[test]
fn the_tokio_stomp_client_works_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Rust);
}

#[test]
fn nodes_client_works_unchanged() {
    lines_arrive_once_and_intact(ThirdPartyClient::Node);
}

/// The client sends all lines to the agent, which forwards them to both brokers. At each broker, the client
/// consumes the lines and writes them into a Graphite.
fn lines_arrive_once_and_intact(client: ThirdPartyClient) {
    let scratch = ScratchDir::new(client.name());
    let passcode_file = write_passcode_file(&scratch);
    let queue = unique_queue("interop");
    let brokers = BROKERS.map(BrokerServer::shared);

    let entry =
        |broker: &BrokerServer| topology_entry(&broker.kind().to_string(), broker.address(), &passcode_file);
    let link = |kind: BrokerKind| format!("{{ to: {kind}, queue: {queue} }}");
    let forward = format!("[{}]", BROKERS.map(link).join(", "));
    let edge = RunningAgent::start(scratch, &brokers.each_ref().map(entry).concat(), &forward);
    let consumers = brokers
        .each_ref()
        .map(|broker| BrokerConsumer::new(client, broker, &queue, edge.scratch()));

    let points = TestPoints::new(&format!("interop.{}", client.name()), POINTS, POINTS);
    let timestamp = now_seconds();
    let tagged = format!("{TAGGED_NAME} -1.5e3 {timestamp}\n");
    client.produce(&edge, &(points.lines(points.all()) + &tagged));

    for consumer in consumers {
        consumer.assert_delivered_once(&points, timestamp);
    }
    edge.wait_for_empty_backlog();
    let accepted = edge
        .agent
        .metrics()
        .get("packetboat_accepted_metrics_total{input=\"stomp\"}");
    assert_eq!(accepted, Some((POINTS + 1) as f64));
}

/// The consumer of one broker, and its Graphite.
struct BrokerConsumer {
    consumer: ChildProcess,
    sink: MockGraphite,
}

impl BrokerConsumer {
    fn new(client: ThirdPartyClient, broker: &BrokerServer, queue: &str, scratch: &ScratchDir) -> Self {
        let sink = MockGraphite::standalone();
        let name = broker.kind().to_string();
        Self {
            consumer: client.consume(&name, broker.address(), queue, sink.address(), scratch),
            sink,
        }
    }

    fn assert_delivered_once(mut self, points: &TestPoints, timestamp: i64) {
        let ledger = self.sink.ledger();
        poll_until(WAIT_TIMEOUT, &format!("all lines from the {}", self.consumer.name()), || {
            if let Some(status) = self.consumer.exit_status() {
                panic!("the {} ended with {status}: {}", self.consumer.name(), self.consumer.log());
            }
            ok_if(ledger.distinct_count() == points.count() + 1, ledger.distinct_count())
        });

        let comparison = ledger.compare(points, points.all());
        assert_eq!(comparison.missing, [0; 0]);
        assert_eq!(comparison.altered, [0; 0]);
        assert_eq!(comparison.duplicates, 0);
        assert_eq!((comparison.unexpected, ledger.arrival_count(TAGGED_NAME, timestamp)), (1, 1));
        assert_eq!(ledger.malformed_lines(), [""; 0]);
    }
}
