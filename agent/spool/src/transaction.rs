//! The changes that one transaction can make to a spool. Every row change also updates the tallies.

mod buckets;
mod compacted;
mod deletion;
mod drops;
mod eviction;
mod outcomes;
mod replay;
mod ring;
mod seq_records;
mod unacked;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::source::subscription::ReceivedMessageInfo;
use forwarder::wire::SendSeq;
use forwarder::{Batch, BatchOrigin, BatchPart, DatabaseTag, Epoch, Lane, TimeRange, WallTime};
use ring::PendingShardLines;
use rusqlite::Connection;
use seq_records::PendingSeqRecords;

use crate::backlog::SpoolLink;
use crate::backlog::recent::RecentBatch;
use crate::ids::BatchDeliveryState::{self, Held, Queued};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::sqlite::PAGE_BYTES;
use crate::store::CachedTableState;
use crate::tables::batches::{self, BatchIdentity};
use crate::tables::dead_letters::DeadLetterStore;
use crate::tables::deliveries::{self, DeliverySeqAndTotals};
use crate::tables::held::ReplayPins;
use crate::tables::losses::{DroppedMetrics, InputLoss};
use crate::tables::names::{OriginEpoch, QueueAndOriginTables};
use crate::tables::seen::{DedupOutcome, SeqSetName};
use crate::tables::segments;
use crate::tables::tally::{TallyAccount, TallyChanges};
use crate::unacked::UnackedBatchChanges;
use crate::{
    BatchTotals, DeliveryOutcome, DropReason, GlobalBatchId, PeerBatch, PeerBatchStorage, SealedBatch,
    SpoolConfig,
};

pub use buckets::BucketUpdate;
pub(super) use replay::ReplaySeqAllocator;

/// This many batches, counted from the oldest, may store their body inline.
const MAX_INLINE_BATCHES: i64 = 8;
/// An inline body takes at most half a page.
const MAX_INLINE_BYTES: usize = 1800;
/// The inline body of the oldest batch may take a whole page.
const MAX_OLDEST_INLINE_BYTES: usize = 2 * MAX_INLINE_BYTES;

/// Maximum number of batches that one transaction evicts or drops for a limit.
const MAX_DELETIONS_PER_TRANSACTION: i64 = 256;

/// One transaction. Everything done through it is committed atomically.
pub struct SpoolTransaction<'a> {
    tx: &'a Connection,
    config: &'a SpoolConfig,
    links: &'a [SpoolLink],
    table_cache: &'a mut CachedTableState,
    dropped_while_leased: &'a DroppedWhileLeased,
    pub(super) replay_pins: ReplayPins,
    /// Whether a delivery outcome must not make the file grow.
    pub(super) is_space_low: bool,
    tallies: TallyChanges,
    seq_records: PendingSeqRecords,
    pending_shard_lines: PendingShardLines,
    /// Batches that a link has just delivered. Other links may still need them.
    delivered_ids: Vec<BatchRowId>,
    /// Blocks that may now be empty, with the bytes of the batches deleted from each.
    deleted_bytes_by_block: BTreeMap<BatchRowId, i64>,
    /// The oldest batch, if small bodies may be stored inline.
    inline_from: Option<BatchRowId>,
    effects: CommitEffects,
}

/// A change to a link's set-aside batches.
pub(super) enum SetAsideBatchEvent {
    /// A batch was set aside for this reason, for the first time or again.
    SetAside(String),
    /// The next hop accepted a batch that had been set aside for this reason.
    Delivered(String),
}

/// The changes that the spool applies to its in-memory state after the commit.
#[derive(Default)]
pub(super) struct CommitEffects {
    pub(super) next_id: BatchRowId,
    pub(super) next_seqs: Vec<u64>,
    pub(super) dead_letters: DeadLetterStore,
    /// For each link, the last row appended for it; [`BatchRowId::NONE`] if none was.
    pub(super) last_appended: Vec<BatchRowId>,
    /// Each row that was appended for a link, and its lines.
    pub(super) appended_lines: Vec<(LinkIndex, BatchRowId, u32)>,
    /// Appended rows that came from other nodes in the backlog lane.
    pub(super) backlog_lane_rows: Vec<RangeInclusive<BatchRowId>>,
    pub(super) site_ordered_rows: Vec<SiteOrderedBatchRef>,
    /// The appended batches, for the cache. `None` if no link needs them, or if a batch was dropped or moved.
    pub(super) batches_to_cache: Option<Vec<RecentBatch>>,
    /// The appended bytes, in whole pages.
    pub(super) appended_bytes: u64,
    /// The file bytes of new metrics, per link.
    pub(super) ingested_bytes: BTreeMap<LinkIndex, u64>,
    /// Link and rows of the leases whose outcome is written.
    pub(super) settled_leases: Vec<(LinkIndex, RangeInclusive<BatchRowId>)>,
    pub(super) postponed_outcomes: Vec<OutcomeAwaitingSalvage>,
    /// Batches that the transaction dropped while they were leased.
    dropped_while_leased: DroppedWhileLeased,
    /// Link and row of the batches that were dropped while leased, in this transaction or before, and whose
    /// outcome is written now.
    settled_dropped: HashSet<(LinkRowId, BatchRowId)>,
    /// Changes of set-aside batches, each with its link.
    pub(super) set_aside_changes: Vec<(LinkIndex, SetAsideBatchEvent)>,
    pub(super) unacked_changes: UnackedBatchChanges,
    /// The links that have lost a batch that their replay needed.
    pub(super) incomplete_replays: HashSet<LinkRowId>,
}

/// Batches that a limit dropped while they were leased, by link and row. A late receipt still counts them as delivered.
/// An entry is removed when the next hop responds, or when the lease is released and its rows are reread.
pub(super) type DroppedWhileLeased = HashMap<(LinkRowId, BatchRowId), DroppedMetrics>;

/// The outcome of a lease whose batches are still in a corrupt file. The spool writes it once they are copied.
#[derive(Debug)]
pub(super) struct OutcomeAwaitingSalvage {
    pub(super) link: LinkIndex,
    pub(super) rows: RangeInclusive<BatchRowId>,
    pub(super) outcome: DeliveryOutcome,
}

/// A batch that was appended for a link with per-site ordering.
#[derive(Debug)]
pub(super) struct SiteOrderedBatchRef {
    pub(super) link: LinkIndex,
    pub(super) row: BatchRowId,
    /// The batch's first hop. Empty if it has no hops.
    pub(super) site: String,
}

/// The outcome for a batch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PeerBatchOutcome {
    /// The spool stored it.
    New,
    /// The spool has accepted it before. It may be confirmed again.
    Duplicate,
}

/// Consecutive batches with the same identity, summed for the tallies.
struct SameEpochDeliveries {
    identity: i64,
    origin: Arc<str>,
    epoch: Epoch,
    seqs: Vec<u64>,
    /// When the first line was accepted.
    first_accepted_at: WallTime,
    amount: BatchTotals,
}

impl CommitEffects {
    /// Updates the spool's list of batches that were dropped while they were leased.
    pub(super) fn update_dropped_while_leased(&mut self, dropped_while_leased: &mut DroppedWhileLeased) {
        dropped_while_leased.extend(self.dropped_while_leased.drain());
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
        table_cache: &'a mut CachedTableState,
        dropped_while_leased: &'a DroppedWhileLeased,
        replay_pins: ReplayPins,
        batches_to_cache: Option<Vec<RecentBatch>>,
    ) -> Self {
        debug_assert_eq!(links.len(), config.links.len(), "a link index is valid in both lists");
        debug_assert_eq!(
            table_cache.next_seqs.len(),
            table_cache.names.own_identity_ids.len(),
            "each sequence has an epoch"
        );

        let effects = CommitEffects {
            next_id: table_cache.next_id,
            next_seqs: table_cache.next_seqs.clone(),
            dead_letters: table_cache.dead_letters,
            last_appended: vec![BatchRowId::NONE; links.len()],
            batches_to_cache,
            ..CommitEffects::default()
        };

        Self {
            tx,
            config,
            links,
            table_cache,
            dropped_while_leased,
            replay_pins,
            is_space_low: false,
            tallies: TallyChanges::default(),
            seq_records: PendingSeqRecords::default(),
            pending_shard_lines: PendingShardLines::default(),
            delivered_ids: Vec::new(),
            deleted_bytes_by_block: BTreeMap::new(),
            inline_from: None,
            effects,
        }
    }

    /// Appends the joined batches, deletes empty blocks, and writes the tallies and sequence number records. The caller
    /// commits.
    pub(super) fn prepare_commit(mut self) -> Result<CommitEffects, rusqlite::Error> {
        debug_assert!(self.delivered_ids.is_empty(), "delivered batches are released before the commit");

        self.flush_shard_lines()?;
        self.delete_empty_blocks()?;
        self.tallies.write(self.tx)?;

        self.record_allocated_seq_ranges()?;
        self.seq_records.write(self.tx, &mut self.table_cache.seq_records)?;

        // Trimming writes to the file, so it needs disk space. Only a transaction that appends has preallocated any.
        if self.effects.appended_bytes > 0 {
            self.table_cache.seq_records.trim_to_budget(self.tx)?;
        }
        Ok(self.effects)
    }

    /// Deletes the blocks that have lost their last batch, and reports all deletions to the compactor.
    fn delete_empty_blocks(&mut self) -> Result<(), rusqlite::Error> {
        for (&block, &deleted_bytes) in &self.deleted_bytes_by_block {
            if segments::delete_block_if_unused(self.tx, block)? {
                self.table_cache.compactor.on_block_deleted(block);
            } else {
                self.table_cache
                    .compactor
                    .on_batches_deleted(block, deleted_bytes.unsigned_abs());
            }
        }
        Ok(())
    }

    /// Records the numbers that this transaction has allocated from this node's sequences.
    fn record_allocated_seq_ranges(&mut self) -> Result<(), rusqlite::Error> {
        let CachedTableState { names, next_seqs, .. } = &mut *self.table_cache;
        for (sequence, (&first, &next)) in next_seqs.iter().zip(&self.effects.next_seqs).enumerate() {
            if first < next {
                let OriginEpoch { origin, epoch } =
                    names.look_up_identity(self.tx, names.own_identity_ids[sequence])?;
                self.seq_records
                    .add(SeqSetName::NumberedBy(&origin), epoch, first..next);
            }
        }
        Ok(())
    }

    /// Stores small bodies inline while the spool is nearly empty. A low-volume commit then writes only four pages, one
    /// each for `batch`, `delivery`, `tally` and `seen`. Backlog rows stay narrow.
    pub(super) fn enable_inline_bodies(&mut self) -> Result<(), rusqlite::Error> {
        let oldest = batches::next_batch_id(self.tx, BatchRowId::NONE)?.unwrap_or(self.effects.next_id);
        self.inline_from = Some(oldest);
        Ok(())
    }

    /// Appends a sealed batch for its link set with this node's next sequence number, and stores its points and dead letters.
    pub fn append(&mut self, sealed: &SealedBatch) -> Result<(), rusqlite::Error> {
        let hops = None;
        let original_id = None;
        self.append_with_own_seq(sealed, hops, original_id, Lane::Fresh)
    }

    /// Appends a batch from another node, unless it is a duplicate. If only its sequence number was seen before, it is
    /// renumbered so that no later hop mistakes it for a duplicate.
    pub(crate) fn append_peer_batch(
        &mut self,
        peer_batch: &PeerBatch,
    ) -> Result<PeerBatchOutcome, rusqlite::Error> {
        let PeerBatch { id: global_id, hops, checksum, accepted_at, .. } = peer_batch;

        let (record, alternate_record) = peer_batch.dedup_record_names(&self.config.node);
        let arrival = self.table_cache.seq_records.record_unless_duplicate(
            self.tx,
            [&record, &alternate_record],
            global_id,
            *checksum,
            *accepted_at,
        )?;
        if arrival == DedupOutcome::Duplicate {
            tracing::debug!(
                number = global_id.to_public_string(),
                from = &*peer_batch.sent_by,
                "duplicate batch ignored"
            );
            return Ok(PeerBatchOutcome::Duplicate);
        }

        self.switch_shard_lines_lane(peer_batch.lane)?;

        let first_row = self.effects.next_id;
        match &peer_batch.stored_as {
            _ if let Some(database) = DatabaseTag::from_epoch(global_id.epoch)
                && self.config.links.iter().any(|link| link.database.is_some()) =>
            {
                self.append_replay_for_database(peer_batch, database)?;
            }
            PeerBatchStorage::Unchanged(sealed) if arrival == DedupOutcome::New => {
                let identity = BatchIdentity {
                    identity_id: QueueAndOriginTables::find_or_insert_identity(
                        self.tx,
                        &global_id.origin,
                        global_id.epoch,
                    )?,
                    origin: Arc::clone(&global_id.origin),
                    epoch: global_id.epoch,
                    seq: global_id.seq,
                    hops: Some(hops.as_str()),
                    original_id: None,
                    lane: peer_batch.lane,
                };
                self.append_batch(sealed, identity)?;
            }
            _ => self.append_renumbered(peer_batch)?,
        }

        self.record_arrival_lane(first_row, peer_batch.lane);
        Ok(PeerBatchOutcome::New)
    }

    /// Like [`Self::append_renumbered`], only for the links to `database`. Invalid lines became dead letters when they
    /// first arrived.
    fn append_replay_for_database(
        &mut self,
        peer_batch: &PeerBatch,
        database: DatabaseTag,
    ) -> Result<(), rusqlite::Error> {
        let PeerBatch { id, hops, lane, .. } = peer_batch;
        self.seq_records.add(SeqSetName::Renumbered, id.epoch, [id.seq]);
        let original_id = id.to_string();

        // The cache would offer a batch to all links of its link set.
        self.effects.batches_to_cache = None;
        for sealed in peer_batch.sealed_batches().iter().filter(|sealed| sealed.lines > 0) {
            let links = self.config.links_for_replay(sealed.link_set, database);
            if links.is_empty() {
                continue;
            }

            if sealed.is_to_be_joined {
                self.pending_shard_lines.append_batch_lines(sealed);
                continue;
            }
            let identity = BatchIdentity {
                hops: Some(hops),
                original_id: Some(&original_id),
                lane: *lane,
                ..self.allocate_own_seq(sealed.link_set)?
            };
            self.append_and_count(&links, sealed, identity)?;
        }
        Ok(())
    }

    /// Appends the lines of `peer_batch` under this node's sequence numbers.
    fn append_renumbered(&mut self, peer_batch: &PeerBatch) -> Result<(), rusqlite::Error> {
        let PeerBatch { id: global_id, hops, .. } = peer_batch;
        self.seq_records
            .add(SeqSetName::Renumbered, global_id.epoch, [global_id.seq]);
        tracing::debug!(
            number = global_id.to_public_string(),
            from = &*peer_batch.sent_by,
            "batch renumbered"
        );

        let original_id = global_id.to_string();
        for sealed in peer_batch.sealed_batches() {
            if sealed.is_to_be_joined {
                self.pending_shard_lines.append_batch_lines(sealed);
            } else {
                self.append_with_own_seq(sealed, Some(hops.as_str()), Some(&original_id), peer_batch.lane)?;
            }
        }

        if peer_batch.lost_lines > 0 {
            self.record_loss(&InputLoss {
                reason: DropReason::Refused,
                lines: peer_batch.lost_lines,
                arrived_at: TimeRange::from_instant(peer_batch.arrived_at),
            })?;
        }
        Ok(())
    }

    /// Records a processed message: its send sequence number, and the batches that a consumer has written.
    pub(super) fn record_processed_message(&mut self, message: &ReceivedMessageInfo) {
        let ReceivedMessageInfo { origin, parts, accepted_at, send_seq, .. } = message;
        if !parts.is_empty() {
            let seqs = parts.iter().map(|part| part.seq);
            self.seq_records.add_with_accept_time(
                SeqSetName::Origin(&origin.node),
                origin.epoch,
                seqs,
                *accepted_at,
            );
            self.seq_records.written_batches.extend(parts);
        }

        if let Some(sender) = origin.hops.last()
            && let Some(send_seq) = send_seq
        {
            self.seq_records
                .add(SeqSetName::ProcessedFrom(sender), send_seq.run, [send_seq.number]);
        }
    }

    /// Records a send sequence number that a broker has confirmed for `queue`.
    pub(super) fn record_confirmed_send_seq(&mut self, queue: &str, send_seq: SendSeq) {
        self.seq_records
            .add(SeqSetName::SentTo(queue), send_seq.run, [send_seq.number]);
    }

    /// Deletes the send sequence numbers that are recorded for `queue`.
    pub(super) fn forget_confirmed_send_seqs(&mut self, queue: &str) -> Result<(), rusqlite::Error> {
        self.table_cache
            .seq_records
            .evict_source(self.tx, &SeqSetName::SentTo(queue).to_string())
    }

    /// Records that the rows from `first` onward arrived from other nodes in `lane`.
    fn record_arrival_lane(&mut self, first: BatchRowId, lane: Lane) {
        if lane == Lane::Backlog && first < self.effects.next_id {
            self.effects
                .backlog_lane_rows
                .push(first..=self.effects.next_id.previous());
        }
    }

    /// Appends a batch with this node's next sequence number, and stores its points and dead letters.
    fn append_with_own_seq(
        &mut self,
        sealed: &SealedBatch,
        hops: Option<&str>,
        original_id: Option<&str>,
        lane: Lane,
    ) -> Result<(), rusqlite::Error> {
        if sealed.lines > 0 {
            let identity = self.allocate_own_seq(sealed.link_set)?;
            self.append_batch(sealed, BatchIdentity { hops, original_id, lane, ..identity })?;
        }

        for fragment in &sealed.fragments {
            self.insert_fragment(None, fragment)?;
        }
        for dead_letter in &sealed.dead_letters {
            self.effects.appended_bytes += dead_letter.line.len() as u64;
        }

        if let Some(loss) = self.effects.dead_letters.insert(self.tx, &sealed.dead_letters)?
            && let Some(newest) = sealed.dead_letters.last()
        {
            self.record_loss_at(&loss, newest.rejected_at)?;
        }
        Ok(())
    }

    /// Allocates this node's next sequence number for a batch of `link_set`.
    fn allocate_own_seq(&mut self, link_set: usize) -> Result<BatchIdentity<'static>, rusqlite::Error> {
        let sequence = match self.config.link_sets[link_set].links.first() {
            Some(&link) => usize::from(self.config.links[link].sequence),
            None => 0,
        };
        let identity_id = self.table_cache.names.own_identity_ids[sequence];
        let OriginEpoch { origin, epoch } = self.table_cache.names.look_up_identity(self.tx, identity_id)?;

        let seq = self.effects.next_seqs[sequence];
        self.effects.next_seqs[sequence] += 1;
        Ok(BatchIdentity {
            identity_id,
            origin,
            epoch,
            seq,
            hops: None,
            original_id: None,
            lane: Lane::Fresh,
        })
    }

    /// Appends a batch for its link set, and counts its lines as accepted by the node.
    fn append_batch(
        &mut self,
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        self.append_and_count(&self.config.link_sets[sealed.link_set].links, sealed, identity)
    }

    /// Like [`Self::append_batch`], for these `links`.
    fn append_and_count(
        &mut self,
        links: &[LinkIndex],
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        let accepted = BatchTotals { lines: sealed.original_lines.into(), ..sealed.totals() };
        self.tallies
            .add(LinkRowId::NODE, &identity.origin, TallyAccount::Accepted, accepted);

        for &link in links {
            *self.effects.ingested_bytes.entry(link).or_default() += accepted.estimated_file_bytes();
        }

        self.append_for_links(links, sealed, identity)
    }

    /// Appends a batch and queues it for `links`.
    fn append_for_links(
        &mut self,
        links: &[LinkIndex],
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        let id = self.effects.next_id;
        let is_inline = self.fits_inline(id, sealed.body.len());
        let queue = self.table_cache.names.queue_ids[self.config.link_sets[sealed.link_set].queue];
        batches::insert_batch(self.tx, id, queue, &identity, sealed, is_inline)?;

        tracing::debug!(
            batch = %id,
            number = GlobalBatchId { origin: Arc::clone(&identity.origin), epoch: identity.epoch, seq: identity.seq }.to_public_string(),
            lines = sealed.lines,
            links = ?links.iter().map(|&link| &self.config.links[link].name).collect::<Vec<_>>(),
            "batch appended"
        );

        let amount = sealed.totals();
        self.effects.appended_bytes += (sealed.body.len() as u64).next_multiple_of(PAGE_BYTES);
        for &link in links {
            self.add_to_backlog(self.links[link].id, id, &identity.origin, amount)?;
            self.effects.last_appended[link] = id;
            self.effects.appended_lines.push((link, id, sealed.lines));

            if self.config.links[link].is_ordered_per_site {
                let site = identity
                    .hops
                    .and_then(|hops| hops.split(',').next())
                    .unwrap_or_default();
                self.effects.site_ordered_rows.push(SiteOrderedBatchRef {
                    link,
                    row: id,
                    site: site.to_owned(),
                });
            }
        }

        if let Some(recent) = &mut self.effects.batches_to_cache {
            recent.push(RecentBatch {
                id,
                link_set: sealed.link_set,
                batch: build_outgoing_batch(sealed, identity),
            });
        }

        self.effects.next_id = id.next();
        Ok(())
    }

    /// Whether the body of the new batch `id` is stored in its row. See [`Self::enable_inline_bodies`].
    fn fits_inline(&self, id: BatchRowId, body_bytes: usize) -> bool {
        let Some(oldest) = self.inline_from else { return false };
        match id - oldest {
            0 => body_bytes <= MAX_OLDEST_INLINE_BYTES,
            1..MAX_INLINE_BATCHES => body_bytes <= MAX_INLINE_BYTES,
            _ => false,
        }
    }

    /// Queues batch `id` for `link`, and counts it as accepted.
    fn add_to_backlog(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        origin: &Arc<str>,
        amount: BatchTotals,
    ) -> Result<(), rusqlite::Error> {
        let set_aside_reason = None;
        deliveries::insert_delivery(self.tx, link, Queued, id, set_aside_reason)?;
        self.tallies.add(link, origin, TallyAccount::Accepted, amount);
        self.tallies.add(link, origin, TallyAccount::Backlog, amount);
        Ok(())
    }

    /// Removes the held or unacknowledged delivery of batch `id`. Returns `None` if `link` does not have it in `state`.
    /// The caller must then call [`Self::delete_unreferenced`] or requeue the batch.
    fn remove_held_or_unacked(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        let delivery = self.find_delivery(link, state, id)?;
        if let Some(SameEpochDeliveries { origin, amount, .. }) = &delivery {
            self.tallies.add(
                link,
                origin,
                TallyAccount::from_state(state),
                BatchTotals::default().minus(*amount),
            );
        }

        deliveries::delete_delivery(self.tx, link, state, id)?;
        Ok(delivery)
    }

    /// The delivery of batch `id`, if `link` has it in `state`.
    fn find_delivery(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        Ok(self.deliveries_by_epoch(link, state, &(id..=id))?.pop())
    }

    /// A link's deliveries in `state` within a row range. Consecutive deliveries with the same identity are summed.
    fn deliveries_by_epoch(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
    ) -> Result<Vec<SameEpochDeliveries>, rusqlite::Error> {
        let mut groups: Vec<SameEpochDeliveries> = Vec::new();
        deliveries::visit_deliveries(self.tx, link, state, rows, |delivery| {
            let DeliverySeqAndTotals { identity, seq, first_accepted_at, amount } = delivery;
            if let Some(group) = groups.last_mut()
                && group.identity == identity
            {
                group.amount = group.amount.plus(amount);
                group.seqs.push(seq);
                group.first_accepted_at = group.first_accepted_at.min(first_accepted_at);
            } else {
                let OriginEpoch { origin, epoch } =
                    self.table_cache.names.look_up_identity(self.tx, identity)?;
                groups.push(SameEpochDeliveries {
                    identity,
                    origin,
                    epoch,
                    seqs: vec![seq],
                    first_accepted_at,
                    amount,
                });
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
        from: LinkRowId,
        to: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<(), rusqlite::Error> {
        let Some(SameEpochDeliveries { origin, amount, .. }) = self.withdraw_delivery(from, state, id)?
        else {
            return Ok(());
        };
        tracing::debug!(batch = %id, link = self.link_name(from), to = self.link_name(to), "batch moved");

        if !deliveries::is_undelivered(self.tx, to, id)? {
            self.remove_held_or_unacked(to, Held, id)?;
            self.add_to_backlog(to, id, &origin, amount)?;
        }
        Ok(())
    }

    /// Removes batch `id`, which is in `state`, from `link`, as if the link had never accepted it.
    fn withdraw_delivery(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        self.effects.batches_to_cache = None;
        let Some(delivery) = self.find_delivery(link, state, id)? else {
            return Ok(None);
        };

        self.try_prevent_send(link, id);
        deliveries::delete_delivery(self.tx, link, state, id)?;

        for account in [TallyAccount::Accepted, TallyAccount::from_state(state)] {
            self.tallies
                .add(link, &delivery.origin, account, BatchTotals::default().minus(delivery.amount));
        }
        Ok(Some(delivery))
    }

    /// The name of a link for the log. `None` if the link is no longer in the topology.
    fn link_name(&self, link: LinkRowId) -> Option<&str> {
        let index = SpoolLink::index_of(self.links, link)?;
        Some(&self.config.links[index].name)
    }

    /// Prevents `link` from sending batch `id`, even from memory. Returns false if it is already in flight.
    fn try_prevent_send(&self, link: LinkRowId, id: BatchRowId) -> bool {
        match SpoolLink::index_of(self.links, link) {
            Some(index) => self.links[index].leases.try_recall(id),
            // A link that is no longer in the topology sends nothing.
            None => true,
        }
    }
}

/// The batch to send for a row.
fn build_outgoing_batch(sealed: &SealedBatch, identity: BatchIdentity<'_>) -> Batch {
    let origin = BatchOrigin {
        node: identity.origin,
        epoch: identity.epoch,
        hops: batches::parse_hops(identity.hops),
        lane: identity.lane,
        is_unawaited: sealed.is_unawaited,
        pace: None,
    };
    let part = BatchPart {
        seq: identity.seq,
        lines: sealed.lines,
        raw_bytes: sealed.raw_bytes,
        body: sealed.body.clone(),
        plain: sealed.plain.clone(),
    };

    Batch {
        origin: Some(origin),
        encoding: sealed.encoding,
        parts: vec![part],
        accepted_ms: sealed.accepted_at.first.0..=sealed.accepted_at.last.0,
    }
}
