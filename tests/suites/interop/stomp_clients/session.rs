//! Complete stomp.py sessions with the agent, in each STOMP version: receipts, transactions, heartbeats and errors.

use std::collections::BTreeMap;
use std::fs::File;

use tests::checks::ledger::LedgerComparison;
use tests::deployment::running_agent::RunningAgent;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::run_packetboat;
use tests::points::TestPoints;
use tests::process::ChildProcess;
use tests::python::python_path;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

use super::WAIT_TIMEOUT;
use super::client::{host_port_args, script_path};

const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// An event that stomp.py has reported: its name, and the headers and the body of the frame.
type StompPyEvent = (String, BTreeMap<String, String>, Option<String>);

/// Runs a scenario of `session.py` to its end. `arguments` are the scenario and the version.
fn run_session(
    edge: &RunningAgent,
    arguments: [&str; 2],
    extra_args: &[&str],
    input: &str,
) -> Vec<StompPyEvent> {
    let input = File::open(edge.scratch().write("input", input)).unwrap();
    let mut python = ChildProcess::command(python_path());
    python
        .arg(script_path("session.py"))
        .args(arguments)
        .args(host_port_args(edge.stomp_address()))
        .args(extra_args);
    let output = python.stdin(input).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The value of header `name` in each frame of this kind.
fn header_values<'a>(events: &'a [StompPyEvent], event: &str, name: &str) -> Vec<&'a str> {
    let frames = events.iter().filter(|(kind, ..)| kind == event);
    frames
        .map(|(_, headers, _)| headers.get(name).map_or("", String::as_str))
        .collect()
}

/// Waits until `count` of the points have arrived, each once. Returns the missing ones.
fn wait_and_list_missing(sink: &MockGraphite, points: &TestPoints, count: usize) -> Vec<usize> {
    let ledger = sink.ledger();
    poll_until(WAIT_TIMEOUT, "the lines at the Graphite", || {
        ok_if(ledger.distinct_count() >= count, ledger.distinct_count())
    });

    let comparison = ledger.compare(points, points.all());
    let expected = LedgerComparison {
        missing: comparison.missing.clone(),
        ..LedgerComparison::default()
    };
    assert_eq!((&comparison, ledger.malformed_lines()), (&expected, Vec::new()));
    comparison.missing
}

#[test]
fn every_frame_has_its_receipt_in_every_version() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("interop.receipts", 20, 3 * 400);

    for (index, version) in VERSIONS.into_iter().enumerate() {
        let lines = points.lines(index * 400..(index + 1) * 400);
        let events = run_session(&edge, ["receipts", version], &[], &lines);
        assert_eq!(header_values(&events, "connected", "version"), [version]);

        let receipts = header_values(&events, "receipt", "receipt-id");
        let expected_ids: Vec<String> = (0..399).map(|number| format!("line-{number}")).collect();
        // Receipts come in the order of the frames. DISCONNECT was the last frame.
        assert!(receipts.iter().eq(expected_ids.iter().chain(&["bye".to_owned()])), "{receipts:?}");
    }

    assert_eq!(wait_and_list_missing(&sink, &points, points.count()), [0; 0]);
}

#[test]
fn a_transaction_is_accepted_completely_or_not_at_all() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("interop.transactions", 10, 3 * 40);

    let mut aborted = Vec::new();
    for (index, version) in VERSIONS.into_iter().enumerate() {
        let numbers = index * 40..(index + 1) * 40;
        let events = run_session(&edge, ["transactions", version], &[], &points.lines(numbers.clone()));
        aborted.extend(numbers.skip(20));

        let receipts = header_values(&events, "receipt", "receipt-id");
        let guarantees = header_values(&events, "receipt", "packetboat-receipt");
        let unbuffered_ids: Vec<&str> = receipts
            .iter()
            .zip(&guarantees)
            .filter(|(_, guarantee)| guarantee.is_empty())
            .map(|(id, _)| *id)
            .collect();
        assert_eq!(
            unbuffered_ids,
            ["begin-kept", "begin-dropped", "abort", "commit"],
            "{version}: {events:?}"
        );
        // Each SEND in a transaction is only buffered.
        assert_eq!(
            guarantees
                .iter()
                .filter(|guarantee| **guarantee == "buffered")
                .count(),
            40,
            "{version}"
        );
    }

    edge.wait_for_empty_backlog();
    assert_eq!(wait_and_list_missing(&sink, &points, 3 * 20), aborted);
    let accepted = edge
        .agent
        .metrics()
        .get("packetboat_accepted_metrics_total{input=\"stomp\"}");
    assert_eq!(accepted, Some(60.0));
}

/// The full form outlasts the agent's 25 s timeout for client heartbeats.
#[test]
fn heart_beats_keep_an_idle_session_open() {
    let seconds = short_or_full("0", "40");
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("interop.beats", 2, 2 * 10);

    for (index, version) in ["1.1", "1.2"].into_iter().enumerate() {
        let lines = points.lines(index * 10..(index + 1) * 10);
        let events = run_session(&edge, ["beats", version], &[seconds], &lines);
        assert!(events.iter().all(|(event, ..)| event != "heart-beat timeout"), "{events:?}");
        assert_eq!(header_values(&events, "receipt", "receipt-id"), ["awake"]);
    }

    assert_eq!(wait_and_list_missing(&sink, &points, points.count()), [0; 0]);
}

#[test]
fn an_error_for_a_rejected_frame_names_the_remedy() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());

    let check = |scenario, extra_args: &[&str], input: &str, expected: &[&str]| {
        for version in VERSIONS {
            let events = run_session(&edge, [scenario, version], extra_args, input);
            let (_, headers, body) = events.iter().find(|(event, ..)| event == "error").unwrap();
            let message = &headers["message"];
            assert!(expected.iter().all(|part| message.contains(part)), "{version}: {message}");
            assert_eq!(body.as_deref().map(str::trim_end), Some(message.as_str()), "{version}");
            assert_eq!(headers["receipt-id"], "asked", "{version}");
        }
    };

    let good = "load 1 1700000000";
    check("subscribe", &[], "", &["/queue/graphite does not accept subscribers", "set `serve: true`"]);
    check(
        "send",
        &["/queue/grahpite"],
        good,
        &["unknown destination", "/queue/grahpite", "use /queue/graphite"],
    );
    check("send", &["/topic/graphite"], good, &["/topic/graphite", "is a topic", "use /queue/graphite"]);

    edge.wait_for_empty_backlog();
    assert_eq!(sink.ledger().line_count(), 0);
}

/// Telegraf sends an empty body for a metric without numbers, and never connects again after an ERROR.
#[test]
fn bad_lines_and_empty_bodies_do_not_end_a_session() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("interop.refused", 10, VERSIONS.len());

    for (index, version) in VERSIONS.into_iter().enumerate() {
        let lines = format!("load=1\n\n{}load one 1\nload two 1\n", points.lines(index..index + 1));
        let events = run_session(&edge, ["receipts", version], &[], &lines);
        let rejected_lines = header_values(&events, "receipt", "packetboat-refused-lines");
        assert_eq!(rejected_lines, ["1", "", "", "2", ""], "{version}: {events:?}");
    }

    assert_eq!(wait_and_list_missing(&sink, &points, points.count()), [0; 0]);
    let dead_letters =
        run_packetboat(&["spool", "dead-letters", "--dir", &edge.spool_dir().display().to_string()]);
    let dead_letters = String::from_utf8(dead_letters.stdout).unwrap();
    assert_eq!(dead_letters.matches("load=1").count(), VERSIONS.len(), "{dead_letters}");
}
