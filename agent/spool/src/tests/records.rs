//! The rows that peer restarts leave in the file.

use super::*;

/// The first batch of one of a peer's epochs.
fn first_batch(origin: &str, start: u32) -> PeerBatch {
    let number = Number { origin: origin.into(), epoch: Epoch(u128::from(start).to_le_bytes()), seq: 1 };
    PeerBatch { number, ..peer_batches::peer_batch(origin, true) }
}

/// Accepts the batches. If `leave` is true, the next hop confirms them.
fn take(spool: &mut Spool, batches: impl IntoIterator<Item = PeerBatch>, leave: bool) {
    let first = spool.records.next_id;
    spool
        .transact(|transaction| batches.into_iter().try_for_each(|batch| transaction.take(&batch).map(drop)))
        .unwrap();
    let rows = first..=spool.records.next_id.previous();
    if leave {
        spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
    }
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
        take(&mut spool, (0..300).map(|edge| first_batch(&format!("edge-{edge}"), start * 300 + edge)), true);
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
    take(&mut spool, (0..250).map(|start| first_batch("web", start)), false);
    take(&mut spool, (1000..1500).map(|start| first_batch("web", start)), true);
    // These batches arrive during and after the sweep.
    for start in 250..260 {
        spool.tick(at(0), || false).unwrap();
        take(&mut spool, [first_batch("web", start)], false);
    }
    assert_eq!(rows(&spool, "identity"), 260 + 1);
    spool.forget_recent();
    let leased = spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap();
    assert!(
        leased.into_iter().map(|leased| u128::from_le_bytes(leased.batch.label.unwrap().epoch.0)).eq(0..260)
    );
}

#[tokio::test(start_paused = true)]
async fn a_removed_peer_is_forgotten_and_the_counters_stay() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = Some(vec!["us-east".to_owned(), "web".to_owned()]);
    let mut spool = Spool::open(SpoolConfig { nodes, ..config(dir.path()) }, Wall(0)).unwrap();
    take(&mut spool, [first_batch("web", 1), first_batch("gone", 2)], true);
    take(&mut spool, [first_batch("waits", 3)], false);
    spool.tick(at(0), || false).unwrap();
    assert_eq!(rows(&spool, "content"), 3);
    tokio::time::advance(maintenance::records::REMOVED_GRACE).await;
    spool.tick(at(0), || false).unwrap();
    let left = ["content", "forgotten", "seen WHERE source <> 'web'", "tally WHERE origin = 'gone'"];
    assert_eq!(left.map(|from| rows(&spool, from)), [1, 1, 0, 0]);
    let report = spool.report().unwrap();
    assert_eq!(
        (report.accepted.lines, report.links[0].delivered.lines, report.links[0].backlog.lines),
        (3, 2, 1)
    );
    assert_eq!(Inspection::open_own(dir.path()).unwrap().verify().unwrap(), [""; 0]);
}
