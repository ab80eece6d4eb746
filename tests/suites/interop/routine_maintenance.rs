//! A normal day of routine maintenance raises no alerts and loses no metrics. The full form takes an hour.
//!
//! ```text
//! 100 hosts --> edge ---------+
//!                             +--> RabbitMQ, 100 ms away --> c1, c2 --> Graphite
//! 100 hosts --> dmz <-- hub --+
//! ```

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::now_seconds;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::prometheus::{PrometheusServer, PrometheusVersion};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/rules.yaml");
const NODES: [&str; 5] = ["edge", "dmz", "hub", "c1", "c2"];
/// Each host sends ten series every ten seconds.
const HOSTS: u8 = 200;

#[derive(Debug, Clone, Copy)]
enum RoutineOperation {
    /// A host that sends once, and never again.
    ShortLivedHost,
    Reload,
    Pause,
    /// Restarts the node at this index in [`NODES`].
    Restart(usize),
}

/// Fields are dropped in order.
struct MaintainedMesh {
    nodes: [PacketboatProcess; 5],
    prometheus: PrometheusServer,
    hosts: BTreeMap<u8, TcpStream>,
    /// The name and the timestamp of each metric.
    sent: Vec<(String, i64)>,
    sink: MockGraphite,
    topology: String,
    _broker_proxy: FaultProxy,
    _broker: BrokerServer,
    deployment: Deployment,
}

impl MaintainedMesh {
    fn start() -> Self {
        let deployment = Deployment::new("day", &NODES);
        let broker = BrokerServer::shared(BrokerKind::RabbitMq);
        let sink = MockGraphite::standalone();
        let broker_proxy = FaultProxy::new(broker.address());
        broker_proxy.set_delay(Duration::from_millis(50));

        // The test's disk may be too small for the default spool size.
        let small_agent = |name| deployment.agent_entry(name).spool_limits("max_size: 1GiB");
        let output = graphite_output(sink.address());
        let topology = deployment
            .topology()
            .with_self_metrics()
            .queue(&unique_queue("day"))
            .broker("eu", broker_proxy.address(), &[])
            .custom_agent(&small_agent("edge"), &["forward: eu", "rules: [{ drop: debug.** }]"])
            .custom_agent(&small_agent("dmz"), &[])
            .custom_agent(&small_agent("hub"), &["collect: dmz", "forward: eu"])
            .consumer("c1", "eu", &[&output])
            .consumer("c2", "eu", &[&output])
            .write();

        let [c1, c2] = ["c1", "c2"].map(|name| deployment.start_consumer(name, &topology));
        let [edge, dmz, hub] = ["edge", "dmz", "hub"].map(|name| deployment.start_agent(name, &topology));
        let scrape_targets = NODES.map(|name| deployment.node(name).http_address());

        Self {
            nodes: [edge, dmz, hub, c1, c2],
            prometheus: PrometheusServer::start(PrometheusVersion::Two, &scrape_targets, RULES.as_ref()),
            hosts: BTreeMap::new(),
            sent: Vec::new(),
            sink,
            topology: topology.display().to_string(),
            _broker_proxy: broker_proxy,
            _broker: broker,
            deployment,
        }
    }

    /// Each host has its own address, and keeps its connection.
    fn send_host_metrics(&mut self, host: u8, now: i64) {
        let stream = self.hosts.entry(host).or_insert_with(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.bind(&SocketAddr::from(([127, 0, 1, host], 0)).into()).unwrap();
            let agent = self.deployment.node(NODES[usize::from(host % 2)]);
            socket.connect(&agent.graphite_address().into()).unwrap();
            socket.into()
        });

        let names: Vec<_> = (0..10).map(|series| format!("web{host}.load{series}")).collect();
        let lines: String = names.iter().map(|name| format!("{name} 1 {now}\n")).collect();
        stream.write_all(lines.as_bytes()).unwrap();
        self.sent.extend(names.into_iter().map(|name| (name, now)));
    }

    /// Waits for the next second, and sends the metrics of the hosts that are due.
    fn run_for_one_second(&mut self) {
        let before = now_seconds();
        poll_until(WAIT_TIMEOUT, "the next second", || ok_if(now_seconds() > before, before));

        let now = now_seconds();
        for host in 0..HOSTS {
            let is_due = i64::from(host / 20) == now % 10;
            if is_due {
                self.send_host_metrics(host, now);
            }
        }
    }

    fn perform_operation(&mut self, work: RoutineOperation) {
        match work {
            RoutineOperation::ShortLivedHost => {
                self.send_host_metrics(HOSTS, now_seconds());
                self.hosts.remove(&HOSTS);
            }
            RoutineOperation::Reload => {
                let text = std::fs::read_to_string(&self.topology).unwrap();
                self.deployment
                    .scratch()
                    .write("topology.yaml", &text.replace("debug.**", "trace.**"));
                for node in &mut self.nodes {
                    node.signal(Signal::HUP);
                }
            }
            RoutineOperation::Pause => {
                let dir = self.deployment.path("edge").display().to_string();
                for subcommand in ["pause", "resume"] {
                    assert!(run_packetboat(&[subcommand, "eu", "--dir", &dir]).status.success());
                    self.run_for_one_second();
                }
            }
            RoutineOperation::Restart(node) => {
                assert!(self.nodes[node].terminate(WAIT_TIMEOUT).success(), "{}", NODES[node]);
                self.hosts.retain(|host, _| usize::from(host % 2) != node);
                self.nodes[node].restart();
                self.nodes[node].wait_until_healthy();
            }
        }
    }

    fn check_health(&self) -> Result<(), String> {
        let check = run_packetboat(&["status", "-t", &self.topology, "--check"]);
        ok_if(check.status.success(), String::from_utf8(check.stdout).unwrap())
    }

    /// The earliest watermark of all agents, in seconds. `None` if any is unknown.
    fn earliest_watermark(&self) -> Option<i64> {
        let mesh: Value =
            serde_json::from_slice(&run_packetboat(&["status", "-t", &self.topology, "--json"]).stdout)
                .unwrap();

        let nodes = mesh["overview"]["nodes"].as_array().unwrap().iter();
        let agents = nodes.filter(|node| NODES[..3].contains(&node["name"].as_str().unwrap()));
        let watermarks_ms: Vec<i64> = agents
            .map(|agent| agent["complete"][0]["until_ms"].as_i64())
            .collect::<Option<_>>()?;
        Some(watermarks_ms.iter().min()? / 1000)
    }
}

#[test]
fn routine_work_raises_nothing() {
    let mut mesh = MaintainedMesh::start();
    for work in [RoutineOperation::ShortLivedHost, RoutineOperation::Reload, RoutineOperation::Pause]
        .into_iter()
        .chain((0..NODES.len()).map(RoutineOperation::Restart))
    {
        mesh.perform_operation(work);
        let started_at = now_seconds();
        poll_until(WAIT_TIMEOUT, "the end of the work", || {
            mesh.run_for_one_second();
            mesh.check_health()
        });

        let recovery_seconds = now_seconds() - started_at;
        let mut max_lag = None;
        for _ in 0..short_or_full(8, 450) {
            mesh.run_for_one_second();
            assert_eq!(mesh.check_health(), Ok(()), "after {work:?}");
            max_lag = max_lag.max(mesh.earliest_watermark().map(|until| now_seconds() - until));
        }
        println!("{work:?}: well after {recovery_seconds} s, and at most {max_lag:?} s behind");
    }

    let end = now_seconds();
    poll_until(WAIT_TIMEOUT, "a complete database", || ok_if(mesh.earliest_watermark() > Some(end), end));
    assert_eq!(
        mesh.sent
            .iter()
            .find(|(name, time)| mesh.sink.ledger().arrival_count(name, *time) == 0),
        None
    );
    assert_eq!(
        mesh.prometheus
            .query("max_over_time(ALERTS{alertstate='firing'}[2h])"),
        [Value::Null; 0]
    );
    println!("{} metrics arrived", mesh.sent.len());
}
