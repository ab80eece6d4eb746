//! Typical on-call incidents. Within two minutes, `packetboat status` must report the cause and a remedy, and the
//! matching alert must be pending or firing. Run `cargo nextest run --no-capture` to see the status output.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::faults::small_disk::SmallDisk;
use tests::packetboat::{self, PacketboatProcess};
use tests::points::TestPoints;
use tests::servers::broker::{self, BrokerKind, BrokerServer};
use tests::servers::carbon::CarbonCache;
use tests::servers::prometheus::{PrometheusServer, PrometheusVersion};
use tests::wait::{ok_if, poll_until};

const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(120);
const ALERT_RULES_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/rules.yaml");

/// The agents `edge` and `hub` send to a RabbitMQ, which a consumer drains into carbon. `hub` collects from `dmz`.
/// Fields are dropped in order.
struct IncidentMesh {
    edge: PacketboatProcess,
    dmz: PacketboatProcess,
    hub: PacketboatProcess,
    consumer: PacketboatProcess,
    prometheus: PrometheusServer,
    http: [SocketAddr; 4],
    /// In front of the broker, for `edge`.
    broker_proxy: FaultProxy,
    /// In front of carbon.
    carbon_proxy: FaultProxy,
    broker: BrokerServer,
    carbon: CarbonCache,
    topology: String,
    deployment: Deployment,
    _disk: SmallDisk,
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
        let carbon = CarbonCache::start();
        let broker = BrokerServer::start(BrokerKind::RabbitMq);
        let disk = SmallDisk::with_size_mib(64);
        let broker_proxy = FaultProxy::new(broker.address());
        let carbon_proxy = FaultProxy::new(carbon.address());

        let scratch = deployment.scratch();
        let edge_passcode = scratch.write("edge.passcode", broker::PASSCODE);
        CertificateAuthority::new(scratch.path(), "ca").issue("hub", &["IP:127.0.0.1"], 5);
        let dir = scratch.path().display();
        let tls = format!("tls: {{ cert: {dir}/hub.pem, key: {dir}/hub.key }}");

        let dmz_entry = deployment
            .agent_entry("dmz")
            .spool_dir(&disk.path().join("dmz"))
            .spool_limits("max_size: 1GiB");
        let builder = deployment
            .topology()
            .with_self_metrics()
            .custom_brokers(&broker::topology_entry("far", broker_proxy.address(), &edge_passcode))
            .broker("mq", broker.address(), &[])
            .agent("edge", &["forward: { to: far, max_size: 16MiB, when_full: drop_oldest }"])
            .custom_agent(&dmz_entry, &[])
            .agent("hub", &[&tls, "collect: dmz", "forward: { to: mq }"])
            .consumer("graphite", "mq", &[&graphite_output(carbon_proxy.address())]);
        let topology = builder.to_yaml();
        let file = builder.write();

        let edge = deployment.start_agent("edge", &file);
        let dmz = deployment.start_agent("dmz", &file);
        let hub = deployment.start_agent("hub", &file);
        let consumer = deployment.start_consumer("graphite", &file);
        let http = NODES.map(|name| deployment.node(name).http_address());
        let prometheus = PrometheusServer::start(PrometheusVersion::Two, &http, ALERT_RULES_PATH.as_ref());

        Self {
            edge,
            dmz,
            hub,
            consumer,
            prometheus,
            http,
            broker_proxy,
            carbon_proxy,
            broker,
            carbon,
            topology,
            deployment,
            _disk: disk,
        }
    }

    /// Sends metrics to an agent.
    fn send(&self, agent: usize, points: &TestPoints) {
        send_plaintext(self.deployment.node(NODES[agent]).graphite_address(), points, points.all()).unwrap();
    }

    /// The output of `packetboat status` for a node.
    fn status(&self, node: usize) -> String {
        let output = packetboat::run_packetboat(&["status", "--url", &self.http[node].to_string()]);
        String::from_utf8(output.stdout).unwrap()
    }

    /// Keeps sending metrics until the status of `node` shows `problem` with `remedy`, and `alert` is pending or firing
    /// for that node.
    fn wait_for_diagnosis(&self, situation: &str, node: usize, [problem, remedy, alert]: [&str; 3]) {
        let started_at = Instant::now();
        let points = TestPoints::new("night", 10, 100);
        let expected_alert = (alert.to_owned(), self.http[node].to_string());
        let mut next_send_at = started_at;

        let diagnosis = poll_until(DIAGNOSIS_TIMEOUT, situation, || {
            if Instant::now() >= next_send_at {
                next_send_at += Duration::from_secs(1);
                self.send(HUB, &points);
            }

            let page = self.status(node);
            let alerts = self.alerts();
            let problem_lines: Vec<&str> = page
                .lines()
                .skip_while(|line| !line.contains(problem))
                .take(2)
                .collect();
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
fn every_incident_is_reported_with_its_remedy_and_its_alert() {
    let mut mesh = IncidentMesh::start();
    let few_points = TestPoints::new("few", 10, 100);

    mesh.broker_proxy.go_offline();
    mesh.carbon.freeze();
    mesh.send(EDGE, &few_points);
    mesh.wait_for_diagnosis(
        "link cut",
        EDGE,
        ["link far: down", "Is the broker running on", "PacketboatLinkDown"],
    );

    let mut garbage = TcpStream::connect(mesh.deployment.node("edge").graphite_address()).unwrap();
    garbage.write_all(&b"no metric\n".repeat(100)).unwrap();
    mesh.wait_for_diagnosis(
        "producer of garbage",
        EDGE,
        ["sending invalid lines", "dead-letters", "PacketboatLinesRefused"],
    );

    mesh.wait_for_diagnosis(
        "disk nearly full",
        DMZ,
        ["spool: the disk has only", "df -h", "PacketboatDiskNearlyFull"],
    );
    mesh.wait_for_diagnosis(
        "certificate",
        HUB,
        ["expires in", "replace the certificate", "PacketboatCertificateExpires"],
    );
    mesh.wait_for_diagnosis(
        "Graphite frozen",
        CONSUMER,
        ["stalled for", "Carbon may be hung", "PacketboatLinkStalled"],
    );
    mesh.carbon.thaw();

    mesh.broker_proxy.restore();
    poll_until(DIAGNOSIS_TIMEOUT, "the link", || ok_if(mesh.edge.backlog("far") == 0, "still waits"));
    // If the batches from the freeze were still in flight, a slow Graphite would confirm nothing in time and be
    // reported as stalled.
    poll_until(DIAGNOSIS_TIMEOUT, "the consumer to catch up", || {
        let link = mesh.consumer.status()["links"][0].clone();
        ok_if(link["state"] == "up" && link["in_flight_batches"] == 0, link)
    });

    mesh.broker_proxy.stall();
    mesh.dmz.signal(Signal::KILL);
    mesh.carbon_proxy.throttle(500);
    mesh.send(EDGE, &few_points);
    mesh.wait_for_diagnosis(
        "DMZ agent dead",
        HUB,
        ["link dmz: down", "systemctl status packetboat@dmz", "PacketboatLinkDown"],
    );
    mesh.wait_for_diagnosis(
        "Graphite slow",
        CONSUMER,
        ["slow: a batch has waited", "iostat", "PacketboatNextHopSlow"],
    );
    mesh.wait_for_diagnosis(
        "link black-holed",
        EDGE,
        ["link far: down", "no response to CONNECT", "PacketboatLinkDown"],
    );
    mesh.carbon_proxy.throttle(u64::MAX);

    mesh.broker
        .rabbitmqctl(&["set_vm_memory_high_watermark", "absolute", "1MB"]);
    mesh.deployment.scratch().write("edge.passcode", "the old one");
    mesh.broker_proxy.restore();
    mesh.broker_proxy.reset_all();
    mesh.wait_for_diagnosis(
        "broker full",
        HUB,
        ["link mq: stalled", "rabbitmq-diagnostics alarms", "PacketboatLinkStalled"],
    );

    // During an alarm, RabbitMQ processes only the first write on a new connection. The link is "stalled and falling
    // behind" if that write requested a receipt, and only "stalled" if it was a heartbeat.
    let reconnects = || mesh.hub.status()["links"][0]["reconnects"].as_u64().unwrap();
    let earlier_reconnects = reconnects();
    poll_until(DIAGNOSIS_TIMEOUT, "a new connection", || {
        ok_if(reconnects() > earlier_reconnects, mesh.status(HUB))
    });
    mesh.wait_for_diagnosis(
        "broker full, after a new connection",
        HUB,
        ["link mq: stalled", "rabbitmq-diagnostics alarms", "PacketboatLinkStalled"],
    );
    mesh.wait_for_diagnosis(
        "wrong passcode",
        EDGE,
        ["link far: down", "edge.passcode", "PacketboatLinkDown"],
    );
    mesh.broker.rabbitmqctl(&["set_vm_memory_high_watermark", "0.4"]);

    mesh.send(EDGE, &TestPoints::incompressible("night", 40_000));
    mesh.wait_for_diagnosis("limit dropping", EDGE, ["link far: lost", "max_size", "PacketboatLosesMetrics"]);

    // With two new links, neither takes over the backlog automatically.
    let renamed = "forward: [{ to: far, name: one }, { to: mq, name: two }]";
    let topology = mesh
        .topology
        .replace("forward: { to: far, max_size: 16MiB, when_full: drop_oldest }", renamed);
    mesh.deployment.scratch().write("topology.yaml", &topology);
    mesh.edge.signal(Signal::HUP);
    mesh.wait_for_diagnosis(
        "link renamed",
        EDGE,
        ["the link is no longer in the topology", "spool move", "PacketboatOrphanedBacklog"],
    );
}
