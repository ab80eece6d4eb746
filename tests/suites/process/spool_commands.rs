//! Commands that modify the spool of a running or stopped agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::running_agent::{Edge, QUEUE, SUBSCRIBERS};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const POINTS: usize = 20_000;

/// An agent whose topology changes between two starts.
struct Fixture {
    scratch: Scratch,
    graphite: Port,
    http: Port,
}

impl Fixture {
    fn new() -> Self {
        Self { scratch: Scratch::new("control"), graphite: Port::free(), http: Port::free() }
    }

    /// The spool directory. Its path exceeds the length limit of a Unix socket address.
    fn spool(&self) -> PathBuf {
        self.scratch.path().join("spool-".repeat(20))
    }

    /// Starts the agent with these links.
    fn start(&self, forward: &str) -> Packetboat {
        let graphite = self.graphite.address();
        let http = self.http.address();
        let text = format!(
            "mesh: test\nself_metrics: off\nagents:\n  a:\n    listen: {{ graphite: \"{graphite}\", http: \"{http}\" }}\n    \
             spool: {{ dir: {} }}\n    forward: {forward}\n",
            self.spool().display(),
        );
        Packetboat::agent("a", &self.scratch.write("topology.yaml", &text), http, &self.scratch)
    }
}

/// Runs `packetboat spool` with these arguments, and returns its output.
fn spool(dir: &Path, words: &str) -> String {
    let dir = dir.display().to_string();
    let mut arguments = vec!["spool"];
    arguments.extend(words.split(' '));
    arguments.extend(["--dir", &dir]);

    let output = command(&arguments);
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// There are two new links, so the operator must choose which one gets the backlog.
#[test]
fn an_orphaned_backlog_is_moved_by_the_command_that_the_status_names() {
    let fixture = Fixture::new();
    let sink = Sink::alone();
    let points = Points::new("orphaned", 100, POINTS);
    let mut agent = fixture.start("{ name: old, to: \"graphite://127.0.0.1:1\" }");
    plaintext(fixture.graphite.address(), &points, points.all()).unwrap();
    agent.kill();

    let new_link = format!("{{ name: new, to: \"graphite://{}\" }}", sink.address());
    let other_link = "{ name: other, to: \"graphite://127.0.0.1:1\", match: [other.**] }";
    let mut agent = fixture.start(&format!("[{new_link}, {other_link}]"));
    let orphaned_lines = |agent: &Packetboat| agent.metrics().get("packetboat_orphaned_metrics{to=\"old\"}");
    assert_eq!(orphaned_lines(&agent), Some(POINTS as f64));

    let remedy = agent.link_status("old")["remedy"].as_str().unwrap().replace("--to LINK", "--to new");
    assert!(agent.log().contains("a backlog is orphaned because its link is no longer in the topology"));
    let remedy: Vec<&str> = remedy.split(' ').skip(1).collect();

    let dry_run = [&remedy[..], &["--dry-run"]].concat();
    let dry_run_output = String::from_utf8(command(&dry_run).stdout).unwrap();
    assert!(
        dry_run_output.starts_with("20,000 metrics in ")
            && dry_run_output.ends_with(" to be moved to link new\n"),
        "{dry_run_output}"
    );
    assert_eq!(orphaned_lines(&agent), Some(POINTS as f64));

    let move_output = String::from_utf8(command(&remedy).stdout).unwrap();
    assert!(
        move_output.starts_with(&dry_run_output) && move_output.ends_with("done: 20,000 metrics\n"),
        "{move_output}"
    );
    until(LIMIT, "the whole backlog at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        when(comparison.missing.is_empty(), comparison.missing.len())
    });
    assert_eq!(orphaned_lines(&agent), Some(0.0));
    assert!(agent.terminate(LIMIT).success());
}

#[test]
fn batches_are_discarded_whether_the_agent_runs_or_not() {
    let fixture = Fixture::new();
    let points = Points::new("discarded", 100, POINTS);
    let forward = "{ name: down, to: \"graphite://127.0.0.1:1\" }";
    let mut agent = fixture.start(forward);
    let discarded_lines =
        |agent: &Packetboat| agent.link_status("down")["dropped_discarded"]["lines"].as_u64().unwrap();

    plaintext(fixture.graphite.address(), &points, 0..POINTS / 2).unwrap();
    assert_eq!(spool(&fixture.spool(), "export --link down --waiting").lines().count(), POINTS / 2);
    assert_eq!(spool(&fixture.spool(), "export --resting --set-aside"), "");
    assert_eq!(spool(&fixture.spool(), "discard --waiting --older-than 1h"), "there is nothing to change\n");

    spool(&fixture.spool(), "discard --waiting");
    assert_eq!(discarded_lines(&agent), 10_000);

    plaintext(fixture.graphite.address(), &points, POINTS / 2..POINTS).unwrap();
    agent.kill();

    spool(&fixture.spool(), "discard --waiting --link down");
    let mut agent = fixture.start(forward);
    assert_eq!(discarded_lines(&agent), 20_000);
    assert_eq!(agent.backlog("down"), 0);
    assert!(agent.terminate(LIMIT).success());
}

/// The agent has read many batches ahead. Only the batch already sent to the subscriber cannot be discarded.
#[test]
fn nothing_leaves_after_it_was_discarded() {
    let mut edge = Edge::keeping();
    let points = Points::new("discarded", 100, POINTS);
    plaintext(edge.graphite(), &points, points.all()).unwrap();

    // After a restart all batches are in the backlog lane, so none changes lanes during the test.
    edge.agent.kill();
    edge.agent.restart();
    edge.agent.ready();

    let mut subscriber = Stomp::connect(edge.stomp(), &[]).unwrap();
    subscriber.subscribe(QUEUE, 1).unwrap();
    let first_message = subscriber.message().unwrap();

    assert!(spool(&edge.spool(), "discard --waiting").ends_with("done: 20,000 metrics\n"));
    subscriber.ack(&first_message).unwrap();

    Stomp::connect(edge.stomp(), &[]).unwrap().send(QUEUE, b"after 1 1700000000").unwrap();
    assert_eq!(subscriber.message().unwrap().text(), "after 1 1700000000");
    let discarded_lines = &edge.agent.link_status(SUBSCRIBERS)["dropped_discarded"]["lines"];
    assert_eq!(*discarded_lines, POINTS - first_message.text().lines().count());
}

/// The link is up before the sweep has found all of the thousand expired batches.
#[test]
#[ignore = "slow; tests/run includes it"]
fn no_expired_batch_leaves_after_a_start() {
    let fixture = Fixture::new();
    let sink = Sink::alone();
    let points = Points::new("expired", 100, 1_000_000);
    let mut agent = fixture.start("{ name: out, to: \"graphite://127.0.0.1:1\" }");
    plaintext(fixture.graphite.address(), &points, points.all()).unwrap();
    assert!(agent.terminate(LIMIT).success());

    let backdate_sql =
        "UPDATE batch SET accepted_first_ms = 1, accepted_last_ms = 1, timestamp_max = 1 WHERE id > 1";
    let database = rusqlite::Connection::open(fixture.spool().join("spool.db")).unwrap();
    database.execute(backdate_sql, []).unwrap();
    let unexpired_lines: usize =
        database.query_row("SELECT lines FROM batch WHERE id = 1", [], |row| row.get(0)).unwrap();
    drop(database);

    let agent =
        fixture.start(&format!("{{ name: out, to: \"graphite://{}\", max_age: 1h }}", sink.address()));
    until(LIMIT, "an empty backlog", || when(agent.backlog("out") == 0, agent.backlog("out")));
    assert_eq!(sink.ledger().distinct(), unexpired_lines);
    assert_eq!(agent.link_status("out")["dropped_expired"]["lines"], points.count() - unexpired_lines);
}
