//! A replay that needs more space than the spool has still sends its whole selection.

use super::change::assert_consistent;
use super::compaction::compacted_spool;
use super::faults::{append_text, incompressible_lines, two_link_config};
use super::hold::{deliver_all, with_hold};
use super::*;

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
    spool.refresh_usage();
    (spool, lines)
}

pub(super) fn replay_all_command(pattern: Option<&str>) -> SpoolChange {
    let action = SpoolChangeAction::Replay {
        confirmed_ms: WallTime(0)..=WallTime(0),
        pattern: pattern.map(str::to_owned),
        only_once: true,
        until_now: false,
    };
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
    let mut progress = spool.begin_change(replay_all_command(pattern)).unwrap();

    // In each round, the replay runs until it is out of space, and then the links drain.
    let mut sent_lines = [0; 2];
    let mut rounds = 0;
    while rounds == 0 || progress.delivered_lines_if_blocked().is_some() {
        while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {
            run_maintenance(&mut spool, clock_at(60_000));
            assert!(spool.budget.limits.fits_with_held(spool.budget.usage));
        }
        for (link, count) in sent_lines.iter_mut().enumerate() {
            *count += deliver_all(&mut spool, link, Lane::Backlog, 5000).lines().count();
        }
        rounds += 1;
        assert!(rounds < 1000, "the replay makes no progress");
    }

    assert!(rounds > 1, "the copies must not fit at once");
    assert_eq!(sent_lines, [lines; 2], "{pattern:?}");
    progress.into_affected_batches().unwrap();
    assert!(spool.replay_pinned_ids().is_empty());

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_replay_that_gives_up_leaves_the_rest_held() {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, lines) = spool_with_held_batches(dir.path(), |_| ());

    let mut progress = spool.begin_change(replay_all_command(None)).unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {}
    assert!(matches!(progress.into_affected_batches(), Err(SpoolChangeError::OutOfSpace { lines: 1.. })));

    run_maintenance(&mut spool, clock_at(0));
    for link in spool.report().unwrap().links {
        assert_eq!(link.held.lines + link.backlog.lines, i64::try_from(lines).unwrap());
    }
}

#[test]
fn the_selection_of_an_interrupted_replay_stays_for_an_hour_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, _) =
        spool_with_held_batches(dir.path(), |link| link.hold.as_mut().unwrap().max_size_bytes = Some(1));
    spool.begin_change(replay_all_command(None)).unwrap();
    let config = spool.config.clone();
    let held_lines = spool.report().unwrap().links[1].held.lines;

    drop(spool);
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    for (now_ms, expected) in [(0, true), (3_599_000, true), (3_600_000, false)] {
        run_maintenance(&mut spool, clock_at(now_ms));
        let is_complete = spool
            .report()
            .unwrap()
            .links
            .iter()
            .all(|link| link.held.lines == held_lines);
        assert_eq!(is_complete, expected, "at {now_ms} ms");
    }
}

/// The file survives an upgrade, and the spool silently ignores it if it cannot be parsed.
#[test]
fn the_format_of_the_replay_pin_file_is_stable() {
    const STORED_PIN: &str = r#"{"end":3,"start":1}"#;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("replay.json");
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    append_text(&mut spool, "b 2 2\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);

    // The order of the keys is not part of the format.
    let parse = |json: &str| serde_json::from_str::<serde_json::Value>(json).unwrap();
    spool.begin_change(replay_all_command(None)).unwrap();
    assert_eq!(parse(&std::fs::read_to_string(&path).unwrap()), parse(STORED_PIN));

    drop(spool);
    std::fs::write(&path, STORED_PIN).unwrap();
    let spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    assert_eq!(spool.replay_pinned_ids(), BatchRowId(1)..BatchRowId(3));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn new_metrics_take_precedence_over_a_pinned_selection() {
    let dir = tempfile::tempdir().unwrap();
    let (mut spool, _) = spool_with_held_batches(dir.path(), |_| ());
    let _progress = spool.begin_change(replay_all_command(None)).unwrap();

    for number in 0..170 {
        append_text(&mut spool, &incompressible_lines(number));
        spool.refresh_usage();
        run_maintenance(&mut spool, clock_at(0));
    }

    let report = spool.report().unwrap();
    assert!(report.used_bytes < report.limit_bytes, "{report:?}");
}
