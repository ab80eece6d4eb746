//! The interleaved backlogs of the shards of a ring.

use proptest::prelude::*;
use topology::Topology;

use super::change::{all_of, change, verify};
use super::faults::two_links;
use super::hold::{deliver, holding};
use super::*;

/// The links of [`two_links`], as the shards of a ring.
pub(super) fn ring(dir: &Path) -> SpoolConfig {
    let mesh =
        Topology::parse("mesh: m\nagents: { a: { forward: { graphite: { ring: [a, b] } } } }").unwrap();

    let mut config = two_links(dir);
    for (link, shard) in config.links.iter_mut().zip(&mesh.agents[0].forward) {
        link.ring = shard.ring.clone();
    }
    config.link_sets[0].links = vec![LINK];
    config
}

/// Appends this many `lines` to both link sets for each 250 ms flush interval in `rounds`. Returns the lines of one
/// set.
fn add(spool: &mut Spool, rounds: std::ops::Range<i64>, lines: usize) -> String {
    let mut all_text = String::new();
    let mut batches = Vec::new();
    for round in rounds {
        let text: String = (0..lines).map(|line| format!("m{line} 1 {round}\n")).collect();
        for link_set in 0..2 {
            let batch = RawBatch {
                accepted_at: Period::at(Wall(250 * round)),
                timestamps: (round, round),
                ..raw(&text)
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
    !spool.db.prepare(sql).unwrap().exists([]).unwrap()
}

#[test]
fn a_batch_that_two_shards_share_stays_for_both() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig { link_sets: two_links(dir.path()).link_sets, ..ring(dir.path()) };
    let mut spool = Spool::open(holding(config), Wall(0)).unwrap();
    let sent_text = add(&mut spool, 0..20, 4);

    assert_eq!(deliver(&mut spool, 0, Lane::Backlog, 0), sent_text);
    spool.compact_all();
    assert_eq!(deliver(&mut spool, 1, Lane::Backlog, 0).len(), 2 * sent_text.len());
    assert_eq!(spool.db.query_row("SELECT count(*) FROM batch", [], |row| row.get(0)), Ok(20));
    verify(dir.path());
}

#[derive(Debug, Clone)]
enum Operation {
    Add { rounds: i64, lines: usize },
    Compact,
    Lease,
    Confirm,
    SetAside,
    GiveBack,
    Reopen,
    Replace,
}

fn operation() -> impl Strategy<Value = Operation> {
    use Operation::*;
    prop_oneof![
        1 => (1..12_i64, prop::sample::select(&[1, 40, 2000][..])).prop_map(|(rounds, lines)| Add { rounds, lines }),
        1 => Just(Compact),
        3 => prop::sample::select(&[Lease, Lease, Lease, Confirm, Confirm, SetAside, GiveBack, Reopen, Replace][..]),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(32)))]

    /// The first shard keeps delivering while the second is down.
    #[test]
    fn each_shard_gets_each_line_once(operations in prop::collection::vec(operation(), 1..40)) {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(ring(dir.path()), Wall(0)).unwrap();
        let mut sent_text = String::new();
        let mut delivered_text = String::new();
        let mut in_flight = Vec::new();
        let mut round = 0;

        for operation in operations {
            match operation {
                Operation::Add { rounds, lines } => {
                    sent_text += &add(&mut spool, round..round + rounds, lines);
                    round += rounds;
                }
                Operation::Compact => spool.compact_all(),
                Operation::Lease => in_flight.extend(spool.lease(LINK, Lane::Backlog, 2048).unwrap()),
                Operation::Confirm => {
                    let Some(lease) = in_flight.pop() else { continue };
                    delivered_text += &batch_text(&lease.batch);
                    finish_lease(&mut spool, LINK, lease.first, &Verdict::Delivered);
                }
                Operation::SetAside => {
                    let Some(lease) = in_flight.pop() else { continue };
                    finish_lease(&mut spool, LINK, lease.first, &Verdict::SetAside("bad".to_owned()));
                }
                Operation::GiveBack => spool.take_back(LINK, in_flight.pop().as_slice()),
                Operation::Reopen => {
                    in_flight.clear();
                    drop(spool);
                    spool = Spool::open(ring(dir.path()), Wall(0)).unwrap();
                }
                Operation::Replace => replace(&mut spool),
            }
        }
        verify(dir.path());

        // The first shard gets its lines in any order.
        spool.take_back(LINK, &in_flight);
        change(&mut spool, all_of("eu", ChangeAction::Retry));
        delivered_text += &deliver(&mut spool, 0, Lane::Backlog, 0);
        prop_assert_eq!(delivered_text.len(), sent_text.len());
        let delivered_lines: BTreeSet<_> = delivered_text.lines().collect();
        let sent_lines: BTreeSet<_> = sent_text.lines().collect();
        prop_assert!(delivered_lines == sent_lines);

        prop_assert!(deliver(&mut spool, 1, Lane::Backlog, 0) == sent_text);
        prop_assert!(is_empty(&spool));
    }
}

#[test]
fn verdicts_of_one_transaction_delete_only_their_own_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(ring(dir.path()), Wall(0)).unwrap();
    add(&mut spool, 0..6, 4);

    let delivery = Verdict::Delivered;
    let rejection = Verdict::SetAside("no".to_owned());
    let outcomes = [1, 3, 5, 11, 2, 4, 8].map(|row| {
        // The first shard has the odd rows.
        let link = if row % 2 == 0 { LinkIndex(1) } else { LINK };
        let outcome = if row == 4 { &rejection } else { &delivery };
        (link, ids(row..=row), outcome)
    });
    spool.transact(|transaction| transaction.settle_all(outcomes)).unwrap();

    for table in ["batch", "body"] {
        let remaining_ids: Vec<(i64,)> =
            sqlite::all_rows(&spool.db, &format!("SELECT id FROM {table}"), []).unwrap();
        assert_eq!(remaining_ids, [4, 6, 7, 9, 10, 12].map(|id| (id,)), "{table}");
    }
    verify(dir.path());
}
