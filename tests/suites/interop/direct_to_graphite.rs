//! An agent writes directly to a real carbon, without a broker, and every value is read back from whisper.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tests::checks::ledger::LedgerComparison;
use tests::clients::load::{StompLoadGenerator, send_plaintext};
use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::deployment::running_agent::{QUEUE, RunningAgent};
use tests::mocks::graphite::MockGraphite;
use tests::points::TestPoints;
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POINT_COUNT: usize = 60_000;

/// Sends over STOMP while carbon is up, over plaintext while it is down, and the rest when it is back.
#[test]
fn an_agent_writes_into_carbon_and_keeps_lines_while_carbon_is_down() {
    let carbon = CarbonCache::start();
    let sink = MockGraphite::in_front_of(carbon.address());
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("straight", 500, POINT_COUNT);
    let first = 0..POINT_COUNT / 3;
    let second = POINT_COUNT / 3..POINT_COUNT / 3 * 2;
    let last = POINT_COUNT / 3 * 2..POINT_COUNT;

    let load = StompLoadGenerator {
        destination: QUEUE.to_owned(),
        lines_per_send: 50,
        window: 100,
    };
    let outcome = load.run(
        StompConnection::connect(edge.stomp_address(), &[]),
        &points,
        first.clone(),
        &AtomicUsize::new(0),
    );
    assert!(outcome.error.is_none(), "{outcome:?}");
    edge.wait_for_empty_backlog();
    assert_eq!(
        sink.ledger().confirmed_count(),
        first.len(),
        "carbon has read every line of a drained backlog"
    );

    sink.proxy().go_offline();
    send_plaintext(edge.graphite_address(), &points, second.clone())
        .expect("the producer does not notice that carbon is down");
    poll_until(WAIT_TIMEOUT, "a backlog with the new lines and the replay", || {
        let backlog = edge
            .agent
            .metrics()
            .get("packetboat_backlog_metrics{to=\"graphite\"}");
        ok_if(backlog == Some((first.len() + second.len()) as f64), format!("{backlog:?}"))
    });
    poll_until(WAIT_TIMEOUT, "the link to be down", || {
        let link = edge.agent.status()["links"][0].clone();
        ok_if(link["state"] == "down", link)
    });

    sink.proxy().restore();
    send_plaintext(edge.graphite_address(), &points, last)
        .expect("the agent takes lines before carbon reads them");
    edge.wait_for_empty_backlog();

    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);
    let comparison = sink.ledger().compare(&points, points.all());
    assert!(comparison.duplicates >= first.len() as u64, "the break in contact causes a replay");

    let metrics = edge.agent.metrics();
    let forwarded = metrics.get("packetboat_forwarded_metrics_total{to=\"graphite\"}");
    assert_eq!(forwarded, Some(POINT_COUNT as f64 + comparison.duplicates as f64));
    assert_eq!(metrics.sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
}

/// Lines that are in flight when carbon dies are resent once it is back, however short the outage.
#[test]
fn lines_in_flight_are_sent_again_after_a_short_outage() {
    let sink = MockGraphite::standalone();
    let edge = RunningAgent::forwarding_to_graphite(sink.address());
    let points = TestPoints::new("straight.short", 100, 5_000);

    sink.proxy().stall_after(20_000);
    send_plaintext(edge.graphite_address(), &points, 0..2_500)
        .expect("a slow Graphite does not affect the producer");
    poll_until(WAIT_TIMEOUT, "lines in flight", || ok_if(sink.proxy().is_stalled(), "not yet"));

    sink.proxy().go_offline();
    send_plaintext(edge.graphite_address(), &points, 2_500..5_000)
        .expect("the producer does not notice that Graphite is down");
    sink.proxy().restore();

    edge.wait_for_empty_backlog();
    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!(
        comparison,
        LedgerComparison {
            duplicates: comparison.duplicates,
            ..LedgerComparison::default()
        }
    );
    assert!(comparison.duplicates > 0, "no line was in flight");
}

#[test]
fn dead_graphites_in_a_list_are_named_until_they_return() {
    let deployment = Deployment::new("list", &["edge"]);
    let sinks: [MockGraphite; 3] = std::array::from_fn(|_| MockGraphite::standalone());
    let urls = sinks.each_ref().map(|sink| format!("graphite://{}", sink.address()));
    let forward = format!("forward: {{ name: g, to: {urls:?} }}");
    let topology = deployment
        .topology()
        .with_self_metrics()
        .agent("edge", &[&forward])
        .write();

    sinks[1].proxy().go_offline();
    let agent = deployment.start_agent("edge", &topology);
    sinks[2].proxy().go_offline();

    let problems = || agent.status()["problems"].to_string();
    poll_until(WAIT_TIMEOUT, "the warning", || {
        ok_if(problems().contains("2 of 3 Graphite endpoints down"), problems())
    });

    // The component at fault is the database, whose name lists every endpoint.
    let problem = &agent.status()["problems"][0];
    assert_eq!(problem["component"]["kind"], "database");
    let message = format!("{} {}", problem["text"], problem["remedy"]);
    assert_eq!(
        sinks
            .each_ref()
            .map(|sink| message.contains(&sink.address().to_string())),
        [false, true, true]
    );
    assert_eq!(agent.metrics().sum("packetboat_link_endpoint_down"), Some(2.0));

    for sink in &sinks {
        sink.proxy().restore();
    }
    poll_until(2 * WAIT_TIMEOUT, "its end", || ok_if(!problems().contains("endpoints down"), problems()));
}
