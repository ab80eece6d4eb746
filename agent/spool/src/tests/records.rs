//! The rows that peer restarts leave in the file.

use super::*;

/// The first batch of one of a peer's epochs.
fn first_batch_of_epoch(origin: &str, start: u32) -> PeerBatch {
    let global_id = GlobalBatchId {
        origin: origin.into(),
        epoch: Epoch(u128::from(start).to_le_bytes()),
        seq: 1,
    };
    PeerBatch { id: global_id, ..peer_batches::peer_batch(origin, true) }
}

/// Accepts the batches in one transaction and returns their rows.
fn accept_batches(
    spool: &mut Spool,
    batches: impl IntoIterator<Item = PeerBatch>,
) -> RangeInclusive<BatchRowId> {
    let first = spool.store.table_cache.next_id;
    let result = spool.transact(|transaction| {
        for batch in batches {
            transaction.append_peer_batch(&batch)?;
        }
        Ok(())
    });
    result.unwrap();

    first..=spool.store.table_cache.next_id.previous()
}

fn accept_and_deliver(spool: &mut Spool, batches: impl IntoIterator<Item = PeerBatch>) {
    let rows = accept_batches(spool, batches);
    spool
        .transact(|transaction| transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered))
        .unwrap();
}

fn count_rows(spool: &Spool, from: &str) -> u32 {
    spool
        .store
        .db
        .query_row(&format!("SELECT count(*) FROM {from}"), [], |row| row.get(0))
        .unwrap()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn records_take_no_space_from_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(
        SpoolConfig { max_size_bytes: Some(1 << 20), ..one_link_config(dir.path()) },
        WallTime(0),
    )
    .unwrap();

    for start in 0..30 {
        let batches = (0..300).map(|edge| first_batch_of_epoch(&format!("edge-{edge}"), start * 300 + edge));
        accept_and_deliver(&mut spool, batches);
        spool.tick(clock_at(0), || false).unwrap();
        assert!(!spool.store.space.is_full(), "{:?}", spool.store.space.budget.usage);
    }
    assert!(
        spool.store.space.budget.usage.pages_bytes > spool.store.space.budget.limits.full_at_bytes,
        "{:?}",
        spool.store.space.budget.usage
    );

    faults::append_text(&mut spool, &faults::incompressible_lines(1));
    let report = spool.report().unwrap();
    let backlog = report.links[0].backlog.bytes.unsigned_abs();
    assert!((backlog..256 * 1024).contains(&report.used_bytes), "{:?}", spool.store.space.budget.usage);
}

#[test]
fn only_the_identities_of_the_backlog_stay() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    accept_batches(&mut spool, (0..250).map(|start| first_batch_of_epoch("web", start)));
    accept_and_deliver(&mut spool, (1000..1500).map(|start| first_batch_of_epoch("web", start)));

    // These batches arrive during and after the sweep.
    for start in 250..260 {
        spool.tick(clock_at(0), || false).unwrap();
        accept_batches(&mut spool, [first_batch_of_epoch("web", start)]);
    }
    assert_eq!(count_rows(&spool, "identity"), 260 + 1);

    spool.clear_batch_cache();
    let leases = spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap();
    let epochs = leases
        .into_iter()
        .map(|lease| u128::from_le_bytes(lease.batch.origin.unwrap().epoch.0));
    assert!(epochs.eq(0..260));
}

#[tokio::test(start_paused = true)]
async fn a_removed_peer_is_forgotten_and_the_counters_stay() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = Some(vec!["us-east".to_owned(), "web".to_owned()]);
    let mut spool = Spool::open(SpoolConfig { nodes, ..one_link_config(dir.path()) }, WallTime(0)).unwrap();
    accept_and_deliver(&mut spool, [first_batch_of_epoch("web", 1), first_batch_of_epoch("gone", 2)]);
    accept_batches(&mut spool, [first_batch_of_epoch("waits", 3)]);

    spool.tick(clock_at(0), || false).unwrap();
    assert_eq!(count_rows(&spool, "content"), 3);

    tokio::time::advance(crate::records::REMOVED_NODE_PURGE_DELAY).await;
    spool.tick(clock_at(0), || false).unwrap();
    assert_eq!(count_rows(&spool, "content"), 1);
    assert_eq!(count_rows(&spool, "forgotten"), 1);
    assert_eq!(count_rows(&spool, "seen WHERE source <> 'web'"), 0);
    assert_eq!(count_rows(&spool, "tally WHERE origin = 'gone'"), 0);

    let report = spool.report().unwrap();
    assert_eq!(
        (report.accepted.lines, report.links[0].delivered.lines, report.links[0].backlog.lines),
        (3, 2, 1)
    );
    assert_eq!(
        ReadOnlySpool::open_in_owner_process(dir.path())
            .unwrap()
            .verify()
            .unwrap(),
        [""; 0]
    );
}
