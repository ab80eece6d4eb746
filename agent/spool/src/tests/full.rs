//! A spool without space: on a full disk, or at its own limit.

use super::*;
use crate::tests::faults::{append_text, incompressible_lines};

/// Stops the file from growing, as a full disk does.
fn forbid_file_growth(spool: &Spool) {
    let pages: i64 = spool
        .store
        .db
        .pragma_query_value(None, "page_count", |row| row.get(0))
        .unwrap();
    spool.store.db.pragma_update(None, "max_page_count", pages).unwrap();
}

/// Lets the file grow again. The disk itself was never full.
async fn allow_file_growth(handle: &SpoolHandle) {
    let result = handle
        .run_on_thread(|spool| spool.store.db.pragma_update(None, "max_page_count", 1 << 20))
        .await
        .unwrap();
    result.unwrap();
}

async fn try_append(handle: &SpoolHandle, lines: &str) -> Result<(), CommitError> {
    handle.write(raw_batch(lines).seal(0)).await
}

#[tokio::test]
async fn a_full_disk_rejects_new_batches_and_the_backlog_still_drains() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "kept 1 1\n");
    forbid_file_growth(&spool);

    with_spool_thread(spool, async |handle| {
        assert!(!handle.full_queues().are_all_full());
        assert_eq!(try_append(&handle, &incompressible_lines(1)).await, Err(CommitError::Full));
        assert!(!dir.path().join("spool.reserve").exists(), "the reserve is released");

        // This line would fit into an existing page. But that space is kept for the writes that confirm
        // deliveries.
        assert_eq!(try_append(&handle, "a 1 1\n").await, Err(CommitError::Full));
        assert!(handle.full_queues().are_all_full());

        let lease = SpoolSource::new(handle.clone(), LINK, Lane::Backlog)
            .lease()
            .await
            .unwrap();
        assert_eq!(lease_text(&lease), "kept 1 1\n");
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
        let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
        assert_eq!((report.links[0].backlog.lines, report.links[0].delivered.lines), (0, 1));

        allow_file_growth(&handle).await;
        handle.tick().await.unwrap();
        handle.wait_for_capacity(DEFAULT_QUEUE).await;
        assert_eq!(try_append(&handle, &incompressible_lines(2)).await, Ok(()));
        assert!(dir.path().join("spool.reserve").exists());
    })
    .await;
}

/// A tick finds free space again between two batches of one session.
#[tokio::test]
async fn after_a_failed_commit_the_spool_accepts_no_later_batch_of_that_session() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    forbid_file_growth(&spool);

    with_spool_thread(spool, async |handle| {
        let chain = SessionCommitChain::default();
        let append_in_chain = async |lines: String| {
            let commit = Arc::<SharedCommitResult>::default();
            commit.join_chain(&chain);
            handle.append(
                vec![raw_batch(&lines).seal(0)],
                Arc::clone(&commit),
                handle.acquire_write_permit().await,
            );
            commit.wait_for_result().await
        };
        assert_eq!(append_in_chain(incompressible_lines(1)).await, Err(CommitError::Full));

        allow_file_growth(&handle).await;
        handle.tick().await.unwrap();
        handle.wait_for_capacity(DEFAULT_QUEUE).await;
        assert_eq!(append_in_chain(incompressible_lines(2)).await, Err(CommitError::Full));
        assert_eq!(try_append(&handle, &incompressible_lines(1)).await, Ok(()));
    })
    .await;
}

/// Another STOMP client is waiting for the same commit. It would resend its lines, but the client that has left cannot.
#[tokio::test]
async fn a_failed_commit_is_a_loss_if_a_stomp_client_has_abandoned_it() {
    for is_abandoned in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
        forbid_file_growth(&spool);

        with_spool_thread(spool, async |handle| {
            let mut batch = raw_batch(&incompressible_lines(1));
            let lines = batch.lines;
            batch.count_lines_for_input(lines, line::InputKind::Stomp, &mut 0);
            let mut request = crate::SpoolWriteRequest::from(batch.seal(0));
            request.trigger = crate::CommitTrigger::Urgent;

            let commit = Arc::<SharedCommitResult>::default();
            commit.expedite();
            if is_abandoned {
                commit.abandon();
            }
            handle.append(request, Arc::clone(&commit), handle.acquire_write_permit().await);
            assert_eq!(commit.wait_for_result().await, Err(CommitError::Full));

            allow_file_growth(&handle).await;
            let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
            let lost_lines = report
                .dropped
                .get(&DropReason::SpoolFull)
                .map_or(0, |dropped| dropped.lines);
            assert_eq!(lost_lines, if is_abandoned { lines.into() } else { 0 });
        })
        .await;
    }
}

/// Fills the loss list so that no further entry fits.
fn fill_loss_list(spool: &Spool) {
    let sql = "INSERT INTO loss (link, reason, began_ms, ended_ms, batches, lines, accepted_first_ms, accepted_last_ms)
                 VALUES (1, hex(zeroblob(?1)), 0, 0, 0, 0, 0, 0)";
    for bytes in [500, 50, 1] {
        while spool.store.db.execute(sql, [bytes]).is_ok() {}
    }
}

#[tokio::test]
async fn losses_over_udp_are_listed_once_a_full_disk_has_space() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    forbid_file_growth(&spool);
    fill_loss_list(&spool);

    with_spool_thread(spool, async |handle| {
        let read_losses = async || {
            let losses = handle
                .run_on_thread(|spool| spool.losses(WallTime(0)).unwrap())
                .await
                .unwrap();
            losses
                .into_iter()
                .filter(|loss| loss.reason == "spool_full")
                .collect::<Vec<_>>()
        };

        handle.record_input_loss(DropReason::SpoolFull, 2, WallTime(1000));
        assert_eq!(read_losses().await, []);

        handle.record_input_loss(DropReason::SpoolFull, 3, WallTime(3000));
        allow_file_growth(&handle).await;

        let [loss] = &read_losses().await[..] else {
            panic!("one loss")
        };
        assert_eq!(
            (loss.lines, loss.accepted_first_ms, loss.accepted_last_ms),
            (5, WallTime(1000), WallTime(3000))
        );
        let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
        assert_eq!(report.dropped[&DropReason::SpoolFull].lines, 5);
    })
    .await;
}

fn small_config(dir: &Path) -> SpoolConfig {
    SpoolConfig { max_size_bytes: Some(4 << 20), ..one_link_config(dir) }
}

#[tokio::test]
async fn a_spool_that_starts_full_reports_it_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..1000 {
        append_text(&mut spool, &incompressible_lines(number));
    }
    drop(spool);

    let spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let (handle, _worker) = SpoolHandle::new(spool, Arc::new(()), Clock::system());
    assert!(handle.full_queues().are_all_full());
}

/// While a reader has the file open, the WAL grows and counts as used space. No batch is left whose confirmation could
/// truncate it.
#[test]
fn a_spool_that_is_full_only_of_its_wal_truncates_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let mut reader = Connection::open(dir.path().join("spool.db")).unwrap();
    let snapshot = reader.transaction().unwrap();
    snapshot
        .query_row("SELECT count(*) FROM batch", [], |_| Ok(()))
        .unwrap();

    for number in 0.. {
        append_text(&mut spool, &incompressible_lines(number));
        let id = spool.store.table_cache.next_id.previous();
        spool
            .transact(|transaction| transaction.apply_outcome(LINK, id..=id, &DeliveryOutcome::Delivered))
            .unwrap();
        if spool.store.space.is_full() {
            break;
        }
    }

    // The first tick clears the `has_committed` flag. The second finds the spool idle.
    for _ in 0..2 {
        spool.tick(clock_at(0), || false).unwrap();
    }
    assert!(spool.store.space.is_full(), "the log stays while a reader needs it");
    assert!(spool.report().unwrap().is_wal_oversized());

    drop(snapshot);
    spool.tick(clock_at(0), || false).unwrap();
    assert!(!spool.store.space.is_full());
}

/// The WAL grows while a reader has the file open. Dropping batches would not shrink it.
#[test]
fn a_reader_of_the_file_causes_rejections_and_no_drops() {
    const BACKLOG: i64 = 20;
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        when_full: OverflowPolicy::DropOldest,
        ..small_config(dir.path())
    };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    let mut reader = Connection::open(dir.path().join("spool.db")).unwrap();
    let snapshot = reader.transaction().unwrap();
    snapshot
        .query_row("SELECT count(*) FROM batch", [], |_| Ok(()))
        .unwrap();

    for number in 0..2000 {
        let sealed = raw_batch(&incompressible_lines(number)).seal(0);
        let id = spool.store.table_cache.next_id;
        let result = spool.transact(|transaction| {
            transaction.append(&sealed)?;
            if id.0 > BACKLOG {
                transaction.apply_outcome(LINK, id..=id, &DeliveryOutcome::Delivered)?;
            }
            Ok(())
        });
        result.unwrap();

        run_background_work(&mut spool);
        if spool.store.space.is_full() {
            break;
        }
    }

    assert!(spool.store.space.is_full());
    let link = &spool.report().unwrap().links[0];
    assert_eq!((link.backlog.batches, link.dropped_lines()), (BACKLOG, 0));

    spool.tick(clock_at(0), || false).unwrap();
    assert!(spool.store.space.is_full());
    assert!(
        spool
            .store
            .space
            .reader_warnings
            .record_recovery(tokio::time::Instant::now())
            .is_some()
    );

    drop(snapshot);
    spool.tick(clock_at(0), || false).unwrap();
    assert!(!spool.store.space.is_full());
}

#[test]
fn a_stale_lock_file_is_overwritten_completely() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("spool.lock"), "12345678901234567890\n").unwrap();

    let _spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    let owner = std::fs::read_to_string(dir.path().join("spool.lock")).unwrap();
    assert_eq!(owner, format!("{}\n", std::process::id()));
}

/// Confirmations also grow the WAL until the next checkpoint.
#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn confirmations_cause_no_drops() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(
        SpoolConfig {
            when_full: OverflowPolicy::DropOldest,
            ..small_config(dir.path())
        },
        WallTime(0),
    )
    .unwrap();
    for seed in 0..1000 {
        append_text(&mut spool, &incompressible_lines(seed));
    }

    let config = spool.store.config.clone();
    drop(spool);
    let spool = Spool::open(config, WallTime(0)).unwrap();
    assert!(spool.store.space.budget.excess_bytes() > 0, "the appends exceeded the limit");

    with_spool_thread(spool, async |handle| {
        let lease = SpoolSource::new(handle.clone(), LINK, Lane::Backlog)
            .lease()
            .await
            .unwrap();
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
        let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
        let link = &report.links[0];
        assert!(link.delivered.batches > 0);
        assert_eq!(link.dropped(DropReason::SpoolLimit).batches, 0);

        assert_eq!(try_append(&handle, &incompressible_lines(1001)).await, Ok(()));
        handle.run_on_thread(run_background_work).await.unwrap();
        let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
        assert!(
            report.links[0].dropped(DropReason::SpoolLimit).batches > 0,
            "the incoming batch causes drops"
        );
    })
    .await;
}

/// A queue at its own limit rejects only the producers that send to it.
#[tokio::test]
async fn a_full_queue_stops_no_other_queue() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.queues[0].reject_at_bytes = Some(1);
    config
        .queues
        .push(SpoolQueueConfig { name: "/queue/billing".to_owned(), reject_at_bytes: None });
    config.links.push(SpoolLinkConfig {
        name: "eu:/queue/billing".to_owned(),
        ..SpoolLinkConfig::default()
    });
    config.link_sets.push(LinkSet { queue: 1, links: vec![LinkIndex(1)] });
    let queues: Vec<_> = config.queues.iter().map(|queue| queue.name.clone()).collect();

    with_spool_thread(Spool::open(config, WallTime(0)).unwrap(), async |handle| {
        assert_eq!(*handle.full_queues().full_flags_for(&queues), [false, false]);

        append_via_handle(&handle, "a 1 1\n").await;
        handle.run_on_thread(|_| ()).await.unwrap();
        assert_eq!(*handle.full_queues().full_flags_for(&queues), [true, false]);
        assert!(!handle.full_queues().are_all_full(), "the spool still accepts batches for the other queue");
        handle.wait_for_capacity(&queues[1]).await;

        let lease = SpoolSource::new(handle.clone(), LINK, Lane::Backlog)
            .lease()
            .await
            .unwrap();
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
        handle.run_on_thread(|_| ()).await.unwrap();
        handle.wait_for_capacity(DEFAULT_QUEUE).await;
    })
    .await;
}

#[test]
fn a_full_disk_gets_the_pages_that_the_file_has_returned() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(faults::two_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .execute_batch("CREATE TABLE drained AS SELECT zeroblob(1000000)")
        .unwrap();
    spool.store.space.enter_disk_full_mode(&spool.store.db);
    assert!(spool.store.space.file.database_bytes() > 1_000_000);

    spool.store.db.execute_batch("DROP TABLE drained").unwrap();
    spool
        .store
        .db
        .pragma_query(None, "incremental_vacuum", |_| Ok(()))
        .unwrap();
    spool
        .store
        .space
        .resume_if_disk_has_space(&mut spool.store.db)
        .unwrap();
    assert!(spool.store.space.file.database_bytes() < 500_000);
}
