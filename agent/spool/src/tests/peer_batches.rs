//! Batches from other nodes that arrive again after the topology has changed.

use super::*;

pub(super) fn peer_batch(sent_by: &str, is_on_expected_route: bool) -> PeerBatch {
    let global_id = GlobalBatchId { origin: "web".into(), epoch: Epoch([7; 16]), seq: 1 };
    let sealed = raw_batch("a 1 1\n").seal(0);
    let storage = if is_on_expected_route {
        PeerBatchStorage::Unchanged(sealed)
    } else {
        PeerBatchStorage::Renumbered(vec![sealed])
    };

    PeerBatch {
        id: global_id,
        checksum: 0,
        accepted_at: TimeRange::from_ms(0, 0),
        sent_by: sent_by.into(),
        is_on_expected_route,
        lane: Lane::Fresh,
        hops: "web".to_owned(),
        stored_as: storage,
        lost_lines: 0,
        arrived_at: WallTime(0),
    }
}

/// Returns how many of these batches the spool accepted. The spool is reopened before each one.
fn count_accepted_batches(peer_batches: &[PeerBatch]) -> i64 {
    let dir = tempfile::tempdir().unwrap();
    for peer_batch in peer_batches {
        let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
        spool
            .transact(|transaction| transaction.append_peer_batch(peer_batch))
            .unwrap();
    }

    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool.report().unwrap().accepted.batches
}

#[test]
fn a_duplicate_is_recognized_under_another_topology() {
    assert_eq!(count_accepted_batches(&[peer_batch("hub", false), peer_batch("hub", true)]), 1);
    assert_eq!(count_accepted_batches(&[peer_batch("hub", true), peer_batch("hub", false)]), 1);
    assert_eq!(count_accepted_batches(&[peer_batch("hub", true), peer_batch("other", false)]), 1);
}

/// Storing the batch twice is harmless. If the first copy blocked the second, `hub` could use up the numbers
/// of `web` before `other` delivers the real batches.
#[test]
fn a_batch_of_an_unknown_origin_is_accepted_once_from_each_sender() {
    assert_eq!(count_accepted_batches(&[peer_batch("hub", false), peer_batch("other", false)]), 2);
    assert_eq!(count_accepted_batches(&[peer_batch("hub", false), peer_batch("other", true)]), 2);
}
