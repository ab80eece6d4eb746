//! Repeatedly kills an agent under load with `kill -9`. No acknowledged line is lost.
//!
//! The page cache survives a kill, so this test only verifies the order of steps within the process. The `fsync` test
//! uses strace to verify that acknowledged lines are on disk, and `power_cut` discards the page cache.

#![expect(clippy::print_stdout, reason = "the numbers of a run are worth reading when it passes, too")]

use std::collections::HashSet;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tests::clients::load::{Receipted, StompLoad};
use tests::clients::stomp::Stomp;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/crash";
const POINTS_A_ROUND: usize = 40_000;

#[test]
fn no_receipted_line_is_missing_after_kill_9() {
    let rounds = short_or_full(5, 25);
    let scratch = Scratch::new("crash");
    let stomp = Port::free();
    let http = Port::free();
    let sink = Sink::alone();
    let topology = topology(&scratch, &stomp, &http, &sink);
    let points = Points::new("crash", 1_000, rounds * POINTS_A_ROUND);
    let mut agent = Packetboat::agent("edge", &topology, http.address(), &scratch);

    let mut acknowledged_points = HashSet::new();
    for round in 0..rounds {
        // The backlog is growing at the time of the kill in half of the rounds, and draining in the rest.
        if round % 2 == 0 {
            sink.proxy().cut()
        } else {
            sink.proxy().restore()
        }

        let numbers = round * POINTS_A_ROUND..(round + 1) * POINTS_A_ROUND;
        let receipts = kill_under_load(&mut agent, &stomp, &points, numbers, kill_at(round));
        println!("round {round}: {} receipted, then {:?}", receipts.numbers().count(), receipts.broken);
        acknowledged_points.extend(receipts.numbers());

        agent.restart();
        agent.ready();
    }

    sink.proxy().restore();
    drain(&agent);
    check(&sink, &points, &acknowledged_points);

    assert!(agent.terminate(LIMIT).success());
    let spool = scratch.path().join("spool").display().to_string();
    let verification = command(&["spool", "verify", "--dir", &spool]);
    assert!(verification.status.success(), "{verification:?}");
}

fn topology(scratch: &Scratch, stomp: &Port, http: &Port, sink: &Sink) -> std::path::PathBuf {
    let text = format!(
        "mesh: test\nself_metrics: off\nqueue: {QUEUE}\nagents:\n  edge:\n    listen: {{ stomp: \"{}\", http: \"{}\" }}\n    \
         spool: {{ dir: {} }}\n    forward: {{ name: sink, to: \"graphite://{}\" }}\n",
        stomp.address(),
        http.address(),
        scratch.path().join("spool").display(),
        sink.address(),
    );
    scratch.write("topology.yaml", &text)
}

/// Number of points that must have a receipt before the kill. It differs from round to round.
fn kill_at(round: usize) -> usize {
    (round * 7_919 + 1) % (POINTS_A_ROUND / 2)
}

fn kill_under_load(
    agent: &mut Packetboat,
    stomp: &Port,
    points: &Points,
    numbers: Range<usize>,
    kill_threshold: usize,
) -> Receipted {
    let progress = AtomicUsize::new(0);
    let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 10, window: 100 };

    std::thread::scope(|scope| {
        let producer =
            scope.spawn(|| load.run(Stomp::connect(stomp.address(), &[]), points, numbers, &progress));
        until(LIMIT, "enough receipts", || {
            let acknowledged_count = progress.load(Ordering::SeqCst);
            when(acknowledged_count >= kill_threshold || producer.is_finished(), acknowledged_count)
        });
        agent.kill();
        producer.join().unwrap()
    })
}

fn drain(agent: &Packetboat) {
    until(LIMIT, "an empty backlog", || {
        let backlog = agent.metrics().get("packetboat_backlog_metrics{to=\"sink\"}");
        when(backlog == Some(0.0), format!("{backlog:?}"))
    });
}

fn check(sink: &Sink, points: &Points, acknowledged_points: &HashSet<usize>) {
    let comparison = sink.ledger().compare(points, points.all());
    let lost_points: Vec<&usize> =
        comparison.missing.iter().filter(|number| acknowledged_points.contains(number)).collect();
    assert_eq!(lost_points, [&0; 0], "no receipted line is lost");
    assert_eq!(comparison.altered, [0; 0]);
    assert_eq!((comparison.strangers, sink.ledger().bad()), (0, Vec::new()));

    let arrived_count = points.count() - comparison.missing.len();
    let duplicates = comparison.duplicates;
    println!("{} receipted, {arrived_count} arrived, {duplicates} copies", acknowledged_points.len());
    assert!(acknowledged_points.len() >= POINTS_A_ROUND / 2, "the load was too small to prove anything");
    assert!(
        acknowledged_points.len() < points.count(),
        "no kill met the load: {} receipted",
        acknowledged_points.len()
    );
}
