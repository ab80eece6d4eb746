//! Tests `packetboat emit` against an agent. Every metric reported as accepted is delivered. If a metric is not
//! accepted, the command prints a one-line error.

use std::fs::File;
use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tests::deployment::running_agent::Edge;
use tests::mocks::graphite::Sink;
use tests::packetboat::binary;
use tests::points::{Points, now_seconds};
use tests::ports::Port;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

fn emit(to: SocketAddr, arguments: &[&str], input: Stdio) -> Output {
    let to = to.to_string();
    Command::new(binary()).args(["emit", "--to", &to]).args(arguments).stdin(input).output().unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap().trim_end()
}

/// Checks that the agent accepted all metrics and that the command printed `expected_stdout`.
fn check_taken(output: &Output, expected_stdout: &str) {
    let actual = (output.status.code(), text(&output.stdout), text(&output.stderr));
    assert_eq!(actual, (Some(0), expected_stdout, ""));
}

#[test]
fn emit_sends_a_metric_under_the_host_name() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());

    let before = now_seconds();
    check_taken(&emit(edge.stomp(), &["load.one", "-1.5"], Stdio::null()), "");
    check_taken(&emit(edge.stomp(), &["--no-host", "plain", "2"], Stdio::null()), "");
    check_taken(&emit(edge.stomp(), &["--prefix", "web.a", "load", "1e3"], Stdio::null()), "");
    let after = now_seconds();

    until(LIMIT, "three lines", || when(sink.ledger().lines() == 3, sink.ledger().lines()));

    let node = rustix::system::uname();
    let host = node.nodename().to_str().unwrap().replace('.', "_");
    for name in [format!("{host}.load.one"), "plain".to_owned(), "web.a.load".to_owned()] {
        let times: u64 = (before..=after).map(|timestamp| sink.ledger().times(&name, timestamp)).sum();
        assert_eq!(times, 1, "{name}");
    }
}

#[test]
fn emit_sends_lines_from_standard_input_and_reports_a_bad_one() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("emit", 100, 50_000);
    let lines = |name, text: &str| Stdio::from(File::open(edge.scratch().write(name, text)).unwrap());

    let valid_output = emit(edge.stomp(), &["-"], lines("good", &points.lines(0..40_000)));
    check_taken(&valid_output, "accepted 40000 of 40000");

    let mixed_lines = format!("{}no.value\n{}", points.lines(40_000..45_000), points.lines(45_000..50_000));
    let mixed_output = emit(edge.stomp(), &["-"], lines("mixed", &mixed_lines));
    assert_eq!(mixed_output.status.code(), Some(1));
    let expected_error = "packetboat: accepted 10000 of 10001, rejected 1 (fields 1), first \"no.value\"";
    assert_eq!(text(&mixed_output.stderr), expected_error);

    check_taken(&emit(edge.stomp(), &["-"], Stdio::null()), "accepted 0 of 0");

    let ledger = sink.ledger();
    until(LIMIT, "all lines", || when(ledger.distinct() == points.count(), ledger.distinct()));
    let comparison = ledger.compare(&points, points.all());
    assert_eq!(comparison, Default::default());
}

#[test]
fn emit_reports_a_refused_metric_in_one_line() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let check = |to, arguments: &[&str], code, expected: &[&str]| {
        let output = emit(to, arguments, Stdio::null());
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(code), ""), "{output:?}");
        let error = text(&output.stderr);
        assert!(error.starts_with("packetboat: ") && error.lines().count() == 1, "{error}");
        assert!(expected.iter().all(|part| error.contains(part)), "{error}");
    };

    let stomp = edge.stomp();
    let closed_port = Port::free();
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

    edge.drained();
    assert_eq!(sink.ledger().lines(), 0);
}
