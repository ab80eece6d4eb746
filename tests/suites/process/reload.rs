//! A running node reloads its topology. Producers stay connected, and nothing is lost or duplicated (I21).

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tests::checks::ledger::Comparison;
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::node::{NodeFixture, drained};
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::AgentFixture;
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
/// The log line after a reload.
const RELOADED: &str = "topology reloaded";
/// More points than the producers can send.
const POINTS_MAX: usize = 50_000_000;

/// Sends SIGHUP, and waits for a new log line that contains `expected`.
fn reload(node: &mut Packetboat, expected: &str) {
    let count_matches = |node: &Packetboat| node.log().lines().filter(|line| line.contains(expected)).count();
    let previous_matches = count_matches(node);

    node.signal(Signal::HUP);
    until(LIMIT, expected, || {
        assert!(node.is_running(), "SIGHUP ended the process");
        when(count_matches(node) > previous_matches, "not yet")
    });
}

/// Polls the gauge, because it is updated after the reload is logged.
fn wait_for_stale(node: &Packetboat, is_stale: bool) {
    until(LIMIT, &format!("stale to be {is_stale}"), || {
        let stale = node.metrics().get("packetboat_topology_stale").unwrap();
        when(stale == f64::from(is_stale), stale)
    });
}

/// Producers send to `edge`, which forwards to `hub`, which forwards to Graphite. Both agents reload repeatedly. A
/// batch that `hub` accepted twice would arrive twice.
#[test]
fn reloads_under_load_lose_nothing_and_disconnect_no_producer() {
    let (reloads, producers, threads) = short_or_full((6, 200, 10), (50, 1000, 20));
    let edge = NodeFixture::new("edge");
    let hub = NodeFixture::new("hub");
    let scratch = Scratch::new("reload");
    let sink = Sink::alone();
    let write_topology = |round: usize| {
        // Each round changes the links, the order and number of the queues, and the limits.
        let is_even_round = round.is_multiple_of(2);
        let rate = 1_000_000 + round;
        let queues = if is_even_round { "[/queue/other]" } else { "[/queue/another, /queue/other]" };
        let limits = format!("limits: {{ lines_per_second: {rate} }}");
        let edge_link = format!("forward: {{ to: hub, fresh_first: {is_even_round} }}");
        let hub_link = format!("forward: {{ name: sink, to: \"graphite://{}\" }}", sink.address());

        let text = format!(
            "mesh: test\nself_metrics: off\nqueues: {queues}\nagents:\n{}{}",
            edge.entry(&scratch, &[&limits, &edge_link]),
            hub.entry(&scratch, &[&hub_link])
        );
        scratch.write("topology.yaml", &text)
    };

    let topology = write_topology(0);
    let mut agents = [hub.start(&topology, &scratch), edge.start(&topology, &scratch)];

    let points = Points::new("reload", 1000, POINTS_MAX);
    let sent_count = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let produce = || produce(&edge, producers / threads, &points, &sent_count, &stop);
        let producer_threads: Vec<_> = (0..threads).map(|_| scope.spawn(produce)).collect();
        for round in 1..=reloads {
            let before = sent_count.load(Ordering::Relaxed);
            until(LIMIT, "a load", || {
                let sent_count = sent_count.load(Ordering::Relaxed);
                when(
                    sent_count > before + producers
                        || producer_threads.iter().any(|thread| thread.is_finished()),
                    sent_count,
                )
            });
            write_topology(round);
            reload(&mut agents[round % 2], RELOADED);
        }

        stop.store(true, Ordering::Relaxed);
        for producer in producer_threads {
            producer.join().unwrap().expect("a producer was disconnected");
        }
    });

    let sent_points = 0..sent_count.into_inner();
    drained(&agents[1], "hub");
    let accepted_lines = agents[0].status()["spool"]["accepted"]["lines"].as_u64().unwrap();
    assert_eq!(accepted_lines, sent_points.len() as u64, "hub accepted each line once");

    drained(&agents[0], "sink");
    let Comparison { missing, altered, strangers, .. } = sink.ledger().compare(&points, sent_points);
    assert_eq!((missing, altered, strangers), (Vec::new(), Vec::new(), 0));

    for agent in &mut agents {
        wait_for_stale(agent, false);
        assert_eq!(agent.terminate(LIMIT).code(), Some(0));
    }
}

/// `edge` forwards to `hub`, and `collector` collects from `edge`. Most reloads of `edge` change nothing. The others
/// add, change or remove a link that precedes `hub` in the list.
#[test]
fn a_reload_under_load_leaves_other_links_subscribers_and_counters_alone() {
    let [edge, hub, collector] = ["edge", "hub", "collector"].map(NodeFixture::new);
    let scratch = Scratch::new("reload-alone");
    let sinks = [Sink::alone(), Sink::alone(), Sink::alone()];
    let link_to = |name: &str, sink: &Sink| format!("name: {name}, to: 'graphite://{}'", sink.address());
    let write_topology = |extra_link_entry: &str| {
        let text = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}{}",
            edge.entry(
                &scratch,
                &[
                    "serve: true",
                    "rules: [{ drop: noise.** }]",
                    &format!("forward: [{extra_link_entry}{{ to: hub }}]")
                ]
            ),
            hub.entry(&scratch, &[&format!("forward: {{ {} }}", link_to("sink", &sinks[0]))]),
            collector.entry(
                &scratch,
                &["collect: edge", &format!("forward: {{ {} }}", link_to("sink", &sinks[1]))]
            ),
        );
        scratch.write("topology.yaml", &text)
    };

    let topology = write_topology("");
    let [hub_agent, mut agent, collector_agent] =
        [&hub, &edge, &collector].map(|node| node.start(&topology, &scratch));

    let sessions =
        |agent: &Packetboat| [session_fields(agent, "hub"), session_fields(&collector_agent, "edge")];
    let initial_sessions = until(LIMIT, "both links", || {
        let links = sessions(&agent);
        when(links.iter().all(|[state, ..]| state == "up"), format!("{links:?}")).map(|()| links)
    });
    plaintext_text(&edge, "noise.a 1 1700000000\n");

    let extra_link =
        |settings: &str| format!("{{ {}, match: other.**{settings} }}, ", link_to("extra", &sinks[2]));
    let changes = ["", "", &extra_link(""), &extra_link(""), &extra_link(", max_rate: 9/s"), "", ""];
    let points = Points::new("alone", 1000, POINTS_MAX);
    let sent_count = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| produce(&edge, 20, &points, &sent_count, &stop));
        for change in changes {
            let before = sent_count.load(Ordering::Relaxed);
            until(LIMIT, "a load", || {
                when(sent_count.load(Ordering::Relaxed) > before + 200 || producer.is_finished(), before)
            });
            write_topology(change);
            reload(&mut agent, RELOADED);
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
        until(LIMIT, series, || {
            let value = agent.metrics().get(series);
            when(value == expected, format!("{value:?} instead of {expected:?}"))
        });
    }
    assert_eq!(sessions(&agent), initial_sessions);

    for (next_hop, sink) in [&hub_agent, &collector_agent].into_iter().zip(&sinks) {
        drained(next_hop, "sink");
        assert_eq!(next_hop.metrics().sum("packetboat_duplicate_batches_total"), None);
        assert_eq!(sink.ledger().compare(&points, 0..sent_count).missing, [0; 0]);
    }
}

/// The state, start time and reconnect count of a link, which show whether its session was interrupted.
fn session_fields(node: &Packetboat, link_name: &str) -> [serde_json::Value; 3] {
    let status = node.status();
    let links = status["links"].as_array().unwrap();
    let link = links.iter().find(|link| link["name"] == link_name).unwrap();
    ["state", "since_ms", "reconnects"].map(|key| link[key].clone())
}

/// Sends `lines` over the Graphite plaintext protocol, and waits for the receipt.
fn plaintext_text(node: &NodeFixture, lines: &str) {
    let mut stream = TcpStream::connect(node.graphite()).unwrap();
    stream.write_all(lines.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

/// The agent sends self-metrics once a minute. Its next hop treats them as a heartbeat.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn frequent_reloads_do_not_put_off_the_own_figures() {
    let edge = NodeFixture::new("edge");
    let scratch = Scratch::new("reload-figures");
    let sink = Sink::alone();
    let write_topology = |rate: usize| {
        let link = format!("forward: {{ name: sink, to: 'graphite://{}' }}", sink.address());
        let limits = format!("limits: {{ lines_per_second: {rate} }}");
        scratch.write(
            "topology.yaml",
            &format!("mesh: test\nagents:\n{}", edge.entry(&scratch, &[&link, &limits])),
        )
    };

    let mut rate = 1000;
    let mut agent = edge.start(&write_topology(rate), &scratch);
    until(LIMIT, "the agent's own figures", || {
        rate += 1;
        write_topology(rate);
        reload(&mut agent, RELOADED);
        when(sink.ledger().has_metric("carbon.packetboat.edge.accepted"), rate)
    });
}

/// Opens `sessions` sessions and sends one point at a time over each until `stop` is set. Every point has been
/// acknowledged on return.
fn produce(
    node: &NodeFixture,
    sessions: usize,
    points: &Points,
    next_point: &AtomicUsize,
    stop: &AtomicBool,
) -> io::Result<()> {
    let sessions = (0..sessions).map(|_| Stomp::connect(node.stomp(), &[]));
    let mut sessions = sessions.collect::<io::Result<Vec<_>>>()?;

    while !stop.load(Ordering::Relaxed) {
        for session in &mut sessions {
            let number = next_point.fetch_add(1, Ordering::Relaxed);
            let headers = [("destination", "/queue/graphite"), ("receipt", "sent")];
            session.write("SEND", &headers, points.lines(number..number + 1).as_bytes())?;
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
fn a_topology_that_cannot_be_used_is_refused_and_the_old_one_stays() {
    let fixture = AgentFixture::new("reload-faulty");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    let valid_yaml = std::fs::read_to_string(&topology).unwrap();
    let mut agent = fixture.agent(&topology);
    let mut producer = Stomp::connect(fixture.stomp(), &[]).unwrap();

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
        reload(&mut agent, "the old one stays in use");
        assert!(agent.log().contains(expected), "no {expected:?} in {}", agent.log());
        wait_for_stale(&agent, true);
        producer.send(QUEUE, b"a 1 1700000000").unwrap();
    }

    fixture.scratch().write("topology.yaml", &valid_yaml);
    reload(&mut agent, RELOADED);
    wait_for_stale(&agent, false);
    producer.send(QUEUE, b"a 1 1700000000").unwrap();
    fixture.drained(&agent);
}

#[test]
fn other_addresses_and_spool_directories_wait_for_a_restart() {
    let fixture = AgentFixture::new("reload-restart");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    let text = std::fs::read_to_string(&topology).unwrap();
    let mut agent = fixture.agent(&topology);

    let stomp = fixture.stomp().to_string();
    let new_port = Port::free();
    let text = text.replace(&stomp, &new_port.address().to_string()).replace("/spool }", "/other }");
    fixture.scratch().write("topology.yaml", &text.replace("name: sink", "name: renamed"));

    reload(&mut agent, "some changes need a restart");
    assert!(agent.log().contains("link renamed added") && agent.log().contains("listen, spool.dir"));
    wait_for_stale(&agent, true);
    Stomp::connect(fixture.stomp(), &[]).unwrap().send(QUEUE, b"a 1 1700000000").unwrap();

    assert_eq!(agent.terminate(LIMIT).code(), Some(0));
    agent.restart();
    agent.ready();
    wait_for_stale(&agent, false);
    Stomp::connect(new_port.address(), &[]).unwrap().send(QUEUE, b"a 1 1700000000").unwrap();
    assert!(fixture.scratch().path().join("other").exists());
}

/// A second reload and a shutdown are requested while the first reload is waiting for a receipt that never arrives.
#[test]
fn an_agent_that_is_told_to_stop_during_a_reload_stops_without_losses() {
    let fixture = AgentFixture::new("reload-stop");
    let mut agent = fixture.agent(&fixture.topology(&format!("dir: {}", fixture.spool().display())));
    let points = Points::new("reload.stop", 500, 5_000);
    fixture.sink.proxy().hold_after(1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "lines in flight", || when(fixture.sink.proxy().is_held(), "not yet"));

    agent.signal(Signal::HUP);
    agent.signal(Signal::HUP);
    assert_eq!(agent.terminate(LIMIT).code(), Some(0));

    fixture.sink.proxy().restore();
    agent.restart();
    agent.ready();
    fixture.drained(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.strangers), (Vec::new(), 0));
}

/// A deleted file lives as long as the process has it open. The reload must not close it before the backlog is safe.
#[test]
fn a_reload_keeps_the_backlog_of_a_deleted_spool_file() {
    let fixture = AgentFixture::new("reload-deleted");
    let mut agent = fixture.agent(&fixture.topology(&format!("dir: {}", fixture.spool().display())));
    let points = Points::new("reload.deleted", 500, 20_000);
    fixture.sink.proxy().leave();
    plaintext(fixture.graphite(), &points, points.all()).unwrap();

    for file in ["spool.db", "spool.db-wal", "spool.db-shm"] {
        std::fs::remove_file(fixture.spool().join(file)).unwrap();
    }
    reload(&mut agent, RELOADED);

    fixture.sink.proxy().restore();
    fixture.drained(&agent);
    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.strangers), (Vec::new(), 0));
}

#[test]
fn a_consumer_goes_on_with_another_graphite() {
    let edge = NodeFixture::new("edge");
    let http = Port::free();
    let scratch = Scratch::new("reload-consumer");
    let sinks = [Sink::alone(), Sink::alone()];
    let write_topology = |sink: &Sink| {
        let text = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}consumers:\n  eu:\n    from: edge\n    \
             graphite: [\"{}\"]\n    listen: {{ http: \"{}\" }}\n",
            edge.entry(&scratch, &[]),
            sink.address(),
            http.address()
        );
        scratch.write("topology.yaml", &text)
    };

    let topology = write_topology(&sinks[0]);
    let _agent = edge.start(&topology, &scratch);
    let mut consumer = Packetboat::consumer("eu", &topology, http.address(), &scratch);

    for (number, sink) in sinks.iter().enumerate() {
        if number > 0 {
            write_topology(sink);
            reload(&mut consumer, RELOADED);
        }
        let points = Points::new(&format!("reload.consumer{number}"), 10, 100);
        plaintext(edge.graphite(), &points, points.all()).unwrap();
        until(LIMIT, "all metrics at the sink", || {
            let missing = sink.ledger().compare(&points, points.all()).missing.len();
            when(missing == 0, missing)
        });
    }

    assert_eq!(consumer.terminate(LIMIT).code(), Some(0));
}

#[test]
fn systemd_learns_when_an_agent_is_ready_reloads_and_stops() {
    let fixture = AgentFixture::new("notify");
    let path = fixture.scratch().path().join("notify");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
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

    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    let mut agent = fixture.start(&topology, &["env", &format!("NOTIFY_SOCKET={}", path.display())]);
    // Different tasks send these two, in either order.
    expect_notifications(&["READY=1", "STATUS="]);

    agent.signal(Signal::HUP);
    expect_notifications(&["RELOADING=1"]);
    expect_notifications(&["READY=1"]);

    assert_eq!(agent.terminate(LIMIT).code(), Some(0));
    expect_notifications(&["STOPPING=1"]);
}
