//! Repeatedly kills an agent under load with `kill -9`. No acknowledged line is lost.
//!
//! The page cache survives a kill, so this test only verifies the order of steps within the process. The `fsync` test
//! uses strace to verify that acknowledged lines are on disk, and `power_failure` discards the page cache.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tests::clients::load::{ConfirmedPoints, StompLoadGenerator};
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/crash";
const POINTS_PER_ROUND: usize = 40_000;

#[test]
fn no_acknowledged_line_is_missing_after_kill_9() {
    let rounds = short_or_full(5, 25);
    let deployment = Deployment::new("crash", &["edge"]);
    let sink = MockGraphite::standalone();
    let stomp = deployment.node("edge").stomp_address();
    let entry = deployment.http_only_entry("edge").listen("stomp", stomp);
    let topology = deployment
        .topology()
        .queue(QUEUE)
        .custom_agent(&entry, &[&forward_to_graphite("sink", sink.address())])
        .write();

    let points = TestPoints::new("crash", 1_000, rounds * POINTS_PER_ROUND);
    let mut agent = deployment.start_agent("edge", &topology);

    let mut acknowledged_points = HashSet::new();
    for round in 0..rounds {
        // The backlog is growing at the time of the kill in half of the rounds, and draining in the rest.
        if round % 2 == 0 {
            sink.proxy().disconnect()
        } else {
            sink.proxy().restore()
        }

        let numbers = round * POINTS_PER_ROUND..(round + 1) * POINTS_PER_ROUND;
        let receipts = kill_under_load(&mut agent, stomp, &points, numbers, receipts_before_kill(round));
        println!("round {round}: {} receipted, then {:?}", receipts.numbers().count(), receipts.error);
        acknowledged_points.extend(receipts.numbers());

        agent.restart();
        agent.wait_until_ready();
    }

    sink.proxy().restore();
    wait_for_empty_backlog(&agent);
    assert_acknowledged_points_arrived(&sink, &points, &acknowledged_points);

    assert!(agent.terminate(TEST_TIMEOUT).success());
    let spool = deployment.path("edge").display().to_string();
    let verification = run_packetboat(&["spool", "verify", "--dir", &spool]);
    assert!(verification.status.success(), "{verification:?}");
}

/// Number of points that must have a receipt before the kill. It differs from round to round.
fn receipts_before_kill(round: usize) -> usize {
    (round * 7_919 + 1) % (POINTS_PER_ROUND / 2)
}

fn kill_under_load(
    agent: &mut PacketboatProcess,
    stomp: SocketAddr,
    points: &TestPoints,
    numbers: Range<usize>,
    kill_threshold: usize,
) -> ConfirmedPoints {
    let progress = AtomicUsize::new(0);
    let load = StompLoadGenerator {
        destination: QUEUE.to_owned(),
        lines_per_send: 10,
        window: 100,
    };

    std::thread::scope(|scope| {
        let producer =
            scope.spawn(|| load.run(StompConnection::connect(stomp, &[]), points, numbers, &progress));
        poll_until(TEST_TIMEOUT, "enough receipts", || {
            let acknowledged_count = progress.load(Ordering::SeqCst);
            ok_if(acknowledged_count >= kill_threshold || producer.is_finished(), acknowledged_count)
        });
        agent.kill();
        producer.join().unwrap()
    })
}

fn wait_for_empty_backlog(agent: &PacketboatProcess) {
    poll_until(TEST_TIMEOUT, "an empty backlog", || {
        let backlog = agent.metrics().get("packetboat_backlog_metrics{to=\"sink\"}");
        ok_if(backlog == Some(0.0), format!("{backlog:?}"))
    });
}

fn assert_acknowledged_points_arrived(
    sink: &MockGraphite,
    points: &TestPoints,
    acknowledged_points: &HashSet<usize>,
) {
    let comparison = sink.ledger().compare(points, points.all());
    let lost_points: Vec<&usize> = comparison
        .missing
        .iter()
        .filter(|number| acknowledged_points.contains(number))
        .collect();
    assert_eq!(lost_points, [&0; 0], "no receipted line is lost");
    assert_eq!(comparison.altered, [0; 0]);
    assert_eq!((comparison.unexpected, sink.ledger().malformed_lines()), (0, Vec::new()));

    let arrived_count = points.count() - comparison.missing.len();
    let duplicates = comparison.duplicates;
    println!("{} receipted, {arrived_count} arrived, {duplicates} copies", acknowledged_points.len());
    assert!(acknowledged_points.len() >= POINTS_PER_ROUND / 2, "the load was too small to prove anything");
    assert!(
        acknowledged_points.len() < points.count(),
        "no kill met the load: {} receipted",
        acknowledged_points.len()
    );
}
