//! The debug log.

use super::*;

#[test]
fn the_debug_log_follows_a_batch_without_revealing_its_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let leases = Arc::clone(&spool.store.backlog.links[LINK].leases);
    let lease = |spool: &mut Spool| {
        spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();
        leases.take_unpaced(Lane::Backlog).unwrap().0
    };

    let ((), log) = capture_log_at_level(tracing::Level::DEBUG, || {
        ingest(&mut spool, &raw_batch("a 1 1\n").seal(0));
        leases.release(lease(&mut spool));
        let rows = leases.end_lease(lease(&mut spool)).unwrap();
        spool
            .transact(|transaction| transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered))
            .unwrap();
    });

    // The searches share one iterator, so the events must appear in this order.
    let mut lines = log.lines();
    for event in [
        r#"batch appended batch=1 number="us-east:"#,
        r#"batches leased first=1 last=1 link="eu""#,
        r#"lease released first=1 last=1 link="eu""#,
        r#"batches leased first=1 last=1 link="eu""#,
        r#"batches delivered first=1 last=1 link="eu" held=false"#,
        "batches deleted first=1 last=1",
    ] {
        assert!(lines.any(|line| line.contains(event)), "{event} is missing from {log}");
    }
    assert!(!log.contains(&spool.store.table_cache.epoch.for_sequence(0).to_string()), "{log}");
}
