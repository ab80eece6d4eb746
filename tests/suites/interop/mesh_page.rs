//! The mesh overview: `/mesh` in a real Chromium, `/mesh.json` and `packetboat status -t`.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tests::certificates::Authority;
use tests::clients::load::plaintext;
use tests::deployment::node::NodeFixture;
use tests::mocks::graphite::Sink;
use tests::node_js::browse;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, WATCHER, passcode_file, topology_entry};
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const CONSUMERS: [&str; 2] = ["one", "two"];

/// Waits until `/mesh.json` of `node` is as expected.
fn sees(node: &Packetboat, what: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    until(LIMIT, what, || {
        let mesh: Value = serde_json::from_str(&node.get("/mesh.json").unwrap().1).unwrap();
        when(is_expected(&mesh), &mesh).map_err(ToString::to_string).map(|()| mesh.clone())
    })
}

fn node<'a>(mesh: &'a Value, name: &str) -> &'a Value {
    mesh["nodes"].as_array().unwrap().iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// Whether the worst problem contains `words`.
fn worst_says(mesh: &Value, words: &str) -> bool {
    mesh["problems"][0].to_string().contains(words)
}

fn status_of_all(topology: &Path) -> String {
    String::from_utf8(command(&["status", "-t", topology.to_str().unwrap()]).stdout).unwrap()
}

/// The topology section for both consumers.
fn consumers(from: &str, sink: &Sink, ports: &[Port; 2]) -> String {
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

fn start_consumers(topology: &Path, ports: &[Port; 2], scratch: &Scratch) -> [Packetboat; 2] {
    [0, 1].map(|index| Packetboat::consumer(CONSUMERS[index], topology, ports[index].address(), scratch))
}

#[test]
fn the_page_shows_dead_consumers_first_and_tells_when_it_is_out_of_date() {
    let scratch = Scratch::new("mesh-page");
    let sink = Sink::alone();
    let [us, eu] = ["us", "eu"].map(NodeFixture::new);
    let ports = [Port::free(), Port::free()];
    let post = Port::free();
    let socket = scratch.path().join("eu.sock");

    let inputs = format!("listen: {{ post: '{}', unix: {},", post.address(), socket.display());
    let text = format!(
        "mesh: test\nagents:\n{}{}{}",
        us.entry(&scratch, &["region: <b>west</b>", "forward: { to: eu }"]),
        eu.entry(&scratch, &[]).replace("listen: {", &inputs),
        consumers("eu", &sink, &ports)
    );
    let topology = scratch.write("topology.yaml", &text);
    let hub = eu.start(&topology, &scratch);
    let _edge = us.start(&topology, &scratch);
    let consumers = start_consumers(&topology, &ports, &scratch);

    ureq::post(format!("http://{}/", post.address())).send("a.b 1 1797490920\n").unwrap();
    let mut client = UnixStream::connect(socket).unwrap();
    client.write_all(b"a.c 2 1797490920\n").unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    client.read_to_end(&mut Vec::new()).unwrap();

    sees(&consumers[0], "the mesh at a consumer", |mesh| node(mesh, "us")["state"] == "ok");

    let [agent, one, two] = [&hub, &consumers[0], &consumers[1]].map(|node| node.id().to_string());
    browse("mesh.js", &[&format!("http://{}/", eu.http()), &agent, &one, &two]);
}

#[test]
fn rabbitmq_3_tells_its_queue_and_its_alarms() {
    rabbitmq_tells_its_queue_and_its_alarms(Kind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn rabbitmq_4_tells_its_queue_and_its_alarms() {
    rabbitmq_tells_its_queue_and_its_alarms(Kind::RabbitMq4);
}

fn rabbitmq_tells_its_queue_and_its_alarms(kind: Kind) {
    let (mut broker, api) = Broker::start_managed(kind);
    let scratch = Scratch::new("managed");
    let sink = Sink::alone();
    let us = NodeFixture::new("us");
    let ports = [Port::free(), Port::free()];
    let closed_port = Port::free();
    let watcher = scratch.write("watcher.passcode", "wrong\n");

    let text = format!(
        "mesh: test\nself_metrics: off\nbrokers:\n{}    management: {{ urls: ['http://{}', 'http://{api}'], login: {WATCHER}, \
         passcode_file: {} }}\nagents:\n{}{}",
        topology_entry("mq", broker.address(), &passcode_file(&scratch)),
        closed_port.address(),
        watcher.display(),
        us.entry(&scratch, &["forward: { to: mq }"]),
        consumers("mq", &sink, &ports)
    );
    let topology = scratch.write("topology.yaml", &text);

    let agent = us.start(&topology, &scratch);
    let mut consumers = start_consumers(&topology, &ports, &scratch);
    sees(&agent, "the wrong passcode", |mesh| worst_says(mesh, "rejected the `management` login"));

    std::fs::copy(passcode_file(&scratch), watcher).unwrap();
    sees(&agent, "two consumers", |mesh| {
        node(mesh, "mq")["queues"][0]["consumers"] == 2 && mesh["problem_count"] == 0
    });

    for consumer in &mut consumers {
        consumer.kill();
    }
    let points = Points::new("managed", 1, 1);
    plaintext(us.graphite(), &points, points.all()).unwrap();

    let cause = "both consumers of mq are dead";
    let effect = "nothing is consuming /queue/graphite";
    sees(&agent, cause, |mesh| {
        // The agent also adds a watermark message to the queue every 10 s.
        let backlog = node(mesh, "mq")["queues"][0]["messages"].as_u64().unwrap_or(0);
        backlog > 0 && worst_says(mesh, cause) && worst_says(mesh, &format!("{effect}; {backlog} message"))
    });

    let page = status_of_all(&topology);
    assert!(
        page.lines().nth(2).unwrap().starts_with(&format!("CRITICAL  {cause}: nothing is consuming")),
        "{page}"
    );

    broker.control(&["eval", "rabbit_disk_monitor:set_disk_free_limit(1 bsl 60), vm_memory_monitor:set_vm_memory_high_watermark(0.00001)."]);
    sees(&agent, "both alarms", |mesh| {
        ["disk alarm on", "memory alarm on"].iter().all(|alarm| mesh["problems"].to_string().contains(alarm))
    });

    // RabbitMQ's own image has this setting. The list of nodes then has no fields for alarms.
    let disable_metrics = "application:set_env(rabbitmq_management_agent, disable_metrics_collector, true)";
    broker.control(&[
        "eval",
        &format!("{disable_metrics}, vm_memory_monitor:set_vm_memory_high_watermark(0.9)."),
    ]);
    sees(&agent, "only the disk alarm", |mesh| {
        let problems = mesh["problems"].to_string();
        problems.contains("disk alarm on") && !problems.contains("memory alarm on")
    });
}

#[test]
fn a_node_asks_over_tls_and_follows_its_reloads() {
    let scratch = Scratch::new("mesh-tls");
    let ca = Authority::new(scratch.path(), "ca");
    let certificate = ca.sign("node", &["IP:127.0.0.1"], 30);
    let ca = ca.pem();
    let cert = certificate.cert.display();
    let key = certificate.key.display();
    let eu = NodeFixture::new("eu");
    let [stomp, https] = [Port::free(), Port::free()];

    let files = format!("cert: {cert}, key: {key}");
    let initial_text = format!(
        "mesh: test\nagents:\n{}",
        eu.entry(&scratch, &[&format!("tls: {{ ca: {}, {files} }}", ca.display())])
    );
    let topology = scratch.write("topology.yaml", &initial_text);

    let mut observer = eu.start(&topology, &scratch);
    sees(&observer, "one node", |mesh| mesh["nodes"].as_array().unwrap().len() == 1);

    let tls_entry = format!(
        "  us:\n    listen: {{ stomp: '{}', https: '{}' }}\n    tls: {{ {files}, client_ca: {} }}\n    spool: {{ dir: {} }}\n",
        stomp.address(),
        https.address(),
        ca.display(),
        scratch.path().join("us").display()
    );
    scratch.write("topology.yaml", &(initial_text + &tls_entry));
    observer.signal(Signal::HUP);
    let mut us = Packetboat::start(&["agent", "us"], &topology, https.address(), &scratch, &[]);
    sees(&observer, "the new node", |mesh| node(mesh, "us")["answers"] == true);

    us.signal(Signal::STOP);
    let mesh = sees(&observer, "a node that hangs", |mesh| mesh["nodes"][0]["state"] == "hangs");

    us.kill();
    observer.signal(Signal::HUP);
    until(LIMIT, "the second reload", || {
        when(observer.log().matches("topology reloaded").count() == 2, "not yet")
    });
    let later = sees(&observer, "a dead node", |mesh| mesh["nodes"][0]["state"] == "dead");
    assert_eq!(later["problems"][0]["since_ms"].as_i64().unwrap(), mesh["problems"][0]["since_ms"]);
}
