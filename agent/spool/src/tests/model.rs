//! Compares the spool with a simple model under random operations. One of the operations reopens the file.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::change::{assert_consistent, command_for_link, run_change};
use super::faults::two_link_config;
use super::hold::{append_replay_copy, with_hold};
use super::*;
use crate::compaction::tick_compaction;
use crate::salvage::steps::run_salvage_step;

/// The links of [`two_link_config`]. The first one holds what it has delivered.
const LINK_NAMES: [&str; 2] = ["eu", "archive"];

/// An operation on a spool with two links. Link set 0 has both links, set 1 has only the second one.
#[derive(Debug, Clone)]
enum SpoolOperation {
    Append {
        link_set: usize,
        lines: u32,
    },
    Lease {
        link: usize,
    },
    /// Confirms the `nth` lease of a link.
    Confirm {
        link: usize,
        nth: usize,
    },
    SetAside {
        link: usize,
        nth: usize,
    },
    Release {
        link: usize,
        nth: usize,
    },
    /// Drops the oldest batch, as the spool's limit does.
    DropOldest,
    Reopen,
    /// Moves every batch of this link to the other one, as a command does.
    Move {
        from: usize,
    },
    /// Sends the set-aside batches of a link again, as a command does.
    Retry {
        link: usize,
    },
    /// Copies the first link's oldest held batch, as a replay does.
    Replay,
    /// Replaces the file, as after corruption that affected no batch. Leases stay valid.
    ReplaceFile,
    /// Copies a few batches from a replaced file.
    Salvage,
    /// Compacts the queued batches, including leased ones.
    Compact,
    /// Runs maintenance, which expands compacted set-aside batches.
    Tick,
}

fn operation_strategy() -> impl Strategy<Value = SpoolOperation> {
    let link = 0..2_usize;
    prop_oneof![
        4 => (0..2_usize, 1..50_u32).prop_map(|(link_set, lines)| SpoolOperation::Append { link_set, lines }),
        3 => link.clone().prop_map(|link| SpoolOperation::Lease { link }),
        2 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| SpoolOperation::Confirm { link, nth }),
        1 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| SpoolOperation::SetAside { link, nth }),
        1 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| SpoolOperation::Release { link, nth }),
        2 => Just(SpoolOperation::DropOldest),
        2 => link.clone().prop_map(|link| SpoolOperation::Retry { link }),
        1 => link.prop_map(|from| SpoolOperation::Move { from }),
        1 => Just(SpoolOperation::Reopen),
        2 => Just(SpoolOperation::Replay),
        1 => Just(SpoolOperation::ReplaceFile),
        2 => Just(SpoolOperation::Salvage),
        4 => Just(SpoolOperation::Compact),
        1 => Just(SpoolOperation::Tick),
    ]
}

/// A lease, with the model's numbers for the batches in it.
#[derive(Debug)]
struct ModelLease {
    inner: LeasedBatch,
    numbers: Vec<usize>,
}

impl ModelLease {
    /// The lines of each batch in the lease, by its number.
    fn bodies(&self) -> Vec<(usize, String)> {
        let mut bodies = Vec::new();
        for (&number, part) in self.numbers.iter().zip(&self.inner.batch.parts) {
            let body = zstd::bulk::decompress(&part.body, 1 << 20).unwrap();
            bodies.push((number, String::from_utf8(body).unwrap()));
        }
        bodies
    }
}

/// The expected state of one link. The maps hold the lines of each batch, by its number.
#[derive(Debug, Default)]
struct ModelLink {
    queued: BTreeMap<usize, String>,
    leases: Vec<ModelLease>,
    set_aside: BTreeMap<usize, String>,
    held: BTreeMap<usize, String>,
    delivered_lines: i64,
    /// Lines that were dropped and not confirmed later.
    dropped_lines: i64,
    /// Batches that were dropped while they were leased.
    dropped_while_leased: BTreeSet<usize>,
}

impl ModelLink {
    fn is_leased(&self, number: usize) -> bool {
        self.leases.iter().any(|lease| lease.numbers.contains(&number))
    }

    /// The numbers of the leased batches that have not been dropped.
    fn stored_leased_batches(&self) -> impl Iterator<Item = &usize> {
        self.leases
            .iter()
            .flat_map(|lease| &lease.numbers)
            .filter(|number| !self.dropped_while_leased.contains(number))
    }

    /// Whether the link still needs the batch.
    fn needs_batch(&self, number: usize) -> bool {
        let is_leased = self.is_leased(number) && !self.dropped_while_leased.contains(&number);
        is_leased || self.queued.contains_key(&number) || self.set_aside.contains_key(&number)
    }

    fn drop_batch(&mut self, number: usize, lines: i64) {
        if !self.needs_batch(number) {
            return;
        }

        self.dropped_lines += lines;
        self.queued.remove(&number);
        self.set_aside.remove(&number);
        if self.is_leased(number) {
            self.dropped_while_leased.insert(number);
        }
    }
}

struct SpoolModel {
    dir: tempfile::TempDir,
    spool: Option<Spool>,
    /// The number of lines in each batch, by its number. A replay may add copies of batches.
    lines_per_batch: Vec<i64>,
    /// How many sequence numbers the spool has assigned. A replay assigns new ones.
    assigned_seq_count: usize,
    accepted_lines: i64,
    now_ms: i64,
    links: [ModelLink; 2],
}

impl SpoolModel {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let spool = Some(Spool::open(with_hold(two_link_config(dir.path())), WallTime(0)).unwrap());
        Self {
            dir,
            spool,
            lines_per_batch: Vec::new(),
            assigned_seq_count: 0,
            accepted_lines: 0,
            now_ms: 0,
            links: Default::default(),
        }
    }

    fn spool(&mut self) -> &mut Spool {
        self.spool.as_mut().unwrap()
    }

    fn apply(&mut self, operation: &SpoolOperation) {
        self.now_ms += 4 * 60 * 1000;

        match *operation {
            SpoolOperation::Append { link_set, lines } => self.append(link_set, lines),
            SpoolOperation::Lease { link } => self.lease(link),
            SpoolOperation::Confirm { link, nth } => {
                self.finish_nth_lease(link, nth, &DeliveryOutcome::Delivered)
            }
            SpoolOperation::SetAside { link, nth } => {
                self.finish_nth_lease(link, nth, &DeliveryOutcome::SetAside("bad".to_owned()))
            }
            SpoolOperation::Release { link, nth } => self.release(link, nth),
            SpoolOperation::DropOldest => self.drop_oldest(),
            SpoolOperation::Retry { link } => {
                finish_salvage(self.spool());
                run_change(
                    self.spool(),
                    command_for_link(LINK_NAMES[link], SpoolChangeAction::RetrySetAside),
                );
                let aside = std::mem::take(&mut self.links[link].set_aside);
                self.links[link].queued.extend(aside);
            }
            SpoolOperation::Move { from } => {
                finish_salvage(self.spool());
                self.move_all(from);
            }
            SpoolOperation::Reopen => self.reopen(),
            SpoolOperation::Replay => self.replay(),
            SpoolOperation::ReplaceFile => self.replace_file(),
            SpoolOperation::Salvage => drop(run_salvage_step(&mut self.spool().store, WallTime(0)).unwrap()),
            SpoolOperation::Compact => self.compact(),
            SpoolOperation::Tick => tick_compaction(&mut self.spool().store).unwrap(),
        }

        self.assert_matches_spool();
    }

    fn append(&mut self, link_set: usize, lines: u32) {
        let number = self.lines_per_batch.len();
        let body: String = (0..lines).map(|line| format!("m{number}.{line} 1 1\n")).collect();
        let sealed = raw_batch(&body).seal(link_set);

        let append = |transaction: &mut SpoolTransaction<'_>| {
            if lines.is_multiple_of(3) {
                transaction.enable_inline_bodies()?;
            }
            transaction.append(&sealed)
        };
        self.spool().transact(append).unwrap();

        let links: &[usize] = if link_set == 0 { &[0, 1] } else { &[1] };
        for &link in links {
            self.links[link].queued.insert(number, body.clone());
        }
        self.lines_per_batch.push(i64::from(lines));
        self.assigned_seq_count += 1;
        self.accepted_lines += i64::from(lines);
    }

    fn compact(&mut self) {
        self.spool().compact_all();
        self.spool().clear_batch_cache();
    }

    /// Leases batches and checks that they are the oldest queued batches, in order and without gaps.
    fn lease(&mut self, link: usize) {
        finish_salvage(self.spool());

        for lease in self.spool().lease(LinkIndex(link), Lane::Backlog, 4096).unwrap() {
            let actual = batch_text(&lease.batch);
            let mut expected = String::new();
            let mut numbers = Vec::new();
            while expected.len() < actual.len() {
                let (number, body) = self.links[link]
                    .queued
                    .pop_first()
                    .expect("more batches were leased than waited");
                expected.push_str(&body);
                numbers.push(number);
            }

            assert_eq!(actual, expected);
            self.links[link].leases.push(ModelLease { inner: lease, numbers });
        }
    }

    fn take_lease(&mut self, link: usize, nth: usize) -> Option<ModelLease> {
        let leases = &mut self.links[link].leases;
        if nth < leases.len() {
            Some(leases.remove(nth))
        } else {
            None
        }
    }

    fn finish_nth_lease(&mut self, link: usize, nth: usize, outcome: &DeliveryOutcome) {
        let Some(lease) = self.take_lease(link, nth) else {
            return;
        };
        finish_lease(self.spool(), LinkIndex(link), lease.inner.first, outcome);

        let holds_batches = link == 0;
        let model_link = &mut self.links[link];
        for (number, body) in lease.bodies() {
            let was_dropped = model_link.dropped_while_leased.remove(&number);
            if matches!(outcome, DeliveryOutcome::Delivered) {
                model_link.delivered_lines += self.lines_per_batch[number];
                if was_dropped {
                    model_link.dropped_lines -= self.lines_per_batch[number];
                } else if holds_batches {
                    model_link.held.insert(number, body);
                }
            } else if !was_dropped {
                model_link.set_aside.insert(number, body);
            }
        }
    }

    fn replay(&mut self) {
        finish_salvage(self.spool());
        let Some((&number, body)) = self.links[0].held.first_key_value() else {
            return;
        };
        let body = body.clone();
        append_replay_copy(self.spool(), &body);

        self.assigned_seq_count += 1;
        self.links[0].queued.insert(self.lines_per_batch.len(), body);
        self.lines_per_batch.push(self.lines_per_batch[number]);
    }

    fn replace_file(&mut self) {
        if !self.spool().store.postponed_outcomes.is_empty() {
            // These batches become held once they are copied.
            finish_salvage(self.spool());
        }

        begin_salvage(self.spool());
        self.links[0].held.clear();
    }

    /// Drops the oldest batch that no link has leased. A held batch goes first.
    fn drop_oldest(&mut self) {
        finish_salvage(self.spool());

        if self.links[0].held.pop_first().is_some() {
            self.spool()
                .transact(|transaction| transaction.evict_held(1))
                .unwrap();
            return;
        }

        // If every batch is leased, a leased batch goes. A batch that is only set aside goes last.
        let undelivered_batches = (0..self.lines_per_batch.len())
            .filter(|&number| self.links.iter().any(|link| link.needs_batch(number)));
        let oldest = undelivered_batches.min_by_key(|&number| {
            let is_only_set_aside = self
                .links
                .iter()
                .all(|link| !link.needs_batch(number) || link.set_aside.contains_key(&number));
            let is_leased = self.links.iter().any(|link| link.is_leased(number));
            (is_only_set_aside, is_leased, number)
        });
        if let Some(number) = oldest {
            let lines = self.lines_per_batch[number];
            for link in &mut self.links {
                link.drop_batch(number, lines);
            }
        }

        let now_ms = self.now_ms;
        self.spool()
            .transact(|transaction| transaction.drop_oldest(1, WallTime(now_ms)))
            .unwrap();
    }

    fn release(&mut self, link: usize, nth: usize) {
        let Some(lease) = self.take_lease(link, nth) else {
            return;
        };
        self.requeue(link, &lease);
        self.spool().store.backlog.links[link]
            .leases
            .release(lease_key(lease.inner.first));
    }

    fn requeue(&mut self, link: usize, lease: &ModelLease) {
        for (number, body) in lease.bodies() {
            if !self.links[link].dropped_while_leased.remove(&number) {
                self.links[link].queued.insert(number, body);
            }
        }
    }

    fn move_all(&mut self, from: usize) {
        while !self.links[from].leases.is_empty() {
            self.release(from, 0);
        }

        let to = 1 - from;
        // A late receipt would count for the dropped batch and also for the batch that was moved into its
        // place.
        if !self.links[to].dropped_while_leased.is_empty() {
            return;
        }
        run_change(
            self.spool(),
            command_for_link(LINK_NAMES[from], SpoolChangeAction::MoveTo(LINK_NAMES[to].to_owned())),
        );

        let queued_batches = std::mem::take(&mut self.links[from].queued);
        let set_aside_batches = std::mem::take(&mut self.links[from].set_aside);
        for (number, body) in queued_batches.into_iter().chain(set_aside_batches) {
            if !self.links[to].needs_batch(number) {
                self.links[to].held.remove(&number);
                self.links[to].queued.insert(number, body);
            }
        }
    }

    fn reopen(&mut self) {
        for link in 0..2 {
            for lease in std::mem::take(&mut self.links[link].leases) {
                self.requeue(link, &lease);
            }
        }

        if !self.spool().store.postponed_outcomes.is_empty() {
            // A crash would lose these outcomes, and the batches would be sent again.
            finish_salvage(self.spool());
        }

        self.spool = None;
        self.spool = Some(Spool::open(with_hold(two_link_config(self.dir.path())), WallTime(0)).unwrap());
    }

    fn count_lines<'a>(&self, numbers: impl Iterator<Item = &'a usize>) -> i64 {
        numbers.map(|&number| self.lines_per_batch[number]).sum()
    }

    /// Checks that the spool's tally balances and matches the model.
    fn assert_matches_spool(&mut self) {
        let report = self.spool().report().unwrap();
        let losses = self.spool().losses(WallTime(0)).unwrap();
        assert_eq!(report.accepted.lines, self.accepted_lines);
        if !self.spool().store.table_cache.salvages.is_empty() {
            return;
        }

        self.assert_all_seqs_accounted_for();
        for (model, link) in self.links.iter().zip(&report.links) {
            let leased_lines = self.count_lines(model.stored_leased_batches());
            assert_eq!(link.backlog.lines, leased_lines + self.count_lines(model.queued.keys()));
            assert_eq!(link.delivered.lines, model.delivered_lines);
            assert_eq!(link.set_aside.lines, self.count_lines(model.set_aside.keys()));
            assert_eq!(link.held.lines, self.count_lines(model.held.keys()));
            assert_eq!(link.dropped(DropReason::SpoolLimit).lines, model.dropped_lines);
            assert_eq!(link.dropped_lines(), model.dropped_lines);

            let link_losses = losses.iter().filter(|loss| loss.link == link.name);
            assert_eq!(link_losses.map(|loss| loss.lines).sum::<i64>(), model.dropped_lines, "{losses:?}");
            assert_eq!(link.oldest_ms.is_some(), link.backlog.batches > 0);
        }
    }

    /// Checks that every batch that the spool has numbered is still stored or has a recorded outcome.
    fn assert_all_seqs_accounted_for(&self) {
        let AuditRecords { kept: stored_seqs, records, .. } =
            ReadOnlySpool::open(self.dir.path()).unwrap().audit_records().unwrap();

        let mut assigned_seqs = BTreeSet::new();
        let mut accounted_seqs = BTreeSet::new();
        for (record, epochs) in records.into_iter().chain([("kept".to_owned(), stored_seqs)]) {
            let target = if matches!(SeqSetName::parse(&record), SeqSetName::NumberedBy(_)) {
                &mut assigned_seqs
            } else {
                &mut accounted_seqs
            };
            for (epoch, chunks) in epochs {
                let seqs = chunks
                    .iter()
                    .flat_map(SeqChunks::ranges)
                    .flat_map(|(first, last)| first..=last);
                target.extend(seqs.map(|seq| (epoch.clone(), seq)));
            }
        }

        assert_eq!(assigned_seqs.len(), self.assigned_seq_count);
        assert!(assigned_seqs.is_subset(&accounted_seqs), "{:?}", assigned_seqs.difference(&accounted_seqs));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(48)))]

    #[test]
    fn the_spool_agrees_with_the_model(operations in prop::collection::vec(operation_strategy(), 1..60)) {
        let mut model = SpoolModel::new();
        for operation in &operations {
            model.apply(operation);
        }

        // In the end, every batch that neither link needs is gone, and all others are still there.
        let mut spool = model.spool.take().unwrap();
        finish_salvage(&mut spool);
        for link in 0..2 {
            let expected = &model.links[link];
            let leased_batches = expected.stored_leased_batches().count();
            let set_aside_batches = usize::try_from(spool.report().unwrap().links[link].set_aside.batches).unwrap();

            let sql = "SELECT count(*) FROM delivery WHERE link = ?1";
            let rows: usize = spool.store.db.query_row(sql, [spool.store.backlog.links[link].id], |row| row.get(0)).unwrap();
            prop_assert_eq!(rows, leased_batches + expected.queued.len() + set_aside_batches + expected.held.len());
        }

        let sql = "SELECT count(*) FROM batch WHERE id NOT IN (SELECT batch FROM delivery)";
        let orphaned_batches: i64 = spool.store.db.query_row(sql, [], |row| row.get(0)).unwrap();
        prop_assert_eq!(orphaned_batches, 0);

        let sql = "SELECT 1 FROM segment WHERE NOT EXISTS (SELECT 1 FROM batch WHERE block = segment.id / 1024)";
        let has_orphaned_segments = spool.store.db.prepare(sql).unwrap().exists([]).unwrap();
        prop_assert!(!has_orphaned_segments);

        spool.transact(|_| Ok(())).unwrap();
        assert_consistent(model.dir.path());
    }
}
