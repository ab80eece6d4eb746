//! Stops or kills carbon under load. Every acknowledged line is either in whisper or was lost with the old process,
//! whose FIN had confirmed that it had read the line (I13).

#![expect(clippy::print_stdout, reason = "the numbers of a run are worth reading when it passes, too")]

use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tests::checks::ledger::Ledger;
use tests::clients::load::plaintext;
use tests::deployment::pipeline::WholeMesh;
use tests::faults::proxy::Proxy;
use tests::points::Points;
use tests::servers::broker::Kind;
use tests::servers::carbon::Carbon;
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
const METRICS: usize = 2_000;
/// More points than the test sends until carbon is back.
const POINTS_MAX: usize = 10_000_000;
/// Number of points that one client sends over its connection.
const POINTS_A_CLIENT: usize = 500;
/// Maximum number of points that carbon has not confirmed yet. It is several times what one connection
/// carries before it is half-closed. With less, the load would wait for each receipt.
const POINTS_AHEAD_MAX: usize = 100_000;

#[test]
fn an_orderly_restart_loses_at_most_the_lines_that_carbon_had_read() {
    carbon_restarts_under_load(Kind::RabbitMq, Carbon::stop);
}

#[test]
fn a_kill_loses_at_most_the_lines_that_carbon_had_read() {
    carbon_restarts_under_load(Kind::ActiveMq, Carbon::kill);
}

fn carbon_restarts_under_load(kind: Kind, end: fn(&mut Carbon)) {
    let mut mesh = WholeMesh::over(kind, "");
    let points = Points::new("restart", METRICS, POINTS_MAX);
    let (sent, enough) = (AtomicUsize::new(0), AtomicBool::new(false));
    let (graphite, ledger) = (mesh.graphite(), &*mesh.ledger);
    let confirmed_by_the_dead = std::thread::scope(|scope| {
        let producer = scope.spawn(|| send_until(&enough, graphite, ledger, &points, &sent));
        written(&mesh.carbon, ledger, &points);
        end(&mut mesh.carbon);
        wait_for_closed_connections(&mesh.ways);
        let confirmed = ledger.confirmed(&points, 0..sent.load(Ordering::SeqCst));
        mesh.carbon.restart();
        enough.store(true, Ordering::SeqCst);
        producer.join().unwrap();
        confirmed
    });
    check(&mesh, &points, 0..sent.into_inner(), &confirmed_by_the_dead);
}

/// Sends with many short clients, one after another. Each waits until its lines are committed.
fn send_until(
    enough: &AtomicBool,
    graphite: SocketAddr,
    ledger: &Ledger,
    points: &Points,
    sent: &AtomicUsize,
) {
    for start in points.all().step_by(POINTS_A_CLIENT) {
        let end = start + POINTS_A_CLIENT;
        sent.store(end, Ordering::SeqCst);
        plaintext(graphite, points, start..end).unwrap();
        until(LIMIT, "carbon to keep up", || {
            let ahead = end.saturating_sub(ledger.confirmed_count());
            when(ahead <= POINTS_AHEAD_MAX, ahead)
        });
        if enough.load(Ordering::SeqCst) {
            return;
        }
    }
    panic!("the load ended before carbon was back");
}

/// Waits until carbon has confirmed many lines and written some, so that only part of them can be lost. All whisper
/// files must exist by then, because a partially created file would stay corrupt.
fn written(carbon: &Carbon, ledger: &Ledger, points: &Points) {
    let wanted = short_or_full(50_000, 300_000);
    until(LIMIT, "receipts from carbon", || {
        let confirmed = ledger.confirmed_count();
        when(confirmed >= wanted, confirmed)
    });
    until(LIMIT, "carbon's writer", || {
        let missing = carbon.whisper().missing(points, 0..METRICS).len();
        when(missing == 0, missing)
    });
}

/// Waits until all connections to the dead carbon have closed, so that the ledger contains its last receipts.
fn wait_for_closed_connections(ways: &[Proxy]) {
    until(LIMIT, "the end of carbon's connections", || {
        let standing: usize = ways.iter().map(Proxy::standing).sum();
        when(standing == 0, standing)
    });
}

fn check(mesh: &WholeMesh, points: &Points, numbers: Range<usize>, confirmed_by_the_dead: &HashSet<usize>) {
    until(LIMIT, "every line's receipt from carbon", || {
        let confirmed = mesh.ledger.confirmed_count();
        when(confirmed == numbers.len(), format!("{confirmed} of {}", numbers.len()))
    });
    mesh.drained();
    let missing = || mesh.carbon.whisper().missing(points, numbers.clone());
    until(LIMIT, "every value in whisper except those that the killed carbon had read", || {
        let missing = missing();
        let unexplained = missing.iter().filter(|number| !confirmed_by_the_dead.contains(number)).count();
        when(unexplained == 0, format!("{unexplained} of {} missing are unexplained", missing.len()))
    });
    println!(
        "{} points, {} confirmed by the dead carbon, {} of them lost with it",
        numbers.len(),
        confirmed_by_the_dead.len(),
        missing().len(),
    );
    assert!(confirmed_by_the_dead.len() < numbers.len(), "carbon ended after the load, not under it");
}
