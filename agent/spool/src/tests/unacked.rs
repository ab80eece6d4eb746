//! Retaining batches until they are acknowledged end to end (I31).

use std::fs;
use std::path::Path;
use std::time::Duration;

use super::change::{assert_consistent, run_change};
use super::faults::{append_text, incompressible_lines};
use super::hold::{deliver_all, with_hold};
use super::*;

const RUN_EPOCH: Epoch = Epoch([7; 16]);

fn with_end_to_end_acks(mut config: SpoolConfig) -> SpoolConfig {
    config.links[0].broker_queue = Some("eu /queue/graphite".into());
    config.links[0].awaits_acks = true;
    config
}

fn with_second_link(mut config: SpoolConfig) -> SpoolConfig {
    config
        .links
        .push(SpoolLinkConfig { name: "copy".to_owned(), ..config.links[0].clone() });
    config.link_sets[0].links = vec![LINK, LinkIndex(1)];
    config
}

fn send_seqs(range: RangeInclusive<u64>) -> SeqRangeSet {
    SeqRangeSet::from_ranges(RUN_EPOCH, vec![range.into_inner()])
}

/// The broker confirms the whole backlog as message `number`.
fn confirm_at_broker(spool: &mut Spool, number: u64) {
    let outcome = DeliveryOutcome::Retained(SendSeq { run: RUN_EPOCH, number }, Lane::Fresh);
    for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
        finish_lease(spool, LINK, lease.first, &outcome);
    }
}

/// Opens a spool that has sent `count` messages of one line each.
fn spool_with_sent_messages(config: SpoolConfig, count: u64) -> Spool {
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    for number in 1..=count {
        append_text(&mut spool, &format!("m {number} 1\n"));
        confirm_at_broker(&mut spool, number);
    }
    spool
}

/// The readers send `reply` once per second.
async fn receive_replies(spool: &mut Spool, reply: &ReaderAckReport, seconds: u32) {
    for _ in 0..seconds {
        tokio::time::advance(Duration::from_secs(1)).await;
        spool.store.acks.shared.lock().inbox.merge(reply);
        run_maintenance(spool, clock_at(0));
    }
}

fn processed_reply(range: RangeInclusive<u64>) -> ReaderAckReport {
    ReaderAckReport { done: send_seqs(range), ..ReaderAckReport::default() }
}

fn arrival_reply(lane: Lane, number: u64) -> ReaderAckReport {
    let mut reply = ReaderAckReport::default();
    reply.arrived[lane as usize] = send_seqs(number..=number);
    reply
}

/// The queued, unacknowledged, held and unverified lines.
fn line_counts(spool: &Spool) -> [i64; 4] {
    assert_consistent(spool.dir());

    let link = &spool.report().unwrap().links[0];
    let unverified_lines: i64 = spool
        .unverified_metrics()
        .unwrap()
        .iter()
        .map(|entry| entry.lines)
        .sum();
    [link.backlog.lines, link.unacknowledged.lines, link.held.lines, link.evicted_lines + unverified_lines]
}

#[tokio::test(start_paused = true)]
async fn only_later_arrivals_in_the_same_lane_cause_a_resend() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 4);

    receive_replies(&mut spool, &processed_reply(1..=1), 30).await;
    receive_replies(&mut spool, &arrival_reply(Lane::Backlog, 5), 30).await;
    for _ in 0..2 {
        receive_replies(&mut spool, &arrival_reply(Lane::Fresh, 4), 1).await;
        receive_replies(&mut spool, &ReaderAckReport::default(), 100).await;
    }
    assert_eq!(line_counts(&spool), [0, 3, 0, 0]);

    receive_replies(
        &mut spool,
        &ReaderAckReport { pending: send_seqs(2..=2), ..arrival_reply(Lane::Fresh, 4) },
        30,
    )
    .await;
    assert_eq!(line_counts(&spool), [1, 2, 0, 0]);
    assert_eq!(deliver_all(&mut spool, 0, Lane::Backlog, 0), "m 3 1\n");
}

#[tokio::test(start_paused = true)]
async fn resends_back_off_across_restarts_and_never_end() {
    let dir = tempfile::tempdir().unwrap();
    drop(spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 1));

    for (number, grace_seconds) in (2..).zip([14, 28, 56, 112, 120, 120, 120, 120, 120, 120, 120]) {
        let mut spool = Spool::open(with_end_to_end_acks(one_link_config(dir.path())), WallTime(0)).unwrap();
        receive_replies(&mut spool, &arrival_reply(Lane::Fresh, number), grace_seconds).await;
        assert_eq!(line_counts(&spool), [0, 1, 0, 0]);

        receive_replies(&mut spool, &arrival_reply(Lane::Fresh, number), 3).await;
        assert_eq!(line_counts(&spool), [1, 0, 0, 0]);
        confirm_at_broker(&mut spool, number);
    }
}

#[test]
fn the_provisional_batches_of_the_previous_release_are_held_and_left_to_the_readers() {
    let dir = tempfile::tempdir().unwrap();
    let config = || with_hold(with_end_to_end_acks(one_link_config(dir.path())));

    let mut spool = Spool::open(config(), WallTime(0)).unwrap();
    append_text(&mut spool, "m 1 1\n");
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    crate::tables::runs::find_or_insert(&spool.store.db, RUN_EPOCH, Lane::Fresh).unwrap();
    spool
        .store
        .db
        .execute("UPDATE delivery SET run = 1, number = 5", [])
        .unwrap();
    drop(spool);

    let mut spool = Spool::open(config(), WallTime(0)).unwrap();
    let queues = ["eu /queue/graphite".to_owned()];
    assert_eq!(line_counts(&spool), [0, 0, 1, 0]);
    assert_eq!(spool.send_seqs_and_delivered_lines("eu", &queues).unwrap().0, send_seqs(5..=5));

    spool.forget_send_seqs(&queues[0]).unwrap();
    drop(spool);
    let spool = Spool::open(config(), WallTime(0)).unwrap();
    assert!(
        spool
            .send_seqs_and_delivered_lines("eu", &queues)
            .unwrap()
            .0
            .is_empty()
    );
}

#[tokio::test(start_paused = true)]
async fn messages_beyond_the_memory_limit_are_retained_and_block_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool =
        spool_with_sent_messages(with_hold(with_end_to_end_acks(one_link_config(dir.path()))), 200);

    for last in [199, 200] {
        receive_replies(&mut spool, &processed_reply(1..=last), 20).await;
        assert_eq!(line_counts(&spool), [0, 200 - last.cast_signed(), last.cast_signed(), 0]);
        let unsent = spool
            .continue_backlog_scan(spool.begin_backlog_scan("eu").unwrap().unwrap())
            .unwrap()
            .unwrap();
        assert_eq!(unsent.accept_times.unknown_site.is_some(), last < 200);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_evicts_acknowledged_batches_first_and_blocks_no_producer() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        max_size_bytes: Some(2 << 20),
        ..with_hold(with_end_to_end_acks(one_link_config(dir.path())))
    };
    let mut spool = spool_with_sent_messages(config, 3);
    receive_replies(&mut spool, &processed_reply(3..=3), 2).await;
    assert_eq!(line_counts(&spool), [0, 2, 1, 0]);

    for number in 4..504 {
        ingest(&mut spool, &raw_batch(&incompressible_lines(number)).seal(0));
        confirm_at_broker(&mut spool, number as u64);
        assert!(!spool.store.space.is_full());
        assert!(
            spool.evicted_metrics().unwrap().is_empty() || spool.report().unwrap().links[0].held.lines == 0
        );
    }
    let [_, unacknowledged, _, unverified] = line_counts(&spool);
    assert!(unacknowledged > 0 && unverified > 0);
    assert_eq!((unacknowledged + unverified, spool.losses(WallTime::MIN).unwrap()), (2 + 500 * 200, vec![]));

    receive_replies(&mut spool, &processed_reply(1..=503), 60).await;
    assert!(matches!(line_counts(&spool), [0, 0, _, 0]), "a late acknowledgement clears the tombstones");
}

#[tokio::test(start_paused = true)]
async fn a_link_without_acks_resends_its_unacknowledged_messages() {
    for queue in [Some("eu /queue/graphite"), Some("other /queue/graphite"), None] {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 3);

        let mut new_config = one_link_config(dir.path());
        new_config.links[0].broker_queue = queue.map(Arc::from);
        spool.reconfigure(new_config, &[]).unwrap();
        receive_replies(&mut spool, &ReaderAckReport::default(), 2).await;

        assert_eq!(line_counts(&spool), [3, 0, 0, 0]);
    }
}

#[test]
fn the_unacknowledged_batches_of_a_corrupt_file_are_sent_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 3);

    replace_and_salvage(&mut spool);
    assert_eq!((line_counts(&spool), spool.losses(WallTime::MIN).unwrap()), ([3, 0, 0, 0], vec![]));
}

/// Replaces the spool's database with one of format 4 that has the same rows.
fn copy_rows_to_format_4(dir: &Path) {
    let current = dir.join("current.db");
    fs::rename(dir.join("spool.db"), &current).unwrap();

    let db = Connection::open(dir.join("spool.db")).unwrap();
    db.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA user_version = 4; PRAGMA application_id = {id}; {tables};
         ATTACH '{current}' AS current",
        id = crate::tables::schema::APPLICATION_ID,
        tables = include_str!("../tables/migration/0e37ac4c.sql"),
        current = current.display(),
    ))
    .unwrap();

    let columns_by_table =
        "SELECT main_table.name, group_concat(field.name) FROM main.sqlite_schema AS main_table,
        pragma_table_info(main_table.name, 'main') AS field WHERE main_table.type = 'table' GROUP BY 1";
    let mut statement = db.prepare(columns_by_table).unwrap();
    let tables: Vec<(String, String)> = statement
        .query_map([], |row| row.try_into())
        .unwrap()
        .map(Result::unwrap)
        .collect();
    for (table, columns) in tables {
        db.execute_batch(&format!(
            "DELETE FROM main.{table}; INSERT INTO main.{table} SELECT {columns} FROM current.{table}"
        ))
        .unwrap();
    }
    db.execute_batch("DELETE FROM main.tally WHERE reason IN ('unacknowledged', 'evicted')")
        .unwrap();
}

/// A file of format 4 with batch 1 held after two replays, and batches 2 and 3 unacknowledged. The tally shows
/// `tallied` unacknowledged batches.
fn format_4_file(tallied: i64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_hold(one_link_config(dir.path())), WallTime(0)).unwrap();
    for number in 1..=3 {
        append_text(&mut spool, &format!("m {number} 1\n"));
    }
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);
    copy_rows_to_format_4(dir.path());

    let sql = format!(
        "UPDATE delivery SET reason = CASE batch WHEN 1 THEN 'copy:9 replayed match:a.* match:b.*'
             WHEN 2 THEN 'sent:{RUN_EPOCH}:2,0,77' ELSE 'sent:{RUN_EPOCH}:31,1,77 resent:2' END;
         INSERT INTO tally VALUES (1, '', 'unacknowledged', {tallied}, {tallied}, 0),
                                  (1, '', 'unacknowledged_offset', -{tallied}, -{tallied}, 0)"
    );
    Connection::open(dir.path().join("spool.db"))
        .unwrap()
        .execute_batch(&sql)
        .unwrap();
    dir
}

#[tokio::test(start_paused = true)]
async fn the_markers_of_format_4_survive_a_migration() {
    let dir = format_4_file(2);
    assert_consistent(dir.path());
    assert_eq!(
        ReadOnlySpool::open(dir.path()).unwrap().link_reports().unwrap()[0]
            .unacknowledged
            .lines,
        2
    );

    let mut spool =
        Spool::open(with_hold(with_end_to_end_acks(one_link_config(dir.path()))), WallTime(0)).unwrap();
    assert_eq!(line_counts(&spool), [0, 2, 1, 0]);
    receive_replies(&mut spool, &processed_reply(31..=31), 3).await;
    assert_eq!(line_counts(&spool), [0, 1, 2, 0]);

    drop(spool);
    let db = Connection::open(dir.path().join("spool.db")).unwrap();
    let query_text = |sql| db.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(
        query_text(
            "SELECT concat_ws(',', copy_of, replayed_ms NOTNULL, matched) FROM delivery WHERE batch = 1"
        ),
        "9,1,a.* b.*"
    );
    assert_eq!(query_text("PRAGMA integrity_check"), "ok");
}

#[test]
fn unacknowledged_batches_that_a_file_of_format_4_lacks_are_unverified() {
    let dir = format_4_file(5);
    assert_eq!(
        line_counts(&Spool::open(with_end_to_end_acks(one_link_config(dir.path())), WallTime(0)).unwrap()),
        [0, 2, 1, 3]
    );
}

#[test]
fn a_replayed_unacknowledged_batch_keeps_holding_back_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 1);

    let action = SpoolChangeAction::Replay(ReplaySelection::from_time_range(WallTime(0)..=WallTime(60_000)));
    let mut progress = spool
        .begin_change(SpoolChange {
            selection: BatchSelection::default(),
            action,
            is_dry_run: false,
        })
        .unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(60_000)).unwrap() {}

    let scan = spool.begin_backlog_scan("eu").unwrap().unwrap();
    let scan = spool.continue_backlog_scan(scan).unwrap().unwrap();
    assert_eq!(scan.accept_times.unknown_site, Some(TimeRange::from_ms(0, 60_000)));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_dead_link_that_fills_the_spool_costs_no_unacknowledged_batch() {
    for shares_batches in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = with_second_link(with_end_to_end_acks(one_link_config(dir.path())));
        config.max_size_bytes = Some(2 << 20);
        config.link_sets.push(LinkSet { queue: 0, links: vec![LinkIndex(1)] });
        if !shares_batches {
            config.link_sets[0].links = vec![LINK];
        }

        let mut spool = spool_with_sent_messages(config, 10);
        let link_set = if shares_batches { 0 } else { 1 };
        for number in 11..1000 {
            if !spool.store.space.is_full() {
                ingest(&mut spool, &raw_batch(&incompressible_lines(number)).seal(link_set));
                confirm_at_broker(&mut spool, number as u64);
            }
        }

        assert!(spool.store.space.is_full());
        assert!(matches!(line_counts(&spool), [0, (10..), 0, 0]), "{:?}", line_counts(&spool));
    }
}

#[test]
fn the_limit_of_a_link_or_queue_includes_its_unacknowledged_batches() {
    const LIMIT: u64 = 1 << 20;
    for (link_limit, queue_limit) in [(Some(LIMIT), None), (None, Some(LIMIT))] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = SpoolConfig {
            max_size_bytes: Some(16 << 20),
            ..with_end_to_end_acks(one_link_config(dir.path()))
        };
        config.links[0].max_size_bytes = link_limit;
        config.queues[0].reject_at_bytes = queue_limit;

        let mut spool = spool_with_sent_messages(config, 0);
        for number in 1..=300 {
            ingest(&mut spool, &raw_batch(&incompressible_lines(number)).seal(0));
            confirm_at_broker(&mut spool, number as u64);
        }

        let link = &spool.report().unwrap().links[0];
        assert!(
            link.unacknowledged.estimated_file_bytes() <= LIMIT + 1 && link.evicted_lines > 0,
            "{link:?}"
        );
        assert_eq!(link.unacknowledged_lines(), 300 * 200);
    }
}

#[test]
fn small_unacknowledged_batches_take_about_as_much_space_as_a_backlog() {
    let [backlog_bytes, unacked_bytes] = [false, true].map(|is_sent| {
        let dir = tempfile::tempdir_in("/dev/shm")
            .or_else(|_| tempfile::tempdir())
            .unwrap();
        let mut spool = spool_with_sent_messages(with_end_to_end_acks(one_link_config(dir.path())), 0);
        let empty_bytes = spool.report().unwrap().used_bytes;

        for number in 1..=2000 {
            append_text(&mut spool, &format!("m {number} 1\n"));
            if is_sent {
                confirm_at_broker(&mut spool, number);
            }
        }

        spool.compact_all();
        spool.report().unwrap().unevictable_bytes() - empty_bytes
    });

    assert!(
        (backlog_bytes..backlog_bytes * 3 / 2).contains(&unacked_bytes),
        "{unacked_bytes} and {backlog_bytes}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_removed_link_waits_for_its_last_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let mut new_config = with_end_to_end_acks(one_link_config(dir.path()));
    let mut spool = spool_with_sent_messages(with_second_link(new_config.clone()), 3);
    deliver_all(&mut spool, 1, Lane::Backlog, 0);

    // The wait begins at the reload, not at startup.
    tokio::time::advance(Duration::from_secs(60)).await;
    new_config.links[0].name = "copy".to_owned();
    spool.reconfigure(new_config, &[]).unwrap();
    receive_replies(&mut spool, &ReaderAckReport::default(), 5).await;
    let unsent = spool
        .continue_backlog_scan(spool.begin_backlog_scan("copy").unwrap().unwrap())
        .unwrap()
        .unwrap();
    assert!(unsent.accept_times.unknown_site.is_some());

    receive_replies(&mut spool, &processed_reply(1..=2), 30).await;
    assert_eq!(spool.report().unwrap().backlog_lines(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_requeue_skips_acknowledged_batches_and_survives_late_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool =
        spool_with_sent_messages(with_hold(with_end_to_end_acks(one_link_config(dir.path()))), 210);
    receive_replies(&mut spool, &processed_reply(2..=4), 3).await;

    let requeue = SpoolChange {
        selection: BatchSelection::default(),
        action: SpoolChangeAction::RequeueUnacknowledged,
        is_dry_run: false,
    };
    assert_eq!(run_change(&mut spool, requeue)[0].lines, 207);

    receive_replies(&mut spool, &processed_reply(1..=210), 20).await;
    assert_eq!(line_counts(&spool), [207, 0, 3, 0]);
}

#[test]
fn a_command_that_fills_a_limited_link_causes_no_overflow() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = with_end_to_end_acks(one_link_config(dir.path()));
    config.links[0].max_size_bytes = Some(1 << 20);

    let mut spool = spool_with_sent_messages(config, 0);
    for number in 1..=300 {
        if spool.store.link_has_space_for_command(LINK).unwrap() {
            ingest(&mut spool, &raw_batch(&incompressible_lines(number)).seal(0));
        }
    }
    assert!(!spool.store.link_has_space_for_command(LINK).unwrap());

    spool.overflow_updated_at = None;
    spool.publish_overflow_state(WallTime(0)).unwrap();
    assert!(
        !spool.store.backlog.links[LINK]
            .leases
            .unacked_summary
            .lock()
            .is_overflowing
    );
}
