//! Consuming from an agent, queue isolation, routing loops, and restoring a spool from a copy (I10, I25).

use std::path::Path;
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

/// The `listen` of an agent with these ports.
fn listen(stomp: &Port, graphite: &Port, http: &Port) -> String {
    let [stomp, graphite, http] = [stomp, graphite, http].map(Port::address);
    format!("{{ stomp: \"{stomp}\", graphite: \"{graphite}\", http: \"{http}\" }}")
}

fn waits(agent: &Packetboat, link: &str, expected: i64) {
    until(LIMIT, &format!("{expected} lines for {link}"), || {
        let backlog = agent.backlog(link);
        when(backlog == expected, backlog)
    });
}

/// An agent without `forward` keeps its metrics. A consumer drains it like a broker.
#[test]
fn a_consumer_drains_an_agent() {
    let scratch = Scratch::new("drained");
    let sink = Sink::alone();
    let [stomp, graphite, http, consumer_http] = std::array::from_fn(|_| Port::free());
    let text = format!(
        "mesh: test\nself_metrics: off\nagents:\n  eu:\n    listen: {}\n    spool: {{ dir: {}/eu }}\nconsumers:\n  c:\n    from: eu\n    \
         graphite: [\"{}\"]\n    listen: {{ http: \"{}\" }}\n",
        listen(&stomp, &graphite, &http),
        scratch.path().display(),
        sink.address(),
        consumer_http.address(),
    );
    let topology = scratch.write("topology.yaml", &text);

    let mut eu = Packetboat::agent("eu", &topology, http.address(), &scratch);
    let points = Points::new("drained", 1_000, 50_000);
    plaintext(graphite.address(), &points, 0..40_000).unwrap();
    waits(&eu, "subscribers:/queue/graphite", 40_000);

    let mut consumer = Packetboat::consumer("c", &topology, consumer_http.address(), &scratch);
    waits(&eu, "subscribers:/queue/graphite", 0);
    plaintext(graphite.address(), &points, 40_000..50_000).unwrap();
    until(LIMIT, "all lines at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        when(comparison.missing.is_empty(), comparison.missing.len())
    });

    assert_eq!(sink.ledger().compare(&points, points.all()).duplicates, 0);
    assert_eq!(eu.metrics().get("packetboat_link_up{to=\"subscribers:/queue/graphite\"}"), Some(1.0));

    assert!(consumer.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

/// Each queue has its own backlog, subscribers and limit. A link carries only the metrics selected by its `match`.
#[test]
fn queues_are_separate() {
    let scratch = Scratch::new("queues");
    let sink = Sink::alone();
    let [stomp, graphite, http] = std::array::from_fn(|_| Port::free());
    let text = format!(
        "mesh: test\nself_metrics: off\nqueues: {{ /queue/billing: {{ max_size: 16MiB }} }}\nagents:\n  a:\n    listen: {}\n    \
         spool: {{ dir: {}/a }}\n    serve: true\n    forward:\n      - {{ name: dmz, to: \"graphite://{}\", match: [dmz.**] }}\n      \
         - {{ name: rest, to: \"graphite://127.0.0.1:1\" }}\n",
        listen(&stomp, &graphite, &http),
        scratch.path().display(),
        sink.address(),
    );

    let topology = scratch.write("topology.yaml", &text);
    let agent = Packetboat::agent("a", &topology, http.address(), &scratch);

    let mut client = Stomp::connect(stomp.address(), &[]).unwrap();
    for (queue, body) in [
        ("/queue/graphite", "dmz.a 1 1700000000\nus.a 2 1700000000\ndmz.b 3 1700000000"),
        ("/queue/billing", "bill.a 1 1700000000"),
    ] {
        client.write("SEND", &[("destination", queue), ("receipt", queue)], body.as_bytes()).unwrap();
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
        waits(&agent, link, lines);
    }
    until(LIMIT, "the matching lines at the sink", || {
        let lines = sink.ledger().lines();
        when(lines == 2, lines)
    });

    client.subscribe("/queue/billing", 1).unwrap();
    let message = client.message().unwrap();
    assert_eq!(message.text(), "bill.a 1 1700000000");
    client.ack(&message).unwrap();
    waits(&agent, "subscribers:/queue/billing", 0);
    waits(&agent, "subscribers:/queue/graphite", 3);
}

/// An agent whose spool directory was restored from a copy starts a new epoch. The receiver deduplicates the resent
/// batches, and does not mistake new batches for duplicates.
#[test]
fn an_agent_on_a_restored_copy_starts_a_new_epoch() {
    let deployment = Deployment::new("restored", &["us", "eu"]);
    let sink = Sink::alone();
    let topology = deployment
        .topology()
        .agent("us", &["forward: { to: eu }"])
        .agent("eu", &[&forward_to_graphite("sink", sink.address())])
        .write();

    let points = Points::new("restored", 100, 3_000);
    let produce = |range| plaintext(deployment.node("us").graphite(), &points, range).unwrap();

    // The copy holds a waiting backlog. Afterwards the agent sends this backlog, and more.
    let mut sender = deployment.start_agent("us", &topology);
    produce(0..1_000);
    assert!(sender.terminate(LIMIT).success());
    copy(&deployment.path("us"), &deployment.path("copy"));

    let mut eu = deployment.start_agent("eu", &topology);
    let mut sender = deployment.start_agent("us", &topology);
    produce(1_000..2_000);
    waits(&sender, "eu", 0);
    assert!(sender.terminate(LIMIT).success());

    std::fs::remove_dir_all(deployment.path("us")).unwrap();
    std::fs::rename(deployment.path("copy"), deployment.path("us")).unwrap();

    let mut sender = deployment.start_agent("us", &topology);
    produce(2_000..3_000);
    waits(&sender, "eu", 0);
    until(LIMIT, "all lines at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        when(comparison.missing.is_empty(), comparison.missing.len())
    });
    assert_eq!(
        sink.ledger().compare(&points, points.all()).duplicates,
        0,
        "`eu` recognizes the first thousand points as duplicates"
    );

    let duplicates = eu.metrics().sum("packetboat_duplicate_batches_total").unwrap_or(0.0);
    assert!(duplicates > 0.0);
    assert_eq!(eu.metrics().get("packetboat_missing_batches{origin=\"us\"}"), Some(0.0));

    assert!(sender.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

fn copy(from: &Path, to: &Path) {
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
struct LoopCase<'a> {
    name: &'a str,
    /// The settings of `a` in the file of `a`.
    a: &'a str,
    /// The settings of `a` and of `b` in the file of `b`. There, `c` is the real `a`.
    at_b: [&'a str; 2],
    /// The link out of `a`, and the link out of `b`.
    links: [&'a str; 2],
    /// How often `a` accepts each line. It accepts a line once more if it reads the headers of `b`, because
    /// the path of a batch may have been reversed while the batch waited.
    laps: usize,
}

impl LoopCase<'_> {
    /// Checks that `b` sets aside the batches that would return to `a`, and logs the reason. `b` keeps these
    /// batches and does not send them again.
    fn is_set_aside_at_b(&self) {
        let scratch = Scratch::new(self.name);
        let ports: [Port; 9] = std::array::from_fn(|_| Port::free());
        let dir = scratch.path().display();
        let agent_entry = |name: &str, first_port: usize, settings: &str| {
            let listen = listen(&ports[first_port], &ports[first_port + 1], &ports[first_port + 2]);
            format!("  {name}:\n    listen: {listen}\n    spool: {{ dir: {dir}/{name} }}\n{settings}")
        };

        let a_yaml = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}",
            agent_entry("a", 0, self.a),
            agent_entry("b", 3, "")
        );
        let [a_settings, b_settings] = self.at_b;
        let b_yaml = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}{}",
            agent_entry("a", 6, a_settings),
            agent_entry("b", 3, b_settings),
            agent_entry("c", 0, "")
        );
        let a_topology = scratch.write("a.yaml", &a_yaml);
        let b_topology = scratch.write("b.yaml", &b_yaml);

        let b = Packetboat::agent("b", &b_topology, ports[5].address(), &scratch);
        let a = Packetboat::agent("a", &a_topology, ports[2].address(), &scratch);

        let points = Points::new(self.name, 10, 1_000);
        plaintext(ports[1].address(), &points, points.all()).unwrap();

        let [a_link, b_link] = self.links;
        until(LIMIT, "all batches set aside at `b`", || {
            let counters = b.link_status(b_link);
            when(
                counters["aside"]["lines"] == 1_000 && counters["backlog"]["lines"] == 0,
                counters.to_string(),
            )
        });
        waits(&a, a_link, 0);
        assert_eq!(a.status()["spool"]["accepted"]["lines"], 1_000 * self.laps);
        assert!(b.log().contains("loop: it has passed `a` "), "{}", b.log());

        let run_spool_command_at_b = |arguments: &[&str]| {
            let dir = format!("{dir}/b");
            String::from_utf8(command(&[&["spool"], arguments, &["--dir", &dir]].concat()).stdout).unwrap()
        };
        let status = run_spool_command_at_b(&["status"]);
        let link_row = status.lines().find(|line| line.starts_with(b_link)).unwrap();
        assert_eq!(link_row.split_whitespace().nth(6), Some("1,000"), "{status}");
        assert_eq!(
            run_spool_command_at_b(&["export", "--numbers"]).lines().count(),
            1_000,
            "`b` keeps the set-aside batches"
        );

        let dead_letters = command(&["spool", "dead-letters", "--dir", &format!("{dir}/a")]).stdout;
        assert_eq!(
            String::from_utf8(dead_letters).unwrap(),
            "",
            "`a` keeps none of the batches that it refused"
        );
    }
}

#[test]
fn forwarded_batches_in_a_loop_are_set_aside() {
    let case = LoopCase {
        name: "round",
        a: "    forward: { to: b }\n",
        at_b: ["    forward: { to: b }\n", "    forward: { to: c }\n"],
        links: ["b", "c"],
        laps: 1,
    };
    case.is_set_aside_at_b();
}

#[test]
fn collected_batches_in_a_loop_are_set_aside_at_their_source() {
    let case = LoopCase {
        name: "collected_round",
        a: "    collect: b\n",
        at_b: ["    forward: { to: c }\n", "    collect: c\n"],
        links: ["subscribers:/queue/graphite"; 2],
        laps: 2,
    };
    case.is_set_aside_at_b();
}
