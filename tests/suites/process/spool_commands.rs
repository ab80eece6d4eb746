//! Commands that modify the spool of a running or stopped agent.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::fs::{Mode, OFlags, open};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};
use serde_json::Value;
use tests::clients::load::{send_lines, send_plaintext};
use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::running_agent::{QUEUE, RunningAgent, SUBSCRIBER_LINK};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path, lossy_text, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const POINT_COUNT: usize = 20_000;

/// An agent whose topology changes between two starts.
struct SpoolCommandFixture {
    deployment: Deployment,
}

impl SpoolCommandFixture {
    fn new() -> Self {
        Self { deployment: Deployment::new("control", &["a"]) }
    }

    fn graphite_address(&self) -> SocketAddr {
        self.deployment.node("a").graphite_address()
    }

    /// The spool directory. Its path exceeds the length limit of a Unix socket address.
    fn spool_dir(&self) -> PathBuf {
        self.deployment.path(&"spool-".repeat(20))
    }

    /// Starts the agent with these links.
    fn start_agent(&self, forward: &str) -> PacketboatProcess {
        let deployment = &self.deployment;
        let entry = deployment
            .http_only_entry("a")
            .listen("graphite", self.graphite_address())
            .spool_dir(&self.spool_dir());
        let topology = deployment
            .topology()
            .custom_agent(&entry, &[&format!("forward: {forward}")])
            .write();
        deployment.start_agent("a", &topology)
    }
}

/// Runs `packetboat spool` with these arguments, and returns its output.
fn run_spool_command(dir: &Path, words: &str) -> String {
    let dir = dir.display().to_string();
    let mut arguments = vec!["spool"];
    arguments.extend(words.split(' '));
    arguments.extend(["--dir", &dir]);

    let output = run_packetboat(&arguments);
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// There are two new links, so the operator must choose which one gets the backlog.
#[test]
fn an_orphaned_backlog_is_moved_by_the_command_that_the_status_names() {
    let fixture = SpoolCommandFixture::new();
    let sink = MockGraphite::standalone();
    let points = TestPoints::new("orphaned", 100, POINT_COUNT);
    let mut agent = fixture.start_agent("{ name: old, to: \"graphite://127.0.0.1:1\" }");
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    agent.kill();

    let new_link = format!("{{ name: new, to: \"graphite://{}\" }}", sink.address());
    let other_link = "{ name: other, to: \"graphite://127.0.0.1:1\", match: [other.**] }";
    let mut agent = fixture.start_agent(&format!("[{new_link}, {other_link}]"));
    let orphaned_lines =
        |agent: &PacketboatProcess| agent.metrics().get("packetboat_orphaned_metrics{to=\"old\"}");
    assert_eq!(orphaned_lines(&agent), Some(POINT_COUNT as f64));

    let remedy = agent.link_status("old")["remedy"]
        .as_str()
        .unwrap()
        .replace("--to LINK", "--to new");
    assert!(
        agent
            .log()
            .contains("a backlog is orphaned because its link is no longer in the topology")
    );
    let remedy: Vec<&str> = remedy.split(' ').skip(1).collect();

    let dry_run = [&remedy[..], &["--dry-run"]].concat();
    let dry_run_output = String::from_utf8(run_packetboat(&dry_run).stdout).unwrap();
    assert!(
        dry_run_output.starts_with("20,000 metrics in ")
            && dry_run_output.ends_with(" to be moved to link new\n"),
        "{dry_run_output}"
    );
    assert_eq!(orphaned_lines(&agent), Some(POINT_COUNT as f64));

    let move_output = String::from_utf8(run_packetboat(&remedy).stdout).unwrap();
    assert!(
        move_output.starts_with(&dry_run_output) && move_output.ends_with("done: 20,000 metrics\n"),
        "{move_output}"
    );
    poll_until(TEST_TIMEOUT, "the whole backlog at the sink", || {
        let comparison = sink.ledger().compare(&points, points.all());
        ok_if(comparison.missing.is_empty(), comparison.missing.len())
    });
    assert_eq!(orphaned_lines(&agent), Some(0.0));
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// Runs `spool discard --waiting` with a terminal as its input. Once it has asked, types the result of `answer`.
fn discard_at_terminal(dir: &Path, answer: impl FnOnce(&str) -> &'static str) -> Output {
    let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    unlockpt(&controller).unwrap();
    let terminal = ptsname(&controller, []).unwrap();
    let terminal = open(&*terminal, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).unwrap();

    // This process must not keep the terminal open, or it would wait forever for a command that does not ask.
    let child = Command::new(binary_path())
        .args(["spool", "discard", "--waiting", "--dir"])
        .arg(dir)
        .stdin(terminal)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut question = Vec::new();
    let controller = File::from(controller);
    BufReader::new(&controller).read_until(b']', &mut question).unwrap();
    (&controller)
        .write_all(answer(&lossy_text(&question)).as_bytes())
        .unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn at_a_terminal_a_discard_asks_and_deletes_only_what_it_has_shown() {
    let fixture = SpoolCommandFixture::new();
    let points = TestPoints::new("discarded", 100, POINT_COUNT);
    let agent = fixture.start_agent("{ name: down, to: \"graphite://127.0.0.1:1\" }");
    send_plaintext(fixture.graphite_address(), &points, 0..1000).unwrap();

    for answer in ["\n", "no\n", "\x04"] {
        assert_eq!(discard_at_terminal(&fixture.spool_dir(), |_| answer).status.code(), Some(1));
        assert_eq!(agent.backlog("down"), 1000);
    }

    let output = discard_at_terminal(&fixture.spool_dir(), |question| {
        assert!(question.starts_with("Delete 1,000 metrics?"), "{question}");
        send_plaintext(fixture.graphite_address(), &points, 1000..1200).unwrap();
        "y\n"
    });
    assert!(lossy_text(&output.stdout).ends_with("done: 1,000 metrics\n"), "{output:?}");

    let links: Value =
        serde_json::from_str(&run_spool_command(&fixture.spool_dir(), "status --json")).unwrap();
    assert_eq!(links[0]["waiting_metrics"], 200);
    assert_eq!(links[0]["dropped_discarded"]["lines"], 1000);
}

#[test]
fn a_confirmed_discard_cancels_a_replay() {
    let fixture = SpoolCommandFixture::new();
    let sink = MockGraphite::standalone();
    let points = TestPoints::new("replayed", 100, POINT_COUNT);
    let agent = fixture.start_agent(&format!("{{ name: g, to: \"graphite://{}\" }}", sink.address()));
    let dir = fixture.spool_dir();

    send_plaintext(fixture.graphite_address(), &points, 0..1000).unwrap();
    wait_for_empty_backlog(&agent, "g");
    assert!(
        run_packetboat(&["pause", "g", "--dir", dir.to_str().unwrap()])
            .status
            .success()
    );
    run_spool_command(&dir, "replay --from 10m");

    let links: Value = serde_json::from_str(&run_spool_command(&dir, "status --json")).unwrap();
    assert_eq!(links[0]["waiting_metrics"], 0, "a replay is no backlog: {links}");

    assert!(discard_at_terminal(&dir, |_| "y\n").status.success());
    assert_eq!(agent.link_status("g")["replay_lines"], Value::Null);
}

#[test]
fn a_discard_stops_if_older_metrics_have_joined_its_selection() {
    let fixture = SpoolCommandFixture::new();
    let points = TestPoints::new("moved", 100, POINT_COUNT);
    let agent = fixture.start_agent(
        "[{ name: moved, to: 'graphite://127.0.0.1:1', match: moved.** }, { name: other, to: 'graphite://127.0.0.1:2' }]",
    );
    send_plaintext(fixture.graphite_address(), &points, 0..1000).unwrap();

    let output = discard_at_terminal(&fixture.spool_dir(), |_| {
        run_spool_command(&fixture.spool_dir(), "move --from moved --to other");
        "y\n"
    });
    assert!(lossy_text(&output.stderr).contains("more metrics of link other match now"), "{output:?}");
    assert_eq!(agent.backlog("other"), 1000);
}

#[test]
fn a_time_range_is_shown_with_its_meaning() {
    let fixture = SpoolCommandFixture::new();
    let _agent = fixture.start_agent("{ name: down, to: \"graphite://127.0.0.1:1\" }");
    let dir = fixture.spool_dir().display().to_string();
    let run = |command| {
        run_packetboat(&[
            "spool",
            command,
            "--dir",
            &dir,
            "--from",
            "2020-01-02 09:10+01:00",
            "--to",
            "2020-01-02 08:20",
        ])
    };

    let range = "from 2020-01-02 08:10:00 to 2020-01-02 08:20:59 UTC";
    let export = lossy_text(&run("export").stderr);
    assert!(export.contains(&format!("by timestamp, not by delivery time: {range}")), "{export}");
    let replay = lossy_text(&run("replay").stderr);
    assert!(replay.contains(&format!("by delivery time, not by timestamp: {range}")), "{replay}");
}

#[test]
fn batches_are_discarded_whether_the_agent_runs_or_not() {
    let fixture = SpoolCommandFixture::new();
    let points = TestPoints::new("discarded", 100, POINT_COUNT);
    let forward = "{ name: down, to: \"graphite://127.0.0.1:1\" }";
    let mut agent = fixture.start_agent(forward);
    let discarded_lines = |agent: &PacketboatProcess| {
        agent.link_status("down")["dropped_discarded"]["lines"]
            .as_u64()
            .unwrap()
    };

    send_plaintext(fixture.graphite_address(), &points, 0..POINT_COUNT / 2).unwrap();
    assert_eq!(
        run_spool_command(&fixture.spool_dir(), "export --link down --waiting")
            .lines()
            .count(),
        POINT_COUNT / 2
    );
    assert_eq!(run_spool_command(&fixture.spool_dir(), "export --resting --set-aside"), "");
    assert_eq!(
        run_spool_command(&fixture.spool_dir(), "discard --waiting --older-than 1h"),
        "there is nothing to change\n"
    );

    run_spool_command(&fixture.spool_dir(), "discard --waiting");
    assert_eq!(discarded_lines(&agent), 10_000);

    send_plaintext(fixture.graphite_address(), &points, POINT_COUNT / 2..POINT_COUNT).unwrap();
    agent.kill();

    run_spool_command(&fixture.spool_dir(), "discard --waiting --link down");
    let mut agent = fixture.start_agent(forward);
    assert_eq!(discarded_lines(&agent), 20_000);
    assert_eq!(agent.backlog("down"), 0);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// The agent has read many batches ahead. Only the batch already sent to the subscriber cannot be discarded.
#[test]
fn nothing_leaves_after_it_was_discarded() {
    let mut edge = RunningAgent::for_subscribers();
    let points = TestPoints::new("discarded", 100, POINT_COUNT);
    send_plaintext(edge.graphite_address(), &points, points.all()).unwrap();

    // After a restart all batches are in the backlog lane, so none changes lanes during the test.
    edge.agent.kill();
    edge.agent.restart();
    edge.agent.wait_until_ready();

    let mut subscriber = StompConnection::connect(edge.stomp_address(), &[]).unwrap();
    subscriber.subscribe(QUEUE, 1).unwrap();
    let first_message = subscriber.read_message().unwrap();

    assert!(run_spool_command(&edge.spool_dir(), "discard --waiting").ends_with("done: 20,000 metrics\n"));
    subscriber.ack(&first_message).unwrap();

    StompConnection::connect(edge.stomp_address(), &[])
        .unwrap()
        .send(QUEUE, b"after 1 1700000000")
        .unwrap();
    assert_eq!(subscriber.read_message().unwrap().body_text(), "after 1 1700000000");
    let discarded_lines = &edge.agent.link_status(SUBSCRIBER_LINK)["dropped_discarded"]["lines"];
    assert_eq!(*discarded_lines, POINT_COUNT - first_message.body_text().lines().count());
}

/// The link is up before the sweep has found all of the thousand expired batches.
#[test]
#[ignore = "slow; tests/run includes it"]
fn no_expired_batch_leaves_after_a_start() {
    let fixture = SpoolCommandFixture::new();
    let sink = MockGraphite::standalone();
    let points = TestPoints::new("expired", 100, 1_000_000);
    let mut agent = fixture.start_agent("{ name: out, to: \"graphite://127.0.0.1:1\" }");
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(TEST_TIMEOUT).success());

    let backdate_sql =
        "UPDATE batch SET accepted_first_ms = 1, accepted_last_ms = 1, timestamp_max = 1 WHERE id > 1";
    let database = rusqlite::Connection::open(fixture.spool_dir().join("spool.db")).unwrap();
    database.execute(backdate_sql, []).unwrap();
    let unexpired_lines: usize = database
        .query_row("SELECT lines FROM batch WHERE id = 1", [], |row| row.get(0))
        .unwrap();
    drop(database);

    let agent =
        fixture.start_agent(&format!("{{ name: out, to: \"graphite://{}\", max_age: 1h }}", sink.address()));
    poll_until(TEST_TIMEOUT, "an empty backlog", || ok_if(agent.backlog("out") == 0, agent.backlog("out")));
    assert_eq!(sink.ledger().distinct_count(), unexpired_lines);
    assert_eq!(agent.link_status("out")["dropped_expired"]["lines"], points.count() - unexpired_lines);
}

#[test]
fn an_export_finds_a_point_whether_it_is_held_or_waiting() {
    let fixture = SpoolCommandFixture::new();
    let dir = fixture.spool_dir();
    let sink = MockGraphite::standalone();
    let link = |address: &str| format!("{{ name: eu, to: \"graphite://{address}\", hold: on }}");
    let lines = |times: &[u32]| {
        let line_pairs = times
            .iter()
            .map(|time| format!("web.load 1 {time}\ndb.load 2 {time}\n"));
        line_pairs.collect::<String>()
    };

    let mut agent = fixture.start_agent(&link(&sink.address().to_string()));
    send_lines(fixture.graphite_address(), &lines(&[1_700_000_000, 1_700_000_060]));
    poll_until(TEST_TIMEOUT, "held metrics", || {
        let held = run_spool_command(&dir, "export --held");
        ok_if(held.lines().count() == 4, held)
    });
    agent.terminate(TEST_TIMEOUT);

    let _agent = fixture.start_agent(&link("127.0.0.1:1"));
    send_lines(fixture.graphite_address(), &lines(&[1_700_000_120]));
    poll_until(TEST_TIMEOUT, "waiting metrics", || {
        let waiting = run_spool_command(&dir, "export --match *.load");
        ok_if(waiting == lines(&[1_700_000_120]), waiting)
    });

    let output = run_packetboat(&["spool", "export", "--dir", &dir.display().to_string()]);
    let notes = String::from_utf8(output.stderr).unwrap();
    assert_eq!(notes, "note: left out 4 held metrics after delivery; add --all to include them\n");

    for (options, expected) in [
        ("--all --match web.* --from 1700000060", "web.load 1 1700000060\nweb.load 1 1700000120\n"),
        ("--all --match db.load --to 2023-11-14T22:14", "db.load 2 1700000000\ndb.load 2 1700000060\n"),
        ("--all --from 1700000001 --to 1700000119", &lines(&[1_700_000_060])),
        ("--held --from 1700000061", ""),
        ("--waiting --from 1700000000", &lines(&[1_700_000_120])),
    ] {
        assert_eq!(run_spool_command(&dir, &format!("export {options}")), expected, "{options}");
    }
}
