//! Batches that are older than the `max_age` of their link.

use std::time::Duration;

use super::change::{append_many, take_ready_rows};
use super::hold::deliver_all;
use super::*;

const MINUTE_MS: i64 = 60_000;

/// A link that went down while it drained a backlog still holds leases on the oldest batches.
#[tokio::test(start_paused = true)]
async fn batches_behind_many_leased_ones_expire() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..450, 0);
    spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap();
    append_many(&mut spool, 450..460, 0);

    spool
        .expiry
        .drop_expired(&mut spool.store, clock_at(2 * MINUTE_MS))
        .unwrap();
    assert_eq!(spool.report().unwrap().links[0].backlog.batches, 450);
}

/// Ids restart from 1 when an empty spool is opened.
#[test]
fn later_batches_expire_although_the_clock_jumped_before_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();
    append_many(&mut spool, 0..5, 0);
    tables::owner::record_clock_jump(&spool.store.db, BatchRowId(5)).unwrap();
    deliver_all(&mut spool, 0, Lane::Backlog, 0);
    drop(spool);

    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    spool
        .expiry
        .drop_expired(&mut spool.store, clock_at(2 * MINUTE_MS))
        .unwrap();
    assert_eq!(spool.report().unwrap().links[0].backlog.batches, 0);
}

/// Fills a spool whose `max_age` is ten minutes. Each batch is given as (acceptance time, timestamp) in minutes.
/// Returns how many batches are still queued after a restart at minute 100.
fn count_unexpired_batches(batches: &[(i64, i64)]) -> i64 {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(600));
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();

    let sealed_batches = batches.iter().map(|(accepted_minute, timestamp_minute)| {
        let accepted_at = TimeRange::from_instant(WallTime(accepted_minute * MINUTE_MS));
        RawBatch {
            accepted_at,
            timestamps: (0, timestamp_minute * 60),
            ..raw_batch("a 1 1\n")
        }
        .seal(0)
    });
    append_in_one_commit(&mut spool, sealed_batches);
    drop(spool);

    let mut spool = Spool::open(config, WallTime(100 * MINUTE_MS)).unwrap();
    for _ in 0..20 {
        spool
            .expiry
            .drop_expired(&mut spool.store, clock_at(100 * MINUTE_MS))
            .unwrap();
    }
    spool.report().unwrap().links[0].backlog.batches
}

#[test]
fn young_metrics_stay_although_a_skewed_clock_accepted_them() {
    assert_eq!(count_unexpired_batches(&[(5, 99)]), 1, "the clock was behind");
    assert_eq!(count_unexpired_batches(&[(99, 5)]), 1, "a producer sends old values");
    assert_eq!(count_unexpired_batches(&[(5, 5), (5, 9999)]), 0);
}

#[test]
fn old_batches_expire_behind_younger_ones() {
    let young: &[_] = &[(99, 99); 1500];
    let old: &[_] = &[(5, 5)];
    assert_eq!(count_unexpired_batches(&[young, old, young, old].concat()), 3000);
}

/// No sweep has run yet, as right after startup. The expired batches would share a lease with the newer ones.
#[tokio::test(start_paused = true)]
async fn an_expired_batch_does_not_leave_before_the_sweep_finds_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..10, 0);

    spool
        .read_ahead(LINK, Lane::Backlog, clock_at(MINUTE_MS + 4))
        .unwrap();

    assert_eq!(take_ready_rows(&spool), [5]);
    assert_eq!(spool.report().unwrap().links[0].dropped(DropReason::Expired).lines, 4);
    assert!(spool.store.backlog.dropped_while_leased().is_empty());
}

#[test]
fn a_batch_expires_although_it_was_read_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..10, 0);
    spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();

    spool
        .expiry
        .drop_expired(&mut spool.store, clock_at(2 * MINUTE_MS))
        .unwrap();

    assert_eq!(spool.report().unwrap().links[0].dropped(DropReason::Expired).lines, 10);
    assert!(take_ready_rows(&spool).is_empty());
}

#[test]
fn batches_from_before_a_clock_jump_do_not_expire_after_a_salvage() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = one_link_config(dir.path());
    config.links[0].max_age = Some(Duration::from_secs(60));
    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    append_many(&mut spool, 0..5, 0);
    tables::owner::record_clock_jump(&spool.store.db, BatchRowId(3)).unwrap();

    replace_and_salvage(&mut spool);
    spool
        .expiry
        .drop_expired(&mut spool.store, clock_at(2 * MINUTE_MS))
        .unwrap();
    assert_eq!(spool.report().unwrap().links[0].backlog.batches, 3);
}
