//! Consuming from an agent, queue isolation, routing loops, and restoring a spool from a copy (I10, I25).

use std::path::Path;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn wait_for_backlog(agent: &PacketboatProcess, link: &str, expected: i64) {
    poll_until(TEST_TIMEOUT, &format!("{expected} lines for {link}"), || {
        let backlog = agent.backlog(link);
        ok_if(backlog == expected, backlog)
    });
}

/// An agent without `forward` keeps its metrics. A consumer drains it like a broker.
#[test]
fn a_consumer_drains_an_agent() {
    let deployment = Deployment::new("drained", &["eu", "c"]);
    let input = deployment.node("eu").graphite_address();
    let sink = MockGraphite::standalone();
    let topology = deployment
        .topology()
        .agent("eu", &[])
        .consumer("c", "eu", &[&graphite_output(sink.address())])
        .write();

    let mut eu = deployment.start_agent("eu", &topology);
    let points = TestPoints::new("drained", 50_000, 50_000);
    send_plaintext(input, &points, 0..40_000).unwrap();
    wait_for_backlog(&eu, "subscribers:/queue/graphite", 40_000);

    let mut consumer = deployment.start_consumer("c", &topology);
    wait_for_backlog(&eu, "subscribers:/queue/graphite", 0);
    send_plaintext(input, &points, 40_000..50_000).unwrap();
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
    let deployment = Deployment::new("queues", &["a"]);
    let sink = MockGraphite::standalone();
    let dmz_link = format!("{{ name: dmz, to: 'graphite://{}', match: [dmz.**] }}", sink.address());
    let rest_link = "{ name: rest, to: 'graphite://127.0.0.1:1' }";
    let topology = deployment
        .topology()
        .setting("queues: { /queue/billing: { max_size: 16MiB } }")
        .agent("a", &["serve: true", &format!("forward: [{dmz_link}, {rest_link}]")])
        .write();
    let agent = deployment.start_agent("a", &topology);

    let mut client = StompConnection::connect(deployment.node("a").stomp_address(), &[]).unwrap();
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

    let points = TestPoints::new("restored", 3_000, 3_000);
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
        let deployment = Deployment::new(self.name, &["a", "b", "absent"]);
        let dir = deployment.scratch().path().display();
        let a_topology = deployment
            .topology()
            .agent("a", &[self.a_settings])
            .agent("b", &[])
            .write_as("a.yaml");

        let entry_with_ports = |name: &str, port_owner: &str| {
            deployment
                .agent_entry(port_owner)
                .renamed(name)
                .spool_dir(&deployment.path(name))
        };
        let [a_settings, b_settings] = self.settings_in_b_topology;
        let b_topology = deployment
            .topology()
            .custom_agent(&entry_with_ports("a", "absent"), &[a_settings])
            .agent("b", &[b_settings])
            .custom_agent(&entry_with_ports("c", "a"), &[])
            .write_as("b.yaml");

        let b = deployment.start_agent("b", &b_topology);
        let a = deployment.start_agent("a", &a_topology);

        let points = TestPoints::new(self.name, 10, 1_000);
        send_plaintext(deployment.node("a").graphite_address(), &points, points.all()).unwrap();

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
        a_settings: "forward: { to: b }",
        settings_in_b_topology: ["forward: { to: b }", "forward: { to: c }"],
        links: ["b", "c"],
        accepts_per_line: 1,
    };
    case.assert_set_aside_at_b();
}

#[test]
fn collected_batches_in_a_loop_are_set_aside_at_their_source() {
    let case = RoutingLoopCase {
        name: "collected_round",
        a_settings: "collect: b",
        settings_in_b_topology: ["forward: { to: c }", "collect: c"],
        links: ["subscribers:/queue/graphite"; 2],
        accepts_per_line: 2,
    };
    case.assert_set_aside_at_b();
}
