//! Failure cases: a foreign file, a second owner, a corrupt file, a truncated WAL, and a spool at its limits.

use std::fs;
use std::os::unix::fs::FileExt;

use super::*;

fn open_error(dir: &Path) -> String {
    match Spool::open(one_link_config(dir), WallTime(0)) {
        Ok(_) => panic!("the spool opened without an error"),
        Err(error) => error.to_string(),
    }
}

/// Lines that do not compress well, so that they fill pages.
pub(super) fn incompressible_lines(number: usize) -> String {
    (0..200)
        .map(|line| {
            let value = (number as u64 * 1000 + line).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            format!("noise.m{value:x} {value} {line}\n")
        })
        .collect()
}

pub(super) fn append_text(spool: &mut Spool, lines: &str) {
    let sealed = raw_batch(lines).seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

#[test]
fn every_commit_is_fsynced() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let pragma = |name| {
        spool
            .store
            .db
            .pragma_query_value(None, name, |row| row.get::<_, rusqlite::types::Value>(0))
            .unwrap()
    };

    assert_eq!(pragma("journal_mode"), rusqlite::types::Value::Text("wal".to_owned()));
    assert_eq!(pragma("synchronous"), rusqlite::types::Value::Integer(2), "FULL");
    assert_eq!(pragma("auto_vacuum"), rusqlite::types::Value::Integer(2), "INCREMENTAL");
}

#[test]
fn a_second_owner_gets_an_error_that_names_the_first() {
    let dir = tempfile::tempdir().unwrap();
    let _first = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    let error = open_error(dir.path());
    assert!(error.contains(&format!("is in use by process {}", std::process::id())), "{error}");
    assert!(error.contains("spool.dir"), "{error}");
}

#[test]
fn a_file_of_another_program_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("spool.db");
    let foreign_db = Connection::open(&path).unwrap();
    foreign_db.execute_batch("CREATE TABLE photos (id INTEGER)").unwrap();
    drop(foreign_db);
    let before = fs::read(&path).unwrap();

    let error = open_error(dir.path());
    assert!(error.contains("is not a packetboat spool"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), before);

    fs::write(&path, "a letter to my aunt").unwrap();
    assert!(open_error(dir.path()).contains("is not a packetboat spool"));
}

#[test]
fn a_file_with_a_newer_schema_is_left_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    drop(Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap());
    let path = dir.path().join("spool.db");
    let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
    let user_version_offset = 60;
    file.write_all_at(&[0, 0, 0, 99], user_version_offset).unwrap();
    drop(file);
    let before = fs::read(&path).unwrap();

    let error = open_error(dir.path());
    assert!(error.contains("schema version 99") && error.contains("reinstall the newer release"), "{error}");
    assert_eq!(fs::read(&path).unwrap(), before);
}

#[test]
fn an_unwritable_directory_is_named_in_the_error() {
    // Nobody can create a directory in sysfs, not even root.
    let error = open_error(Path::new("/sys/packetboat"));
    assert!(error.contains("/sys/packetboat cannot be written"), "{error}");
    assert!(error.contains("must be owned by the user"), "{error}");
}

#[test]
fn a_file_in_place_of_the_directory_is_named_in_the_error() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("spool");
    fs::write(&path, "").unwrap();

    for path in [path.clone(), path.join("below")] {
        let error = open_error(&path);
        assert!(error.contains(&format!("{} is not a directory", path.display())), "{error}");
    }
}

#[test]
fn an_interrupted_creation_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("spool.db.new"), "half a file").unwrap();
    fs::write(dir.path().join("spool.db"), "").unwrap();

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
}

/// The test overwrites pages in different places of the file. The spool continues with the batches that it
/// can still read, and loses none that arrive afterwards.
#[tokio::test]
async fn a_corrupt_file_is_set_aside_and_salvaged() {
    // The first pages are the table roots. Corruption there may lose every batch.
    for (damaged_page, max_lost_batches) in [(1, 100), (7, 100), (40, 20), (90, 20), (200, 20)] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
        for number in 0..100 {
            append_text(&mut spool, &incompressible_lines(number));
        }
        drop(spool);

        let file = fs::OpenOptions::new()
            .write(true)
            .open(dir.path().join("spool.db"))
            .unwrap();
        file.write_all_at(&[0xa5; 3 * 4096], damaged_page * 4096).unwrap();

        let spool = Spool::open(one_link_config(dir.path()), WallTime(1_700_000_000_000)).unwrap();
        let delivered_text = with_spool_thread(spool, async |handle| {
            append_via_handle(&handle, "after.the.damage 1 1\n").await;
            drain_first_link(&handle).await
        })
        .await;

        assert!(delivered_text.contains("after.the.damage 1 1\n"), "page {damaged_page}");
        let lost_lines = 100 * 200 + 1 - delivered_text.lines().count();
        assert!(lost_lines <= max_lost_batches * 200, "page {damaged_page}: {lost_lines} lines are lost");
    }
}

pub(super) fn two_link_config(dir: &Path) -> SpoolConfig {
    let mut config = one_link_config(dir);
    config
        .links
        .push(SpoolLinkConfig { name: "archive".to_owned(), ..SpoolLinkConfig::default() });
    config.link_sets = vec![
        LinkSet { queue: 0, links: vec![LINK, LinkIndex(1)] },
        LinkSet { queue: 0, links: vec![LinkIndex(1)] },
    ];
    config
}

/// Writes a spool of twenty batches. One of them was dropped at a limit, for both links. The first link has
/// delivered five of the others and set two aside. The second link still needs all nineteen.
fn create_spool_with_history(dir: &Path) {
    let mut spool = Spool::open(two_link_config(dir), WallTime(0)).unwrap();
    for number in 0..20 {
        append_text(&mut spool, &incompressible_lines(number));
    }
    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();

    for number in 0..7 {
        let leases = spool.lease(LINK, Lane::Backlog, 1).unwrap();
        let outcome = if number < 5 {
            DeliveryOutcome::Delivered
        } else {
            DeliveryOutcome::SetAside("disliked".to_owned())
        };
        finish_lease(&mut spool, LINK, leases[0].first, &outcome);
    }
}

/// The tallies must balance whichever page is corrupt, even a page of `tally` itself (I3).
#[test]
#[ignore = "slow; tests/run includes it"]
fn after_a_salvage_the_counters_balance() {
    let dir = tempfile::tempdir().unwrap();
    create_spool_with_history(dir.path());
    let file = fs::read(dir.path().join("spool.db")).unwrap();

    let mut pages_with_loss = 0;
    let mut lost_counters = 0;
    for page in 1..file.len() / 4096 {
        let dir = tempfile::tempdir().unwrap();
        let mut corrupt_file = file.clone();
        corrupt_file[page * 4096..][..4096].fill(0xa5);
        fs::write(dir.path().join("spool.db"), corrupt_file).unwrap();

        let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
        replace_and_salvage(&mut spool);

        let report = spool.report().unwrap();
        for link in &report.links {
            let dropped_lines: i64 = link.dropped_lines();
            let accounted_lines =
                link.delivered.lines + link.backlog.lines + link.set_aside.lines + dropped_lines;
            assert_eq!(
                accepted_lines(&spool, &link.name),
                accounted_lines,
                "page {page}, link {}: {link:?}",
                link.name
            );
            if report.accepted.lines != accounted_lines {
                lost_counters += 1;
            }
        }
        assert_eq!(ReadOnlySpool::open(dir.path()).unwrap().verify().unwrap(), [""; 0], "page {page}");
        if report
            .links
            .iter()
            .any(|link| link.dropped(DropReason::Corrupt).lines > 0)
        {
            pages_with_loss += 1;
        }
    }

    assert!(pages_with_loss > 20, "most pages hold lines: {pages_with_loss}");
    assert!(lost_counters <= 1, "only a corrupt tally page loses counters: {lost_counters}");
}

fn accepted_lines(spool: &Spool, link: &str) -> i64 {
    let sql =
        "SELECT sum(lines) FROM tally JOIN link ON link.id = link WHERE name = ?1 AND reason = 'accepted'";
    spool
        .store
        .db
        .query_row(sql, [link], |row| row.get::<_, Option<i64>>(0))
        .unwrap()
        .unwrap_or(0)
}

/// The bytes of the batch are gone, but the rest of the file still shows how many lines it had.
#[test]
fn a_batch_lost_to_a_corrupt_file_counts_as_dropped() {
    let dir = tempfile::tempdir().unwrap();
    create_spool_with_history(dir.path());
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    spool.store.db.execute("DELETE FROM body WHERE id = 10", []).unwrap();
    let before = spool.report().unwrap();

    replace_and_salvage(&mut spool);

    let after = spool.report().unwrap();
    for (before, after) in before.links.iter().zip(&after.links) {
        let loss = after.dropped(DropReason::Corrupt);
        assert_eq!((loss.batches, loss.lines), (1, 200), "{}", after.name);
        assert_eq!(after.backlog.lines, before.backlog.lines - 200);
        assert_eq!(after.backlog.bytes, before.backlog.bytes - loss.bytes);
        assert_eq!((after.delivered, after.set_aside), (before.delivered, before.set_aside));
    }
    assert_eq!(after.accepted, before.accepted);
}

/// Batch ids can have huge gaps: an old set-aside batch keeps its id while most later batches are deleted.
#[test]
fn a_salvage_skips_large_gaps_between_ids() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 1..=2 {
        append_text(&mut spool, &format!("m{number} 1 1\n"));
    }

    spool.store.db.pragma_update(None, "foreign_keys", false).unwrap();
    for (table, column) in [("body", "id"), ("batch", "id"), ("delivery", "batch")] {
        let sql = format!("UPDATE {table} SET {column} = 1 << 60 WHERE {column} = 2");
        assert_eq!(spool.store.db.execute(&sql, []).unwrap(), 1);
    }

    replace_and_salvage(&mut spool);
    assert_eq!(spool.report().unwrap().links[0].backlog.lines, 2);
}

/// Overwrites the root page of a table while the spool stays open.
pub(super) fn corrupt_table(spool: &Spool, dir: &Path, table: &str) {
    spool
        .store
        .db
        .pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(()))
        .unwrap();
    let sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?1";
    let root_page: u64 = spool.store.db.query_row(sql, [table], |row| row.get(0)).unwrap();

    let file = fs::OpenOptions::new().write(true).open(dir.join("spool.db")).unwrap();
    file.write_all_at(&[0xa5; 4096], (root_page - 1) * 4096).unwrap();
}

/// One link has delivered a batch that another link still needs. If the salvage cannot determine which link delivered
/// it, the batch is requeued for both. The agent leases it again without a restart, but never twice at the same time.
#[test]
fn after_a_salvage_requeued_batches_are_leased_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 1..=3 {
        append_text(&mut spool, &format!("m{number} 1 1\n"));
    }

    let leases = spool.lease(LINK, Lane::Backlog, 1).unwrap();
    finish_lease(&mut spool, LINK, leases[0].first, &DeliveryOutcome::Delivered);
    let in_flight = spool.lease(LINK, Lane::Backlog, 1).unwrap();
    assert_eq!((in_flight[0].first.0, in_flight[0].last.0), (2, 2));
    let archive_batch = raw_batch("m4 1 1\n").seal(1);
    spool
        .transact(|transaction| transaction.append(&archive_batch))
        .unwrap();

    corrupt_table(&spool, dir.path(), "delivery");
    replace_and_salvage(&mut spool);

    let mut lease_all_rows = |link: usize| {
        let mut rows = Vec::new();
        while spool.store.backlog.links[link]
            .leases
            .has_leasable_batch(Lane::Backlog)
        {
            for lease in spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap() {
                rows.extend(lease.first.0..=lease.last.0);
            }
        }
        rows
    };
    assert_eq!(lease_all_rows(0), [1, 3, 4]);
    assert_eq!(lease_all_rows(1), [1, 2, 3, 4]);

    spool.store.backlog.release_leases(LINK, &in_flight);
    let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();
    assert_eq!((leases.len(), leases[0].first.0, leases[0].last.0), (1, 2, 2));
    assert!(!spool.store.backlog.links[0].leases.has_leasable_batch(Lane::Backlog));
}

/// An outcome may still be on its way to the spool thread while the file is replaced, or while a limit drops
/// batches.
#[test]
fn a_confirmed_batch_is_neither_leased_nor_dropped_before_the_outcome_is_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();
    let rows = spool.store.backlog.links[0]
        .leases
        .end_lease(lease_key(leases[0].first))
        .unwrap();

    replace_and_salvage(&mut spool);
    assert_eq!(spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().len(), 0);

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    spool
        .transact(|transaction| transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered))
        .unwrap();
    let link = &spool.report().unwrap().links[0];
    assert_eq!((link.delivered.lines, link.dropped(DropReason::SpoolLimit).lines), (1, 0));

    append_text(&mut spool, "b 1 1\n");
    assert_eq!(spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().len(), 1);
}

/// Drains the first link to the end and returns the lines that it got.
async fn drain_first_link(handle: &SpoolHandle) -> String {
    while handle
        .run_on_thread(|spool| !spool.store.table_cache.salvages.is_empty())
        .await
        .unwrap()
    {}
    let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
    let mut lines = String::new();
    while handle.leases(LINK).has_leasable_batch(Lane::Backlog) || !lines.contains("after.the.damage") {
        let lease = source.lease().await.unwrap();
        lines.push_str(&lease_text(&lease));
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
    }
    lines
}

/// After a power failure, the WAL may end at any byte. Every batch committed before that byte survives, in order.
#[test]
fn the_wal_may_be_truncated_at_any_byte() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..10 {
        append_text(&mut spool, &format!("m{number} 1 1\n"));
    }
    let database = fs::read(dir.path().join("spool.db")).unwrap();
    let wal = fs::read(dir.path().join("spool.db-wal")).unwrap();

    let mut previous_batches = 0;
    for wal_bytes in (0..=wal.len()).step_by(997).chain([wal.len()]) {
        let copy = tempfile::tempdir().unwrap();
        fs::write(copy.path().join("spool.db"), &database).unwrap();
        fs::write(copy.path().join("spool.db-wal"), &wal[..wal_bytes]).unwrap();

        let mut spool = Spool::open(one_link_config(copy.path()), WallTime(0)).unwrap();
        let batches = usize::try_from(spool.report().unwrap().accepted.batches).unwrap();
        assert!(batches >= previous_batches, "cut at {wal_bytes}");
        previous_batches = batches;

        let mut lines = Vec::new();
        for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
            lease.batch.append_lines(&mut lines).unwrap();
        }
        let expected: String = (0..batches).map(|number| format!("m{number} 1 1\n")).collect();
        assert_eq!(String::from_utf8(lines).unwrap(), expected, "cut at {wal_bytes}");
    }
    assert_eq!(previous_batches, 10);
}

#[test]
fn incorrect_counters_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    let verify = || ReadOnlySpool::open(dir.path()).unwrap().verify().unwrap();
    assert_eq!(verify(), [""; 0]);

    spool
        .store
        .db
        .execute("UPDATE tally SET lines = 7 WHERE reason = 'backlog'", [])
        .unwrap();
    let errors = verify();
    assert_eq!(errors.len(), 2);
    assert_eq!(
        errors[1],
        "link eu: the accepted line count is 1, but delivered, dropped and stored lines add up to 7"
    );
    assert!(errors[0].starts_with("link eu, backlog: found 1 line in 1 batch"), "{errors:?}");
    assert!(errors[0].contains("but the counters show 7 lines"), "{errors:?}");
}

#[test]
fn a_spool_at_its_limit_rejects_until_it_is_drained() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.max_size_bytes = Some(4 << 20);
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    let mut number = 0;
    while !spool.store.space.is_full() {
        append_text(&mut spool, &incompressible_lines(number));
        number += 1;
        assert!(number < 10_000, "the spool never fills up");
    }

    loop {
        let leases = spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap();
        if leases.is_empty() {
            break;
        }
        for lease in leases {
            finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::Delivered);
        }
    }
    assert!(!spool.store.space.is_full());
    assert_eq!(spool.report().unwrap().links[0].backlog, Default::default());
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn drop_oldest_drops_and_counts_the_oldest_batch_without_a_lease() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.max_size_bytes = Some(4 << 20);
    config.when_full = OverflowPolicy::DropOldest;
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_text(&mut spool, "leased.first 1 1\n");
    let leases = spool.lease(LINK, Lane::Backlog, 1).unwrap();

    for number in 0..1000 {
        let sealed = raw_batch(&incompressible_lines(number)).seal(0);
        ingest(&mut spool, &sealed);
        assert!(spool.store.usage().unwrap().pages_bytes < 4 << 20);
    }

    let report = spool.report().unwrap();
    let link = &report.links[0];
    assert!(link.dropped(DropReason::SpoolLimit).lines > 0);
    assert_eq!(
        report.accepted.lines,
        link.backlog.lines + link.dropped(DropReason::SpoolLimit).lines,
        "the counters balance"
    );
    assert!(!spool.store.space.is_full());

    // The leased batch is still there, and its receipt counts.
    finish_lease(&mut spool, LINK, leases[0].first, &DeliveryOutcome::Delivered);
    assert_eq!(spool.report().unwrap().links[0].delivered.lines, 1);
}

#[test]
fn a_late_receipt_for_a_dropped_batch_counts_it_as_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    append_text(&mut spool, "b 2 2\n");
    let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    assert_eq!(
        spool.report().unwrap().links[0].dropped(DropReason::SpoolLimit).lines,
        1,
        "the limit drops leased batches only if no others are left"
    );

    finish_lease(&mut spool, LINK, leases[0].first, &DeliveryOutcome::Delivered);
    let report = spool.report().unwrap();
    assert_eq!(report.links[0].dropped(DropReason::SpoolLimit).lines, 0);
    assert_eq!(report.links[0].delivered.lines, 2);
}

/// A failed transaction must leave nothing behind in memory either.
#[test]
fn a_failed_transaction_changes_nothing_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();

    let result = spool.transact(|transaction| {
        transaction.drop_oldest(1, WallTime(0))?;
        Err::<(), _>(rusqlite::Error::QueryReturnedNoRows)
    });
    assert!(result.is_err());
    assert_eq!(spool.store.backlog.dropped_while_leased().len(), 0);

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    let rows = spool.store.backlog.links[0]
        .leases
        .end_lease(lease_key(leases[0].first))
        .unwrap();
    let outcome = DeliveryOutcome::Delivered;
    let result = spool.transact(|transaction| {
        transaction.apply_outcome(LINK, rows.clone(), &outcome)?;
        Err::<(), _>(rusqlite::Error::QueryReturnedNoRows)
    });
    assert!(result.is_err());

    spool
        .transact(|transaction| transaction.apply_outcome(LINK, rows, &outcome))
        .unwrap();
    assert_eq!(spool.report().unwrap().links[0].delivered.lines, 1);
    assert_eq!(spool.store.backlog.dropped_while_leased().len(), 0);
}

#[test]
fn a_batch_dropped_while_leased_is_forgotten_on_release() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    append_text(&mut spool, "b 2 2\n");
    let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    assert_eq!(
        spool.store.backlog.dropped_while_leased().len(),
        1,
        "a receipt for the dropped batch may still come"
    );

    spool.store.backlog.release_leases(LINK, &leases);
    assert_eq!(
        spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().len(),
        1,
        "only the other batch is leased"
    );
    assert_eq!(spool.store.backlog.dropped_while_leased().len(), 0);
    let report = spool.report().unwrap();
    assert_eq!(
        (report.links[0].dropped(DropReason::SpoolLimit).lines, report.links[0].backlog.lines),
        (1, 1)
    );
}

#[test]
fn a_link_at_its_own_limit_drops_only_its_own_oldest_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut both_links = one_link_config(dir.path());
    both_links.links.push(SpoolLinkConfig {
        name: "archive".to_owned(),
        max_size_bytes: Some(20_000),
        ..SpoolLinkConfig::default()
    });
    both_links.link_sets = vec![LinkSet { queue: 0, links: vec![LINK, LinkIndex(1)] }];
    let mut spool = Spool::open(both_links, WallTime(0)).unwrap();
    let append = |spool: &mut Spool, number| {
        let sealed = raw_batch(&incompressible_lines(number)).seal(0);
        ingest(spool, &sealed);
    };

    for number in 0..50 {
        append(&mut spool, number);
    }
    let report = spool.report().unwrap();
    assert_eq!(report.links[0].backlog.batches, 50);
    let archive = &report.links[1];
    assert!(archive.dropped(DropReason::LinkLimit).batches > 0);
    assert_eq!(archive.backlog.batches + archive.dropped(DropReason::LinkLimit).batches, 50);

    // An operator moves the other backlog here, and the next append must not drop it.
    drop(spool);
    let mut archive_only = one_link_config(dir.path());
    archive_only.links = vec![SpoolLinkConfig {
        name: "archive".to_owned(),
        max_size_bytes: Some(20_000),
        ..SpoolLinkConfig::default()
    }];
    let mut spool = Spool::open(archive_only, WallTime(0)).unwrap();

    super::change::run_change(
        &mut spool,
        super::change::command_for_link("eu", SpoolChangeAction::MoveTo("archive".to_owned())),
    );
    append(&mut spool, 50);
    let archive = &spool.report().unwrap().links[1];
    assert!(archive.backlog.batches > 45, "{archive:?}");
}
