//! Consuming from an agent, queue isolation, routing loops, and restoring a spool from a copy (I10, I25).

use std::path::Path;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The `listen` of an agent with these ports.
fn listen_setting(stomp: &TestPort, graphite: &TestPort, http: &TestPort) -> String {
    let [stomp, graphite, http] = [stomp, graphite, http].map(TestPort::address);
    format!("{{ stomp: \"{stomp}\", graphite: \"{graphite}\", http: \"{http}\" }}")
}

fn wait_for_backlog(agent: &PacketboatProcess, link: &str, expected: i64) {
    poll_until(TEST_TIMEOUT, &format!("{expected} lines for {link}"), || {
        let backlog = agent.backlog(link);
        ok_if(backlog == expected, backlog)
    });
}

/// An agent without `forward` keeps its metrics. A consumer drains it like a broker.
#[test]
fn a_consumer_drains_an_agent() {
    let scratch = ScratchDir::new("drained");
    let sink = MockGraphite::standalone();
    let [stomp, graphite, http, consumer_http] = std::array::from_fn(|_| TestPort::reserve());
    let text = format!(
        "mesh: test\nself_metrics: off\nagents:\n  eu:\n    listen: {}\n    spool: {{ dir: {}/eu }}\nconsumers:\n  c:\n    from: eu\n    \
         graphite: [\"{}\"]\n    listen: {{ http: \"{}\" }}\n",
        listen_setting(&stomp, &graphite, &http),
        scratch.path().display(),
        sink.address(),
        consumer_http.address(),
    );
    let topology = scratch.write("topology.yaml", &text);

    let mut eu = PacketboatProcess::start_agent("eu", &topology, http.address(), &scratch);
    let points = TestPoints::new("drained", 1_000, 50_000);
    send_plaintext(graphite.address(), &points, 0..40_000).unwrap();
    wait_for_backlog(&eu, "subscribers:/queue/graphite", 40_000);

    let mut consumer = PacketboatProcess::start_consumer("c", &topology, consumer_http.address(), &scratch);
    wait_for_backlog(&eu, "subscribers:/queue/graphite", 0);
    send_plaintext(graphite.address(), &points, 40_000..50_000).unwrap();
    poll_until(TEST_TIMEOUT, "all lines at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        ok_if(comparison.missing.is_empty(), comparison.missing.len())
    });

    assert_eq!(sink.ledger().compare(&points, points.all()).duplicates, 0);
    assert_eq!(
        eu.metrics()
            .get("packetboat_link_up{to=\"subscribers:/queue/graphite\"}"),
        Some(1.0)
    );

    assert!(consumer.terminate(TEST_TIMEOUT).success());
    assert!(eu.terminate(TEST_TIMEOUT).success());
}

/// Each queue has its own backlog, subscribers and limit. A link carries only the metrics selected by its `match`.
#[test]
fn queues_are_separate() {
    let scratch = ScratchDir::new("queues");
    let sink = MockGraphite::standalone();
    let [stomp, graphite, http] = std::array::from_fn(|_| TestPort::reserve());
    let text = format!(
        "mesh: test\nself_metrics: off\nqueues: {{ /queue/billing: {{ max_size: 16MiB }} }}\nagents:\n  a:\n    listen: {}\n    \
         spool: {{ dir: {}/a }}\n    serve: true\n    forward:\n      - {{ name: dmz, to: \"graphite://{}\", match: [dmz.**] }}\n      \
         - {{ name: rest, to: \"graphite://127.0.0.1:1\" }}\n",
        listen_setting(&stomp, &graphite, &http),
        scratch.path().display(),
        sink.address(),
    );

    let topology = scratch.write("topology.yaml", &text);
    let agent = PacketboatProcess::start_agent("a", &topology, http.address(), &scratch);

    let mut client = StompConnection::connect(stomp.address(), &[]).unwrap();
    for (queue, body) in [
        ("/queue/graphite", "dmz.a 1 1700000000\nus.a 2 1700000000\ndmz.b 3 1700000000"),
        ("/queue/billing", "bill.a 1 1700000000"),
    ] {
        client
            .write_frame("SEND", &[("destination", queue), ("receipt", queue)], body.as_bytes())
            .unwrap();
        assert_eq!(client.read_receipt().unwrap(), queue);
    }

    for (link, lines) in [
        ("dmz", 0),
        ("rest", 1),
        ("dmz:/queue/billing", 0),
        ("rest:/queue/billing", 1),
        ("subscribers:/queue/graphite", 3),
        ("subscribers:/queue/billing", 1),
    ] {
        wait_for_backlog(&agent, link, lines);
    }
    poll_until(TEST_TIMEOUT, "the matching lines at the sink", || {
        let lines = sink.ledger().line_count();
        ok_if(lines == 2, lines)
    });

    client.subscribe("/queue/billing", 1).unwrap();
    let message = client.read_message().unwrap();
    assert_eq!(message.body_text(), "bill.a 1 1700000000");
    client.ack(&message).unwrap();
    wait_for_backlog(&agent, "subscribers:/queue/billing", 0);
    wait_for_backlog(&agent, "subscribers:/queue/graphite", 3);
}

/// An agent whose spool directory was restored from a copy starts a new epoch. The receiver deduplicates the resent
/// batches, and does not mistake new batches for duplicates.
#[test]
fn an_agent_on_a_restored_copy_starts_a_new_epoch() {
    let deployment = Deployment::new("restored", &["us", "eu"]);
    let sink = MockGraphite::standalone();
    let topology = deployment
        .topology()
        .agent("us", &["forward: { to: eu }"])
        .agent("eu", &[&forward_to_graphite("sink", sink.address())])
        .write();

    let points = TestPoints::new("restored", 100, 3_000);
    let produce = |range| send_plaintext(deployment.node("us").graphite_address(), &points, range).unwrap();

    // The copy holds a waiting backlog. Afterwards the agent sends this backlog, and more.
    let mut sender = deployment.start_agent("us", &topology);
    produce(0..1_000);
    assert!(sender.terminate(TEST_TIMEOUT).success());
    copy_directory_files(&deployment.path("us"), &deployment.path("copy"));

    let mut eu = deployment.start_agent("eu", &topology);
    let mut sender = deployment.start_agent("us", &topology);
    produce(1_000..2_000);
    wait_for_backlog(&sender, "eu", 0);
    assert!(sender.terminate(TEST_TIMEOUT).success());

    std::fs::remove_dir_all(deployment.path("us")).unwrap();
    std::fs::rename(deployment.path("copy"), deployment.path("us")).unwrap();

    let mut sender = deployment.start_agent("us", &topology);
    produce(2_000..3_000);
    wait_for_backlog(&sender, "eu", 0);
    poll_until(TEST_TIMEOUT, "all lines at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        ok_if(comparison.missing.is_empty(), comparison.missing.len())
    });
    assert_eq!(
        sink.ledger().compare(&points, points.all()).duplicates,
        0,
        "`eu` recognizes the first thousand points as duplicates"
    );

    let duplicates = eu.metrics().sum("packetboat_duplicate_batches_total").unwrap_or(0.0);
    assert!(duplicates > 0.0);
    assert_eq!(eu.metrics().get("packetboat_missing_batches{origin=\"us\"}"), Some(0.0));

    assert!(sender.terminate(TEST_TIMEOUT).success());
    assert!(eu.terminate(TEST_TIMEOUT).success());
}

fn copy_directory_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_file() {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

/// A routing loop in which `b` sends metrics back to `a`. The topology of `b` uses a different name for `a`, so neither
/// file shows the loop.
struct RoutingLoopCase<'a> {
    name: &'a str,
    /// The settings of `a` in the file of `a`.
    a_settings: &'a str,
    /// The settings of `a` and of `b` in the file of `b`. There, `c` is the real `a`.
    settings_in_b_topology: [&'a str; 2],
    /// The link out of `a`, and the link out of `b`.
    links: [&'a str; 2],
    /// How often `a` accepts each line. It accepts a line once more if it reads the headers of `b`, because
    /// the path of a batch may have been reversed while the batch waited.
    accepts_per_line: usize,
}

impl RoutingLoopCase<'_> {
    /// Checks that `b` sets aside the batches that would return to `a`, and logs the reason. `b` keeps these
    /// batches and does not send them again.
    fn assert_set_aside_at_b(&self) {
        let scratch = ScratchDir::new(self.name);
        let ports: [TestPort; 9] = std::array::from_fn(|_| TestPort::reserve());
        let dir = scratch.path().display();
        let agent_entry = |name: &str, first_port: usize, settings: &str| {
            let listen = listen_setting(&ports[first_port], &ports[first_port + 1], &ports[first_port + 2]);
            format!("  {name}:\n    listen: {listen}\n    spool: {{ dir: {dir}/{name} }}\n{settings}")
        };

        let a_yaml = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}",
            agent_entry("a", 0, self.a_settings),
            agent_entry("b", 3, "")
        );
        let [a_settings, b_settings] = self.settings_in_b_topology;
        let b_yaml = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}{}",
            agent_entry("a", 6, a_settings),
            agent_entry("b", 3, b_settings),
            agent_entry("c", 0, "")
        );
        let a_topology = scratch.write("a.yaml", &a_yaml);
        let b_topology = scratch.write("b.yaml", &b_yaml);

        let b = PacketboatProcess::start_agent("b", &b_topology, ports[5].address(), &scratch);
        let a = PacketboatProcess::start_agent("a", &a_topology, ports[2].address(), &scratch);

        let points = TestPoints::new(self.name, 10, 1_000);
        send_plaintext(ports[1].address(), &points, points.all()).unwrap();

        let [a_link, b_link] = self.links;
        poll_until(TEST_TIMEOUT, "all batches set aside at `b`", || {
            let counters = b.link_status(b_link);
            ok_if(
                counters["aside"]["lines"] == 1_000 && counters["backlog"]["lines"] == 0,
                counters.to_string(),
            )
        });
        wait_for_backlog(&a, a_link, 0);
        assert_eq!(a.status()["spool"]["accepted"]["lines"], 1_000 * self.accepts_per_line);
        assert!(b.log().contains("loop: it has passed `a` "), "{}", b.log());

        let run_spool_command_at_b = |arguments: &[&str]| {
            let dir = format!("{dir}/b");
            String::from_utf8(run_packetboat(&[&["spool"], arguments, &["--dir", &dir]].concat()).stdout)
                .unwrap()
        };
        let status = run_spool_command_at_b(&["status"]);
        let link_row = status.lines().find(|line| line.starts_with(b_link)).unwrap();
        assert_eq!(link_row.split_whitespace().nth(6), Some("1,000"), "{status}");
        assert_eq!(
            run_spool_command_at_b(&["export", "--numbers"]).lines().count(),
            1_000,
            "`b` keeps the set-aside batches"
        );

        let dead_letters = run_packetboat(&["spool", "dead-letters", "--dir", &format!("{dir}/a")]).stdout;
        assert_eq!(
            String::from_utf8(dead_letters).unwrap(),
            "",
            "`a` keeps none of the batches that it refused"
        );
    }
}

#[test]
fn forwarded_batches_in_a_loop_are_set_aside() {
    let case = RoutingLoopCase {
        name: "round",
        a_settings: "    forward: { to: b }\n",
        settings_in_b_topology: ["    forward: { to: b }\n", "    forward: { to: c }\n"],
        links: ["b", "c"],
        accepts_per_line: 1,
    };
    case.assert_set_aside_at_b();
}

#[test]
fn collected_batches_in_a_loop_are_set_aside_at_their_source() {
    let case = RoutingLoopCase {
        name: "collected_round",
        a_settings: "    collect: b\n",
        settings_in_b_topology: ["    forward: { to: c }\n", "    collect: c\n"],
        links: ["subscribers:/queue/graphite"; 2],
        accepts_per_line: 2,
    };
    case.assert_set_aside_at_b();
}
