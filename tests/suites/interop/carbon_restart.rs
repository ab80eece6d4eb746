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

fn carbon_restarts_under_load(kind: Kind, shut_down: fn(&mut Carbon)) {
    let mut mesh = WholeMesh::over(kind, "");
    let points = Points::new("restart", METRICS, POINTS_MAX);
    let sent_count = AtomicUsize::new(0);
    let should_stop = AtomicBool::new(false);
    let graphite = mesh.graphite();
    let ledger = &*mesh.ledger;

    let confirmed_before_restart = std::thread::scope(|scope| {
        let producer = scope.spawn(|| send_until(&should_stop, graphite, ledger, &points, &sent_count));
        written(&mesh.carbon, ledger, &points);

        shut_down(&mut mesh.carbon);
        wait_for_closed_connections(&mesh.ways);
        let confirmed = ledger.confirmed(&points, 0..sent_count.load(Ordering::SeqCst));

        mesh.carbon.restart();
        should_stop.store(true, Ordering::SeqCst);
        producer.join().unwrap();
        confirmed
    });

    check(&mesh, &points, 0..sent_count.into_inner(), &confirmed_before_restart);
}

/// Sends with many short clients, one after another. Each waits until its lines are committed.
fn send_until(
    should_stop: &AtomicBool,
    graphite: SocketAddr,
    ledger: &Ledger,
    points: &Points,
    sent_count: &AtomicUsize,
) {
    for start in points.all().step_by(POINTS_A_CLIENT) {
        let end = start + POINTS_A_CLIENT;
        sent_count.store(end, Ordering::SeqCst);
        plaintext(graphite, points, start..end).unwrap();

        until(LIMIT, "carbon to keep up", || {
            let unconfirmed_count = end.saturating_sub(ledger.confirmed_count());
            when(unconfirmed_count <= POINTS_AHEAD_MAX, unconfirmed_count)
        });
        if should_stop.load(Ordering::SeqCst) {
            return;
        }
    }

    panic!("the load ended before carbon was back");
}

/// Waits until carbon has confirmed many lines and written some, so that only part of them can be lost. All whisper
/// files must exist by then, because a partially created file would stay corrupt.
fn written(carbon: &Carbon, ledger: &Ledger, points: &Points) {
    let min_confirmed = short_or_full(50_000, 300_000);
    until(LIMIT, "receipts from carbon", || {
        let confirmed = ledger.confirmed_count();
        when(confirmed >= min_confirmed, confirmed)
    });

    until(LIMIT, "carbon's writer", || {
        let missing = carbon.whisper().missing(points, 0..METRICS).len();
        when(missing == 0, missing)
    });
}

/// Waits until all connections to the dead carbon have closed, so that the ledger contains its last receipts.
fn wait_for_closed_connections(proxies: &[Proxy]) {
    until(LIMIT, "the end of carbon's connections", || {
        let open_connections: usize = proxies.iter().map(Proxy::standing).sum();
        when(open_connections == 0, open_connections)
    });
}

fn check(
    mesh: &WholeMesh,
    points: &Points,
    numbers: Range<usize>,
    confirmed_before_restart: &HashSet<usize>,
) {
    until(LIMIT, "every line's receipt from carbon", || {
        let confirmed = mesh.ledger.confirmed_count();
        when(confirmed == numbers.len(), format!("{confirmed} of {}", numbers.len()))
    });
    mesh.drained();

    let missing = || mesh.carbon.whisper().missing(points, numbers.clone());
    until(LIMIT, "every value in whisper except those that the killed carbon had read", || {
        let missing = missing();
        let unexplained = missing.iter().filter(|number| !confirmed_before_restart.contains(number)).count();
        when(unexplained == 0, format!("{unexplained} of {} missing are unexplained", missing.len()))
    });

    println!(
        "{} points, {} confirmed by the dead carbon, {} of them lost with it",
        numbers.len(),
        confirmed_before_restart.len(),
        missing().len(),
    );
    assert!(confirmed_before_restart.len() < numbers.len(), "carbon ended after the load, not under it");
}
