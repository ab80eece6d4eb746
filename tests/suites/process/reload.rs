//! A running node reloads its topology. Producers stay connected, and nothing is lost or duplicated (I21).

use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tests::checks::ledger::LedgerComparison;
use tests::clients::load::{send_lines, send_plaintext};
use tests::clients::stomp::StompConnection;
use tests::deployment::node::{NodeFixture, wait_for_empty_backlog};
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::AgentFixture;
use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
/// More points than the producers can send.
const MAX_POINTS: usize = 50_000_000;

/// Polls the gauge, because it is updated after the reload is logged.
fn wait_for_stale_gauge(node: &PacketboatProcess, is_stale: bool) {
    poll_until(TEST_TIMEOUT, &format!("stale to be {is_stale}"), || {
        let stale = node.metrics().get("packetboat_topology_stale").unwrap();
        ok_if(stale == f64::from(is_stale), stale)
    });
}

/// Producers send to `edge`, which forwards to `hub`, which forwards to Graphite. Both agents reload repeatedly. A
/// batch that `hub` accepted twice would arrive twice.
#[test]
fn reloads_under_load_lose_nothing_and_disconnect_no_producer() {
    let (reloads, producers, threads) = short_or_full((6, 200, 10), (50, 1000, 20));
    let deployment = Deployment::new("reload", &["edge", "hub"]);
    let edge = deployment.node("edge");
    let sink = MockGraphite::standalone();
    let write_topology = |round: usize| {
        // Each round changes the links, the order and number of the queues, and the limits.
        let is_even_round = round.is_multiple_of(2);
        let rate = 1_000_000 + round;
        let queues = if is_even_round {
            "[/queue/other]"
        } else {
            "[/queue/another, /queue/other]"
        };
        let limits = format!("limits: {{ lines_per_second: {rate} }}");
        let edge_link = format!("forward: {{ to: hub, fresh_first: {is_even_round} }}");

        deployment
            .topology()
            .setting(&format!("queues: {queues}"))
            .agent("edge", &[&limits, &edge_link])
            .agent("hub", &[&forward_to_graphite("sink", sink.address())])
            .write()
    };

    let topology = write_topology(0);
    let mut agents = [deployment.start_agent("hub", &topology), deployment.start_agent("edge", &topology)];

    let points = TestPoints::new("reload", 1000, MAX_POINTS);
    let sent_count = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let produce = || produce_until_stopped(edge, producers / threads, &points, &sent_count, &stop);
        let producer_threads: Vec<_> = (0..threads).map(|_| scope.spawn(produce)).collect();
        for round in 1..=reloads {
            let before = sent_count.load(Ordering::Relaxed);
            poll_until(TEST_TIMEOUT, "a load", || {
                let sent_count = sent_count.load(Ordering::Relaxed);
                ok_if(
                    sent_count > before + producers
                        || producer_threads.iter().any(|thread| thread.is_finished()),
                    sent_count,
                )
            });
            write_topology(round);
            agents[round % 2].reload(TEST_TIMEOUT);
        }

        stop.store(true, Ordering::Relaxed);
        for producer in producer_threads {
            producer.join().unwrap().expect("a producer was disconnected");
        }
    });

    let sent_points = 0..sent_count.into_inner();
    wait_for_empty_backlog(&agents[1], "hub");
    let accepted_lines = agents[0].status()["spool"]["accepted"]["lines"].as_u64().unwrap();
    assert_eq!(accepted_lines, sent_points.len() as u64, "hub accepted each line once");

    wait_for_empty_backlog(&agents[0], "sink");
    let LedgerComparison { missing, altered, unexpected, .. } = sink.ledger().compare(&points, sent_points);
    assert_eq!((missing, altered, unexpected), (Vec::new(), Vec::new(), 0));

    for agent in &mut agents {
        wait_for_stale_gauge(agent, false);
        assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
    }
}

/// `edge` forwards to `hub`, and `collector` collects from `edge`. Most reloads of `edge` change nothing. The others
/// add, change or remove a link that precedes `hub` in the list.
#[test]
fn a_reload_under_load_leaves_other_links_subscribers_and_counters_alone() {
    let deployment = Deployment::new("reload-alone", &["edge", "hub", "collector"]);
    let edge = deployment.node("edge");
    let sinks = [MockGraphite::standalone(), MockGraphite::standalone(), MockGraphite::standalone()];
    let write_topology = |extra_link_entry: &str| {
        let edge_links = format!("forward: [{extra_link_entry}{{ to: hub }}]");
        deployment
            .topology()
            .agent("edge", &["serve: true", "rules: [{ drop: noise.** }]", &edge_links])
            .agent("hub", &[&forward_to_graphite("sink", sinks[0].address())])
            .agent("collector", &["collect: edge", &forward_to_graphite("sink", sinks[1].address())])
            .write()
    };

    let topology = write_topology("");
    let [hub_agent, mut agent, collector_agent] =
        ["hub", "edge", "collector"].map(|name| deployment.start_agent(name, &topology));

    let sessions =
        |agent: &PacketboatProcess| [session_fields(agent, "hub"), session_fields(&collector_agent, "edge")];
    let initial_sessions = poll_until(TEST_TIMEOUT, "both links", || {
        let links = sessions(&agent);
        ok_if(links.iter().all(|[state, ..]| state == "up"), format!("{links:?}")).map(|()| links)
    });
    send_lines(edge.graphite_address(), "noise.a 1 1700000000\n");

    let extra_link = |settings: &str| {
        format!("{{ name: extra, to: 'graphite://{}', match: other.**{settings} }}, ", sinks[2].address())
    };
    let changes = ["", "", &extra_link(""), &extra_link(""), &extra_link(", max_rate: 9/s"), "", ""];
    let points = TestPoints::new("alone", 1000, MAX_POINTS);
    let sent_count = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| produce_until_stopped(edge, 20, &points, &sent_count, &stop));
        for change in changes {
            let before = sent_count.load(Ordering::Relaxed);
            poll_until(TEST_TIMEOUT, "a load", || {
                ok_if(sent_count.load(Ordering::Relaxed) > before + 200 || producer.is_finished(), before)
            });
            write_topology(change);
            agent.reload(TEST_TIMEOUT);
        }

        stop.store(true, Ordering::Relaxed);
        producer.join().unwrap().expect("a producer was disconnected");
    });

    let sent_count = sent_count.into_inner();
    for (series, expected) in [
        ("packetboat_accepted_metrics_total{input=\"stomp\"}", Some(sent_count as f64)),
        ("packetboat_forwarded_metrics_total{to=\"hub\"}", Some(sent_count as f64)),
        ("packetboat_forwarded_metrics_total{to=\"subscribers:/queue/graphite\"}", Some(sent_count as f64)),
        ("packetboat_rule_metrics_total{action=\"drop\",rule=\"drop noise.**\"}", Some(1.0)),
        ("packetboat_link_up{to=\"extra\"}", None),
    ] {
        poll_until(TEST_TIMEOUT, series, || {
            let value = agent.metrics().get(series);
            ok_if(value == expected, format!("{value:?} instead of {expected:?}"))
        });
    }
    assert_eq!(sessions(&agent), initial_sessions);

    for (next_hop, sink) in [&hub_agent, &collector_agent].into_iter().zip(&sinks) {
        wait_for_empty_backlog(next_hop, "sink");
        assert_eq!(next_hop.metrics().sum("packetboat_duplicate_batches_total"), None);
        assert_eq!(sink.ledger().compare(&points, 0..sent_count).missing, [0; 0]);
    }
}

/// The state, start time and reconnect count of a link, which show whether its session was interrupted.
fn session_fields(node: &PacketboatProcess, link_name: &str) -> [serde_json::Value; 3] {
    let status = node.status();
    let links = status["links"].as_array().unwrap();
    let link = links.iter().find(|link| link["name"] == link_name).unwrap();
    ["state", "since_ms", "reconnects"].map(|key| link[key].clone())
}

/// The agent sends self-metrics once a minute. Its next hop treats them as a heartbeat.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn frequent_reloads_do_not_delay_self_metrics() {
    let deployment = Deployment::new("reload-figures", &["edge"]);
    let sink = MockGraphite::standalone();
    let write_topology = |rate: usize| {
        let link = forward_to_graphite("sink", sink.address());
        let limits = format!("limits: {{ lines_per_second: {rate} }}");
        deployment
            .topology()
            .with_self_metrics()
            .agent("edge", &[&link, &limits])
            .write()
    };

    let mut rate = 1000;
    let mut agent = deployment.start_agent("edge", &write_topology(rate));
    poll_until(TEST_TIMEOUT, "the agent's self-metrics", || {
        rate += 1;
        write_topology(rate);
        agent.reload(TEST_TIMEOUT);
        ok_if(sink.ledger().has_metric("carbon.packetboat.edge.accepted"), rate)
    });
}

/// Opens `sessions` sessions and sends one point at a time over each until `stop` is set. Every point has been
/// acknowledged on return.
fn produce_until_stopped(
    node: &NodeFixture,
    sessions: usize,
    points: &TestPoints,
    next_point: &AtomicUsize,
    stop: &AtomicBool,
) -> io::Result<()> {
    let sessions = (0..sessions).map(|_| StompConnection::connect(node.stomp_address(), &[]));
    let mut sessions = sessions.collect::<io::Result<Vec<_>>>()?;

    while !stop.load(Ordering::Relaxed) {
        for session in &mut sessions {
            let number = next_point.fetch_add(1, Ordering::Relaxed);
            let headers = [("destination", "/queue/graphite"), ("receipt", "sent")];
            session.write_frame("SEND", &headers, points.lines(number..number + 1).as_bytes())?;
        }
        for session in &mut sessions {
            session.read_receipt()?;
        }
    }

    for session in sessions {
        session.disconnect()?;
    }
    Ok(())
}

#[test]
fn a_topology_that_cannot_be_used_is_rejected_and_the_old_one_stays() {
    let fixture = AgentFixture::new("reload-faulty");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let valid_yaml = std::fs::read_to_string(&topology).unwrap();
    let mut agent = fixture.start_agent(&topology);
    let mut producer = StompConnection::connect(fixture.stomp_address(), &[]).unwrap();

    let missing = "    tls: { cert: /missing.pem, key: /missing.key }\n    listen: {";
    for (invalid_yaml, expected) in [
        (valid_yaml.clone() + "colour: red\n", "colour"),
        (valid_yaml.replace("  edge:", "  other:"), "no agent called `edge`"),
        // This error is only detected when the agent reads the certificate file.
        (valid_yaml.replace("    listen: {", missing), "/missing.pem"),
        (
            valid_yaml
                .replace("name: sink", "name: sink, tls: { ca: /no-ca.pem }")
                .replace("graphite://", "prometheus+https://"),
            "/no-ca.pem",
        ),
    ] {
        fixture.scratch().write("topology.yaml", &invalid_yaml);
        agent.reload_and_wait_for_log("the old one stays in use", TEST_TIMEOUT);
        assert!(agent.log().contains(expected), "no {expected:?} in {}", agent.log());
        wait_for_stale_gauge(&agent, true);
        producer.send(QUEUE, b"a 1 1700000000").unwrap();
    }

    fixture.scratch().write("topology.yaml", &valid_yaml);
    agent.reload(TEST_TIMEOUT);
    wait_for_stale_gauge(&agent, false);
    producer.send(QUEUE, b"a 1 1700000000").unwrap();
    fixture.wait_for_empty_backlog(&agent);
}

#[test]
fn other_addresses_and_spool_directories_wait_for_a_restart() {
    let fixture = AgentFixture::new("reload-restart");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let text = std::fs::read_to_string(&topology).unwrap();
    let mut agent = fixture.start_agent(&topology);

    let stomp = fixture.stomp_address().to_string();
    let new_port = TestPort::reserve();
    let text = text
        .replace(&stomp, &new_port.address().to_string())
        .replace("/spool }", "/other }");
    fixture
        .scratch()
        .write("topology.yaml", &text.replace("name: sink", "name: renamed"));

    agent.reload_and_wait_for_log("some changes need a restart", TEST_TIMEOUT);
    assert!(agent.log().contains("link renamed added") && agent.log().contains("listen, spool.dir"));
    wait_for_stale_gauge(&agent, true);
    StompConnection::connect(fixture.stomp_address(), &[])
        .unwrap()
        .send(QUEUE, b"a 1 1700000000")
        .unwrap();

    assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
    agent.restart();
    agent.wait_until_ready();
    wait_for_stale_gauge(&agent, false);
    StompConnection::connect(new_port.address(), &[])
        .unwrap()
        .send(QUEUE, b"a 1 1700000000")
        .unwrap();
    assert!(fixture.scratch().path().join("other").exists());
}

/// A second reload and a shutdown are requested while the first reload is waiting for a receipt that never arrives.
#[test]
fn an_agent_that_is_told_to_stop_during_a_reload_stops_without_losses() {
    let fixture = AgentFixture::new("reload-stop");
    let mut agent =
        fixture.start_agent(&fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display())));
    let points = TestPoints::new("reload.stop", 500, 5_000);
    fixture.sink.proxy().stall_after(1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "lines in flight", || ok_if(fixture.sink.proxy().is_stalled(), "not yet"));

    agent.signal(Signal::HUP);
    agent.signal(Signal::HUP);
    assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));

    fixture.sink.proxy().restore();
    agent.restart();
    agent.wait_until_ready();
    fixture.wait_for_empty_backlog(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.unexpected), (Vec::new(), 0));
}

/// A deleted file lives as long as the process has it open. The reload must not close it before the backlog is safe.
#[test]
fn a_reload_keeps_the_backlog_of_a_deleted_spool_file() {
    let fixture = AgentFixture::new("reload-deleted");
    let mut agent =
        fixture.start_agent(&fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display())));
    let points = TestPoints::new("reload.deleted", 500, 20_000);
    fixture.sink.proxy().go_offline();
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

    for file in ["spool.db", "spool.db-wal", "spool.db-shm"] {
        std::fs::remove_file(fixture.spool_dir().join(file)).unwrap();
    }
    agent.reload(TEST_TIMEOUT);

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.unexpected), (Vec::new(), 0));
}

#[test]
fn a_consumer_goes_on_with_another_graphite() {
    let deployment = Deployment::new("reload-consumer", &["edge", "eu"]);
    let edge = deployment.node("edge");
    let sinks = [MockGraphite::standalone(), MockGraphite::standalone()];
    let write_topology = |sink: &MockGraphite| {
        deployment
            .topology()
            .agent("edge", &[])
            .consumer("eu", "edge", &[&graphite_output(sink.address())])
            .write()
    };

    let topology = write_topology(&sinks[0]);
    let _agent = deployment.start_agent("edge", &topology);
    let mut consumer = deployment.start_consumer("eu", &topology);

    for (number, sink) in sinks.iter().enumerate() {
        if number > 0 {
            write_topology(sink);
            consumer.reload(TEST_TIMEOUT);
        }
        let points = TestPoints::new(&format!("reload.consumer{number}"), 10, 100);
        send_plaintext(edge.graphite_address(), &points, points.all()).unwrap();
        poll_until(TEST_TIMEOUT, "all metrics at the sink", || {
            let missing = sink.ledger().compare(&points, points.all()).missing.len();
            ok_if(missing == 0, missing)
        });
    }

    assert_eq!(consumer.terminate(TEST_TIMEOUT).code(), Some(0));
}

#[test]
fn systemd_learns_when_an_agent_is_ready_reloads_and_stops() {
    let fixture = AgentFixture::new("notify");
    let path = fixture.scratch().path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    let expect_notifications = |expected: &[&str]| {
        let mut bytes = [0; 4096];
        let mut notifications = String::new();
        while !expected.iter().all(|state| notifications.contains(state)) {
            let length = socket
                .recv(&mut bytes)
                .unwrap_or_else(|error| panic!("no {expected:?} in {notifications:?}: {error}"));
            notifications += &String::from_utf8_lossy(&bytes[..length]);
        }
    };

    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.spawn_agent(&topology, &["env", &format!("NOTIFY_SOCKET={}", path.display())]);
    // Different tasks send these two, in either order.
    expect_notifications(&["READY=1", "STATUS="]);

    agent.signal(Signal::HUP);
    expect_notifications(&["RELOADING=1"]);
    expect_notifications(&["READY=1"]);

    assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
    expect_notifications(&["STOPPING=1"]);
}
