//! Changes that commands make to a spool.

use forwarder::BackoffPolicy;
use forwarder::remote_write::{self, Cutter, Item, Message, Version};

use super::faults::two_links;
use super::links::spool_of;
use super::*;
use crate::leases::key_of;

/// Enough batches that a change takes more than one slice.
const MANY: usize = 450;

/// Appends batches of one line each for the links of set `link_set`. Batch `n` counts as accepted at `n` ms.
pub(super) fn append_many(spool: &mut Spool, numbers: std::ops::Range<usize>, link_set: usize) {
    for number in numbers {
        let at_ms = i64::try_from(number).unwrap();
        let batch =
            RawBatch { accepted_at: Period::from_ms(at_ms, at_ms), ..raw(&format!("m{number} 1 1\n")) };
        let sealed = batch.seal(link_set);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    }
}

/// A change that selects all queued and set-aside batches of a link.
pub(super) fn all_of(link: &str, action: ChangeAction) -> Change {
    let link = Some(link.to_owned());
    let selection = Selection { link, waiting: true, set_aside: true, ..Selection::default() };
    Change { selection, action, is_dry_run: false }
}

fn move_all(from: &str, to: &str) -> Change {
    all_of(from, ChangeAction::MoveTo(to.to_owned()))
}

pub(super) fn change(spool: &mut Spool, change: Change) -> Vec<Touched> {
    let mut progress = spool.begin_change(change).unwrap();
    while spool.change_slice(&mut progress, Wall(0)).unwrap() {}
    progress.into_touched().unwrap()
}

/// Leases and confirms the whole backlog of a link. Returns the number of lines.
fn drain(spool: &mut Spool, link: usize) -> usize {
    let mut lines = 0;
    while spool.links[link].leases.has_waiting(Lane::Backlog) {
        for leased in spool.lease(LinkIndex(link), Lane::Backlog, usize::MAX).unwrap() {
            lines += usize::try_from(leased.batch.lines()).unwrap();
            let rows = spool.links[link].leases.end(key_of(leased.first)).unwrap();
            spool
                .transact(|transaction| transaction.settle(LinkIndex(link), rows, &Verdict::Delivered))
                .unwrap();
        }
    }
    lines
}

pub(super) fn verify(dir: &Path) {
    assert_eq!(Inspection::open(dir).unwrap().verify().unwrap(), [""; 0]);
}

/// Ten of the moved batches were already routed to `eu`, which has delivered some of them and leased the others.
#[test]
fn moved_batches_leave_once_over_the_other_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..MANY, 1);
    append_many(&mut spool, MANY..MANY + 10, 0);
    let held = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let held_lines = usize::try_from(held.batch.lines()).unwrap();
    assert_eq!(drain(&mut spool, 0), 10 - held_lines);

    let planned = change(&mut spool, Change { is_dry_run: true, ..move_all("archive", "eu") });
    assert_eq!((planned.len(), planned[0].batches), (1, 460));
    assert_eq!((planned[0].accepted_first_ms, planned[0].accepted_last_ms), (Wall(0), Wall(459)));
    assert_eq!(change(&mut spool, move_all("archive", "eu")), planned);
    let report = spool.report().unwrap();
    assert_eq!((report.links[0].backlog.batches, report.links[1].backlog.batches), (460, 0));
    assert_eq!(drain(&mut spool, 0), 460 - held_lines, "the leased batches were at `eu` already");
    drop(spool);
    verify(dir.path());
}

#[test]
fn discarded_batches_count_as_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..MANY, 0);
    let leased = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let mut discard = all_of("eu", ChangeAction::Discard);
    discard.selection.accepted_before_ms = Some(Wall(400));
    assert_eq!(change(&mut spool, discard)[0].batches, 400);
    let report = spool.report().unwrap();
    assert_eq!(report.links[0].dropped(DropReason::Discarded).lines, 400);
    assert_eq!((report.links[0].backlog.lines, report.links[1].backlog.lines), (50, 450));

    // The receipt for the leased lines still counts.
    let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
    spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
    let delivered = spool.report().unwrap().links[0].delivered.lines;
    assert_eq!(delivered, i64::try_from(leased.batch.lines()).unwrap());
    assert_eq!(drain(&mut spool, 0), 50);
    drop(spool);
    verify(dir.path());
}

/// If these batches shared a lease, the next rejection would affect all of them.
#[test]
fn batches_retried_by_a_command_are_sent_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    let leased = spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().remove(0);
    let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
    assert_eq!(rows, ids(1..=3), "the batches were sent together");
    let refused = Verdict::SetAside("loop".to_owned());
    spool.transact(|transaction| transaction.settle(LINK, rows, &refused)).unwrap();

    assert_eq!(change(&mut spool, all_of("eu", ChangeAction::Retry))[0].batches, 3);
    let again: Vec<i64> =
        (0..3).map(|_| spool.lease(LINK, Lane::Backlog, usize::MAX).unwrap().remove(0).last.0).collect();
    assert_eq!(again, [1, 2, 3]);
}

#[test]
fn only_links_that_the_spool_knows_can_be_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    let mut error = |from: &str, to: &str| spool.begin_change(move_all(from, to)).unwrap_err().to_string();
    assert_eq!(error("ue", "eu"), "the spool has no link `ue`; its links are eu, archive");
    assert_eq!(error("eu", "ue"), "the spool has no link `ue`; its links are archive, eu");
    assert_eq!(error("eu", "eu"), "`--from` and `--to` are both `eu`: specify two different links");
}

/// One batch is set aside, one is in retry backoff, and one is queued.
#[test]
fn batches_are_shown_by_their_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    spool.links[0].leases.set_backoff_policy(BackoffPolicy::LINK);
    for number in 0..3 {
        append_many(&mut spool, number..number + 1, 0);
        let leased = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
        match number {
            0 => {
                let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
                let refused = Verdict::SetAside("loop".to_owned());
                spool.transact(|transaction| transaction.settle(LINK, rows, &refused)).unwrap();
            }
            1 => spool.links[0].leases.back_off(key_of(leased.first)),
            _ => spool.take_back(LINK, &[leased]),
        }
    }
    let resting = spool.resting_batches();
    let shown = |filter: BatchFilter<'_>| {
        let mut lines = Vec::new();
        let shown = Inspection::open(dir.path()).unwrap().batches(&filter, |batch| {
            lines.extend(batch.lines.unwrap());
            Ok(())
        });
        shown.unwrap();
        String::from_utf8(lines).unwrap()
    };
    let eu = BatchFilter { link: Some("eu"), ..BatchFilter::default() };
    assert_eq!(shown(BatchFilter { set_aside: true, ..eu }), "m0 1 1\n");
    assert_eq!(shown(BatchFilter { resting: &resting, ..eu }), "m1 1 1\n");
    assert_eq!(shown(BatchFilter { waiting: true, ..eu }), "m1 1 1\nm2 1 1\n");
    let all = BatchFilter { waiting: true, set_aside: true, ..BatchFilter::default() };
    assert_eq!(shown(all), "m0 1 1\nm1 1 1\nm2 1 1\n", "each batch appears once, although two links need it");
}

/// Producers can append between two slices of a large change.
#[tokio::test]
async fn a_large_change_runs_in_slices_between_appends() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..MANY, 1);
    with_spool_thread(spool, async |handle| {
        let moved = handle.change(move_all("archive", "eu"), Wall(0));
        let (moved, ()) = tokio::join!(moved, append(&handle, "new 1 1\n"));
        assert!(moved.unwrap()[0].batches >= 450);
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let mut lines = 0;
        while lines < 451 {
            lines += source.lease().await.unwrap().batch().lines();
        }
    })
    .await;
}

/// A spool with `count` batches per link, interleaved so that they cannot be joined.
pub(super) fn interleaved(mut config: SpoolConfig, count: usize) -> Spool {
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, Wall(0)).unwrap();
    let mut sealed = (0..2 * count).map(|number| raw(&format!("m{number} 1 1\n")).seal(number % 2));
    spool.transact(|transaction| sealed.try_for_each(|sealed| transaction.append(&sealed))).unwrap();
    spool
}

/// One batch is in flight, one is in retry backoff, one was released, and the others were read ahead.
#[tokio::test]
async fn a_command_reaches_every_batch_that_is_not_in_flight() {
    for action in [ChangeAction::Discard, ChangeAction::MoveTo("archive".to_owned())] {
        let dir = tempfile::tempdir().unwrap();
        let spool = interleaved(two_links(dir.path()), 50);
        spool.links[0].leases.set_backoff_policy(BackoffPolicy { always: true, ..BackoffPolicy::LINK });
        with_spool_thread(spool, async |handle| {
            let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
            let _left = source.lease().await.unwrap();
            let resting = source.lease().await.unwrap();
            source.back_off(resting);
            drop(source.lease().await.unwrap());
            assert_eq!(handle.change(all_of("eu", action), Wall(0)).await.unwrap()[0].lines, 50);
            append(&handle, "new 1 1\n").await;
            assert_eq!(lines_of(&source.lease().await.unwrap()), "new 1 1\n");
            assert!(handle.leases(LINK).resting().is_empty());
        })
        .await;
    }
}

#[test]
fn a_limit_drops_the_oldest_batch_although_it_was_read_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = interleaved(two_links(dir.path()), 50);
    spool.read_ahead(LINK, Lane::Backlog, at(0)).unwrap();
    spool.transact(|transaction| transaction.drop_oldest(1, Wall(0))).unwrap();
    spool.read_ahead(LINK, Lane::Backlog, at(0)).unwrap();
    assert_eq!(take_ready(&spool), (3..100).step_by(2).collect::<Vec<_>>());
}

/// Takes all batches that are ready for the first link. Returns their first rows.
pub(super) fn take_ready(spool: &Spool) -> Vec<u64> {
    std::iter::from_fn(|| spool.links[0].leases.take_ready(Lane::Backlog)).map(|(key, _)| key.0).collect()
}

/// A read is bounded even if the batches are tiny. Released batches are also read in bulk.
#[test]
#[ignore = "slow; tests/run includes it"]
fn small_leases_are_read_ahead_by_the_thousand() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = interleaved(two_links(dir.path()), 30_000);
    for is_confirmed in [false, true] {
        let mut out = Vec::new();
        while spool.can_lease(LINK, Lane::Backlog) {
            spool.read_ahead(LINK, Lane::Backlog, at(0)).unwrap();
            let ready = take_ready(&spool);
            assert!(ready.len() <= 4096 && (ready.len() > 1000 || out.len() + ready.len() == 30_000));
            out.extend(ready);
        }
        assert_eq!(out, (1..60_000).step_by(2).collect::<Vec<_>>());
        let leases = Arc::clone(&spool.links[0].leases);
        let keys = out.into_iter().map(forwarder::LeaseKey);
        if is_confirmed {
            let mut ended = keys.filter_map(|key| leases.end(key));
            spool
                .transact(|tx| ended.try_for_each(|rows| tx.settle(LINK, rows, &Verdict::Delivered)))
                .unwrap();
        } else {
            keys.for_each(|key| leases.release(key));
        }
    }
    assert_eq!(spool.links[0].leases.known_rows(), Some(0));
}

const RING: &str = "graphite: { ring: [x:1, y:1, z:1], replicas: 2 }";

fn open_with(dir: &Path, links: &str) -> Spool {
    let config = spool_of(dir, "queues: [/queue/graphite, /queue/billing]", &format!("forward: [{links}]"));
    Spool::open(config, Wall(0)).unwrap()
}

/// Appends a batch for the link `name` alone.
fn append_to(spool: &mut Spool, name: &str, batch: RawBatch) {
    let link = spool.config.links.iter().position(|link| link.name == name).unwrap();
    let set = spool.config.link_sets.iter().position(|set| set.links == [LinkIndex(link)]).unwrap();
    let sealed = batch.seal(set);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

/// The lines queued for a link, in order.
fn waiting(dir: &Path, link: &str) -> String {
    let (mut lines, filter) =
        (Vec::new(), BatchFilter { link: Some(link), waiting: true, ..BatchFilter::default() });
    let shown = Inspection::open(dir).unwrap().batches(&filter, |batch| {
        lines.extend(batch.lines.unwrap());
        Ok(())
    });
    shown.unwrap();
    String::from_utf8(lines).unwrap()
}

/// Checks that each link of `queue` has exactly the `lines` that would be routed to it as new metrics.
fn check_places(spool: &Spool, queue: &str, lines: &str) {
    let links = spool
        .config
        .links
        .iter()
        .enumerate()
        .filter(|(link, _)| spool.config.queue_of(LinkIndex(*link)) == queue);
    for (_, link) in links {
        let is_taken = |line: &&str| {
            let name = line.split(' ').next().unwrap().as_bytes();
            link.ring.as_ref().is_none_or(|place| place.ring.shards_of(name) & (1 << place.shard) != 0)
        };
        let expected: String = lines.split_inclusive('\n').filter(is_taken).collect();
        assert_eq!(waiting(spool.dir(), &link.name), expected, "{}", link.name);
    }
    verify(spool.dir());
}

/// The agent crashes after the first slice, and the operator runs the suggested command again.
#[test]
fn each_advised_move_works_and_survives_a_crash() {
    let (ring, two) = (&*format!("{{ {RING} }}"), "{ to: a, match: m*.** }, { to: b }");
    for (old, from, new, queue) in [
        ("{ to: a }", "a", ring, "/queue/graphite"),
        ("{ to: a }", "a:/queue/billing", ring, "/queue/billing"),
        ("{ to: a }", "a", "{ graphite: { ring: [x:1] } }", "/queue/graphite"),
        ("{ name: graphite, to: 'graphite://g' }", "graphite", ring, "/queue/graphite"),
        ("{ graphite: { ring: [v:1, w:1] } }", "graphite:v:1", ring, "/queue/graphite"),
        ("{ graphite: { ring: [v:1, w:1] } }", "graphite:v:1", "{ to: a }", "/queue/graphite"),
        (two, "a", "{ to: b }", "/queue/graphite"),
    ] {
        let (dir, mut lines) = (tempfile::tempdir().unwrap(), String::new());
        let mut spool = open_with(dir.path(), old);
        for time in 1..=210 {
            let batch: String = (0..30).map(|series| format!("m{series}.load 1 {time}\n")).collect();
            append_to(&mut spool, from, raw(&batch));
            lines += &batch;
        }
        for is_crashing in [true, false] {
            drop(spool);
            spool = open_with(dir.path(), new);
            let advice = spool.report().unwrap().links.into_iter().find_map(|link| link.remedy).unwrap();
            let [.., "--from", from, "--to", to] = *advice.split(' ').collect::<Vec<_>>() else {
                panic!("{advice}")
            };
            let mut progress = spool.begin_change(move_all(from, to)).unwrap();
            while spool.change_slice(&mut progress, Wall(0)).unwrap() && !is_crashing {}
        }
        check_places(&spool, queue, &lines);
        assert!(spool.report().unwrap().links.iter().all(|link| link.remedy.is_none()), "{old} to {new}");
    }
}

#[test]
fn a_request_moves_into_a_ring_and_a_corrupt_batch_is_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with(dir.path(), "{ to: a }");
    let (mut cutter, mut lines) = (Cutter::new(&remote_write::Sender::default()), "before 1 1\n".to_owned());
    for name in 'a'..='z' {
        // One series of a request, whose only sample is 0 at 1000 ms.
        let request =
            [&b"\n\x14\n\r\n\x08__name__\x12\x01"[..], &[name as u8], b"\x12\x03\x10\xe8\x07"].concat();
        let mut message = Message::new(&request, Version::One).unwrap();
        let Some(Item::Series(series)) = message.next_item().unwrap() else { panic!("no series") };
        cutter.add(&series, 1);
    }
    cutter.close();
    let piece = cutter.take().remove(0);
    lines += std::str::from_utf8(&remote_write::to_lines(&piece.content).unwrap().0).unwrap();
    let request = RawBatch::of_piece(piece, Period::default());
    for batch in [raw("lost 1 1\n"), raw("before 1 1\n"), request, raw("after 1 1\n")] {
        append_to(&mut spool, "a", batch);
    }
    spool.db.execute("UPDATE batch SET checksum = 0 WHERE id = 1", []).unwrap();
    drop(spool);
    let mut spool = open_with(dir.path(), &format!("{{ {RING} }}"));
    assert_eq!(change(&mut spool, move_all("a", "graphite"))[0].lines, 29);
    check_places(&spool, "/queue/graphite", &(lines + "after 1 1\n"));
    assert_eq!(spool.report().unwrap().links[0].dropped(DropReason::Corrupt).lines, 1);
}

#[test]
fn a_shard_gets_no_copy_of_a_batch_that_it_has() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with(dir.path(), "{ to: a }, { graphite: { ring: [x:1] } }");
    // An earlier release lets a shard share batches with other links.
    spool.config.link_sets[0].links = vec![LINK, LinkIndex(1)];
    append_many(&mut spool, 0..1, 0);
    change(&mut spool, move_all("a", "graphite"));
    assert_eq!([waiting(dir.path(), "a"), waiting(dir.path(), "graphite:x:1")], ["", "m0 1 1\n"]);
}

/// The replicas use more space than the batches that they replace.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_move_into_a_ring_makes_a_full_spool_drop_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with(dir.path(), "{ to: a }");
    let mut batches = (0..).map(super::faults::noise);
    while spool.budget.usage.pages_bytes + 100_000 < spool.budget.limits.close_at_bytes {
        append_to(&mut spool, "a", raw(&batches.by_ref().take(4).collect::<String>()));
        spool.measure();
        work(&mut spool);
    }
    drop(spool);
    let mut spool = open_with(dir.path(), &format!("{{ {RING} }}"));
    spool.budget.limits.when_full = WhenFull::DropOldest;
    let mut progress = spool.begin_change(move_all("a", "graphite")).unwrap();
    while spool.change_slice(&mut progress, Wall(0)).unwrap() {}
    let fresh = raw("a 1 1\n").seal(0);
    append_many(&mut spool, 0..2000, 0);
    spool.tick(at(0), || false).unwrap();
    assert!(spool.budget.excess_bytes() > 0);
    ingest(&mut spool, &fresh);
    assert!(spool.report().unwrap().links.iter().all(|link| link.dropped_lines() == 0));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_move_into_a_ring_waits_before_a_shard_reaches_its_own_limit() {
    const LIMIT_BYTES: u64 = 4 << 20;
    let dir = tempfile::tempdir().unwrap();
    let mut spool = open_with(dir.path(), "{ to: a }");
    let mut batches = (0..).map(super::faults::noise);
    while spool.budget.usage.pages_bytes < 2 * LIMIT_BYTES {
        append_to(&mut spool, "a", raw(&batches.by_ref().take(4).collect::<String>()));
        spool.measure();
    }
    drop(spool);
    let mut spool = open_with(dir.path(), &format!("{{ {RING} }}"));
    spool.config.links.iter_mut().for_each(|shard| shard.max_size_bytes = Some(LIMIT_BYTES));
    let mut progress = spool.begin_change(move_all("a", "graphite")).unwrap();
    while spool.change_slice(&mut progress, Wall(0)).unwrap() {}
    (0..spool.config.link_sets.len()).for_each(|set| ingest(&mut spool, &raw("a 1 1\n").seal(set)));
    assert!(spool.report().unwrap().links.iter().all(|link| link.dropped_lines() == 0));
    let touched = progress.into_touched().unwrap();
    assert!(touched[0].is_unfinished && touched[0].lines > 0);
}

#[test]
fn a_move_into_a_ring_needs_the_running_agent() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_with(dir.path(), &format!("{{ to: a }}, {{ {RING} }}")));
    let refused = Inspection::open(dir.path()).unwrap().dry_run(move_all("a", "graphite"));
    assert!(matches!(refused, Err(ChangeError::UnknownRing(_))), "{refused:?}");
}

#[test]
fn the_backlog_of_a_shard_does_not_move_into_its_own_ring() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_with(dir.path(), "{ graphite: { ring: [x:1, y:1], replicas: 2 } }"));
    let refused = Inspection::open(dir.path()).unwrap().dry_run(move_all("graphite:x:1", "graphite"));
    assert!(matches!(refused, Err(ChangeError::OwnRing(_))), "{refused:?}");
}
