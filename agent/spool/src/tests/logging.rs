//! The debug log.

use super::*;

#[test]
fn the_debug_log_follows_a_batch_without_revealing_its_epoch() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    let leases = Arc::clone(&spool.links[LINK].leases);
    let lease = |spool: &mut Spool| {
        spool.read_ahead(LINK, Lane::Backlog, at(0)).unwrap();
        leases.take_ready(Lane::Backlog).unwrap().0
    };

    let ((), log) = with_log_at(tracing::Level::DEBUG, || {
        ingest(&mut spool, &raw("a 1 1\n").seal(0));
        leases.release(lease(&mut spool));
        let rows = leases.end(lease(&mut spool)).unwrap();
        spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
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
    assert!(!log.contains(&spool.records.epoch.of_sequence(0).to_string()), "{log}");
}
