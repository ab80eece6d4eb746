//! Between agents, nothing is lost or duplicated (I9, I10, I23). Each round kills the sender, the receiver or the link
//! at a random moment, while the receiver's own upstream is down. The test checks the receiver's spool by sequence
//! number and by line. It then restores the upstream, and checks the metrics that arrive through a broker and a
//! consumer.

#![expect(clippy::print_stdout, reason = "the failures of a run tell where to look")]

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tests::checks::ledger::Comparison;
use tests::clients::load::plaintext;
use tests::deployment::{AgentEntry, Deployment, graphite_output};
use tests::faults::proxy::{Direction, Proxy};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::servers::broker::{Broker, Kind, fresh_queue};
use tests::wait::{until, when};
use tests::{seeded, short_or_full};

const LIMIT: Duration = Duration::from_secs(120);
const NAMES: usize = 1_000;
const POINTS: usize = 100_000;
/// The points go to the receiver, and all other metrics wait.
const FORWARD: &str =
    "forward: [{ to: receiver, match: once.** }, { name: rest, to: \"graphite://127.0.0.1:1\" }]";
/// The points are sent in this many parts, interleaved with other metrics.
const PARTS: usize = 10;

/// How batches cross the link between the agents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Transfer {
    /// The receiver connects and subscribes, as when a DMZ is drained from the inside.
    Collected,
    /// The sender connects. Its link has a `match`, so the receiver sees gaps in the sequence numbers.
    Forwarded,
}

/// The part that fails in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailingPart {
    Sender,
    Receiver,
    Link,
}

#[test]
fn collected_lines_arrive_exactly_once() {
    rounds(Transfer::Collected, Kind::RabbitMq, short_or_full(20, 300));
}

#[test]
fn forwarded_lines_arrive_exactly_once() {
    rounds(Transfer::Forwarded, Kind::ActiveMq, short_or_full(10, 100));
}

fn rounds(transfer: Transfer, broker: Kind, required_rounds: usize) {
    let mut rng = seeded();
    let mut mesh = AgentPipeline::new(transfer, broker);
    let sizes = mesh.undisturbed(&Points::new("once.undisturbed", NAMES, POINTS));

    let mut round = 0;
    let mut disturbed_rounds = 0;
    while disturbed_rounds < required_rounds {
        assert!(
            round < 2 * required_rounds,
            "only {disturbed_rounds} of {round} rounds were disturbed in time"
        );

        let failing = [FailingPart::Sender, FailingPart::Receiver, FailingPart::Link][rng.usize(..3)];
        let (direction, size) = sizes[rng.usize(..2)];
        let byte_offset = rng.u64(..size);
        let points = Points::new(&format!("once.r{round}"), NAMES, POINTS);

        let was_in_time = mesh.round(&points, failing, direction, byte_offset);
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
    transfer: Transfer,
    sender: Packetboat,
    /// The sender's name for the link.
    senders_link: String,
    receiver: Packetboat,
    _consumer: Packetboat,
    /// Between the two agents.
    link: Proxy,
    /// Between the receiver and its broker.
    upstream: Proxy,
    sink: Sink,
    receivers_spool: PathBuf,
    _broker: Broker,
    deployment: Deployment,
}

impl AgentPipeline {
    fn new(transfer: Transfer, kind: Kind) -> Self {
        let deployment = Deployment::new(&format!("once-{transfer:?}"), &["sender", "receiver", "graphite"]);
        let sender_ports = deployment.node("sender");
        let receiver_ports = deployment.node("receiver");
        let sink = Sink::alone();
        let broker = Broker::shared(kind);
        let upstream = Proxy::before(broker.address());
        let queue = fresh_queue("once");

        let write_topology = |file_name: &str, sender_stomp: SocketAddr, receiver_stomp: SocketAddr| {
            let sender = AgentEntry::new("sender")
                .listen("stomp", sender_stomp)
                .listen("graphite", sender_ports.graphite())
                .listen("http", sender_ports.http())
                .spool_dir(&deployment.path("sender"));
            let receiver = AgentEntry::new("receiver")
                .listen("stomp", receiver_stomp)
                .listen("http", receiver_ports.http())
                .spool_dir(&deployment.path("receiver"));

            let topology = match transfer {
                Transfer::Collected => deployment
                    .topology()
                    .custom_agent(&sender, &[])
                    .custom_agent(&receiver, &["collect: sender", "forward: { to: eu }"]),
                Transfer::Forwarded => deployment
                    .topology()
                    .custom_agent(&sender, &[FORWARD])
                    .custom_agent(&receiver, &["forward: { to: eu }"]),
            };
            topology
                .queue(&queue)
                .broker("eu", upstream.address(), &[])
                .broker("eu-inside", broker.address(), &[])
                .consumer("graphite", "eu-inside", &[&graphite_output(sink.address())])
                .write_as(file_name)
        };

        // One agent connects to the other through the proxy, so it needs its own topology file.
        let mut sender_topology = write_topology("direct.yaml", sender_ports.stomp(), receiver_ports.stomp());
        let mut receiver_topology = sender_topology.clone();
        let link;
        let senders_link;
        match transfer {
            Transfer::Collected => {
                link = Proxy::before(sender_ports.stomp());
                senders_link = format!("subscribers:{queue}");
                receiver_topology = write_topology("proxied.yaml", link.address(), receiver_ports.stomp());
            }
            Transfer::Forwarded => {
                link = Proxy::before(receiver_ports.stomp());
                senders_link = "receiver".to_owned();
                sender_topology = write_topology("proxied.yaml", sender_ports.stomp(), link.address());
            }
        }

        let consumer = deployment.start_consumer("graphite", &sender_topology);
        let receiver = deployment.start_agent("receiver", &receiver_topology);
        let sender = deployment.start_agent("sender", &sender_topology);

        Self {
            transfer,
            sender,
            senders_link,
            receiver,
            _consumer: consumer,
            link,
            upstream,
            sink,
            receivers_spool: deployment.path("receiver"),
            _broker: broker,
            deployment,
        }
    }

    /// Runs a round without a failure. Returns the number of bytes that cross the link in each direction.
    fn undisturbed(&self, points: &Points) -> [(Direction, u64); 2] {
        let directions = [Direction::Up, Direction::Down];
        self.fill(points);

        let before = directions.map(|direction| self.link.bytes(direction));
        self.link.restore();
        self.crosses();
        let after = directions.map(|direction| self.link.bytes(direction));

        self.arrives(points);
        std::array::from_fn(|index| (directions[index], after[index] - before[index]))
    }

    /// Fails and restores `failing` while the points cross the link. Returns whether they were still in transit. If
    /// not, the round proves nothing.
    fn round(
        &mut self,
        points: &Points,
        failing: FailingPart,
        direction: Direction,
        byte_offset: u64,
    ) -> bool {
        self.fill(points);
        self.link.restore();
        match failing {
            FailingPart::Link => self.link.cut_after_bytes(direction, byte_offset),
            FailingPart::Sender | FailingPart::Receiver => self.link.hold_after_bytes(direction, byte_offset),
        }

        let has_triggered = || self.link.is_cut() || self.link.is_held();
        until(LIMIT, "the chosen number of bytes", || {
            when(has_triggered() || self.waiting() == 0, self.link.bytes(direction))
        });
        let was_in_time = has_triggered();

        let victim = match failing {
            FailingPart::Sender => Some(&mut self.sender),
            FailingPart::Receiver => Some(&mut self.receiver),
            FailingPart::Link => None,
        };
        if let Some(victim) = victim {
            victim.kill();
            self.link.reset_all();
            victim.restart();
            victim.ready();
        }

        self.link.restore();
        self.crosses();
        self.arrives(points);
        was_in_time
    }

    /// Cuts the receiver's upstream, and gives all points to the sender while the link is held.
    fn fill(&self, points: &Points) {
        self.upstream.cut();
        self.link.hold();

        let others = Points::new("others", 10, 100);
        for part in 0..PARTS {
            let numbers = POINTS / PARTS * part..POINTS / PARTS * (part + 1);
            plaintext(self.deployment.node("sender").graphite(), points, numbers).unwrap();
            if self.transfer == Transfer::Forwarded {
                plaintext(self.deployment.node("sender").graphite(), &others, others.all()).unwrap();
            }
        }
    }

    fn crosses(&self) {
        until(LIMIT, "all lines on the other side", || when(self.waiting() == 0, self.waiting()));
    }

    /// Number of lines still queued at the sender.
    fn waiting(&self) -> i64 {
        self.sender.backlog(&self.senders_link)
    }

    /// Checks that all points are at the receiver. Then restores the receiver's upstream, and checks that all points
    /// reach the sink, with no duplicates from this or an earlier round.
    fn arrives(&self, points: &Points) {
        self.check_the_receiver(points);

        self.upstream.restore();
        until(LIMIT, "all lines at the end", || {
            when(self.sink.ledger().distinct() >= points.count(), self.receiver.backlog("eu"))
        });
        until(LIMIT, "an empty receiver", || {
            when(self.receiver.backlog("eu") == 0, self.receiver.backlog("eu"))
        });

        assert_eq!(self.sink.ledger().compare(points, points.all()), Comparison::default());
        assert_eq!(self.sink.ledger().bad(), [""; 0]);
        self.sink.ledger().forget();
    }

    /// Checks that the receiver has every sequence number and every line exactly once.
    fn check_the_receiver(&self, points: &Points) {
        let dir = self.receivers_spool.to_str().unwrap();
        let export = command(&["spool", "export", "--numbers", "--dir", dir]);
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
