//! The changes that one transaction can make to a spool. Every row change also updates the tallies.

mod append;
mod buckets;
mod compacted;
mod deletion;
mod drops;
mod eviction;
mod moves;
mod outcomes;
mod replay;
mod ring;
mod seq_records;
mod unacked;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::{Epoch, WallTime};
use ring::PendingShardLines;
use rusqlite::Connection;
use seq_records::PendingSeqRecords;

use crate::backlog::SpoolLink;
use crate::backlog::recent::RecentBatch;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::store::CachedTableState;
use crate::tables::dead_letters::DeadLetterStore;
use crate::tables::held::ReplayPins;
use crate::tables::losses::DroppedMetrics;
use crate::tables::segments;
use crate::tables::tally::TallyChanges;
use crate::unacked::UnackedBatchChanges;
use crate::{BatchTotals, DeliveryOutcome, SpoolConfig};

pub use buckets::BucketUpdate;
pub(super) use replay::ReplaySeqAllocator;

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

    /// The name of a link for the log. `None` if the link is no longer in the topology.
    fn link_name(&self, link: LinkRowId) -> Option<&str> {
        let index = SpoolLink::index_of(self.links, link)?;
        Some(&self.config.links[index].name)
    }
}
