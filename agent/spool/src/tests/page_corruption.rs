//! Whole-page corruption. Only the lines in that page are lost, and every loss is recorded.

use std::collections::BTreeSet;
use std::fs;

use super::faults::{append_text, corrupt_table, incompressible_lines, two_link_config};
use super::*;

/// Enough batches for the `batch` and `body` tables to have interior pages.
const BATCH_COUNT: usize = 120;
const NOW_MS: i64 = 1_700_000_000_000;

/// A few batches are longer than a page.
fn generate_batch(number: usize) -> String {
    if number.is_multiple_of(50) {
        incompressible_lines(number)
    } else {
        format!("m{number}.a 1 1\nm{number}.b 1 1\n")
    }
}

fn expected_lines(numbers: impl Iterator<Item = usize>) -> BTreeSet<String> {
    numbers
        .map(generate_batch)
        .collect::<String>()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// A spool with batches of two origins. `archive` gets all of them, and `eu` those with even numbers.
fn spool_with_backlog(dir: &Path) -> Spool {
    let mut spool = Spool::open(two_link_config(dir), WallTime(0)).unwrap();

    let result = spool.transact(|transaction| {
        for number in 0..BATCH_COUNT {
            let sealed = raw_batch(&generate_batch(number)).seal(number % 2);
            if number.is_multiple_of(3) {
                let mut peer_batch = peer_batches::peer_batch("web", true);
                peer_batch.id.seq = number as u64 / 3 + 1;
                peer_batch.stored_as = PeerBatchStorage::Unchanged(sealed);
                transaction.append_peer_batch(&peer_batch)?;
            } else {
                transaction.append(&sealed)?;
            }
        }
        Ok(())
    });
    result.unwrap();
    spool
}

/// The two links are swapped, and `eu` is renamed to `europe`.
fn config_with_renamed_link(dir: &Path) -> SpoolConfig {
    let mut config = two_link_config(dir);
    config.links[0].name = "europe".to_owned();
    config.links.reverse();
    config
}

/// Delivers everything queued for a link and returns its lines. Checks that no sequence number repeats.
fn deliver_backlog(spool: &mut Spool, link: usize) -> BTreeSet<String> {
    let leases = spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap();

    let mut lines = Vec::new();
    let mut seen_ids = BTreeSet::new();
    for LeasedBatch { batch, .. } in &leases {
        batch.append_lines(&mut lines).unwrap();
        for part in &batch.parts {
            let is_new = seen_ids.insert((batch.origin.as_ref().unwrap().epoch, part.seq));
            assert!(is_new);
        }
    }

    let result = spool.transact(|transaction| {
        for lease in &leases {
            transaction.apply_outcome(
                LinkIndex(link),
                lease.first..=lease.last,
                &DeliveryOutcome::Delivered,
            )?;
        }
        Ok(())
    });
    result.unwrap();

    String::from_utf8(lines).unwrap().lines().map(str::to_owned).collect()
}

/// The table that a page belongs to, and the number of bodies in the page.
fn describe_page(db: &Connection, page: usize) -> (String, i64) {
    let sql =
        "SELECT name, (name = 'body') * CASE pagetype WHEN 'leaf' THEN ncell ELSE pagetype = 'overflow' END
               FROM dbstat WHERE pageno = ?1";
    db.query_row(sql, [page], |row| Ok((row.get(0)?, row.get(1)?)))
        .unwrap_or_default()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn each_page_costs_only_the_lines_that_it_holds() {
    let base = tempfile::tempdir().unwrap();
    drop(spool_with_backlog(base.path()));
    let file = fs::read(base.path().join("spool.db")).unwrap();
    let healthy_db = Connection::open(base.path().join("spool.db")).unwrap();

    let mut failures = Vec::new();
    for page in 1..=file.len() / 4096 {
        let dir = tempfile::tempdir().unwrap();
        let mut corrupt_file = file.clone();
        corrupt_file[(page - 1) * 4096..][..4096].fill(0xa5);
        fs::write(dir.path().join("spool.db"), corrupt_file).unwrap();

        let mut spool = Spool::open(config_with_renamed_link(dir.path()), WallTime(NOW_MS)).unwrap();
        if spool.store.table_cache.salvages.is_empty() {
            begin_salvage(&mut spool);
        }
        finish_salvage(&mut spool);

        let (table, bodies) = describe_page(&healthy_db, page);
        for (link, name, step) in [(0, "archive", 1), (1, "europe", 2)] {
            let expected = expected_lines((0..BATCH_COUNT).step_by(step));
            let actual = deliver_backlog(&mut spool, link);
            let missing_lines = expected.difference(&actual).count();
            let extra_lines = actual.difference(&expected).count();

            let loss = spool
                .losses(WallTime(0))
                .unwrap()
                .into_iter()
                .find(|loss| loss.link == name);
            let (lost_batches, lost_lines) = loss.map_or((0, 0), |loss| (loss.batches, loss.lines));

            let is_miscounted = usize::try_from(lost_lines) != Ok(missing_lines);
            // Only the `delivery` table records which links a batch is queued for.
            let is_misrouted = extra_lines > 0 && table != "delivery";
            if lost_batches > bodies || is_miscounted || is_misrouted {
                failures.push(format!(
                    "page {page} of {table}, {name}: {missing_lines} missing, {lost_lines} listed, {extra_lines} extra"
                ));
            }
        }

        assert!(spool.losses(WallTime(0)).unwrap().iter().all(|loss| loss.lines > 0), "page {page}");
        assert_eq!(
            spool.report().unwrap().accepted.batches,
            i64::try_from(BATCH_COUNT).unwrap(),
            "page {page}"
        );
        assert_eq!(ReadOnlySpool::open(dir.path()).unwrap().verify().unwrap(), [""; 0], "page {page}");
    }

    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_loss_that_nothing_counts_any_more_is_listed() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");

    for table in ["tally", "batch", "body"] {
        corrupt_table(&spool, dir.path(), table);
    }
    replace_and_salvage(&mut spool);

    let [loss] = &spool.losses(WallTime(0)).unwrap()[..] else {
        panic!("no loss is listed")
    };
    assert_eq!((&*loss.reason, loss.lines), ("corrupt", 0));
}

#[test]
fn a_corrupt_loss_list_is_restored_from_the_counters() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\nb 1 1\n");
    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(NOW_MS)))
        .unwrap();

    corrupt_table(&spool, dir.path(), "loss");
    replace_and_salvage(&mut spool);

    let [loss] = &spool.losses(WallTime(0)).unwrap()[..] else {
        panic!("no loss is listed")
    };
    assert_eq!((&*loss.link, &*loss.reason, loss.lines), ("eu", "spool_limit", 2));
}

/// The file rolls back to its last checkpoint, where rows and counters are consistent.
#[tokio::test]
async fn commits_that_a_corrupt_wal_loses_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(()))
        .unwrap();

    with_spool_thread(spool, async |handle| {
        append_via_handle(&handle, "a 1 1\n").await;
        handle.run_on_thread(|_| ()).await.unwrap();

        fs::write(dir.path().join("spool.db-wal"), "").unwrap();
        handle.run_on_thread(replace_and_salvage).await.unwrap();
        handle.tick().await.unwrap();

        let losses = handle
            .run_on_thread(|spool| spool.losses(WallTime(0)).unwrap())
            .await
            .unwrap();
        assert_eq!(
            losses
                .iter()
                .map(|loss| (&*loss.reason, loss.lines))
                .collect::<Vec<_>>(),
            [("corrupt", 0)]
        );
    })
    .await;
}

/// Copies the files of an open spool, as a kill would leave them. Optionally corrupts the WAL at an offset.
fn copy_as_after_kill(dir: &Path, corrupt_offset: Option<usize>) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::copy(dir.join("spool.db"), copy.path().join("spool.db")).unwrap();

    let mut wal = fs::read(dir.join("spool.db-wal")).unwrap();
    if let Some(offset) = corrupt_offset {
        wal[offset..][..512].fill(0xa5);
    }
    fs::write(copy.path().join("spool.db-wal"), wal).unwrap();
    copy
}

#[test]
fn a_wal_that_is_corrupt_after_a_kill_is_listed_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for _ in 0..20 {
        append_text(&mut spool, "a 1 1\n");
    }
    let last_commit_offset = usize::try_from(spool.store.space.file.wal_bytes()).unwrap();
    append_text(&mut spool, "torn 1 1\n");

    let assert_loss_count = |corrupt_offset, losses| {
        let first = copy_as_after_kill(dir.path(), corrupt_offset);
        let spool = Spool::open(one_link_config(first.path()), WallTime(NOW_MS)).unwrap();
        let second = copy_as_after_kill(first.path(), None);
        for spool in [spool, Spool::open(one_link_config(second.path()), WallTime(2 * NOW_MS)).unwrap()] {
            assert_eq!(spool.losses(WallTime(0)).unwrap().len(), losses, "{corrupt_offset:?}");
        }
    };
    assert_loss_count(Some(0), 1);
    assert_loss_count(Some(last_commit_offset / 2), 1);
    assert_loss_count(Some(last_commit_offset), 0);

    // The WAL starts over, leaving stale frames after the new ones.
    spool
        .store
        .db
        .pragma(None, "wal_checkpoint", "RESTART", |_| Ok(()))
        .unwrap();
    append_text(&mut spool, "b 1 1\n");
    assert_loss_count(None, 0);
}

#[test]
fn batches_with_corrupt_deliveries_follow_match() {
    for is_removed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut both_links = two_link_config(dir.path());
        both_links.links[1].filter = topology::model::LinkFilter::from_stored_form("m*").unwrap();
        both_links.link_sets[0].links = vec![LINK];

        let mut spool = Spool::open(both_links.clone(), WallTime(0)).unwrap();
        append_text(&mut spool, "web.a 1 1\n");
        let sealed = raw_batch("m1 1 1\nm2 1 1\n").seal(1);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        drop(spool);

        let mut spool = Spool::open(
            if is_removed {
                one_link_config(dir.path())
            } else {
                both_links
            },
            WallTime(0),
        )
        .unwrap();
        corrupt_table(&spool, dir.path(), "delivery");
        replace_and_salvage(&mut spool);

        let links = spool.report().unwrap().links;
        assert_eq!([links[0].backlog.lines, links[1].backlog.lines], [1, 2]);
        assert_eq!(spool.losses(WallTime(0)).unwrap(), []);
    }
}

#[test]
fn the_size_of_a_batch_in_the_file_is_roughly_known() {
    const ROWS: i64 = 500;
    for bytes in [90, 700, 1300, 2100, 4050, 4100, 6000, 20_000] {
        let db = Connection::open_in_memory().unwrap();
        db.execute("CREATE TABLE body (id INTEGER PRIMARY KEY, bytes BLOB NOT NULL)", [])
            .unwrap();
        for _ in 0..ROWS {
            db.execute("INSERT INTO body (bytes) VALUES (zeroblob(?1))", [bytes])
                .unwrap();
        }

        // The rows of a batch in the other tables have about 120 bytes.
        let actual_bytes = sqlite::page_counts(&db).unwrap().0 * PAGE_BYTES + 120 * ROWS.unsigned_abs();
        let estimated_bytes =
            BatchTotals { batches: ROWS, lines: 0, bytes: ROWS * bytes }.estimated_file_bytes();
        let ratio = estimated_bytes as f64 / actual_bytes as f64;
        assert!((0.65..1.5).contains(&ratio), "{bytes} bytes: {ratio}");
    }
}
