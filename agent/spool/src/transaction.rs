//! The changes that one transaction can make to a spool. Every row change also updates the tallies.

mod compacted;
mod drops;
mod ends;
mod held;
mod release;
mod ring;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use forwarder::source::subscription::Numbers;
use forwarder::wire::SendSeq;
use forwarder::{Batch, Epoch, Label, Lane, Part, Period, Wall};
use rusqlite::{Connection, params};

use crate::leases::recent::RecentBatch;
use crate::sqlite::PAGE_BYTES;
use crate::tables::dead_letters::DeadLetters;
use crate::tables::losses::Dropped;
use crate::tables::schema::{ASIDE, Names, OriginEpoch, WAITING};
use crate::tables::seen::{Arrival, Record};
use crate::tables::segments;
use crate::tables::tally::{Account, NODE, Tallies};
use crate::{
    Amount, DropReason, InputLoss, PeerBatch, RawBatch, Records, Sealed, SpoolConfig, SpoolLink, StoredAs,
    Verdict, tables::schema,
};
use ends::BatchEnds;
use ring::Joined;

pub(super) use held::ReplayNumbers;

/// This many batches, counted from the oldest, may store their body inline if it is at most half a page. The oldest
/// batch's body may be twice as large.
const INLINE_BATCHES: i64 = 8;
const INLINE_BYTES_MAX: usize = 1800;

/// Maximum number of batches that one transaction evicts or drops for a limit.
const DELETED_AT_ONCE: i64 = 256;

/// Selects the hops and the original sequence number of the first batch in a row range.
const READ_FIRST: &str = "
    SELECT hops, coalesce(part_of, (
        SELECT origin || ':' || lower(hex(epoch)) || ':' || batch.seq FROM identity WHERE id = batch.identity))
    FROM batch WHERE id BETWEEN ?1 AND ?2 ORDER BY id LIMIT 1";

/// One transaction. Everything done through it is committed atomically.
pub struct SpoolTransaction<'a> {
    tx: &'a Connection,
    config: &'a SpoolConfig,
    links: &'a [SpoolLink],
    records: &'a mut Records,
    dropped_while_leased: &'a DroppedWhileLeased,
    /// The held batches that must not be evicted. See [`super::Spool::pinned`].
    pinned: Range<i64>,
    /// Whether a verdict must not make the file grow.
    pub(super) is_space_low: bool,
    tallies: Tallies,
    ends: BatchEnds,
    joined: Joined,
    /// Batches that a link has just delivered. Other links may still need them.
    delivered: Vec<i64>,
    /// Blocks that may now be empty, with the bytes of the batches deleted from each.
    thinned: BTreeMap<i64, i64>,
    /// The oldest batch, if small bodies may be stored inline.
    inline_from: Option<i64>,
    written: Written,
}

/// A change to a link's set-aside batches.
pub(super) enum AsideChange {
    /// A batch was set aside for this reason, for the first time or again.
    SetAside(String),
    /// The next hop accepted a batch that had been set aside for this reason.
    Delivered(String),
}

/// The changes that the spool applies to its in-memory state after the commit.
#[derive(Default)]
pub(super) struct Written {
    pub(super) next_id: i64,
    pub(super) next_seqs: Vec<u64>,
    pub(super) dead_letters: DeadLetters,
    /// For each link, the last row appended for it; 0 if none was.
    pub(super) last_appended: Vec<i64>,
    /// Appended rows that came from other nodes in the backlog lane.
    pub(super) late: Vec<RangeInclusive<i64>>,
    /// Link, row and site of each batch appended for a link with per-site ordering.
    pub(super) by_site: Vec<(usize, i64, String)>,
    /// The appended batches, for the cache. `None` if no link needs them, or if a batch was dropped or moved.
    pub(super) recent: Option<Vec<RecentBatch>>,
    /// The appended bytes, in whole pages.
    pub(super) appended_bytes: u64,
    /// The file bytes of new metrics, per link.
    pub(super) ingested: BTreeMap<usize, u64>,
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

/// Batches that a limit dropped while they were leased, by link and row. A late receipt still counts them as delivered.
/// An entry is removed when the next hop responds, or when the lease is released and its rows are reread.
pub(super) type DroppedWhileLeased = HashMap<(i64, i64), Dropped>;

/// Link number, rows and verdict of a lease whose batches are still in a corrupt file. The spool writes the
/// verdict once they are copied.
pub(super) type Postponed = (usize, RangeInclusive<i64>, Verdict);

/// The outcome for a batch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InsertOutcome {
    /// The spool stored it.
    New,
    /// The spool has accepted it before. It may be confirmed again.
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

/// Consecutive batches with the same identity, summed for the tallies.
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
        pinned: Range<i64>,
        recent: Option<Vec<RecentBatch>>,
    ) -> Self {
        let written = Written {
            next_id: records.next_id,
            next_seqs: records.next_seqs.clone(),
            dead_letters: records.dead_letters,
            last_appended: vec![0; links.len()],
            recent,
            ..Written::default()
        };
        Self {
            tx,
            config,
            links,
            records,
            dropped_while_leased,
            pinned,
            is_space_low: false,
            tallies: Tallies::default(),
            ends: BatchEnds::default(),
            joined: Joined::default(),
            delivered: Vec::new(),
            thinned: BTreeMap::new(),
            inline_from: None,
            written,
        }
    }

    /// Appends the joined batches, deletes empty blocks, and writes the tallies and sequence number records. The caller
    /// commits.
    pub(super) fn finish(mut self) -> Result<Written, rusqlite::Error> {
        self.append_joined()?;
        for (&block, &bytes) in &self.thinned {
            let is_gone = segments::delete_if_empty(self.tx, block)?;
            self.records.compactor.note_thinned(block, (!is_gone).then_some(bytes.unsigned_abs()));
        }
        self.tallies.write(self.tx)?;
        let Records { names, next_seqs, .. } = &mut *self.records;
        for (sequence, (&first, &next)) in next_seqs.iter().zip(&self.written.next_seqs).enumerate() {
            if first < next {
                let OriginEpoch { origin, epoch } = names.identity(self.tx, names.own[sequence])?;
                self.ends.add(Record::Numbered(&origin), epoch, first..next);
            }
        }
        self.ends.write(self.tx, &mut self.records.seen)?;
        // Only a transaction that appends has preallocated disk space.
        if self.written.appended_bytes > 0 {
            self.records.seen.trim(self.tx)?;
        }
        Ok(self.written)
    }

    /// Stores small bodies inline while the spool is nearly empty. A low-volume commit then writes only four pages, one
    /// each for `batch`, `delivery`, `tally` and `seen`. Backlog rows stay narrow.
    pub(super) fn spare_pages(&mut self) -> Result<(), rusqlite::Error> {
        self.inline_from = Some(schema::next_batch(self.tx, 0)?.unwrap_or(self.written.next_id));
        Ok(())
    }

    /// Appends a sealed batch for its link set with this node's next sequence number, and stores its dead letters.
    pub fn append(&mut self, sealed: &Sealed) -> Result<(), rusqlite::Error> {
        self.append_own(sealed, None, None, Lane::Fresh)
    }

    /// Appends a batch from another node, unless it is a duplicate. If only its sequence number was seen before, it is
    /// renumbered so that no later hop mistakes it for a duplicate.
    pub fn take(&mut self, peer_batch: &PeerBatch) -> Result<InsertOutcome, rusqlite::Error> {
        let PeerBatch { number, hops, content, accepted_at, .. } = peer_batch;
        let (record, earlier) = peer_batch.records(&self.config.node);
        let arrival =
            self.records.seen.enter(self.tx, [&record, &earlier], number, *content, *accepted_at)?;
        if arrival == Arrival::Duplicate {
            return Ok(InsertOutcome::Duplicate);
        }
        self.join_in(peer_batch.lane)?;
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
                self.ends.add(Record::Renumbered, number.epoch, [number.seq]);
                let part_of = number.to_string();
                for sealed in peer_batch.sealed() {
                    if sealed.is_to_be_joined {
                        self.joined.add(sealed);
                    } else {
                        self.append_own(sealed, hops, Some(&part_of), peer_batch.lane)?;
                    }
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
        self.note_lane(first, peer_batch.lane);
        Ok(InsertOutcome::New)
    }

    /// Records a processed message: its send sequence number, and the batches that a consumer has written.
    pub(super) fn record(&mut self, numbers: &Numbers) {
        let Numbers { label, parts, accepted_at, send_seq, .. } = numbers;
        if !parts.is_empty() {
            let seqs = parts.iter().map(|part| part.seq);
            self.ends.add_accepted(Record::Origin(&label.origin), label.epoch, seqs, *accepted_at);
            self.ends.written.extend(parts);
        }
        if let Some((sender, send_seq)) = label.hops.last().zip(*send_seq) {
            self.ends.add(Record::Redeemed(sender), send_seq.run, [send_seq.number]);
        }
    }

    /// Records a send sequence number that a broker has confirmed for `queue`.
    pub(super) fn record_issued(&mut self, queue: &str, send_seq: SendSeq) {
        self.ends.add(Record::Issued(queue), send_seq.run, [send_seq.number]);
    }

    /// Records that the rows from `first` onward arrived from other nodes in `lane`.
    fn note_lane(&mut self, first: i64, lane: Lane) {
        if lane == Lane::Backlog && first < self.written.next_id {
            self.written.late.push(first..=self.written.next_id - 1);
        }
    }

    /// Appends a batch with this node's next sequence number, and stores its dead letters.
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

    /// Allocates this node's next sequence number for a batch of `link_set`.
    fn next_label(&mut self, link_set: usize) -> Result<RowLabel<'static>, rusqlite::Error> {
        let link = self.config.link_sets[link_set].links.first();
        let sequence = link.map_or(0, |&link| usize::from(self.config.links[link].sequence));
        let (identity, seq) = (self.records.names.own[sequence], self.written.next_seqs[sequence]);
        let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
        self.written.next_seqs[sequence] += 1;
        Ok(RowLabel { identity, origin, epoch, seq, hops: None, part_of: None, lane: Lane::Fresh })
    }

    fn append_batch(&mut self, sealed: &Sealed, label: RowLabel<'_>) -> Result<(), rusqlite::Error> {
        let accepted = Amount { lines: sealed.originals.into(), ..sealed.amount() };
        self.tallies.add(NODE, &label.origin, Account::Accepted, accepted);
        let links = &self.config.link_sets[sealed.link_set].links;
        links
            .iter()
            .for_each(|&link| *self.written.ingested.entry(link).or_default() += accepted.file_bytes());
        self.append_for(links, sealed, label)
    }

    /// Appends a batch and queues it for `links`.
    fn append_for(
        &mut self,
        links: &[usize],
        sealed: &Sealed,
        label: RowLabel<'_>,
    ) -> Result<(), rusqlite::Error> {
        let id = self.written.next_id;
        let is_inline = match self.inline_from.map(|oldest| id - oldest) {
            Some(0) => sealed.body.len() <= 2 * INLINE_BYTES_MAX,
            Some(1..INLINE_BATCHES) => sealed.body.len() <= INLINE_BYTES_MAX,
            _ => false,
        };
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
            is_inline.then_some(&sealed.body[..]),
        ])?;
        if !is_inline {
            self.tx.prepare_cached(schema::INSERT_BODY)?.execute(params![id, &sealed.body[..]])?;
        }
        let amount = sealed.amount();
        self.written.appended_bytes += (sealed.body.len() as u64).next_multiple_of(PAGE_BYTES);
        for &link in links {
            self.add_to_backlog(self.links[link].row, id, &label.origin, amount, None)?;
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

    /// Queues batch `id` for the link in row `link` with the replay markers in `marks`, and counts it as accepted.
    fn add_to_backlog(
        &mut self,
        link: i64,
        id: i64,
        origin: &Arc<str>,
        amount: Amount,
        marks: Option<&str>,
    ) -> Result<(), rusqlite::Error> {
        self.tx.prepare_cached(schema::INSERT_DELIVERY)?.execute(params![link, WAITING, id, marks])?;
        self.tallies.add(link, origin, Account::Accepted, amount);
        self.tallies.add(link, origin, Account::Backlog, amount);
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
        self.settle_all([(link, rows, verdict)])
    }

    /// Like [`Self::settle`], for several verdicts. The rows of a ring's shards are interleaved, and together form a
    /// range that is cheap to delete.
    pub(super) fn settle_all<'v>(
        &mut self,
        verdicts: impl IntoIterator<Item = (usize, RangeInclusive<i64>, &'v Verdict)>,
    ) -> Result<(), rusqlite::Error> {
        verdicts
            .into_iter()
            .try_for_each(|(link, rows, verdict)| self.end_deliveries(link, rows, verdict))?;
        let mut delivered = std::mem::take(&mut self.delivered);
        delivered.sort_unstable();
        delivered.dedup();
        self.release(&delivered)
    }

    fn end_deliveries(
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
        // The next hop rejects a batch with an incorrect line count. Recount so that the retry succeeds.
        if refusal.is_some() {
            schema::recount_lines(self.tx, &rows)?;
        }
        self.written.settled.push((link, rows.clone()));
        let expected = rows.clone().count();
        let mut settled = self.settle_state(link, WAITING, &rows, refusal)?;
        // The remaining rows are retries of set-aside batches, or a limit has dropped them in the meantime.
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

    /// Settles the `rows` that are in `state` and returns their count. If `refusal` gives a reason, they are set aside.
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
                let record = Record::Confirmed(&self.config.links[link].leads_to);
                self.ends.add_accepted(record, epoch, seqs, Period::at(earliest));
            }
        }
        match refusal {
            None => {
                if state == ASIDE {
                    self.note_taken(link, first, last)?;
                }
                let end = if holds { schema::HOLD_DELIVERIES } else { schema::DELETE_DELIVERIES };
                self.delivered.extend(rows.clone());
                self.tx.prepare_cached(end)?.execute(params![row, state, first, last])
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

    /// Records that the next hop accepted the set-aside batches in a row range.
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

    /// Records that the next hop of link number `link` confirmed a batch. Call this before [`Self::settle`], which
    /// stamps held batches with this time.
    pub fn note_confirmed(&self, link: usize, now: Wall) -> Result<(), rusqlite::Error> {
        self.tx.prepare_cached(schema::NOTE_CONFIRMED)?.execute([self.links[link].row, now.0])?;
        Ok(())
    }

    /// A link's deliveries in `state` within a row range. Consecutive deliveries with the same identity are summed.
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

    /// Settles `rows` as delivered over link number `link`, except for the lines in `left`. If `left` covers all lines,
    /// the next hop accepted nothing and the rows themselves are set aside.
    ///
    /// Otherwise `left` becomes a new set-aside batch, so that delivered metrics do not fill the spool and only the
    /// missing ones are resent. That batch is not compacted, so if space is low and it would be larger than the rows that
    /// it frees, the rows are set aside instead.
    fn settle_in_part(
        &mut self,
        link: usize,
        rows: RangeInclusive<i64>,
        left: &[u8],
        reason: &str,
    ) -> Result<(), rusqlite::Error> {
        let (first, last) = (*rows.start(), *rows.end());
        let sql = "SELECT coalesce(sum(lines), 0), coalesce(min(accepted_first_ms), 0), coalesce(max(accepted_last_ms), 0)
                   FROM batch WHERE id BETWEEN ?1 AND ?2";
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, Period::from_ms(row.get(1)?, row.get(2)?)));
        let (lines, accepted_at): (u32, _) = self.tx.prepare_cached(sql)?.query_row([first, last], read)?;
        let sealed = RawBatch::of_content(left.to_vec(), accepted_at).seal(self.config.set_of(link));
        if lines <= sealed.lines
            || self.is_space_low && sealed.amount().file_bytes() > self.freed_by_delivery(link, &rows)?
        {
            return self.end_deliveries(link, rows, &Verdict::SetAside(reason.to_owned()));
        }
        let counted = self.list_deliveries(self.links[link].row, WAITING, first, last)?;
        let counted =
            counted.into_iter().chain(self.list_deliveries(self.links[link].row, ASIDE, first, last)?).next();
        let first_of: (Option<String>, String) = self
            .tx
            .prepare_cached(READ_FIRST)?
            .query_row(params![first, last], |row| Ok((row.get(0)?, row.get(1)?)))?;
        self.end_deliveries(link, rows, &Verdict::Delivered)?;

        if let Some(Counted { origin, .. }) = counted {
            // Subtract the remainder, because the link counts it as accepted again in the new batch.
            let rest = Amount { lines: -i64::from(sealed.lines), ..Amount::default() };
            self.tallies.add(self.links[link].row, &origin, Account::Accepted, rest);
            self.tallies.add(self.links[link].row, &origin, Account::Delivered, rest);
        }
        // Clear the cache, which would otherwise serve the new batch although it is set aside.
        self.written.recent = None;
        let id = self.written.next_id;
        let label = self.next_label(sealed.link_set)?;
        let (hops, part_of, lane) = (first_of.0.as_deref(), Some(&*first_of.1), Lane::Backlog);
        self.append_for(&[link], &sealed, RowLabel { hops, part_of, lane, ..label })?;
        self.written.by_site.retain(|&(_, row, _)| row != id);
        self.settle_state(link, WAITING, &(id..=id), Some(reason))?;
        Ok(())
    }

    /// The file bytes of the `rows` that link number `link` has not delivered yet.
    fn freed_by_delivery(&mut self, link: usize, rows: &RangeInclusive<i64>) -> Result<u64, rusqlite::Error> {
        let mut bytes = 0;
        for state in [WAITING, ASIDE] {
            let counted = self.list_deliveries(self.links[link].row, state, *rows.start(), *rows.end())?;
            bytes += counted.iter().map(|it| it.amount.file_bytes()).sum::<u64>();
        }
        Ok(bytes)
    }

    /// Moves batch `id`, which is in `state`, from the link in row `from` to the backlog of the link in row `to`. The
    /// tallies change as if the new link had accepted it. If the new link already has the batch, its state there does
    /// not change. A batch that is in flight on the old link may be delivered over both.
    pub(super) fn move_delivery(
        &mut self,
        from: i64,
        to: i64,
        state: i64,
        id: i64,
    ) -> Result<(), rusqlite::Error> {
        if let Some(Counted { origin, amount, .. }) = self.withdraw(from, state, id)?
            && !self.is_needed_by(to, id)?
        {
            self.end_hold(to, id)?;
            self.add_to_backlog(to, id, &origin, amount, None)?;
        }
        Ok(())
    }

    /// Removes batch `id`, which is in `state`, from the link in row `link`, as if the link had never accepted it.
    fn withdraw(&mut self, link: i64, state: i64, id: i64) -> Result<Option<Counted>, rusqlite::Error> {
        self.written.recent = None;
        let Some(counted) = self.list_deliveries(link, state, id, id)?.pop() else { return Ok(None) };
        self.recall(link, id);
        self.tx.prepare_cached(schema::DELETE_DELIVERY)?.execute(params![link, state, id])?;
        let account = if state == WAITING { Account::Backlog } else { Account::Aside };
        for account in [Account::Accepted, account] {
            self.tallies.add(link, &counted.origin, account, Amount::default().minus(counted.amount));
        }
        Ok(Some(counted))
    }

    /// Prevents the link in row `link` from sending batch `id`, even from memory. Returns false if it is already in
    /// flight.
    fn recall(&self, link: i64, id: i64) -> bool {
        self.links.iter().find(|known| known.row == link).is_none_or(|known| known.leases.recall(id))
    }

    /// Whether batch `id` is queued or set aside for the link in row `link`.
    fn is_needed_by(&self, link: i64, id: i64) -> Result<bool, rusqlite::Error> {
        let sql = "SELECT EXISTS (SELECT 1 FROM delivery WHERE link = ?1 AND state IN (0, 1) AND batch = ?2)";
        self.tx.prepare_cached(sql)?.query_row([link, id], |row| row.get(0))
    }
}

/// The batch to send for a row.
fn batch(sealed: &Sealed, row: RowLabel<'_>) -> Batch {
    let (hops, is_unawaited) = (schema::hops(row.hops), sealed.is_unawaited);
    let label = Label { origin: row.origin, epoch: row.epoch, hops, lane: row.lane, is_unawaited };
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
