//! Compaction of queued batches into blocks.

mod held;

use std::fs;
use std::ops::Range;

use super::change::{assert_consistent, run_change, take_ready_rows};
use super::faults::{incompressible_lines, two_link_config};
use super::hold::{deliver_all, with_hold};
use super::*;

/// Batches per reporting interval, in which every series appears once.
const BATCHES_PER_ROUND: usize = 40;
const LINES_PER_BATCH: usize = 50;

/// One host's metrics for one interval, with increasing counters.
fn generate_batch(number: usize) -> String {
    let host = number % BATCHES_PER_ROUND;
    let round = number / BATCHES_PER_ROUND;

    let line = |series: usize| {
        let value = (host + 1) * (series + 1) * 1_000_003 + round * round * series % 977;
        format!(
            "servers.web{host:03}_example_net.interface-{series}.octets {value} {}\n",
            1_700_000_000 + 10 * round
        )
    };
    (0..LINES_PER_BATCH).map(line).collect()
}

fn expected_text(numbers: impl Iterator<Item = usize>) -> String {
    numbers.map(generate_batch).collect()
}

/// Appends the batches and clears the cache, so that a lease has to read the file.
fn append_uncached(spool: &mut Spool, batches: impl IntoIterator<Item = SealedBatch>) {
    append_in_one_commit(spool, batches);
    spool.clear_batch_cache();
}

/// Appends batches for each set of links in turn.
fn append_batches(spool: &mut Spool, numbers: Range<usize>) {
    let sets = spool.store.config.link_sets.len();
    append_uncached(spool, numbers.map(|number| raw_batch(&generate_batch(number)).seal(number % sets)));
}

/// A spool whose blocks have one segment per reporting interval.
pub(super) fn compacted_spool(config: SpoolConfig, rounds: usize) -> Spool {
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    for round in 0..rounds {
        append_batches(&mut spool, round * BATCHES_PER_ROUND..(round + 1) * BATCHES_PER_ROUND);
        spool.compact_all();
    }
    spool
}

/// Simulates the spool thread for this many seconds.
fn run_for_seconds(spool: &mut Spool, seconds: usize) {
    for _ in 0..seconds {
        run_maintenance(spool, clock_at(0));
    }
}

fn count_rows(spool: &Spool, rows: &str) -> usize {
    spool
        .store
        .db
        .query_row(&format!("SELECT count(*) FROM {rows}"), [], |row| row.get(0))
        .unwrap()
}

fn count_blocks(spool: &Spool) -> usize {
    count_rows(spool, "segment WHERE id % 1024 = 0")
}

fn line_count(amount: BatchTotals) -> usize {
    amount.lines.try_into().unwrap()
}

#[test]
fn an_outage_of_ten_minutes_takes_few_bytes_per_metric() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let file_bytes = |spool: &Spool| sqlite::page_counts(&spool.store.db).unwrap().0 * PAGE_BYTES;
    let empty_bytes = file_bytes(&spool);

    for second in 0..600 {
        append_batches(&mut spool, 4 * second..4 * (second + 1));
        run_for_seconds(&mut spool, 1);
    }

    let growth_bytes = file_bytes(&spool) - empty_bytes;
    let report = spool.report().unwrap();
    assert!(growth_bytes < 5 * 2400 * LINES_PER_BATCH as u64, "{growth_bytes} bytes");
    assert!(report.links[0].backlog.bytes < report.accepted.bytes / 3, "{report:?}");
    assert_eq!(count_blocks(&spool), 1);
    assert_consistent(dir.path());

    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..2400));
    assert_eq!(
        (count_rows(&spool, "segment"), spool.report().unwrap().links[0].backlog),
        (0, BatchTotals::default())
    );
}

#[test]
fn a_commit_of_a_trickle_has_four_pages_and_its_batch_survives_a_salvage() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(()))
        .unwrap();

    // The body of this batch takes most of a page.
    let mut random = fastrand::Rng::with_seed(1);
    let name: String = (0..4000).map(|_| random.alphanumeric()).collect();
    let large_batch = format!("{name} 1 1\n");

    for (id, number) in (0..).zip(0..20) {
        let lines = if number % 2 == 0 {
            &large_batch
        } else {
            &generate_batch(number)
        };
        let sealed = raw_batch(lines).seal(0);
        let commit = |transaction: &mut SpoolTransaction<'_>| {
            transaction.apply_outcome(LINK, row_ids(id..=id), &DeliveryOutcome::Delivered)?;
            transaction.enable_inline_bodies()?;
            transaction.append(&sealed)
        };
        spool.transact(commit).unwrap();
    }

    assert_eq!(spool.store.space.file.wal_bytes() / PAGE_BYTES, 4 * 20);
    assert_consistent(dir.path());

    begin_salvage(&mut spool);
    finish_salvage(&mut spool);
    assert_eq!(deliver_all(&mut spool, 0, Lane::Backlog, 0), generate_batch(19));
}

#[test]
fn young_and_few_batches_keep_their_bodies() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    append_batches(&mut spool, 0..200);
    run_for_seconds(&mut spool, 10);
    assert_eq!(count_rows(&spool, "body"), 200);

    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    append_batches(&mut spool, 200..220);
    run_for_seconds(&mut spool, 100);
    assert_eq!(count_rows(&spool, "body"), 20);

    append_batches(&mut spool, 220..300);
    run_for_seconds(&mut spool, 11);
    assert_eq!(count_rows(&spool, "body"), 0);
}

#[test]
fn nothing_is_compacted_while_the_spool_is_busy() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_batches(&mut spool, 0..200);

    for _ in 0..20 {
        append_uncached(&mut spool, [RawBatch { lines: 1_000_000, ..raw_batch("a 1 1\n") }.seal(0)]);
        run_for_seconds(&mut spool, 1);
    }
    assert_eq!(count_blocks(&spool), 0);

    run_for_seconds(&mut spool, 1);
    assert_eq!(count_blocks(&spool), 1);
}

#[test]
fn a_compacted_batch_is_sent_as_before() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let request =
        b"\0\0\x0a\x1f\x0a\x0d\x0a\x08__name__\x12\x01a\x12\x0e\x09\0\0\0\0\0\0\xf0\x3f\x10\x80\x80\x80\x01";
    let contents = [&b"a -0 1\nb +1 007\nc 1e3 1.50\n"[..], request, b"d 12345678901234567890 -1\n", request];
    let batches = contents.map(|content| {
        RawBatch::from_content(content.to_vec(), TimeRange::from_instant(WallTime(5))).seal(0)
    });
    append_uncached(&mut spool, batches);

    let peek_batch = |spool: &mut Spool| {
        let leases = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();
        spool.store.backlog.release_leases(LINK, &leases);
        leases.into_iter().next().unwrap().batch
    };
    let mut reader = tables::bodies::BatchBodyReader::default();
    let mut read_bodies = |spool: &Spool| -> Vec<_> {
        (1..=4)
            .map(|id| {
                reader
                    .read_by_id(&spool.store.db, BatchRowId(id))
                    .unwrap()
                    .unwrap()
                    .bytes
            })
            .collect()
    };
    let batch_before = peek_batch(&mut spool);
    let bodies_before = read_bodies(&spool);

    spool.compact_all();

    assert_eq!(count_rows(&spool, "body"), 0);
    assert_eq!(peek_batch(&mut spool), batch_before);
    assert_eq!(read_bodies(&spool), bodies_before);
}

/// The first segments are deleted once they are read. `archive` is in both link sets, so it alternates between two
/// blocks.
#[test]
fn a_drain_decodes_each_block_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(two_link_config(dir.path()), 5);
    assert_eq!(count_blocks(&spool), 2);

    for link in 0..2 {
        let leases = spool.lease(LinkIndex(link), Lane::Backlog, 200_000).unwrap();
        spool.store.backlog.release_leases(LinkIndex(link), &leases);
    }
    spool
        .store
        .db
        .execute("DELETE FROM segment WHERE id % 1024 = 0", [])
        .unwrap();

    assert!(deliver_all(&mut spool, 1, Lane::Backlog, 0) == expected_text(0..5 * BATCHES_PER_ROUND));
    assert_eq!(count_rows(&spool, "segment"), 4, "the block that only this link needed is gone");
    assert!(
        deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text((0..5 * BATCHES_PER_ROUND).step_by(2))
    );
    assert_eq!(count_rows(&spool, "segment"), 0);
}

/// The first segment is deleted once both readers have decoded it, so the test fails if either starts over.
#[test]
fn a_repeatedly_released_batch_is_decoded_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 40);
    let lease = |spool: &mut Spool, max_bytes| spool.lease(LINK, Lane::Backlog, max_bytes).unwrap();
    let mut rejected_leases = lease(&mut spool, 1);
    lease(&mut spool, 6_000_000);

    for _ in 0..3 {
        spool.store.backlog.release_leases(LINK, &rejected_leases);
        rejected_leases = lease(&mut spool, 1);
        spool
            .store
            .db
            .execute("DELETE FROM segment WHERE id % 1024 = 0", [])
            .unwrap();
        assert_eq!(rejected_leases[0].first.0, 1);
        assert!(!lease(&mut spool, 100_000).is_empty());
        assert!(spool.store.backlog.corrupt_batches().is_empty());
    }
}

#[test]
fn after_a_restart_the_position_in_a_block_is_found_in_slices() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 10);
    spool
        .transact(|transaction| {
            transaction.apply_outcome(LINK, row_ids(1..=390), &DeliveryOutcome::Delivered)
        })
        .unwrap();
    drop(spool);

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let mut reads = 0;
    loop {
        spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();
        reads += 1;
        if take_ready_rows(&spool) == [391] {
            break;
        }
    }
    assert_eq!(reads, 10);
}

#[test]
fn a_block_ends_when_it_is_delivered_old_or_idle() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 1);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    for (number, (accepted_ms, idle_seconds, expected_blocks)) in
        [(0, 0, 1), (599_000, 300, 1), (601_000, 0, 2), (601_000, 600, 3)]
            .into_iter()
            .enumerate()
    {
        run_for_seconds(&mut spool, idle_seconds);
        let batch = RawBatch {
            accepted_at: TimeRange::from_instant(WallTime(accepted_ms)),
            ..raw_batch(&generate_batch(number))
        };
        append_uncached(&mut spool, [batch.seal(0)]);
        spool.compact_all();
        assert_eq!(count_blocks(&spool), expected_blocks);
    }

    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..4));
}

#[test]
fn a_reload_begins_a_new_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 2);

    spool
        .reconfigure(one_link_config(dir.path()), &["eu".to_owned()])
        .unwrap();
    append_batches(&mut spool, 2 * BATCHES_PER_ROUND..4 * BATCHES_PER_ROUND);
    run_for_seconds(&mut spool, 11);

    assert_eq!((count_blocks(&spool), count_rows(&spool, "body")), (2, 0));
    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..4 * BATCHES_PER_ROUND));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn drop_oldest_keeps_a_compacted_spool_full_and_within_its_limit() {
    check_drop_oldest("{ to: a }");
}

/// The blocks of all shards start and end at the same times, so they are dropped together.
#[test]
#[ignore = "slow; tests/run includes it"]
fn drop_oldest_keeps_the_spool_of_a_ring_full() {
    check_drop_oldest("{ graphite: { ring: [x:1, y:1, z:1, w:1] } }");
}

fn check_drop_oldest(link: &str) {
    let dir = tempfile::tempdir().unwrap();
    let config = super::links::config_from_topology(dir.path(), "", &format!("forward: {link}"));
    let sets = config.link_sets.len();
    let config = SpoolConfig {
        max_size_bytes: Some(sets as u64 * (2 << 20)),
        when_full: OverflowPolicy::DropOldest,
        ..config
    };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    for number in 0..1000 * sets {
        let sealed = raw_batch(&incompressible_lines(number)).seal(number % sets);
        ingest(&mut spool, &sealed);
        run_for_seconds(&mut spool, 1);

        let used_bytes = spool.store.usage().unwrap().pages_bytes;
        let limits = spool.store.space.budget.limits;
        assert!(used_bytes + limits.normal_wal_bytes() < limits.max_size_bytes, "{used_bytes}");
        let has_dropped = spool.report().unwrap().links[0].dropped_lines() > 0;
        assert!(!has_dropped || used_bytes > limits.full_at_bytes / 10 * 8, "{used_bytes}");
    }

    assert!(count_blocks(&spool) > 5 && spool.report().unwrap().links[0].dropped_lines() > 0);
    assert_consistent(dir.path());
}

/// A block may take many minutes to send over a slow link.
#[test]
fn a_full_spool_has_space_before_a_whole_block_has_left() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 1);
    let SpoolUsage { pages_bytes, records_bytes, .. } = spool.store.space.budget.usage;
    spool.store.space.budget.limits.full_at_bytes = pages_bytes - records_bytes - 1000;
    spool.store.space.budget.limits.max_size_bytes = 7 * pages_bytes;
    assert!(spool.store.space.is_full());

    spool
        .transact(|transaction| transaction.apply_outcome(LINK, row_ids(1..=20), &DeliveryOutcome::Delivered))
        .unwrap();
    assert_eq!(
        (spool.store.space.is_full(), spool.store.space.budget.usage.pages_bytes),
        (false, pages_bytes)
    );

    let spent_bytes = spool.store.space.budget.usage.dead_bytes;
    spool.reconfigure(one_link_config(dir.path()), &[]).unwrap();
    assert_eq!(
        spool.store.usage().unwrap().dead_bytes,
        spent_bytes,
        "a reload or restart recomputes the space"
    );

    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    assert_eq!(spool.store.usage().unwrap().dead_bytes, 0);
}

#[test]
fn a_few_set_aside_batches_do_not_keep_their_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 5);

    spool
        .transact(|transaction| {
            transaction.apply_outcome(LINK, row_ids(70..=71), &DeliveryOutcome::SetAside("no".to_owned()))
        })
        .unwrap();
    run_for_seconds(&mut spool, 3);
    assert_eq!(count_rows(&spool, "body"), 0, "the block is smaller than the bodies of its batches");

    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    run_for_seconds(&mut spool, 3);
    assert_eq!((count_rows(&spool, "body"), count_rows(&spool, "segment")), (2, 0));
    assert_consistent(dir.path());

    run_change(&mut spool, change::command_for_link("eu", SpoolChangeAction::RetrySetAside));
    assert_eq!(deliver_all(&mut spool, 0, Lane::Backlog, 0), expected_text(69..71));
}

#[test]
fn a_replay_and_an_expansion_in_different_blocks_both_finish() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(with_hold(one_link_config(dir.path())), 5);
    spool.reconfigure(spool.store.config.clone(), &[]).unwrap();
    for round in 5..10 {
        append_batches(&mut spool, round * BATCHES_PER_ROUND..(round + 1) * BATCHES_PER_ROUND);
        spool.compact_all();
    }

    // Only the last batch of the first block remains, and the replay selects the last batch of the second.
    for (rows, at_ms) in [(1..=399, 9000), (400..=400, 0)] {
        let result = spool.transact(|transaction| {
            transaction.record_confirmation_time(LINK, WallTime(at_ms))?;
            transaction.apply_outcome(LINK, row_ids(rows), &DeliveryOutcome::Delivered)
        });
        result.unwrap();
    }
    let result = spool.transact(|transaction| {
        for _ in 0..199 {
            transaction.evict_held(1)?;
        }
        Ok(())
    });
    result.unwrap();
    for _ in 0..11 {
        spool.tick(clock_at(0), || false).unwrap();
    }

    assert_eq!(hold::deliver_all(&mut spool, 0, Lane::Backlog, 0), "");
    change::run_change(&mut spool, replay_space::replay_all_command(None));
    for slices in 1.. {
        assert!(slices <= 40, "the replay and the expansion do not finish");
        if !spool.run_background_step(WallTime(0)).unwrap() {
            break;
        }
    }
    assert_eq!((count_blocks(&spool), spool.report().unwrap().links[0].backlog.batches), (1, 1));
}

#[test]
fn a_few_unacknowledged_batches_do_not_keep_their_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 5);
    let last = i64::try_from(5 * BATCHES_PER_ROUND).unwrap();

    spool
        .transact(|transaction| {
            transaction.apply_outcome(LINK, row_ids(3..=last), &DeliveryOutcome::Delivered)
        })
        .unwrap();
    run_for_seconds(&mut spool, 11);

    assert_eq!((count_rows(&spool, "body"), count_rows(&spool, "segment")), (2, 0));
    assert_eq!(deliver_all(&mut spool, 0, Lane::Backlog, 0), expected_text(0..2));
}

#[test]
fn corrupt_columns_without_a_checksum_cost_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_batches(&mut spool, 0..2 * BATCHES_PER_ROUND);

    spool
        .store
        .db
        .execute("UPDATE batch SET raw_bytes = -raw_bytes WHERE id = 7", [])
        .unwrap();
    spool.compact_all();
    spool.store.db.execute("UPDATE segment SET last = 3", []).unwrap();

    spool
        .transact(|transaction| transaction.apply_outcome(LINK, row_ids(1..=3), &DeliveryOutcome::Delivered))
        .unwrap();
    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(3..2 * BATCHES_PER_ROUND));
}

#[test]
fn without_space_nothing_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_batches(&mut spool, 0..BATCHES_PER_ROUND);

    spool.store.space.enter_disk_full_mode(&spool.store.db);
    file::small_disk::SIZE.set(Some(0));
    spool.compact_all();
    assert_eq!(count_blocks(&spool), 0);

    file::small_disk::SIZE.set(None);
    run_for_seconds(&mut spool, 1);
    assert_eq!(count_blocks(&spool), 1);
}

#[test]
fn a_swap_that_fails_changes_nothing_and_ends_its_block() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 1);
    append_batches(&mut spool, BATCHES_PER_ROUND..2 * BATCHES_PER_ROUND);

    let failing_trigger =
        "CREATE TEMP TRIGGER fails BEFORE INSERT ON segment BEGIN SELECT raise(ABORT, 'no'); END";
    spool.store.db.execute(failing_trigger, []).unwrap();
    for ticks in 1.. {
        assert!(ticks <= 100, "the swap does not fail");
        let result = spool
            .tick(clock_at(0), || false)
            .and_then(|()| spool.run_background_step(WallTime(0)));
        if result.is_err() {
            break;
        }
    }

    spool.store.db.execute("DROP TRIGGER fails", []).unwrap();
    append_batches(&mut spool, 2 * BATCHES_PER_ROUND..3 * BATCHES_PER_ROUND);
    spool.compact_all();
    assert_eq!((count_blocks(&spool), count_rows(&spool, "body")), (2, BATCHES_PER_ROUND));
    assert_consistent(dir.path());
    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..3 * BATCHES_PER_ROUND));
}

#[test]
fn compaction_survives_a_kill_after_any_page() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 1);
    append_batches(&mut spool, BATCHES_PER_ROUND..2 * BATCHES_PER_ROUND);
    spool
        .store
        .db
        .pragma(None, "wal_checkpoint", "TRUNCATE", |_| Ok(()))
        .unwrap();
    spool.compact_all();
    let [file, wal] = ["spool.db", "spool.db-wal"].map(|name| fs::read(dir.path().join(name)).unwrap());

    for wal_bytes in (0..wal.len()).step_by(4096).chain([wal.len()]) {
        let copy = tempfile::tempdir().unwrap();
        fs::write(copy.path().join("spool.db"), &file).unwrap();
        fs::write(copy.path().join("spool.db-wal"), &wal[..wal_bytes]).unwrap();

        let mut spool = Spool::open(one_link_config(copy.path()), WallTime(0)).unwrap();
        assert_eq!(count_rows(&spool, "body"), if wal_bytes == wal.len() { 0 } else { BATCHES_PER_ROUND });
        assert_consistent(copy.path());
        assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..2 * BATCHES_PER_ROUND));
    }
}

#[test]
fn a_corrupt_segment_is_a_loss_of_the_rest_of_its_block() {
    for damage in ["UPDATE segment SET bytes = x'00112233'", "DELETE FROM segment"] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = compacted_spool(one_link_config(dir.path()), 4);
        spool
            .store
            .db
            .execute(&format!("{damage} WHERE id % 1024 = 2"), [])
            .unwrap();
        assert_eq!(
            ReadOnlySpool::open_in_owner_process(dir.path())
                .unwrap()
                .verify()
                .unwrap()
                .len(),
            2 * BATCHES_PER_ROUND
        );

        assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(0..2 * BATCHES_PER_ROUND));
        run_for_seconds(&mut spool, 1);
        let link = &spool.report().unwrap().links[0];
        let line_counts = [link.dropped(DropReason::Corrupt), link.backlog, link.set_aside].map(line_count);
        assert_eq!((line_counts, count_blocks(&spool)), ([2 * BATCHES_PER_ROUND * LINES_PER_BATCH, 0, 0], 0));
    }
}

/// A spool that has started to salvage a copy of `file` in which `page` is corrupt.
fn open_with_corrupt_page(file: &[u8], page: usize) -> (tempfile::TempDir, Spool) {
    let dir = tempfile::tempdir().unwrap();
    let mut corrupt_file = file.to_vec();
    corrupt_file[(page - 1) * 4096..][..4096].fill(0xa5);
    fs::write(dir.path().join("spool.db"), corrupt_file).unwrap();

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(1_700_000_000_000)).unwrap();
    if spool.store.table_cache.salvages.is_empty() {
        begin_salvage(&mut spool);
    }
    (dir, spool)
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_corrupt_page_costs_only_compacted_batches_that_need_it_and_each_loss_is_listed() {
    let base = tempfile::tempdir().unwrap();
    drop(compacted_spool(one_link_config(base.path()), 4));
    let file = fs::read(base.path().join("spool.db")).unwrap();
    let healthy_db = Connection::open(base.path().join("spool.db")).unwrap();
    let all_text = expected_text(0..4 * BATCHES_PER_ROUND);
    let all_lines: BTreeSet<&str> = all_text.lines().collect();

    for page in 1..=file.len() / 4096 {
        let (dir, mut spool) = open_with_corrupt_page(&file, page);
        finish_salvage(&mut spool);
        assert_consistent(dir.path());
        assert_eq!(count_rows(&spool, "body"), 0, "a salvage keeps batches compacted");

        let delivered_text = deliver_all(&mut spool, 0, Lane::Backlog, 0);
        assert!(delivered_text.lines().all(|line| all_lines.contains(line)), "page {page}");
        let lost_lines: i64 = spool.losses(WallTime(0)).unwrap().iter().map(|loss| loss.lines).sum();
        assert_eq!(
            usize::try_from(lost_lines),
            Ok(all_lines.len() - delivered_text.lines().count()),
            "page {page}"
        );

        let sql = "SELECT 1 FROM dbstat WHERE pageno = ?1 AND name IN ('batch', 'segment') AND pagetype <> 'internal'";
        assert!(lost_lines == 0 || healthy_db.prepare(sql).unwrap().exists([page]).unwrap(), "page {page}");
        assert_eq!(count_rows(&spool, "segment"), 0, "page {page}");
    }
}

/// During an outage, all but the newest batches are compacted. New batches arrive during the salvage.
#[test]
fn a_corrupt_page_of_compacted_batches_hides_no_later_ones() {
    const COMPACTED: usize = 8 * BATCHES_PER_ROUND;
    for total in [COMPACTED, COMPACTED + 1] {
        let base = tempfile::tempdir().unwrap();
        append_batches(
            &mut compacted_spool(one_link_config(base.path()), COMPACTED / BATCHES_PER_ROUND),
            COMPACTED..total,
        );
        let file = fs::read(base.path().join("spool.db")).unwrap();

        let sql = "SELECT pageno, ncell FROM dbstat WHERE name = 'batch' AND pagetype = 'leaf' ORDER BY path";
        let pages: Vec<(usize, usize)> =
            sqlite::query_all_rows(&Connection::open(base.path().join("spool.db")).unwrap(), sql, [])
                .unwrap();
        assert!(pages.len() >= 3, "{pages:?}");

        let mut first = 0;
        for (page, rows) in pages {
            let (_dir, mut spool) = open_with_corrupt_page(&file, page);
            append_batches(&mut spool, total..total + 1);
            finish_salvage(&mut spool);

            let lost_batches = first..COMPACTED.min(first + rows);
            let delivered_text = deliver_all(&mut spool, 0, Lane::Backlog, 0);
            assert!(
                delivered_text == expected_text((0..=total).filter(|number| !lost_batches.contains(number))),
                "page {page}, {total} batches"
            );
            let lost_lines: i64 = spool.losses(WallTime(0)).unwrap().iter().map(|loss| loss.lines).sum();
            assert_eq!(usize::try_from(lost_lines), Ok(lost_batches.len() * LINES_PER_BATCH));
            first += rows;
        }
    }
}

#[test]
fn an_export_continues_while_batches_are_compacted_and_delivered() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = compacted_spool(one_link_config(dir.path()), 1);
    append_batches(&mut spool, BATCHES_PER_ROUND..3 * BATCHES_PER_ROUND);

    let filter = StoredBatchFilter { queued: true, ..StoredBatchFilter::default() };
    let mut exported_lines = Vec::new();
    let on_batch = |batch: StoredBatch| {
        exported_lines.extend(batch.lines.unwrap());
        match batch.global_id.seq {
            50 => spool.compact_all(),
            100 => drop(deliver_all(&mut spool, 0, Lane::Backlog, 0)),
            _ => {}
        }
        Ok(())
    };
    ReadOnlySpool::open_in_owner_process(dir.path())
        .unwrap()
        .visit_batches(&filter, on_batch)
        .unwrap();

    assert!(exported_lines == expected_text(0..100).as_bytes());
}

#[test]
fn batches_are_compacted_after_a_salvage_without_readable_ids() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for table in ["batch", "body", "delivery"] {
        faults::corrupt_table(&spool, dir.path(), table);
    }
    drop(spool);

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(1_800_000_000_000)).unwrap();
    assert!(spool.store.table_cache.next_id > BatchRowId(1 << 40));
    // Skip the probing for ids, which takes thousands of slices in tests.
    fs::remove_file(spool.store.table_cache.salvages[0].path()).unwrap();
    finish_salvage(&mut spool);

    for round in 0..2 {
        append_batches(&mut spool, round * BATCHES_PER_ROUND..(round + 1) * BATCHES_PER_ROUND);
        spool.compact_all();
    }
    assert_eq!((count_blocks(&spool), count_rows(&spool, "segment")), (1, 2));
}
