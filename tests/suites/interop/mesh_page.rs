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
use tests::deployment::{AgentEntry, Deployment, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::node_js::run_browser_script;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::servers::broker::{BrokerKind, BrokerServer, MONITORING_LOGIN, write_passcode_file};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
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

#[test]
fn the_page_shows_dead_consumers_first_and_reports_when_it_is_out_of_date() {
    let deployment = Deployment::new("mesh-page", &["us", "eu", "one", "two"]);
    let eu = deployment.node("eu");
    let sink = MockGraphite::standalone();
    let post = TestPort::reserve();
    let socket = deployment.path("eu.sock");

    let eu_entry = deployment
        .agent_entry("eu")
        .listen("post", post.address())
        .listen("unix", socket.display());
    let output = graphite_output(sink.address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .agent("us", &["region: <b>west</b>", "forward: { to: eu }"])
        .custom_agent(&eu_entry, &[])
        .consumer("one", "eu", &[&output])
        .consumer("two", "eu", &[&output])
        .write();

    let hub = deployment.start_agent("eu", &topology);
    let _edge = deployment.start_agent("us", &topology);
    let consumers = CONSUMERS.map(|name| deployment.start_consumer(name, &topology));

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
    let deployment = Deployment::new("managed", &["us", "one", "two"]);
    let scratch = deployment.scratch();
    let us = deployment.node("us");
    let sink = MockGraphite::standalone();
    let closed_port = TestPort::reserve();
    let watcher = scratch.write("watcher.passcode", "wrong\n");

    let urls = format!("['http://{}', 'http://{api}']", closed_port.address());
    let management = format!(
        "management: {{ urls: {urls}, login: {MONITORING_LOGIN}, passcode_file: {} }}",
        watcher.display()
    );
    let output = graphite_output(sink.address());
    let topology = deployment
        .topology()
        .broker("mq", broker.address(), &[&management])
        .agent("us", &["forward: { to: mq }"])
        .consumer("one", "mq", &[&output])
        .consumer("two", "mq", &[&output])
        .write();

    let agent = deployment.start_agent("us", &topology);
    let mut consumers = CONSUMERS.map(|name| deployment.start_consumer(name, &topology));
    wait_for_mesh(&agent, "the wrong passcode", |mesh| {
        worst_problem_contains(mesh, "rejected the `management` login")
    });

    std::fs::copy(write_passcode_file(scratch), watcher).unwrap();
    wait_for_mesh(&agent, "two consumers", |mesh| {
        find_node(mesh, "mq")["queues"][0]["consumers"] == 2 && mesh["problem_count"] == 0
    });

    for consumer in &mut consumers {
        consumer.kill();
    }
    let points = TestPoints::new("managed", 1, 1);
    send_plaintext(us.graphite_address(), &points, points.all()).unwrap();

    let cause = "both consumers of mq are down";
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
    let deployment = Deployment::new("mesh-tls", &["eu", "us"]);
    let ca = CertificateAuthority::new(deployment.scratch().path(), "ca");
    let certificate = ca.issue("node", &["IP:127.0.0.1"], 30);
    let ca = ca.cert_path();
    let cert = certificate.cert.display();
    let key = certificate.key.display();

    let files = format!("cert: {cert}, key: {key}");
    let eu_tls = format!("tls: {{ ca: {}, {files} }}", ca.display());
    let builder = deployment.topology().with_self_metrics().agent("eu", &[&eu_tls]);
    let topology = builder.write();

    let mut observer = deployment.start_agent("eu", &topology);
    wait_for_mesh(&observer, "one node", |mesh| mesh["nodes"].as_array().unwrap().len() == 1);

    let us_entry = AgentEntry::new("us")
        .listen("stomp", deployment.node("us").stomp_address())
        .listen("https", deployment.node("us").http_address())
        .spool_dir(&deployment.path("us"));
    let us_tls = format!("tls: {{ {files}, client_ca: {} }}", ca.display());
    builder.custom_agent(&us_entry, &[&us_tls]).write();
    observer.signal(Signal::HUP);
    let mut us = deployment.spawn_agent("us", &topology, &[]);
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
