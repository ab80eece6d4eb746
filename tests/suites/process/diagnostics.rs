//! Diagnostics for operators: `tap`, cardinality tracking, `status --check` and support bundles.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::stomp::StompConnection;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path, run_packetboat};
use tests::process::ChildProcess;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent that writes to Graphite.
struct DiagnosedAgent {
    agent: PacketboatProcess,
    sink: MockGraphite,
    topology: PathBuf,
    deployment: Deployment,
}

impl DiagnosedAgent {
    fn start(settings: &str) -> Self {
        let deployment = Deployment::new("questions", &["edge"]);
        let sink = MockGraphite::standalone();

        let forward = forward_to_graphite("sink", sink.address());
        let topology = deployment
            .topology()
            .with_self_metrics()
            .agent("edge", &[&forward, settings])
            .write();

        Self {
            agent: deployment.start_agent("edge", &topology),
            sink,
            topology,
            deployment,
        }
    }

    /// Sends one line for each name, and waits for the receipt.
    fn send_metrics(&self, names: impl IntoIterator<Item = impl AsRef<str>>) {
        let lines: String = names
            .into_iter()
            .map(|name| format!("{} 4711.25 1797490920\n", name.as_ref()))
            .collect();

        let mut stream = TcpStream::connect(self.deployment.node("edge").graphite_address()).unwrap();
        stream.write_all(lines.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
    }

    /// The output of `packetboat status` with these arguments, and its exit status.
    fn run_status(&self, arguments: &[&str]) -> (String, Option<i32>) {
        let url = self.deployment.node("edge").http_address().to_string();
        let output = run_packetboat(&[&["status", "--url", &url], arguments].concat());
        (String::from_utf8(output.stdout).unwrap(), output.status.code())
    }

    fn start_tap(&self, name: &str, arguments: &[&str]) -> ChildProcess {
        let mut tap = ChildProcess::command(binary_path());
        tap.arg("tap").arg("-t").arg(&self.topology).args(arguments);
        let tap = ChildProcess::spawn(name, &mut tap, &self.deployment.path(name));
        poll_until(TEST_TIMEOUT, "an open tap", || {
            ok_if(tap.log().contains("waiting for metrics"), tap.log())
        });
        tap
    }
}

#[test]
fn a_tap_shows_the_lines_after_the_rules_and_takes_nothing_away() {
    let mut site = DiagnosedAgent::start("rules: [{ drop: web.secret }, { rename: old.*, to: web.$1 }]");
    let mut web_tap = site.start_tap("web", &["web.*"]);
    let mut unmatched_tap = site.start_tap("nobody", &["--from", "192.0.2.7", "**"]);

    site.send_metrics(["db.load", "web.secret", "old.load"]);
    poll_until(TEST_TIMEOUT, "the line", || ok_if(web_tap.log().lines().count() > 1, web_tap.log()));
    wait_for_empty_backlog(&site.agent, "sink");
    assert!(
        ["db.load", "web.load"]
            .iter()
            .all(|name| site.sink.ledger().has_metric(name))
    );

    assert!(site.agent.terminate(TEST_TIMEOUT).success());
    assert_eq!(
        [&mut web_tap, &mut unmatched_tap].map(|tap| tap.wait_for_exit(TEST_TIMEOUT).code()),
        [Some(1); 2]
    );

    let metric_lines = |tap: &ChildProcess| -> Vec<String> {
        tap.log()
            .lines()
            .filter(|line| line.contains('\t'))
            .map(str::to_owned)
            .collect()
    };
    assert_eq!(metric_lines(&web_tap), ["127.0.0.1\tgraphite\tweb.load 4711.25 1797490920"]);
    assert_eq!(metric_lines(&unmatched_tap), [""; 0]);
}

#[test]
fn a_tap_that_hangs_holds_no_producer_back() {
    let site = DiagnosedAgent::start("");
    let mut tap = site.start_tap("tap", &["nothing"]);

    tap.signal(Signal::STOP);
    site.send_metrics((0..300_000).map(|number| format!("web{}.load", number % 100)));
    tap.signal(Signal::CONT);

    poll_until(TEST_TIMEOUT, "a word about the skipped metrics", || {
        ok_if(tap.log().contains("too slow: skipped"), tap.log())
    });
}

#[test]
fn a_cardinality_spike_is_reported_with_its_sender_and_prefix() {
    let mut site = DiagnosedAgent::start("expected_senders: { new_series: [] }");
    site.send_metrics((0..200).map(|number| format!("web{number}.load")));
    let (healthy_output, code) = site.run_status(&["--check"]);
    assert!(
        healthy_output.starts_with("PACKETBOAT OK - agent edge: no problems | problems=0") && code == Some(0),
        "{healthy_output}"
    );

    site.send_metrics((0..30_000).map(|user| format!("app.requests.user.{user}.count")));
    let problem = "client 127.0.0.1: cardinality spike: 30,200 new series in the last few minutes, most under app.requests.user.";
    for (arguments, expected) in [(&[][..], 0), (&["--check"], 1)] {
        poll_until(TEST_TIMEOUT, "the flood", || {
            let (output, code) = site.run_status(arguments);
            ok_if(output.contains(problem) && code == Some(expected), output)
        });
    }

    let gauge = "packetboat_prefix_new_series{growing=\"app.requests.user.\",prefix=\"app\"}";
    assert_eq!(site.agent.metrics().get(gauge), Some(30_000.0));
    // The problem is logged once, possibly before all series have arrived.
    let is_logged = |line: &str| line.contains("127.0.0.1: cardinality spike") && line.contains("under app.");
    poll_until(TEST_TIMEOUT, "the log", || ok_if(site.agent.log().lines().any(is_logged), site.agent.log()));

    let topology = std::fs::read_to_string(&site.topology).unwrap();
    std::fs::write(&site.topology, topology.replace("new_series: []", "new_series: 127.0.0.0/8")).unwrap();
    site.agent.signal(Signal::HUP);
    poll_until(TEST_TIMEOUT, "no warning for an expected sender", || {
        let (output, code) = site.run_status(&["--check"]);
        ok_if(code == Some(0) && site.agent.metrics().sum("packetboat_client_new_series").is_none(), output)
    });
}

#[test]
fn a_limit_rejects_only_new_series_also_after_a_kill() {
    let mut site = DiagnosedAgent::start("limits: { series_per_client: 100 }");
    let rejected_counter = "packetboat_rejected_metrics_total{input=\"graphite\",reason=\"too_many_series\"}";
    site.send_metrics((0..150).map(|number| format!("a.{number}")));
    assert_eq!(site.agent.metrics().get(rejected_counter), Some(50.0));

    let dir = site.deployment.path("edge");
    poll_until(TEST_TIMEOUT, "the file", || {
        ok_if(
            dir.join("series.bin")
                .metadata()
                .is_ok_and(|metadata| metadata.len() > 900),
            "short",
        )
    });
    site.agent.kill();
    site.agent.restart();
    site.agent.wait_until_ready();

    site.send_metrics(
        (0..100)
            .map(|number| format!("a.{number}"))
            .chain(["b.new".to_owned()]),
    );
    assert_eq!(site.agent.metrics().get(rejected_counter), Some(1.0));
    wait_for_empty_backlog(&site.agent, "sink");
    assert!(
        site.sink.ledger().arrival_count("a.99", 1_797_490_920) >= 2
            && !site.sink.ledger().has_metric("a.100")
    );

    let dead_letters = run_packetboat(&["spool", "dead-letters", "--dir", dir.to_str().unwrap()]).stdout;
    assert!(String::from_utf8(dead_letters).unwrap().contains("b.new 4711.25"));

    let (output, _) = site.run_status(&[]);
    assert!(
        output.contains("cardinality limit reached at 100 series") && !output.contains("invalid lines"),
        "{output}"
    );
}

#[test]
fn each_receipt_counts_its_own_lines_over_the_cardinality_limit() {
    let site = DiagnosedAgent::start("limits: { series_per_client: 2 }");
    let mut session = StompConnection::connect(site.deployment.node("edge").stomp_address(), &[]).unwrap();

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
        let receipt = session.read_frame().unwrap();
        assert_eq!(receipt.header("receipt-id"), Some(id));
        assert_eq!(receipt.header("packetboat-refused-lines"), rejected_lines);
    }

    let emit = |name| {
        run_packetboat(&[
            "emit",
            "--to",
            &site.deployment.node("edge").stomp_address().to_string(),
            "--timeout",
            "1m",
            "--no-host",
            name,
            "1",
        ])
    };
    assert_eq!(["a", "new"].map(|name| emit(name).status.code()), [Some(0), Some(1)]);
}

#[test]
fn each_receipt_counts_its_own_lines_outside_the_prefixes() {
    let site = DiagnosedAgent::start("prefixes: [dmz.]");
    let mut session = StompConnection::connect(site.deployment.node("edge").stomp_address(), &[]).unwrap();

    let frames = ["dmz.a", "other"]
        .map(|name| format!("SEND\ndestination:/queue/graphite\nreceipt:{name}\n\n{name} 1\0"));
    session.socket().write_all(frames.concat().as_bytes()).unwrap();

    for rejected_lines in [None, Some("1")] {
        assert_eq!(session.read_frame().unwrap().header("packetboat-refused-lines"), rejected_lines);
    }
}

#[test]
fn a_check_tells_a_dead_node_from_its_own_failure() {
    let mut site = DiagnosedAgent::start("");
    site.agent.kill();

    assert_eq!(site.run_status(&["--check"]).1, Some(2));
    assert_eq!(site.run_status(&["--check", "--wrong"]).1, Some(3));
    assert_eq!(site.run_status(&[]).1, Some(1));

    for invalid_arguments in [["--check", "--url", "a b"], ["--check", "--ca", "/no/such/file"]] {
        assert_eq!(site.run_status(&invalid_arguments).1, Some(3), "{invalid_arguments:?}");
    }

    let check_mesh = |topology: &str| run_packetboat(&["status", "--check", "-t", topology]).status.code();
    assert_eq!(check_mesh(site.topology.to_str().unwrap()), Some(2));
    assert_eq!(check_mesh("/no/such/file"), Some(3));
}

#[test]
fn a_support_bundle_has_no_secret_and_no_value() {
    let hash =
        "$argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY";
    let mut site = DiagnosedAgent::start(&format!(
        "users: {{ web: {{ passcode_hash: '{hash}', send: /queue/graphite }} }} # hunter2"
    ));
    site.send_metrics(["web.load", "no metric"]);

    let file = site.deployment.path("support.txt");
    let url = site.deployment.node("edge").http_address().to_string();
    let arguments =
        ["support", "--url", &url, "-t", site.topology.to_str().unwrap(), "-o", file.to_str().unwrap()];

    // The first bundle is from the running agent, and the second from the killed agent.
    for parts in [
        &["agent edge of mesh test", "packetboat_backlog_metrics", "Packetboat dropped no metrics"][..],
        &["cannot be read"],
    ] {
        assert!(run_packetboat(&arguments).status.success());

        let text = std::fs::read_to_string(&file).unwrap();
        assert!(
            parts
                .iter()
                .chain(&["passcode_hash: (hidden)", "kernel"])
                .all(|part| text.contains(part)),
            "{text}"
        );
        assert!(
            ["argon2", "hunter2", "4711.25"]
                .iter()
                .all(|secret| !text.contains(secret)),
            "{text}"
        );
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

        site.agent.kill();
    }
}

#[test]
fn series_that_a_rule_merges_are_a_warning() {
    let site = DiagnosedAgent::start("rules: [{ untag: '**', names: pod }]");
    site.send_metrics(["requests;pod=a", "requests;pod=b"]);

    let problems = site.agent.status()["problems"].to_string();
    assert!(
        problems.contains("merged into requests") && problems.contains("untag ** names pod"),
        "{problems}"
    );
}

#[test]
fn the_metrics_about_a_scrape_are_exempt_from_the_cardinality_limit() {
    let exporter = DiagnosedAgent::start("");
    let address = exporter.deployment.node("edge").http_address();

    let deployment = Deployment::new("scrape", &["scraper"]);
    let sink = MockGraphite::standalone();
    let forward = forward_to_graphite("sink", sink.address());
    let poll = format!("poll: {{ prometheus: '{address}' }}");
    let topology = deployment
        .topology()
        .agent("scraper", &[&forward, &poll, "limits: { series_per_client: 2 }"])
        .write();
    let scraper = deployment.start_agent("scraper", &topology);

    poll_until(TEST_TIMEOUT, "the `up` of the scrape", || {
        ok_if(sink.ledger().has_metric(&format!("up;instance={address}")), scraper.log())
    });
}
