//! Typical on-call incidents. Within two minutes, `packetboat status` must report the cause and a remedy, and the
//! matching alert must be pending or firing. Run `cargo nextest run --no-capture` to see the status output.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]
#![expect(clippy::print_stdout, reason = "a person reads what the node says")]

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::certificates::Authority;
use tests::clients::load::plaintext;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::Proxy;
use tests::faults::small_disk::Disk;
use tests::packetboat::{self, Packetboat};
use tests::points::Points;
use tests::servers::broker::{self, Broker, Kind};
use tests::servers::carbon::Carbon;
use tests::servers::prometheus::{Prometheus, Version};
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/rules.yaml");

/// The agents `edge` and `hub` send to a RabbitMQ, which a consumer drains into carbon. `hub` collects from `dmz`. Fields
/// are dropped in order.
struct IncidentMesh {
    edge: Packetboat,
    dmz: Packetboat,
    _hub: Packetboat,
    consumer: Packetboat,
    prometheus: Prometheus,
    http: [SocketAddr; 4],
    /// In front of the broker, for `edge`.
    broker_line: Proxy,
    /// In front of carbon.
    carbon_line: Proxy,
    broker: Broker,
    carbon: Carbon,
    topology: String,
    deployment: Deployment,
    _disk: Disk,
}

const NODES: [&str; 4] = ["edge", "dmz", "hub", "graphite"];

// Indexes into `NODES` and `IncidentMesh::http`.
const EDGE: usize = 0;
const DMZ: usize = 1;
const HUB: usize = 2;
const CONSUMER: usize = 3;

impl IncidentMesh {
    /// From the start, the disk of `dmz` is too small for its spool, and the certificate of `hub` is about to expire.
    fn start() -> Self {
        let deployment = Deployment::new("night", &NODES);
        let carbon = Carbon::start();
        let broker = Broker::start(Kind::RabbitMq);
        let disk = Disk::of_mib(64);
        let broker_line = Proxy::before(broker.address());
        let carbon_line = Proxy::before(carbon.address());

        let scratch = deployment.scratch();
        let edge_passcode = scratch.write("edge.passcode", broker::PASSCODE);
        Authority::new(scratch.path(), "ca").sign("hub", &["IP:127.0.0.1"], 5);
        let dir = scratch.path().display();
        let tls = format!("tls: {{ cert: {dir}/hub.pem, key: {dir}/hub.key }}");

        let dmz_entry =
            deployment.agent_entry("dmz").spool_dir(&disk.path().join("dmz")).spool_limits("max_size: 1GiB");
        let builder = deployment
            .topology()
            .with_self_metrics()
            .custom_brokers(&broker::topology_entry("far", broker_line.address(), &edge_passcode))
            .broker("mq", broker.address(), &[])
            .agent("edge", &["forward: { to: far, max_size: 16MiB, when_full: drop_oldest }"])
            .custom_agent(&dmz_entry, &[])
            .agent("hub", &[&tls, "collect: dmz", "forward: { to: mq }"])
            .consumer("graphite", "mq", &[&graphite_output(carbon_line.address())]);
        let topology = builder.to_yaml();
        let file = builder.write();

        let edge = deployment.start_agent("edge", &file);
        let dmz = deployment.start_agent("dmz", &file);
        let hub = deployment.start_agent("hub", &file);
        let consumer = deployment.start_consumer("graphite", &file);
        let http = NODES.map(|name| deployment.node(name).http());
        let prometheus = Prometheus::start(Version::Two, &http, RULES.as_ref());

        Self {
            edge,
            dmz,
            _hub: hub,
            consumer,
            prometheus,
            http,
            broker_line,
            carbon_line,
            broker,
            carbon,
            topology,
            deployment,
            _disk: disk,
        }
    }

    /// Sends metrics to an agent.
    fn send(&self, agent: usize, points: &Points) {
        plaintext(self.deployment.node(NODES[agent]).graphite(), points, points.all()).unwrap();
    }

    /// The output of `packetboat status` for a node.
    fn status(&self, node: usize) -> String {
        let output = packetboat::command(&["status", "--url", &self.http[node].to_string()]);
        String::from_utf8(output.stdout).unwrap()
    }

    /// Keeps sending metrics until the status of `node` shows `problem` with `remedy`, and `alert` is pending or firing
    /// for that node.
    fn tells(&self, situation: &str, node: usize, [problem, remedy, alert]: [&str; 3]) {
        let started_at = Instant::now();
        let points = Points::new("night", 10, 100);
        let expected_alert = (alert.to_owned(), self.http[node].to_string());
        let mut next_send_at = started_at;

        let diagnosis = until(LIMIT, situation, || {
            if Instant::now() >= next_send_at {
                next_send_at += Duration::from_secs(1);
                self.send(HUB, &points);
            }

            let page = self.status(node);
            let alerts = self.alerts();
            let problem_lines: Vec<&str> =
                page.lines().skip_while(|line| !line.contains(problem)).take(2).collect();
            let has_remedy = problem_lines.iter().any(|line| line.contains(remedy));
            if has_remedy && alerts.contains(&expected_alert) {
                Ok(problem_lines.join("\n"))
            } else {
                Err(format!("{alerts:?}\n{page}"))
            }
        });

        println!("{situation}, after {:.0?}, {alert}:\n{diagnosis}\n", started_at.elapsed());
    }

    /// The pending and firing alerts, each with its node.
    fn alerts(&self) -> Vec<(String, String)> {
        let rules = self.prometheus.rules();
        let alerts = rules.iter().filter_map(|rule| rule["alerts"].as_array()).flatten();
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        alerts
            .map(|alert| (text(&alert["labels"]["alertname"]), text(&alert["labels"]["instance"])))
            .collect()
    }
}

#[test]
fn every_trouble_is_named_with_its_remedy_and_its_alert() {
    let mut mesh = IncidentMesh::start();
    let few_points = Points::new("few", 10, 100);

    mesh.broker_line.leave();
    mesh.carbon.freeze();
    mesh.send(EDGE, &few_points);
    mesh.tells("link cut", EDGE, ["link far: down", "Is the broker running on", "PacketboatLinkDown"]);

    let mut garbage = TcpStream::connect(mesh.deployment.node("edge").graphite()).unwrap();
    garbage.write_all(&b"no metric\n".repeat(100)).unwrap();
    mesh.tells(
        "producer of garbage",
        EDGE,
        ["sending invalid lines", "dead-letters", "PacketboatLinesRefused"],
    );

    mesh.tells("disk nearly full", DMZ, ["spool: the disk has only", "df -h", "PacketboatDiskNearlyFull"]);
    mesh.tells("certificate", HUB, ["expires in", "replace the certificate", "PacketboatCertificateExpires"]);
    mesh.tells("Graphite frozen", CONSUMER, ["stalled for", "Carbon may be hung", "PacketboatLinkStalled"]);
    mesh.carbon.thaw();

    mesh.broker_line.restore();
    until(LIMIT, "the link", || when(mesh.edge.backlog("far") == 0, "still waits"));
    // If the batches from the freeze were still in flight, a slow Graphite would confirm nothing in time and be
    // reported as stalled.
    until(LIMIT, "the consumer to catch up", || {
        let link = mesh.consumer.status()["links"][0].clone();
        when(link["state"] == "up" && link["in_flight_batches"] == 0, link)
    });

    mesh.broker_line.hold();
    mesh.dmz.signal(Signal::KILL);
    mesh.carbon_line.throttle(2000);
    mesh.send(EDGE, &few_points);
    mesh.tells(
        "DMZ agent dead",
        HUB,
        ["link dmz: down", "systemctl status packetboat@dmz", "PacketboatLinkDown"],
    );
    mesh.tells("Graphite slow", CONSUMER, ["slow: a batch has waited", "iostat", "PacketboatNextHopSlow"]);
    mesh.tells("link black-holed", EDGE, ["link far: down", "no response to CONNECT", "PacketboatLinkDown"]);
    mesh.carbon_line.throttle(u64::MAX);

    mesh.broker.control(&["set_vm_memory_high_watermark", "absolute", "1MB"]);
    mesh.deployment.scratch().write("edge.passcode", "the old one");
    mesh.broker_line.restore();
    mesh.broker_line.reset_all();
    mesh.tells(
        "broker full",
        HUB,
        ["link mq: stalled for", "rabbitmq-diagnostics alarms", "PacketboatLinkStalled"],
    );
    mesh.tells(
        "broker full, after a new connection",
        HUB,
        ["link mq: stalled and falling behind", "memory or disk alarm", "PacketboatLinkStalled"],
    );
    mesh.tells("wrong passcode", EDGE, ["link far: down", "edge.passcode", "PacketboatLinkDown"]);
    mesh.broker.control(&["set_vm_memory_high_watermark", "0.4"]);

    mesh.send(EDGE, &Points::incompressible("night", 40_000));
    mesh.tells("limit dropping", EDGE, ["link far: lost", "max_size", "PacketboatLosesMetrics"]);

    // With two new links, neither takes over the backlog automatically.
    let renamed = "forward: [{ to: far, name: one }, { to: mq, name: two }]";
    let topology =
        mesh.topology.replace("forward: { to: far, max_size: 16MiB, when_full: drop_oldest }", renamed);
    mesh.deployment.scratch().write("topology.yaml", &topology);
    mesh.edge.signal(Signal::HUP);
    mesh.tells(
        "link renamed",
        EDGE,
        ["the link is no longer in the topology", "spool move", "PacketboatOrphanedBacklog"],
    );
}
