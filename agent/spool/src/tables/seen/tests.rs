use std::collections::BTreeSet;

use forwarder::Epoch;
use proptest::prelude::*;

use super::*;

const MAX_SIZE: u64 = 1 << 20;

struct DedupFixture {
    db: Connection,
    seen: SeqRecordStore,
}

fn global_id(epoch: u8, seq: u64) -> GlobalBatchId {
    GlobalBatchId { origin: "a".into(), epoch: Epoch([epoch; 16]), seq }
}

impl DedupFixture {
    fn new() -> Self {
        let db = Connection::open_in_memory().unwrap();
        db.execute_batch(include_str!("../schema.sql")).unwrap();
        Self { seen: SeqRecordStore::load(&db, MAX_SIZE).unwrap(), db }
    }

    /// Whether the batch is new.
    fn accept_if_new(&mut self, record: &str, epoch: u8, seq: u64) -> bool {
        self.receive_batch(record, epoch, seq, 0) != DedupOutcome::Duplicate
    }

    fn receive_batch(&mut self, record: &str, epoch: u8, seq: u64, checksum: u32) -> DedupOutcome {
        let batch_id = global_id(epoch, seq);
        let accepted_at = TimeRange::from_ms(1, 2);
        let arrival = self
            .seen
            .record_unless_duplicate(&self.db, [record, "via c"], &batch_id, checksum, accepted_at)
            .unwrap();
        self.seen.trim_to_budget(&self.db).unwrap();
        arrival
    }

    /// Checks the records' actual size against their budget and against the estimate.
    fn check_size(&self) {
        let sql = "SELECT sum(pgsize) FROM dbstat WHERE name IN ('seen', 'content')";
        let actual_bytes: u64 = self.db.query_row(sql, [], |row| row.get(0)).unwrap();
        let estimate = self.seen.file_bytes();
        assert!(
            actual_bytes <= MAX_SIZE / 8 && actual_bytes <= estimate + 6 * 4096,
            "{actual_bytes} bytes, estimated as {estimate}"
        );
    }

    fn row_count(&self, record: &str) -> i64 {
        self.db
            .query_row("SELECT count(*) FROM seen WHERE record = ?1", [record], |row| row.get(0))
            .unwrap()
    }

    /// Adds many numbers at once, as a confirmation does.
    fn add_seqs(&mut self, seqs: impl Iterator<Item = u64>) {
        self.seen
            .add_seqs(&self.db, "a", Epoch([1; 16]), &seqs.collect::<Vec<u64>>(), None)
            .unwrap();
    }
}

#[test]
fn any_number_is_new_once() {
    let mut fixture = DedupFixture::new();
    let last = i64::MAX.unsigned_abs() - 1;
    let seqs = [3, 1, 2, 4096, 4097, 0, 8192, last, last - 1];

    assert!(seqs.iter().all(|&seq| fixture.accept_if_new("a", 1, seq)));
    assert!(!seqs.iter().any(|&seq| fixture.accept_if_new("a", 1, seq)));
}

#[test]
fn complete_chunks_share_a_row_in_any_order() {
    for order in [[1, 2, 3], [3, 2, 1], [1, 3, 2], [2, 3, 1]] {
        let mut fixture = DedupFixture::new();
        for chunk in order {
            fixture.add_seqs((chunk - 1) * 4096 + 1..=chunk * 4096);
        }

        assert_eq!(fixture.row_count("a"), 1, "{order:?}");
        for seq in [1, 3 * 4096] {
            assert!(is_in_record(&fixture.db, "a", &global_id(1, seq)).unwrap(), "{order:?}");
        }
        assert!(fixture.accept_if_new("a", 1, 0), "{order:?}");
        assert!(fixture.accept_if_new("a", 1, 3 * 4096 + 1), "{order:?}");
    }
}

#[test]
fn records_and_epochs_are_separate() {
    let mut fixture = DedupFixture::new();
    assert!(fixture.accept_if_new("a", 1, 7));
    assert!(fixture.accept_if_new("a", 2, 7));
    assert!(fixture.accept_if_new("b", 1, 7));
    assert!(!fixture.accept_if_new("a", 1, 7));
}

#[test]
fn gaps_in_the_last_two_epochs_count_as_missing() {
    let mut fixture = DedupFixture::new();
    let mut check_missing = |epoch, seqs: &[u64], expected| {
        for &seq in seqs {
            assert!(fixture.accept_if_new("a", epoch, seq));
        }
        assert_eq!(
            fixture.seen.count_missing_batches(&fixture.db, "a").unwrap(),
            expected,
            "{seqs:?} of start {epoch}"
        );
        assert_eq!(fixture.seen.count_missing_batches(&fixture.db, "b").unwrap(), 0);
    };

    check_missing(1, &[1, 9], 7);
    check_missing(3, &[100], 7);
    check_missing(3, &[105, 107], 12);
    check_missing(3, &[106, 103], 10);
    check_missing(4, &[1, 3], 4);
    // An implausibly high sequence number must not overflow the count.
    check_missing(3, &[u64::try_from(i64::MAX).unwrap() - 1], i64::MAX - 105);
    check_missing(4, &[u64::try_from(i64::MAX).unwrap() - 1], i64::MAX);
}

/// A link with `match` leaves gaps in the sequence numbers. A late backlog has lower numbers than the batches that were
/// accepted before it.
#[test]
#[ignore = "slow; tests/run includes it"]
fn batches_that_arrive_late_are_remembered() {
    let mut fixture = DedupFixture::new();
    fixture.seen = SeqRecordStore::load(&fixture.db, 16 << 20).unwrap();
    let late_count = 6_000;
    for seq in (late_count..late_count + 20_000).chain(0..late_count) {
        assert!(fixture.accept_if_new("a", 1, 2 * seq));
    }

    for seq in 0..late_count {
        assert!(!fixture.accept_if_new("a", 1, 2 * seq), "{seq} comes again");
    }
    assert!(fixture.row_count("a") <= 15, "4096 numbers share a row");
}

/// Downstream of a link with `match`, no chunk is ever complete.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_busy_source_is_bounded_and_displaces_no_other() {
    let mut fixture = DedupFixture::new();
    assert!(fixture.accept_if_new("b", 2, 1));

    for round in 0..3 {
        assert!((0..10_000).all(|seq| fixture.accept_if_new("a", 1, 29 * (round * 10_000 + seq))));
        fixture.check_size();

        let reloaded_records = SeqRecordStore::load(&fixture.db, MAX_SIZE).unwrap();
        assert_eq!(reloaded_records.file_bytes(), fixture.seen.file_bytes());
        fixture.seen = reloaded_records;
    }

    assert!(!fixture.accept_if_new("b", 2, 1));
    assert!(!fixture.accept_if_new("a", 1, 29 * 29_999));
    assert!(fixture.accept_if_new("a", 1, 0), "a duplicate may pass");
    assert_eq!(
        fixture.row_count(&super::SeqSetName::EvictedFrom("a").to_string()),
        1,
        "the record has an eviction marker"
    );
    assert_eq!(fixture.row_count(&super::SeqSetName::EvictedFrom("b").to_string()), 0);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_source_with_many_batches_in_flight_exceeds_its_share_for_a_while() {
    let mut fixture = DedupFixture::new();
    for source in 0..10 {
        let name = format!("edge-{source}");
        assert!((1..=3_000).all(|seq| fixture.accept_if_new(&name, source, seq)));
        assert!(!(1..=3_000).any(|seq| fixture.accept_if_new(&name, source, seq)));
    }

    fixture.check_size();
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_number_with_other_lines_is_no_duplicate_however_old_it_is() {
    let mut fixture = DedupFixture::new();
    assert!((1..=20_000).all(|seq| fixture.accept_if_new("a", 1, seq)));

    for seq in [1, 20_000] {
        assert_eq!(fixture.receive_batch("a", 1, seq, 7), DedupOutcome::ReusedSeq);
        assert_eq!(fixture.receive_batch("a", 1, seq, 7), DedupOutcome::Duplicate);
    }
    assert_eq!(fixture.receive_batch("a", 1, 20_000, 0), DedupOutcome::Duplicate);
}

/// A full disk may fail thousands of transactions that would each add a row.
#[test]
fn failed_transactions_neither_displace_rows_nor_break_the_bound() {
    let mut fixture = DedupFixture::new();
    assert!(fixture.accept_if_new("a", 0, 1));

    for epoch in (1..=255).cycle().take(2_000) {
        fixture.db.execute_batch("BEGIN").unwrap();
        assert!(fixture.accept_if_new("a", epoch, 2));
        fixture.db.execute_batch("ROLLBACK").unwrap();
    }

    assert!(!fixture.accept_if_new("a", 0, 1));
    assert!((5..3_000).all(|seq| fixture.accept_if_new("a", 1, 4096 * seq)));
    fixture.check_size();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn the_record_agrees_with_a_set(seqs in prop::collection::vec(4080..4120_u64, 0..200)) {
        let mut fixture = DedupFixture::new();
        let mut set = BTreeSet::new();
        for seq in seqs {
            prop_assert_eq!(fixture.accept_if_new("a", 1, seq), set.insert(seq));
        }

        let gaps: u64 = set.iter().zip(set.iter().skip(1)).map(|(seq, next)| next - seq - 1).sum();
        prop_assert_eq!(fixture.seen.count_missing_batches(&fixture.db, "a").unwrap().unsigned_abs(), gaps);
    }
}

/// Otherwise one flipped bit would make thousands of new batches count as duplicates.
#[test]
fn a_corrupt_row_does_not_count() {
    let mut fixture = DedupFixture::new();
    fixture.add_seqs(1..=5000);

    fixture.db.execute("UPDATE seen SET last = last | 16384", []).unwrap();

    assert!((5001..=5100).all(|seq| fixture.accept_if_new("a", 1, seq)));
}

#[test]
fn a_lost_batch_is_accepted_again() {
    let mut fixture = DedupFixture::new();
    assert!(fixture.accept_if_new("a", 1, 7));

    mark_batch_lost(&fixture.db, Epoch([1; 16]), 7).unwrap();

    assert!(fixture.accept_if_new("a", 1, 7));
    assert!(!fixture.accept_if_new("a", 1, 7));
}

#[test]
fn an_idle_spool_counts_missing_batches_without_a_read() {
    let mut fixture = DedupFixture::new();
    assert!(fixture.accept_if_new("a", 1, 1));
    assert!(fixture.accept_if_new("a", 1, 3));

    for db in [&fixture.db, &Connection::open_in_memory().unwrap()] {
        assert_eq!(fixture.seen.count_missing_batches(db, "a").unwrap(), 1);
    }
}
