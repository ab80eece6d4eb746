//! `packetboat drain`, `pause` and `resume` against running agents.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::node::drained;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/graphite";

/// The agents `a` and `b`, and a Graphite server.
struct OperatedAgents {
    post: Port,
    topology: PathBuf,
    sink: Sink,
    deployment: Deployment,
}

impl OperatedAgents {
    /// `settings` contains additional settings for each agent. `GRAPHITE` is a placeholder for the link to the sink.
    fn new(settings: [&[&str]; 2]) -> Self {
        let deployment = Deployment::new("steering", &["a", "b"]);
        let sink = Sink::alone();
        let post = Port::free();

        let entry = deployment.agent_entry("a").listen("post", post.address());
        let template =
            deployment.topology().custom_agent(&entry, settings[0]).agent("b", settings[1]).to_yaml();
        let link = forward_to_graphite("graphite", sink.address());
        let topology = deployment.scratch().write("topology.yaml", &template.replace("GRAPHITE", &link));

        Self { post, topology, sink, deployment }
    }

    fn start(&self, name: &str) -> Packetboat {
        self.deployment.start_agent(name, &self.topology)
    }

    /// Runs a command with the topology. Returns everything that it prints, as an error if it fails.
    fn run(&self, words: &str) -> Result<String, String> {
        let topology = self.topology.display().to_string();
        let output = command(&words.split(' ').chain(["-t", &topology]).collect::<Vec<_>>());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn missing(&self, points: &Points, count: usize) -> usize {
        self.sink.ledger().compare(points, 0..count).missing.len()
    }
}

fn check_refused(mesh: &OperatedAgents, agent: &Packetboat) {
    let error = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).map(drop).unwrap_err().to_string();
    assert!(error.contains("is being drained"), "{error}");

    let error = TcpStream::connect(mesh.deployment.node("a").graphite()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    let response = ureq::post(format!("http://{}/", mesh.post.address())).send("a 1");
    assert!(matches!(response, Err(ureq::Error::StatusCode(503))), "{response:?}");

    assert_eq!(agent.get("/readyz").unwrap().0, 503);
    assert_eq!(agent.metrics().get("packetboat_draining"), Some(1.0));
}

#[test]
fn a_drain_refuses_new_metrics_and_ends_once_graphite_has_all_others() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &[]]);
    let mut agent = mesh.start("a");
    let points = Points::new("drained", 100, 100_000);
    let receipts = AtomicUsize::new(0);
    mesh.sink.proxy().refuse();
    let mut idle_producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();
    let mut busy_producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();

    let output = std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in points.all() {
                let line = points.lines(number..number + 1);
                if busy_producer.send(QUEUE, line.as_bytes()).is_err() {
                    break;
                }
                receipts.fetch_add(1, Ordering::Relaxed);
            }
        });
        until(LIMIT, "some receipts", || when(receipts.load(Ordering::Relaxed) > 20, "too few"));
        mesh.run("drain --timeout 0s").unwrap_err()
    });
    assert!(
        output.contains("metrics left to send; the agent is still draining, so keep the host running"),
        "{output}"
    );

    let error_frame = idle_producer.read().unwrap();
    assert!(error_frame.header("message").unwrap().contains("is being drained"), "{error_frame:?}");
    check_refused(&mesh, &agent);

    agent.kill();
    agent.restart();
    agent.answers();
    check_refused(&mesh, &agent);

    mesh.sink.proxy().restore();
    let output = mesh.run("drain").unwrap();
    assert!(output.ends_with("it is safe to shut down a\n"), "{output}");
    assert_eq!(mesh.missing(&points, receipts.into_inner()), 0);

    let successor = TcpListener::bind(mesh.deployment.node("a").graphite()).unwrap();
    assert!(mesh.run("drain --cancel").unwrap_err().contains("cannot cancel the drain"));

    drop(successor);
    assert_eq!(mesh.run("drain --cancel").unwrap(), "agent a is accepting metrics again\n");
    plaintext(mesh.deployment.node("a").graphite(), &points, 0..1).unwrap();
    Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap().send(QUEUE, b"a 1").unwrap();
}

#[test]
fn a_drained_agent_still_serves_its_collector() {
    let mesh = OperatedAgents::new([&[], &["collect: a", "GRAPHITE"]]);
    let _a = mesh.start("a");
    let points = Points::new("collected", 10, 1000);
    plaintext(mesh.deployment.node("a").graphite(), &points, points.all()).unwrap();

    mesh.run("drain --timeout 0s").unwrap_err();
    let error = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).map(drop).unwrap_err();
    assert!(error.to_string().contains("is being drained"), "{error}");

    let b = mesh.start("b");
    assert!(mesh.run("drain").unwrap_err().contains("pass --node with one of a, b"));
    mesh.run("drain --node a").unwrap();
    drained(&b, "graphite");
    assert_eq!(mesh.missing(&points, points.count()), 0);
}

/// stomp.py does not reconnect automatically.
#[test]
fn a_subscriber_keeps_its_connection_and_ends_the_drain() {
    let mesh = OperatedAgents::new([&["serve: true"], &[]]);
    let _a = mesh.start("a");
    let mut subscriber = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();
    subscriber.subscribe(QUEUE, 10).unwrap();
    Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap().send(QUEUE, b"a 1 1700000000").unwrap();
    let message = subscriber.message().unwrap();

    mesh.run("drain --timeout 0s").unwrap_err();
    subscriber.ack(&message).unwrap();
    mesh.run("drain").unwrap();
}

#[test]
fn the_agent_before_a_drained_one_keeps_its_metrics_and_knows_why() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &["forward: { to: a }"]]);
    let _a = mesh.start("a");
    let b = mesh.start("b");
    let points = Points::new("kept", 10, 1000);

    mesh.run("drain --node a").unwrap();
    plaintext(mesh.deployment.node("b").graphite(), &points, points.all()).unwrap();
    until(LIMIT, "the reason", || {
        let error = b.status()["links"][0]["last_error"].to_string();
        when(error.contains("that agent is being drained"), error)
    });

    mesh.run("drain --cancel --node a").unwrap();
    until(LIMIT, "all metrics", || when(mesh.missing(&points, points.count()) == 0, "some are missing"));
}

#[test]
fn a_paused_link_keeps_its_metrics_until_it_is_resumed() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &[]]);
    assert!(mesh.run("pause graphite").unwrap_err().contains("is running on this host"));

    let mut agent = mesh.start("a");
    let points = Points::new("paused", 10, 1000);
    assert!(mesh.run("pause eu").unwrap_err().contains("has no link `eu`; it has graphite"));

    let mut producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();
    mesh.run("pause graphite").unwrap();
    producer.send(QUEUE, points.lines(points.all()).as_bytes()).unwrap();

    assert!(agent.terminate(LIMIT).success());
    agent.restart();
    agent.ready();

    let status = agent.status();
    assert_eq!([&status["links"][0]["state"], &status["problems"][0]["severity"]], ["paused", "info"]);
    assert_eq!(agent.metrics().get("packetboat_link_paused{to=\"graphite\"}"), Some(1.0));
    assert_eq!(agent.backlog("graphite"), 1000);
    assert_eq!(mesh.missing(&points, 1000), 1000);

    let output = mesh.run("drain --timeout 0s").unwrap_err();
    assert!(output.contains("`packetboat resume graphite --dir"), "{output}");

    mesh.run("resume graphite").unwrap();
    mesh.run("drain").unwrap();
    assert_eq!(mesh.missing(&points, 1000), 0);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_pause_under_load_leaves_the_other_link_and_the_counters_alone() {
    let mesh = OperatedAgents::new([&["forward: [{ to: b }, { name: copy, to: b }]"], &["GRAPHITE"]]);
    let agent = mesh.start("a");
    let hub = mesh.start("b");
    let points = Points::new("paused", 10, 20_000);
    let mut producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();

    let link = |number: usize| agent.status()["links"][number].clone();
    let up_since = until(LIMIT, "the other link", || {
        let other = link(0);
        when(other["state"] == "up", other.to_string()).map(|()| other["since_ms"].clone())
    });

    std::thread::scope(|scope| {
        for (first, action) in (0..20_000).step_by(1000).zip(["pause", "resume"].into_iter().cycle()) {
            let mesh = &mesh;
            let command = scope.spawn(move || mesh.run(&format!("{action} copy --node a")).unwrap());
            for start in (first..first + 1000).step_by(20) {
                producer.send(QUEUE, points.lines(start..start + 20).as_bytes()).unwrap();
            }
            command.join().unwrap();
            assert_eq!(link(1)["state"] == "paused", action == "pause");
        }
    });

    until(LIMIT, "both links to count each line once", || {
        let counts = [0, 1].map(|number| link(number)["confirmed_lines"].clone());
        when(counts == [20_000; 2], format!("{counts:?}"))
    });
    assert_eq!((&link(0)["since_ms"], &link(0)["reconnects"]), (&up_since, &0.into()));
    drained(&hub, "graphite");
    assert_eq!(mesh.missing(&points, 20_000), 0);
}

#[test]
fn a_paused_collector_leaves_the_metrics_where_they_are() {
    let mesh = OperatedAgents::new([&[], &["collect: a", "GRAPHITE"]]);
    let source_agent = mesh.start("a");
    let collector = mesh.start("b");
    let points = Points::new("paused", 10, 1000);
    let mut producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();

    mesh.run("pause a --node b").unwrap();
    producer.send(QUEUE, points.lines(points.all()).as_bytes()).unwrap();
    assert_eq!(source_agent.status()["spool"]["links"][0]["backlog"]["lines"], 1000);

    mesh.run("resume a --node b").unwrap();
    until(LIMIT, "every metric", || when(mesh.missing(&points, 1000) == 0, collector.status()));
}

#[test]
fn a_drain_fails_if_a_producer_without_a_receipt_loses_metrics() {
    for subscribes in [false, true] {
        let mesh = OperatedAgents::new([&["serve: true"], &[]]);
        let _agent = mesh.start("a");
        mesh.run("drain").unwrap();

        let mut producer = Stomp::connect(mesh.deployment.node("a").stomp(), &[]).unwrap();
        if subscribes {
            producer.subscribe(QUEUE, 10).unwrap();
        }
        producer.write("SEND", &[("destination", QUEUE)], b"a 1\nb 1\n").unwrap();
        assert!(producer.read().unwrap().header("message").unwrap().contains("is being drained"));

        let output = mesh.run("drain").unwrap_err();
        assert!(output.contains("metrics were lost: 2 (sent without a receipt during a drain)"), "{output}");
    }
}
