//! End-to-end test with real programs: 200,000 points pass through an agent, a broker, two consumers and carbon.
//! Meanwhile the test cuts the link in the middle of a frame, and kills the agent and a consumer. Every point arrives.
//! The ledger in front of carbon identifies each point, and whisper returns each value.

#![expect(clippy::print_stdout, reason = "the numbers of a run are worth reading when it passes, too")]

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use forwarder::batch::BATCH_RAW_BYTES_MAX;
use forwarder::sink::stomp::WINDOW_BYTES;
use tests::checks::in_flight::EndedSession;
use tests::clients::load::{StompLoad, plaintext};
use tests::clients::stomp::Stomp;
use tests::deployment::pipeline::WholeMesh;
use tests::points::Points;
use tests::servers::broker::Kind;
use tests::short_or_full;
use tests::wait::{until, when};

const NAMES: usize = 2_000;
const POINTS: usize = 200_000;
const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn every_point_arrives_over_rabbitmq() {
    every_point_arrives(Kind::RabbitMq);
}

#[test]
fn every_point_arrives_over_activemq() {
    every_point_arrives(Kind::ActiveMq);
}

fn every_point_arrives(kind: Kind) {
    let mut mesh = WholeMesh::over(kind, "");
    let points = Points::new(&format!("mesh.{kind}"), NAMES, POINTS);

    let in_flight_at_cut = cut_the_link_in_a_frame(&mesh, &points);
    let in_flight_at_agent_kill = kill_the_agent_with_a_window_in_flight(&mut mesh);
    let in_flight_at_consumer_kill = kill_a_consumer_with_its_prefetch_in_flight(&mut mesh, &points);

    until(LIMIT, "every point at the sink", || {
        let distinct = mesh.ledger.distinct();
        when(distinct == POINTS, distinct)
    });
    mesh.drained();

    check_the_ledger(&mesh, &points, [in_flight_at_cut, in_flight_at_agent_kill, in_flight_at_consumer_kill]);
    check_the_window(&mesh);
    check_counters(&mesh);
    until(LIMIT, "every value in whisper", || {
        let missing = mesh.carbon.whisper().missing(&points, points.all());
        when(missing.is_empty(), format!("{} missing", missing.len()))
    });
}

/// Sends half of the points while the link breaks, and a quarter while it is down. The producers are unaffected.
/// Returns the number of lines that had crossed the link without a receipt. The agent keeps running, so it has every
/// receipt that got through.
fn cut_the_link_in_a_frame(mesh: &WholeMesh, points: &Points) -> u64 {
    let first_half = 0..POINTS / 2;
    let third_quarter = POINTS / 2..POINTS / 4 * 3;

    mesh.link.cut_after(points.lines(0..POINTS / 8).len() as u64 + 7);
    let load = StompLoad { destination: mesh.queue.clone(), lines_per_send: 100, window: 200 };
    let outcome =
        load.run(Stomp::connect(mesh.stomp(), &[]), points, first_half.clone(), &AtomicUsize::new(0));
    assert!(outcome.broken.is_none(), "{outcome:?}");
    assert_eq!(outcome.numbers().count(), first_half.len());
    until(LIMIT, "the cut", || when(mesh.link.is_cut(), mesh.link.bytes_up()));

    plaintext(mesh.graphite(), points, third_quarter).unwrap();
    outage(short_or_full(Duration::from_secs(4), Duration::from_secs(30)));
    assert!(mesh.backlog() >= (POINTS / 4) as f64, "the backlog holds at least the lines of the outage");
    assert!(mesh.ledger.distinct() < POINTS / 2, "a cut link passes nothing");

    ended_sessions(mesh).iter().map(|session| session.open.lines).sum()
}

/// Waits until every session on the link has closed. The backlog and the fresh metrics use separate sessions.
fn ended_sessions(mesh: &WholeMesh) -> Vec<EndedSession> {
    until(LIMIT, "the end of all sessions", || {
        let sessions = mesh.flight.ended();
        let opened_count = mesh.link.accepted();
        if sessions.len() as u64 == opened_count {
            Ok(sessions)
        } else {
            Err(format!("{} of {opened_count}", sessions.len()))
        }
    })
}

/// The test needs an outage of this length. It does not wait for an event.
fn outage(duration: Duration) {
    #[expect(clippy::disallowed_methods, reason = "the link is to be down for so long in real time")]
    std::thread::sleep(duration);
}

/// Holds the link while SENDs are in flight, and kills the agent. Some SENDs have reached the broker, but
/// their receipts never arrive. Returns the number of lines that the agent may send again: lines without a
/// receipt, and lines whose receipt came so late that the agent may not have deleted them yet.
fn kill_the_agent_with_a_window_in_flight(mesh: &mut WholeMesh) -> u64 {
    let earlier_sessions = mesh.flight.ended().len();
    mesh.link.restore();
    mesh.link.hold_after(200_000);
    until(LIMIT, "a window in flight", || when(mesh.link.is_held(), mesh.link.bytes_up()));

    mesh.agent.kill();
    // Data that the proxy held back still reaches the broker.
    mesh.link.restore();
    let sessions = ended_sessions(mesh).split_off(earlier_sessions);

    mesh.agent.restart();
    mesh.agent.ready();
    sessions.iter().map(|session| session.open.lines + session.late.lines).sum()
}

/// Holds the first consumer's connections to carbon until its prefetch is full, and kills the consumer. The
/// last quarter of the points makes sure that there are enough messages. Returns the number of lines that the
/// consumer had written without carbon's receipt. It had acknowledged all others.
fn kill_a_consumer_with_its_prefetch_in_flight(mesh: &mut WholeMesh, points: &Points) -> u64 {
    until(LIMIT, "both consumers at work", || {
        let delivered = mesh.delivered();
        when(delivered.iter().all(|&metrics| metrics > 0.0), format!("{delivered:?}"))
    });

    mesh.ways[0].hold_after(50_000);
    plaintext(mesh.graphite(), points, POINTS / 4 * 3..POINTS).unwrap();
    until(LIMIT, "a prefetch in flight", || when(mesh.ways[0].is_held(), mesh.ways[0].bytes_up()));
    until(LIMIT, "no receipt that is not acknowledged", || {
        let lines = mesh.ways[0].just_confirmed_lines();
        when(lines == 0, lines)
    });

    mesh.consumers[0].kill();
    let unconfirmed = mesh.ways[0].unconfirmed_lines();
    mesh.ways[0].reset_all();
    mesh.ways[0].restore();

    mesh.consumers[0].restart();
    mesh.consumers[0].answers();
    unconfirmed
}

/// Checks that every point has arrived. Duplicates come only from the cut and the two kills. Each of these
/// may duplicate only the lines that were in flight then, as the proxies have counted them.
fn check_the_ledger(mesh: &WholeMesh, points: &Points, in_flight: [u64; 3]) {
    let ledger = &mesh.ledger;
    let comparison = ledger.compare(points, points.all());
    let duplicates = comparison.duplicates;
    println!(
        "{} lines at the sink, {duplicates} of them copies; in flight were {in_flight:?}",
        ledger.lines()
    );

    assert_eq!(comparison.missing, [0; 0]);
    assert_eq!(comparison.altered, [0; 0]);
    assert_eq!(comparison.strangers, 0);
    assert_eq!(ledger.bad(), [""; 0]);
    assert!(duplicates <= in_flight.iter().sum(), "{duplicates} copies, but in flight were {in_flight:?}");
}

/// Checks that the link never had more in flight than its window allows. The last batch may begin below the
/// limit and end above it.
fn check_the_window(mesh: &WholeMesh) {
    let peak = mesh.flight.widest();
    println!("at most on the link at a time: {peak:?}");
    assert!(peak.bytes < (WINDOW_BYTES + BATCH_RAW_BYTES_MAX) as u64, "{peak:?}");
}

/// Checks the agent's self-metrics.
fn check_counters(mesh: &WholeMesh) {
    let metrics = mesh.agent.metrics();
    assert_eq!(metrics.get("packetboat_link_up{to=\"eu\"}"), Some(1.0));
    assert_eq!(metrics.sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
    assert_eq!(metrics.sum("packetboat_rejected_metrics_total").unwrap_or(0.0), 0.0);
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn compressed_bodies_reach_carbon_over_each_broker() {
    for kind in Kind::all() {
        let mesh = WholeMesh::over(kind, "encoding: zstd");
        let points = Points::new(&format!("zstd.{kind}"), 500, 20_000);

        plaintext(mesh.graphite(), &points, points.all()).unwrap();
        until(LIMIT, "every value in whisper", || {
            let missing = mesh.carbon.whisper().missing(&points, points.all());
            when(missing.is_empty(), format!("{} missing", missing.len()))
        });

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
