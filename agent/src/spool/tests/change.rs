//! Changes that commands make to a spool.

use forwarder::RestRule;

use super::faults::two_links;
use super::*;
use crate::spool::leases::key_of;
use crate::spool::seal::CompressorPool;

/// Enough batches that a change takes more than one slice.
const MANY: usize = 450;

/// Appends batches of one line each for the links of set `link_set`. Batch `n` counts as accepted at `n` ms.
pub(super) fn append_many(spool: &mut Spool, numbers: std::ops::Range<usize>, link_set: usize) {
    let compressors = CompressorPool::default();
    for number in numbers {
        let at_ms = i64::try_from(number).unwrap();
        let batch =
            RawBatch { accepted_at: Period::from_ms(at_ms, at_ms), ..raw(&format!("m{number} 1 1\n")) };
        let sealed = compressors.seal(batch, link_set);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    }
}

/// A change of every batch that the spool keeps for a link.
pub(super) fn all_of(link: &str, action: ChangeAction) -> Change {
    let link = Some(link.to_owned());
    let selection = Selection { link, waiting: true, set_aside: true, accepted_before_ms: None };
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
        for leased in spool.lease(link, Lane::Backlog, usize::MAX).unwrap() {
            lines += usize::try_from(leased.batch.lines()).unwrap();
            let rows = spool.links[link].leases.end(key_of(leased.first)).unwrap();
            spool.transact(|transaction| transaction.settle(link, rows, &Verdict::Delivered)).unwrap();
        }
    }
    lines
}

pub(super) fn verify(dir: &Path) {
    assert_eq!(Inspection::open(dir).unwrap().verify().unwrap(), [""; 0]);
}

/// Ten of the moved batches went to `eu` before the move. It has delivered some of them and holds a lease on
/// the others.
#[test]
fn moved_batches_leave_once_over_the_other_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..MANY, 1);
    append_many(&mut spool, MANY..MANY + 10, 0);
    let held = spool.lease(0, Lane::Backlog, 1).unwrap().remove(0);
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
    let leased = spool.lease(0, Lane::Backlog, 1).unwrap().remove(0);
    let mut discard = all_of("eu", ChangeAction::Discard);
    discard.selection.accepted_before_ms = Some(Wall(400));
    assert_eq!(change(&mut spool, discard)[0].batches, 400);
    let report = spool.report().unwrap();
    assert_eq!(report.links[0].dropped(DropReason::Discarded).lines, 400);
    assert_eq!((report.links[0].backlog.lines, report.links[1].backlog.lines), (50, 450));

    // The receipt for the leased lines still counts.
    let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
    spool.transact(|transaction| transaction.settle(0, rows, &Verdict::Delivered)).unwrap();
    let delivered = spool.report().unwrap().links[0].delivered.lines;
    assert_eq!(delivered, i64::try_from(leased.batch.lines()).unwrap());
    assert_eq!(drain(&mut spool, 0), 50);
    drop(spool);
    verify(dir.path());
}

/// If these batches shared a lease, the next refusal would hit all of them.
#[test]
fn batches_retried_by_a_command_are_sent_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    append_many(&mut spool, 0..3, 0);
    let leased = spool.lease(0, Lane::Backlog, usize::MAX).unwrap().remove(0);
    let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
    assert_eq!(rows, 1..=3, "the batches were sent together");
    let refused = Verdict::SetAside("loop".to_owned());
    spool.transact(|transaction| transaction.settle(0, rows, &refused)).unwrap();

    assert_eq!(change(&mut spool, all_of("eu", ChangeAction::Retry))[0].batches, 3);
    let again: Vec<i64> =
        (0..3).map(|_| spool.lease(0, Lane::Backlog, usize::MAX).unwrap().remove(0).last).collect();
    assert_eq!(again, [1, 2, 3]);
}

#[test]
fn only_links_that_the_spool_knows_can_be_changed() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    let error = |from: &str, to: &str| spool.begin_change(move_all(from, to)).unwrap_err().to_string();
    assert_eq!(error("ue", "eu"), "the spool has no link `ue`; its links are eu, archive");
    assert_eq!(error("eu", "ue"), "the spool has no link `ue`; its links are eu, archive");
    assert_eq!(error("eu", "eu"), "`--from` and `--to` both name the link `eu`: name two different links");
}

/// One batch is set aside, one rests, one waits.
#[test]
fn batches_are_shown_by_their_state() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_links(dir.path()), Wall(0)).unwrap();
    spool.links[0].leases.rest_by(RestRule::LINK);
    for number in 0..3 {
        append_many(&mut spool, number..number + 1, 0);
        let leased = spool.lease(0, Lane::Backlog, 1).unwrap().remove(0);
        match number {
            0 => {
                let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
                let refused = Verdict::SetAside("loop".to_owned());
                spool.transact(|transaction| transaction.settle(0, rows, &refused)).unwrap();
            }
            1 => spool.links[0].leases.rest(key_of(leased.first)),
            _ => spool.take_back(0, &[leased]),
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
        let mut source = SpoolSource::new(handle.clone(), 0, Lane::Backlog);
        let mut lines = 0;
        while lines < 451 {
            lines += source.lease().await.unwrap().batch().lines();
        }
    })
    .await;
}

/// A spool in which each link has `count` batches that cannot be joined, because the other link's lie between them.
pub(super) fn interleaved(mut config: SpoolConfig, count: usize) -> Spool {
    config.link_sets[0].links = vec![0];
    let mut spool = Spool::open(config, Wall(0)).unwrap();
    let compressors = CompressorPool::default();
    let mut sealed =
        (0..2 * count).map(|number| compressors.seal(raw(&format!("m{number} 1 1\n")), number % 2));
    spool.transact(|transaction| sealed.try_for_each(|sealed| transaction.append(&sealed))).unwrap();
    spool
}

/// One batch has left, one rests, one was given back, and the others were read ahead.
#[tokio::test]
async fn a_command_reaches_every_batch_that_has_not_left() {
    for action in [ChangeAction::Discard, ChangeAction::MoveTo("archive".to_owned())] {
        let dir = tempfile::tempdir().unwrap();
        let spool = interleaved(two_links(dir.path()), 50);
        spool.links[0].leases.rest_by(RestRule { always: true, ..RestRule::LINK });
        with_spool_thread(spool, async |handle| {
            let mut source = SpoolSource::new(handle.clone(), 0, Lane::Backlog);
            let _left = source.lease().await.unwrap();
            let resting = source.lease().await.unwrap();
            source.rest(resting);
            drop(source.lease().await.unwrap());
            assert_eq!(handle.change(all_of("eu", action), Wall(0)).await.unwrap()[0].lines, 50);
            append(&handle, "new 1 1\n").await;
            assert_eq!(lines_of(&source.lease().await.unwrap()), "new 1 1\n");
            assert!(handle.leases(0).resting().is_empty());
        })
        .await;
    }
}

#[test]
fn a_limit_drops_the_oldest_batch_although_it_was_read_ahead() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = interleaved(two_links(dir.path()), 50);
    spool.read_ahead(0, Lane::Backlog, at(0)).unwrap();
    spool.transact(|transaction| transaction.drop_excess(1, Wall(0))).unwrap();
    spool.read_ahead(0, Lane::Backlog, at(0)).unwrap();
    assert_eq!(take_ready(&spool), (3..100).step_by(2).collect::<Vec<_>>());
}

/// Takes all batches that are ready for the first link. Returns their first rows.
pub(super) fn take_ready(spool: &Spool) -> Vec<u64> {
    std::iter::from_fn(|| spool.links[0].leases.take_ready(Lane::Backlog)).map(|(key, _)| key.0).collect()
}

/// A read has a limit although the batches are tiny. Batches that were given back are read together, too.
#[test]
fn small_leases_are_read_ahead_by_the_thousand() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = interleaved(two_links(dir.path()), 30_000);
    for is_confirmed in [false, true] {
        let mut out = Vec::new();
        while spool.can_lease(0, Lane::Backlog) {
            spool.read_ahead(0, Lane::Backlog, at(0)).unwrap();
            let ready = take_ready(&spool);
            assert!(ready.len() <= 4096 && (ready.len() > 1000 || out.len() + ready.len() == 30_000));
            out.extend(ready);
        }
        assert_eq!(out, (1..60_000).step_by(2).collect::<Vec<_>>());
        let leases = Arc::clone(&spool.links[0].leases);
        let keys = out.into_iter().map(forwarder::LeaseKey);
        if is_confirmed {
            let mut ended = keys.filter_map(|key| leases.end(key));
            spool.transact(|tx| ended.try_for_each(|rows| tx.settle(0, rows, &Verdict::Delivered))).unwrap();
        } else {
            keys.for_each(|key| leases.release(key));
        }
    }
    assert_eq!(spool.links[0].leases.known_rows(), Some(0));
}
