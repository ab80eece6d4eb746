//! `packetboat drain`, `pause` and `resume` against running agents.

use std::io::ErrorKind;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/graphite";

/// The agents `a` and `b`, and a Graphite server.
struct OperatedAgents {
    post_port: TestPort,
    topology: PathBuf,
    sink: MockGraphite,
    deployment: Deployment,
}

impl OperatedAgents {
    /// `settings` contains additional settings for each agent. `GRAPHITE` is a placeholder for the link to the sink.
    fn new(settings: [&[&str]; 2]) -> Self {
        let deployment = Deployment::new("steering", &["a", "b"]);
        let sink = MockGraphite::standalone();
        let post_port = TestPort::reserve();

        let entry = deployment.agent_entry("a").listen("post", post_port.address());
        let template = deployment
            .topology()
            .custom_agent(&entry, settings[0])
            .agent("b", settings[1])
            .to_yaml();
        let link = forward_to_graphite("graphite", sink.address());
        let topology = deployment
            .scratch()
            .write("topology.yaml", &template.replace("GRAPHITE", &link));

        Self { post_port, topology, sink, deployment }
    }

    fn start_agent(&self, name: &str) -> PacketboatProcess {
        self.deployment.start_agent(name, &self.topology)
    }

    /// Runs a command with the topology. Returns everything that it prints, as an error if it fails.
    fn run_command(&self, words: &str) -> Result<String, String> {
        let topology = self.topology.display().to_string();
        let output = run_packetboat(&words.split(' ').chain(["-t", &topology]).collect::<Vec<_>>());
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn count_missing_points(&self, points: &TestPoints, count: usize) -> usize {
        self.sink.ledger().compare(points, 0..count).missing.len()
    }
}

fn assert_inputs_reject_metrics(mesh: &OperatedAgents, agent: &PacketboatProcess) {
    let error = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[])
        .map(drop)
        .unwrap_err()
        .to_string();
    assert!(error.contains("is being drained"), "{error}");

    let error = TcpStream::connect(mesh.deployment.node("a").graphite_address()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);

    let response = ureq::post(format!("http://{}/", mesh.post_port.address())).send("a 1");
    assert!(matches!(response, Err(ureq::Error::StatusCode(503))), "{response:?}");

    assert_eq!(agent.http_get("/readyz").unwrap().0, 503);
    assert_eq!(agent.metrics().get("packetboat_draining"), Some(1.0));
}

#[test]
fn a_host_that_is_drained_and_rebuilt_causes_no_warning() {
    let mesh = OperatedAgents::new([&["forward: { to: b }"], &["GRAPHITE"]]);
    let hub = mesh.start_agent("b");
    let mut site = mesh.start_agent("a");
    poll_until(TEST_TIMEOUT, "the link", || ok_if(site.status()["links"][0]["state"] == "up", "it is down"));

    mesh.run_command("drain --node a").unwrap();
    let spool_dir = site.status()["spool_dir"].as_str().unwrap().to_owned();
    assert!(site.terminate(TEST_TIMEOUT).success());
    std::fs::remove_dir_all(spool_dir).unwrap();
    let _rebuilt_site = mesh.start_agent("a");

    poll_until(TEST_TIMEOUT, "the downtime", || {
        let status = hub.status();
        assert_eq!(status["unverified"], serde_json::json!([]));
        ok_if(status["downtimes"][0]["node"] == "a", status.to_string())
    });
}

#[test]
fn a_drain_rejects_new_metrics_and_ends_once_graphite_has_all_others() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &[]]);
    let mut agent = mesh.start_agent("a");
    let points = TestPoints::new("drained", 100, 100_000);
    let receipts = AtomicUsize::new(0);
    mesh.sink.proxy().reject_new_connections();
    let mut idle_producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();
    let mut busy_producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();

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
        poll_until(TEST_TIMEOUT, "some receipts", || ok_if(receipts.load(Ordering::Relaxed) > 20, "too few"));
        mesh.run_command("drain --timeout 0s").unwrap_err()
    });
    assert!(
        output.contains("metrics left to send; the agent is still draining, so keep the host running"),
        "{output}"
    );

    let error_frame = idle_producer.read_frame().unwrap();
    assert!(error_frame.header("message").unwrap().contains("is being drained"), "{error_frame:?}");
    assert_inputs_reject_metrics(&mesh, &agent);

    agent.kill();
    agent.restart();
    agent.wait_until_healthy();
    assert_inputs_reject_metrics(&mesh, &agent);

    mesh.sink.proxy().restore();
    let output = mesh.run_command("drain").unwrap();
    assert!(output.contains("it is safe to shut down a; if you delete its spool, "), "{output}");
    assert_eq!(mesh.count_missing_points(&points, receipts.into_inner()), 0);

    let successor = TcpListener::bind(mesh.deployment.node("a").graphite_address()).unwrap();
    assert!(
        mesh.run_command("drain --cancel")
            .unwrap_err()
            .contains("cannot cancel the drain")
    );

    drop(successor);
    let output = mesh.run_command("drain --cancel").unwrap();
    assert!(output.starts_with("agent a is accepting metrics again\n"), "{output}");
    send_plaintext(mesh.deployment.node("a").graphite_address(), &points, 0..1).unwrap();
    StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[])
        .unwrap()
        .send(QUEUE, b"a 1")
        .unwrap();
}

#[test]
fn a_drained_agent_still_serves_its_collector() {
    let mesh = OperatedAgents::new([&[], &["collect: a", "GRAPHITE"]]);
    let _a = mesh.start_agent("a");
    let points = TestPoints::new("collected", 10, 1000);
    send_plaintext(mesh.deployment.node("a").graphite_address(), &points, points.all()).unwrap();

    mesh.run_command("drain --timeout 0s").unwrap_err();
    let error = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[])
        .map(drop)
        .unwrap_err();
    assert!(error.to_string().contains("is being drained"), "{error}");

    let b = mesh.start_agent("b");
    assert!(
        mesh.run_command("drain")
            .unwrap_err()
            .contains("pass --node with one of a, b")
    );
    mesh.run_command("drain --node a").unwrap();
    wait_for_empty_backlog(&b, "graphite");
    assert_eq!(mesh.count_missing_points(&points, points.count()), 0);
}

/// stomp.py does not reconnect automatically.
#[test]
fn a_subscriber_keeps_its_connection_and_ends_the_drain() {
    let mesh = OperatedAgents::new([&["serve: true"], &[]]);
    let _a = mesh.start_agent("a");
    let mut subscriber = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();
    subscriber.subscribe(QUEUE, 10).unwrap();
    StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[])
        .unwrap()
        .send(QUEUE, b"a 1 1700000000")
        .unwrap();
    let message = subscriber.read_message().unwrap();

    mesh.run_command("drain --timeout 0s").unwrap_err();
    subscriber.ack(&message).unwrap();
    mesh.run_command("drain").unwrap();
}

#[test]
fn the_agent_before_a_drained_one_keeps_its_metrics_and_knows_why() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &["forward: { to: a }"]]);
    let _a = mesh.start_agent("a");
    let b = mesh.start_agent("b");
    let points = TestPoints::new("kept", 10, 1000);

    mesh.run_command("drain --node a").unwrap();
    send_plaintext(mesh.deployment.node("b").graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "the reason", || {
        let error = b.status()["links"][0]["last_error"].to_string();
        ok_if(error.contains("that agent is being drained"), error)
    });

    mesh.run_command("drain --cancel --node a").unwrap();
    poll_until(TEST_TIMEOUT, "all metrics", || {
        ok_if(mesh.count_missing_points(&points, points.count()) == 0, "some are missing")
    });
}

#[test]
fn a_paused_link_keeps_its_metrics_until_it_is_resumed() {
    let mesh = OperatedAgents::new([&["GRAPHITE"], &[]]);
    assert!(
        mesh.run_command("pause graphite")
            .unwrap_err()
            .contains("is running on this host")
    );

    let mut agent = mesh.start_agent("a");
    let points = TestPoints::new("paused", 10, 1000);
    assert!(
        mesh.run_command("pause eu")
            .unwrap_err()
            .contains("has no link `eu`; it has graphite")
    );

    let mut producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();
    mesh.run_command("pause graphite").unwrap();
    producer.send(QUEUE, points.lines(points.all()).as_bytes()).unwrap();

    assert!(agent.terminate(TEST_TIMEOUT).success());
    agent.restart();
    agent.wait_until_ready();

    let status = agent.status();
    assert_eq!([&status["links"][0]["state"], &status["problems"][0]["severity"]], ["paused", "info"]);
    assert_eq!(agent.metrics().get("packetboat_link_paused{to=\"graphite\"}"), Some(1.0));
    assert_eq!(agent.backlog("graphite"), 1000);
    assert_eq!(mesh.count_missing_points(&points, 1000), 1000);

    let output = mesh.run_command("drain --timeout 0s").unwrap_err();
    assert!(output.contains("`packetboat resume graphite --dir"), "{output}");

    mesh.run_command("resume graphite").unwrap();
    mesh.run_command("drain").unwrap();
    assert_eq!(mesh.count_missing_points(&points, 1000), 0);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_pause_under_load_leaves_the_other_link_and_the_counters_alone() {
    let mesh = OperatedAgents::new([&["forward: [{ to: b }, { name: copy, to: b }]"], &["GRAPHITE"]]);
    let agent = mesh.start_agent("a");
    let hub = mesh.start_agent("b");
    let points = TestPoints::new("paused", 10, 20_000);
    let mut producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();

    let link = |number: usize| agent.status()["links"][number].clone();
    let up_since = poll_until(TEST_TIMEOUT, "the other link", || {
        let other = link(0);
        ok_if(other["state"] == "up", other.to_string()).map(|()| other["since_ms"].clone())
    });

    std::thread::scope(|scope| {
        for (first, action) in (0..20_000).step_by(1000).zip(["pause", "resume"].into_iter().cycle()) {
            let mesh = &mesh;
            let command = scope.spawn(move || mesh.run_command(&format!("{action} copy --node a")).unwrap());
            for start in (first..first + 1000).step_by(20) {
                producer
                    .send(QUEUE, points.lines(start..start + 20).as_bytes())
                    .unwrap();
            }
            command.join().unwrap();
            assert_eq!(link(1)["state"] == "paused", action == "pause");
        }
    });

    poll_until(TEST_TIMEOUT, "both links to count each line once", || {
        let counts = [0, 1].map(|number| link(number)["confirmed_lines"].clone());
        ok_if(counts == [20_000; 2], format!("{counts:?}"))
    });
    assert_eq!((&link(0)["since_ms"], &link(0)["reconnects"]), (&up_since, &0.into()));
    wait_for_empty_backlog(&hub, "graphite");
    assert_eq!(mesh.count_missing_points(&points, 20_000), 0);
}

#[test]
fn a_paused_collector_leaves_the_metrics_where_they_are() {
    let mesh = OperatedAgents::new([&[], &["collect: a", "GRAPHITE"]]);
    let source_agent = mesh.start_agent("a");
    let collector = mesh.start_agent("b");
    let points = TestPoints::new("paused", 10, 1000);
    let mut producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();

    mesh.run_command("pause a --node b").unwrap();
    producer.send(QUEUE, points.lines(points.all()).as_bytes()).unwrap();
    assert_eq!(source_agent.status()["spool"]["links"][0]["backlog"]["lines"], 1000);

    mesh.run_command("resume a --node b").unwrap();
    poll_until(TEST_TIMEOUT, "every metric", || {
        ok_if(mesh.count_missing_points(&points, 1000) == 0, collector.status())
    });
}

#[test]
fn a_drain_fails_if_a_producer_without_a_receipt_loses_metrics() {
    for subscribes in [false, true] {
        let mesh = OperatedAgents::new([&["serve: true"], &[]]);
        let _agent = mesh.start_agent("a");
        mesh.run_command("drain").unwrap();

        let mut producer = StompConnection::connect(mesh.deployment.node("a").stomp_address(), &[]).unwrap();
        if subscribes {
            producer.subscribe(QUEUE, 10).unwrap();
        }
        producer
            .write_frame("SEND", &[("destination", QUEUE)], b"a 1\nb 1\n")
            .unwrap();
        assert!(
            producer
                .read_frame()
                .unwrap()
                .header("message")
                .unwrap()
                .contains("is being drained")
        );

        let output = mesh.run_command("drain").unwrap_err();
        assert!(output.contains("metrics were lost: 2 (sent without a receipt during a drain)"), "{output}");
    }
}

#[test]
fn commands_reach_an_agent_whose_control_socket_was_replaced_by_a_stale_one() {
    let deployment = Deployment::new("stale-socket", &["edge"]);
    let _agent = deployment.start_sole_agent("edge", &[]);
    drop(std::os::unix::net::UnixListener::bind(deployment.path("stale.sock")).unwrap());
    std::fs::rename(deployment.path("stale.sock"), deployment.path("edge/control.sock")).unwrap();

    let dir = deployment.path("edge").display().to_string();
    poll_until(TEST_TIMEOUT, "the new socket", || {
        let drain = run_packetboat(&["drain", "--dir", &dir]);
        ok_if(drain.status.success(), format!("{drain:?}"))
    });
}
