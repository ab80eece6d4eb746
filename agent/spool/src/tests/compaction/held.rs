//! Compaction of held batches, which waits until their space is needed.

use super::*;

const SAMPLED_BATCHES: usize = 100;

/// A spool that holds its first `SAMPLED_BATCHES` in a block, and has finished its sample.
fn sampled_spool(config: SpoolConfig) -> Spool {
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    hold_batches(&mut spool, 0..SAMPLED_BATCHES);
    run_for_seconds(&mut spool, 300);

    assert_eq!(line_count(spool.store.table_cache.compactor.compacted), SAMPLED_BATCHES * LINES_PER_BATCH);
    spool
}

/// Appends and delivers the batches, and waits until they are old enough for compaction.
fn hold_batches(spool: &mut Spool, numbers: Range<usize>) {
    append_batches(spool, numbers);
    for lane in Lane::ALL {
        deliver_all(spool, 0, lane, 0);
    }
    run_for_seconds(spool, 12);
}

#[test]
fn held_batches_keep_their_bodies_while_space_is_ample() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = sampled_spool(with_hold(one_link_config(dir.path())));

    hold_batches(&mut spool, 0..200);
    assert_eq!(count_rows(&spool, "body"), 200);

    append_batches(&mut spool, 200..300);
    run_for_seconds(&mut spool, 12);
    assert_eq!(count_rows(&spool, "body"), 200, "a backlog is compacted");
    assert!(deliver_all(&mut spool, 0, Lane::Backlog, 0) == expected_text(200..300));
    assert_consistent(dir.path());
}

#[test]
fn held_batches_leave_only_tiny_bodies_inline() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = sampled_spool(with_hold(one_link_config(dir.path())));

    let tiny_batch = "script.runs 1 1\n";
    for lines in [tiny_batch, &generate_batch(0)] {
        let sealed = raw_batch(lines).seal(0);
        let commit = |transaction: &mut SpoolTransaction<'_>| {
            transaction.enable_inline_bodies()?;
            transaction.append(&sealed)
        };
        spool.transact(commit).unwrap();
    }
    assert_eq!(count_rows(&spool, "body"), 1);

    spool.clear_batch_cache();
    let delivered = Lane::ALL.map(|lane| deliver_all(&mut spool, 0, lane, 0)).concat();
    assert_eq!(delivered, tiny_batch.to_owned() + &generate_batch(0));
    assert_consistent(dir.path());
}

#[test]
fn a_batch_that_one_link_holds_and_another_needs_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(two_link_config(dir.path())), WallTime(0)).unwrap();
    hold_batches(&mut spool, 0..SAMPLED_BATCHES);
    run_for_seconds(&mut spool, 300);

    hold_batches(&mut spool, 0..200);
    assert_eq!(count_rows(&spool, "body"), 0);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn held_batches_are_compacted_before_any_limit_evicts_them() {
    const BATCHES: usize = SAMPLED_BATCHES + 6000;
    const MIB: u64 = 1024 * 1024;

    let limit_spool = |config: &mut SpoolConfig| config.max_size_bytes = Some(4 * MIB);
    let limit_hold =
        |config: &mut SpoolConfig| config.links[0].hold.as_mut().unwrap().max_size_bytes = Some(2 * MIB);
    let exceed_disk = |config: &mut SpoolConfig| config.max_size_bytes = Some(u64::MAX / 1024);

    for limit in [limit_spool, limit_hold, exceed_disk] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = with_hold(one_link_config(dir.path()));
        limit(&mut config);
        let mut spool = sampled_spool(config);

        for first in (SAMPLED_BATCHES..BATCHES).step_by(200) {
            hold_batches(&mut spool, first..first + 200);
        }

        let held = spool.report().unwrap().links[0].held;
        assert_eq!(line_count(held), BATCHES * LINES_PER_BATCH);
        assert!(count_rows(&spool, "body") < BATCHES * 3 / 4);
        assert_consistent(dir.path());
    }
}
