//! The changes that one transaction can make to a spool. Every row change also updates the tallies.

mod compacted;
mod drops;
mod ends;
mod eviction;
mod release;
mod replay;
mod retained;
mod ring;
mod verdicts;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use forwarder::source::subscription::Numbers;
use forwarder::wire::SendSeq;
use forwarder::{Batch, Epoch, Label, Lane, Part, Period, Wall};
use rusqlite::Connection;

use crate::ids::DeliveryState::{self, Held, Waiting};
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::leases::recent::RecentBatch;
use crate::retention::RetentionChanges;
use crate::sqlite::PAGE_BYTES;
use crate::tables::batches::{self, RowLabel};
use crate::tables::dead_letters::DeadLetters;
use crate::tables::deliveries::{self, ListedDelivery};
use crate::tables::losses::{Dropped, InputLoss};
use crate::tables::names::{Names, OriginEpoch};
use crate::tables::seen::{Arrival, Record};
use crate::tables::segments;
use crate::tables::tally::{Account, Tallies};
use crate::{
    Amount, DropReason, Number, PeerBatch, Records, Sealed, SpoolConfig, SpoolLink, StoredAs, Verdict,
};
use ends::BatchEnds;
use ring::Joined;

pub(super) use replay::ReplayNumbers;

/// This many batches, counted from the oldest, may store their body inline.
const INLINE_BATCHES: i64 = 8;
/// An inline body takes at most half a page.
const INLINE_BYTES_MAX: usize = 1800;
/// The inline body of the oldest batch may take a whole page.
const MAX_OLDEST_INLINE_BYTES: usize = 2 * INLINE_BYTES_MAX;

/// Maximum number of batches that one transaction evicts or drops for a limit.
const DELETED_AT_ONCE: i64 = 256;

/// One transaction. Everything done through it is committed atomically.
pub struct SpoolTransaction<'a> {
    tx: &'a Connection,
    config: &'a SpoolConfig,
    links: &'a [SpoolLink],
    records: &'a mut Records,
    dropped_while_leased: &'a DroppedWhileLeased,
    /// The held batches that must not be evicted. See [`super::Spool::pinned`].
    pinned: Range<BatchId>,
    /// Whether a delivery outcome must not make the file grow.
    pub(super) is_space_low: bool,
    tallies: Tallies,
    ends: BatchEnds,
    joined: Joined,
    /// Batches that a link has just delivered. Other links may still need them.
    delivered: Vec<BatchId>,
    /// Blocks that may now be empty, with the bytes of the batches deleted from each.
    thinned: BTreeMap<BatchId, i64>,
    /// The oldest batch, if small bodies may be stored inline.
    inline_from: Option<BatchId>,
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
    pub(super) next_id: BatchId,
    pub(super) next_seqs: Vec<u64>,
    pub(super) dead_letters: DeadLetters,
    /// For each link, the last row appended for it; [`BatchId::NONE`] if none was.
    pub(super) last_appended: Vec<BatchId>,
    /// Appended rows that came from other nodes in the backlog lane.
    pub(super) late: Vec<RangeInclusive<BatchId>>,
    /// Link, row and site of each batch appended for a link with per-site ordering.
    pub(super) by_site: Vec<(LinkIndex, BatchId, String)>,
    /// The appended batches, for the cache. `None` if no link needs them, or if a batch was dropped or moved.
    pub(super) recent: Option<Vec<RecentBatch>>,
    /// The appended bytes, in whole pages.
    pub(super) appended_bytes: u64,
    /// The file bytes of new metrics, per link.
    pub(super) ingested: BTreeMap<LinkIndex, u64>,
    /// Link and rows of the leases whose outcome is written.
    pub(super) settled: Vec<(LinkIndex, RangeInclusive<BatchId>)>,
    pub(super) postponed: Vec<Postponed>,
    /// Batches that the transaction dropped while they were leased.
    dropped: DroppedWhileLeased,
    /// Link and row of the batches that were dropped while leased, in this transaction or before, and whose
    /// outcome is written now.
    settled_dropped: HashSet<(LinkId, BatchId)>,
    /// Changes of set-aside batches, each with its link.
    pub(super) asides: Vec<(LinkIndex, AsideChange)>,
    pub(super) retention: RetentionChanges,
}

/// Batches that a limit dropped while they were leased, by link and row. A late receipt still counts them as delivered.
/// An entry is removed when the next hop responds, or when the lease is released and its rows are reread.
pub(super) type DroppedWhileLeased = HashMap<(LinkId, BatchId), Dropped>;

/// Link, rows and outcome of a lease whose batches are still in a corrupt file. The spool writes the outcome once they
/// are copied.
pub(super) type Postponed = (LinkIndex, RangeInclusive<BatchId>, Verdict);

/// The outcome for a batch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InsertOutcome {
    /// The spool stored it.
    New,
    /// The spool has accepted it before. It may be confirmed again.
    Duplicate,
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
    /// Updates the spool's list of batches that were dropped while they were leased.
    pub(super) fn remember_dropped(&mut self, dropped_while_leased: &mut DroppedWhileLeased) {
        dropped_while_leased.extend(self.dropped.drain());
        for key in self.settled_dropped.drain() {
            dropped_while_leased.remove(&key);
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
        pinned: Range<BatchId>,
        recent: Option<Vec<RecentBatch>>,
    ) -> Self {
        debug_assert_eq!(links.len(), config.links.len(), "a link index is valid in both lists");
        debug_assert_eq!(records.next_seqs.len(), records.names.own.len(), "each sequence has an epoch");

        let written = Written {
            next_id: records.next_id,
            next_seqs: records.next_seqs.clone(),
            dead_letters: records.dead_letters,
            last_appended: vec![BatchId::NONE; links.len()],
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
        debug_assert!(self.delivered.is_empty(), "delivered batches are released before the commit");

        self.append_joined()?;
        self.delete_empty_blocks()?;
        self.tallies.write(self.tx)?;

        self.record_allocated_seqs()?;
        self.ends.write(self.tx, &mut self.records.seen)?;

        // Only a transaction that appends has preallocated disk space.
        if self.written.appended_bytes > 0 {
            self.records.seen.trim(self.tx)?;
        }
        Ok(self.written)
    }

    /// Deletes the blocks that have lost their last batch, and reports all deletions to the compactor.
    fn delete_empty_blocks(&mut self) -> Result<(), rusqlite::Error> {
        for (&block, &deleted_bytes) in &self.thinned {
            if segments::delete_if_empty(self.tx, block)? {
                self.records.compactor.on_block_deleted(block);
            } else {
                self.records.compactor.on_batches_deleted(block, deleted_bytes.unsigned_abs());
            }
        }
        Ok(())
    }

    /// Records the numbers that this transaction has allocated from this node's sequences.
    fn record_allocated_seqs(&mut self) -> Result<(), rusqlite::Error> {
        let Records { names, next_seqs, .. } = &mut *self.records;
        for (sequence, (&first, &next)) in next_seqs.iter().zip(&self.written.next_seqs).enumerate() {
            if first < next {
                let OriginEpoch { origin, epoch } = names.identity(self.tx, names.own[sequence])?;
                self.ends.add(Record::Numbered(&origin), epoch, first..next);
            }
        }
        Ok(())
    }

    /// Stores small bodies inline while the spool is nearly empty. A low-volume commit then writes only four pages, one
    /// each for `batch`, `delivery`, `tally` and `seen`. Backlog rows stay narrow.
    pub(super) fn spare_pages(&mut self) -> Result<(), rusqlite::Error> {
        let oldest = batches::next(self.tx, BatchId::NONE)?.unwrap_or(self.written.next_id);
        self.inline_from = Some(oldest);
        Ok(())
    }

    /// Appends a sealed batch for its link set with this node's next sequence number, and stores its dead letters.
    pub fn append(&mut self, sealed: &Sealed) -> Result<(), rusqlite::Error> {
        self.append_own(sealed, None, None, Lane::Fresh)
    }

    /// Appends a batch from another node, unless it is a duplicate. If only its sequence number was seen before, it is
    /// renumbered so that no later hop mistakes it for a duplicate.
    pub(crate) fn take(&mut self, peer_batch: &PeerBatch) -> Result<InsertOutcome, rusqlite::Error> {
        let PeerBatch { number, hops, content, accepted_at, .. } = peer_batch;

        let (record, earlier) = peer_batch.records(&self.config.node);
        let arrival =
            self.records.seen.enter(self.tx, [&record, &earlier], number, *content, *accepted_at)?;
        if arrival == Arrival::Duplicate {
            tracing::debug!(number = number.shown(), from = &*peer_batch.sent_by, "duplicate batch ignored");
            return Ok(InsertOutcome::Duplicate);
        }

        self.join_in(peer_batch.lane)?;

        let first_row = self.written.next_id;
        match &peer_batch.kept {
            StoredAs::Whole(sealed) if arrival == Arrival::New => {
                let label = RowLabel {
                    identity: Names::row_of(self.tx, &number.origin, number.epoch)?,
                    origin: Arc::clone(&number.origin),
                    epoch: number.epoch,
                    seq: number.seq,
                    hops: Some(hops.as_str()),
                    part_of: None,
                    lane: peer_batch.lane,
                };
                self.append_batch(sealed, label)?;
            }
            _ => self.append_renumbered(peer_batch)?,
        }

        self.note_lane(first_row, peer_batch.lane);
        Ok(InsertOutcome::New)
    }

    /// Appends the lines of `peer_batch` under this node's sequence numbers.
    fn append_renumbered(&mut self, peer_batch: &PeerBatch) -> Result<(), rusqlite::Error> {
        let PeerBatch { number, hops, .. } = peer_batch;
        self.ends.add(Record::Renumbered, number.epoch, [number.seq]);
        tracing::debug!(number = number.shown(), from = &*peer_batch.sent_by, "batch renumbered");

        let part_of = number.to_string();
        for sealed in peer_batch.sealed() {
            if sealed.is_to_be_joined {
                self.joined.add(sealed);
            } else {
                self.append_own(sealed, Some(hops.as_str()), Some(&part_of), peer_batch.lane)?;
            }
        }

        if peer_batch.lost_lines > 0 {
            self.lose(&InputLoss {
                reason: DropReason::Refused,
                lines: peer_batch.lost_lines,
                came_at: Period::at(peer_batch.came_at),
            })?;
        }
        Ok(())
    }

    /// Records a processed message: its send sequence number, and the batches that a consumer has written.
    pub(super) fn record(&mut self, message: &Numbers) {
        let Numbers { label, parts, accepted_at, send_seq, .. } = message;
        if !parts.is_empty() {
            let seqs = parts.iter().map(|part| part.seq);
            self.ends.add_accepted(Record::Origin(&label.origin), label.epoch, seqs, *accepted_at);
            self.ends.written.extend(parts);
        }

        if let Some(sender) = label.hops.last()
            && let Some(send_seq) = send_seq
        {
            self.ends.add(Record::Redeemed(sender), send_seq.run, [send_seq.number]);
        }
    }

    /// Records a send sequence number that a broker has confirmed for `queue`.
    pub(super) fn record_issued(&mut self, queue: &str, send_seq: SendSeq) {
        self.ends.add(Record::Issued(queue), send_seq.run, [send_seq.number]);
    }

    /// Records that the rows from `first` onward arrived from other nodes in `lane`.
    fn note_lane(&mut self, first: BatchId, lane: Lane) {
        if lane == Lane::Backlog && first < self.written.next_id {
            self.written.late.push(first..=self.written.next_id.previous());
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

        for dead_letter in &sealed.dead_letters {
            self.written.appended_bytes += dead_letter.line.len() as u64;
        }

        self.written.dead_letters.keep(self.tx, &sealed.dead_letters)
    }

    /// Allocates this node's next sequence number for a batch of `link_set`.
    fn next_label(&mut self, link_set: usize) -> Result<RowLabel<'static>, rusqlite::Error> {
        let sequence = match self.config.link_sets[link_set].links.first() {
            Some(&link) => usize::from(self.config.links[link].sequence),
            None => 0,
        };
        let identity = self.records.names.own[sequence];
        let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;

        let seq = self.written.next_seqs[sequence];
        self.written.next_seqs[sequence] += 1;
        Ok(RowLabel { identity, origin, epoch, seq, hops: None, part_of: None, lane: Lane::Fresh })
    }

    /// Appends a batch for its link set, and counts its lines as accepted by the node.
    fn append_batch(&mut self, sealed: &Sealed, label: RowLabel<'_>) -> Result<(), rusqlite::Error> {
        let accepted = Amount { lines: sealed.originals.into(), ..sealed.amount() };
        self.tallies.add(LinkId::NODE, &label.origin, Account::Accepted, accepted);

        let links = &self.config.link_sets[sealed.link_set].links;
        for &link in links {
            *self.written.ingested.entry(link).or_default() += accepted.file_bytes();
        }

        self.append_for(links, sealed, label)
    }

    /// Appends a batch and queues it for `links`.
    fn append_for(
        &mut self,
        links: &[LinkIndex],
        sealed: &Sealed,
        label: RowLabel<'_>,
    ) -> Result<(), rusqlite::Error> {
        let id = self.written.next_id;
        let is_inline = self.fits_inline(id, sealed.body.len());
        let queue = self.records.names.queues[self.config.link_sets[sealed.link_set].queue];
        batches::insert(self.tx, id, queue, &label, sealed, is_inline)?;

        tracing::debug!(
            batch = %id,
            number = Number { origin: Arc::clone(&label.origin), epoch: label.epoch, seq: label.seq }.shown(),
            lines = sealed.lines,
            links = ?links.iter().map(|&link| &self.config.links[link].name).collect::<Vec<_>>(),
            "batch appended"
        );

        let amount = sealed.amount();
        self.written.appended_bytes += (sealed.body.len() as u64).next_multiple_of(PAGE_BYTES);
        for &link in links {
            self.add_to_backlog(self.links[link].id, id, &label.origin, amount)?;
            self.written.last_appended[link] = id;

            if self.config.links[link].is_by_site {
                let site = label.hops.and_then(|hops| hops.split(',').next()).unwrap_or_default();
                self.written.by_site.push((link, id, site.to_owned()));
            }
        }

        if let Some(recent) = &mut self.written.recent {
            recent.push(RecentBatch { id, link_set: sealed.link_set, batch: batch(sealed, label) });
        }

        self.written.next_id = id.next();
        Ok(())
    }

    /// Whether the body of the new batch `id` is stored in its row. See [`Self::spare_pages`].
    fn fits_inline(&self, id: BatchId, body_bytes: usize) -> bool {
        let Some(oldest) = self.inline_from else { return false };
        match id - oldest {
            0 => body_bytes <= MAX_OLDEST_INLINE_BYTES,
            1..INLINE_BATCHES => body_bytes <= INLINE_BYTES_MAX,
            _ => false,
        }
    }

    /// Queues batch `id` for `link`, and counts it as accepted.
    fn add_to_backlog(
        &mut self,
        link: LinkId,
        id: BatchId,
        origin: &Arc<str>,
        amount: Amount,
    ) -> Result<(), rusqlite::Error> {
        deliveries::insert(self.tx, link, Waiting, id, None)?;
        self.tallies.add(link, origin, Account::Accepted, amount);
        self.tallies.add(link, origin, Account::Backlog, amount);
        Ok(())
    }

    /// Removes the held or unacknowledged delivery of batch `id`. Returns `None` if `link` does not have it in `state`.
    /// The caller must then call [`Self::release`] or requeue the batch.
    fn remove_confirmed(
        &mut self,
        link: LinkId,
        state: DeliveryState,
        id: BatchId,
    ) -> Result<Option<Counted>, rusqlite::Error> {
        let delivery = self.find_delivery(link, state, id)?;
        if let Some(Counted { origin, amount, .. }) = &delivery {
            self.tallies.add(link, origin, Account::of(state), Amount::default().minus(*amount));
        }

        deliveries::delete(self.tx, link, state, id)?;
        Ok(delivery)
    }

    /// The delivery of batch `id`, if `link` has it in `state`.
    fn find_delivery(
        &mut self,
        link: LinkId,
        state: DeliveryState,
        id: BatchId,
    ) -> Result<Option<Counted>, rusqlite::Error> {
        Ok(self.list_deliveries(link, state, &(id..=id))?.pop())
    }

    /// A link's deliveries in `state` within a row range. Consecutive deliveries with the same identity are summed.
    fn list_deliveries(
        &mut self,
        link: LinkId,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
    ) -> Result<Vec<Counted>, rusqlite::Error> {
        let mut groups: Vec<Counted> = Vec::new();
        deliveries::each(self.tx, link, state, rows, |delivery| {
            let ListedDelivery { identity, seq, earliest, amount } = delivery;
            if let Some(group) = groups.last_mut()
                && group.identity == identity
            {
                group.amount = group.amount.plus(amount);
                group.seqs.push(seq);
                group.earliest = group.earliest.min(earliest);
            } else {
                let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
                groups.push(Counted { identity, origin, epoch, seqs: vec![seq], earliest, amount });
            }
            Ok(())
        })?;
        Ok(groups)
    }

    /// Moves batch `id`, which is in `state`, from `from` to the backlog of `to`. The tallies change as if the new link
    /// had accepted it. If the new link already has the batch, its state there does not change. A batch that is in
    /// flight on the old link may be delivered over both.
    pub(super) fn move_delivery(
        &mut self,
        from: LinkId,
        to: LinkId,
        state: DeliveryState,
        id: BatchId,
    ) -> Result<(), rusqlite::Error> {
        let Some(Counted { origin, amount, .. }) = self.withdraw(from, state, id)? else { return Ok(()) };
        tracing::debug!(batch = %id, link = self.link_name(from), to = self.link_name(to), "batch moved");

        if !deliveries::is_needed_by(self.tx, to, id)? {
            self.remove_confirmed(to, Held, id)?;
            self.add_to_backlog(to, id, &origin, amount)?;
        }
        Ok(())
    }

    /// Removes batch `id`, which is in `state`, from `link`, as if the link had never accepted it.
    fn withdraw(
        &mut self,
        link: LinkId,
        state: DeliveryState,
        id: BatchId,
    ) -> Result<Option<Counted>, rusqlite::Error> {
        self.written.recent = None;
        let Some(delivery) = self.find_delivery(link, state, id)? else { return Ok(None) };

        self.recall(link, id);
        deliveries::delete(self.tx, link, state, id)?;

        for account in [Account::Accepted, Account::of(state)] {
            self.tallies.add(link, &delivery.origin, account, Amount::default().minus(delivery.amount));
        }
        Ok(Some(delivery))
    }

    /// The name of a link for the log. `None` if the link is no longer in the topology.
    fn link_name(&self, link: LinkId) -> Option<&str> {
        let index = SpoolLink::index_of(self.links, link)?;
        Some(&self.config.links[index].name)
    }

    /// Prevents `link` from sending batch `id`, even from memory. Returns false if it is already in flight.
    fn recall(&self, link: LinkId, id: BatchId) -> bool {
        match SpoolLink::index_of(self.links, link) {
            Some(index) => self.links[index].leases.recall(id),
            // A link that is no longer in the topology sends nothing.
            None => true,
        }
    }
}

/// The batch to send for a row.
fn batch(sealed: &Sealed, row: RowLabel<'_>) -> Batch {
    let label = Label {
        origin: row.origin,
        epoch: row.epoch,
        hops: batches::hops(row.hops),
        lane: row.lane,
        is_unawaited: sealed.is_unawaited,
    };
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
