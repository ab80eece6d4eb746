//! The interleaved backlogs of the shards of a ring.

use proptest::prelude::*;
use topology::Topology;

use super::change::{all_of, change, verify};
use super::faults::two_links;
use super::hold::{deliver, holding};
use super::*;
use crate::leases::key_of;

/// The links of [`two_links`], as the shards of a ring.
pub(super) fn ring(dir: &Path) -> SpoolConfig {
    let mesh =
        Topology::parse("mesh: m\nagents: { a: { forward: { graphite: { ring: [a, b] } } } }").unwrap();
    let mut config = two_links(dir);
    config
        .links
        .iter_mut()
        .zip(&mesh.agents[0].forward)
        .for_each(|(link, shard)| link.ring = shard.ring.clone());
    config.link_sets[0].links = vec![LINK];
    config
}

/// Appends this many `lines` to both link sets for each 250 ms flush interval in `rounds`. Returns the lines of one
/// set.
fn add(spool: &mut Spool, rounds: std::ops::Range<i64>, lines: usize) -> String {
    let text = |round| String::from_iter((0..lines).map(|line| format!("m{line} 1 {round}\n")));
    let append = |transaction: &mut SpoolTransaction<'_>| {
        rounds.clone().flat_map(|round| [(round, 0), (round, 1)]).try_for_each(|(round, set)| {
            let batch = RawBatch {
                accepted_at: Period::at(Wall(250 * round)),
                timestamps: (round, round),
                ..raw(&text(round))
            };
            transaction.append(&batch.seal(set))
        })
    };
    spool.transact(append).unwrap();
    rounds.map(text).collect()
}

fn is_empty(spool: &Spool) -> bool {
    let sql = "SELECT id FROM batch UNION ALL SELECT id FROM body UNION ALL SELECT id FROM segment";
    !spool.db.prepare(sql).unwrap().exists([]).unwrap()
}

#[test]
fn a_batch_that_two_shards_share_stays_for_both() {
    let dir = tempfile::tempdir().unwrap();
    let shared = SpoolConfig { link_sets: two_links(dir.path()).link_sets, ..ring(dir.path()) };
    let mut spool = Spool::open(holding(shared), Wall(0)).unwrap();
    let sent = add(&mut spool, 0..20, 4);
    assert_eq!(deliver(&mut spool, 0, Lane::Backlog, 0), sent);
    spool.compact_all();
    assert_eq!(deliver(&mut spool, 1, Lane::Backlog, 0).len(), 2 * sent.len());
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
        let (mut sent, mut arrived, mut out, mut round) = (String::new(), Vec::new(), Vec::new(), 0);
        for operation in operations {
            match operation {
                Operation::Add { rounds, lines } => {
                    sent += &add(&mut spool, round..round + rounds, lines);
                    round += rounds;
                }
                Operation::Compact => spool.compact_all(),
                Operation::Lease => out.extend(spool.lease(LINK, Lane::Backlog, 2048).unwrap()),
                Operation::Confirm | Operation::SetAside => {
                    let Some(leased) = out.pop() else { continue };
                    let verdict = match operation {
                        Operation::Confirm => leased.batch.append_lines(&mut arrived).map(|_| Verdict::Delivered).unwrap(),
                        _ => Verdict::SetAside("bad".to_owned()),
                    };
                    let rows = spool.links[0].leases.end(key_of(leased.first)).unwrap();
                    spool.transact(|transaction| transaction.settle(LINK, rows, &verdict)).unwrap();
                }
                Operation::GiveBack => spool.take_back(LINK, out.pop().as_slice()),
                Operation::Reopen => {
                    out.clear();
                    drop(spool);
                    spool = Spool::open(ring(dir.path()), Wall(0)).unwrap();
                }
                Operation::Replace => replace(&mut spool),
            }
        }
        verify(dir.path());
        spool.take_back(LINK, &out);
        change(&mut spool, all_of("eu", ChangeAction::Retry));
        let arrived = String::from_utf8(arrived).unwrap() + &deliver(&mut spool, 0, Lane::Backlog, 0);
        prop_assert_eq!(arrived.len(), sent.len());
        prop_assert!(BTreeSet::from_iter(arrived.lines()) == BTreeSet::from_iter(sent.lines()));
        prop_assert!(deliver(&mut spool, 1, Lane::Backlog, 0) == sent);
        prop_assert!(is_empty(&spool));
    }
}

#[test]
fn verdicts_of_one_transaction_delete_only_their_own_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(ring(dir.path()), Wall(0)).unwrap();
    add(&mut spool, 0..6, 4);
    let (delivered, refused) = (Verdict::Delivered, Verdict::SetAside("no".to_owned()));
    // The first shard has the odd rows.
    let verdicts = [1, 3, 5, 11, 2, 4, 8].map(|row| {
        (LinkIndex(usize::from(row % 2 == 0)), ids(row..=row), if row == 4 { &refused } else { &delivered })
    });
    spool.transact(|transaction| transaction.settle_all(verdicts)).unwrap();
    for table in ["batch", "body"] {
        let left: Vec<(i64,)> = sqlite::all_rows(&spool.db, &format!("SELECT id FROM {table}"), []).unwrap();
        assert_eq!(left, [4, 6, 7, 9, 10, 12].map(|id| (id,)), "{table}");
    }
    verify(dir.path());
}
