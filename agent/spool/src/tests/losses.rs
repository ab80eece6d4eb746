//! The loss list.

use super::faults::{append_text, incompressible_lines};
use super::*;
use crate::BatchTotals;
use crate::ids::LinkRowId;
use crate::tables::losses::{self, DroppedMetrics};

const MINUTE_MS: i64 = 60_000;

fn append_accepted_at(spool: &mut Spool, accepted_ms: i64) {
    let accepted_at = TimeRange::from_ms(accepted_ms, accepted_ms + 500);
    let sealed = RawBatch { accepted_at, ..raw_batch("a 1 1\nb 2 2\n") }.seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

/// Drops the oldest batch.
fn drop_oldest_batch(spool: &mut Spool, now_ms: i64) {
    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(now_ms)))
        .unwrap();
}

#[test]
fn consecutive_drops_are_one_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..4 {
        append_accepted_at(&mut spool, 1000 * number);
    }

    for minute in [100, 109, 118, 200] {
        drop_oldest_batch(&mut spool, minute * MINUTE_MS);
    }

    let loss = |minutes: RangeInclusive<i64>, batches, accepted_ms: RangeInclusive<i64>| LossEntry {
        site: None,
        link: "eu".to_owned(),
        reason: "spool_limit".to_owned(),
        began_ms: WallTime(minutes.start() * MINUTE_MS),
        ended_ms: WallTime(minutes.end() * MINUTE_MS),
        batches,
        lines: 2 * batches,
        accepted_first_ms: WallTime(*accepted_ms.start()),
        accepted_last_ms: WallTime(*accepted_ms.end()),
    };
    let expected = [loss(200..=200, 1, 3000..=3500), loss(100..=118, 3, 0..=2500)];
    assert_eq!(spool.losses(WallTime(0)).unwrap(), expected, "the newest first");
    assert_eq!(spool.losses(WallTime(119 * MINUTE_MS)).unwrap(), expected[..1]);

    drop(spool);
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    assert_eq!(spool.losses(WallTime(0)).unwrap(), expected, "after a restart");
}

#[test]
fn the_list_is_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    let transaction = spool.store.db.transaction().unwrap();
    for hour in 0..1010 {
        let dropped_metrics = DroppedMetrics {
            origin: "us-east".into(),
            reason: DropReason::SpoolLimit,
            amount: BatchTotals { batches: 1, lines: 2, bytes: 9 },
            accepted_at: TimeRange::from_ms(0, 0),
            dropped_at: WallTime(hour * 60 * MINUTE_MS),
        };
        losses::record_drop(&transaction, LinkRowId::NODE.next(), &dropped_metrics).unwrap();
    }
    transaction.commit().unwrap();

    let losses = spool.losses(WallTime(0)).unwrap();
    assert_eq!((losses.len(), losses[0].began_ms), (1000, WallTime(1009 * 60 * MINUTE_MS)));
}

/// Each link that loses a batch gets its own entry, even a link that the topology no longer has.
#[test]
fn a_loss_names_its_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(faults::two_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, &incompressible_lines(1));
    drop(spool);

    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    drop_oldest_batch(&mut spool, 0);

    let links: Vec<(String, i64)> = spool
        .losses(WallTime(0))
        .unwrap()
        .into_iter()
        .map(|loss| (loss.link, loss.lines))
        .collect();
    assert_eq!(links, [("archive".to_owned(), 200), ("eu".to_owned(), 200)]);
}

/// Earlier losses stay in the list.
#[test]
fn losses_to_a_corrupt_file_are_listed() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    for number in 0..5 {
        append_accepted_at(&mut spool, 1000 * number);
    }
    drop_oldest_batch(&mut spool, 0);

    spool.store.db.execute("DELETE FROM body WHERE id = 3", []).unwrap();
    replace_and_salvage(&mut spool);

    let losses = spool.losses(WallTime(0)).unwrap();
    let entries = losses
        .iter()
        .map(|loss| (&*loss.link, &*loss.reason, loss.lines))
        .collect::<Vec<_>>();
    assert_eq!(entries, [("eu", "corrupt", 2), ("eu", "spool_limit", 2)]);
    assert_eq!((losses[0].accepted_first_ms, losses[0].accepted_last_ms), (WallTime(2000), WallTime(2500)));
}
