//! End-to-end test with real programs: 200,000 points pass through an agent, a broker, two consumers and carbon.
//! Meanwhile the test cuts the link in the middle of a frame, and kills the agent and a consumer. Every point arrives.
//! The ledger in front of carbon identifies each point, and whisper returns each value.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use forwarder::batch::MAX_BATCH_RAW_BYTES;
use forwarder::sink::stomp::DEFAULT_WINDOW_BYTES;
use tests::checks::in_flight::EndedSessionTotals;
use tests::clients::load::{StompLoadGenerator, send_plaintext};
use tests::clients::stomp::StompConnection;
use tests::deployment::pipeline::PipelineFixture;
use tests::points::TestPoints;
use tests::servers::broker::BrokerKind;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const SERIES_COUNT: usize = 2_000;
const POINT_COUNT: usize = 200_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn every_point_arrives_over_rabbitmq() {
    every_point_arrives(BrokerKind::RabbitMq);
}

#[test]
fn every_point_arrives_over_activemq() {
    every_point_arrives(BrokerKind::ActiveMq);
}

fn every_point_arrives(kind: BrokerKind) {
    let mut mesh = PipelineFixture::start(kind, "");
    let points = TestPoints::new(&format!("mesh.{kind}"), SERIES_COUNT, POINT_COUNT);

    let in_flight_at_cut = cut_the_link_in_a_frame(&mesh, &points);
    let in_flight_at_agent_kill = kill_the_agent_with_a_window_in_flight(&mut mesh);
    let in_flight_at_consumer_kill = kill_a_consumer_with_its_prefetch_in_flight(&mut mesh, &points);

    poll_until(WAIT_TIMEOUT, "every point at the sink", || {
        let distinct = mesh.ledger.distinct_count();
        ok_if(distinct == POINT_COUNT, distinct)
    });
    mesh.wait_for_empty_backlog();

    assert_delivered_with_bounded_duplicates(
        &mesh,
        &points,
        [in_flight_at_cut, in_flight_at_agent_kill, in_flight_at_consumer_kill],
    );
    assert_window_not_exceeded(&mesh);
    assert_healthy_self_metrics(&mesh);
    mesh.carbon
        .whisper()
        .wait_for_points(&points, points.all(), WAIT_TIMEOUT);
}

/// Sends half of the points while the link breaks, and a quarter while it is down. The producers are unaffected.
/// Returns the number of lines that had crossed the link without a receipt. The agent keeps running, so it has every
/// receipt that got through.
fn cut_the_link_in_a_frame(mesh: &PipelineFixture, points: &TestPoints) -> u64 {
    let first_half = 0..POINT_COUNT / 2;
    let third_quarter = POINT_COUNT / 2..POINT_COUNT / 4 * 3;

    mesh.link
        .disconnect_after(points.lines(0..POINT_COUNT / 8).len() as u64 + 7);
    let load = StompLoadGenerator {
        destination: mesh.queue.clone(),
        lines_per_send: 100,
        window: 200,
    };
    let outcome = load.run(
        StompConnection::connect(mesh.stomp_address(), &[]),
        points,
        first_half.clone(),
        &AtomicUsize::new(0),
    );
    assert!(outcome.error.is_none(), "{outcome:?}");
    assert_eq!(outcome.numbers().count(), first_half.len());
    poll_until(WAIT_TIMEOUT, "the cut", || ok_if(mesh.link.is_disconnected(), mesh.link.bytes_up()));

    send_plaintext(mesh.graphite_address(), points, third_quarter).unwrap();
    sleep_through_outage(short_or_full(Duration::from_secs(4), Duration::from_secs(30)));
    assert!(mesh.backlog() >= (POINT_COUNT / 4) as f64, "the backlog holds at least the lines of the outage");
    assert!(mesh.ledger.distinct_count() < POINT_COUNT / 2, "a cut link passes nothing");

    wait_for_ended_sessions(mesh)
        .iter()
        .map(|session| session.unconfirmed.lines)
        .sum()
}

/// Waits until every session on the link has closed. The backlog and the fresh metrics use separate sessions.
fn wait_for_ended_sessions(mesh: &PipelineFixture) -> Vec<EndedSessionTotals> {
    poll_until(WAIT_TIMEOUT, "the end of all sessions", || {
        let sessions = mesh.in_flight.ended_sessions();
        let opened_count = mesh.link.accepted_connections();
        if sessions.len() as u64 == opened_count {
            Ok(sessions)
        } else {
            Err(format!("{} of {opened_count}", sessions.len()))
        }
    })
}

/// The test needs an outage of this length. It does not wait for an event.
fn sleep_through_outage(duration: Duration) {
    #[expect(clippy::disallowed_methods, reason = "the link is to be down for so long in real time")]
    std::thread::sleep(duration);
}

/// Holds the link while SENDs are in flight, and kills the agent. Some SENDs have reached the broker, but
/// their receipts never arrive. Returns the number of lines that the agent may send again: lines without a
/// receipt, and lines whose receipt came so late that the agent may not have deleted them yet.
fn kill_the_agent_with_a_window_in_flight(mesh: &mut PipelineFixture) -> u64 {
    let earlier_sessions = mesh.in_flight.ended_sessions().len();
    mesh.link.restore();
    mesh.link.stall_after(200_000);
    poll_until(WAIT_TIMEOUT, "a window in flight", || ok_if(mesh.link.is_stalled(), mesh.link.bytes_up()));

    mesh.agent.kill();
    // Data that the proxy held back still reaches the broker.
    mesh.link.restore();
    let sessions = wait_for_ended_sessions(mesh).split_off(earlier_sessions);

    mesh.agent.restart();
    mesh.agent.wait_until_ready();
    sessions
        .iter()
        .map(|session| session.unconfirmed.lines + session.recently_confirmed.lines)
        .sum()
}

/// Holds the first consumer's connections to carbon until its prefetch is full, and kills the consumer. The
/// last quarter of the points makes sure that there are enough messages. Returns the number of lines that the
/// consumer had written without carbon's receipt. It had acknowledged all others.
fn kill_a_consumer_with_its_prefetch_in_flight(mesh: &mut PipelineFixture, points: &TestPoints) -> u64 {
    poll_until(WAIT_TIMEOUT, "both consumers at work", || {
        let delivered = mesh.delivered_per_consumer();
        ok_if(delivered.iter().all(|&metrics| metrics > 0.0), format!("{delivered:?}"))
    });

    mesh.carbon_proxies[0].stall_after(50_000);
    send_plaintext(mesh.graphite_address(), points, POINT_COUNT / 4 * 3..POINT_COUNT).unwrap();
    poll_until(WAIT_TIMEOUT, "a prefetch in flight", || {
        ok_if(mesh.carbon_proxies[0].is_stalled(), mesh.carbon_proxies[0].bytes_up())
    });
    poll_until(WAIT_TIMEOUT, "no receipt that is not acknowledged", || {
        let lines = mesh.carbon_proxies[0].recently_confirmed_lines();
        ok_if(lines == 0, lines)
    });

    mesh.consumers[0].kill();
    let unconfirmed = mesh.carbon_proxies[0].unconfirmed_lines();
    mesh.carbon_proxies[0].reset_all();
    mesh.carbon_proxies[0].restore();

    mesh.consumers[0].restart();
    mesh.consumers[0].wait_until_healthy();
    unconfirmed
}

/// Checks that every point has arrived. Duplicates come only from the cut and the two kills. Each of these
/// may duplicate only the lines that were in flight then, as the proxies have counted them.
fn assert_delivered_with_bounded_duplicates(
    mesh: &PipelineFixture,
    points: &TestPoints,
    in_flight: [u64; 3],
) {
    let ledger = &mesh.ledger;
    let comparison = ledger.compare(points, points.all());
    let duplicates = comparison.duplicates;
    println!(
        "{} lines at the sink, {duplicates} of them copies; in flight were {in_flight:?}",
        ledger.line_count()
    );

    assert_eq!(comparison.missing, [0; 0]);
    assert_eq!(comparison.altered, [0; 0]);
    assert_eq!(comparison.unexpected, 0);
    assert_eq!(ledger.malformed_lines(), [""; 0]);
    assert!(duplicates <= in_flight.iter().sum(), "{duplicates} copies, but in flight were {in_flight:?}");
}

/// Checks that the link never had more in flight than its window allows. The last batch may begin below the
/// limit and end above it.
fn assert_window_not_exceeded(mesh: &PipelineFixture) {
    let peak = mesh.in_flight.peak();
    println!("at most on the link at a time: {peak:?}");
    assert!(peak.bytes < (DEFAULT_WINDOW_BYTES + MAX_BATCH_RAW_BYTES) as u64, "{peak:?}");
}

/// Checks the agent's self-metrics.
fn assert_healthy_self_metrics(mesh: &PipelineFixture) {
    let metrics = mesh.agent.metrics();
    assert_eq!(metrics.get("packetboat_link_up{to=\"eu\"}"), Some(1.0));
    assert_eq!(metrics.sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
    assert_eq!(metrics.sum("packetboat_rejected_metrics_total").unwrap_or(0.0), 0.0);
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn compressed_bodies_reach_carbon_over_each_broker() {
    for kind in BrokerKind::all() {
        let mesh = PipelineFixture::start(kind, "encoding: zstd");
        let points = TestPoints::new(&format!("zstd.{kind}"), 500, 20_000);

        send_plaintext(mesh.graphite_address(), &points, points.all()).unwrap();
        mesh.carbon
            .whisper()
            .wait_for_points(&points, points.all(), WAIT_TIMEOUT);

        let comparison = mesh.ledger.compare(&points, points.all());
        assert_eq!(comparison.duplicates, 0, "nothing broke, so nothing comes twice");
        let raw_bytes = points.lines(points.all()).len() as u64;
        assert!(
            mesh.link.bytes_up() < raw_bytes / 2,
            "{} of {raw_bytes} bytes on the link",
            mesh.link.bytes_up()
        );
    }
}
