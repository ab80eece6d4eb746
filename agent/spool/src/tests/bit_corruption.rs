//! Single-bit corruption, most of which SQLite does not detect.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::FileExt;

use super::change::{assert_consistent, run_change, take_ready_rows};
use super::faults::{append_text, two_link_config};
use super::hold::{deliver_all, replay_command, with_hold};
use super::*;

const BATCH_COUNT: usize = 100;
const LINES_PER_BATCH: usize = 10;
/// An upper bound on the batch bodies per page.
const MAX_BATCHES_PER_PAGE: usize = 40;

fn generate_batch(number: usize) -> String {
    (0..LINES_PER_BATCH)
        .map(|line| format!("m{number}.{line} 1 1\n"))
        .collect()
}

/// Drains the spool and runs maintenance until no more batches appear. Returns the number of distinct lines.
async fn drain_and_count_lines(spool: Spool) -> usize {
    let lease = |spool: &mut Spool| spool.lease(LINK, Lane::Backlog, usize::MAX);
    with_spool_thread(spool, async |handle| {
        let mut lines = BTreeSet::new();
        for _ in 0..5 {
            while handle
                .run_on_thread(|spool| !spool.store.table_cache.salvages.is_empty())
                .await
                .unwrap()
            {}

            loop {
                let leases = handle.read(lease).await.unwrap();
                if leases.is_empty() {
                    break;
                }
                for LeasedBatch { first, batch, .. } in leases {
                    lines.extend(batch_text(&batch).lines().map(str::to_owned));
                    handle
                        .end_lease(LINK, lease_key(first), DeliveryOutcome::Delivered)
                        .unwrap();
                }
            }

            handle.tick().await.unwrap();
        }
        lines.len()
    })
    .await
}

/// A flipped bit may change a value, a length, a row's number, or the order of rows.
#[tokio::test]
async fn a_flipped_bit_costs_no_more_than_its_page() {
    let base = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(base.path()), WallTime(0)).unwrap();
    for number in 0..BATCH_COUNT {
        append_text(&mut spool, &generate_batch(number));
    }
    drop(spool);
    let file = fs::read(base.path().join("spool.db")).unwrap();

    let mut random_state = 1_u64;
    for _ in 0..test_support::scaled_cases(300) {
        // A linear congruential generator, so that every run flips the same bits.
        random_state = random_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        let bit = usize::try_from(random_state >> 20).unwrap() % (8 * file.len());

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("spool.db");
        fs::write(&path, &file).unwrap();
        let byte = [file[bit / 8] ^ (1 << (bit % 8))];
        fs::File::options()
            .write(true)
            .open(&path)
            .unwrap()
            .write_all_at(&byte, (bit / 8) as u64)
            .unwrap();

        let spool = match Spool::open(one_link_config(dir.path()), WallTime(1_700_000_000_000)) {
            Ok(spool) => spool,
            Err(error) => panic!("bit {bit}: {error}"),
        };
        let lines = drain_and_count_lines(spool).await;
        assert!(
            lines >= (BATCH_COUNT - MAX_BATCHES_PER_PAGE) * LINES_PER_BATCH,
            "bit {bit} of page {}: {lines} lines",
            bit / 8 / 4096 + 1
        );
    }
}

/// SQLite treats a corrupt column name as a different column.
#[tokio::test]
async fn a_column_with_a_corrupt_name_costs_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..BATCH_COUNT {
        append_text(&mut spool, &generate_batch(number));
    }
    drop(spool);

    let path = dir.path().join("spool.db");
    let mut file = fs::read(&path).unwrap();
    let name_offset = file[..4096]
        .windows(10)
        .position(|text| text == b"bytes BLOB")
        .unwrap();
    file[name_offset] ^= 1;
    fs::write(&path, file).unwrap();

    let spool = Spool::open(one_link_config(dir.path()), WallTime(1_700_000_000_000)).unwrap();
    assert_eq!(drain_and_count_lines(spool).await, BATCH_COUNT * LINES_PER_BATCH);
}

#[test]
fn the_schema_fits_into_the_first_page() {
    const LEAF: u8 = 13;
    let dir = tempfile::tempdir().unwrap();
    drop(Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap());
    assert_eq!(fs::read(dir.path().join("spool.db")).unwrap()[100], LEAF);
}

/// A cleanup job or a restore from backup may do this.
#[test]
fn a_deleted_file_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("spool.db");
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");

    for suffix in ["", "-wal", "-shm"] {
        fs::remove_file(sqlite::with_suffix(&path, suffix)).unwrap();
    }
    fs::write(&path, "another file").unwrap();
    append_text(&mut spool, "b 1 1\n");

    // The agent must not stop while the file cannot be written, because it has the only copy.
    let obstacle = dir.path().join("spool.db.new/");
    fs::create_dir(&obstacle).unwrap();
    spool.tick(clock_at(7), || false).unwrap();
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"another file");

    spool.tick(clock_at(7), || false).unwrap();
    append_text(&mut spool, "c 1 1\n");
    drop(spool);
    assert_eq!(fs::read(dir.path().join("spool.db.replaced-7")).unwrap(), b"another file");

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let mut lines = Vec::new();
    for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
        lease.batch.append_lines(&mut lines).unwrap();
    }
    assert_eq!(String::from_utf8(lines).unwrap(), "a 1 1\nb 1 1\nc 1 1\n");
}

#[test]
fn the_backlog_on_a_disk_that_is_mounted_late_is_merged_even_across_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let [dir, disk, hidden] = ["spool", "disk", "hidden"].map(|name| root.path().join(name));
    let mut real_spool = Spool::open(one_link_config(&disk), WallTime(0)).unwrap();
    let old_lines: Vec<_> = (0..300).map(super::faults::incompressible_lines).collect();
    for lines in &old_lines {
        append_text(&mut real_spool, lines);
    }
    drop(real_spool);

    let mut spool = Spool::open(one_link_config(&dir), WallTime(0)).unwrap();
    append_text(&mut spool, "new 1 1\n");
    fs::rename(&dir, hidden).unwrap();
    fs::rename(disk, &dir).unwrap();
    spool.tick(clock_at(7), || false).unwrap();
    assert!(spool.merges.run_merge_step(&mut spool.store, WallTime(7)).unwrap());
    assert!(spool.merges.unmerged_lines("eu") > 0);
    assert_eq!(spool.report().unwrap().backlog_lines(), 60_001);
    assert!(spool.begin_backlog_scan("eu").unwrap().is_none());
    drop(spool);

    let mut spool = Spool::open(one_link_config(&dir), WallTime(0)).unwrap();
    run_background_work(&mut spool);
    let mut lines = Vec::new();
    for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
        lease.batch.append_lines(&mut lines).unwrap();
    }
    assert!(String::from_utf8(lines).unwrap() == format!("new 1 1\n{}", old_lines.concat()));
    assert_eq!(spool.losses(WallTime::MIN).unwrap(), []);
    assert!(dir.join("spool.db.replaced-7").exists());
}

#[test]
fn the_held_batches_of_a_found_spool_are_sent_only_with_a_replay_window() {
    for (replay_window, expected_lines) in [(None, 0), (Some(std::time::Duration::from_secs(600)), 1)] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = super::hold::with_hold(one_link_config(dir.path()));
        config.links[0].leads_only_to_graphite = true;
        config.links[0].replay_window = replay_window;

        let mut found = Spool::open(config.clone(), WallTime(0)).unwrap();
        append_text(&mut found, "a 1 1\n");
        super::hold::deliver_all(&mut found, 0, Lane::Backlog, 0);
        drop(found);

        fs::rename(dir.path().join("spool.db"), dir.path().join("spool.db.unmerged-7")).unwrap();
        let mut spool = Spool::open(config, WallTime(0)).unwrap();
        run_background_work(&mut spool);
        assert_eq!(spool.report().unwrap().backlog_lines(), expected_lines);
    }
}

#[test]
fn a_renamed_link_inherits_a_found_backlog() {
    let [dir, other_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut other =
        Spool::open(SpoolConfig::with_one_link(other_dir.path(), "us-east", "old"), WallTime(0)).unwrap();
    append_text(&mut other, "a 1 1\n");
    drop(other);

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    fs::rename(other_dir.path().join("spool.db"), dir.path().join("spool.db.unmerged-7")).unwrap();
    drop(spool);
    spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    run_background_work(&mut spool);

    assert_eq!(spool.report().unwrap().backlog_lines(), 1);
    assert_eq!(spool.losses(WallTime::MIN).unwrap(), []);
}

#[test]
fn a_found_spool_that_cannot_be_read_is_listed_as_a_loss_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("spool.db.unmerged-7"), [0xa5; 4096]).unwrap();

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    run_background_work(&mut spool);

    assert_eq!(spool.losses(WallTime::MIN).unwrap()[0].reason, "unmerged");
    assert!(dir.path().join("spool.db.replaced-7").exists());
}

#[test]
fn a_deleted_directory_is_locked_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    fs::remove_dir_all(dir.path()).unwrap();
    spool.tick(clock_at(0), || false).unwrap();

    assert!(matches!(
        Spool::open(one_link_config(dir.path()), WallTime(0)),
        Err(SpoolOpenError::InUse { .. })
    ));
}

/// A spool with two batches for both links. Neither is in memory.
fn spool_with_two_batches(config: SpoolConfig) -> Spool {
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    append_text(&mut spool, "b 2 2\n");
    spool.clear_batch_cache();
    spool
}

fn corrupt_first_batch(spool: &Spool) {
    spool
        .store
        .db
        .execute("UPDATE body SET bytes = x'00112233' WHERE id = 1", [])
        .unwrap();
}

/// Each link's lines that are lost to corruption, queued, and set aside.
fn line_counts_per_link(spool: &Spool) -> Vec<[i64; 3]> {
    let line_counts = |link: &SpoolLinkReport| {
        [link.dropped(DropReason::Corrupt), link.backlog, link.set_aside].map(|totals| totals.lines)
    };
    spool.report().unwrap().links.iter().map(line_counts).collect()
}

#[test]
fn a_corrupt_batch_is_a_loss_of_each_link_that_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(two_link_config(dir.path()));
    corrupt_first_batch(&spool);
    let errors = ReadOnlySpool::open_in_owner_process(dir.path())
        .unwrap()
        .verify()
        .unwrap();
    assert_eq!(errors, ["batch 1: its data is missing or corrupt"]);

    let ((), log) = capture_log(|| spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap());
    assert!(log.contains("ERROR") && log.contains("corrupt on disk"), "{log}");
    assert_eq!((take_ready_rows(&spool), line_counts_per_link(&spool)), (vec![2], vec![[1, 1, 0]; 2]));
    assert_eq!(
        spool
            .losses(WallTime(0))
            .unwrap()
            .iter()
            .filter(|loss| loss.reason == "corrupt")
            .count(),
        2
    );

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn a_link_that_has_read_a_batch_before_the_corruption_delivers_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(two_link_config(dir.path()));
    spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();

    corrupt_first_batch(&spool);
    spool.read_ahead(LinkIndex(1), Lane::Backlog, clock_at(0)).unwrap();

    assert_eq!(
        (take_ready_rows(&spool), line_counts_per_link(&spool)),
        (vec![1], vec![[0, 2, 0], [1, 1, 0]])
    );
}

/// The second batch has the same reason, and is intact.
#[test]
fn a_corrupt_batch_that_a_released_version_has_set_aside_is_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(two_link_config(dir.path()));
    corrupt_first_batch(&spool);
    let rejection = DeliveryOutcome::SetAside("checksum".to_owned());
    spool
        .transact(|transaction| transaction.apply_outcome(LinkIndex(1), row_ids(1..=2), &rejection))
        .unwrap();
    drop(spool);

    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    spool.tick(clock_at(0), || false).unwrap();
    assert_eq!(line_counts_per_link(&spool), [[1, 1, 0], [1, 0, 1]]);
}

#[test]
fn a_replay_lists_a_corrupt_batch_as_a_loss() {
    for pattern in [None, Some("*")] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = spool_with_two_batches(with_hold(two_link_config(dir.path())));
        deliver_all(&mut spool, 0, Lane::Backlog, 0);
        corrupt_first_batch(&spool);

        run_change(&mut spool, replay_command(WallTime(0)..=WallTime::MAX, pattern));
        run_background_work(&mut spool);
        assert_eq!(line_counts_per_link(&spool), [[1, 1, 0]; 2]);
        drop(spool);
        assert_consistent(dir.path());
    }
}

/// Otherwise the batch would fail to decode in the sink or at the next hop, and count as rejected.
#[test]
fn a_corrupt_size_costs_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(one_link_config(dir.path()));
    spool
        .store
        .db
        .execute("UPDATE batch SET raw_bytes = 4 WHERE id = 1", [])
        .unwrap();

    let mut lines = Vec::new();
    spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap()[0]
        .batch
        .append_lines(&mut lines)
        .unwrap();
    assert_eq!(lines, b"a 1 1\nb 2 2\n");
}

#[test]
fn a_corrupt_number_of_lines_is_corrected_once_the_next_hop_rejects_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(one_link_config(dir.path()));
    spool
        .store
        .db
        .execute("UPDATE batch SET lines = 65 WHERE id = 1", [])
        .unwrap();

    spool
        .transact(|transaction| {
            transaction.apply_outcome(LINK, row_ids(1..=2), &DeliveryOutcome::SetAside("lines".to_owned()))
        })
        .unwrap();
    assert_eq!(line_counts_per_link(&spool), [[0, 0, 2]]);

    drop(spool);
    assert_consistent(dir.path());
}

/// Graphite does not check the line count.
#[test]
fn a_corrupt_number_of_lines_leaves_no_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_two_batches(one_link_config(dir.path()));
    spool
        .store
        .db
        .execute("UPDATE batch SET lines = 65 WHERE id = 1", [])
        .unwrap();

    spool
        .transact(|transaction| transaction.apply_outcome(LINK, row_ids(1..=2), &DeliveryOutcome::Delivered))
        .unwrap();
    assert_eq!(line_counts_per_link(&spool), [[0, 0, 0]]);
}
