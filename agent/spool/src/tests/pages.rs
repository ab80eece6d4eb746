//! Whole-page corruption. Only the lines in that page are lost, and every loss is recorded.

use std::collections::BTreeSet;
use std::fs;

use super::faults::{append_now, damage_table, noise, two_links};
use super::*;

/// Enough batches for the `batch` and `body` tables to have interior pages.
const BATCHES: usize = 120;
const NOW_MS: i64 = 1_700_000_000_000;

/// A few batches are longer than a page.
fn batch(number: usize) -> String {
    if number.is_multiple_of(50) { noise(number) } else { format!("m{number}.a 1 1\nm{number}.b 1 1\n") }
}

fn lines_of_batches(numbers: impl Iterator<Item = usize>) -> BTreeSet<String> {
    numbers.map(batch).collect::<String>().lines().map(str::to_owned).collect()
}

/// A spool with batches of two origins. `archive` gets all of them, and `eu` those with even numbers.
fn filled(dir: &Path) -> Spool {
    let mut spool = Spool::open(two_links(dir), Wall(0)).unwrap();

    let result = spool.transact(|transaction| {
        for number in 0..BATCHES {
            let sealed = raw(&batch(number)).seal(number % 2);
            if number.is_multiple_of(3) {
                let mut peer_batch = peer_batches::peer_batch("web", true);
                peer_batch.number.seq = number as u64 / 3 + 1;
                peer_batch.kept = StoredAs::Whole(sealed);
                transaction.take(&peer_batch)?;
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
fn renamed(dir: &Path) -> SpoolConfig {
    let mut config = two_links(dir);
    config.links[0].name = "europe".to_owned();
    config.links.reverse();
    config
}

/// Delivers everything queued for a link and returns its lines. Checks that no sequence number repeats.
fn deliver(spool: &mut Spool, link: usize) -> BTreeSet<String> {
    let leases = spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap();

    let mut lines = Vec::new();
    let mut seen_ids = BTreeSet::new();
    for LeasedBatch { batch, .. } in &leases {
        batch.append_lines(&mut lines).unwrap();
        for part in &batch.parts {
            let is_new = seen_ids.insert((batch.label.as_ref().unwrap().epoch, part.seq));
            assert!(is_new);
        }
    }

    let result = spool.transact(|transaction| {
        for lease in &leases {
            transaction.settle(LinkIndex(link), lease.first..=lease.last, &Verdict::Delivered)?;
        }
        Ok(())
    });
    result.unwrap();

    String::from_utf8(lines).unwrap().lines().map(str::to_owned).collect()
}

/// The table that a page belongs to, and the number of bodies in the page.
fn content(db: &Connection, page: usize) -> (String, i64) {
    let sql =
        "SELECT name, (name = 'body') * CASE pagetype WHEN 'leaf' THEN ncell ELSE pagetype = 'overflow' END
               FROM dbstat WHERE pageno = ?1";
    db.query_row(sql, [page], |row| Ok((row.get(0)?, row.get(1)?))).unwrap_or_default()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn each_page_costs_only_the_lines_that_it_holds() {
    let base = tempfile::tempdir().unwrap();
    drop(filled(base.path()));
    let file = fs::read(base.path().join("spool.db")).unwrap();
    let healthy_db = Connection::open(base.path().join("spool.db")).unwrap();

    let mut failures = Vec::new();
    for page in 1..=file.len() / 4096 {
        let dir = tempfile::tempdir().unwrap();
        let mut corrupt_file = file.clone();
        corrupt_file[(page - 1) * 4096..][..4096].fill(0xa5);
        fs::write(dir.path().join("spool.db"), corrupt_file).unwrap();

        let mut spool = Spool::open(renamed(dir.path()), Wall(NOW_MS)).unwrap();
        if spool.records.salvages.is_empty() {
            begin_to_replace(&mut spool);
        }
        finish_salvage(&mut spool);

        let (table, bodies) = content(&healthy_db, page);
        for (link, name, step) in [(0, "archive", 1), (1, "europe", 2)] {
            let expected = lines_of_batches((0..BATCHES).step_by(step));
            let actual = deliver(&mut spool, link);
            let missing_lines = expected.difference(&actual).count();
            let extra_lines = actual.difference(&expected).count();

            let loss = spool.losses(Wall(0)).unwrap().into_iter().find(|loss| loss.link == name);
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

        assert!(spool.losses(Wall(0)).unwrap().iter().all(|loss| loss.lines > 0), "page {page}");
        assert_eq!(spool.report().unwrap().accepted.batches, i64::try_from(BATCHES).unwrap(), "page {page}");
        assert_eq!(Inspection::open(dir.path()).unwrap().verify().unwrap(), [""; 0], "page {page}");
    }

    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_loss_that_nothing_counts_any_more_is_listed() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    append_now(&mut spool, "a 1 1\n");

    for table in ["tally", "batch", "body"] {
        damage_table(&spool, dir.path(), table);
    }
    replace(&mut spool);

    let [loss] = &spool.losses(Wall(0)).unwrap()[..] else { panic!("no loss is listed") };
    assert_eq!((&*loss.reason, loss.lines), ("corrupt", 0));
}

#[test]
fn a_corrupt_loss_list_is_restored_from_the_counters() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    append_now(&mut spool, "a 1 1\nb 1 1\n");
    spool.transact(|transaction| transaction.drop_oldest(1, Wall(NOW_MS))).unwrap();

    damage_table(&spool, dir.path(), "loss");
    replace(&mut spool);

    let [loss] = &spool.losses(Wall(0)).unwrap()[..] else { panic!("no loss is listed") };
    assert_eq!((&*loss.link, &*loss.reason, loss.lines), ("eu", "spool_limit", 2));
}

/// The file rolls back to its last checkpoint, where rows and counters are consistent.
#[tokio::test]
async fn commits_that_a_corrupt_log_loses_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    spool.db.pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(())).unwrap();

    with_spool_thread(spool, async |handle| {
        append(&handle, "a 1 1\n").await;
        handle.inspect(|_| ()).await.unwrap();

        fs::write(dir.path().join("spool.db-wal"), "").unwrap();
        handle.inspect(replace).await.unwrap();
        handle.tick().await.unwrap();

        let losses = handle.inspect(|spool| spool.losses(Wall(0)).unwrap()).await.unwrap();
        assert_eq!(
            losses.iter().map(|loss| (&*loss.reason, loss.lines)).collect::<Vec<_>>(),
            [("corrupt", 0)]
        );
    })
    .await;
}

/// Copies the files of an open spool, as a kill would leave them. Optionally corrupts the WAL at an offset.
fn killed(dir: &Path, corrupt_offset: Option<usize>) -> tempfile::TempDir {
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
fn a_log_that_is_corrupt_after_a_kill_is_listed_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    for _ in 0..20 {
        append_now(&mut spool, "a 1 1\n");
    }
    let last_commit_offset = usize::try_from(spool.disk.file.wal_bytes()).unwrap();
    append_now(&mut spool, "torn 1 1\n");

    let assert_loss_count = |corrupt_offset, losses| {
        let first = killed(dir.path(), corrupt_offset);
        let spool = Spool::open(config(first.path()), Wall(NOW_MS)).unwrap();
        let second = killed(first.path(), None);
        for spool in [spool, Spool::open(config(second.path()), Wall(2 * NOW_MS)).unwrap()] {
            assert_eq!(spool.losses(Wall(0)).unwrap().len(), losses, "{corrupt_offset:?}");
        }
    };
    assert_loss_count(Some(0), 1);
    assert_loss_count(Some(last_commit_offset / 2), 1);
    assert_loss_count(Some(last_commit_offset), 0);

    // The WAL starts over, leaving stale frames after the new ones.
    spool.db.pragma(None, "wal_checkpoint", "RESTART", |_| Ok(())).unwrap();
    append_now(&mut spool, "b 1 1\n");
    assert_loss_count(None, 0);
}

#[test]
fn batches_with_corrupt_deliveries_follow_match() {
    for is_removed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut both_links = two_links(dir.path());
        both_links.links[1].takes = topology::model::LinkFilter::from_stored("m*").unwrap();
        both_links.link_sets[0].links = vec![LINK];

        let mut spool = Spool::open(both_links.clone(), Wall(0)).unwrap();
        append_now(&mut spool, "web.a 1 1\n");
        let sealed = raw("m1 1 1\nm2 1 1\n").seal(1);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        drop(spool);

        let mut spool =
            Spool::open(if is_removed { config(dir.path()) } else { both_links }, Wall(0)).unwrap();
        damage_table(&spool, dir.path(), "delivery");
        replace(&mut spool);

        let links = spool.report().unwrap().links;
        assert_eq!([links[0].backlog.lines, links[1].backlog.lines], [1, 2]);
        assert_eq!(spool.losses(Wall(0)).unwrap(), []);
    }
}

#[test]
fn the_size_of_a_batch_in_the_file_is_roughly_known() {
    const ROWS: i64 = 500;
    for bytes in [90, 700, 1300, 2100, 4050, 4100, 6000, 20_000] {
        let db = Connection::open_in_memory().unwrap();
        db.execute("CREATE TABLE body (id INTEGER PRIMARY KEY, bytes BLOB NOT NULL)", []).unwrap();
        for _ in 0..ROWS {
            db.execute("INSERT INTO body (bytes) VALUES (zeroblob(?1))", [bytes]).unwrap();
        }

        // The rows of a batch in the other tables have about 120 bytes.
        let actual_bytes = sqlite::page_counts(&db).unwrap().0 * PAGE_BYTES + 120 * ROWS.unsigned_abs();
        let estimated_bytes = Amount { batches: ROWS, lines: 0, bytes: ROWS * bytes }.file_bytes();
        let ratio = estimated_bytes as f64 / actual_bytes as f64;
        assert!((0.65..1.5).contains(&ratio), "{bytes} bytes: {ratio}");
    }
}
