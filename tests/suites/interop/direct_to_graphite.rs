//! An agent writes directly to a real carbon, without a broker, and every value is read back from whisper.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tests::checks::ledger::Comparison;
use tests::clients::load::{StompLoad, plaintext};
use tests::clients::stomp::Stomp;
use tests::deployment::Deployment;
use tests::deployment::running_agent::{Edge, QUEUE};
use tests::mocks::graphite::Sink;
use tests::points::Points;
use tests::servers::carbon::Carbon;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const POINTS: usize = 60_000;

/// Sends over STOMP while carbon is up, over plaintext while it is down, and the rest when it is back.
#[test]
fn an_agent_writes_into_carbon_and_keeps_lines_while_carbon_is_down() {
    let carbon = Carbon::start();
    let sink = Sink::before(carbon.address());
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("straight", 500, POINTS);
    let first = 0..POINTS / 3;
    let second = POINTS / 3..POINTS / 3 * 2;
    let last = POINTS / 3 * 2..POINTS;

    let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 50, window: 100 };
    let outcome = load.run(Stomp::connect(edge.stomp(), &[]), &points, first.clone(), &AtomicUsize::new(0));
    assert!(outcome.broken.is_none(), "{outcome:?}");
    edge.drained();
    assert_eq!(
        sink.ledger().confirmed_count(),
        first.len(),
        "carbon has read every line of a drained backlog"
    );

    sink.proxy().leave();
    plaintext(edge.graphite(), &points, second.clone())
        .expect("the producer does not notice that carbon is down");
    let backlog = edge.agent.metrics().get("packetboat_backlog_metrics{to=\"graphite\"}");
    assert_eq!(backlog, Some(second.len() as f64));
    until(LIMIT, "the link to be down", || {
        let link = edge.agent.status()["links"][0].clone();
        when(link["state"] == "down", link)
    });

    sink.proxy().restore();
    plaintext(edge.graphite(), &points, last).expect("the agent takes lines before carbon reads them");
    edge.drained();

    until(LIMIT, "every value in whisper", || {
        let missing = carbon.whisper().missing(&points, points.all());
        when(missing.is_empty(), format!("{} missing", missing.len()))
    });
    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.duplicates, 0, "nothing was in flight when carbon went away");

    let metrics = edge.agent.metrics();
    assert_eq!(metrics.get("packetboat_forwarded_metrics_total{to=\"graphite\"}"), Some(POINTS as f64));
    assert_eq!(metrics.sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
}

/// Lines that are in flight when carbon dies are resent once it is back, however short the outage.
#[test]
fn lines_in_flight_are_sent_again_after_a_short_outage() {
    let sink = Sink::alone();
    let edge = Edge::before_graphite(sink.address());
    let points = Points::new("straight.short", 100, 5_000);

    sink.proxy().hold_after(20_000);
    plaintext(edge.graphite(), &points, 0..2_500).expect("a slow Graphite does not affect the producer");
    until(LIMIT, "lines in flight", || when(sink.proxy().is_held(), "not yet"));

    sink.proxy().leave();
    plaintext(edge.graphite(), &points, 2_500..5_000)
        .expect("the producer does not notice that Graphite is down");
    sink.proxy().restore();

    edge.drained();
    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!(comparison, Comparison { duplicates: comparison.duplicates, ..Comparison::default() });
    assert!(comparison.duplicates > 0, "no line was in flight");
}

#[test]
fn dead_graphites_in_a_list_are_named_until_they_return() {
    let deployment = Deployment::new("list", &["edge"]);
    let sinks: [Sink; 3] = std::array::from_fn(|_| Sink::alone());
    let urls = sinks.each_ref().map(|sink| format!("graphite://{}", sink.address()));
    let forward = format!("forward: {{ name: g, to: {urls:?} }}");
    let topology = deployment.topology().with_self_metrics().agent("edge", &[&forward]).write();

    sinks[1].proxy().leave();
    let agent = deployment.start_agent("edge", &topology);
    sinks[2].proxy().leave();

    let problems = || agent.status()["problems"].to_string();
    until(LIMIT, "the warning", || when(problems().contains("2 of 3 Graphite endpoints down"), problems()));
    assert_eq!(
        sinks.each_ref().map(|sink| problems().contains(&sink.address().to_string())),
        [false, true, true]
    );
    assert_eq!(agent.metrics().sum("packetboat_link_endpoint_down"), Some(2.0));

    for sink in &sinks {
        sink.proxy().restore();
    }
    until(2 * LIMIT, "its end", || when(!problems().contains("endpoints down"), problems()));
}
