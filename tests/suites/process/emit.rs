//! Tests `packetboat emit` against an agent. Every metric reported as accepted is delivered. If a metric is not
//! accepted, the command prints a one-line error.

use std::fs::File;
use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tests::deployment::running_agent::RunningAgent;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::binary_path;
use tests::points::{TestPoints, now_seconds};
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn run_emit(to: SocketAddr, arguments: &[&str], input: Stdio) -> Output {
    let to = to.to_string();
    Command::new(binary_path())
        .args(["emit", "--to", &to, "--timeout", "1m"])
        .args(arguments)
        .stdin(input)
        .output()
        .unwrap()
}

fn trimmed_text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap().trim_end()
}

/// Checks that the agent accepted all metrics and that the command printed `expected_stdout`.
fn assert_all_accepted(output: &Output, expected_stdout: &str) {
    let actual = (output.status.code(), trimmed_text(&output.stdout), trimmed_text(&output.stderr));
    assert_eq!(actual, (Some(0), expected_stdout, ""));
}

#[test]
fn emit_sends_a_metric_under_the_host_name() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());

    let before = now_seconds();
    assert_all_accepted(&run_emit(edge.stomp_address(), &["load.one", "-1.5"], Stdio::null()), "");
    assert_all_accepted(&run_emit(edge.stomp_address(), &["--no-host", "plain", "2"], Stdio::null()), "");
    assert_all_accepted(
        &run_emit(edge.stomp_address(), &["--prefix", "web.a", "load", "1e3"], Stdio::null()),
        "",
    );
    let after = now_seconds();

    poll_until(TEST_TIMEOUT, "three lines", || {
        ok_if(sink.ledger().line_count() == 3, sink.ledger().line_count())
    });

    let node = rustix::system::uname();
    let host = node.nodename().to_str().unwrap().replace('.', "_");
    for name in [format!("{host}.load.one"), "plain".to_owned(), "web.a.load".to_owned()] {
        let times: u64 = (before..=after)
            .map(|timestamp| sink.ledger().arrival_count(&name, timestamp))
            .sum();
        assert_eq!(times, 1, "{name}");
    }
}

#[test]
fn emit_sends_lines_from_standard_input_and_reports_a_bad_one() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("emit", 100, 50_000);
    let lines = |name, text: &str| Stdio::from(File::open(edge.scratch().write(name, text)).unwrap());

    let valid_output = run_emit(edge.stomp_address(), &["-"], lines("good", &points.lines(0..40_000)));
    assert_all_accepted(&valid_output, "accepted 40000 of 40000");

    let mixed_lines = format!("{}no.value\n{}", points.lines(40_000..45_000), points.lines(45_000..50_000));
    let mixed_output = run_emit(edge.stomp_address(), &["-"], lines("mixed", &mixed_lines));
    assert_eq!(mixed_output.status.code(), Some(1));
    let expected_error = "packetboat: accepted 10000 of 10001, rejected 1 (fields 1), first \"no.value\": \
        a line needs a name, a value and an optional timestamp; separate them with spaces, and put none in the name";
    assert_eq!(trimmed_text(&mixed_output.stderr), expected_error);

    assert_all_accepted(&run_emit(edge.stomp_address(), &["-"], Stdio::null()), "accepted 0 of 0");

    let ledger = sink.ledger();
    poll_until(TEST_TIMEOUT, "all lines", || {
        ok_if(ledger.distinct_count() == points.count(), ledger.distinct_count())
    });
    let comparison = ledger.compare(&points, points.all());
    assert_eq!(comparison, Default::default());
}

#[test]
fn emit_reports_a_rejected_metric_in_one_line() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let check = |to, arguments: &[&str], code, expected: &[&str]| {
        let output = run_emit(to, arguments, Stdio::null());
        assert_eq!((output.status.code(), trimmed_text(&output.stdout)), (Some(code), ""), "{output:?}");
        let error = trimmed_text(&output.stderr);
        assert!(error.starts_with("packetboat: ") && error.lines().count() == 1, "{error}");
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
    };

    let stomp = edge.stomp_address();
    let closed_port = TestPort::reserve();
    check(stomp, &["load", "one"], 1, &["the value `one` is not a decimal number"]);
    check(stomp, &["a load", "1"], 1, &["the name `", "a load`"]);
    check(stomp, &["load"], 2, &["a value is missing", "packetboat emit --help"]);

    let address = stomp.to_string();
    let unknown_queue_arguments = ["--destination", "/queue/other", "load", "1"];
    check(
        stomp,
        &unknown_queue_arguments,
        1,
        &[&address, "unknown destination", "/queue/other", "use /queue/graphite"],
    );

    let address = closed_port.address().to_string();
    check(closed_port.address(), &["load", "1"], 1, &[&address, "Connection refused", "--to HOST:PORT"]);

    edge.wait_for_empty_backlog();
    assert_eq!(sink.ledger().line_count(), 0);
}

#[test]
fn names_outside_the_prefixes_of_the_agent_are_reported_as_rejected() {
    let deployment = tests::deployment::Deployment::new("emit-prefixes", &["dmz"]);
    let _agent = deployment.start_sole_agent("dmz", &["prefixes: [dmz.]"]);

    // The lines need several frames, which may share a commit.
    let lines = format!("dmz.a 1\n{}", "other.name 1\n".repeat(30_000));
    let input = std::fs::File::open(deployment.scratch().write("lines", &lines)).unwrap();
    let address = deployment.node("dmz").stomp_address().to_string();
    let output = std::process::Command::new(tests::packetboat::binary_path())
        .args(["emit", "-", "--timeout", "1m", "--to", &address])
        .stdin(input)
        .output()
        .unwrap();

    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(errors.contains("accepted 1 of 30001, 30000 rejected by the agent"), "{errors}");
}
