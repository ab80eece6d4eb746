//! Holding confirmed batches and replaying them (I19).

use std::time::Duration;

use topology::model::HoldRetention;

use super::change::{append_many, assert_consistent, run_change};
use super::faults::{append_text, incompressible_lines, two_link_config};
use super::*;
use crate::replay::run_replay_step;

const HOUR_MS: i64 = 3600 * 1000;

/// Makes the first link hold confirmed batches for one hour.
pub(super) fn with_hold(mut config: SpoolConfig) -> SpoolConfig {
    config.links[0].hold = Some(HoldRetention { time: Duration::from_secs(3600), max_size_bytes: None });
    config
}

/// Leases everything queued in a lane and returns its lines. The next hop confirms it at `at_ms`.
pub(super) fn deliver_all(spool: &mut Spool, link: usize, lane: Lane, at_ms: i64) -> String {
    let mut lines = Vec::new();
    while spool.store.backlog.links[link].leases.has_leasable_batch(lane) {
        for lease in spool.lease(LinkIndex(link), lane, usize::MAX).unwrap() {
            lease.batch.append_lines(&mut lines).unwrap();
            let rows = spool.store.backlog.links[link]
                .leases
                .end_lease(lease_key(lease.first))
                .unwrap();
            let result = spool.transact(|transaction| {
                transaction.record_confirmation_time(LinkIndex(link), WallTime(at_ms))?;
                transaction.apply_outcome(LinkIndex(link), rows, &DeliveryOutcome::Delivered)
            });
            result.unwrap();
        }
    }
    String::from_utf8(lines).unwrap()
}

/// Delivers the backlog lane from `at_ms` on, until the link's replays have finished. Returns the lines.
pub(super) fn deliver_replays(spool: &mut Spool, link: usize, at_ms: i64) -> String {
    let mut lines = String::new();
    for now_ms in (at_ms..).step_by(500).take(10_000) {
        while spool.run_background_step(WallTime(now_ms)).unwrap() {}
        lines += &deliver_all(spool, link, Lane::Backlog, now_ms);
        if spool.report().unwrap().links[link].replay_lines.is_none() {
            return lines;
        }
    }
    panic!("the replay does not finish");
}

/// Queues `lines` for the first link, as a replay does.
pub(super) fn append_replay_copy(spool: &mut Spool, lines: &str) {
    let copy = tables::held::ReplayCopy { hops: None, content: lines.into() };
    let mut sequence = transaction::ReplaySeqAllocator::for_database(&spool.store.db, None).unwrap();
    spool
        .transact(|transaction| {
            transaction.append_replay_copy(LINK, &copy, BatchRowId::FIRST, &mut sequence, WallTime(0))
        })
        .unwrap();
}

/// A command that replays the batches confirmed in the given period, even if they were replayed before.
pub(super) fn replay_command(confirmed_at: RangeInclusive<WallTime>, pattern: Option<&str>) -> SpoolChange {
    let action = SpoolChangeAction::Replay(ReplaySelection {
        pattern: pattern.map(str::to_owned),
        ..ReplaySelection::from_time_range(confirmed_at)
    });
    SpoolChange {
        selection: BatchSelection::default(),
        action,
        is_dry_run: false,
    }
}

/// Runs a replay, and checks that a dry run predicts its result.
fn run_replay(
    spool: &mut Spool,
    confirmed_ms: RangeInclusive<i64>,
    pattern: Option<&str>,
) -> Vec<ChangedBatchTotals> {
    let (from_ms, to_ms) = confirmed_ms.into_inner();
    let command = || replay_command(WallTime(from_ms)..=WallTime(to_ms), pattern);

    let dry_run = run_change(spool, SpoolChange { is_dry_run: true, ..command() });
    let summaries = run_change(spool, command());
    assert_eq!(summaries, dry_run, "the dry run announces what is done");
    summaries
}

/// A link's held, queued and delivered line counts.
fn line_counts(spool: &Spool, link: usize) -> [i64; 3] {
    let link = &spool.report().unwrap().links[link];
    [link.held.lines, link.backlog.lines, link.delivered.lines]
}

#[test]
fn a_replay_sends_again_what_was_confirmed_in_that_time() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    for minute in 0..3 {
        append_many(&mut spool, minute * 10..minute * 10 + 10, 0);
        deliver_all(&mut spool, 0, Lane::Backlog, i64::try_from(minute).unwrap() * 60_000);
    }
    assert_eq!(line_counts(&spool, 0), [30, 0, 30]);

    assert_eq!(run_replay(&mut spool, 60_000..=119_000, None)[0].lines, 10);
    assert_eq!(line_counts(&spool, 0), [30, 10, 30]);
    run_background_work(&mut spool);

    let first = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let origin = first.batch.origin.clone().unwrap();
    assert!(
        origin.epoch != spool.store.table_cache.epoch && first.batch.parts[0].seq == 1,
        "the next hop must not know the number"
    );

    spool.store.backlog.release_leases(LINK, &[first]);
    let lines = deliver_replays(&mut spool, 0, HOUR_MS);
    assert_eq!(lines, (10..20).map(|number| format!("m{number} 1 1\n")).collect::<String>());
    assert_eq!(line_counts(&spool, 0), [30, 0, 40]);

    assert_eq!(
        run_replay(&mut spool, 60_000..=119_000, None)[0].lines,
        10,
        "the first delivery still counts"
    );
    deliver_replays(&mut spool, 0, HOUR_MS);
    assert_eq!(run_replay(&mut spool, HOUR_MS..=HOUR_MS, None)[0].lines, 10);

    drop(spool);
    assert_consistent(dir.path());
}

/// The agent is killed partway through.
#[test]
fn an_interrupted_replay_continues_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..450, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 1000);

    run_replay(&mut spool, 0..=1000, None);
    assert!(run_replay_step(&mut spool.store, WallTime(0)).unwrap());
    drop(spool);
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    assert_eq!(line_counts(&spool, 0), [450, 450, 450]);
    assert_eq!(deliver_replays(&mut spool, 0, 5000).lines().count(), 450);

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn a_replay_with_a_pattern_copies_the_matching_lines() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "web.a 1 1\ndb.a 1 1\nweb.b;dc=eu 1 1\n");
    append_text(&mut spool, "db.b 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    let summaries = run_replay(&mut spool, 0..=0, Some("web.**"));
    assert_eq!((summaries[0].batches, summaries[0].lines), (1, 2));
    assert_eq!(line_counts(&spool, 0), [4, 2, 4]);

    assert_eq!(deliver_replays(&mut spool, 0, 0), "web.a 1 1\nweb.b;dc=eu 1 1\n");
    assert_eq!(run_replay(&mut spool, 0..=0, Some("mail.**")), []);

    drop(spool);
    assert_consistent(dir.path());
}

/// The other link may have the batch in flight under its old sequence number.
#[test]
fn a_batch_that_another_link_needs_keeps_its_number_there() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(two_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    assert_eq!(run_replay(&mut spool, 0..=0, None)[0].lines, 3);
    assert_eq!((line_counts(&spool, 0), line_counts(&spool, 1)), ([3, 3, 3], [0, 3, 0]));

    let other = spool
        .lease(LinkIndex(1), Lane::Backlog, usize::MAX)
        .unwrap()
        .remove(0);
    assert_eq!(other.batch.origin.unwrap().epoch, spool.store.table_cache.epoch);
    assert_eq!(deliver_replays(&mut spool, 0, 0), "m0 1 1\nm1 1 1\nm2 1 1\n");
    assert_eq!(spool.report().unwrap().accepted.lines, 3, "a replay brings nothing new into the node");

    drop(spool);
    assert_consistent(dir.path());
}

/// They were accepted long ago, but the operator wants them now.
#[test]
fn replayed_batches_do_not_expire() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_hold(two_link_config(dir.path()));
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 1, Lane::Backlog, 0);
    append_many(&mut spool, 3..5, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    let mut progress = spool
        .begin_change(replay_command(WallTime(0)..=WallTime(0), None))
        .unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(HOUR_MS)).unwrap() {}
    run_background_work(&mut spool);
    spool
        .expiry
        .drop_expired(&mut spool.store, clock_at(2 * HOUR_MS))
        .unwrap();

    assert_eq!(line_counts(&spool, 0), [5, 5, 5]);
}

/// Graphite has lost its disk, and its replacement has a different name.
#[test]
fn a_renamed_link_still_holds_its_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_hold(one_link_config(dir.path()));
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);

    config.links[0].name = "graphite-2".to_owned();
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    spool.tick(clock_at(1000), || false).unwrap();

    assert_eq!(run_replay(&mut spool, 0..=0, None)[0].lines, 3);
    assert_eq!(deliver_replays(&mut spool, 0, 0).lines().count(), 3);
}

#[test]
fn a_new_link_without_hold_keeps_what_it_takes_over_for_the_old_time() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);

    let mut config = one_link_config(dir.path());
    config.links[0].name = "graphite-2".to_owned();
    for (now_ms, held_lines) in [(1000, 3), (HOUR_MS, 3), (HOUR_MS + 1, 0)] {
        let mut spool = Spool::open(config.clone(), WallTime(now_ms)).unwrap();
        spool.tick(clock_at(now_ms), || false).unwrap();
        assert_eq!(line_counts(&spool, 0), [held_lines, 0, 3], "at {now_ms} ms");
    }
}

#[test]
fn a_link_that_the_topology_gets_back_still_holds_its_batches() {
    let dir = tempfile::tempdir().unwrap();
    let both_links = with_hold(two_link_config(dir.path()));
    let mut spool = Spool::open(both_links.clone(), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);

    let mut one_link = both_links.clone();
    one_link.links.remove(0);
    one_link.link_sets = vec![LinkSet { queue: 0, links: vec![LINK] }];
    let mut spool = Spool::open(one_link, WallTime(0)).unwrap();
    spool.tick(clock_at(1000), || false).unwrap();
    drop(spool);

    assert!(
        !ReadOnlySpool::open(dir.path())
            .unwrap()
            .held_confirmation_times()
            .unwrap()[0]
            .is_declared
    );
    assert_eq!(line_counts(&Spool::open(both_links, WallTime(0)).unwrap(), 0), [3, 0, 3]);
}

#[test]
fn replayed_batches_go_in_the_backlog_lane() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_hold(one_link_config(dir.path()));
    config.links[0].fresh_first = true;
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..6, 0);
    deliver_all(&mut spool, 0, Lane::Fresh, 0);
    spool.store.backlog.links[0].leases.advance_lane_border(BatchRowId(3));

    run_replay(&mut spool, 0..=0, None);
    run_background_work(&mut spool);
    append_many(&mut spool, 6..7, 0);

    assert_eq!(deliver_all(&mut spool, 0, Lane::Fresh, 0), "m6 1 1\n");
    assert_eq!(deliver_replays(&mut spool, 0, 0).lines().count(), 6);
}

#[test]
fn held_batches_are_deleted_by_age_and_by_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_hold(one_link_config(dir.path()));
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();
    for at_ms in [0, 1000, 2000] {
        append_text(&mut spool, &incompressible_lines(1));
        deliver_all(&mut spool, 0, Lane::Backlog, at_ms);
    }

    let held_after_maintenance = |spool: &mut Spool, now_ms| {
        run_maintenance(spool, clock_at(now_ms));
        spool.report().unwrap().links[0].held
    };

    spool.store.refresh_usage();
    assert_eq!(held_after_maintenance(&mut spool, HOUR_MS).batches, 3);
    let two_batches = held_after_maintenance(&mut spool, HOUR_MS + 1);
    assert_eq!(two_batches.batches, 2);
    drop(spool);

    let batch_bytes = u64::try_from(two_batches.bytes / 2).unwrap();
    config.links[0].hold = Some(HoldRetention {
        time: Duration::from_secs(3600),
        max_size_bytes: Some(batch_bytes),
    });
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();
    assert_eq!(held_after_maintenance(&mut spool, HOUR_MS).batches, 1);
    drop(spool);

    config.links[0].hold = None;
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    assert_eq!(held_after_maintenance(&mut spool, HOUR_MS).batches, 0, "without `hold`, all go");
    assert_eq!(tables::batches::last_batch_id(&spool.store.db).unwrap(), BatchRowId::NONE);
}

/// Regardless of `when_full`, held batches are evicted before anything is rejected or dropped.
#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn held_batches_never_fill_the_spool() {
    for when_full in [OverflowPolicy::Refuse, OverflowPolicy::DropOldest] {
        let dir = tempfile::tempdir().unwrap();
        let config = SpoolConfig {
            max_size_bytes: Some(4 << 20),
            when_full,
            ..one_link_config(dir.path())
        };

        with_spool_thread(Spool::open(with_hold(config), WallTime(0)).unwrap(), async |handle| {
            let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
            for number in 0..1500 {
                append_via_handle(&handle, &incompressible_lines(number)).await;
                let lease = source.lease().await.unwrap();
                handle
                    .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
                    .unwrap();
                assert!(!handle.full_queues().are_all_full(), "after {number} batches");
            }

            let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
            assert!(report.links[0].held.batches > 100, "{:?}", report.links[0].held);
            assert!(report.used_bytes < 4 << 20, "{} bytes", report.used_bytes);
            assert_eq!(report.links[0].dropped_lines(), 0);
        })
        .await;
        assert_consistent(dir.path());
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_backlog_displaces_held_batches() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        max_size_bytes: Some(4 << 20),
        when_full: OverflowPolicy::DropOldest,
        ..two_link_config(dir.path())
    };
    let mut spool = Spool::open(with_hold(config), WallTime(0)).unwrap();

    // The second link is down, so it needs every batch that the first one holds.
    for number in 0.. {
        let sealed = raw_batch(&incompressible_lines(number)).seal(0);
        ingest(&mut spool, &sealed);
        deliver_all(&mut spool, 0, Lane::Backlog, 0);

        let report = spool.report().unwrap();
        assert!(report.used_bytes < 4 << 20, "{} bytes", report.used_bytes);
        if report.links[1].dropped_lines() > 0 {
            assert!(report.links[0].held.batches < 20, "{:?}", report.links[0].held);
            break;
        }
    }

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn a_full_disk_gets_the_space_of_held_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..5, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    append_many(&mut spool, 5..7, 0);

    spool.store.refresh_usage();
    run_maintenance(&mut spool, clock_at(0));
    assert_eq!(line_counts(&spool, 0), [5, 2, 5]);

    spool.store.space.budget.is_disk_full = true;
    run_background_work(&mut spool);
    assert_eq!(line_counts(&spool, 0), [0, 2, 5]);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn held_batches_return_real_space_to_a_disk_that_another_program_has_filled() {
    use crate::file::small_disk;

    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        max_size_bytes: Some(128 << 20),
        ..with_hold(one_link_config(dir.path()))
    };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    while spool.report().unwrap().used_bytes < 80 << 20 {
        append_in_one_commit(
            &mut spool,
            (0..500).map(|number| raw_batch(&incompressible_lines(number)).seal(0)),
        );
        deliver_all(&mut spool, 0, Lane::Backlog, 0);
    }

    // The freed pages are less than a quarter of the file, which the spool would normally keep.
    small_disk::SIZE.set(Some(small_disk::used_bytes(dir.path()) + (14 << 20)));
    for _ in 0..200 {
        spool.tick(clock_at(0), || false).unwrap();
    }

    let free_bytes = disk_free_bytes(dir.path()).unwrap();
    assert!(free_bytes >= 20 << 20 && line_counts(&spool, 0)[0] > 0, "{free_bytes}");
}

/// The next hop has them, and the backlog must not wait for them.
#[test]
fn a_salvage_leaves_held_batches_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(two_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..10, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    deliver_all(&mut spool, 1, Lane::Backlog, 0);
    append_many(&mut spool, 10..15, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    replace_and_salvage(&mut spool);
    assert_eq!((line_counts(&spool, 0), line_counts(&spool, 1)), ([0, 0, 15], [0, 5, 10]));
    assert_eq!(spool.losses(WallTime(0)).unwrap(), []);

    drop(spool);
    assert_consistent(dir.path());
}

/// The target link has already confirmed some of the moved batches, and holds them.
#[test]
fn a_move_to_a_link_that_holds_the_batches_sends_them_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(two_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    let action = SpoolChangeAction::MoveTo("eu".to_owned());
    run_change(&mut spool, super::change::command_for_link("archive", action));
    assert_eq!((line_counts(&spool, 0), line_counts(&spool, 1)), ([0, 3, 3], [0, 0, 0]));

    assert_eq!(deliver_replays(&mut spool, 0, 0).lines().count(), 3);
    assert_eq!(line_counts(&spool, 0), [3, 0, 6]);

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn a_command_does_not_treat_a_spool_larger_than_its_reserve_as_full() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .execute("INSERT INTO body VALUES (1, zeroblob(1024 * 1024))", [])
        .unwrap();
    drop(spool);

    std::fs::write(dir.path().join("spool.reserve"), "small").unwrap();
    assert!(
        ReadOnlySpool::open(dir.path())
            .unwrap()
            .config()
            .unwrap()
            .max_size_bytes
            > Some(1 << 20)
    );
}

/// Replays the batches confirmed from `from_ms` until now, the end of the first hour. Returns the lines sent.
fn replay_until_now(spool: &mut Spool, from_ms: i64, pattern: &str, only_once: bool) -> String {
    let pattern = Some(pattern.to_owned());
    let action = SpoolChangeAction::Replay(ReplaySelection {
        is_precaution: false,
        confirmed_ms: WallTime(from_ms)..=WallTime(HOUR_MS),
        pattern,
        only_once,
        window: None,
        until_now: true,
        lost_ms: None,
        database: None,
    });

    run_change(
        spool,
        SpoolChange {
            selection: BatchSelection::default(),
            action,
            is_dry_run: false,
        },
    );
    deliver_replays(spool, 0, HOUR_MS)
}

#[test]
fn a_replay_with_a_pattern_sends_each_line_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "web.a 1 1\ndb.a 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    assert_eq!(replay_until_now(&mut spool, 0, "web.*", true), "web.a 1 1\n");
    assert_eq!(replay_until_now(&mut spool, 0, "db.*", true), "db.a 1 1\n");
    assert_eq!(replay_until_now(&mut spool, 0, "web.*", true), "");
    assert_eq!(replay_until_now(&mut spool, 0, "web.*", false), "web.a 1 1\n");
    assert_eq!(replay_until_now(&mut spool, HOUR_MS, "db.*", false), "db.a 1 1\n", "only the copy was lost");
}

#[test]
fn a_replay_finds_the_confirmations_of_a_clock_that_was_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 3 * HOUR_MS);

    assert_eq!(replay_until_now(&mut spool, 0, "a", true), "a 1 1\n");
}

/// A clock that reads `now_ms` after running for `elapsed_seconds`.
fn stepped_clock(elapsed_seconds: i64, now_ms: i64) -> ClockReading {
    ClockReading {
        wall: WallTime(now_ms),
        wall_offset: ClockOffset(now_ms - elapsed_seconds * 1000),
    }
}

#[test]
fn a_jump_of_the_clock_does_not_shorten_a_hold() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    for (elapsed_seconds, now_ms, held_lines) in [(0, 0, 1), (1, 5 * HOUR_MS, 1), (3601, 6 * HOUR_MS, 0)] {
        spool.tick(stepped_clock(elapsed_seconds, now_ms), || false).unwrap();
        assert_eq!(line_counts(&spool, 0)[0], held_lines, "at {now_ms} ms");
    }
}

/// The clock jumps before the first reload, or during it.
#[test]
fn a_reload_does_not_forget_a_jump_of_the_clock() {
    for before_ms in [5 * HOUR_MS, 0] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
        append_text(&mut spool, "a 1 1\n");
        deliver_all(&mut spool, 0, Lane::Backlog, 0);
        spool.tick(stepped_clock(0, 0), || false).unwrap();
        spool.tick(stepped_clock(0, before_ms), || false).unwrap();

        for (elapsed_seconds, now_ms, held_lines) in [(0, 5 * HOUR_MS, 1), (3600, 6 * HOUR_MS, 0)] {
            spool
                .reconfigure(with_hold(one_link_config(dir.path())), &[])
                .unwrap();
            spool.tick(stepped_clock(elapsed_seconds, now_ms), || false).unwrap();
            assert_eq!(line_counts(&spool, 0)[0], held_lines, "at {now_ms} ms");
        }
    }
}

/// The clock was five hours behind at the confirmation.
#[test]
fn young_metrics_stay_held_when_the_clock_is_corrected_between_two_starts() {
    for (timestamp_hours, now_hours, held_lines) in [(5, 5, 1), (5, 6, 0), (9999, 5, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
        let batch = RawBatch {
            timestamps: (0, timestamp_hours * 3600),
            ..raw_batch("a 1 1\n")
        };
        let sealed = batch.seal(0);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        deliver_all(&mut spool, 0, Lane::Backlog, 0);
        drop(spool);

        let mut spool =
            Spool::open(with_hold(one_link_config(dir.path())), WallTime(now_hours * HOUR_MS)).unwrap();
        spool.tick(clock_at(now_hours * HOUR_MS), || false).unwrap();
        assert_eq!(
            line_counts(&spool, 0)[0],
            held_lines,
            "timestamp in hour {timestamp_hours}, now {now_hours}"
        );
    }
}

/// No link would send them.
#[test]
fn a_replay_in_a_stopped_spool_leaves_a_removed_link_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut both_links = with_hold(two_link_config(dir.path()));
    both_links.links[1].hold = both_links.links[0].hold;
    let mut spool = Spool::open(both_links, WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    for link in 0..2 {
        deliver_all(&mut spool, link, Lane::Backlog, 0);
    }
    drop(spool);

    drop(Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap());
    let mut spool =
        Spool::open(ReadOnlySpool::open(dir.path()).unwrap().config().unwrap(), WallTime(0)).unwrap();

    assert_eq!(run_replay(&mut spool, 0..=0, None).len(), 1);
    assert_eq!((line_counts(&spool, 0), line_counts(&spool, 1)), ([3, 3, 3], [3, 0, 3]));
}

#[test]
fn an_audit_does_not_count_held_batches_as_undelivered() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    let has_undelivered = || {
        !ReadOnlySpool::open(dir.path())
            .unwrap()
            .audit_records()
            .unwrap()
            .kept
            .is_empty()
    };

    append_text(&mut spool, "a 1 1\n");
    assert!(has_undelivered());
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    assert!(!has_undelivered());
}
