//! Compares the spool with a simple model under random operations. One of the operations reopens the file.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::change::{all_of, change, verify};
use super::faults::two_links;
use super::hold::holding;
use super::*;
use crate::leases::key_of;

/// The links of [`two_links`]. The first one holds what it has delivered.
const LINKS: [&str; 2] = ["eu", "archive"];

/// An operation on a spool with two links. Link set 0 has both links, set 1 has only the second one.
#[derive(Debug, Clone)]
enum Operation {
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
    GiveBack {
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
    /// Replays the first link's held batches, as a command does.
    Replay,
    /// Replaces the file, as after corruption that affected no batch. Leases stay valid.
    Replace,
    /// Copies a few batches from a replaced file.
    Salvage,
    /// Compacts the queued batches, including leased ones.
    Compact,
    /// Runs maintenance, which expands compacted set-aside batches.
    Tick,
}

fn operation() -> impl Strategy<Value = Operation> {
    let link = 0..2_usize;
    prop_oneof![
        4 => (0..2_usize, 1..50_u32).prop_map(|(link_set, lines)| Operation::Append { link_set, lines }),
        3 => link.clone().prop_map(|link| Operation::Lease { link }),
        2 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| Operation::Confirm { link, nth }),
        1 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| Operation::SetAside { link, nth }),
        1 => (link.clone(), 0..4_usize).prop_map(|(link, nth)| Operation::GiveBack { link, nth }),
        2 => Just(Operation::DropOldest),
        2 => link.clone().prop_map(|link| Operation::Retry { link }),
        1 => link.prop_map(|from| Operation::Move { from }),
        1 => Just(Operation::Reopen),
        2 => Just(Operation::Replay),
        1 => Just(Operation::Replace),
        2 => Just(Operation::Salvage),
        4 => Just(Operation::Compact),
        1 => Just(Operation::Tick),
    ]
}

/// The expected state of one link. The maps hold the lines of each batch, by its number.
#[derive(Debug, Default)]
struct ModelLink {
    waiting: BTreeMap<usize, String>,
    leased: Vec<(LeasedBatch, Vec<usize>)>,
    aside: BTreeMap<usize, String>,
    held: BTreeMap<usize, String>,
    delivered_lines: i64,
    /// Lines that were dropped and not confirmed later.
    dropped_lines: i64,
    /// Batches that were dropped while they were leased.
    dropped_while_leased: BTreeSet<usize>,
}

impl ModelLink {
    fn is_leased(&self, number: usize) -> bool {
        self.leased.iter().any(|(_, numbers)| numbers.contains(&number))
    }

    /// Whether the link still needs the batch.
    fn needs(&self, number: usize) -> bool {
        let is_leased = self.is_leased(number) && !self.dropped_while_leased.contains(&number);
        is_leased || self.waiting.contains_key(&number) || self.aside.contains_key(&number)
    }

    fn drop_batch(&mut self, number: usize, lines: i64) {
        if self.needs(number) {
            self.dropped_lines += lines;
            self.waiting.remove(&number);
            self.aside.remove(&number);
            if self.is_leased(number) {
                self.dropped_while_leased.insert(number);
            }
        }
    }
}

struct Model {
    dir: tempfile::TempDir,
    spool: Option<Spool>,
    /// The number of lines in each batch, by its number. A replay may add copies of batches.
    lines: Vec<i64>,
    /// How many sequence numbers the spool has assigned. A replay assigns new ones.
    numbered: usize,
    accepted_lines: i64,
    now_ms: i64,
    links: [ModelLink; 2],
}

impl Model {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let spool = Some(Spool::open(holding(two_links(dir.path())), Wall(0)).unwrap());
        let (lines, links) = (Vec::new(), Default::default());
        Self { dir, spool, lines, numbered: 0, accepted_lines: 0, now_ms: 0, links }
    }

    fn spool(&mut self) -> &mut Spool {
        self.spool.as_mut().unwrap()
    }

    fn apply(&mut self, operation: &Operation) {
        self.now_ms += 4 * 60 * 1000;
        match *operation {
            Operation::Append { link_set, lines } => self.append(link_set, lines),
            Operation::Lease { link } => self.lease(link),
            Operation::Confirm { link, nth } => self.settle(link, nth, &Verdict::Delivered),
            Operation::SetAside { link, nth } => self.settle(link, nth, &Verdict::SetAside("bad".to_owned())),
            Operation::GiveBack { link, nth } => self.release(link, nth),
            Operation::DropOldest => self.drop_oldest(),
            Operation::Retry { link } => {
                finish_salvage(self.spool());
                change(self.spool(), all_of(LINKS[link], ChangeAction::Retry));
                let aside = std::mem::take(&mut self.links[link].aside);
                self.links[link].waiting.extend(aside);
            }
            Operation::Move { from } => {
                finish_salvage(self.spool());
                self.move_all(from);
            }
            Operation::Reopen => self.reopen(),
            Operation::Replay => self.replay(),
            Operation::Replace => self.replace(),
            Operation::Salvage => drop(self.spool().salvage(Wall(0)).unwrap()),
            Operation::Compact => self.compact(),
            Operation::Tick => self.spool().tick_compaction().unwrap(),
        }
        self.compare();
    }

    fn append(&mut self, link_set: usize, lines: u32) {
        let number = self.lines.len();
        let body: String = (0..lines).map(|line| format!("m{number}.{line} 1 1\n")).collect();
        let sealed = raw(&body).seal(link_set);
        let append = |transaction: &mut SpoolTransaction<'_>| {
            if lines.is_multiple_of(3) {
                transaction.spare_pages()?;
            }
            transaction.append(&sealed)
        };
        self.spool().transact(append).unwrap();
        let links: &[usize] = if link_set == 0 { &[0, 1] } else { &[1] };
        for &link in links {
            self.links[link].waiting.insert(number, body.clone());
        }
        self.lines.push(i64::from(lines));
        self.numbered += 1;
        self.accepted_lines += i64::from(lines);
    }

    fn compact(&mut self) {
        self.spool().compact_all();
        self.spool().forget_recent();
    }

    /// Leases batches and checks that they are the oldest queued batches, in order and without gaps.
    fn lease(&mut self, link: usize) {
        finish_salvage(self.spool());
        for leased in self.spool().lease(LinkIndex(link), Lane::Backlog, 4096).unwrap() {
            let mut found = Vec::new();
            leased.batch.append_lines(&mut found).unwrap();
            let found = String::from_utf8(found).unwrap();
            let mut expected = String::new();
            let mut numbers = Vec::new();
            while expected.len() < found.len() {
                let (number, body) =
                    self.links[link].waiting.pop_first().expect("more batches were leased than waited");
                expected.push_str(&body);
                numbers.push(number);
            }
            assert_eq!(found, expected);
            self.links[link].leased.push((leased, numbers));
        }
    }

    fn take_lease(&mut self, link: usize, nth: usize) -> Option<(LeasedBatch, Vec<usize>)> {
        let leased = &mut self.links[link].leased;
        (nth < leased.len()).then(|| leased.remove(nth))
    }

    fn settle(&mut self, link: usize, nth: usize, verdict: &Verdict) {
        let Some((leased, numbers)) = self.take_lease(link, nth) else {
            return;
        };
        let spool = self.spool.as_mut().unwrap();
        let rows = spool.links[link].leases.end(key_of(leased.first)).unwrap();
        spool.transact(|transaction| transaction.settle(LinkIndex(link), rows, verdict)).unwrap();
        let (holds, link) = (link == 0, &mut self.links[link]);
        for (number, body) in bodies(&leased, &numbers) {
            let was_dropped = link.dropped_while_leased.remove(&number);
            match verdict {
                Verdict::Delivered => {
                    link.delivered_lines += self.lines[number];
                    link.dropped_lines -= if was_dropped { self.lines[number] } else { 0 };
                    if holds && !was_dropped {
                        link.held.insert(number, body);
                    }
                }
                _ if was_dropped => {}
                _ => drop(link.aside.insert(number, body)),
            }
        }
    }

    /// Replays the first link's held batches. A batch that the second link also needs is copied.
    fn replay(&mut self) {
        finish_salvage(self.spool());
        let action = ChangeAction::Replay {
            confirmed_ms: Wall(0)..=Wall::MAX,
            pattern: None,
            only_once: false,
            until_now: false,
        };
        change(self.spool(), Change { selection: Selection::default(), action, is_dry_run: false });
        for (mut number, body) in std::mem::take(&mut self.links[0].held) {
            self.numbered += 1;
            if self.links[1].needs(number) {
                self.lines.push(self.lines[number]);
                number = self.lines.len() - 1;
            }
            self.links[0].waiting.insert(number, body);
        }
    }

    fn replace(&mut self) {
        if !self.spool().in_memory.postponed.is_empty() {
            // These batches become held once they are copied.
            finish_salvage(self.spool());
        }
        begin_to_replace(self.spool());
        self.links[0].held.clear();
    }

    /// Drops the oldest batch that no link has leased. A held batch goes first.
    fn drop_oldest(&mut self) {
        finish_salvage(self.spool());
        let kept = (0..self.lines.len()).filter(|&number| self.links.iter().any(|link| link.needs(number)));
        // If there is none, a leased batch goes. A batch that is only set aside goes last.
        let oldest = kept.min_by_key(|&number| {
            let is_aside = |link: &ModelLink| !link.needs(number) || link.aside.contains_key(&number);
            (self.links.iter().all(is_aside), self.links.iter().any(|link| link.is_leased(number)), number)
        });
        if self.links[0].held.pop_first().is_some() {
            self.spool().transact(|transaction| transaction.evict_held(1)).unwrap();
            return;
        }
        if let Some(number) = oldest {
            let lines = self.lines[number];
            self.links.iter_mut().for_each(|link| link.drop_batch(number, lines));
        }
        let now_ms = self.now_ms;
        self.spool().transact(|transaction| transaction.drop_oldest(1, Wall(now_ms))).unwrap();
    }

    fn release(&mut self, link: usize, nth: usize) {
        let Some((leased, numbers)) = self.take_lease(link, nth) else {
            return;
        };
        self.return_to_waiting(link, &leased, &numbers);
        self.spool().links[link].leases.release(key_of(leased.first));
    }

    fn return_to_waiting(&mut self, link: usize, leased: &LeasedBatch, numbers: &[usize]) {
        for (number, body) in bodies(leased, numbers) {
            if !self.links[link].dropped_while_leased.remove(&number) {
                self.links[link].waiting.insert(number, body);
            }
        }
    }

    fn move_all(&mut self, from: usize) {
        while !self.links[from].leased.is_empty() {
            self.release(from, 0);
        }
        let to = 1 - from;
        // A late receipt would count for the dropped batch and also for the batch that was moved into its
        // place.
        if !self.links[to].dropped_while_leased.is_empty() {
            return;
        }
        change(self.spool(), all_of(LINKS[from], ChangeAction::MoveTo(LINKS[to].to_owned())));
        let moved = std::mem::take(&mut self.links[from].waiting);
        for (number, body) in moved.into_iter().chain(std::mem::take(&mut self.links[from].aside)) {
            if !self.links[to].needs(number) {
                self.links[to].held.remove(&number);
                self.links[to].waiting.insert(number, body);
            }
        }
    }

    fn reopen(&mut self) {
        for link in 0..2 {
            for (leased, numbers) in std::mem::take(&mut self.links[link].leased) {
                self.return_to_waiting(link, &leased, &numbers);
            }
        }
        if !self.spool().in_memory.postponed.is_empty() {
            // A crash would lose these verdicts, and the batches would be sent again.
            finish_salvage(self.spool());
        }
        self.spool = None;
        self.spool = Some(Spool::open(holding(two_links(self.dir.path())), Wall(0)).unwrap());
    }

    /// Checks that the spool's tally balances and matches the model.
    fn compare(&mut self) {
        let report = self.spool().report().unwrap();
        let losses = self.spool().losses(Wall(0)).unwrap();
        assert_eq!(report.accepted.lines, self.accepted_lines);
        if !self.spool().records.salvages.is_empty() {
            return;
        }
        self.every_number_is_explained();
        for (model, link) in self.links.iter().zip(&report.links) {
            let lines = |numbers: &mut dyn Iterator<Item = &usize>| -> i64 {
                numbers.map(|&number| self.lines[number]).sum()
            };
            let leased = model.leased.iter().flat_map(|(_, numbers)| numbers);
            let mut leased = leased.filter(|number| !model.dropped_while_leased.contains(number));
            assert_eq!(link.backlog.lines, lines(&mut leased) + lines(&mut model.waiting.keys()));
            assert_eq!(link.delivered.lines, model.delivered_lines);
            assert_eq!(link.aside.lines, lines(&mut model.aside.keys()));
            assert_eq!(link.held.lines, lines(&mut model.held.keys()));
            assert_eq!(link.dropped(DropReason::SpoolLimit).lines, model.dropped_lines);
            assert_eq!(link.dropped_lines(), model.dropped_lines);
            let lost = losses.iter().filter(|loss| loss.link == link.name);
            assert_eq!(lost.map(|loss| loss.lines).sum::<i64>(), model.dropped_lines, "{losses:?}");
            assert_eq!(link.oldest_ms.is_some(), link.backlog.batches > 0);
        }
    }
}

impl Model {
    /// Checks that every batch that the spool has numbered is still stored or has a recorded outcome.
    fn every_number_is_explained(&self) {
        let NumberAccount { kept, records, .. } =
            Inspection::open(self.dir.path()).unwrap().numbers().unwrap();
        let (mut numbered, mut explained) = (BTreeSet::new(), BTreeSet::new());
        for (record, epochs) in records.into_iter().chain([("kept".to_owned(), kept)]) {
            let of_record = if matches!(Record::of(&record), Record::Numbered(_)) {
                &mut numbered
            } else {
                &mut explained
            };
            for (epoch, chunks) in epochs {
                let seqs = chunks.iter().flat_map(Chunks::ranges).flat_map(|(first, last)| first..=last);
                of_record.extend(seqs.map(|seq| (epoch.clone(), seq)));
            }
        }
        assert_eq!(numbered.len(), self.numbered);
        assert!(numbered.is_subset(&explained), "{:?}", numbered.difference(&explained));
    }
}

/// The lines of each batch in a lease, by its number.
fn bodies(leased: &LeasedBatch, numbers: &[usize]) -> Vec<(usize, String)> {
    let body = |body: &[u8]| String::from_utf8(zstd::bulk::decompress(body, 1 << 20).unwrap()).unwrap();
    numbers.iter().zip(&leased.batch.parts).map(|(&number, part)| (number, body(&part.body))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(48)))]

    #[test]
    fn the_spool_agrees_with_the_model(operations in prop::collection::vec(operation(), 1..60)) {
        let mut model = Model::new();
        for operation in &operations {
            model.apply(operation);
        }
        // In the end, every batch that neither link needs is gone, and all others are still there.
        let mut spool = model.spool.take().unwrap();
        finish_salvage(&mut spool);
        for link in 0..2 {
            let leased = model.links[link].leased.iter().flat_map(|(_, numbers)| numbers);
            let leased = leased.filter(|number| !model.links[link].dropped_while_leased.contains(number)).count();
            let waiting = model.links[link].waiting.len();
            let aside = usize::try_from(spool.report().unwrap().links[link].aside.batches).unwrap();
            let rows: usize = spool
                .db
                .query_row("SELECT count(*) FROM delivery WHERE link = ?1", [spool.links[link].id], |row| row.get(0))
                .unwrap();
            prop_assert_eq!(rows, leased + waiting + aside + model.links[link].held.len());
        }
        let unneeded: i64 = spool
            .db
            .query_row("SELECT count(*) FROM batch WHERE id NOT IN (SELECT batch FROM delivery)", [], |row| row.get(0))
            .unwrap();
        prop_assert_eq!(unneeded, 0);
        let unneeded = "SELECT 1 FROM segment WHERE NOT EXISTS (SELECT 1 FROM batch WHERE block = segment.id / 1024)";
        prop_assert!(!spool.db.prepare(unneeded).unwrap().exists([]).unwrap());
        spool.transact(|_| Ok(())).unwrap();
        verify(model.dir.path());
    }
}
