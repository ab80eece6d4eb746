//! Diagnostics for operators: `tap`, cardinality tracking, `status --check` and support bundles.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::stomp::Stomp;
use tests::deployment::node::drained;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, binary, command};
use tests::process::Process;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

/// An agent that writes to Graphite.
struct Site {
    agent: Packetboat,
    sink: Sink,
    topology: PathBuf,
    deployment: Deployment,
}

impl Site {
    fn start(settings: &str) -> Self {
        let deployment = Deployment::new("questions", &["edge"]);
        let sink = Sink::alone();

        let forward = forward_to_graphite("sink", sink.address());
        let topology = deployment.topology().with_self_metrics().agent("edge", &[&forward, settings]).write();

        Self { agent: deployment.start_agent("edge", &topology), sink, topology, deployment }
    }

    /// Sends one line for each name, and waits for the receipt.
    fn send(&self, names: impl IntoIterator<Item = impl AsRef<str>>) {
        let lines: String =
            names.into_iter().map(|name| format!("{} 4711.25 1797490920\n", name.as_ref())).collect();

        let mut stream = TcpStream::connect(self.deployment.node("edge").graphite()).unwrap();
        stream.write_all(lines.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }

    /// The output of `packetboat status` with these arguments, and its exit status.
    fn status(&self, arguments: &[&str]) -> (String, Option<i32>) {
        let url = self.deployment.node("edge").http().to_string();
        let output = command(&[&["status", "--url", &url], arguments].concat());
        (String::from_utf8(output.stdout).unwrap(), output.status.code())
    }

    fn tap(&self, name: &str, arguments: &[&str]) -> Process {
        let mut tap = Process::command(binary());
        tap.arg("tap").arg("-t").arg(&self.topology).args(arguments);
        let tap = Process::spawn(name, &mut tap, &self.deployment.path(name));
        until(LIMIT, "an open tap", || when(tap.log().contains("waiting for metrics"), tap.log()));
        tap
    }
}

#[test]
fn a_tap_shows_the_lines_after_the_rules_and_takes_nothing_away() {
    let mut site = Site::start("rules: [{ drop: web.secret }, { rename: old.*, to: web.$1 }]");
    let mut web_tap = site.tap("web", &["web.*"]);
    let mut unmatched_tap = site.tap("nobody", &["--from", "192.0.2.7", "**"]);

    site.send(["db.load", "web.secret", "old.load"]);
    until(LIMIT, "the line", || when(web_tap.log().lines().count() > 1, web_tap.log()));
    drained(&site.agent, "sink");
    assert!(["db.load", "web.load"].iter().all(|name| site.sink.ledger().has_metric(name)));

    assert!(site.agent.terminate(LIMIT).success());
    assert_eq!([&mut web_tap, &mut unmatched_tap].map(|tap| tap.wait(LIMIT).code()), [Some(1); 2]);

    let metric_lines = |tap: &Process| -> Vec<String> {
        tap.log().lines().filter(|line| line.contains('\t')).map(str::to_owned).collect()
    };
    assert_eq!(metric_lines(&web_tap), ["127.0.0.1\tgraphite\tweb.load 4711.25 1797490920"]);
    assert_eq!(metric_lines(&unmatched_tap), [""; 0]);
}

#[test]
fn a_tap_that_hangs_holds_no_producer_back() {
    let site = Site::start("");
    let mut tap = site.tap("tap", &["nothing"]);

    tap.signal(Signal::STOP);
    site.send((0..300_000).map(|number| format!("web{}.load", number % 100)));
    tap.signal(Signal::CONT);

    until(LIMIT, "a word about the skipped metrics", || {
        when(tap.log().contains("too slow: skipped"), tap.log())
    });
}

#[test]
fn a_flood_of_names_is_named_with_its_sender_and_its_prefix() {
    let mut site = Site::start("expected_senders: { new_series: [] }");
    site.send((0..200).map(|number| format!("web{number}.load")));
    let (healthy_output, code) = site.status(&["--check"]);
    assert!(
        healthy_output.starts_with("PACKETBOAT OK - agent edge: no problems | problems=0") && code == Some(0),
        "{healthy_output}"
    );

    site.send((0..30_000).map(|user| format!("app.requests.user.{user}.count")));
    let problem = "client 127.0.0.1: cardinality spike: 30,200 new series in the last few minutes, most under app.requests.user.";
    for (arguments, expected) in [(&[][..], 0), (&["--check"], 1)] {
        until(LIMIT, "the flood", || {
            let (output, code) = site.status(arguments);
            when(output.contains(problem) && code == Some(expected), output)
        });
    }

    let gauge = "packetboat_prefix_new_series{growing=\"app.requests.user.\",prefix=\"app\"}";
    assert_eq!(site.agent.metrics().get(gauge), Some(30_000.0));
    // The problem is logged once, possibly before all series have arrived.
    let is_logged = |line: &str| line.contains("127.0.0.1: cardinality spike") && line.contains("under app.");
    until(LIMIT, "the log", || when(site.agent.log().lines().any(is_logged), site.agent.log()));

    let topology = std::fs::read_to_string(&site.topology).unwrap();
    std::fs::write(&site.topology, topology.replace("new_series: []", "new_series: 127.0.0.0/8")).unwrap();
    site.agent.signal(Signal::HUP);
    until(LIMIT, "no warning for an expected sender", || {
        let (output, code) = site.status(&["--check"]);
        when(code == Some(0) && site.agent.metrics().sum("packetboat_client_new_series").is_none(), output)
    });
}

#[test]
fn a_limit_refuses_only_new_series_also_after_a_kill() {
    let mut site = Site::start("limits: { series_per_client: 100 }");
    let rejected_counter = "packetboat_rejected_metrics_total{input=\"graphite\",reason=\"too_many_series\"}";
    site.send((0..150).map(|number| format!("a.{number}")));
    assert_eq!(site.agent.metrics().get(rejected_counter), Some(50.0));

    let dir = site.deployment.path("edge");
    until(LIMIT, "the file", || {
        when(dir.join("series.bin").metadata().is_ok_and(|metadata| metadata.len() > 900), "short")
    });
    site.agent.kill();
    site.agent.restart();
    site.agent.ready();

    site.send((0..100).map(|number| format!("a.{number}")).chain(["b.new".to_owned()]));
    assert_eq!(site.agent.metrics().get(rejected_counter), Some(1.0));
    drained(&site.agent, "sink");
    assert!(site.sink.ledger().times("a.99", 1_797_490_920) >= 2 && !site.sink.ledger().has_metric("a.100"));

    let dead_letters = command(&["spool", "dead-letters", "--dir", dir.to_str().unwrap()]).stdout;
    assert!(String::from_utf8(dead_letters).unwrap().contains("b.new 4711.25"));

    let (output, _) = site.status(&[]);
    assert!(
        output.contains("cardinality limit reached at 100 series") && !output.contains("invalid lines"),
        "{output}"
    );
}

#[test]
fn each_receipt_counts_its_own_lines_over_the_cardinality_limit() {
    let site = Site::start("limits: { series_per_client: 2 }");
    let mut session = Stomp::connect(site.deployment.node("edge").stomp(), &[]).unwrap();

    let send_frame =
        |header: &str, body: &str| format!("SEND\ndestination:/queue/graphite\n{header}\n\n{body}\0");
    let frames = [
        send_frame("receipt:1", "a 1\nb 1"),
        send_frame("no:receipt", "c 1"),
        send_frame("receipt:2", "a 2"),
        send_frame("receipt:3", "d 1\nb 2\ninvalid\ne 1"),
        "BEGIN\ntransaction:t\n\n\0".to_owned(),
        send_frame("transaction:t", "f 1\na 3"),
        "COMMIT\ntransaction:t\nreceipt:4\n\n\0".to_owned(),
    ];
    session.socket().write_all(frames.concat().as_bytes()).unwrap();

    for (id, rejected_lines) in [("1", None), ("2", None), ("3", Some("3")), ("4", Some("1"))] {
        let receipt = session.read().unwrap();
        assert_eq!(receipt.header("receipt-id"), Some(id));
        assert_eq!(receipt.header("packetboat-refused-lines"), rejected_lines);
    }

    let emit = |name| {
        command(&["emit", "--to", &site.deployment.node("edge").stomp().to_string(), "--no-host", name, "1"])
    };
    assert_eq!(["a", "new"].map(|name| emit(name).status.code()), [Some(0), Some(1)]);
}

#[test]
fn a_check_tells_a_dead_node_from_its_own_failure() {
    let mut site = Site::start("");
    site.agent.kill();

    assert_eq!(site.status(&["--check"]).1, Some(2));
    assert_eq!(site.status(&["--check", "--wrong"]).1, Some(3));
    assert_eq!(site.status(&[]).1, Some(1));

    for invalid_arguments in [["--check", "--url", "a b"], ["--check", "--ca", "/no/such/file"]] {
        assert_eq!(site.status(&invalid_arguments).1, Some(3), "{invalid_arguments:?}");
    }

    let check_mesh = |topology: &str| command(&["status", "--check", "-t", topology]).status.code();
    assert_eq!(check_mesh(site.topology.to_str().unwrap()), Some(2));
    assert_eq!(check_mesh("/no/such/file"), Some(3));
}

#[test]
fn a_file_for_a_bug_report_has_no_secret_and_no_value() {
    let hash =
        "$argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY";
    let mut site = Site::start(&format!(
        "users: {{ web: {{ passcode_hash: '{hash}', send: /queue/graphite }} }} # hunter2"
    ));
    site.send(["web.load", "no metric"]);

    let file = site.deployment.path("support.txt");
    let url = site.deployment.node("edge").http().to_string();
    let arguments =
        ["support", "--url", &url, "-t", site.topology.to_str().unwrap(), "-o", file.to_str().unwrap()];

    // The first bundle is from the running agent, and the second from the killed agent.
    for parts in [
        &["agent edge of mesh test", "packetboat_backlog_metrics", "Packetboat dropped no metrics"][..],
        &["cannot be read"],
    ] {
        assert!(command(&arguments).status.success());

        let text = std::fs::read_to_string(&file).unwrap();
        assert!(
            parts.iter().chain(&["passcode_hash: (hidden)", "kernel"]).all(|part| text.contains(part)),
            "{text}"
        );
        assert!(["argon2", "hunter2", "4711.25"].iter().all(|secret| !text.contains(secret)), "{text}");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        site.agent.kill();
    }
}
