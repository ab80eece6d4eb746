//! Replays in a spool that is short of space, or that restarts.

use super::change::{assert_consistent, run_change};
use super::compaction::compacted_spool;
use super::faults::{append_text, incompressible_lines, two_link_config};
use super::hold::{deliver_all, deliver_replays, with_hold};
use super::*;
use crate::replay::run_replay_step;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::space::reclaim::make_space;

/// Two links hold the same compacted backlog. Returns the spool and the number of lines.
fn spool_with_held_batches(dir: &Path, adjust: fn(&mut SpoolLinkConfig)) -> (Spool, usize) {
    let mut config = SpoolConfig {
        max_size_bytes: Some(1 << 20),
        ..with_hold(two_link_config(dir))
    };
    config.link_sets.truncate(1);
    config.links[1].hold = config.links[0].hold;
    for link in &mut config.links {
        adjust(link);
    }

    let mut spool = compacted_spool(config, 30);
    let lines = deliver_all(&mut spool, 0, Lane::Backlog, 0).lines().count();
    deliver_all(&mut spool, 1, Lane::Backlog, 0);
    spool.store.refresh_usage();
    (spool, lines)
}

pub(super) fn replay_all_command(pattern: Option<&str>) -> SpoolChange {
    let action = SpoolChangeAction::Replay(ReplaySelection {
        confirmed_ms: WallTime(0)..=WallTime(0),
        pattern: pattern.map(str::to_owned),
        only_once: true,
        window: None,
        until_now: false,
        lost_ms: None,
        database: None,
        is_precaution: false,
    });
    SpoolChange {
        selection: BatchSelection::default(),
        action,
        is_dry_run: false,
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn no_limit_evicts_the_selection_of_a_replay() {
    let limits: [fn(&mut SpoolLinkConfig); 3] = [
        |_| (),
        |link| link.hold.as_mut().unwrap().max_size_bytes = Some(300_000),
        |link| link.hold.as_mut().unwrap().time = Duration::from_secs(1),
    ];

    for set_limit in limits {
        assert_replay_is_complete(set_limit, None);
        assert_replay_is_complete(set_limit, Some("servers.**"));
    }
}

fn assert_replay_is_complete(set_limit: fn(&mut SpoolLinkConfig), pattern: Option<&str>) {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, lines) = spool_with_held_batches(dir.path(), set_limit);
    run_change(&mut spool, replay_all_command(pattern));

    for link in 0..2 {
        run_maintenance(&mut spool, clock_at(60_000));
        // The correction repeats the last line of each series.
        let replayed = deliver_replays(&mut spool, link, 60_000);
        assert_eq!(BTreeSet::from_iter(replayed.lines()).len(), lines, "{pattern:?}");
        assert!(
            spool
                .store
                .space
                .budget
                .limits
                .fits_with_held(spool.store.space.budget.usage)
        );
    }

    assert_eq!(spool.unverified_metrics().unwrap().len(), 0);
    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn the_selection_of_an_unfinished_replay_stays_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, lines) =
        spool_with_held_batches(dir.path(), |link| link.hold.as_mut().unwrap().max_size_bytes = Some(1));
    run_change(&mut spool, replay_all_command(None));
    let config = spool.store.config.clone();
    drop(spool);

    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    run_maintenance(&mut spool, clock_at(100 * 3_600_000));
    for link in spool.report().unwrap().links {
        assert_eq!(link.held.lines, i64::try_from(lines).unwrap());
    }
}

#[test]
fn a_replay_ends_as_unverified_if_another_link_keeps_the_spool_full() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        max_size_bytes: Some(1 << 20),
        ..with_hold(two_link_config(dir.path()))
    };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    let mut command = replay_all_command(None);
    command.selection.link = Some("eu".to_owned());
    run_change(&mut spool, command);

    // Start the pass, and read its slice.
    for _ in 0..2 {
        assert!(run_replay_step(&mut spool.store, WallTime(0)).unwrap());
    }

    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..1000 {
        let name: String = std::iter::repeat_with(|| rng.alphanumeric()).take(3000).collect();
        let batch = RawBatch::from_content(format!("{name} 1 1\n").into(), TimeRange::default()).seal(1);
        spool.transact(|transaction| transaction.append(&batch)).unwrap();
        spool.store.refresh_usage();
        while make_space(&mut spool.store, SpoolWritePurpose::Replay, WallTime(0)).unwrap()
            == SpaceGrant::Soon
        {}
        if spool
            .store
            .space
            .budget
            .limits
            .free_bytes(spool.store.space.budget.usage)
            == 0
        {
            break;
        }
    }

    assert_eq!(deliver_replays(&mut spool, 0, 0), "");
    assert_eq!(spool.unverified_metrics().unwrap().len(), 1);
}

#[test]
fn a_request_for_a_replaced_database_does_not_wait_for_new_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    run_change(&mut spool, replay_all_command(None));

    let new_dir = tempfile::tempdir().unwrap();
    std::fs::copy(dir.path().join("replays-1.json"), new_dir.path().join("replays-1.json")).unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(new_dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "b 2 2\n");

    // The pass starts, although a busy link always has an undelivered batch.
    assert!(run_replay_step(&mut spool.store, WallTime(0)).unwrap());
}

/// The file survives an upgrade.
#[test]
fn the_format_of_the_replay_file_is_stable() {
    const STORED_REQUESTS: &str = r#"[[1, {"requested_ms": 0, "first_batch": 1, "last_batch": 1, "last_timestamp": 2, "lines": 1,
        "selection": {"confirmed_ms": {"start": 0, "end": 0}, "pattern": "a", "only_once": true, "until_now": false}}]]"#;

    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\nb 2 2\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);

    std::fs::write(dir.path().join("replays-1.json"), STORED_REQUESTS).unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    assert_eq!(deliver_replays(&mut spool, 0, 0), "a 1 1\n");
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_replay_gives_way_to_new_metrics_and_is_then_unverified() {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, _) = spool_with_held_batches(dir.path(), |_| ());
    run_change(&mut spool, replay_all_command(None));

    for number in 0..170 {
        append_text(&mut spool, &incompressible_lines(number));
        spool.store.refresh_usage();
        run_maintenance(&mut spool, clock_at(0));

        let report = spool.report().unwrap();
        assert!(!report.is_full || report.links[0].held.lines == 0, "{report:?}");
    }

    let report = spool.report().unwrap();
    assert!(report.used_bytes < report.limit_bytes, "{report:?}");
    assert_eq!(spool.replay_counters("eu").unwrap().incomplete, 1);
    assert_eq!(spool.unverified_metrics().unwrap().len(), 2);
}
