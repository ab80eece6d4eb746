//! Compacts queued and unacknowledged batches into [blocks](crate::block), and [some held ones](held).
//!
//! All batches in a block belong to the same links, so they leave together and a link never decodes another link's
//! batches. Each transaction replaces some batch bodies with a segment. It takes a few milliseconds and alternates with
//! commands. Normally compaction is rate-limited and skips recent batches. When space is low, the budget lifts both
//! restrictions. After a restart, a reload or an error, new blocks are started.

mod held;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use forwarder::WallTime;
use held::HeldBatchSelector;
use rusqlite::Connection;

use crate::block::{BlockWriter, MAX_SEGMENTS_PER_BLOCK, SegmentContents};
use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::space::budget::SpoolWritePurpose;
use crate::store::Store;
use crate::tables::bodies::{self, BatchBodyReadersByLane};
use crate::tables::compaction::{self, BodyToCompact, CompactionCandidate};
use crate::tables::{segments, tally};
use crate::{BatchTotals, Spool, SpoolError};

const MIB: u64 = 1024 * 1024;
/// A batch is compacted after it has been queued for this many ticks.
const COMPACTION_DELAY_TICKS: usize = 10;
/// A block has stopped draining if none of its batches was deleted for more than this many ticks.
const DRAIN_TIMEOUT_TICKS: usize = 10;
/// Fixed overhead per batch, in bytes. The cost of compacting a batch is its content length plus this overhead.
const BATCH_OVERHEAD_COST: u64 = 1024;
/// The cost of scanning one batch row.
const BATCH_SCAN_COST: u64 = BATCH_OVERHEAD_COST / 8;
/// A group is due at this cost. A segment below half this cost would leave much of its page empty.
const MIN_SEGMENT_COST: u64 = MIB / 4;
/// A segment is closed at this cost, so that it delays commits by only a few milliseconds.
const MAX_SEGMENT_COST: u64 = MIB / 4 * 3;
/// Compaction budget per tick: about 200,000 metrics.
const MAX_COST_PER_TICK: u64 = 16 * MIB;
/// Compaction pauses after a tick in which more metrics than this were accepted or delivered, to leave the spool thread
/// free for that traffic.
const BUSY_LINES_PER_TICK: i64 = 500_000;
/// A block is closed at this cost, which equals eight scrapes of 200,000 remote write series.
const MAX_BLOCK_COST: u64 = 192 * MIB;
/// A block is closed at this size, or when the blocks of all groups reach their share of `max_size`. Its pages are
/// freed only when its last batch is deleted.
const MAX_BLOCK_BYTES: u64 = 8 * MIB;
/// Maximum span of acceptance times from a block's first segment to its last, because corruption may destroy a whole
/// block.
const MAX_BLOCK_TIME_SPAN: Duration = Duration::from_secs(600);
/// A block is closed after this many ticks without a new segment. There is one tick per second.
const MAX_BLOCK_IDLE_TICKS: u64 = MAX_BLOCK_TIME_SPAN.as_secs();
/// Memory budget for the series dictionaries of all open blocks. Compaction gets whatever the readers are not using.
const MAX_TOTAL_DICTIONARY_BYTES: usize = 32 * 1024 * 1024;
/// A body compresses to less than a quarter of its content size.
const BODY_COMPRESSION_RATIO: u64 = 4;

/// Links in ascending order.
type SortedLinkIds = Vec<LinkRowId>;

/// Tracks compaction progress.
#[derive(Default)]
pub(crate) struct Compactor {
    /// The newest batch at each recent tick, oldest tick first.
    newest_batch_per_tick: VecDeque<BatchRowId>,
    /// Batches up to this one have waited long enough.
    last_eligible: BatchRowId,
    /// Batches up to this one are compacted, assigned to a group, or skipped.
    last_scanned: BatchRowId,
    /// The remaining compaction budget for this tick.
    tick_budget: u64,
    min_segment_cost: u64,
    /// Total lines accepted or delivered as of the last tick.
    traffic_lines: i64,
    groups: BTreeMap<SortedLinkIds, CompactionGroup>,
    held: HeldBatchSelector,
    /// The block that was last checked for set-aside batches.
    last_inspected: BatchRowId,
    /// Blocks from which batches were recently deleted, with the number of ticks since then.
    draining_blocks: BTreeMap<BatchRowId, usize>,
    /// A nearly empty block whose batches are getting separate bodies again, and the batches that remain.
    expanding: Option<(BatchRowId, VecDeque<BatchRowId>)>,
    /// The first batch that may have been skipped, because it was held or set aside, or an earlier process did not
    /// finish.
    first_skipped: Option<BatchRowId>,
    /// Bytes of deleted batches, per block.
    dead_bytes: BTreeMap<BatchRowId, u64>,
    /// The batches that this compactor has compacted, with their new size.
    pub(crate) compacted: BatchTotals,
}

/// Batches that are queued or held for the same links.
#[derive(Default)]
struct CompactionGroup {
    /// The id and cost of each batch for the next segments. `cost` is their sum.
    pending: VecDeque<(BatchRowId, u64)>,
    cost: u64,
    block: Option<OpenCompactionBlock>,
}

/// A block that is open for more segments.
struct OpenCompactionBlock {
    writer: BlockWriter,
    /// When the last batch of its first segment was accepted.
    started_at: WallTime,
    cost: u64,
    bytes: u64,
    idle_ticks: u64,
}

/// The batches for one segment.
#[derive(Default)]
struct BatchesToCompact {
    contents: SegmentContents,
    /// The id and cost of each batch. `cost` is their sum.
    batches: Vec<(BatchRowId, u64)>,
    cost: u64,
    lines: i64,
    /// When the last of them was accepted.
    accepted_at: WallTime,
}

impl Compactor {
    /// Resumes after the newest block in `db`.
    pub(crate) fn new(db: &Connection) -> Result<Self, rusqlite::Error> {
        // A corrupt page must not fail startup here. The link detects it later.
        let dead_bytes = segments::dead_bytes_in_head_blocks(db)
            .unwrap_or_default()
            .into_iter()
            .collect();
        Ok(Self {
            last_scanned: segments::last_block(db)?,
            min_segment_cost: MIN_SEGMENT_COST,
            dead_bytes,
            first_skipped: Some(BatchRowId::FIRST),
            ..Self::default()
        })
    }

    /// Records that `bytes` of batches were deleted from `block`, which still has other batches.
    pub(crate) fn on_batches_deleted(&mut self, block: BatchRowId, bytes: u64) {
        self.draining_blocks.insert(block, 0);

        let dead_bytes = self.dead_bytes.entry(block).or_default();
        *dead_bytes = dead_bytes.saturating_add(bytes).min(MAX_BLOCK_BYTES);
    }

    /// Forgets `block`, which was deleted with its last batch.
    pub(crate) fn on_block_deleted(&mut self, block: BatchRowId) {
        self.draining_blocks.remove(&block);
        self.dead_bytes.remove(&block);
        self.expanding.take_if(|(id, _)| *id == block);
        self.close_block(block);
    }

    /// Stops adding segments to `block`.
    fn close_block(&mut self, block: BatchRowId) {
        for group in self.groups.values_mut() {
            group
                .block
                .take_if(|open_block| open_block.writer.reader.block == block);
        }
    }

    /// Bytes that each block still uses for deleted batches.
    pub(crate) fn dead_bytes_per_block(&self) -> impl Iterator<Item = u64> + Clone {
        self.dead_bytes.values().copied()
    }

    /// Records that batches from `first` onward may have been skipped. They are scanned again once space is low.
    pub(crate) fn schedule_rescan_from(&mut self, first: BatchRowId) {
        if self.first_skipped.is_none_or(|current| first < current) {
            self.first_skipped = Some(first);
        }
    }

    /// Whether batch `id` is old enough to have been compacted by this process.
    pub(crate) fn is_eligible(&self, id: BatchRowId) -> bool {
        id <= self.last_eligible
    }

    /// Makes all batches up to `last` eligible, and lifts the rate limit until the next tick.
    fn lift_age_and_rate_limits(&mut self, last: BatchRowId) {
        self.last_eligible = last;
        self.tick_budget = u64::MAX;
        self.rescan_skipped_batches();
    }

    /// Goes back to the first batch that may have been skipped, and includes the held batches.
    fn rescan_skipped_batches(&mut self) {
        self.held.on_space_shortage();

        let Some(first_skipped) = self.first_skipped.take() else {
            return;
        };
        if first_skipped > self.last_scanned {
            return;
        }

        // The batches of a block must be in id order, so the groups start over.
        let mut rescan_start = first_skipped;
        for group in self.groups.values() {
            if let Some(&(id, _)) = group.pending.front() {
                rescan_start = rescan_start.min(id);
            }
        }
        self.groups.clear();
        self.last_scanned = rescan_start.previous();
    }

    fn has_work(&self) -> bool {
        self.expanding.is_some() || self.last_scanned < self.last_eligible || self.due_group().is_some()
    }

    /// Records a tick. `last` is the newest batch, and `traffic_lines` is the running total of accepted and delivered
    /// lines.
    fn tick(&mut self, last: BatchRowId, traffic_lines: i64) {
        self.newest_batch_per_tick.push_back(last);
        if self.newest_batch_per_tick.len() > COMPACTION_DELAY_TICKS {
            let last_eligible = self.newest_batch_per_tick.pop_front().unwrap_or(BatchRowId::NONE);
            self.last_eligible = self.last_eligible.max(last_eligible);
        }

        let is_busy = traffic_lines.saturating_sub(self.traffic_lines) > BUSY_LINES_PER_TICK;
        self.traffic_lines = traffic_lines;
        self.tick_budget = if is_busy { 0 } else { MAX_COST_PER_TICK };
        self.held.tick();

        // Close idle blocks, and forget the groups that have nothing left.
        for group in self.groups.values_mut() {
            let Some(block) = &mut group.block else { continue };
            block.idle_ticks += 1;
            if block.idle_ticks >= MAX_BLOCK_IDLE_TICKS {
                group.block = None;
            }
        }
        self.groups
            .retain(|_, group| group.block.is_some() || !group.pending.is_empty());
    }

    /// Closes all growing blocks if their series dictionaries use memory that the `readers` need.
    ///
    /// Writing a block and reading one both keep its dictionary in memory. They share one budget, in which the readers
    /// take precedence. Closing a block loses nothing: its segments are already in the file, and the next segment of
    /// its group starts a new block.
    fn close_blocks_if_memory_is_short(&mut self, readers: &BatchBodyReadersByLane) {
        let available_bytes = MAX_TOTAL_DICTIONARY_BYTES.saturating_sub(readers.dictionary_bytes());
        if self.dictionary_bytes() > available_bytes {
            for group in self.groups.values_mut() {
                group.block = None;
            }
        }
    }

    /// Bytes by which the dictionaries of the growing blocks may still grow.
    fn spare_dictionary_bytes(&self, readers: &BatchBodyReadersByLane) -> usize {
        MAX_TOTAL_DICTIONARY_BYTES.saturating_sub(readers.dictionary_bytes() + self.dictionary_bytes())
    }

    /// Memory used by the dictionaries of all growing blocks.
    fn dictionary_bytes(&self) -> usize {
        self.groups.values().map(CompactionGroup::dictionary_bytes).sum()
    }

    /// Assigns the next batches to their groups.
    fn assign_batches_to_groups(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        // Skip ahead to the next batch that has a separate body.
        self.last_scanned = match bodies::next_batch_with_body(db, self.last_scanned)? {
            Some(id) => self.last_eligible.min(id.previous()),
            None => self.last_eligible,
        };

        let batches = compaction::read_compaction_candidates(db, self.last_scanned, self.last_eligible)?;
        let last = batches.last().map_or(self.last_eligible, |batch| batch.id);

        let mut links_by_batch = BTreeMap::<BatchRowId, SortedLinkIds>::new();
        let mut undelivered = BTreeSet::new();
        for (id, link, state) in compaction::compactable_deliveries(db, self.last_scanned, last)? {
            links_by_batch.entry(id).or_default().push(link);
            if state != BatchDeliveryState::Held {
                undelivered.insert(id);
            }
        }

        for CompactionCandidate { id, raw_bytes, is_uncompacted } in batches {
            self.tick_budget = self.tick_budget.saturating_sub(BATCH_SCAN_COST);
            if !is_uncompacted {
                continue;
            }
            let Some(links) = links_by_batch.remove(&id) else {
                continue;
            };

            let cost = BATCH_OVERHEAD_COST + estimate_content_bytes(raw_bytes);
            if undelivered.contains(&id) || self.held.select(cost) {
                self.groups.entry(links).or_default().push(id, cost);
            } else {
                self.schedule_rescan_from(id);
            }
        }

        self.last_scanned = last;
        Ok(())
    }

    /// A group that has enough batches for a segment. Segments are as large as the queued batches allow.
    fn due_group(&self) -> Option<&SortedLinkIds> {
        let min_cost = if self.last_scanned < self.last_eligible {
            MAX_SEGMENT_COST
        } else {
            self.min_segment_cost
        };
        self.groups
            .iter()
            .find(|(_, group)| group.cost >= min_cost)
            .map(|(links, _)| links)
    }
}

/// Estimates a batch's content length from its `raw_bytes` column, which no checksum covers.
fn estimate_content_bytes(raw_bytes: i64) -> u64 {
    raw_bytes.unsigned_abs().min(MAX_SEGMENT_COST)
}

impl CompactionGroup {
    fn push(&mut self, id: BatchRowId, cost: u64) {
        self.pending.push_back((id, cost));
        self.cost += cost;
    }

    /// Memory used by the series dictionary of the group's open block.
    fn dictionary_bytes(&self) -> usize {
        self.block
            .as_ref()
            .map_or(0, |block| block.writer.reserved_dictionary_bytes())
    }

    /// Reads the batches for a segment. Skips batches that are corrupt or no longer queued or held for any of the
    /// `links`.
    fn read_segment_input(
        &mut self,
        db: &Connection,
        links: &[LinkRowId],
        readers: &mut BatchBodyReadersByLane,
    ) -> Result<BatchesToCompact, rusqlite::Error> {
        // Otherwise each query locks and unlocks the file.
        let _read_transaction = db.unchecked_transaction()?;
        let mut input = BatchesToCompact::default();

        while input.cost < MAX_SEGMENT_COST
            && let Some((id, estimated_cost)) = self.pending.pop_front()
        {
            self.cost -= estimated_cost;

            let Some(BodyToCompact { body, accepted_at, lines }) =
                compaction::read_body_to_compact(db, &mut readers.general, links, id)?
            else {
                continue;
            };
            let Some(bytes) = input.contents.push(id, |content| body.append_content(content)) else {
                continue;
            };

            let cost = BATCH_OVERHEAD_COST + bytes as u64;
            input.batches.push((id, cost));
            input.cost += cost;
            input.lines = input.lines.saturating_add(lines);
            input.accepted_at = input.accepted_at.max(accepted_at);
        }
        Ok(input)
    }
}

impl OpenCompactionBlock {
    /// Whether the block can be extended with a segment whose batches were accepted at `accepted_at`.
    fn can_extend(
        &self,
        db: &Connection,
        accepted_at: WallTime,
        max_bytes: u64,
    ) -> Result<bool, rusqlite::Error> {
        let reader = &self.writer.reader;
        let has_capacity = self.cost < MAX_BLOCK_COST
            && self.bytes < max_bytes
            && reader.segment_count < MAX_SEGMENTS_PER_BLOCK;
        let time_window = self.started_at - MAX_BLOCK_TIME_SPAN..self.started_at + MAX_BLOCK_TIME_SPAN;
        if !has_capacity || !time_window.contains(&accepted_at) {
            return Ok(false);
        }

        // The block may have been deleted with its last batch.
        Ok(segments::last_batch_in_block(db, reader.block)? == Some(reader.last))
    }
}

impl Spool {
    /// Compacts all queued batches, regardless of their number and age.
    #[cfg(test)]
    pub(crate) fn compact_all(&mut self) {
        let compactor = &mut self.store.table_cache.compactor;
        compactor.last_eligible = self.store.table_cache.next_id.previous();
        compactor.tick_budget = u64::MAX;
        compactor.min_segment_cost = 1;

        while self.run_background_step(WallTime(0)).unwrap() {}
    }
}

/// Refills the compaction budget, and frees the memory and disk space of old blocks. Call this about once per
/// second.
pub(crate) fn tick_compaction(store: &mut Store) -> Result<(), SpoolError> {
    let traffic_lines = tally::accepted_plus_delivered_lines(&store.db)?;
    store
        .table_cache
        .compactor
        .tick(store.table_cache.next_id.previous(), traffic_lines);
    store.table_cache.body_readers.evict_idle_entries();
    compact_held_if_space_is_short(store)?;

    if let Some(block) = next_expansion_candidate(store)? {
        start_expansion_if_sparse(store, block)?;
    }
    Ok(())
}

/// Starts to compact held batches well before any would have to be evicted.
fn compact_held_if_space_is_short(store: &mut Store) -> Result<(), SpoolError> {
    if store.space.budget.usage.held_bytes == 0 {
        return Ok(());
    }

    // Only the new batches are compacted here. The older ones usually expire before the spool reaches its soft limit.
    let max_size_bytes = store.space.budget.limits.max_size_bytes;
    if store.space.budget.is_low(max_size_bytes / 8) {
        store.table_cache.compactor.held.on_space_shortage();
    }

    // If the disk cannot hold `max_size`, it would run short before the limit says so.
    let possible_bytes = store
        .space
        .disk_bytes_after_shrinking(&store.db)?
        .saturating_add(store.space.budget.usage.pages_bytes);
    if possible_bytes < max_size_bytes {
        store.table_cache.compactor.rescan_skipped_batches();
    }
    Ok(())
}

/// Compacts a slice within the rate limit. Returns whether more work may be ready.
pub(crate) fn compact_within_rate_limit(store: &mut Store) -> Result<bool, SpoolError> {
    let compactor = &mut store.table_cache.compactor;
    compactor.close_blocks_if_memory_is_short(&store.table_cache.body_readers);
    if compactor.tick_budget == 0 || !compactor.has_work() {
        return Ok(false);
    }

    let will_write = compactor.expanding.is_some() || compactor.due_group().is_some();
    if will_write && !store.space.try_reserve_space(&store.db, SpoolWritePurpose::Rewrite) {
        store.table_cache.compactor.tick_budget = 0;
        return Ok(false);
    }

    run_compaction_step(store)?;
    Ok(true)
}

/// Lets compaction include the newest batches, because space is low. Returns whether it has work to do.
pub(crate) fn lift_compaction_limits(store: &mut Store) -> bool {
    // A salvage adds batches behind the compactor.
    if !store.table_cache.salvages.is_empty() {
        return false;
    }

    store
        .table_cache
        .compactor
        .lift_age_and_rate_limits(store.table_cache.next_id.previous());
    store.table_cache.compactor.has_work()
}

/// Continues an expansion, compacts a group that is due, or scans for more batches.
pub(crate) fn run_compaction_step(store: &mut Store) -> Result<(), SpoolError> {
    let compactor = &mut store.table_cache.compactor;
    if let Some((block, batches)) = compactor.expanding.take() {
        return run_expansion_step(store, block, batches);
    }

    compactor.close_blocks_if_memory_is_short(&store.table_cache.body_readers);
    let spare_bytes = compactor.spare_dictionary_bytes(&store.table_cache.body_readers);

    // A limit drops the blocks of all groups together.
    let group_count = compactor.groups.len().max(1) as u64;
    let max_bytes = MAX_BLOCK_BYTES.min(store.space.budget.limits.max_open_blocks_bytes() / group_count);

    let Some(links) = compactor.due_group().cloned() else {
        return Ok(compactor.assign_batches_to_groups(&store.db)?);
    };

    // The group leaves the map while the transaction borrows the spool.
    let mut group = compactor.groups.remove(&links).unwrap_or_default();
    let result = compact_group(store, &links, &mut group, max_bytes, spare_bytes);
    store.table_cache.compactor.groups.insert(links, group);
    result
}

/// Replaces the bodies of the next batches in `group` with a segment, if there are enough. A block is closed at
/// `max_bytes`. Its series dictionary grows by at most `spare_bytes`.
fn compact_group(
    store: &mut Store,
    links: &[LinkRowId],
    group: &mut CompactionGroup,
    max_bytes: u64,
    spare_bytes: usize,
) -> Result<(), SpoolError> {
    let BatchesToCompact { contents, batches, cost, lines, accepted_at } =
        group.read_segment_input(&store.db, links, &mut store.table_cache.body_readers)?;
    let compactor = &mut store.table_cache.compactor;
    compactor.tick_budget = compactor.tick_budget.saturating_sub(cost);

    // Too few of the batches are left, so they wait for more.
    if cost < compactor.min_segment_cost.div_ceil(2) {
        for (id, batch_cost) in batches {
            group.push(id, batch_cost);
        }
        return Ok(());
    }

    let max_dictionary_bytes = spare_bytes + group.dictionary_bytes();
    let mut block = match group.block.take() {
        Some(block) if block.can_extend(&store.db, accepted_at, max_bytes)? => block,
        _ => {
            // An interrupted expansion may have left a block with this id.
            if segments::last_batch_in_block(&store.db, contents.first_batch_id())?.is_some() {
                return Ok(());
            }

            // An expanded block may have had the same id.
            store.table_cache.body_readers.close_block(contents.first_batch_id());
            let writer = BlockWriter::new(contents.first_batch_id());
            OpenCompactionBlock {
                writer,
                started_at: accepted_at,
                cost: 0,
                bytes: 0,
                idle_ticks: 0,
            }
        }
    };

    let max_growth = max_dictionary_bytes - block.writer.reserved_dictionary_bytes();
    let Some(segment) = block.writer.encode_segment(&contents, max_growth) else {
        tracing::warn!(
            batches = batches.len(),
            "compacted batches failed verification, so they stay uncompacted; please report this"
        );
        return Ok(());
    };
    store.transact(|transaction| {
        transaction.replace_bodies_with_segment(&block.writer.reader, &segment, &contents)
    })?;

    // After a failed commit the block stays closed, because its dictionary is ahead of the file.
    block.cost += cost;
    block.bytes += segment.bytes.len() as u64;
    block.idle_ticks = 0;
    group.block = Some(block);

    let compactor = &mut store.table_cache.compactor;
    let amount = BatchTotals {
        batches: (batches.len() as u64).cast_signed(),
        lines,
        bytes: (segment.bytes.len() as u64).cast_signed(),
    };
    compactor.compacted = compactor.compacted.combine_fields(amount, i64::saturating_add);

    store.refresh_usage();
    Ok(())
}

/// The next block that a few batches may be keeping alive: either it has stopped draining, or the spool has
/// set-aside batches.
fn next_expansion_candidate(store: &mut Store) -> Result<Option<BatchRowId>, SpoolError> {
    let Compactor { draining_blocks, last_inspected, expanding, .. } = &mut store.table_cache.compactor;
    if expanding.is_some() || !store.table_cache.salvages.is_empty() {
        return Ok(None);
    }

    for ticks in draining_blocks.values_mut() {
        *ticks += 1;
    }
    if let Some((&block, _)) = draining_blocks
        .iter()
        .find(|(_, ticks)| **ticks > DRAIN_TIMEOUT_TICKS)
    {
        draining_blocks.remove(&block);
        return Ok(Some(block));
    }

    if store.space.budget.usage.set_aside_bytes == 0 {
        return Ok(None);
    }
    let next = segments::next_block(&store.db, *last_inspected)?;
    *last_inspected = next.unwrap_or(BatchRowId::NONE);
    Ok(next)
}

/// Starts to expand the remaining batches of `block` into separate bodies, if that saves space.
fn start_expansion_if_sparse(store: &mut Store, block: BatchRowId) -> Result<(), SpoolError> {
    let batches = compaction::batches_in_block(&store.db, block)?;
    let expanded_bytes: u64 = batches
        .iter()
        .map(|batch| estimate_content_bytes(batch.raw_bytes) / BODY_COMPRESSION_RATIO)
        .sum();
    let block_bytes = segments::block_size_bytes(&store.db, block)?.unsigned_abs();

    if expanded_bytes < block_bytes {
        let ids = batches.into_iter().map(|batch| batch.id).collect();
        store.table_cache.compactor.close_block(block);
        store.table_cache.compactor.expanding = Some((block, ids));
    }
    Ok(())
}

/// Expands the first of `batches`, as far as one segment of `block` contains them.
fn run_expansion_step(
    store: &mut Store,
    block: BatchRowId,
    mut batches: VecDeque<BatchRowId>,
) -> Result<(), SpoolError> {
    let reader = &mut store.table_cache.body_readers.expansion;
    let has_reached_first = match batches.front() {
        Some(&first) => reader.decode_slice_toward(&store.db, block, first)?,
        None => true,
    };

    if has_reached_first {
        let count = 1 + batches
            .iter()
            .skip(1)
            .take_while(|&&id| reader.has_decoded(id))
            .count();
        let ids: Vec<_> = batches.drain(..count.min(batches.len())).collect();
        store.transact(|transaction| transaction.restore_bodies_from_block(block, &ids))?;
        store.refresh_usage();
    }

    store.table_cache.compactor.expanding = if batches.is_empty() {
        None
    } else {
        Some((block, batches))
    };
    Ok(())
}
