//! The order and pacing of a replay (I38).

use std::collections::BTreeMap;

use super::change::{append_many, assert_consistent, command_for_link, run_change};
use super::hold::{append_replay_copy, deliver_all, deliver_replays, replay_command, with_hold};
use super::*;
use crate::replay::run_replay_step;

const HOUR_MS: i64 = 3600 * 1000;

fn open_spool(dir: &Path) -> Spool {
    let mut config = SpoolConfig {
        max_size_bytes: Some(4 << 20),
        ..with_hold(one_link_config(dir))
    };
    config.links[0].fresh_first = true;
    config.links[0].late_data = LateDataPolicy::Correct;
    Spool::open(config, WallTime(0)).unwrap()
}

fn append_lines(spool: &mut Spool, lines: &str) {
    let sealed = RawBatch::from_content(lines.into(), TimeRange::default()).seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

fn append_and_deliver(spool: &mut Spool, lines: &str, at_ms: i64) {
    append_lines(spool, lines);
    deliver_all(spool, 0, Lane::Fresh, at_ms);
}

/// Reports that the database has lost the deliveries of a time range.
fn report_loss(spool: &mut Spool, first_ms: i64, last_ms: i64) {
    let range = WallTime(first_ms)..=WallTime(last_ms);
    let selection = ReplaySelection {
        only_once: true,
        lost_ms: Some(WallTime(last_ms)),
        ..ReplaySelection::from_time_range(range)
    };
    run_change(spool, command_for_link("eu", SpoolChangeAction::Replay(selection)));
}

#[test]
fn only_the_last_values_of_the_same_series_follow_the_range() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_and_deliver(&mut spool, "total 100 0\nload 1 600\n", 0);
    append_and_deliver(&mut spool, "total 200 0\nload 2 659\nother 1 600\nother 2 600\n", 60_000);
    append_and_deliver(&mut spool, "total 250 0\nload 3 660\n", 70_000);

    report_loss(&mut spool, 0, 0);
    assert_eq!(deliver_replays(&mut spool, 0, HOUR_MS), "load 1 600\ntotal 100 0\nload 3 660\ntotal 250 0\n");

    // The database can lose the correction alone.
    report_loss(&mut spool, HOUR_MS + 10_000, 2 * HOUR_MS);
    assert_eq!(deliver_replays(&mut spool, 0, 2 * HOUR_MS), "load 3 660\ntotal 250 0\n");
}

#[test]
fn a_replay_to_an_aggregator_has_no_correction() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    spool.store.config.links[0].late_data = LateDataPolicy::Ignore;
    append_and_deliver(&mut spool, "count 1 0\n", 0);
    append_and_deliver(&mut spool, "count 2 0\n", 60_000);

    run_change(&mut spool, replay_command(WallTime(0)..=WallTime(0), None));
    assert_eq!(deliver_replays(&mut spool, 0, HOUR_MS), "count 1 0\n");
}

#[test]
fn a_replay_waits_for_the_backlog_without_expiring_and_is_queued_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_many(&mut spool, 0..2, 0);
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    for last_ms in 0..5 {
        report_loss(&mut spool, 0, last_ms);
    }
    append_many(&mut spool, 2..3, 0);

    spool.store.refresh_usage();
    run_maintenance(&mut spool, clock_at(8 * HOUR_MS));
    assert_eq!(spool.report().unwrap().backlog_lines(), 3);
    assert_eq!(deliver_replays(&mut spool, 0, 8 * HOUR_MS), "m2 1 1\nm0 1 1\nm1 1 1\n");
    assert_eq!(
        spool.replay_counters("eu"),
        Some(ReplayCounters { requested: 5, finished: 5, incomplete: 0 })
    );

    // The database can lose the replay too.
    report_loss(&mut spool, 8 * HOUR_MS, 9 * HOUR_MS);
    assert_eq!(deliver_replays(&mut spool, 0, 9 * HOUR_MS).lines().count(), 3);
}

#[test]
fn a_replay_is_no_part_of_the_waiting_lines() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_and_deliver(&mut spool, "a 1 1\nb 1 1\n", 0);
    report_loss(&mut spool, 0, 0);

    let figures = |spool: &Spool| {
        let link = &spool.report().unwrap().links[0];
        (link.waiting_metrics, link.waiting_since_ms.is_some(), link.undelivered_replay_lines())
    };
    assert_eq!(figures(&spool), (0, false, 2));

    while run_replay_step(&mut spool.store, WallTime(HOUR_MS)).unwrap() {}
    assert_eq!(spool.report().unwrap().links[0].queued_replay_lines, 2);
    assert_eq!(figures(&spool), (0, false, 2));

    append_lines(&mut spool, "c 1 1\n");
    assert_eq!(figures(&spool), (1, true, 2));
}

#[test]
fn discarding_the_backlog_cancels_a_replay() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_and_deliver(&mut spool, "a 1 1\n", 0);
    report_loss(&mut spool, 0, 0);

    assert_eq!(run_change(&mut spool, command_for_link("eu", SpoolChangeAction::Discard))[0].lines, 1);
    assert_eq!(
        spool.replay_counters("eu"),
        Some(ReplayCounters { requested: 1, finished: 1, incomplete: 1 })
    );
    drop(spool);
    assert_eq!(deliver_replays(&mut open_spool(dir.path()), 0, HOUR_MS), "");
}

#[test]
fn the_range_of_a_cancelled_command_is_unverified() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_and_deliver(&mut spool, "a 1 1\n", 0);
    run_change(&mut spool, replay_command(WallTime(0)..=WallTime(0), None));

    run_change(&mut spool, command_for_link("eu", SpoolChangeAction::Discard));
    assert_eq!(spool.unverified_metrics().unwrap().len(), 1);
}

/// Keeps the last value per series and hour, as whisper does with such slots.
fn write_to_whisper(whisper: &mut BTreeMap<(String, i64), String>, lines: &str) {
    for line in lines.lines() {
        let fields: Vec<_> = line.split(' ').collect();
        whisper
            .insert((fields[0].to_owned(), fields[2].parse::<i64>().unwrap() / 3600), fields[1].to_owned());
    }
}

/// Fresh lines arrive at once, whereas the batches of the replay arrive late and in any order.
#[test]
fn the_last_value_wins_however_the_batches_of_a_replay_are_reordered() {
    for seed in 0..test_support::scaled_cases(60) {
        let mut rng = fastrand::Rng::with_seed(seed.into());
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open_spool(dir.path());
        let series_count = rng.choice([1, 30, 3000]).unwrap();
        let last_update = rng.i64(20..60);

        let mut expected = BTreeMap::new();
        let mut whisper = BTreeMap::new();
        let mut in_flight = Vec::new();
        for second in 0..400 {
            if second <= last_update {
                let mut lines = String::new();
                for _ in 0..400 {
                    let timestamp = if rng.bool() { 0 } else { 3600 + 180 * second };
                    lines += &format!(
                        "a.series.with.a.long.name.{} {} {timestamp}\n",
                        rng.u32(..series_count),
                        rng.u32(..)
                    );
                }
                append_and_deliver(&mut spool, &lines, 1000 * second);
                write_to_whisper(&mut expected, &lines);
                write_to_whisper(&mut whisper, &lines);
            }
            if second == 20 {
                run_change(&mut spool, replay_command(WallTime(0)..=WallTime(15_000), None));
            }

            rng.shuffle(&mut in_flight);
            for LeasedBatch { first, batch, .. } in in_flight.drain(rng.usize(..=in_flight.len())..) {
                write_to_whisper(&mut whisper, &batch_text(&batch));
                finish_lease(&mut spool, LINK, first, &DeliveryOutcome::Delivered);
            }

            while run_replay_step(&mut spool.store, WallTime(1000 * second)).unwrap() {}
            while spool.store.backlog.links[0].leases.has_leasable_batch(Lane::Backlog) {
                in_flight.extend(spool.lease(LINK, Lane::Backlog, 1).unwrap());
            }
        }

        assert_eq!(spool.replay_counters("eu").unwrap().finished, 1, "seed {seed}");
        assert!(whisper == expected, "seed {seed}");
        drop(spool);
        assert_consistent(dir.path());
    }
}

#[test]
fn a_dense_series_needs_no_extra_round_trips() {
    for updates_per_timestamp in [1, 100, 10_000] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open_spool(dir.path());
        let mut expected = BTreeMap::new();
        for batch in 0..6 {
            let mut lines = String::new();
            for value in 1000 * batch..1000 * (batch + 1) {
                lines += &format!("dense {value} {}\n", value / updates_per_timestamp);
            }
            append_and_deliver(&mut spool, &lines, 0);
            write_to_whisper(&mut expected, &lines);
        }

        // The replay and its correction need one round trip each.
        report_loss(&mut spool, 0, 0);
        let mut whisper = BTreeMap::new();
        for minute in 1..4 {
            while run_replay_step(&mut spool.store, WallTime(60_000 * minute)).unwrap() {}
            write_to_whisper(&mut whisper, &deliver_all(&mut spool, 0, Lane::Backlog, 60_000 * minute));
        }
        while run_replay_step(&mut spool.store, WallTime(HOUR_MS)).unwrap() {}
        assert_eq!(spool.replay_counters("eu").unwrap().finished, 1);
        assert_eq!(whisper, expected);
    }
}

#[test]
fn a_later_value_for_a_future_timestamp_is_essential_to_a_replay() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_and_deliver(&mut spool, "total 100 86400\n", 0);
    report_loss(&mut spool, 0, 0);

    for (line, expected) in [("total 250 86400\n", true), ("total 1 172800\n", false)] {
        let batch = spool.store.table_cache.next_id;
        append_and_deliver(&mut spool, line, 1000);
        assert_eq!(
            spool
                .store
                .replay_pins()
                .is_essential(&spool.store.db, spool.store.backlog.links[0].id, batch),
            Ok(expected)
        );
    }
}

#[test]
fn a_salvaged_copy_can_be_replayed_although_its_original_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    append_replay_copy(&mut spool, "a 1 1\n");
    begin_salvage(&mut spool);
    finish_salvage(&mut spool);
    assert_eq!(deliver_replays(&mut spool, 0, 0), "a 1 1\n");

    report_loss(&mut spool, 0, 1000);
    assert_eq!(deliver_replays(&mut spool, 0, HOUR_MS), "a 1 1\n");
}
