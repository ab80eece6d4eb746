//! The mesh overview: `/mesh` in a real Chromium, `/mesh.json` and `packetboat status -t`.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::node::NodeFixture;
use tests::mocks::graphite::MockGraphite;
use tests::node_js::run_browser_script;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::broker::{
    BrokerKind, BrokerServer, MONITORING_LOGIN, topology_entry, write_passcode_file,
};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CONSUMERS: [&str; 2] = ["one", "two"];

/// Waits until `/mesh.json` of `node` is as expected.
fn wait_for_mesh(node: &PacketboatProcess, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    poll_until(WAIT_TIMEOUT, what, || {
        let mesh: Value = serde_json::from_str(&node.http_get("/mesh.json").unwrap().1).unwrap();
        ok_if(is_expected(&mesh), &mesh)
            .map_err(ToString::to_string)
            .map(|()| mesh.clone())
    })
}

fn find_node<'a>(mesh: &'a Value, name: &str) -> &'a Value {
    mesh["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["name"] == name)
        .unwrap_or(&Value::Null)
}

/// Whether the worst problem contains `words`.
fn worst_problem_contains(mesh: &Value, words: &str) -> bool {
    mesh["problems"][0].to_string().contains(words)
}

fn query_mesh_status(topology: &Path) -> String {
    String::from_utf8(run_packetboat(&["status", "-t", topology.to_str().unwrap()]).stdout).unwrap()
}

/// The topology section for both consumers.
fn consumers_section(from: &str, sink: &MockGraphite, ports: &[TestPort; 2]) -> String {
    let graphite = sink.address();
    let mut section = "consumers:\n".to_owned();
    for (name, port) in CONSUMERS.iter().zip(ports) {
        let http = port.address();
        section += &format!(
            "  {name}: {{ from: {from}, graphite: ['{graphite}'], listen: {{ http: '{http}' }} }}\n"
        );
    }
    section
}

fn start_consumers(topology: &Path, ports: &[TestPort; 2], scratch: &ScratchDir) -> [PacketboatProcess; 2] {
    [0, 1].map(|index| {
        PacketboatProcess::start_consumer(CONSUMERS[index], topology, ports[index].address(), scratch)
    })
}

#[test]
fn the_page_shows_dead_consumers_first_and_reports_when_it_is_out_of_date() {
    let scratch = ScratchDir::new("mesh-page");
    let sink = MockGraphite::standalone();
    let [us, eu] = ["us", "eu"].map(NodeFixture::new);
    let ports = [TestPort::reserve(), TestPort::reserve()];
    let post = TestPort::reserve();
    let socket = scratch.path().join("eu.sock");

    let inputs = format!("listen: {{ post: '{}', unix: {},", post.address(), socket.display());
    let text = format!(
        "mesh: test\nagents:\n{}{}{}",
        us.topology_entry(&scratch, &["region: <b>west</b>", "forward: { to: eu }"]),
        eu.topology_entry(&scratch, &[]).replace("listen: {", &inputs),
        consumers_section("eu", &sink, &ports)
    );
    let topology = scratch.write("topology.yaml", &text);
    let hub = eu.start(&topology, &scratch);
    let _edge = us.start(&topology, &scratch);
    let consumers = start_consumers(&topology, &ports, &scratch);

    ureq::post(format!("http://{}/", post.address()))
        .send("a.b 1 1797490920\n")
        .unwrap();
    let mut client = UnixStream::connect(socket).unwrap();
    client.write_all(b"a.c 2 1797490920\n").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    client.read_to_end(&mut Vec::new()).unwrap();

    wait_for_mesh(&consumers[0], "the mesh at a consumer", |mesh| find_node(mesh, "us")["state"] == "ok");

    let [agent, one, two] = [&hub, &consumers[0], &consumers[1]].map(|node| node.pid().to_string());
    run_browser_script("mesh.js", &[&format!("http://{}/", eu.http_address()), &agent, &one, &two]);
}

#[test]
fn rabbitmq_3_reports_its_queue_and_its_alarms() {
    check_queue_and_alarm_reports(BrokerKind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn rabbitmq_4_reports_its_queue_and_its_alarms() {
    check_queue_and_alarm_reports(BrokerKind::RabbitMq4);
}

fn check_queue_and_alarm_reports(kind: BrokerKind) {
    let (mut broker, api) = BrokerServer::start_with_management_api(kind);
    let scratch = ScratchDir::new("managed");
    let sink = MockGraphite::standalone();
    let us = NodeFixture::new("us");
    let ports = [TestPort::reserve(), TestPort::reserve()];
    let closed_port = TestPort::reserve();
    let watcher = scratch.write("watcher.passcode", "wrong\n");

    let text = format!(
        "mesh: test\nself_metrics: off\nbrokers:\n{}    management: {{ urls: ['http://{}', 'http://{api}'], login: {MONITORING_LOGIN}, \
         passcode_file: {} }}\nagents:\n{}{}",
        topology_entry("mq", broker.address(), &write_passcode_file(&scratch)),
        closed_port.address(),
        watcher.display(),
        us.topology_entry(&scratch, &["forward: { to: mq }"]),
        consumers_section("mq", &sink, &ports)
    );
    let topology = scratch.write("topology.yaml", &text);

    let agent = us.start(&topology, &scratch);
    let mut consumers = start_consumers(&topology, &ports, &scratch);
    wait_for_mesh(&agent, "the wrong passcode", |mesh| {
        worst_problem_contains(mesh, "rejected the `management` login")
    });

    std::fs::copy(write_passcode_file(&scratch), watcher).unwrap();
    wait_for_mesh(&agent, "two consumers", |mesh| {
        find_node(mesh, "mq")["queues"][0]["consumers"] == 2 && mesh["problem_count"] == 0
    });

    for consumer in &mut consumers {
        consumer.kill();
    }
    let points = TestPoints::new("managed", 1, 1);
    send_plaintext(us.graphite_address(), &points, points.all()).unwrap();

    let cause = "both consumers of mq are dead";
    let effect = "nothing is consuming /queue/graphite";
    wait_for_mesh(&agent, cause, |mesh| {
        // The agent also adds a watermark message to the queue every 10 s.
        let backlog = find_node(mesh, "mq")["queues"][0]["messages"].as_u64().unwrap_or(0);
        backlog > 0
            && worst_problem_contains(mesh, cause)
            && worst_problem_contains(mesh, &format!("{effect}; {backlog} message"))
    });

    let page = query_mesh_status(&topology);
    assert!(
        page.lines()
            .nth(2)
            .unwrap()
            .starts_with(&format!("CRITICAL  {cause}: nothing is consuming")),
        "{page}"
    );

    broker.rabbitmqctl(&["eval", "rabbit_disk_monitor:set_disk_free_limit(1 bsl 60), vm_memory_monitor:set_vm_memory_high_watermark(0.00001)."]);
    wait_for_mesh(&agent, "both alarms", |mesh| {
        ["disk alarm on", "memory alarm on"]
            .iter()
            .all(|alarm| mesh["problems"].to_string().contains(alarm))
    });

    // RabbitMQ's own image has this setting. The list of nodes then has no fields for alarms.
    let disable_metrics = "application:set_env(rabbitmq_management_agent, disable_metrics_collector, true)";
    broker.rabbitmqctl(&[
        "eval",
        &format!("{disable_metrics}, vm_memory_monitor:set_vm_memory_high_watermark(0.9)."),
    ]);
    wait_for_mesh(&agent, "only the disk alarm", |mesh| {
        let problems = mesh["problems"].to_string();
        problems.contains("disk alarm on") && !problems.contains("memory alarm on")
    });
}

#[test]
fn a_node_queries_peers_over_tls_and_follows_its_reloads() {
    let scratch = ScratchDir::new("mesh-tls");
    let ca = CertificateAuthority::new(scratch.path(), "ca");
    let certificate = ca.issue("node", &["IP:127.0.0.1"], 30);
    let ca = ca.cert_path();
    let cert = certificate.cert.display();
    let key = certificate.key.display();
    let eu = NodeFixture::new("eu");
    let [stomp, https] = [TestPort::reserve(), TestPort::reserve()];

    let files = format!("cert: {cert}, key: {key}");
    let initial_text = format!(
        "mesh: test\nagents:\n{}",
        eu.topology_entry(&scratch, &[&format!("tls: {{ ca: {}, {files} }}", ca.display())])
    );
    let topology = scratch.write("topology.yaml", &initial_text);

    let mut observer = eu.start(&topology, &scratch);
    wait_for_mesh(&observer, "one node", |mesh| mesh["nodes"].as_array().unwrap().len() == 1);

    let tls_entry = format!(
        "  us:\n    listen: {{ stomp: '{}', https: '{}' }}\n    tls: {{ {files}, client_ca: {} }}\n    spool: {{ dir: {} }}\n",
        stomp.address(),
        https.address(),
        ca.display(),
        scratch.path().join("us").display()
    );
    scratch.write("topology.yaml", &(initial_text + &tls_entry));
    observer.signal(Signal::HUP);
    let mut us = PacketboatProcess::spawn(&["agent", "us"], &topology, https.address(), &scratch, &[]);
    wait_for_mesh(&observer, "the new node", |mesh| find_node(mesh, "us")["answers"] == true);

    us.signal(Signal::STOP);
    let mesh = wait_for_mesh(&observer, "a node that hangs", |mesh| mesh["nodes"][0]["state"] == "hangs");

    us.kill();
    observer.signal(Signal::HUP);
    poll_until(WAIT_TIMEOUT, "the second reload", || {
        ok_if(observer.log().matches("topology reloaded").count() == 2, "not yet")
    });
    let later = wait_for_mesh(&observer, "a dead node", |mesh| mesh["nodes"][0]["state"] == "dead");
    assert_eq!(later["problems"][0]["since_ms"].as_i64().unwrap(), mesh["problems"][0]["since_ms"]);
}
