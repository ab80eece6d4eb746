//! A full queue or a memory alarm on RabbitMQ stops a link. The link state shows this, and nothing is lost. When a
//! collector commits messages but cannot acknowledge them, the broker redelivers them and the collector deduplicates
//! them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

/// Several times the maximum reconnect backoff.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum number of lines in flight: 4 MiB of bodies, with bulky lines of about 1 kB.
const MAX_WINDOW_LINES: u64 = 4_500;

/// `us` sends to a broker called `hub`, and `eu` collects from it. Each has its own topology file, so that
/// each may reach the broker at another address.
struct BrokeredAgents {
    queue: String,
    sink: MockGraphite,
    deployment: Deployment,
}

impl BrokeredAgents {
    fn new() -> Self {
        Self {
            queue: unique_queue("trouble"),
            sink: MockGraphite::standalone(),
            deployment: Deployment::new("trouble", &["us", "eu"]),
        }
    }

    fn write_topology(&self, name: &str, hub: SocketAddr) -> PathBuf {
        self.deployment
            .topology()
            .queue(&self.queue)
            .broker("hub", hub, &[])
            .agent("us", &["forward: { to: hub }"])
            .agent("eu", &["collect: hub", &forward_to_graphite("sink", self.sink.address())])
            .write_as(name)
    }

    fn start_us(&self, hub: SocketAddr) -> PacketboatProcess {
        self.deployment
            .start_agent("us", &self.write_topology("us.yaml", hub))
    }

    fn start_eu(&self, hub: SocketAddr) -> PacketboatProcess {
        self.deployment
            .start_agent("eu", &self.write_topology("eu.yaml", hub))
    }

    /// Waits until all points are at the sink. Checks that there are at most `max_duplicates` duplicates.
    fn assert_all_delivered(&self, points: &TestPoints, max_duplicates: u64) {
        poll_until(WAIT_TIMEOUT, "all points at the sink", || {
            let missing = self.sink.ledger().compare(points, points.all()).missing.len();
            ok_if(missing == 0, missing)
        });

        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.altered, [0; 0]);
        assert!(comparison.duplicates <= max_duplicates, "{} copies", comparison.duplicates);
    }
}

/// Waits until the link between `agent` and the broker has this state.
fn wait_for_hub_link_state(agent: &PacketboatProcess, state: &str) {
    poll_until(WAIT_TIMEOUT, &format!("the link to be {state}"), || {
        let links = agent.status()["links"].clone();
        let hub = links
            .as_array()
            .unwrap()
            .iter()
            .find(|link| link["name"] == "hub")
            .unwrap();
        ok_if(hub["state"] == state, hub.clone())
    });
}

#[test]
fn a_full_queue_on_rabbitmq_is_shown_as_refused_and_drains_once_it_has_capacity() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let limit = r#"{"max-length": 20, "overflow": "reject-publish"}"#;
    broker.rabbitmqctl(&["set_policy", "short", "trouble", limit, "--apply-to", "queues"]);

    let mesh = BrokeredAgents::new();
    let mut us = mesh.start_us(broker.address());
    let points = TestPoints::bulky("full", 200, 5_000);
    send_plaintext(mesh.deployment.node("us").graphite_address(), &points, points.all()).unwrap();

    wait_for_hub_link_state(&us, "refused");
    let backlog = us.backlog("hub");
    assert!(backlog > 0);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0, "no batch is at fault");
    assert_eq!(us.metrics().get("packetboat_link_up{to=\"hub\"}"), Some(0.0));

    let mut eu = mesh.start_eu(broker.address());
    wait_for_empty_backlog(&us, "hub");
    wait_for_hub_link_state(&us, "up");

    mesh.assert_all_delivered(&points, MAX_WINDOW_LINES);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0);
    assert!(us.terminate(WAIT_TIMEOUT).success());
    assert!(eu.terminate(WAIT_TIMEOUT).success());
}

/// The full form continues until the receipt timeout expires and the link reconnects. RabbitMQ then accepts one batch
/// per connection.
#[test]
fn a_memory_alarm_on_rabbitmq_stops_receipts_and_nothing_is_lost() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let mesh = BrokeredAgents::new();
    let mut us = mesh.start_us(broker.address());
    let mut eu = mesh.start_eu(broker.address());

    let points = TestPoints::bulky("alarm", 200, 10_000);
    let half = points.count() / 2;
    send_plaintext(mesh.deployment.node("us").graphite_address(), &points, 0..half).unwrap();
    wait_for_empty_backlog(&us, "hub");

    broker.rabbitmqctl(&["set_vm_memory_high_watermark", "absolute", "1MB"]);
    poll_until(WAIT_TIMEOUT, "the alarm", || {
        let status = broker.rabbitmqctl(&["status", "--formatter", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let alarms = status["alarms"].as_array().map_or(0, Vec::len);
        ok_if(alarms > 0, alarms)
    });

    send_plaintext(mesh.deployment.node("us").graphite_address(), &points, half..points.count()).unwrap();
    // Heartbeats continue, so the session stays open.
    wait_for_hub_link_state(&us, "stalled");
    if short_or_full(false, true) {
        poll_until(WAIT_TIMEOUT, "another session", || {
            let reconnects = us.metrics().sum("packetboat_link_reconnects_total");
            ok_if(reconnects >= Some(1.0), format!("{reconnects:?}"))
        });
    }
    assert!(us.backlog("hub") > 0);

    broker.rabbitmqctl(&["set_vm_memory_high_watermark", "0.4"]);
    wait_for_empty_backlog(&us, "hub");

    mesh.assert_all_delivered(&points, MAX_WINDOW_LINES);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0);
    assert!(us.terminate(WAIT_TIMEOUT).success());
    assert!(eu.terminate(WAIT_TIMEOUT).success());
}

#[test]
fn messages_that_rabbitmq_redelivers_are_deduplicated() {
    assert_redeliveries_are_deduplicated(BrokerKind::RabbitMq);
}

#[test]
fn messages_that_activemq_redelivers_are_deduplicated() {
    assert_redeliveries_are_deduplicated(BrokerKind::ActiveMq);
}

/// Cuts the collector's connection to its broker in the middle of its ACKs, after its commits.
fn assert_redeliveries_are_deduplicated(kind: BrokerKind) {
    const POINTS_PER_ROUND: usize = 2_000;

    let broker = BrokerServer::shared(kind);
    let mesh = BrokeredAgents::new();
    let proxy = FaultProxy::new(broker.address());
    let mut us = mesh.start_us(broker.address());
    let mut eu = mesh.start_eu(proxy.address());

    // An ACK is about 30 bytes or more.
    let cut_offsets = [3, 40, 100, 333, 1_000];
    let points = TestPoints::incompressible("acks", cut_offsets.len() * POINTS_PER_ROUND + 1);
    for (round, cut_after) in cut_offsets.into_iter().enumerate() {
        wait_for_hub_link_state(&eu, "up");
        proxy.disconnect_after(cut_after);

        let numbers = round * POINTS_PER_ROUND..(round + 1) * POINTS_PER_ROUND;
        send_plaintext(mesh.deployment.node("us").graphite_address(), &points, numbers).unwrap();
        poll_until(WAIT_TIMEOUT, "the cut", || ok_if(proxy.is_disconnected(), proxy.bytes_up()));
        proxy.restore();
        wait_for_empty_backlog(&us, "hub");
    }

    // The last point queues behind the redeliveries.
    wait_for_hub_link_state(&eu, "up");
    send_plaintext(
        mesh.deployment.node("us").graphite_address(),
        &points,
        points.count() - 1..points.count(),
    )
    .unwrap();
    mesh.assert_all_delivered(&points, 0);

    wait_for_empty_backlog(&eu, "sink");
    let duplicate_batches = eu.metrics().sum("packetboat_duplicate_batches_total");
    assert!(duplicate_batches >= Some(1.0), "some batches were redelivered: {duplicate_batches:?}");
    mesh.assert_all_delivered(&points, 0);

    // No message is left on the queue, because the collector has acknowledged all of them in the end.
    assert!(eu.terminate(WAIT_TIMEOUT).success());
    let mut session = broker.connect();
    session.subscribe(&mesh.queue, 100).unwrap();
    session
        .socket()
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    while let Ok(message) = session.read_message() {
        assert!(message.header("packetboat-mark").is_some(), "a batch is left on the queue");
    }
    assert!(us.terminate(WAIT_TIMEOUT).success());
}
