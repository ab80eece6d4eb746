//! Set-aside batches: automatic retries and their space allowance.

use std::time::Duration;

use tokio::time::advance;

use super::*;
use crate::backlog::set_aside::continue_set_aside_requeue;
use crate::tests::faults::incompressible_lines;

const MINUTE: Duration = Duration::from_secs(60);

/// Appends a batch and has the next hop reject it for `reason`.
fn append_and_set_aside(spool: &mut Spool, lines: &str, reason: &str) {
    let sealed = raw_batch(lines).seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    respond_to_lease(spool, &lease, &DeliveryOutcome::SetAside(reason.to_owned()));
}

fn respond_to_lease(spool: &mut Spool, lease: &LeasedBatch, outcome: &DeliveryOutcome) {
    finish_lease(spool, LINK, lease.first, outcome);
}

/// The numbers of batches in the backlog, set aside, and delivered.
fn batch_counts(spool: &Spool) -> (i64, i64, i64) {
    let link = &spool.report().unwrap().links[0];
    (link.backlog.batches, link.set_aside.batches, link.delivered.batches)
}

#[tokio::test(start_paused = true)]
async fn one_batch_of_each_reason_is_retried_and_the_others_follow_its_delivery() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..3 {
        append_and_set_aside(&mut spool, &format!("looped.{number} 1 1\n"), "loop");
    }
    append_and_set_aside(&mut spool, "damaged 1 1\n", "damaged");
    assert_eq!(batch_counts(&spool), (0, 4, 0));

    advance(MINUTE * 9).await;
    assert!(!spool.store.backlog.can_lease(LINK, Lane::Backlog));
    assert!(spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap().is_empty());

    advance(MINUTE).await;
    let mut retries: Vec<_> = (0..2)
        .map(|_| spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap().remove(0))
        .collect();
    retries.sort_by_key(|lease| lease.first);
    assert_eq!((retries[0].first.0, retries[1].first.0), (1, 4));
    assert!(spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap().is_empty(), "one batch of each reason");
    assert_eq!(batch_counts(&spool), (0, 4, 0), "set aside until the next hop has responded");

    respond_to_lease(&mut spool, &retries[0], &DeliveryOutcome::Delivered);
    respond_to_lease(&mut spool, &retries[1], &DeliveryOutcome::SetAside("damaged".to_owned()));
    assert_eq!(batch_counts(&spool), (0, 3, 1));

    spool.tick(clock_at(0), || false).unwrap();
    assert_eq!(batch_counts(&spool), (2, 1, 1));
    let mut followers = spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap();
    followers.extend(spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap());
    assert_eq!(followers.iter().map(|lease| lease.first.0).collect::<Vec<_>>(), [2, 3]);

    advance(MINUTE * 19).await;
    assert!(!spool.store.backlog.can_lease(LINK, Lane::Backlog), "the next wait is twice as long");
    advance(MINUTE).await;
    assert_eq!(spool.lease(LINK, Lane::Backlog, 1 << 20).unwrap()[0].first.0, 4);
}

#[tokio::test(start_paused = true)]
async fn set_aside_batches_are_retried_after_a_restart_and_after_a_lost_session() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_and_set_aside(&mut spool, "a 1 1\n", "loop");
    drop(spool);

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for _ in 0..2 {
        advance(MINUTE * 10).await;
        let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
        spool.store.backlog.links[0].leases.release(lease_key(lease.first));
        assert!(spool.lease(LINK, Lane::Backlog, 1).unwrap().is_empty(), "the batch is still set aside");
        assert_eq!(batch_counts(&spool), (0, 1, 0));
    }
}

/// The batch is old by then, but only the connection for fresh batches is open.
#[tokio::test]
async fn a_link_with_two_lanes_retries_set_aside_batches() {
    let dir = tempfile::tempdir().unwrap();
    append_and_set_aside(
        &mut Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap(),
        "a 1 1\n",
        "loop",
    );
    let mut spool = Spool::open(lanes::two_lane_config(dir.path()), WallTime(0)).unwrap();
    spool.store.backlog.links[0]
        .retries
        .on_retry("loop", tokio::time::Instant::now() - MINUTE * 10);

    with_spool_thread(spool, async |handle| {
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Fresh);
        // The next tick serves a request for which only a set-aside batch is due.
        let (lease, tick_result) =
            tokio::join!(biased; tokio::time::timeout(MINUTE, source.lease()), handle.tick());
        tick_result.unwrap();
        assert_eq!(lease_text(&lease.expect("no batch is retried").unwrap()), "a 1 1\n");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn reloads_do_not_postpone_a_retry() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_and_set_aside(&mut spool, "a 1 1\n", "loop");

    for _ in 0..2 {
        assert!(!spool.store.backlog.can_lease(LINK, Lane::Backlog));
        tokio::time::advance(MINUTE * 5).await;
        spool.reconfigure(one_link_config(dir.path()), &[]).unwrap();
    }
    assert!(spool.store.backlog.can_lease(LINK, Lane::Backlog));
}

/// A move makes the link rescan its batches, up to its last committed row.
#[test]
fn retried_batches_are_found_after_a_move_of_older_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = faults::two_link_config(dir.path());
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config.clone(), WallTime(0)).unwrap();
    change::append_many(&mut spool, 0..1, 1);
    append_and_set_aside(&mut spool, "a 1 1\n", "loop");
    drop(spool);

    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    change::run_change(&mut spool, change::command_for_link("eu", SpoolChangeAction::RetrySetAside));
    change::run_change(
        &mut spool,
        change::command_for_link("archive", SpoolChangeAction::MoveTo("eu".to_owned())),
    );

    while spool.store.backlog.can_lease(LINK, Lane::Backlog) {
        let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
        respond_to_lease(&mut spool, &lease, &DeliveryOutcome::Delivered);
    }
    spool.tick(clock_at(0), || false).expect("the file is healthy");
    assert_eq!(batch_counts(&spool), (0, 0, 2));
}

/// Every set-aside batch gets its turn. Once one is delivered, the others are resent. Batches that are rejected again
/// stay set aside.
#[tokio::test(start_paused = true)]
async fn a_batch_rejected_again_holds_up_no_other_and_is_not_retried_each_second() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..4 {
        append_and_set_aside(&mut spool, &format!("m{number} 1 1\n"), "loop");
    }

    let rejection = DeliveryOutcome::SetAside("loop".to_owned());
    advance(MINUTE * 10).await;
    let oldest = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    respond_to_lease(&mut spool, &oldest, &rejection);

    advance(MINUTE * 20).await;
    let next = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    assert_eq!((oldest.first.0, next.first.0), (1, 3));
    respond_to_lease(&mut spool, &next, &DeliveryOutcome::Delivered);

    let mut resends = 0;
    for _ in 0..10 {
        spool.tick(clock_at(0), || false).unwrap();
        while let Some(lease) = spool.lease(LINK, Lane::Backlog, 1).unwrap().into_iter().next() {
            respond_to_lease(&mut spool, &lease, &rejection);
            resends += 1;
        }
    }
    assert_eq!((resends, batch_counts(&spool)), (3, (0, 3, 1)));
}

#[test]
fn a_full_spool_drops_queued_batches_before_set_aside_ones() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_and_set_aside(&mut spool, "a 1 1\n", "loop");
    for number in 0..3 {
        let sealed = raw_batch(&incompressible_lines(number)).seal(0);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    }

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    assert_eq!(batch_counts(&spool), (2, 1, 0));

    spool
        .transact(|transaction| transaction.drop_oldest(1 << 30, WallTime(0)))
        .unwrap();
    assert_eq!(batch_counts(&spool), (0, 0, 0), "set-aside batches are dropped last");
}

/// A small batch uses more file space than its body size.
#[test]
fn no_more_set_aside_batches_are_dropped_than_necessary() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..100 {
        append_and_set_aside(&mut spool, &format!("m{number} 1 1\n"), "loop");
    }

    spool
        .transact(|transaction| transaction.drop_set_aside(10_000, WallTime(0)))
        .unwrap();
    assert_eq!(batch_counts(&spool), (0, 43, 0));
}

/// A next hop may reject healthy batches because of a mistake in its topology. They must not be lost.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_spool_that_rejects_drops_no_set_aside_batches() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig { max_size_bytes: Some(8 << 20), ..one_link_config(dir.path()) };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    let mut batches = 0;
    while !spool.store.space.is_full() {
        append_and_set_aside(&mut spool, &incompressible_lines(batches), "loop");
        spool.tick(clock_at(0), || false).unwrap();
        batches += 1;
    }

    let link = &spool.report().unwrap().links[0];
    assert_eq!(usize::try_from(link.set_aside.batches).unwrap(), batches);
    assert!(link.set_aside.bytes > 6 << 20, "{}", link.set_aside.bytes);
}

/// Set-aside batches may use an eighth of the limit in addition to the limit itself.
#[test]
#[ignore = "slow; tests/run includes it"]
fn set_aside_batches_never_fill_the_spool_and_the_oldest_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let limit = 8 << 20;
    let when_full = OverflowPolicy::DropOldest;
    let config = SpoolConfig {
        max_size_bytes: Some(limit),
        when_full,
        ..one_link_config(dir.path())
    };
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    for number in 0..2400 {
        append_and_set_aside(&mut spool, &incompressible_lines(number), "loop");
        assert!(!spool.store.space.is_full());
        if number % 50 == 0 {
            run_maintenance(&mut spool, clock_at(0));
        }
    }
    run_maintenance(&mut spool, clock_at(0));

    let link = &spool.report().unwrap().links[0];
    let set_aside_bytes = u64::try_from(link.set_aside.bytes).unwrap();
    assert!((limit / 2..=limit + limit / 8).contains(&set_aside_bytes), "{set_aside_bytes}");
    assert_eq!(link.set_aside.batches + link.dropped(DropReason::SetAsideLimit).batches, 2400);
    let oldest: i64 = spool
        .store
        .db
        .query_row("SELECT min(id) FROM batch", [], |row| row.get(0))
        .unwrap();
    assert_eq!(oldest, 1 + link.dropped(DropReason::SetAsideLimit).batches);
}

#[tokio::test(start_paused = true)]
async fn a_few_batches_that_stay_rejected_do_not_hold_up_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..100 {
        append_and_set_aside(&mut spool, &format!("m{number} 1 1\n"), "loop");
    }

    let is_healthy = |lease: &LeasedBatch| lease.first.0 > 4;
    for retries in 1.. {
        assert!(retries <= 2, "the first healthy batch must go soon");
        advance(MINUTE * 10 * retries).await;
        let retry = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
        if is_healthy(&retry) {
            break;
        }
        respond_to_lease(&mut spool, &retry, &DeliveryOutcome::SetAside("loop".to_owned()));
    }
}

/// A database at its cardinality limit accepts most lines of a batch. Only the rejected lines may stay in the spool.
#[tokio::test(start_paused = true)]
async fn only_the_lines_that_the_next_hop_did_not_accept_are_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let sealed = raw_batch("known 1 1\nnew 2 2\nknown 3 3\n").seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();

    let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let partial_outcome = DeliveryOutcome::PartiallyAccepted {
        rejected_lines: "new 2 2\n".into(),
        reason: "limit".to_owned(),
    };
    respond_to_lease(&mut spool, &lease, &partial_outcome);
    let link = &spool.report().unwrap().links[0];
    assert_eq!((link.delivered.lines, link.set_aside.lines, link.backlog.lines), (2, 1, 0));
    assert!(spool.lease(LINK, Lane::Backlog, 1).unwrap().is_empty(), "it does not wait");

    drop(spool);
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for outcome in [&partial_outcome, &DeliveryOutcome::Delivered] {
        advance(MINUTE * 20).await;
        let retry = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
        assert_eq!(batch_text(&retry.batch), "new 2 2\n");
        respond_to_lease(&mut spool, &retry, outcome);
    }
    assert_eq!(batch_counts(&spool), (0, 0, 2));
}

#[tokio::test(start_paused = true)]
async fn set_aside_batches_are_retried_after_a_failed_requeue() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_and_set_aside(&mut spool, "a 1 1\n", "loop");
    append_and_set_aside(&mut spool, "b 1 1\n", "loop");
    advance(MINUTE * 10).await;
    let probe = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    respond_to_lease(&mut spool, &probe, &DeliveryOutcome::Delivered);

    spool.store.db.pragma_update(None, "query_only", true).unwrap();
    continue_set_aside_requeue(&mut spool.store).unwrap_err();
    spool.store.db.pragma_update(None, "query_only", false).unwrap();

    advance(MINUTE * 10).await;
    assert_eq!(spool.lease(LINK, Lane::Backlog, 1).unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_set_aside_batch_is_undelivered_but_not_sendable() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let has_undelivered_and_sendable = |spool: &Spool| {
        let scan = spool
            .begin_backlog_scan(&spool.store.config.links[LINK].name)
            .unwrap()
            .unwrap();
        let scan = spool.continue_backlog_scan(scan).unwrap().unwrap();
        (scan.accept_times.unknown_site.is_some(), scan.sendable_accept_times.unknown_site.is_some())
    };

    append_and_set_aside(&mut spool, "looped 1 1\n", "loop");
    assert_eq!(has_undelivered_and_sendable(&spool), (true, false));

    let sealed = raw_batch("queued 1 1\n").seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    assert_eq!(has_undelivered_and_sendable(&spool), (true, true));
}
