//! The interleaved backlogs of the shards of a ring.

use proptest::prelude::*;
use topology::Topology;

use super::change::{assert_consistent, command_for_link, run_change};
use super::faults::two_link_config;
use super::hold::{deliver_all, with_hold};
use super::*;

/// The links of [`two_link_config`], as the shards of a ring.
pub(super) fn ring_config(dir: &Path) -> SpoolConfig {
    let mesh =
        Topology::parse("mesh: m\nagents: { a: { forward: { graphite: { ring: [a, b] } } } }").unwrap();

    let mut config = two_link_config(dir);
    for (link, shard) in config.links.iter_mut().zip(&mesh.agents[0].forward) {
        link.ring = shard.ring.clone();
    }
    config.link_sets[0].links = vec![LINK];
    config
}

/// Appends this many `lines` to both link sets for each 250 ms flush interval in `rounds`. Returns the lines of one
/// set.
fn append_to_both_shards(spool: &mut Spool, rounds: std::ops::Range<i64>, lines: usize) -> String {
    let mut all_text = String::new();
    let mut batches = Vec::new();
    for round in rounds {
        let text: String = (0..lines).map(|line| format!("m{line} 1 {round}\n")).collect();
        for link_set in 0..2 {
            let batch = RawBatch {
                accepted_at: TimeRange::from_instant(WallTime(250 * round)),
                timestamps: (round, round),
                ..raw_batch(&text)
            };
            batches.push(batch.seal(link_set));
        }
        all_text += &text;
    }

    append_in_one_commit(spool, batches);
    all_text
}

fn is_empty(spool: &Spool) -> bool {
    let sql = "SELECT id FROM batch UNION ALL SELECT id FROM body UNION ALL SELECT id FROM segment";
    !spool.store.db.prepare(sql).unwrap().exists([]).unwrap()
}

#[test]
fn a_batch_that_two_shards_share_stays_for_both() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        link_sets: two_link_config(dir.path()).link_sets,
        ..ring_config(dir.path())
    };
    let mut spool = Spool::open(with_hold(config), WallTime(0)).unwrap();
    let sent_text = append_to_both_shards(&mut spool, 0..20, 4);

    assert_eq!(deliver_all(&mut spool, 0, Lane::Backlog, 0), sent_text);
    spool.compact_all();
    assert_eq!(deliver_all(&mut spool, 1, Lane::Backlog, 0).len(), 2 * sent_text.len());
    assert_eq!(
        spool
            .store
            .db
            .query_row("SELECT count(*) FROM batch", [], |row| row.get(0)),
        Ok(20)
    );
    assert_consistent(dir.path());
}

#[derive(Debug, Clone)]
enum ShardOperation {
    Append { rounds: i64, lines: usize },
    Compact,
    Lease,
    Confirm,
    SetAside,
    Release,
    Reopen,
    ReplaceFile,
}

fn operation_strategy() -> impl Strategy<Value = ShardOperation> {
    use ShardOperation::*;
    prop_oneof![
        1 => (1..12_i64, prop::sample::select(&[1, 40, 2000][..])).prop_map(|(rounds, lines)| Append { rounds, lines }),
        1 => Just(Compact),
        3 => prop::sample::select(&[Lease, Lease, Lease, Confirm, Confirm, SetAside, Release, Reopen, ReplaceFile][..]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(32)))]

    /// The first shard keeps delivering while the second is down.
    #[test]
    fn each_shard_gets_each_line_once(operations in prop::collection::vec(operation_strategy(), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(ring_config(dir.path()), WallTime(0)).unwrap();
        let mut sent_text = String::new();
        let mut delivered_text = String::new();
        let mut in_flight = Vec::new();
        let mut round = 0;

        for operation in operations {
            match operation {
                ShardOperation::Append { rounds, lines } => {
                    sent_text += &append_to_both_shards(&mut spool, round..round + rounds, lines);
                    round += rounds;
                }
                ShardOperation::Compact => spool.compact_all(),
                ShardOperation::Lease => in_flight.extend(spool.lease(LINK, Lane::Backlog, 2048).unwrap()),
                ShardOperation::Confirm => {
                    let Some(lease) = in_flight.pop() else { continue };
                    delivered_text += &batch_text(&lease.batch);
                    finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::Delivered);
                }
                ShardOperation::SetAside => {
                    let Some(lease) = in_flight.pop() else { continue };
                    finish_lease(&mut spool, LINK, lease.first, &DeliveryOutcome::SetAside("bad".to_owned()));
                }
                ShardOperation::Release => spool.store.backlog.release_leases(LINK, in_flight.pop().as_slice()),
                ShardOperation::Reopen => {
                    in_flight.clear();
                    drop(spool);
                    spool = Spool::open(ring_config(dir.path()), WallTime(0)).unwrap();
                }
                ShardOperation::ReplaceFile => replace_and_salvage(&mut spool),
            }
        }
        assert_consistent(dir.path());

        // The first shard gets its lines in any order.
        spool.store.backlog.release_leases(LINK, &in_flight);
        run_change(&mut spool, command_for_link("eu", SpoolChangeAction::RetrySetAside));
        delivered_text += &deliver_all(&mut spool, 0, Lane::Backlog, 0);
        prop_assert_eq!(delivered_text.len(), sent_text.len());
        let delivered_lines: BTreeSet<_> = delivered_text.lines().collect();
        let sent_lines: BTreeSet<_> = sent_text.lines().collect();
        prop_assert!(delivered_lines == sent_lines);

        prop_assert!(deliver_all(&mut spool, 1, Lane::Backlog, 0) == sent_text);
        prop_assert!(is_empty(&spool));
    }
}

#[test]
fn outcomes_of_one_transaction_delete_only_their_own_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(ring_config(dir.path()), WallTime(0)).unwrap();
    append_to_both_shards(&mut spool, 0..6, 4);

    let delivery = DeliveryOutcome::Delivered;
    let rejection = DeliveryOutcome::SetAside("no".to_owned());
    let outcomes = [1, 3, 5, 11, 2, 4, 8].map(|row| {
        // The first shard has the odd rows.
        let link = if row % 2 == 0 { LinkIndex(1) } else { LINK };
        let outcome = if row == 4 { &rejection } else { &delivery };
        (link, row_ids(row..=row), outcome)
    });
    spool
        .transact(|transaction| transaction.apply_outcomes(outcomes))
        .unwrap();

    for table in ["batch", "body"] {
        let remaining_ids: Vec<(i64,)> =
            sqlite::query_all_rows(&spool.store.db, &format!("SELECT id FROM {table}"), []).unwrap();
        assert_eq!(remaining_ids, [4, 6, 7, 9, 10, 12].map(|id| (id,)), "{table}");
    }
    assert_consistent(dir.path());
}
