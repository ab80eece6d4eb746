//! The spool replaces a corrupt file and copies its batches in slices. A crash may happen between any two
//! steps.

use std::fs;
use std::os::unix::fs::FileExt;

use super::faults::{append_text, corrupt_table, two_link_config};
use super::*;
use crate::salvage::steps::run_salvage_step;

const BATCH_COUNT: usize = 20;

fn metric_line(number: usize) -> String {
    format!("m{number} 1 1\n")
}

/// A spool with single-line batches queued for two links.
fn spool_with_backlog(dir: &Path) -> Spool {
    let mut spool = Spool::open(two_link_config(dir), WallTime(0)).unwrap();
    for number in 0..BATCH_COUNT {
        append_text(&mut spool, &metric_line(number));
    }
    spool
}

/// Leases everything queued for a link and returns its lines in order.
fn lease_all_lines(spool: &mut Spool, link: usize) -> String {
    let mut lines = Vec::new();
    while spool.store.backlog.links[link]
        .leases
        .has_leasable_batch(Lane::Backlog)
    {
        for lease in spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap() {
            lease.batch.append_lines(&mut lines).unwrap();
        }
    }
    String::from_utf8(lines).unwrap()
}

fn assert_all_queued(spool: &mut Spool, numbers: impl Iterator<Item = usize>) {
    let expected: String = numbers.map(metric_line).collect();
    for link in 0..2 {
        assert_eq!(lease_all_lines(spool, link), expected);
        let report = &spool.report().unwrap().links[link];
        let lines = i64::try_from(expected.lines().count()).unwrap();
        assert_eq!((report.backlog.lines, report.dropped_lines()), (lines, 0));
    }

    assert_eq!(
        ReadOnlySpool::open(&spool.store.config.dir)
            .unwrap()
            .verify()
            .unwrap(),
        [""; 0]
    );
}

/// Leases and confirms everything queued for the first link.
fn deliver_backlog(spool: &mut Spool) {
    for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
        finish_lease(spool, LINK, lease.first, &DeliveryOutcome::Delivered);
    }
}

/// The salvaged batches are requeued, so the first link rewinds to them. The later batches are still cached for the
/// other link.
#[test]
fn a_batch_that_was_delivered_during_a_salvage_is_not_leased_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_backlog(dir.path());
    deliver_backlog(&mut spool);
    corrupt_table(&spool, dir.path(), "delivery");

    begin_salvage(&mut spool);
    append_text(&mut spool, &metric_line(BATCH_COUNT));
    deliver_backlog(&mut spool);
    finish_salvage(&mut spool);

    let old_lines: String = (0..BATCH_COUNT).map(metric_line).collect();
    assert_eq!(lease_all_lines(&mut spool, 0), old_lines);
    assert_eq!(lease_all_lines(&mut spool, 1), old_lines + &metric_line(BATCH_COUNT));
}

#[test]
fn a_salvage_continues_after_a_crash_between_any_two_slices() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_backlog(dir.path());
    begin_salvage(&mut spool);

    let mut restarts = 0;
    while !spool.store.table_cache.salvages.is_empty() {
        let backlog = spool.report().unwrap().links[0].backlog.lines;
        assert_eq!(
            backlog,
            i64::try_from(BATCH_COUNT + restarts).unwrap(),
            "batches that are not copied yet count"
        );

        assert!(run_salvage_step(&mut spool.store, WallTime(0)).unwrap());
        drop(spool);
        spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
        append_text(&mut spool, &metric_line(BATCH_COUNT + restarts));
        restarts += 1;
    }

    assert!(restarts > 5, "{restarts}");
    assert_all_queued(&mut spool, 0..BATCH_COUNT + restarts);
}

/// The spool renames the corrupt file, then its WAL, and then moves the new file into place.
#[test]
fn a_replacement_continues_after_a_crash_between_any_two_of_its_steps() {
    for steps in 0..=2 {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = spool_with_backlog(dir.path());
        begin_salvage(&mut spool);
        let corrupt_path = spool.store.table_cache.salvages[0].path().to_owned();
        drop(spool);

        // Restores the files to the state in which the crash left them.
        let path = |name: &str| dir.path().join(name);
        fs::rename(path("spool.db"), path("spool.db.replacement")).unwrap();
        if steps == 1 {
            // Even an empty WAL must not be left next to the new file.
            fs::write(path("spool.db-wal"), "").unwrap();
        }
        if steps == 0 {
            fs::rename(&corrupt_path, path("spool.db")).unwrap();
        }

        let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
        let expected_salvages = if steps == 0 { 0 } else { 1 };
        assert_eq!(spool.store.table_cache.salvages.len(), expected_salvages);
        finish_salvage(&mut spool);
        assert_all_queued(&mut spool, 0..BATCH_COUNT);
    }
}

/// The first page lists the tables and identifies the file as a spool.
#[test]
fn a_corrupt_first_page_loses_no_batches() {
    let dir = tempfile::tempdir().unwrap();
    let spool = spool_with_backlog(dir.path());
    let damage = |dir: &Path| {
        let file = fs::OpenOptions::new().write(true).open(dir.join("spool.db")).unwrap();
        file.write_all_at(&[0xa5; 4096], 0).unwrap();
    };

    // This write changes the first page, so the WAL contains a copy of it. The copied files simulate a power failure.
    spool
        .store
        .db
        .pragma_update(None, "user_version", schema::VERSION)
        .unwrap();
    let copy = tempfile::tempdir().unwrap();
    for name in ["spool.db", "spool.db-wal"] {
        fs::copy(dir.path().join(name), copy.path().join(name)).unwrap();
    }
    drop(spool);

    for (dir, salvages) in [(copy, 0), (dir, 1)] {
        damage(dir.path());
        let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
        assert_eq!(spool.store.table_cache.salvages.len(), salvages);
        finish_salvage(&mut spool);
        assert_all_queued(&mut spool, 0..BATCH_COUNT);
    }
}

/// A full disk has space for only a part of the copy. The batches that the links drain make space for the
/// next part.
#[test]
#[ignore = "slow; tests/run includes it"]
fn on_a_full_disk_a_salvage_continues_as_the_links_drain() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..2000 {
        append_text(&mut spool, &faults::incompressible_lines(number));
    }
    begin_salvage(&mut spool);
    spool.store.db.pragma_update(None, "max_page_count", 1000).unwrap();

    let mut delivered_lines = 0;
    let mut waits = 0;
    while !spool.store.table_cache.salvages.is_empty()
        || spool.store.backlog.links[0].leases.has_leasable_batch(Lane::Backlog)
    {
        while run_salvage_step(&mut spool.store, WallTime(0)).unwrap() {}
        if !spool.store.table_cache.salvages.is_empty() {
            waits += 1;
        }

        let leases = spool.lease(LINK, Lane::Backlog, 1 << 30).unwrap();
        assert!(!leases.is_empty(), "no batch can be leased");
        for lease in leases {
            delivered_lines += lease.batch.line_count();
            finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::Delivered);
        }
    }

    assert_eq!(delivered_lines, 2000 * 200);
    assert!(waits > 1, "{waits}");
    let link = &spool.report().unwrap().links[0];
    assert_eq!((link.backlog.lines, link.delivered.lines, link.dropped_lines()), (0, 2000 * 200, 0));
}

/// The loss is recorded even if the tallies are corrupt and no longer show what was accepted.
#[test]
fn a_loss_is_listed_even_if_the_counters_are_lost() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_backlog(dir.path());

    spool
        .store
        .db
        .execute_batch("DELETE FROM body WHERE id = 10; DELETE FROM tally")
        .unwrap();
    replace_and_salvage(&mut spool);

    let lost_lines: i64 = spool.losses(WallTime(0)).unwrap().iter().map(|loss| loss.lines).sum();
    assert_eq!(lost_lines, 2, "one line for each of two links");
}

/// If the receipt never reached the sender, it may still have the batch.
#[test]
fn a_batch_lost_here_is_accepted_again() {
    for peer_batch in [peer_batches::peer_batch("hub", true), peer_batches::peer_batch("new", false)] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
        spool
            .transact(|transaction| transaction.append_peer_batch(&peer_batch))
            .unwrap();

        spool.store.db.execute("DELETE FROM body", []).unwrap();
        replace_and_salvage(&mut spool);

        for expected in [PeerBatchOutcome::New, PeerBatchOutcome::Duplicate] {
            assert_eq!(
                spool
                    .transact(|transaction| transaction.append_peer_batch(&peer_batch))
                    .unwrap(),
                expected
            );
        }
    }
}

/// When the spool opens a file with a backlog, nothing else reads the tally. So the spool must check the
/// tally explicitly.
#[test]
fn corrupt_counters_are_found_at_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");

    let page: u64 = spool
        .store
        .db
        .query_row("SELECT rootpage FROM sqlite_schema WHERE name = 'tally'", [], |row| row.get(0))
        .unwrap();
    drop(spool);
    let file = fs::File::options()
        .write(true)
        .open(dir.path().join("spool.db"))
        .unwrap();
    file.write_all_at(&[0xa5; 4096], (page - 1) * 4096).unwrap();

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    while run_salvage_step(&mut spool.store, WallTime(0)).unwrap() {}
    assert_eq!(spool.report().unwrap().links[0].backlog.lines, 1);
}

/// The batch is already in the loss list, and no other node will send it.
#[test]
fn a_batch_lost_here_does_not_count_as_missing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for seq in 1..=3 {
        let mut peer_batch = peer_batches::peer_batch("web", true);
        peer_batch.id.seq = seq;
        spool
            .transact(|transaction| transaction.append_peer_batch(&peer_batch))
            .unwrap();
    }

    spool.store.db.execute("DELETE FROM body WHERE id = 2", []).unwrap();
    replace_and_salvage(&mut spool);

    assert_eq!(spool.report().unwrap().missing["web"], 0);
}
