//! Retaining batches until they are acknowledged end to end (I31).

use std::time::Duration;

use super::change::{change, verify};
use super::faults::{append_now, noise};
use super::hold::{deliver, holding};
use super::*;

const RUN: Epoch = Epoch([7; 16]);

fn acked(mut config: SpoolConfig) -> SpoolConfig {
    config.links[0].broker_queue = Some("eu /queue/graphite".into());
    config.links[0].awaits_acks = true;
    config
}

fn with_second_link(mut config: SpoolConfig) -> SpoolConfig {
    config.links.push(LinkConfig { name: "copy".to_owned(), ..config.links[0].clone() });
    config.link_sets[0].links = vec![LINK, LinkIndex(1)];
    config
}

fn numbers(range: RangeInclusive<u64>) -> NumberSet {
    NumberSet::of_epoch(RUN, vec![range.into_inner()])
}

/// The broker confirms the whole backlog as message `number`.
fn confirm(spool: &mut Spool, number: u64) {
    let outcome = Verdict::Retained(SendSeq { run: RUN, number }, Lane::Fresh);
    for lease in spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap() {
        finish_lease(spool, LINK, lease.first, &outcome);
    }
}

/// Opens a spool that has sent `count` messages of one line each.
fn with_messages(config: SpoolConfig, count: u64) -> Spool {
    let mut spool = Spool::open(config, Wall(0)).unwrap();
    for number in 1..=count {
        append_now(&mut spool, &format!("m {number} 1\n"));
        confirm(&mut spool, number);
    }
    spool
}

/// The readers send `reply` once per second.
async fn hear(spool: &mut Spool, reply: &Acknowledgement, seconds: u32) {
    for _ in 0..seconds {
        tokio::time::advance(Duration::from_secs(1)).await;
        spool.in_memory.retention.shared.lock().inbox.merge(reply);
        maintain(spool, at(0));
    }
}

fn done(range: RangeInclusive<u64>) -> Acknowledgement {
    Acknowledgement { done: numbers(range), ..Acknowledgement::default() }
}

fn arrival(lane: Lane, number: u64) -> Acknowledgement {
    let mut reply = Acknowledgement::default();
    reply.arrived[lane as usize] = numbers(number..=number);
    reply
}

/// The queued, unacknowledged, held and unverified lines.
fn counts(spool: &Spool) -> [i64; 4] {
    verify(spool.dir());

    let link = &spool.report().unwrap().links[0];
    let unverified_lines: i64 = spool.unverified().unwrap().iter().map(|entry| entry.lines).sum();
    [link.backlog.lines, link.unacknowledged.lines, link.held.lines, link.evicted_lines + unverified_lines]
}

#[tokio::test(start_paused = true)]
async fn only_later_arrivals_in_the_same_lane_cause_a_resend() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = with_messages(acked(config(dir.path())), 4);

    hear(&mut spool, &done(1..=1), 30).await;
    hear(&mut spool, &arrival(Lane::Backlog, 5), 30).await;
    for _ in 0..2 {
        hear(&mut spool, &arrival(Lane::Fresh, 4), 1).await;
        hear(&mut spool, &Acknowledgement::default(), 100).await;
    }
    assert_eq!(counts(&spool), [0, 3, 0, 0]);

    hear(&mut spool, &Acknowledgement { pending: numbers(2..=2), ..arrival(Lane::Fresh, 4) }, 30).await;
    assert_eq!(counts(&spool), [1, 2, 0, 0]);
    assert_eq!(deliver(&mut spool, 0, Lane::Backlog, 0), "m 3 1\n");
}

#[tokio::test(start_paused = true)]
async fn resends_back_off_across_restarts_and_never_end() {
    let dir = tempfile::tempdir().unwrap();
    drop(with_messages(acked(config(dir.path())), 1));

    for (number, grace_seconds) in (2..).zip([14, 28, 56, 112, 120, 120, 120, 120, 120, 120, 120]) {
        let mut spool = Spool::open(acked(config(dir.path())), Wall(0)).unwrap();
        hear(&mut spool, &arrival(Lane::Fresh, number), grace_seconds).await;
        assert_eq!(counts(&spool), [0, 1, 0, 0]);

        hear(&mut spool, &arrival(Lane::Fresh, number), 3).await;
        assert_eq!(counts(&spool), [1, 0, 0, 0]);
        confirm(&mut spool, number);
    }
}

#[tokio::test(start_paused = true)]
async fn messages_beyond_the_memory_limit_are_retained_and_block_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = with_messages(holding(acked(config(dir.path()))), 200);

    for last in [199, 200] {
        hear(&mut spool, &done(1..=last), 20).await;
        assert_eq!(counts(&spool), [0, 200 - last.cast_signed(), last.cast_signed(), 0]);
        let unsent = spool.read_unsent(spool.unsent("eu").unwrap().unwrap()).unwrap().unwrap();
        assert_eq!(unsent.waiting.of_any_site.is_some(), last < 200);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_spool_evicts_acknowledged_batches_first_and_blocks_no_producer() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig { max_size_bytes: Some(2 << 20), ..holding(acked(config(dir.path()))) };
    let mut spool = with_messages(config, 3);
    hear(&mut spool, &done(3..=3), 2).await;
    assert_eq!(counts(&spool), [0, 2, 1, 0]);

    for number in 4..504 {
        ingest(&mut spool, &raw(&noise(number)).seal(0));
        confirm(&mut spool, number as u64);
        assert!(!spool.is_full());
        assert!(spool.evicted().unwrap().is_empty() || spool.report().unwrap().links[0].held.lines == 0);
    }
    let [_, unacknowledged, _, unverified] = counts(&spool);
    assert!(unacknowledged > 0 && unverified > 0);
    assert_eq!((unacknowledged + unverified, spool.losses(Wall::MIN).unwrap()), (2 + 500 * 200, vec![]));

    hear(&mut spool, &done(1..=503), 60).await;
    assert!(matches!(counts(&spool), [0, 0, _, 0]), "a late acknowledgement clears the tombstones");
}

#[tokio::test(start_paused = true)]
async fn a_link_without_acks_leaves_its_messages_to_the_readers_or_sends_them_elsewhere() {
    for (queue, queued_lines, issued_seqs) in
        [(Some("eu /queue/graphite"), 0, 3), (Some("other /queue/graphite"), 3, 0), (None, 3, 0)]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = with_messages(acked(config(dir.path())), 3);

        let mut new_config = config(dir.path());
        new_config.links[0].broker_queue = queue.map(Arc::from);
        spool.reconfigure(new_config, &[]).unwrap();
        hear(&mut spool, &Acknowledgement::default(), 2).await;

        assert_eq!(counts(&spool), [queued_lines, 0, 0, 0]);
        assert_eq!(spool.issued("eu", &["eu /queue/graphite".to_owned()]).unwrap().0.count(), issued_seqs);
    }
}

#[test]
fn the_unacknowledged_batches_of_a_corrupt_file_are_sent_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = with_messages(acked(config(dir.path())), 3);

    replace(&mut spool);
    assert_eq!((counts(&spool), spool.losses(Wall::MIN).unwrap()), ([3, 0, 0, 0], vec![]));
}

/// A file of format 4 with batch 1 held after two replays, and batches 2 and 3 unacknowledged. The tally shows
/// `tallied` unacknowledged batches.
fn format_4_file(tallied: i64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(holding(config(dir.path())), Wall(0)).unwrap();
    for number in 1..=3 {
        append_now(&mut spool, &format!("m {number} 1\n"));
    }
    deliver(&mut spool, 0, Lane::Backlog, 0);
    spool.downgrade(Wall(0)).unwrap();

    let sql = format!(
        "UPDATE delivery SET reason = CASE batch WHEN 1 THEN 'copy:9 replayed match:a.* match:b.*'
             WHEN 2 THEN 'sent:{RUN}:2,0,77' ELSE 'sent:{RUN}:31,1,77 resent:2' END;
         INSERT INTO tally VALUES (1, '', 'unacknowledged', {tallied}, {tallied}, 0),
                                  (1, '', 'unacknowledged_offset', -{tallied}, -{tallied}, 0)"
    );
    Connection::open(dir.path().join("spool.db")).unwrap().execute_batch(&sql).unwrap();
    dir
}

#[tokio::test(start_paused = true)]
async fn the_markers_of_format_4_survive_a_migration_and_a_downgrade() {
    let dir = format_4_file(2);
    verify(dir.path());
    assert_eq!(Inspection::open(dir.path()).unwrap().links().unwrap()[0].unacknowledged.lines, 2);

    let mut spool = Spool::open(holding(acked(config(dir.path()))), Wall(0)).unwrap();
    assert_eq!(counts(&spool), [0, 2, 1, 0]);
    hear(&mut spool, &done(31..=31), 3).await;
    assert_eq!(counts(&spool), [0, 1, 2, 0]);

    assert_eq!(spool.downgrade(Wall(0)).unwrap(), 1);
    let db = Connection::open(dir.path().join("spool.db")).unwrap();
    let query_text = |sql| db.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(
        query_text("SELECT group_concat(reason) FROM delivery"),
        "copy:9 replayed match:a.* match:b.*"
    );
    assert_eq!(query_text("PRAGMA integrity_check"), "ok");
    assert_eq!(counts(&Spool::open(config(dir.path()), Wall(0)).unwrap()), [1, 0, 2, 0]);
}

#[test]
fn batches_that_release_0_2_0_has_deleted_are_unverified() {
    let dir = format_4_file(5);
    assert_eq!(counts(&Spool::open(acked(config(dir.path())), Wall(0)).unwrap()), [0, 2, 1, 3]);
}

#[test]
fn a_replayed_unacknowledged_batch_keeps_holding_back_the_watermark() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = with_messages(acked(config(dir.path())), 1);

    let action = ChangeAction::Replay {
        confirmed_ms: Wall(0)..=Wall(60_000),
        pattern: None,
        only_once: true,
        until_now: true,
    };
    let mut progress =
        spool.begin_change(Change { selection: Selection::default(), action, is_dry_run: false }).unwrap();
    while spool.change_slice(&mut progress, Wall(60_000)).unwrap() {}

    assert_eq!(counts(&spool), [1, 0, 0, 0]);
    assert_eq!(spool.report().unwrap().oldest(), Some(Wall(0)));
}

#[test]
fn a_dead_link_that_fills_the_spool_costs_no_unacknowledged_batch() {
    for shares_batches in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = with_second_link(acked(config(dir.path())));
        config.max_size_bytes = Some(2 << 20);
        config.link_sets.push(LinkSet { queue: 0, links: vec![LinkIndex(1)] });
        if !shares_batches {
            config.link_sets[0].links = vec![LINK];
        }

        let mut spool = with_messages(config, 10);
        let link_set = if shares_batches { 0 } else { 1 };
        for number in 11..1000 {
            if !spool.is_full() {
                ingest(&mut spool, &raw(&noise(number)).seal(link_set));
                confirm(&mut spool, number as u64);
            }
        }

        assert!(spool.is_full());
        assert!(matches!(counts(&spool), [0, (10..), 0, 0]), "{:?}", counts(&spool));
    }
}

#[test]
fn the_limit_of_a_link_or_queue_includes_its_unacknowledged_batches() {
    const LIMIT: u64 = 1 << 20;
    for (link_limit, queue_limit) in [(Some(LIMIT), None), (None, Some(LIMIT))] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = SpoolConfig { max_size_bytes: Some(16 << 20), ..acked(config(dir.path())) };
        config.links[0].max_size_bytes = link_limit;
        config.queues[0].refuse_at_bytes = queue_limit;

        let mut spool = with_messages(config, 0);
        for number in 1..=300 {
            ingest(&mut spool, &raw(&noise(number)).seal(0));
            confirm(&mut spool, number as u64);
        }

        let link = &spool.report().unwrap().links[0];
        assert!(link.unacknowledged.file_bytes() <= LIMIT + 1 && link.evicted_lines > 0, "{link:?}");
        assert_eq!(link.unacknowledged_lines(), 300 * 200);
    }
}

#[test]
fn small_unacknowledged_batches_take_about_as_much_space_as_a_backlog() {
    let [backlog_bytes, unacked_bytes] = [false, true].map(|is_sent| {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut spool = with_messages(acked(config(dir.path())), 0);
        let empty_bytes = spool.report().unwrap().used_bytes;

        for number in 1..=2000 {
            append_now(&mut spool, &format!("m {number} 1\n"));
            if is_sent {
                confirm(&mut spool, number);
            }
        }

        spool.compact_all();
        spool.report().unwrap().needed_bytes() - empty_bytes
    });

    assert!(
        (backlog_bytes..backlog_bytes * 3 / 2).contains(&unacked_bytes),
        "{unacked_bytes} and {backlog_bytes}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_removed_link_waits_for_its_last_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let mut new_config = acked(config(dir.path()));
    let mut spool = with_messages(with_second_link(new_config.clone()), 3);
    deliver(&mut spool, 1, Lane::Backlog, 0);

    new_config.links[0].name = "copy".to_owned();
    spool.reconfigure(new_config, &[]).unwrap();
    hear(&mut spool, &Acknowledgement::default(), 5).await;
    let unsent = spool.read_unsent(spool.unsent("copy").unwrap().unwrap()).unwrap().unwrap();
    assert!(unsent.waiting.of_any_site.is_some());

    hear(&mut spool, &done(1..=2), 30).await;
    assert_eq!(spool.report().unwrap().waiting_lines(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_requeue_skips_acknowledged_batches_and_survives_late_acknowledgements() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = with_messages(holding(acked(config(dir.path()))), 210);
    hear(&mut spool, &done(2..=4), 3).await;

    let requeue =
        Change { selection: Selection::default(), action: ChangeAction::Requeue, is_dry_run: false };
    assert_eq!(change(&mut spool, requeue)[0].lines, 207);

    hear(&mut spool, &done(1..=210), 20).await;
    assert_eq!(counts(&spool), [207, 0, 3, 0]);
}

#[test]
fn a_command_that_fills_a_limited_link_causes_no_overflow() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = acked(config(dir.path()));
    config.links[0].max_size_bytes = Some(1 << 20);

    let mut spool = with_messages(config, 0);
    for number in 1..=300 {
        if spool.link_has_space(LINK).unwrap() {
            ingest(&mut spool, &raw(&noise(number)).seal(0));
        }
    }
    assert!(!spool.link_has_space(LINK).unwrap());

    spool.maintenance.overflow_updated_at = None;
    spool.update_overflow(Wall(0)).unwrap();
    assert!(!spool.links[LINK].leases.outstanding.lock().is_overflowing);
}
