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
use tests::deployment::node::MeshAgentFixture;
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use tests::servers::prometheus::{Prometheus, Version};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(240);
const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/prometheus/rules.yaml");
const NODES: [&str; 5] = ["edge", "dmz", "hub", "c1", "c2"];
/// Each host sends ten series every ten seconds.
const HOSTS: u8 = 200;

#[derive(Debug, Clone, Copy)]
enum Work {
    /// A host that sends once, and never again.
    Visit,
    Reload,
    Pause,
    /// Restarts the node at this index in [`NODES`].
    Restart(usize),
}

/// Fields are dropped in order.
struct Mesh {
    nodes: [Packetboat; 5],
    prometheus: Prometheus,
    hosts: BTreeMap<u8, TcpStream>,
    /// The name and the timestamp of each metric.
    sent: Vec<(String, i64)>,
    agents: [MeshAgentFixture; 3],
    sink: Sink,
    topology: String,
    _others: ([Port; 2], Proxy, Broker),
    scratch: Scratch,
}

impl Mesh {
    fn start() -> Self {
        let (scratch, broker, sink) = (Scratch::new("day"), Broker::shared(Kind::RabbitMq), Sink::alone());
        let (line, ports) = (Proxy::before(broker.address()), [Port::free(), Port::free()]);
        line.delay(Duration::from_millis(50));
        let agents = ["edge", "dmz", "hub"].map(MeshAgentFixture::new);
        let consumers = [("c1", ports[0].address()), ("c2", ports[1].address())];
        let graphite = sink.address();
        let consumer = |(name, http)| {
            format!("  {name}: {{ from: eu, graphite: ['{graphite}'], listen: {{ http: '{http}' }} }}\n")
        };
        let text = format!(
            "mesh: test\nqueue: {}\nbrokers:\n{}agents:\n{}{}{}consumers:\n{}",
            fresh_queue("day"),
            topology_entry("eu", line.address(), &passcode_file(&scratch)),
            agents[0].entry(&scratch, &["forward: eu", "rules: [{ drop: debug.** }]"]),
            agents[1].entry(&scratch, &[]),
            agents[2].entry(&scratch, &["collect: dmz", "forward: eu"]),
            consumers.map(consumer).concat(),
        );
        // The disk of a test may be too small for the default.
        let file = scratch.write("topology.yaml", &text.replace("spool: {", "spool: { max_size: 1GiB,"));
        let [c1, c2] = consumers.map(|(name, http)| Packetboat::consumer(name, &file, http, &scratch));
        let [edge, dmz, hub] = agents.each_ref().map(|agent| agent.start(&file, &scratch));
        let pages = agents.iter().map(MeshAgentFixture::http).chain(ports.iter().map(Port::address));
        Self {
            nodes: [edge, dmz, hub, c1, c2],
            prometheus: Prometheus::start(Version::Two, &Vec::from_iter(pages), RULES.as_ref()),
            hosts: BTreeMap::new(),
            sent: Vec::new(),
            agents,
            sink,
            topology: file.display().to_string(),
            _others: (ports, line, broker),
            scratch,
        }
    }

    /// Each host has its own address, and keeps its connection.
    fn report(&mut self, host: u8, now: i64) {
        let stream = self.hosts.entry(host).or_insert_with(|| {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            socket.bind(&SocketAddr::from(([127, 0, 1, host], 0)).into()).unwrap();
            socket.connect(&self.agents[usize::from(host % 2)].graphite().into()).unwrap();
            socket.into()
        });
        let names = Vec::from_iter((0..10).map(|series| format!("web{host}.load{series}")));
        let lines = String::from_iter(names.iter().map(|name| format!("{name} 1 {now}\n")));
        stream.write_all(lines.as_bytes()).unwrap();
        self.sent.extend(names.into_iter().map(|name| (name, now)));
    }

    /// Waits for the next second, and sends the metrics of the hosts that are due.
    fn pass_a_second(&mut self) {
        let before = now_seconds();
        until(LIMIT, "the next second", || when(now_seconds() > before, before));
        let now = now_seconds();
        (0..HOSTS).filter(|&host| i64::from(host / 20) == now % 10).for_each(|host| self.report(host, now));
    }

    fn work(&mut self, work: Work) {
        match work {
            Work::Visit => {
                self.report(HOSTS, now_seconds());
                self.hosts.remove(&HOSTS);
            }
            Work::Reload => {
                let text = std::fs::read_to_string(&self.topology).unwrap();
                self.scratch.write("topology.yaml", &text.replace("debug.**", "trace.**"));
                self.nodes.iter_mut().for_each(|node| node.signal(Signal::HUP));
            }
            Work::Pause => {
                let dir = self.scratch.path().join("edge").display().to_string();
                for order in ["pause", "resume"] {
                    assert!(command(&[order, "eu", "--dir", &dir]).status.success());
                    self.pass_a_second();
                }
            }
            Work::Restart(node) => {
                assert!(self.nodes[node].terminate(LIMIT).success(), "{}", NODES[node]);
                self.hosts.retain(|host, _| usize::from(host % 2) != node);
                self.nodes[node].restart();
                self.nodes[node].answers();
            }
        }
    }

    fn is_well(&self) -> Result<(), String> {
        let check = command(&["status", "-t", &self.topology, "--check"]);
        when(check.status.success(), String::from_utf8(check.stdout).unwrap())
    }

    /// The earliest watermark of all agents, in seconds. `None` if any is unknown.
    fn complete_until(&self) -> Option<i64> {
        let mesh: Value =
            serde_json::from_slice(&command(&["status", "-t", &self.topology, "--json"]).stdout).unwrap();
        let nodes = mesh["overview"]["nodes"].as_array().unwrap().iter();
        let agents = nodes.filter(|node| NODES[..3].contains(&node["name"].as_str().unwrap()));
        Some(agents.map(|agent| agent["complete"][0]["until_ms"].as_i64()).min()?? / 1000)
    }
}

#[test]
fn routine_work_raises_nothing() {
    let mut mesh = Mesh::start();
    for work in
        [Work::Visit, Work::Reload, Work::Pause].into_iter().chain((0..NODES.len()).map(Work::Restart))
    {
        mesh.work(work);
        let began = now_seconds();
        until(LIMIT, "the end of the work", || {
            mesh.pass_a_second();
            mesh.is_well()
        });
        let (took, mut behind) = (now_seconds() - began, None);
        for _ in 0..short_or_full(8, 450) {
            mesh.pass_a_second();
            assert_eq!(mesh.is_well(), Ok(()), "after {work:?}");
            behind = behind.max(mesh.complete_until().map(|until| now_seconds() - until));
        }
        println!("{work:?}: well after {took} s, and at most {behind:?} s behind");
    }
    let end = now_seconds();
    until(LIMIT, "a complete database", || when(mesh.complete_until() > Some(end), end));
    assert_eq!(mesh.sent.iter().find(|(name, time)| mesh.sink.ledger().times(name, *time) == 0), None);
    assert_eq!(mesh.prometheus.query("max_over_time(ALERTS{alertstate='firing'}[2h])"), [Value::Null; 0]);
    println!("{} metrics arrived", mesh.sent.len());
}
