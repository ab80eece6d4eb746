//! Leases recent batches from memory and older ones from the file.

use super::faults::{append_text, incompressible_lines, two_link_config};
use super::*;

/// Corrupts every batch in the file, so that a lease finds only cached batches.
fn corrupt_all_bodies(spool: &Spool) {
    spool.store.db.execute("UPDATE body SET bytes = x'00'", []).unwrap();
}

fn append_to_link_set(spool: &mut Spool, link_set: usize, lines: &str) {
    let sealed = raw_batch(lines).seal(link_set);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
}

/// Leases everything queued for a link and returns its lines.
fn lease_all_lines(spool: &mut Spool, link: usize) -> String {
    let mut lines = Vec::new();
    while spool.store.backlog.links[link]
        .leases
        .has_leasable_batch(Lane::Backlog)
    {
        for lease in spool.lease(LinkIndex(link), Lane::Backlog, 64 * 1024).unwrap() {
            lease.batch.append_content(&mut lines).unwrap();
        }
    }
    String::from_utf8(lines).unwrap()
}

#[test]
fn a_link_that_keeps_up_leases_batches_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();

    for round in 0..3 {
        append_text(&mut spool, &format!("a 1 {round}\n"));
        append_text(&mut spool, &format!("b 2 {round}\n"));
        corrupt_all_bodies(&spool);
        assert_eq!(lease_all_lines(&mut spool, 0), format!("a 1 {round}\nb 2 {round}\n"));
    }
}

#[test]
fn each_link_leases_its_own_batches() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_link_config(dir.path()), WallTime(0)).unwrap();

    append_to_link_set(&mut spool, 1, "archive 1 1\n");
    append_to_link_set(&mut spool, 0, "both 1 1\n");
    append_to_link_set(&mut spool, 1, "archive 2 2\n");
    append_to_link_set(&mut spool, 0, "both 2 2\n");
    corrupt_all_bodies(&spool);

    assert_eq!(lease_all_lines(&mut spool, 0), "both 1 1\nboth 2 2\n");
    assert_eq!(lease_all_lines(&mut spool, 1), "archive 1 1\nboth 1 1\narchive 2 2\nboth 2 2\n");
}

#[test]
fn a_link_that_fell_behind_reads_the_file_until_it_has_caught_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let batch = |number| incompressible_lines(number).repeat(6);

    // More than the spool keeps in memory.
    let count = 4 * 1024 * 1024 / batch(0).len() * 2;
    for number in 0..count {
        append_text(&mut spool, &batch(number));
    }
    assert_eq!(lease_all_lines(&mut spool, 0), (0..count).map(batch).collect::<String>());

    append_text(&mut spool, "a 1 1\n");
    corrupt_all_bodies(&spool);
    assert_eq!(lease_all_lines(&mut spool, 0), "a 1 1\n");
}

#[test]
fn dropped_batches_are_not_leased() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");
    append_text(&mut spool, "b 2 2\n");

    spool
        .transact(|transaction| transaction.drop_oldest(1, WallTime(0)))
        .unwrap();
    assert_eq!(lease_all_lines(&mut spool, 0), "b 2 2\n");
}

#[test]
fn an_idle_spool_keeps_no_batches_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");

    spool.tick(clock_at(0), || false).unwrap();
    spool.tick(clock_at(0), || false).unwrap();
    corrupt_all_bodies(&spool);

    assert_eq!(lease_all_lines(&mut spool, 0), "");
    assert_eq!(spool.store.backlog.corrupt_batches().len(), 1);
}

#[test]
fn a_few_batches_of_a_plain_drain_are_decoded_ahead() {
    let batch = |number| format!("m{number:02} 1 1\n").repeat(5000);
    for (is_plain, is_compacted, decoded_range) in
        [(true, false, 12..24), (false, false, 0..0), (true, true, 0..0)]
    {
        let dir = tempfile::tempdir().unwrap();
        let mut config = one_link_config(dir.path());
        config.links[0].is_uncompressed = is_plain;
        let mut spool = Spool::open(config, WallTime(0)).unwrap();
        for number in 0..30 {
            append_text(&mut spool, &batch(number));
        }
        spool.clear_batch_cache();
        if is_compacted {
            spool.compact_all();
        }

        spool.read_ahead(LINK, Lane::Backlog, clock_at(0)).unwrap();
        for number in 0..30 {
            let (_, ready_batch) = spool.store.backlog.links[0]
                .leases
                .take_unpaced(Lane::Backlog)
                .unwrap();
            assert_eq!(ready_batch.parts[0].plain.is_some(), decoded_range.contains(&number), "{number}");

            let mut lines = Vec::new();
            ready_batch.append_content(&mut lines).unwrap();
            assert_eq!(lines, batch(number).as_bytes());
        }
    }
}
