//! The changes that one transaction can make to a spool. Each change of rows also changes the tallies.

mod drops;
mod ends;
mod holds;
mod moves;
mod replays;
mod taken_in_part;

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::{Batch, Epoch, Label, Lane, Part, Period, Wall};
use rusqlite::{Connection, params};

use crate::spool::file::limits::PAGE_BYTES;
use crate::spool::leases::recent::RecentBatch;
use crate::spool::tables::dead_letters::DeadLetters;
use crate::spool::tables::losses::Dropped;
use crate::spool::tables::schema::{ASIDE, HELD, Names, OriginEpoch, WAITING};
use crate::spool::tables::seen::{self, Arrival};
use crate::spool::tables::tally::{Account, NODE, Tallies};
use crate::spool::{
    Amount, DropReason, InputLoss, PeerBatch, Records, Sealed, SpoolConfig, SpoolLink, StoredAs, Verdict,
    tables::schema,
};
use ends::BatchEnds;

pub(super) use holds::DELETED_AT_ONCE;
pub(super) use replays::ReplayNumbers;

/// One transaction. Everything done through it becomes durable together, or not at all.
pub struct SpoolTransaction<'a> {
    tx: &'a Connection,
    config: &'a SpoolConfig,
    links: &'a [SpoolLink],
    records: &'a mut Records,
    dropped_while_leased: &'a DroppedWhileLeased,
    tallies: Tallies,
    ends: BatchEnds,
    written: Written,
}

/// A change of the set-aside batches of a link.
pub(super) enum AsideChange {
    /// A batch was set aside for this reason, for the first time or again.
    SetAside(String),
    /// The next hop took a batch that had been set aside for this reason.
    Delivered(String),
}

/// The changes of a transaction that the spool takes over into memory after the commit.
pub(super) struct Written {
    pub(super) next_id: i64,
    pub(super) next_seqs: Vec<u64>,
    pub(super) dead_letters: DeadLetters,
    /// For each link, the last row appended for it; 0 if none was.
    pub(super) last_appended: Vec<i64>,
    /// Appended rows that came from other nodes in the backlog lane.
    pub(super) late: Vec<RangeInclusive<i64>>,
    /// Link, row and site of each batch that was appended for a link that keeps the order by site.
    pub(super) by_site: Vec<(usize, i64, String)>,
    /// The appended batches. `None` if no link wants them, or if a batch was dropped or moved.
    pub(super) recent: Option<Vec<RecentBatch>>,
    /// The appended bytes, in whole pages.
    pub(super) appended_bytes: u64,
    /// Link and rows of the leases whose verdict is written.
    pub(super) settled: Vec<(usize, RangeInclusive<i64>)>,
    pub(super) postponed: Vec<Postponed>,
    /// Batches that the transaction dropped while they were leased.
    dropped: DroppedWhileLeased,
    /// Link and row of the batches that were dropped while leased, in this transaction or before, and whose
    /// verdict is written now.
    settled_dropped: HashSet<(i64, i64)>,
    /// Changes of set-aside batches, each with the number of its link.
    pub(super) asides: Vec<(usize, AsideChange)>,
}

/// Batches that a limit dropped while they were leased, by link and row. A late receipt still counts them as
/// delivered. The spool forgets them when the next hop answers, or when their lease was given back and the
/// rows are read again.
pub(super) type DroppedWhileLeased = HashMap<(i64, i64), Dropped>;

/// Link number, rows and verdict of a lease whose batches are still in a corrupt file. The spool writes the
/// verdict once they are copied.
pub(super) type Postponed = (usize, RangeInclusive<i64>, Verdict);

/// The outcome for a batch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsertOutcome {
    /// The spool keeps it.
    New,
    /// The spool took it before. It may be confirmed again.
    Duplicate,
}

/// The columns that identify a row of `batch`.
struct RowLabel<'a> {
    identity: i64,
    origin: Arc<str>,
    epoch: Epoch,
    seq: u64,
    hops: Option<&'a str>,
    part_of: Option<&'a str>,
    lane: Lane,
}

/// Successive batches with one identity, as the tallies count them.
struct Counted {
    identity: i64,
    origin: Arc<str>,
    epoch: Epoch,
    seqs: Vec<u64>,
    /// When the first line was accepted.
    earliest: Wall,
    amount: Amount,
}

impl Written {
    /// Updates `known`, the batches that were dropped while they were leased.
    pub(super) fn remember_dropped(&mut self, known: &mut DroppedWhileLeased) {
        known.extend(self.dropped.drain());
        for key in self.settled_dropped.drain() {
            known.remove(&key);
        }
    }
}

impl<'a> SpoolTransaction<'a> {
    pub(super) fn new(
        tx: &'a Connection,
        config: &'a SpoolConfig,
        links: &'a [SpoolLink],
        records: &'a mut Records,
        dropped_while_leased: &'a DroppedWhileLeased,
        recent: Option<Vec<RecentBatch>>,
    ) -> Self {
        let written = Written {
            next_id: records.next_id,
            next_seqs: records.next_seqs.clone(),
            dead_letters: records.dead_letters,
            last_appended: vec![0; links.len()],
            late: Vec::new(),
            by_site: Vec::new(),
            recent,
            appended_bytes: 0,
            settled: Vec::new(),
            postponed: Vec::new(),
            dropped: DroppedWhileLeased::new(),
            settled_dropped: HashSet::new(),
            asides: Vec::new(),
        };
        let (tallies, ends) = (Tallies::default(), BatchEnds::default());
        Self { tx, config, links, records, dropped_while_leased, tallies, ends, written }
    }

    /// Writes the tallies and the records of numbers. The caller commits.
    pub(super) fn finish(mut self) -> Result<Written, rusqlite::Error> {
        self.tallies.write(self.tx)?;
        let Records { names, next_seqs, .. } = &mut *self.records;
        for (series, (&first, &next)) in next_seqs.iter().zip(&self.written.next_seqs).enumerate() {
            if first < next {
                let OriginEpoch { origin, epoch } = names.identity(self.tx, names.own[series])?;
                self.ends.add(&format!("{}{origin}", seen::NUMBERED), epoch, first..next);
            }
        }
        self.ends.write(self.tx, &mut self.records.seen)?;
        // Only a transaction that appends has claimed disk space.
        if self.written.appended_bytes > 0 {
            self.records.seen.trim(self.tx)?;
        }
        Ok(self.written)
    }

    /// Appends a sealed batch for its link set, under the next number of this node. Also stores the lines
    /// that were refused beside it.
    pub fn append(&mut self, sealed: &Sealed) -> Result<(), rusqlite::Error> {
        self.append_own(sealed, None, None, Lane::Fresh)
    }

    /// Appends a batch from another node, unless it came before. If only its number came before, it gets a number of
    /// this node, so that no later hop takes it for a duplicate.
    pub fn take(&mut self, peer_batch: &PeerBatch) -> Result<InsertOutcome, rusqlite::Error> {
        let PeerBatch { number, hops, content, accepted_at, .. } = peer_batch;
        let (record, earlier) = peer_batch.records(&self.config.node);
        let arrival =
            self.records.seen.enter(self.tx, [&record, &earlier], number, *content, *accepted_at)?;
        if arrival == Arrival::Duplicate {
            return Ok(InsertOutcome::Duplicate);
        }
        let (first, hops) = (self.written.next_id, Some(hops.as_str()));
        match &peer_batch.kept {
            StoredAs::Whole(sealed) if arrival == Arrival::New => {
                let identity = Names::row_of(self.tx, &number.origin, number.epoch)?;
                let origin = Arc::clone(&number.origin);
                let (epoch, seq, lane) = (number.epoch, number.seq, peer_batch.lane);
                let label = RowLabel { identity, origin, epoch, seq, hops, part_of: None, lane };
                self.append_batch(sealed, label)?;
            }
            _ => {
                self.ends.add(seen::RENUMBERED, number.epoch, [number.seq]);
                let part_of = number.to_string();
                for sealed in peer_batch.sealed() {
                    self.append_own(sealed, hops, Some(&part_of), peer_batch.lane)?;
                }
                if peer_batch.lost_lines > 0 {
                    let came_at = Period::at(peer_batch.came_at);
                    self.lose(&InputLoss {
                        reason: DropReason::Refused,
                        lines: peer_batch.lost_lines,
                        came_at,
                    })?;
                }
            }
        }
        if peer_batch.lane == Lane::Backlog && first < self.written.next_id {
            self.written.late.push(first..=self.written.next_id - 1);
        }
        Ok(InsertOutcome::New)
    }

    /// Appends a batch under the next number of this node. Also stores the lines that were refused beside it.
    fn append_own(
        &mut self,
        sealed: &Sealed,
        hops: Option<&str>,
        part_of: Option<&str>,
        lane: Lane,
    ) -> Result<(), rusqlite::Error> {
        if sealed.lines > 0 {
            let label = self.next_label(sealed.link_set)?;
            self.append_batch(sealed, RowLabel { hops, part_of, lane, ..label })?;
        }
        self.written.appended_bytes +=
            sealed.dead_letters.iter().map(|dead_letter| dead_letter.line.len() as u64).sum::<u64>();
        self.written.dead_letters.keep(self.tx, &sealed.dead_letters)
    }

    /// Takes the next number of this node for a batch of `link_set`.
    fn next_label(&mut self, link_set: usize) -> Result<RowLabel<'static>, rusqlite::Error> {
        let link = self.config.link_sets[link_set].links.first();
        let series = link.map_or(0, |&link| usize::from(self.config.links[link].series));
        let (identity, seq) = (self.records.names.own[series], self.written.next_seqs[series]);
        let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
        self.written.next_seqs[series] += 1;
        Ok(RowLabel { identity, origin, epoch, seq, hops: None, part_of: None, lane: Lane::Fresh })
    }

    fn append_batch(&mut self, sealed: &Sealed, label: RowLabel<'_>) -> Result<(), rusqlite::Error> {
        self.tallies.add(NODE, &label.origin, Account::Accepted, sealed.amount());
        self.append_for(&self.config.link_sets[sealed.link_set].links, sealed, label)
    }

    /// Appends a batch that waits for `links`.
    fn append_for(
        &mut self,
        links: &[usize],
        sealed: &Sealed,
        label: RowLabel<'_>,
    ) -> Result<(), rusqlite::Error> {
        let id = self.written.next_id;
        self.tx.prepare_cached(schema::INSERT_BATCH)?.execute(params![
            id,
            self.records.names.queues[self.config.link_sets[sealed.link_set].queue],
            label.identity,
            label.seq,
            sealed.lines,
            sealed.raw_bytes,
            sealed.body.len(),
            schema::encoding_to_row(sealed.encoding),
            sealed.checksum,
            sealed.accepted_at.first.0,
            sealed.accepted_at.last.0,
            sealed.timestamps.0,
            sealed.timestamps.1,
            label.hops,
            label.part_of,
        ])?;
        self.tx.prepare_cached(schema::INSERT_BODY)?.execute(params![id, &sealed.body[..]])?;
        let amount = sealed.amount();
        self.written.appended_bytes += (sealed.body.len() as u64).next_multiple_of(PAGE_BYTES);
        for &link in links {
            let row = self.links[link].row;
            self.tx.prepare_cached(schema::INSERT_DELIVERY)?.execute(params![
                row,
                WAITING,
                id,
                None::<&str>
            ])?;
            self.tallies.add(row, &label.origin, Account::Accepted, amount);
            self.tallies.add(row, &label.origin, Account::Backlog, amount);
            self.written.last_appended[link] = id;
            if self.config.links[link].is_by_site {
                let site = label.hops.and_then(|hops| hops.split(',').next()).unwrap_or_default();
                self.written.by_site.push((link, id, site.to_owned()));
            }
        }
        if let Some(recent) = &mut self.written.recent {
            recent.push(RecentBatch { id, link_set: sealed.link_set, batch: batch(sealed, label) });
        }
        self.written.next_id += 1;
        Ok(())
    }

    /// Ends the delivery of `rows` over link number `link`, according to the next hop's verdict. The rows
    /// belong to one lease or to several. A batch is deleted once no link needs it.
    pub fn settle(
        &mut self,
        link: usize,
        rows: RangeInclusive<i64>,
        verdict: &Verdict,
    ) -> Result<(), rusqlite::Error> {
        if self.records.salvages.iter().any(|salvage| salvage.is_ahead_of(&rows)) {
            self.written.postponed.push((link, rows, verdict.clone()));
            return Ok(());
        }
        let refusal = match verdict {
            Verdict::Delivered => None,
            Verdict::SetAside(reason) => Some(reason.as_str()),
            Verdict::TakenInPart { left, reason } => return self.settle_in_part(link, rows, left, reason),
        };
        // The next hop refuses a batch that announces a wrong number of lines. It takes the next attempt.
        if refusal.is_some() {
            schema::recount_lines(self.tx, &rows)?;
        }
        self.written.settled.push((link, rows.clone()));
        let expected = rows.clone().count();
        let mut settled = self.settle_state(link, WAITING, &rows, refusal)?;
        // The other rows were set aside and sent again, or a limit has dropped them meanwhile.
        if settled < expected {
            settled += self.settle_state(link, ASIDE, &rows, refusal)?;
        }
        if settled < expected {
            let link = self.links[link].row;
            for id in rows {
                self.settle_dropped(link, id, refusal.is_none())?;
            }
        }
        Ok(())
    }

    /// Settles those of `rows` that are in `state`. Sets them aside if there is a `refusal`, which is its reason. Returns how
    /// many there were.
    fn settle_state(
        &mut self,
        link: usize,
        state: i64,
        rows: &RangeInclusive<i64>,
        refusal: Option<&str>,
    ) -> Result<usize, rusqlite::Error> {
        let (row, first, last) = (self.links[link].row, *rows.start(), *rows.end());
        let from = if state == WAITING { Account::Backlog } else { Account::Aside };
        let to = if refusal.is_none() { Account::Delivered } else { Account::Aside };
        let holds = refusal.is_none() && self.config.links[link].hold.is_some();
        for Counted { origin, epoch, seqs, amount, earliest, .. } in
            self.list_deliveries(row, state, first, last)?
        {
            self.tallies.transfer(row, &origin, from, to, amount);
            if holds {
                self.tallies.add(row, &origin, Account::Held, amount);
            }
            if refusal.is_none() {
                let record = format!("{}{}", seen::CONFIRMED, self.config.links[link].leads_to);
                self.ends.add_confirmed(record, epoch, seqs, earliest);
            }
        }
        match refusal {
            None => {
                if state == ASIDE {
                    self.note_taken(link, first, last)?;
                }
                let end = if holds { schema::HOLD_DELIVERIES } else { schema::DELETE_DELIVERIES };
                let settled = self.tx.prepare_cached(end)?.execute(params![row, state, first, last])?;
                self.release_batches(first, last)?;
                Ok(settled)
            }
            Some(reason) => {
                let mut set_aside = self.tx.prepare_cached(schema::SET_ASIDE)?;
                let settled = set_aside.execute(params![row, state, first, last, reason])?;
                if settled > 0 {
                    self.written.asides.push((link, AsideChange::SetAside(reason.to_owned())));
                }
                Ok(settled)
            }
        }
    }

    /// Notes that the next hop took the set-aside batches between two rows.
    fn note_taken(&mut self, link: usize, first: i64, last: i64) -> Result<(), rusqlite::Error> {
        let sql = "SELECT DISTINCT reason FROM delivery
                   WHERE link = ?1 AND state = 1 AND batch BETWEEN ?2 AND ?3 AND reason IS NOT NULL";
        let mut reasons = self.tx.prepare_cached(sql)?;
        let reasons = reasons.query_map([self.links[link].row, first, last], |row| row.get(0))?;
        for reason in reasons {
            self.written.asides.push((link, AsideChange::Delivered(reason?)));
        }
        Ok(())
    }

    /// Notes that the next hop of link number `link` has confirmed a batch. Call it before [`Self::settle`], which
    /// gives held batches this time.
    pub fn note_confirmed(&self, link: usize, now: Wall) -> Result<(), rusqlite::Error> {
        self.tx.prepare_cached(schema::NOTE_CONFIRMED)?.execute([self.links[link].row, now.0])?;
        Ok(())
    }

    /// The deliveries of a link in `state` between two rows. Successive ones with one identity are summed up.
    fn list_deliveries(
        &mut self,
        link: i64,
        state: i64,
        first: i64,
        last: i64,
    ) -> Result<Vec<Counted>, rusqlite::Error> {
        let mut statement = self.tx.prepare_cached(schema::LIST_DELIVERIES)?;
        let mut rows = statement.query(params![link, state, first, last])?;
        let mut counted: Vec<Counted> = Vec::new();
        while let Some(row) = rows.next()? {
            let (identity, seq, earliest): (i64, u64, _) = (row.get(0)?, row.get(1)?, Wall(row.get(4)?));
            let amount = Amount { batches: 1, lines: row.get(2)?, bytes: row.get(3)? };
            match counted.last_mut().filter(|last| last.identity == identity) {
                Some(last) => {
                    last.amount = last.amount.plus(amount);
                    last.seqs.push(seq);
                    last.earliest = last.earliest.min(earliest);
                }
                None => {
                    let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
                    counted.push(Counted { identity, origin, epoch, seqs: vec![seq], earliest, amount });
                }
            }
        }
        Ok(counted)
    }

    /// Deletes the batches between two rows that no link needs or holds any more.
    pub(super) fn release_batches(&self, first: i64, last: i64) -> Result<(), rusqlite::Error> {
        let last_state = if self.records.may_hold { HELD } else { ASIDE };
        self.tx.prepare_cached(schema::DELETE_UNNEEDED)?.execute([first, last, last_state])?;
        self.tx.prepare_cached(schema::DELETE_BODIES)?.execute([first, last])?;
        Ok(())
    }
}

/// The batch to send for a row.
fn batch(sealed: &Sealed, row: RowLabel<'_>) -> Batch {
    let label = Label { origin: row.origin, epoch: row.epoch, hops: schema::hops(row.hops), lane: row.lane };
    let part = Part {
        seq: row.seq,
        lines: sealed.lines,
        raw_bytes: sealed.raw_bytes,
        body: sealed.body.clone(),
        plain: sealed.plain.clone(),
    };
    Batch {
        label: Some(label),
        encoding: sealed.encoding,
        parts: vec![part],
        accepted_ms: sealed.accepted_at.first.0..=sealed.accepted_at.last.0,
    }
}
