//! Changes that commands make to a spool.

use forwarder::BackoffPolicy;
use forwarder::remote_write::{
    self, RemoteWriteChunker, RemoteWriteItem, RemoteWriteParser, RemoteWriteVersion,
};

use super::faults::two_link_config;
use super::links::config_from_topology;
use super::*;

/// Enough batches that a change takes more than one slice.
const MULTI_SLICE_BATCHES: usize = 450;

/// Appends batches of one line each for the links of set `link_set`. Batch `n` counts as accepted at `n` ms.
pub(super) fn append_many(spool: &mut Spool, numbers: std::ops::Range<usize>, link_set: usize) {
    for number in numbers {
        let at_ms = i64::try_from(number).unwrap();
        let batch = RawBatch {
            accepted_at: TimeRange::from_ms(at_ms, at_ms),
            ..raw_batch(&format!("m{number} 1 1\n"))
        };
        let sealed = batch.seal(link_set);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    }
}

/// A change that selects all queued and set-aside batches of a link.
pub(super) fn command_for_link(link: &str, action: SpoolChangeAction) -> SpoolChange {
    let link = Some(link.to_owned());
    let selection = BatchSelection {
        link,
        waiting: true,
        set_aside: true,
        ..BatchSelection::default()
    };
    SpoolChange { selection, action, is_dry_run: false }
}

fn move_command(from: &str, to: &str) -> SpoolChange {
    command_for_link(from, SpoolChangeAction::MoveTo(to.to_owned()))
}

pub(super) fn run_change(spool: &mut Spool, change: SpoolChange) -> Vec<ChangedBatchTotals> {
    let mut progress = spool.begin_change(change).unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {}
    progress.into_affected_batches().unwrap()
}

/// Leases and confirms the whole backlog of a link. Returns the number of lines.
fn drain_backlog(spool: &mut Spool, link: usize) -> usize {
    let mut lines = 0;
    while spool.store.backlog.links[link]
        .leases
        .has_leasable_batch(Lane::Backlog)
    {
        for lease in spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap() {
            lines += usize::try_from(lease.batch.line_count()).unwrap();
            finish_lease(spool, LinkIndex(link), lease.first, &DeliveryOutcome::Delivered);
        }
    }
    lines
}

pub(super) fn assert_consistent(dir: &Path) {
    assert_eq!(ReadOnlySpool::open(dir).unwrap().verify().unwrap(), [""; 0]);
}

/// Ten of the moved batches were already routed to `eu`, which has delivered some of them and leased the others.
#[test]
fn moved_batches_leave_once_over_the_other_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    append_many(&mut spool, 0..MULTI_SLICE_BATCHES, 1);
    append_many(&mut spool, MULTI_SLICE_BATCHES..MULTI_SLICE_BATCHES + 10, 0);
    let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let leased_lines = usize::try_from(lease.batch.line_count()).unwrap();
    assert_eq!(drain_backlog(&mut spool, 0), 10 - leased_lines);

    let dry_run = run_change(&mut spool, SpoolChange { is_dry_run: true, ..move_command("archive", "eu") });
    assert_eq!((dry_run.len(), dry_run[0].batches), (1, 460));
    assert_eq!((dry_run[0].accepted_first_ms, dry_run[0].accepted_last_ms), (WallTime(0), WallTime(459)));

    assert_eq!(run_change(&mut spool, move_command("archive", "eu")), dry_run);
    let report = spool.report().unwrap();
    assert_eq!((report.links[0].backlog.batches, report.links[1].backlog.batches), (460, 0));
    assert_eq!(drain_backlog(&mut spool, 0), 460 - leased_lines, "the leased batches were at `eu` already");

    drop(spool);
    assert_consistent(dir.path());
}

#[test]
fn discarded_batches_count_as_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    append_many(&mut spool, 0..MULTI_SLICE_BATCHES, 0);
    let lease = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);

    let mut discard = command_for_link("eu", SpoolChangeAction::Discard);
    discard.selection.accepted_before_ms = Some(WallTime(400));
    assert_eq!(run_change(&mut spool, discard)[0].batches, 400);
    let report = spool.report().unwrap();
    assert_eq!(report.links[0].dropped(DropReason::Discarded).lines, 400);
    assert_eq!((report.links[0].backlog.lines, report.links[1].backlog.lines), (50, 450));

    // The receipt for the leased lines still counts.
    finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::Delivered);
    let delivered = spool.report().unwrap().links[0].delivered.lines;
    assert_eq!(delivered, i64::try_from(lease.batch.line_count()).unwrap());
    assert_eq!(drain_backlog(&mut spool, 0), 50);

    drop(spool);
    assert_consistent(dir.path());
}

/// If these batches shared a lease, the next rejection would affect all of them.
#[test]
fn batches_retried_by_a_command_are_sent_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    append_many(&mut spool, 0..3, 0);

    let lease = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().remove(0);
    let rows = spool.store.backlog.links[0]
        .leases
        .end_lease(lease_key(lease.first))
        .unwrap();
    assert_eq!(rows, row_ids(1..=3), "the batches were sent together");
    let rejection = DeliveryOutcome::SetAside("loop".to_owned());
    spool
        .transact(|transaction| transaction.apply_outcome(LINK, rows, &rejection))
        .unwrap();

    assert_eq!(
        run_change(&mut spool, command_for_link("eu", SpoolChangeAction::RetrySetAside))[0].batches,
        3
    );
    let last_ids: Vec<i64> = (0..3)
        .map(|_| spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().remove(0).last.0)
        .collect();
    assert_eq!(last_ids, [1, 2, 3]);
}

#[test]
fn only_links_that_the_spool_knows_can_be_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    let mut move_error =
        |from: &str, to: &str| spool.begin_change(move_command(from, to)).unwrap_err().to_string();

    assert_eq!(move_error("ue", "eu"), "the spool has no link `ue`; its links are eu, archive");
    assert_eq!(move_error("eu", "ue"), "the spool has no link `ue`; its links are archive, eu");
    assert_eq!(move_error("eu", "eu"), "`--from` and `--to` are both `eu`: specify two different links");
}

/// One batch is set aside, one is in retry backoff, and one is queued.
#[test]
fn batches_are_shown_by_their_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    spool.store.backlog.links[0]
        .leases
        .set_backoff_policy(BackoffPolicy::LINK);

    let append_and_lease = |spool: &mut Spool, number: usize| {
        append_many(spool, number..number + 1, 0);
        spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0)
    };
    let lease = append_and_lease(&mut spool, 0);
    finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::SetAside("loop".to_owned()));

    let lease = append_and_lease(&mut spool, 1);
    spool.store.backlog.links[0].leases.back_off(lease_key(lease.first));

    let lease = append_and_lease(&mut spool, 2);
    spool.store.backlog.release_leases(LINK, &[lease]);

    let in_backoff = spool.batches_in_backoff();
    let export = |filter: StoredBatchFilter<'_>| export_lines(dir.path(), &filter);
    let eu = StoredBatchFilter { link: Some("eu"), ..StoredBatchFilter::default() };
    assert_eq!(export(StoredBatchFilter { set_aside: true, ..eu }), "m0 1 1\n");
    assert_eq!(export(StoredBatchFilter { in_backoff: &in_backoff, ..eu }), "m1 1 1\n");
    assert_eq!(export(StoredBatchFilter { queued: true, ..eu }), "m1 1 1\nm2 1 1\n");
    let all = StoredBatchFilter {
        queued: true,
        set_aside: true,
        ..StoredBatchFilter::default()
    };
    assert_eq!(
        export(all),
        "m0 1 1\nm1 1 1\nm2 1 1\n",
        "each batch appears once, although two links need it"
    );
}

/// Producers can append between two slices of a large change.
#[tokio::test]
async fn a_large_change_runs_in_slices_between_appends() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();
    append_many(&mut spool, 0..MULTI_SLICE_BATCHES, 1);
    with_spool_thread(spool, async |handle| {
        let pending_move = handle.apply_change(move_command("archive", "eu"), WallTime(0));
        let (result, ()) = tokio::join!(pending_move, append_via_handle(&handle, "new 1 1\n"));
        assert!(result.unwrap()[0].batches >= 450);

        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let mut lines = 0;
        while lines < 451 {
            lines += source.lease().await.unwrap().batch().line_count();
        }
    })
    .await;
}

/// A spool with `count` batches per link, interleaved so that they cannot be joined.
pub(super) fn spool_with_interleaved_batches(mut config: SpoolConfig, count: usize) -> Spool {
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    let batches = (0..2 * count).map(|number| raw_batch(&format!("m{number} 1 1\n")).seal(number % 2));
    append_in_one_commit(&mut spool, batches);
    spool
}

/// One batch is in flight, one is in retry backoff, one was released, and the others were read ahead.
#[tokio::test]
async fn a_command_reaches_every_batch_that_is_not_in_flight() {
    for action in [SpoolChangeAction::Discard, SpoolChangeAction::MoveTo("archive".to_owned())] {
        let dir = tempfile::tempdir().unwrap();
        let spool = spool_with_interleaved_batches(two_link_config(dir.path()), 50);
        spool.store.backlog.links[0]
            .leases
            .set_backoff_policy(BackoffPolicy { waits_when_idle: true, ..BackoffPolicy::LINK });

        with_spool_thread(spool, async |handle| {
            let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
            let _in_flight = source.lease().await.unwrap();
            let rejected_lease = source.lease().await.unwrap();
            source.back_off(rejected_lease);
            drop(source.lease().await.unwrap());

            assert_eq!(
                handle
                    .apply_change(command_for_link("eu", action), WallTime(0))
                    .await
                    .unwrap()[0]
                    .lines,
                50
            );

            append_via_handle(&handle, "new 1 1\n").await;
            assert_eq!(lease_text(&source.lease().await.unwrap()), "new 1 1\n");
            assert!(handle.leases(LINK).rows_in_backoff().is_empty());
        })
        .await;
    }
}

#[test]
fn a_limit_drops_the_oldest_batch_although_it_was_read_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_interleaved_batches(two_link_config(dir.path()), 50);
    spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();
    assert_eq!(take_ready_rows(&spool), (3..100).step_by(2).collect::<Vec<_>>());
}

/// Takes all batches that are ready for the first link. Returns their first rows.
pub(super) fn take_ready_rows(spool: &Spool) -> Vec<u64> {
    let mut first_rows = Vec::new();
    while let Some((key, _)) = spool.store.backlog.links[0].leases.take_unpaced(Lane::Backlog) {
        first_rows.push(key.0);
    }
    first_rows
}

/// A read is bounded even if the batches are tiny. Released batches are also read in bulk.
#[test]
#[ignore = "slow; tests/run includes it"]
fn small_leases_are_read_ahead_by_the_thousand() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = spool_with_interleaved_batches(two_link_config(dir.path()), 30_000);
    let leases = Arc::clone(&spool.store.backlog.links[0].leases);

    let lease_all = |spool: &mut Spool| {
        let mut first_rows = Vec::new();
        while spool.store.backlog.can_lease(LINK, Lane::Backlog) {
            spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();
            let ready_rows = take_ready_rows(spool);
            let is_last_read = first_rows.len() + ready_rows.len() == 30_000;
            assert!(ready_rows.len() <= 4096);
            assert!(ready_rows.len() > 1000 || is_last_read);
            first_rows.extend(ready_rows);
        }
        assert_eq!(first_rows, (1..60_000).step_by(2).collect::<Vec<_>>());
        first_rows.into_iter().map(forwarder::LeaseKey)
    };

    for key in lease_all(&mut spool) {
        leases.release(key);
    }

    let keys = lease_all(&mut spool);
    let result = spool.transact(|transaction| {
        for key in keys {
            if let Some(rows) = leases.end_lease(key) {
                transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered)?;
            }
        }
        Ok(())
    });
    result.unwrap();
    assert_eq!(spool.store.backlog.links[0].leases.queued_row_count_if_known(), Some(0));
}

const RING: &str = "graphite: { ring: [x:1, y:1, z:1], replicas: 2 }";

fn open_with_links(dir: &Path, links: &str) -> Spool {
    let config = config_from_topology(
        dir,
        "queues: [/queue/graphite, /queue/billing]",
        &format!("forward: [{links}]"),
    );
    Spool::open(config, WallTime(0)).unwrap()
}

/// Appends a batch for the link `name` alone.
fn append_to_link(spool: &mut Spool, name: &str, batch: RawBatch) {
    let link = spool
        .store
        .config
        .links
        .iter()
        .position(|link| link.name == name)
        .unwrap();
    let set = spool
        .store
        .config
        .link_sets
        .iter()
        .position(|set| set.links == [LinkIndex(link)])
        .unwrap();

    let sealed = batch.seal(set);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

/// The lines queued for a link, in order.
fn queued_text(dir: &Path, link: &str) -> String {
    export_lines(
        dir,
        &StoredBatchFilter {
            link: Some(link),
            queued: true,
            ..StoredBatchFilter::default()
        },
    )
}

/// Reads the lines of the batches that match `filter` from the file.
fn export_lines(dir: &Path, filter: &StoredBatchFilter<'_>) -> String {
    let mut lines = Vec::new();
    let result = ReadOnlySpool::open(dir).unwrap().visit_batches(filter, |batch| {
        lines.extend(batch.lines.unwrap());
        Ok(())
    });
    result.unwrap();
    String::from_utf8(lines).unwrap()
}

/// Checks that each link of `queue` has exactly the `lines` that would be routed to it as new metrics.
fn assert_routing(spool: &Spool, queue: &str, lines: &str) {
    for (index, link) in spool.store.config.links.iter().enumerate() {
        if spool.store.config.queue_name(LinkIndex(index)) != queue {
            continue;
        }

        let is_routed_here = |line: &&str| {
            let name = line.split(' ').next().unwrap().as_bytes();
            link.ring
                .as_ref()
                .is_none_or(|member| member.ring.shards_for_name(name) & (1 << member.shard) != 0)
        };
        let expected: String = lines.split_inclusive('\n').filter(is_routed_here).collect();
        assert_eq!(queued_text(spool.dir(), &link.name), expected, "{}", link.name);
    }

    assert_consistent(spool.dir());
}

/// The agent crashes after the first slice, and the operator runs the suggested command again.
#[test]
fn each_advised_move_works_and_survives_a_crash() {
    let ring: &str = &format!("{{ {RING} }}");
    let two_agents = "{ to: a, match: m*.** }, { to: b }";

    for (old_links, from, new_links, queue) in [
        ("{ to: a }", "a", ring, "/queue/graphite"),
        ("{ to: a }", "a:/queue/billing", ring, "/queue/billing"),
        ("{ to: a }", "a", "{ graphite: { ring: [x:1] } }", "/queue/graphite"),
        ("{ name: graphite, to: 'graphite://g' }", "graphite", ring, "/queue/graphite"),
        ("{ graphite: { ring: [v:1, w:1] } }", "graphite:v:1", ring, "/queue/graphite"),
        ("{ graphite: { ring: [v:1, w:1] } }", "graphite:v:1", "{ to: a }", "/queue/graphite"),
        (two_agents, "a", "{ to: b }", "/queue/graphite"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut lines = String::new();
        let mut spool = open_with_links(dir.path(), old_links);
        for time in 1..=210 {
            let batch: String = (0..30).map(|series| format!("m{series}.load 1 {time}\n")).collect();
            append_to_link(&mut spool, from, raw_batch(&batch));
            lines += &batch;
        }

        for is_crashing in [true, false] {
            drop(spool);
            spool = open_with_links(dir.path(), new_links);
            let advice = spool
                .report()
                .unwrap()
                .links
                .into_iter()
                .find_map(|link| link.remedy)
                .unwrap();
            let [.., "--from", from, "--to", to] = *advice.split(' ').collect::<Vec<_>>() else {
                panic!("{advice}")
            };

            let mut progress = spool.begin_change(move_command(from, to)).unwrap();
            while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {
                if is_crashing {
                    break;
                }
            }
        }

        assert_routing(&spool, queue, &lines);
        assert!(
            spool.report().unwrap().links.iter().all(|link| link.remedy.is_none()),
            "{old_links} to {new_links}"
        );
    }
}

#[test]
fn a_request_moves_into_a_ring_and_a_corrupt_batch_is_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with_links(dir.path(), "{ to: a }");

    let mut cutter = RemoteWriteChunker::new(&remote_write::RemoteWriteSenderInfo::default());
    for name in 'a'..='z' {
        // One series of a request, whose only sample is 0 at 1000 ms.
        let request =
            [&b"\n\x14\n\r\n\x08__name__\x12\x01"[..], &[name as u8], b"\x12\x03\x10\xe8\x07"].concat();
        let mut message = RemoteWriteParser::new(&request, RemoteWriteVersion::V1).unwrap();
        let Some(RemoteWriteItem::Series(series)) = message.next_item().unwrap() else {
            panic!("no series")
        };
        cutter.add_series_returning_oversized(&series, 1);
    }
    cutter.complete_chunk();
    let chunk = cutter.take_completed_chunks().remove(0);

    let mut lines = "before 1 1\n".to_owned();
    lines += std::str::from_utf8(&remote_write::chunk_to_lines(&chunk.content).unwrap().0).unwrap();
    let request = RawBatch::from_chunk(chunk, TimeRange::default());
    for batch in [raw_batch("lost 1 1\n"), raw_batch("before 1 1\n"), request, raw_batch("after 1 1\n")] {
        append_to_link(&mut spool, "a", batch);
    }
    spool
        .store
        .db
        .execute("UPDATE batch SET checksum = 0 WHERE id = 1", [])
        .unwrap();

    drop(spool);
    let mut spool = open_with_links(dir.path(), &format!("{{ {RING} }}"));
    assert_eq!(run_change(&mut spool, move_command("a", "graphite"))[0].lines, 29);

    assert_routing(&spool, "/queue/graphite", &(lines + "after 1 1\n"));
    assert_eq!(spool.report().unwrap().links[0].dropped(DropReason::Corrupt).lines, 1);
}

#[test]
fn a_shard_gets_no_copy_of_a_batch_that_it_has() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with_links(dir.path(), "{ to: a }, { graphite: { ring: [x:1] } }");
    // An earlier release lets a shard share batches with other links.
    spool.store.config.link_sets[0].links = vec![LINK, LinkIndex(1)];
    append_many(&mut spool, 0..1, 0);

    run_change(&mut spool, move_command("a", "graphite"));
    assert_eq!([queued_text(dir.path(), "a"), queued_text(dir.path(), "graphite:x:1")], ["", "m0 1 1\n"]);
}

/// The replicas use more space than the batches that they replace.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_move_into_a_ring_makes_a_full_spool_drop_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with_links(dir.path(), "{ to: a }");
    let mut batches = (0..).map(super::faults::incompressible_lines);
    while spool.store.space.budget.usage.pages_bytes + 100_000 < spool.store.space.budget.limits.full_at_bytes
    {
        append_to_link(&mut spool, "a", raw_batch(&batches.by_ref().take(4).collect::<String>()));
        spool.store.refresh_usage();
        run_background_work(&mut spool);
    }

    drop(spool);
    let mut spool = open_with_links(dir.path(), &format!("{{ {RING} }}"));
    spool.store.space.budget.limits.when_full = OverflowPolicy::DropOldest;
    let mut progress = spool.begin_change(move_command("a", "graphite")).unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {}

    let fresh_batch = raw_batch("a 1 1\n").seal(0);
    append_many(&mut spool, 0..2000, 0);
    spool.tick(clock_at(0), || false).unwrap();
    assert!(spool.store.space.budget.excess_bytes() > 0);

    ingest(&mut spool, &fresh_batch);
    assert!(
        spool
            .report()
            .unwrap()
            .links
            .iter()
            .all(|link| link.dropped_lines() == 0)
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_move_into_a_ring_waits_before_a_shard_reaches_its_own_limit() {
    const LIMIT_BYTES: u64 = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with_links(dir.path(), "{ to: a }");
    let mut batches = (0..).map(super::faults::incompressible_lines);
    while spool.store.space.budget.usage.pages_bytes < 2 * LIMIT_BYTES {
        append_to_link(&mut spool, "a", raw_batch(&batches.by_ref().take(4).collect::<String>()));
        spool.store.refresh_usage();
    }

    drop(spool);
    let mut spool = open_with_links(dir.path(), &format!("{{ {RING} }}"));
    for shard in &mut spool.store.config.links {
        shard.max_size_bytes = Some(LIMIT_BYTES);
    }

    let mut progress = spool.begin_change(move_command("a", "graphite")).unwrap();
    while spool.apply_change_slice(&mut progress, WallTime(0)).unwrap() {}
    for set in 0..spool.store.config.link_sets.len() {
        ingest(&mut spool, &raw_batch("a 1 1\n").seal(set));
    }

    assert!(
        spool
            .report()
            .unwrap()
            .links
            .iter()
            .all(|link| link.dropped_lines() == 0)
    );
    let summaries = progress.into_affected_batches().unwrap();
    assert!(summaries[0].is_unfinished && summaries[0].lines > 0);
}

#[test]
fn a_move_into_a_ring_needs_the_running_agent() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_with_links(dir.path(), &format!("{{ to: a }}, {{ {RING} }}")));

    let result = ReadOnlySpool::open(dir.path())
        .unwrap()
        .dry_run(move_command("a", "graphite"));
    assert!(matches!(result, Err(SpoolChangeError::UnknownRing(_))), "{result:?}");
}

#[test]
fn the_backlog_of_a_shard_does_not_move_into_its_own_ring() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_with_links(dir.path(), "{ graphite: { ring: [x:1, y:1], replicas: 2 } }"));

    let result = ReadOnlySpool::open(dir.path())
        .unwrap()
        .dry_run(move_command("graphite:x:1", "graphite"));
    assert!(matches!(result, Err(SpoolChangeError::SourceInTargetRing(_))), "{result:?}");
}
