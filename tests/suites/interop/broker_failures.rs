//! A full queue or a memory alarm on RabbitMQ stops a link. The link state shows this, and nothing is lost. When a
//! collector commits messages but cannot acknowledge them, the broker redelivers them and the collector deduplicates
//! them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::node::drained;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::servers::broker::{Broker, Kind, fresh_queue};
use tests::short_or_full;
use tests::wait::{until, when};

/// Several times the maximum reconnect backoff.
const LIMIT: Duration = Duration::from_secs(180);
/// Maximum number of lines in flight: 4 MiB of bodies, with bulky lines of about 1 kB.
const WINDOW_LINES_MAX: u64 = 4_500;

/// `us` sends to a broker called `hub`, and `eu` collects from it. Each has its own topology file, so that
/// each may reach the broker at another address.
struct BrokeredAgents {
    queue: String,
    sink: Sink,
    deployment: Deployment,
}

impl BrokeredAgents {
    fn new() -> Self {
        Self {
            queue: fresh_queue("trouble"),
            sink: Sink::alone(),
            deployment: Deployment::new("trouble", &["us", "eu"]),
        }
    }

    fn topology(&self, name: &str, hub: SocketAddr) -> PathBuf {
        self.deployment
            .topology()
            .queue(&self.queue)
            .broker("hub", hub, &[])
            .agent("us", &["forward: { to: hub }"])
            .agent("eu", &["collect: hub", &forward_to_graphite("sink", self.sink.address())])
            .write_as(name)
    }

    fn start_us(&self, hub: SocketAddr) -> Packetboat {
        self.deployment.start_agent("us", &self.topology("us.yaml", hub))
    }

    fn start_eu(&self, hub: SocketAddr) -> Packetboat {
        self.deployment.start_agent("eu", &self.topology("eu.yaml", hub))
    }

    /// Waits until all points are at the sink. Checks that there are at most `max_duplicates` duplicates.
    fn check(&self, points: &Points, max_duplicates: u64) {
        until(LIMIT, "all points at the sink", || {
            let missing = self.sink.ledger().compare(points, points.all()).missing.len();
            when(missing == 0, missing)
        });

        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.altered, [0; 0]);
        assert!(comparison.duplicates <= max_duplicates, "{} copies", comparison.duplicates);
    }
}

/// Waits until the link between `agent` and the broker has this state.
fn wait_for_hub(agent: &Packetboat, state: &str) {
    until(LIMIT, &format!("the link to be {state}"), || {
        let links = agent.status()["links"].clone();
        let hub = links.as_array().unwrap().iter().find(|link| link["name"] == "hub").unwrap();
        when(hub["state"] == state, hub.clone())
    });
}

#[test]
fn a_full_queue_on_rabbitmq_is_shown_as_refused_and_drains_once_there_is_room() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let limit = r#"{"max-length": 20, "overflow": "reject-publish"}"#;
    broker.control(&["set_policy", "short", "trouble", limit, "--apply-to", "queues"]);

    let mesh = BrokeredAgents::new();
    let mut us = mesh.start_us(broker.address());
    let points = Points::bulky("full", 200, 5_000);
    plaintext(mesh.deployment.node("us").graphite(), &points, points.all()).unwrap();

    wait_for_hub(&us, "refused");
    let backlog = us.backlog("hub");
    assert!(backlog > 0);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0, "no batch is at fault");
    assert_eq!(us.metrics().get("packetboat_link_up{to=\"hub\"}"), Some(0.0));

    let mut eu = mesh.start_eu(broker.address());
    drained(&us, "hub");
    wait_for_hub(&us, "up");

    mesh.check(&points, WINDOW_LINES_MAX);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0);
    assert!(us.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

/// The full form continues until the receipt timeout expires and the link reconnects. RabbitMQ then accepts one batch
/// per connection.
#[test]
fn a_memory_alarm_on_rabbitmq_stops_receipts_and_nothing_is_lost() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let mesh = BrokeredAgents::new();
    let mut us = mesh.start_us(broker.address());
    let mut eu = mesh.start_eu(broker.address());

    let points = Points::bulky("alarm", 200, 10_000);
    let half = points.count() / 2;
    plaintext(mesh.deployment.node("us").graphite(), &points, 0..half).unwrap();
    drained(&us, "hub");

    broker.control(&["set_vm_memory_high_watermark", "absolute", "1MB"]);
    until(LIMIT, "the alarm", || {
        let status = broker.control(&["status", "--formatter", "json"]);
        let status: serde_json::Value = serde_json::from_str(&status).unwrap();
        let alarms = status["alarms"].as_array().map_or(0, Vec::len);
        when(alarms > 0, alarms)
    });

    plaintext(mesh.deployment.node("us").graphite(), &points, half..points.count()).unwrap();
    // Heartbeats continue, so the session stays open.
    wait_for_hub(&us, "stalled");
    if short_or_full(false, true) {
        until(LIMIT, "another session", || {
            let reconnects = us.metrics().sum("packetboat_link_reconnects_total");
            when(reconnects >= Some(1.0), format!("{reconnects:?}"))
        });
    }
    assert!(us.backlog("hub") > 0);

    broker.control(&["set_vm_memory_high_watermark", "0.4"]);
    drained(&us, "hub");

    mesh.check(&points, WINDOW_LINES_MAX);
    assert_eq!(us.link_status("hub")["aside"]["lines"], 0);
    assert!(us.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

#[test]
fn messages_that_rabbitmq_redelivers_are_taken_once() {
    acknowledgements_are_cut(Kind::RabbitMq);
}

#[test]
fn messages_that_activemq_redelivers_are_taken_once() {
    acknowledgements_are_cut(Kind::ActiveMq);
}

/// Cuts the collector's connection to its broker in the middle of its ACKs, after its commits.
fn acknowledgements_are_cut(kind: Kind) {
    const POINTS_PER_ROUND: usize = 2_000;

    let broker = Broker::shared(kind);
    let mesh = BrokeredAgents::new();
    let proxy = Proxy::before(broker.address());
    let mut us = mesh.start_us(broker.address());
    let mut eu = mesh.start_eu(proxy.address());

    // An ACK is about 30 bytes or more.
    let cut_offsets = [3, 40, 100, 333, 1_000];
    let points = Points::bulky("acks", 200, cut_offsets.len() * POINTS_PER_ROUND + 1);
    for (round, cut_after) in cut_offsets.into_iter().enumerate() {
        wait_for_hub(&eu, "up");
        proxy.cut_after(cut_after);

        let numbers = round * POINTS_PER_ROUND..(round + 1) * POINTS_PER_ROUND;
        plaintext(mesh.deployment.node("us").graphite(), &points, numbers).unwrap();
        until(LIMIT, "the cut", || when(proxy.is_cut(), proxy.bytes_up()));
        proxy.restore();
        drained(&us, "hub");
    }

    // The last point queues behind the redeliveries.
    wait_for_hub(&eu, "up");
    plaintext(mesh.deployment.node("us").graphite(), &points, points.count() - 1..points.count()).unwrap();
    mesh.check(&points, 0);

    drained(&eu, "sink");
    let duplicate_batches = eu.metrics().sum("packetboat_duplicate_batches_total");
    assert!(duplicate_batches >= Some(1.0), "some batches were redelivered: {duplicate_batches:?}");
    mesh.check(&points, 0);

    // No message is left on the queue, because the collector has acknowledged all of them in the end.
    assert!(eu.terminate(LIMIT).success());
    let mut session = broker.connect();
    session.subscribe(&mesh.queue, 100).unwrap();
    session.socket().set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    while let Ok(message) = session.message() {
        assert!(message.header("packetboat-mark").is_some(), "a batch is left on the queue");
    }
    assert!(us.terminate(LIMIT).success());
}
