//! Between agents, nothing is lost or duplicated (I9, I10, I23). Each round kills the sender, the receiver or the link
//! at a random moment, while the receiver's own upstream is down. The test checks the receiver's spool by sequence
//! number and by line. It then restores the upstream, and checks the metrics that arrive through a broker and a
//! consumer. Each series has one point, so no correction follows a backlog.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tests::checks::ledger::LedgerComparison;
use tests::clients::load::send_plaintext;
use tests::deployment::{AgentEntry, Deployment, graphite_output};
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::wait::{ok_if, poll_until};
use tests::{seeded_rng, short_or_full};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POINT_COUNT: usize = 100_000;
/// The points go to the receiver, and all other metrics wait.
const SENDER_FORWARD_SETTING: &str =
    "forward: [{ to: receiver, match: once.** }, { name: rest, to: \"graphite://127.0.0.1:1\" }]";
/// The points are sent in this many parts, interleaved with other metrics.
const SEND_PART_COUNT: usize = 10;

/// How batches cross the link between the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferMode {
    /// The receiver connects and subscribes, as when a DMZ is drained from the inside.
    Collected,
    /// The sender connects. Its link has a `match`, so the receiver sees gaps in the sequence numbers.
    Forwarded,
}

/// The part that fails in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailingComponent {
    Sender,
    Receiver,
    Link,
}

#[test]
fn collected_lines_arrive_exactly_once() {
    run_failure_rounds(TransferMode::Collected, BrokerKind::RabbitMq, short_or_full(20, 300));
}

#[test]
fn forwarded_lines_arrive_exactly_once() {
    run_failure_rounds(TransferMode::Forwarded, BrokerKind::ActiveMq, short_or_full(10, 100));
}

fn run_failure_rounds(transfer: TransferMode, broker: BrokerKind, required_rounds: usize) {
    let mut rng = seeded_rng();
    let mut mesh = AgentPipeline::new(transfer, broker);
    let sizes = mesh.run_baseline_round(&TestPoints::new("once.undisturbed", POINT_COUNT, POINT_COUNT));

    let mut round = 0;
    let mut disturbed_rounds = 0;
    while disturbed_rounds < required_rounds {
        assert!(
            round < 2 * required_rounds,
            "only {disturbed_rounds} of {round} rounds were disturbed in time"
        );

        let failing =
            [FailingComponent::Sender, FailingComponent::Receiver, FailingComponent::Link][rng.usize(..3)];
        let (direction, size) = sizes[rng.usize(..2)];
        let byte_offset = rng.u64(..size);
        let points = TestPoints::new(&format!("once.r{round}"), POINT_COUNT, POINT_COUNT);

        let was_in_time = mesh.run_failure_round(&points, failing, direction, byte_offset);
        println!(
            "round {round}: {failing:?} after {byte_offset} of {size} bytes {direction:?}, in time: {was_in_time}"
        );

        if was_in_time {
            disturbed_rounds += 1;
        }
        round += 1;
    }
}

/// A sender, a link, a receiver, and behind it a broker, a consumer and a Graphite.
struct AgentPipeline {
    transfer: TransferMode,
    sender: PacketboatProcess,
    /// The sender's name for the link.
    sender_link_name: String,
    receiver: PacketboatProcess,
    _consumer: PacketboatProcess,
    /// Between the two agents.
    link_proxy: FaultProxy,
    /// Between the receiver and its broker.
    upstream_proxy: FaultProxy,
    sink: MockGraphite,
    receiver_spool_dir: PathBuf,
    _broker: BrokerServer,
    deployment: Deployment,
}

impl AgentPipeline {
    fn new(transfer: TransferMode, kind: BrokerKind) -> Self {
        let deployment = Deployment::new(&format!("once-{transfer:?}"), &["sender", "receiver", "graphite"]);
        let sender_ports = deployment.node("sender");
        let receiver_ports = deployment.node("receiver");
        let sink = MockGraphite::standalone();
        let broker = BrokerServer::shared(kind);
        let upstream_proxy = FaultProxy::new(broker.address());
        let queue = unique_queue("once");

        let write_topology = |file_name: &str, sender_stomp: SocketAddr, receiver_stomp: SocketAddr| {
            let sender = AgentEntry::new("sender")
                .listen("stomp", sender_stomp)
                .listen("graphite", sender_ports.graphite_address())
                .listen("http", sender_ports.http_address())
                .spool_dir(&deployment.path("sender"));
            let receiver = AgentEntry::new("receiver")
                .listen("stomp", receiver_stomp)
                .listen("http", receiver_ports.http_address())
                .spool_dir(&deployment.path("receiver"));

            let topology = match transfer {
                TransferMode::Collected => deployment
                    .topology()
                    .custom_agent(&sender, &[])
                    .custom_agent(&receiver, &["collect: sender", "forward: { to: eu }"]),
                TransferMode::Forwarded => deployment
                    .topology()
                    .custom_agent(&sender, &[SENDER_FORWARD_SETTING])
                    .custom_agent(&receiver, &["forward: { to: eu }"]),
            };
            topology
                .queue(&queue)
                .broker("eu", upstream_proxy.address(), &[])
                .broker("eu-inside", broker.address(), &[])
                .consumer("graphite", "eu-inside", &[&graphite_output(sink.address())])
                .write_as(file_name)
        };

        // One agent connects to the other through the proxy, so it needs its own topology file.
        let mut sender_topology =
            write_topology("direct.yaml", sender_ports.stomp_address(), receiver_ports.stomp_address());
        let mut receiver_topology = sender_topology.clone();
        let link_proxy;
        let sender_link_name;
        match transfer {
            TransferMode::Collected => {
                link_proxy = FaultProxy::new(sender_ports.stomp_address());
                sender_link_name = format!("subscribers:{queue}");
                receiver_topology =
                    write_topology("proxied.yaml", link_proxy.address(), receiver_ports.stomp_address());
            }
            TransferMode::Forwarded => {
                link_proxy = FaultProxy::new(receiver_ports.stomp_address());
                sender_link_name = "receiver".to_owned();
                sender_topology =
                    write_topology("proxied.yaml", sender_ports.stomp_address(), link_proxy.address());
            }
        }

        let consumer = deployment.start_consumer("graphite", &sender_topology);
        let receiver = deployment.start_agent("receiver", &receiver_topology);
        let sender = deployment.start_agent("sender", &sender_topology);

        Self {
            transfer,
            sender,
            sender_link_name,
            receiver,
            _consumer: consumer,
            link_proxy,
            upstream_proxy,
            sink,
            receiver_spool_dir: deployment.path("receiver"),
            _broker: broker,
            deployment,
        }
    }

    /// Runs a round without a failure. Returns the number of bytes that cross the link in each direction.
    fn run_baseline_round(&self, points: &TestPoints) -> [(TrafficDirection, u64); 2] {
        let directions = [TrafficDirection::Up, TrafficDirection::Down];
        self.fill_sender_spool(points);

        let before = directions.map(|direction| self.link_proxy.forwarded_bytes(direction));
        self.link_proxy.restore();
        self.wait_for_transfer();
        let after = directions.map(|direction| self.link_proxy.forwarded_bytes(direction));

        self.assert_delivered_exactly_once(points);
        std::array::from_fn(|index| (directions[index], after[index] - before[index]))
    }

    /// Fails and restores `failing` while the points cross the link. Returns whether they were still in transit. If
    /// not, the round proves nothing.
    fn run_failure_round(
        &mut self,
        points: &TestPoints,
        failing: FailingComponent,
        direction: TrafficDirection,
        byte_offset: u64,
    ) -> bool {
        self.fill_sender_spool(points);
        self.link_proxy.restore();
        match failing {
            FailingComponent::Link => self.link_proxy.disconnect_after_bytes(direction, byte_offset),
            FailingComponent::Sender | FailingComponent::Receiver => {
                self.link_proxy.stall_after_bytes(direction, byte_offset)
            }
        }

        let has_triggered = || self.link_proxy.is_disconnected() || self.link_proxy.is_stalled();
        poll_until(WAIT_TIMEOUT, "the chosen number of bytes", || {
            ok_if(has_triggered() || self.sender_backlog() == 0, self.link_proxy.forwarded_bytes(direction))
        });
        let was_in_time = has_triggered();

        let victim = match failing {
            FailingComponent::Sender => Some(&mut self.sender),
            FailingComponent::Receiver => Some(&mut self.receiver),
            FailingComponent::Link => None,
        };
        if let Some(victim) = victim {
            victim.kill();
            self.link_proxy.reset_all();
            victim.restart();
            victim.wait_until_ready();
        }

        self.link_proxy.restore();
        self.wait_for_transfer();
        self.assert_delivered_exactly_once(points);
        was_in_time
    }

    /// Cuts the receiver's upstream, and gives all points to the sender while the link is held.
    fn fill_sender_spool(&self, points: &TestPoints) {
        self.upstream_proxy.disconnect();
        self.link_proxy.stall();

        let others = TestPoints::new("others", 10, 100);
        for part in 0..SEND_PART_COUNT {
            let numbers = POINT_COUNT / SEND_PART_COUNT * part..POINT_COUNT / SEND_PART_COUNT * (part + 1);
            send_plaintext(self.deployment.node("sender").graphite_address(), points, numbers).unwrap();
            if self.transfer == TransferMode::Forwarded {
                send_plaintext(self.deployment.node("sender").graphite_address(), &others, others.all())
                    .unwrap();
            }
        }
    }

    fn wait_for_transfer(&self) {
        poll_until(WAIT_TIMEOUT, "all lines on the other side", || {
            ok_if(self.sender_backlog() == 0, self.sender_backlog())
        });
    }

    /// Number of lines still queued at the sender.
    fn sender_backlog(&self) -> i64 {
        self.sender.backlog(&self.sender_link_name)
    }

    /// Checks that all points are at the receiver. Then restores the receiver's upstream, and checks that all points
    /// reach the sink, with no duplicates from this or an earlier round.
    fn assert_delivered_exactly_once(&self, points: &TestPoints) {
        self.assert_receiver_has_each_line_once(points);

        self.upstream_proxy.restore();
        poll_until(WAIT_TIMEOUT, "all lines at the end", || {
            ok_if(self.sink.ledger().distinct_count() >= points.count(), self.receiver.backlog("eu"))
        });
        poll_until(WAIT_TIMEOUT, "an empty receiver", || {
            ok_if(self.receiver.backlog("eu") == 0, self.receiver.backlog("eu"))
        });

        assert_eq!(self.sink.ledger().compare(points, points.all()), LedgerComparison::default());
        assert_eq!(self.sink.ledger().malformed_lines(), [""; 0]);
        self.sink.ledger().clear_points();
    }

    /// Checks that the receiver has every sequence number and every line exactly once.
    fn assert_receiver_has_each_line_once(&self, points: &TestPoints) {
        let dir = self.receiver_spool_dir.to_str().unwrap();
        let export = run_packetboat(&["spool", "export", "--numbers", "--dir", dir]);
        assert!(export.status.success(), "{}", String::from_utf8_lossy(&export.stderr));
        let text = String::from_utf8(export.stdout).unwrap();

        let mut batch_ids: HashSet<&str> = HashSet::new();
        let mut lines: HashSet<&str> = HashSet::new();
        let mut previous_id = "";
        for row in text.lines() {
            let mut columns = row.split('\t');
            let batch_id = columns.next().unwrap();
            let _queue = columns.next().unwrap();
            let line = columns.next().unwrap();

            if batch_id != previous_id {
                assert!(batch_ids.insert(batch_id), "batch {batch_id} is there twice");
                previous_id = batch_id;
            }
            assert!(lines.insert(line), "{line} is there twice");
            assert!(batch_id.starts_with("sender:"), "{batch_id} keeps its origin");
        }

        assert_eq!(lines.len(), points.count(), "{} batches", batch_ids.len());
        assert!(
            points.lines(points.all()).lines().all(|line| lines.contains(line)),
            "the lines are those sent"
        );
    }
}
