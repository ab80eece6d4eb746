//! Stops or kills carbon under load. Every acknowledged line is either in whisper or was lost with the old process,
//! whose FIN had confirmed that it had read the line (I13).

use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tests::checks::ledger::PointLedger;
use tests::clients::load::send_plaintext;
use tests::deployment::pipeline::PipelineFixture;
use tests::faults::proxy::FaultProxy;
use tests::points::TestPoints;
use tests::servers::broker::BrokerKind;
use tests::servers::carbon::CarbonCache;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const SERIES_COUNT: usize = 2_000;
/// More points than the test sends until carbon is back.
const MAX_POINTS: usize = 10_000_000;
/// Number of points that one client sends over its connection.
const POINTS_PER_CLIENT: usize = 500;
/// Maximum number of points that carbon has not confirmed yet. It is several times what one connection
/// carries before it is half-closed. With less, the load would wait for each receipt.
const MAX_UNCONFIRMED_POINTS: usize = 100_000;

#[test]
fn an_orderly_restart_loses_at_most_the_lines_that_carbon_had_read() {
    carbon_restarts_under_load(BrokerKind::RabbitMq, CarbonCache::stop);
}

#[test]
fn a_kill_loses_at_most_the_lines_that_carbon_had_read() {
    carbon_restarts_under_load(BrokerKind::ActiveMq, CarbonCache::kill);
}

fn carbon_restarts_under_load(kind: BrokerKind, shut_down: fn(&mut CarbonCache)) {
    let mut mesh = PipelineFixture::start(kind, "");
    let points = TestPoints::new("restart", SERIES_COUNT, MAX_POINTS);
    let sent_count = AtomicUsize::new(0);
    let should_stop = AtomicBool::new(false);
    let graphite = mesh.graphite_address();
    let ledger = &*mesh.ledger;

    let confirmed_before_restart = std::thread::scope(|scope| {
        let producer =
            scope.spawn(|| send_until_stopped(&should_stop, graphite, ledger, &points, &sent_count));
        wait_until_partly_written(&mesh.carbon, ledger, &points);

        shut_down(&mut mesh.carbon);
        wait_for_closed_connections(&mesh.carbon_proxies);
        let confirmed = ledger.confirmed_points(&points, 0..sent_count.load(Ordering::SeqCst));

        mesh.carbon.restart();
        should_stop.store(true, Ordering::SeqCst);
        producer.join().unwrap();
        confirmed
    });

    assert_only_confirmed_points_lost(&mesh, &points, 0..sent_count.into_inner(), &confirmed_before_restart);
}

/// Sends with many short clients, one after another. Each waits until its lines are committed.
fn send_until_stopped(
    should_stop: &AtomicBool,
    graphite: SocketAddr,
    ledger: &PointLedger,
    points: &TestPoints,
    sent_count: &AtomicUsize,
) {
    for start in points.all().step_by(POINTS_PER_CLIENT) {
        let end = start + POINTS_PER_CLIENT;
        sent_count.store(end, Ordering::SeqCst);
        send_plaintext(graphite, points, start..end).unwrap();

        poll_until(WAIT_TIMEOUT, "carbon to keep up", || {
            let unconfirmed_count = end.saturating_sub(ledger.confirmed_count());
            ok_if(unconfirmed_count <= MAX_UNCONFIRMED_POINTS, unconfirmed_count)
        });
        if should_stop.load(Ordering::SeqCst) {
            return;
        }
    }

    panic!("the load ended before carbon was back");
}

/// Waits until carbon has confirmed many lines and written some, so that only part of them can be lost. All whisper
/// files must exist by then, because a partially created file would stay corrupt.
fn wait_until_partly_written(carbon: &CarbonCache, ledger: &PointLedger, points: &TestPoints) {
    let min_confirmed = short_or_full(50_000, 300_000);
    poll_until(WAIT_TIMEOUT, "receipts from carbon", || {
        let confirmed = ledger.confirmed_count();
        ok_if(confirmed >= min_confirmed, confirmed)
    });

    carbon
        .whisper()
        .wait_for_points(points, 0..SERIES_COUNT, WAIT_TIMEOUT);
}

/// Waits until all connections to the dead carbon have closed, so that the ledger contains its last receipts.
fn wait_for_closed_connections(proxies: &[FaultProxy]) {
    poll_until(WAIT_TIMEOUT, "the end of carbon's connections", || {
        let open_connections: usize = proxies.iter().map(FaultProxy::open_connections).sum();
        ok_if(open_connections == 0, open_connections)
    });
}

fn assert_only_confirmed_points_lost(
    mesh: &PipelineFixture,
    points: &TestPoints,
    numbers: Range<usize>,
    confirmed_before_restart: &HashSet<usize>,
) {
    poll_until(WAIT_TIMEOUT, "every line's receipt from carbon", || {
        let confirmed = mesh.ledger.confirmed_count();
        ok_if(confirmed == numbers.len(), format!("{confirmed} of {}", numbers.len()))
    });
    mesh.wait_for_empty_backlog();

    let missing = || mesh.carbon.whisper().missing_points(points, numbers.clone());
    poll_until(WAIT_TIMEOUT, "every value in whisper except those that the killed carbon had read", || {
        let missing = missing();
        let unexplained = missing
            .iter()
            .filter(|number| !confirmed_before_restart.contains(number))
            .count();
        ok_if(unexplained == 0, format!("{unexplained} of {} missing are unexplained", missing.len()))
    });

    println!(
        "{} points, {} confirmed by the dead carbon, {} of them lost with it",
        numbers.len(),
        confirmed_before_restart.len(),
        missing().len(),
    );
    assert!(confirmed_before_restart.len() < numbers.len(), "carbon ended after the load, not under it");
}
