//! The rows that peer restarts leave in the file.

use super::*;

/// The first batch of one of a peer's epochs.
fn first_batch(origin: &str, start: u32) -> PeerBatch {
    let number = Number { origin: origin.into(), epoch: Epoch(u128::from(start).to_le_bytes()), seq: 1 };
    PeerBatch { number, ..peer_batches::peer_batch(origin, true) }
}

/// Accepts the batches in one transaction and returns their rows.
fn take(spool: &mut Spool, batches: impl IntoIterator<Item = PeerBatch>) -> RangeInclusive<BatchId> {
    let first = spool.records.next_id;
    let result = spool.transact(|transaction| {
        for batch in batches {
            transaction.take(&batch)?;
        }
        Ok(())
    });
    result.unwrap();

    first..=spool.records.next_id.previous()
}

fn accept_and_deliver(spool: &mut Spool, batches: impl IntoIterator<Item = PeerBatch>) {
    let rows = take(spool, batches);
    spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
}

fn rows(spool: &Spool, from: &str) -> u32 {
    spool.db.query_row(&format!("SELECT count(*) FROM {from}"), [], |row| row.get(0)).unwrap()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn records_take_no_space_from_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool =
        Spool::open(SpoolConfig { max_size_bytes: Some(1 << 20), ..config(dir.path()) }, Wall(0)).unwrap();

    for start in 0..30 {
        let batches = (0..300).map(|edge| first_batch(&format!("edge-{edge}"), start * 300 + edge));
        accept_and_deliver(&mut spool, batches);
        spool.tick(at(0), || false).unwrap();
        assert!(!spool.is_full(), "{:?}", spool.budget.usage);
    }
    assert!(spool.budget.usage.pages_bytes > spool.budget.limits.close_at_bytes, "{:?}", spool.budget.usage);

    faults::append_now(&mut spool, &faults::noise(1));
    let report = spool.report().unwrap();
    let backlog = report.links[0].backlog.bytes.unsigned_abs();
    assert!((backlog..256 * 1024).contains(&report.used_bytes), "{:?}", spool.budget.usage);
}

#[test]
fn only_the_identities_of_the_backlog_stay() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    take(&mut spool, (0..250).map(|start| first_batch("web", start)));
    accept_and_deliver(&mut spool, (1000..1500).map(|start| first_batch("web", start)));

    // These batches arrive during and after the sweep.
    for start in 250..260 {
        spool.tick(at(0), || false).unwrap();
        take(&mut spool, [first_batch("web", start)]);
    }
    assert_eq!(rows(&spool, "identity"), 260 + 1);

    spool.forget_recent();
    let leases = spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap();
    let epochs = leases.into_iter().map(|lease| u128::from_le_bytes(lease.batch.label.unwrap().epoch.0));
    assert!(epochs.eq(0..260));
}

#[tokio::test(start_paused = true)]
async fn a_removed_peer_is_forgotten_and_the_counters_stay() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = Some(vec!["us-east".to_owned(), "web".to_owned()]);
    let mut spool = Spool::open(SpoolConfig { nodes, ..config(dir.path()) }, Wall(0)).unwrap();
    accept_and_deliver(&mut spool, [first_batch("web", 1), first_batch("gone", 2)]);
    take(&mut spool, [first_batch("waits", 3)]);

    spool.tick(at(0), || false).unwrap();
    assert_eq!(rows(&spool, "content"), 3);

    tokio::time::advance(maintenance::records::REMOVED_GRACE).await;
    spool.tick(at(0), || false).unwrap();
    assert_eq!(rows(&spool, "content"), 1);
    assert_eq!(rows(&spool, "forgotten"), 1);
    assert_eq!(rows(&spool, "seen WHERE source <> 'web'"), 0);
    assert_eq!(rows(&spool, "tally WHERE origin = 'gone'"), 0);

    let report = spool.report().unwrap();
    assert_eq!(
        (report.accepted.lines, report.links[0].delivered.lines, report.links[0].backlog.lines),
        (3, 2, 1)
    );
    assert_eq!(Inspection::open_own(dir.path()).unwrap().verify().unwrap(), [""; 0]);
}
