//! The correction of the values that a backlog has overwritten (I38), on a link without `hold`.

use topology::model::HoldRetention;

use super::change::assert_consistent;
use super::lanes::{send_lane, two_lane_config};
use super::*;
use crate::replay::late_data::{Delay, request_correction};
use crate::replay::run_replay_step;

fn open_spool(dir: &Path) -> Spool {
    let mut config = two_lane_config(dir);
    config.links[0].late_data = LateDataPolicy::CorrectIfOvertaken;
    Spool::open(config, WallTime(0)).unwrap()
}

fn append_lines(spool: &mut Spool, lines: &str, accepted_at: WallTime) {
    let sealed = RawBatch::from_content(lines.into(), TimeRange::from_instant(accepted_at)).seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

fn append_backlog(spool: &mut Spool, lines: &str, accepted_at: WallTime) {
    append_lines(spool, lines, accepted_at);
    spool.store.backlog.links[0]
        .leases
        .advance_lane_border(spool.store.table_cache.next_id.previous());
}

fn send_fresh(spool: &mut Spool, lines: &str) {
    append_lines(spool, lines, WallTime(0));
    assert_eq!(send_lane(spool, Lane::Fresh, WallTime(0)), lines);
    run_maintenance(spool, clock_at(0));
}

/// Delivers the backlog lane until the spool has nothing left to do. Returns the lines.
fn send_until_delivered(spool: &mut Spool, start: WallTime) -> String {
    let mut lines = String::new();
    for second in 0..1000 {
        let now = start + Duration::from_secs(second);
        lines += &send_lane(spool, Lane::Backlog, now);
        spool.store.refresh_usage();
        spool.tick(clock_at(now.0), || false).unwrap();
        while spool.run_background_step(now).unwrap() {}

        let report = spool.report().unwrap();
        if report.is_delivered() && report.links[0].held.lines == 0 {
            return lines;
        }
    }
    panic!("the correction does not end");
}

#[tokio::test(start_paused = true)]
async fn the_newest_value_follows_the_backlog_whenever_the_process_ends() {
    for restart_at in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let reopen_at = |step, spool: Spool| {
            if step != restart_at {
                return spool;
            }
            drop(spool);
            open_spool(dir.path())
        };

        let mut spool = open_spool(dir.path());
        append_backlog(&mut spool, "total 100 0\n", WallTime(0));
        send_fresh(&mut spool, "total 250 0\n");

        let mut spool = reopen_at(0, spool);
        assert_eq!(send_lane(&mut spool, Lane::Backlog, WallTime(0)), "total 100 0\n");

        let mut spool = reopen_at(1, spool);
        run_maintenance(&mut spool, clock_at(0));
        assert!(!spool.report().unwrap().is_delivered());
        assert!(
            spool
                .begin_backlog_scan("eu")
                .unwrap()
                .unwrap()
                .accept_times
                .unknown_site
                .is_some()
        );

        let mut spool = reopen_at(2, spool);
        assert_eq!(send_until_delivered(&mut spool, WallTime(0)), "total 250 0\n");
        drop(spool);
        assert_consistent(dir.path());
    }
}

#[tokio::test(start_paused = true)]
async fn a_line_that_overtakes_the_correction_is_corrected_too() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_backlog(&mut spool, "total 100 0\n", WallTime(0));
    send_fresh(&mut spool, "total 250 0\n");
    send_lane(&mut spool, Lane::Backlog, WallTime(0));
    for ms in [0, 60_000] {
        while run_replay_step(&mut spool.store, WallTime(ms)).unwrap() {}
    }

    send_fresh(&mut spool, "total 300 0\n");
    assert_eq!(send_until_delivered(&mut spool, WallTime(60_000)), "total 250 0\ntotal 300 0\n");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_nothing_overtakes_is_sent_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_backlog(&mut spool, "total 100 0\ntotal 250 0\n", WallTime(0));
    assert_eq!(send_until_delivered(&mut spool, WallTime(0)), "total 100 0\ntotal 250 0\n");
}

#[tokio::test(start_paused = true)]
async fn the_older_part_of_a_backlog_does_not_leave_an_older_value() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    let hours = |count: u64| WallTime(0) + Duration::from_secs(3600 * count);
    append_backlog(&mut spool, "total 100 1\n", hours(0));
    append_backlog(&mut spool, "total 250 1\n", hours(2));

    spool
        .store
        .backlog
        .postpone_batches_older_than_a_day(&spool.store.db, &spool.store.config, hours(25))
        .unwrap();
    assert_eq!(send_until_delivered(&mut spool, hours(25)), "total 250 1\ntotal 100 1\ntotal 250 1\n");
}

#[tokio::test(start_paused = true)]
async fn a_correction_needs_no_late_batch_that_a_full_spool_has_evicted() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    append_backlog(&mut spool, "total 100 0\n", WallTime(0));
    send_fresh(&mut spool, "total 250 0\n");
    send_lane(&mut spool, Lane::Backlog, WallTime(0));

    assert_eq!(
        spool
            .transact(|transaction| transaction.evict_held(1))
            .unwrap()
            .batches,
        1
    );
    assert_eq!(send_until_delivered(&mut spool, WallTime(0)), "total 250 0\n");
}

#[tokio::test(start_paused = true)]
async fn the_size_limit_of_hold_evicts_no_line_that_has_overtaken_the_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    spool.store.config.links[0].hold =
        Some(HoldRetention { time: Duration::from_secs(1), max_size_bytes: Some(1) });

    append_backlog(&mut spool, "total 100 0\n", WallTime(0));
    send_fresh(&mut spool, "total 250 0\n");
    assert_eq!(send_until_delivered(&mut spool, WallTime(0)), "total 100 0\ntotal 250 0\n");
}

#[tokio::test(start_paused = true)]
async fn a_correction_starts_although_the_readers_stay_slow() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_spool(dir.path());
    let mut in_flight = Vec::new();

    for second in 0..100 {
        let now = WallTime(1000 * second);
        let batch = spool.store.table_cache.next_id;
        append_lines(&mut spool, &format!("series.{second} 1 1\n"), now);
        in_flight.extend(spool.lease(LINK, Lane::Fresh, 1).unwrap());
        request_correction(&mut spool.store, LINK, vec![batch..=batch], Delay::SlowReader).unwrap();

        if in_flight.len() > 5 {
            finish_lease(&mut spool, LINK, in_flight.remove(0).first, &DeliveryOutcome::Delivered);
        }
        while run_replay_step(&mut spool.store, now).unwrap() {}
    }
    assert_eq!(spool.store.replays.unsettled_since(spool.store.backlog.links[0].id), Some(WallTime(90_000)));
}

/// 0.7.0 has deleted the batches of these lines. The queued line for `b` is newer than the stored one.
#[tokio::test(start_paused = true)]
async fn the_newest_values_file_of_the_previous_release_is_sent_once_and_removed() {
    const FILE: &str = r#"[{"line":"a 250 0\n","hops":null,"row":2,"is_overwritten":false},
                           {"line":"b 250 0\n","hops":null,"row":2,"is_overwritten":true}]"#;

    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();
    append_backlog(&mut spool, "a 100 0\n", WallTime(0));
    send_fresh(&mut spool, "a 250 0\nb 250 0\n");
    append_lines(&mut spool, "b 300 0\n", WallTime(0));
    drop(spool);

    let file = dir.path().join("newest-values-1.1.json");
    std::fs::write(&file, FILE).unwrap();
    let mut spool = open_spool(dir.path());
    assert_eq!(send_until_delivered(&mut spool, WallTime(0)), "a 100 0\nb 300 0\na 250 0\nb 300 0\n");
    assert!(!file.exists());
}

#[test]
fn a_clock_that_steps_back_does_not_shorten_the_time_span_of_a_backlog() {
    for step_seconds in [0, 1, 60, 190, 3600] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = open_spool(dir.path());
        for second in 0..=200 {
            let clock = 1_000_000 + second - if second > 100 { step_seconds } else { 0 };
            append_backlog(&mut spool, "a 1 1\n", WallTime(1000 * clock));
        }

        let span = spool
            .store
            .backlog
            .measure_backlog(&spool.store.db, LINK, 201)
            .unwrap()
            .accepted_within
            .unwrap();
        assert!(span.as_secs() >= 195, "{span:?} after a step of {step_seconds} s");
        assert!(step_seconds > 0 || span.as_secs() == 200, "{span:?}");
    }
}
