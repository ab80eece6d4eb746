//! Complete stomp.py sessions with the agent, in each STOMP version: receipts, transactions, heartbeats and errors.

use std::collections::BTreeMap;
use std::fs::File;

use tests::checks::ledger::Comparison;
use tests::deployment::running_agent::Edge;
use tests::mocks::graphite::Sink;
use tests::packetboat::command;
use tests::points::Points;
use tests::process::Process;
use tests::python::python;
use tests::short_or_full;
use tests::wait::{until, when};

use super::LIMIT;
use super::client::{place, script};

const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// An event that stomp.py has reported: its name, and the headers and the body of the frame.
type Heard = (String, BTreeMap<String, String>, Option<String>);

/// Runs a scenario of `session.py` to its end. `arguments` are the scenario and the version.
fn session(edge: &Edge, arguments: [&str; 2], extra_args: &[&str], input: &str) -> Vec<Heard> {
    let input = File::open(edge.scratch().write("input", input)).unwrap();
    let mut python = Process::command(python());
    python.arg(script("session.py")).args(arguments).args(place(edge.stomp())).args(extra_args);
    let output = python.stdin(input).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The value of header `name` in each frame of this kind.
fn headers<'a>(events: &'a [Heard], event: &str, name: &str) -> Vec<&'a str> {
    let frames = events.iter().filter(|(kind, ..)| kind == event);
    frames.map(|(_, headers, _)| headers.get(name).map_or("", String::as_str)).collect()
}

/// Waits until `count` of the points have arrived, each once. Returns the missing ones.
fn missing(sink: &Sink, points: &Points, count: usize) -> Vec<usize> {
    let ledger = sink.ledger();
    until(LIMIT, "the lines at the Graphite", || when(ledger.distinct() >= count, ledger.distinct()));

    let comparison = ledger.compare(points, points.all());
    let expected = Comparison { missing: comparison.missing.clone(), ..Comparison::default() };
    assert_eq!((&comparison, ledger.bad()), (&expected, Vec::new()));
    comparison.missing
}

#[test]
fn every_frame_has_its_receipt_in_every_version() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("interop.receipts", 20, 3 * 400);

    for (index, version) in VERSIONS.into_iter().enumerate() {
        let lines = points.lines(index * 400..(index + 1) * 400);
        let events = session(&edge, ["receipts", version], &[], &lines);
        assert_eq!(headers(&events, "connected", "version"), [version]);

        let receipts = headers(&events, "receipt", "receipt-id");
        let expected_ids: Vec<String> = (0..399).map(|number| format!("line-{number}")).collect();
        // Receipts come in the order of the frames. DISCONNECT was the last frame.
        assert!(receipts.iter().eq(expected_ids.iter().chain(&["bye".to_owned()])), "{receipts:?}");
    }

    assert_eq!(missing(&sink, &points, points.count()), [0; 0]);
}

#[test]
fn a_transaction_is_taken_completely_or_not_at_all() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("interop.transactions", 10, 3 * 40);

    let mut aborted = Vec::new();
    for (index, version) in VERSIONS.into_iter().enumerate() {
        let numbers = index * 40..(index + 1) * 40;
        let events = session(&edge, ["transactions", version], &[], &points.lines(numbers.clone()));
        aborted.extend(numbers.skip(20));

        let receipts = headers(&events, "receipt", "receipt-id");
        let guarantees = headers(&events, "receipt", "packetboat-receipt");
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
        assert_eq!(guarantees.iter().filter(|guarantee| **guarantee == "buffered").count(), 40, "{version}");
    }

    edge.drained();
    assert_eq!(missing(&sink, &points, 3 * 20), aborted);
    let accepted = edge.agent.metrics().get("packetboat_accepted_metrics_total{input=\"stomp\"}");
    assert_eq!(accepted, Some(60.0));
}

/// The full form outlasts the agent's 25 s timeout for client heartbeats.
#[test]
fn heart_beats_keep_an_idle_session_open() {
    let seconds = short_or_full("0", "40");
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("interop.beats", 2, 2 * 10);

    for (index, version) in ["1.1", "1.2"].into_iter().enumerate() {
        let lines = points.lines(index * 10..(index + 1) * 10);
        let events = session(&edge, ["beats", version], &[seconds], &lines);
        assert!(events.iter().all(|(event, ..)| event != "heart-beat timeout"), "{events:?}");
        assert_eq!(headers(&events, "receipt", "receipt-id"), ["awake"]);
    }

    assert_eq!(missing(&sink, &points, points.count()), [0; 0]);
}

#[test]
fn an_error_for_a_refused_frame_names_the_remedy() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());

    let check = |scenario, extra_args: &[&str], input: &str, expected: &[&str]| {
        for version in VERSIONS {
            let events = session(&edge, [scenario, version], extra_args, input);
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

    edge.drained();
    assert_eq!(sink.ledger().lines(), 0);
}

/// Telegraf sends an empty body for a metric without numbers, and never connects again after an ERROR.
#[test]
fn bad_lines_and_empty_bodies_do_not_end_a_session() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("interop.refused", 10, VERSIONS.len());

    for (index, version) in VERSIONS.into_iter().enumerate() {
        let lines = format!("load=1\n\n{}load one 1\nload two 1\n", points.lines(index..index + 1));
        let events = session(&edge, ["receipts", version], &[], &lines);
        let rejected_lines = headers(&events, "receipt", "packetboat-refused-lines");
        assert_eq!(rejected_lines, ["1", "", "", "2", ""], "{version}: {events:?}");
    }

    assert_eq!(missing(&sink, &points, points.count()), [0; 0]);
    let dead_letters = command(&["spool", "dead-letters", "--dir", &edge.spool().display().to_string()]);
    let dead_letters = String::from_utf8(dead_letters.stdout).unwrap();
    assert_eq!(dead_letters.matches("load=1").count(), VERSIONS.len(), "{dead_letters}");
}
