//! Compacts queued, unacknowledged and held batches into [blocks](crate::block).
//!
//! All batches in a block belong to the same links, so they leave together and a link never decodes another link's
//! batches. Each transaction replaces some batch bodies with a segment. It takes a few milliseconds and alternates with
//! commands. Normally compaction is rate-limited and skips recent batches. When space is low, the budget lifts both
//! restrictions. After a restart, a reload or an error, new blocks are started.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forwarder::Wall;
use rusqlite::Connection;

use crate::block::{BlockWriter, Contents, SEGMENTS_MAX};
use crate::ids::{BatchId, LinkId};
use crate::space::budget::Purpose;
use crate::tables::bodies::{self, BodyReaders};
use crate::tables::{compaction, segments, tally};
use crate::{Spool, SpoolError};

const MIB: u64 = 1024 * 1024;
/// A batch is compacted after it has been queued for this many ticks.
const WAITS_TICKS: usize = 10;
/// Fixed overhead per batch, in bytes. The cost of compacting a batch is its content length plus this overhead.
const BATCH_COST: u64 = 1024;
/// The cost of scanning one batch row.
const BATCH_SCAN_COST: u64 = BATCH_COST / 8;
/// A group is due at this cost. A segment below half this cost would leave much of its page empty.
const SEGMENT_COST_MIN: u64 = MIB / 4;
/// A segment is closed at this cost, so that it delays commits by only a few milliseconds.
const SEGMENT_COST_MAX: u64 = MIB / 4 * 3;
/// Compaction budget per tick: about 200,000 metrics.
const TICK_COST_MAX: u64 = 16 * MIB;
/// Compaction pauses after a tick in which more metrics than this were accepted or delivered, to leave the spool thread
/// free for that traffic.
const BUSY_LINES: i64 = 500_000;
/// A block is closed at this cost, which equals eight scrapes of 200,000 remote write series.
const BLOCK_COST_MAX: u64 = 192 * MIB;
/// A block is closed at this size, or when the blocks of all groups reach their share of `max_size`. Its pages are
/// freed only when its last batch is deleted.
const BLOCK_BYTES_MAX: u64 = 8 * MIB;
/// Maximum span of acceptance times from a block's first segment to its last, because corruption may destroy a whole
/// block.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(600);
/// Memory budget for the series dictionaries of all open blocks. Compaction gets whatever the readers are not using.
const TABLES_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A body compresses to less than a quarter of its content size.
const BODY_COMPRESSION_RATIO: u64 = 4;

/// Links in ascending order.
type Links = Vec<LinkId>;

/// Tracks compaction progress.
#[derive(Default)]
pub(crate) struct Compactor {
    /// The newest batch at each recent tick, oldest tick first.
    ticks: VecDeque<BatchId>,
    /// Batches up to this one have waited long enough.
    until: BatchId,
    /// Batches up to this one are compacted, assigned to a group, or skipped.
    scanned: BatchId,
    /// The remaining compaction budget for this tick.
    allowance: u64,
    segment_cost_min: u64,
    /// Total lines accepted or delivered as of the last tick.
    moved_lines: i64,
    groups: BTreeMap<Links, Group>,
    /// The block that was last checked for set-aside batches.
    swept: BatchId,
    /// Blocks from which batches were recently deleted, with the number of ticks since then.
    thinned: BTreeMap<BatchId, usize>,
    /// A nearly empty block whose batches are getting separate bodies again, and the batches that remain.
    expanding: Option<(BatchId, VecDeque<BatchId>)>,
    /// The first batch that may have been skipped, because it was set aside or an earlier process did not finish.
    skipped_from: Option<BatchId>,
    /// Bytes of deleted batches, per block.
    spent: BTreeMap<BatchId, u64>,
}

/// Batches that are queued or held for the same links.
#[derive(Default)]
struct Group {
    /// The id and cost of each batch for the next segments. `cost` is their sum.
    next: VecDeque<(BatchId, u64)>,
    cost: u64,
    block: Option<GrowingBlock>,
}

/// A block that is open for more segments.
struct GrowingBlock {
    writer: BlockWriter,
    /// When the last batch of its first segment was accepted.
    began: Wall,
    cost: u64,
    bytes: u64,
    idle_ticks: u64,
}

/// The batches for one segment.
#[derive(Default)]
struct Taken {
    contents: Contents,
    /// The id and cost of each batch. `cost` is their sum.
    batches: Vec<(BatchId, u64)>,
    cost: u64,
    /// When the last of them was accepted.
    accepted: Wall,
}

impl Compactor {
    /// Resumes after the newest block in `db`.
    pub(crate) fn new(db: &Connection) -> Result<Self, rusqlite::Error> {
        // A corrupt page must not fail startup here. The link detects it later.
        let dead_bytes = segments::spent(db).unwrap_or_default().into_iter().collect();
        Ok(Self {
            scanned: segments::last_block(db)?,
            segment_cost_min: SEGMENT_COST_MIN,
            spent: dead_bytes,
            skipped_from: Some(BatchId::FIRST),
            ..Self::default()
        })
    }

    /// Records that `bytes` of batches were deleted from `block`, which still has other batches.
    pub(crate) fn on_batches_deleted(&mut self, block: BatchId, bytes: u64) {
        self.thinned.insert(block, 0);

        let dead_bytes = self.spent.entry(block).or_default();
        *dead_bytes = dead_bytes.saturating_add(bytes).min(BLOCK_BYTES_MAX);
    }

    /// Forgets `block`, which was deleted with its last batch.
    pub(crate) fn on_block_deleted(&mut self, block: BatchId) {
        self.thinned.remove(&block);
        self.spent.remove(&block);
        self.expanding.take_if(|(id, _)| *id == block);
        self.close(block);
    }

    /// Stops adding segments to `block`.
    fn close(&mut self, block: BatchId) {
        for group in self.groups.values_mut() {
            group.block.take_if(|open_block| open_block.writer.reader.block == block);
        }
    }

    /// Bytes that each block still uses for deleted batches.
    pub(crate) fn spent(&self) -> impl Iterator<Item = u64> + Clone {
        self.spent.values().copied()
    }

    /// Records that batches from `first` onward may have been skipped. They are scanned again once space is low.
    pub(crate) fn rescan_from(&mut self, first: BatchId) {
        if self.skipped_from.is_none_or(|current| first < current) {
            self.skipped_from = Some(first);
        }
    }

    /// Whether batch `id` is old enough to have been compacted by this process.
    pub(crate) fn has_reached(&self, id: BatchId) -> bool {
        id <= self.until
    }

    /// Makes all batches up to `last` eligible, and lifts the rate limit until the next tick.
    fn hurry(&mut self, last: BatchId) {
        self.until = last;
        self.allowance = u64::MAX;

        let Some(first_skipped) = self.skipped_from.take() else { return };
        if first_skipped > self.scanned {
            return;
        }

        // The batches of a block must be in id order, so the groups start over.
        let mut rescan_start = first_skipped;
        for group in self.groups.values() {
            if let Some(&(id, _)) = group.next.front() {
                rescan_start = rescan_start.min(id);
            }
        }
        self.groups.clear();
        self.scanned = rescan_start.previous();
    }

    fn has_work(&self) -> bool {
        self.expanding.is_some() || self.scanned < self.until || self.due().is_some()
    }

    /// Records a tick. `last` is the newest batch, and `traffic_lines` is the running total of accepted and delivered
    /// lines.
    fn tick(&mut self, last: BatchId, traffic_lines: i64) {
        self.ticks.push_back(last);
        if self.ticks.len() > WAITS_TICKS {
            let last_eligible = self.ticks.pop_front().unwrap_or(BatchId::NONE);
            self.until = self.until.max(last_eligible);
        }

        let is_busy = traffic_lines.saturating_sub(self.moved_lines) > BUSY_LINES;
        self.moved_lines = traffic_lines;
        self.allowance = if is_busy { 0 } else { TICK_COST_MAX };

        // Close idle blocks, and forget the groups that have nothing left.
        for group in self.groups.values_mut() {
            let Some(block) = &mut group.block else { continue };
            block.idle_ticks += 1;
            if block.idle_ticks >= BLOCK_TIME_MAX.as_secs() {
                group.block = None;
            }
        }
        self.groups.retain(|_, group| group.block.is_some() || !group.next.is_empty());
    }

    /// Memory still available for series dictionaries. Closes all growing blocks if `readers` need their memory.
    fn spare_table_bytes(&mut self, readers: &BodyReaders) -> usize {
        let available_bytes = TABLES_BYTES_MAX.saturating_sub(readers.table_bytes());
        let used_bytes: usize = self.groups.values().map(Group::dictionary_bytes).sum();
        if used_bytes <= available_bytes {
            return available_bytes - used_bytes;
        }

        for group in self.groups.values_mut() {
            group.block = None;
        }
        available_bytes
    }

    /// Assigns the next batches to their groups.
    fn scan(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        // Skip ahead to the next batch that has a separate body.
        self.scanned = match bodies::next(db, self.scanned)? {
            Some(id) => self.until.min(id.previous()),
            None => self.until,
        };

        let batches = compaction::scan(db, self.scanned, self.until)?;
        let last = batches.last().map_or(self.until, |&(id, ..)| id);

        let mut links_by_batch = BTreeMap::<BatchId, Links>::new();
        for (id, link) in compaction::compactable(db, self.scanned, last)? {
            links_by_batch.entry(id).or_default().push(link);
        }

        for (id, raw_bytes, is_uncompacted) in batches {
            if is_uncompacted && let Some(links) = links_by_batch.remove(&id) {
                self.groups.entry(links).or_default().push(id, BATCH_COST + estimate(raw_bytes));
            }
            self.allowance = self.allowance.saturating_sub(BATCH_SCAN_COST);
        }

        self.scanned = last;
        Ok(())
    }

    /// A group that has enough batches for a segment. Segments are as large as the queued batches allow.
    fn due(&self) -> Option<&Links> {
        let min_cost = if self.scanned < self.until { SEGMENT_COST_MAX } else { self.segment_cost_min };
        self.groups.iter().find(|(_, group)| group.cost >= min_cost).map(|(links, _)| links)
    }
}

/// Estimates a batch's content length from its `raw_bytes` column, which no checksum covers.
fn estimate(raw_bytes: i64) -> u64 {
    raw_bytes.unsigned_abs().min(SEGMENT_COST_MAX)
}

impl Group {
    fn push(&mut self, id: BatchId, cost: u64) {
        self.next.push_back((id, cost));
        self.cost += cost;
    }

    /// Memory used by the series dictionary of the group's open block.
    fn dictionary_bytes(&self) -> usize {
        self.block.as_ref().map_or(0, |block| block.writer.table_bytes())
    }

    /// Reads the batches for a segment. Skips batches that are corrupt or no longer queued or held for any of the `links`.
    fn take(
        &mut self,
        db: &Connection,
        links: &[LinkId],
        readers: &mut BodyReaders,
    ) -> Result<Taken, rusqlite::Error> {
        // Otherwise each query locks and unlocks the file.
        let _read_transaction = db.unchecked_transaction()?;
        let mut input = Taken::default();

        while input.cost < SEGMENT_COST_MAX
            && let Some((id, estimated_cost)) = self.next.pop_front()
        {
            self.cost -= estimated_cost;

            let Some((body, accepted_at)) = compaction::read_body(db, &mut readers.other, links, id)? else {
                continue;
            };
            let Some(bytes) = input.contents.push(id, |content| body.append_content(content)) else {
                continue;
            };

            let cost = BATCH_COST + bytes as u64;
            input.batches.push((id, cost));
            input.cost += cost;
            input.accepted = input.accepted.max(accepted_at);
        }
        Ok(input)
    }
}

impl GrowingBlock {
    /// Whether the block can be extended with a segment whose batches were accepted at `accepted_at`.
    fn takes(&self, db: &Connection, accepted_at: Wall, max_bytes: u64) -> Result<bool, rusqlite::Error> {
        let reader = &self.writer.reader;
        let has_capacity =
            self.cost < BLOCK_COST_MAX && self.bytes < max_bytes && reader.segments < SEGMENTS_MAX;
        let time_window = self.began - BLOCK_TIME_MAX..self.began + BLOCK_TIME_MAX;
        if !has_capacity || !time_window.contains(&accepted_at) {
            return Ok(false);
        }

        // The block may have been deleted with its last batch.
        Ok(segments::last_batch(db, reader.block)? == Some(reader.last))
    }
}

impl Spool {
    /// Refills the compaction budget, and frees the memory and disk space of old blocks. Call this about once per
    /// second.
    pub(crate) fn tick_compaction(&mut self) -> Result<(), SpoolError> {
        let traffic_lines = tally::moved_lines(&self.db)?;
        self.records.compactor.tick(self.records.next_id.previous(), traffic_lines);
        self.records.readers.tick();

        if let Some(block) = self.next_to_inspect()? {
            self.expand_if_thin(block)?;
        }
        Ok(())
    }

    /// Compacts a slice within the rate limit. Returns whether more work may be ready.
    pub(super) fn compact(&mut self) -> Result<bool, SpoolError> {
        let compactor = &mut self.records.compactor;
        compactor.spare_table_bytes(&self.records.readers);
        if compactor.allowance == 0 || !compactor.has_work() {
            return Ok(false);
        }

        let will_write = compactor.expanding.is_some() || compactor.due().is_some();
        if will_write && !self.may_write(Purpose::Rewrite) {
            self.records.compactor.allowance = 0;
            return Ok(false);
        }

        self.compact_a_slice()?;
        Ok(true)
    }

    /// Lets compaction include the newest batches, because space is low. Returns whether it has work to do.
    pub(crate) fn hurry_compaction(&mut self) -> bool {
        // A salvage adds batches behind the compactor.
        if !self.records.salvages.is_empty() {
            return false;
        }

        self.records.compactor.hurry(self.records.next_id.previous());
        self.records.compactor.has_work()
    }

    /// Continues an expansion, compacts a group that is due, or scans for more batches.
    pub(crate) fn compact_a_slice(&mut self) -> Result<(), SpoolError> {
        let compactor = &mut self.records.compactor;
        if let Some((block, batches)) = compactor.expanding.take() {
            return self.expand_a_slice(block, batches);
        }

        let spare_bytes = compactor.spare_table_bytes(&self.records.readers);

        // A limit drops the blocks of all groups together.
        let group_count = compactor.groups.len().max(1) as u64;
        let max_bytes = BLOCK_BYTES_MAX.min(self.budget.limits.blocks_bytes() / group_count);

        let Some(links) = compactor.due().cloned() else {
            return Ok(compactor.scan(&self.db)?);
        };

        // The group leaves the map while the transaction borrows the spool.
        let mut group = compactor.groups.remove(&links).unwrap_or_default();
        let result = self.compact_group(&links, &mut group, max_bytes, spare_bytes);
        self.records.compactor.groups.insert(links, group);
        result
    }

    /// Replaces the bodies of the next batches in `group` with a segment, if there are enough. A block is closed at
    /// `max_bytes`. Its series dictionary grows by at most `spare_bytes`.
    fn compact_group(
        &mut self,
        links: &[LinkId],
        group: &mut Group,
        max_bytes: u64,
        spare_bytes: usize,
    ) -> Result<(), SpoolError> {
        let Taken { contents, batches, cost, accepted: accepted_at } =
            group.take(&self.db, links, &mut self.records.readers)?;
        let compactor = &mut self.records.compactor;
        compactor.allowance = compactor.allowance.saturating_sub(cost);

        // Too few of the batches are left, so they wait for more.
        if cost < compactor.segment_cost_min.div_ceil(2) {
            for (id, batch_cost) in batches {
                group.push(id, batch_cost);
            }
            return Ok(());
        }

        let max_dictionary_bytes = spare_bytes + group.dictionary_bytes();
        let mut block = match group.block.take() {
            Some(block) if block.takes(&self.db, accepted_at, max_bytes)? => block,
            _ => {
                // An interrupted expansion may have left a block with this id.
                if segments::last_batch(&self.db, contents.first())?.is_some() {
                    return Ok(());
                }

                // An expanded block may have had the same id.
                self.records.readers.forget(contents.first());
                let writer = BlockWriter::new(contents.first());
                GrowingBlock { writer, began: accepted_at, cost: 0, bytes: 0, idle_ticks: 0 }
            }
        };

        let max_growth = max_dictionary_bytes - block.writer.table_bytes();
        let Some(segment) = block.writer.write(&contents, max_growth) else {
            tracing::warn!(
                batches = batches.len(),
                "compacted batches failed verification, so they stay uncompacted; please report this"
            );
            return Ok(());
        };
        self.transact(|transaction| transaction.compact(&block.writer.reader, &segment, &contents))?;

        // After a failed commit the block stays closed, because its dictionary is ahead of the file.
        block.cost += cost;
        block.bytes += segment.bytes.len() as u64;
        block.idle_ticks = 0;
        group.block = Some(block);

        self.measure();
        Ok(())
    }

    /// The next block that a few batches may be keeping alive: either it has stopped draining, or the spool has
    /// set-aside batches.
    fn next_to_inspect(&mut self) -> Result<Option<BatchId>, SpoolError> {
        let Compactor { thinned: draining_blocks, swept: last_inspected, expanding, .. } =
            &mut self.records.compactor;
        if expanding.is_some() || !self.records.salvages.is_empty() {
            return Ok(None);
        }

        for ticks in draining_blocks.values_mut() {
            *ticks += 1;
        }
        if let Some((&block, _)) = draining_blocks.iter().find(|(_, ticks)| **ticks > WAITS_TICKS) {
            draining_blocks.remove(&block);
            return Ok(Some(block));
        }

        if self.budget.usage.set_aside_bytes == 0 {
            return Ok(None);
        }
        let next = segments::next_block(&self.db, *last_inspected)?;
        *last_inspected = next.unwrap_or(BatchId::NONE);
        Ok(next)
    }

    /// Starts to expand the remaining batches of `block` into separate bodies, if that saves space.
    fn expand_if_thin(&mut self, block: BatchId) -> Result<(), SpoolError> {
        let batches = compaction::batches_of(&self.db, block)?;
        let expanded_bytes: u64 =
            batches.iter().map(|&(_, raw_bytes)| estimate(raw_bytes) / BODY_COMPRESSION_RATIO).sum();
        let block_bytes = segments::bytes(&self.db, block)?.unsigned_abs();

        if expanded_bytes < block_bytes {
            let ids = batches.into_iter().map(|(id, _)| id).collect();
            self.records.compactor.close(block);
            self.records.compactor.expanding = Some((block, ids));
        }
        Ok(())
    }

    /// Expands the first of `batches`, as far as one segment of `block` contains them.
    fn expand_a_slice(&mut self, block: BatchId, mut batches: VecDeque<BatchId>) -> Result<(), SpoolError> {
        let reader = &mut self.records.readers.expansion;
        let has_reached_first = match batches.front() {
            Some(&first) => reader.approach(&self.db, block, first)?,
            None => true,
        };

        if has_reached_first {
            let count = 1 + batches.iter().skip(1).take_while(|&&id| reader.has_decoded(id)).count();
            let ids: Vec<_> = batches.drain(..count.min(batches.len())).collect();
            self.transact(|transaction| transaction.expand(block, &ids))?;
            self.measure();
        }

        self.records.compactor.expanding = if batches.is_empty() { None } else { Some((block, batches)) };
        Ok(())
    }

    /// Compacts all queued batches, regardless of their number and age.
    #[cfg(test)]
    pub(crate) fn compact_all(&mut self) {
        let compactor = &mut self.records.compactor;
        compactor.until = self.records.next_id.previous();
        compactor.allowance = u64::MAX;
        compactor.segment_cost_min = 1;

        while self.work_a_slice(Wall(0)).unwrap() {}
    }
}
