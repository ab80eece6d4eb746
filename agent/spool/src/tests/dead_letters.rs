//! Dead letters stay within their limit and leave the rest of the spool to valid lines.

use super::*;

fn dead_letter(peer: &str, bytes: usize) -> NewDeadLetter {
    NewDeadLetter {
        rejected_at: WallTime(0),
        sender: LineSenderIdentity { input: InputKind::Graphite, peer: peer.into() },
        reason: "not a line".into(),
        line: vec![b'x'; bytes],
    }
}

fn append_dead_letters(spool: &mut Spool, dead_letters: Vec<NewDeadLetter>) {
    let sealed = RawBatch { dead_letters, ..RawBatch::default() }.seal(0);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

fn stored_rows_and_bytes(spool: &Spool) -> (i64, i64) {
    let sql = "SELECT count(*), sum(length(line)) FROM reject";
    spool
        .store
        .db
        .query_row(sql, [], |row| Ok((row.get(0)?, row.get(1)?)))
        .unwrap()
}

/// A spool with space for 2 MiB of dead letters.
fn small_config(dir: &Path) -> SpoolConfig {
    SpoolConfig { max_size_bytes: Some(16 << 20), ..one_link_config(dir) }
}

#[test]
fn dead_letters_never_fill_the_spool() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();

    for _ in 0..100 {
        append_dead_letters(&mut spool, (0..100).map(|_| dead_letter("a", 4000)).collect());
    }

    assert!(!spool.store.space.is_full());
    let (rows, bytes) = stored_rows_and_bytes(&spool);
    assert_eq!((rows, bytes), (524, 524 * 4000), "the most that fit into 2 MiB");
    let report = spool.report().unwrap();
    assert_eq!((report.dead_letters, report.evicted_dead_letters), (rows, 10_000 - 524_u64));
}

#[test]
fn a_noisy_sender_displaces_no_other_sender_from_the_spool_or_the_list() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let quiet = NewDeadLetter {
        reason: "value".into(),
        line: format!("backup.{} 12ms", "x".repeat(3000)).into_bytes(),
        ..dead_letter("quiet", 0)
    };
    append_dead_letters(&mut spool, vec![quiet; 2]);

    for reason in ["a", "b", "c", "d"] {
        let noise = NewDeadLetter { reason: reason.into(), ..dead_letter("noisy", 4000) };
        append_dead_letters(&mut spool, vec![noise; 300]);
    }

    let groups = spool.latest_dead_letters(20).unwrap();
    let listed: Vec<_> = groups
        .iter()
        .map(|group| (&*group.latest.sender, &*group.latest.reason))
        .collect();
    assert_eq!(listed, [("noisy", "d"), ("noisy", "c"), ("noisy", "b"), ("quiet", "value")]);
    assert_eq!((groups[0].count, groups[3].count), (300, 2));

    let DeadLetter { line, hint, .. } = &groups[3].latest;
    assert!(line.starts_with("backup.") && line.ends_with("x 12ms") && line.len() < 200, "{line}");
    assert!(hint.unwrap().contains("not a finite number"));
    assert_eq!(spool.report().unwrap().dead_letters, stored_rows_and_bytes(&spool).0);
}

#[test]
fn the_messages_of_a_queue_are_listed_as_one_sender() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let from_message = |id| NewDeadLetter {
        sender: LineSenderIdentity {
            input: InputKind::Queue,
            peer: format!("message {id}").into(),
        },
        ..dead_letter("", 10)
    };
    append_dead_letters(&mut spool, (0..30).map(from_message).collect());

    let groups = spool.latest_dead_letters(20).unwrap();
    assert_eq!(groups.len(), 1);
    assert_eq!((&*groups[0].latest.sender, groups[0].count), ("message 29", 30));
}

#[test]
fn the_bound_holds_after_a_restart_and_the_newest_dead_letter_always_stays() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_dead_letters(
        &mut spool,
        vec![dead_letter("a", 1 << 20), dead_letter("b", 1 << 20), dead_letter("c", 1 << 20)],
    );

    drop(spool);
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    assert_eq!(stored_rows_and_bytes(&spool), (2, 2 << 20), "the new bound is lower");

    append_dead_letters(&mut spool, vec![dead_letter("d", 3 << 20)]);
    assert_eq!(stored_rows_and_bytes(&spool), (1, 3 << 20));
}

#[test]
fn a_failed_transaction_counts_no_dead_letters() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let sealed = RawBatch {
        dead_letters: vec![dead_letter("a", 1 << 20); 2],
        ..RawBatch::default()
    }
    .seal(0);

    for _ in 0..3 {
        let result = spool.transact(|transaction| {
            transaction.append(&sealed)?;
            Err::<(), _>(rusqlite::Error::QueryReturnedNoRows)
        });
        assert!(result.is_err());
    }

    append_dead_letters(&mut spool, vec![dead_letter("a", 1 << 20); 2]);
    assert_eq!(stored_rows_and_bytes(&spool), (2, 2 << 20));
}

#[test]
fn evicting_the_only_copy_of_forbidden_lines_is_a_loss() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(small_config(dir.path()), WallTime(0)).unwrap();
    let from_queue = |reason: &'static str| NewDeadLetter {
        rejected_at: WallTime(0),
        sender: LineSenderIdentity { input: InputKind::Queue, peer: "login dmz".into() },
        reason: reason.into(),
        line: b"a 1 1\nb 1 1\nc 1 1".to_vec(),
    };

    append_dead_letters(
        &mut spool,
        vec![from_queue("not_allowed"), from_queue("wrong_login"), from_queue("aggregate_late")],
    );
    assert_eq!(lost_lines(&spool), 0);

    drop(spool);
    let mut spool = Spool::open(small_config(dir.path()), WallTime(1)).unwrap();
    assert_eq!(spool.report().unwrap().forbidden_lines.unwrap().rejected_at, WallTime(0));

    append_dead_letters(&mut spool, vec![dead_letter("a", 2 << 20)]);
    assert_eq!(lost_lines(&spool), 6);
}

fn lost_lines(spool: &Spool) -> i64 {
    spool
        .report()
        .unwrap()
        .dropped
        .values()
        .map(|totals| totals.lines)
        .sum()
}
