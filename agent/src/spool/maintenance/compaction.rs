//! Packs the batches that have waited a while into [blocks](crate::spool::block).
//!
//! The batches of a block wait for the same links. So they leave together, and a link decodes no batches of others. One
//! transaction swaps the bodies of some batches for their segments. It takes a few milliseconds, and takes turns with commands.
//! Packing only saves room. After a start, a reload or an error, some batches keep their bodies, and new blocks begin.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use forwarder::Wall;
use rusqlite::{Connection, OptionalExtension, params};

use crate::spool::block::{BlockWriter, Contents, SEGMENTS_MAX, Segment};
use crate::spool::sqlite::all_rows;
use crate::spool::tables::bodies::BodyReaders;
use crate::spool::tables::segments;
use crate::spool::transaction::Merge;
use crate::spool::{Spool, SpoolError};

const MIB: u64 = 1024 * 1024;
/// A batch is packed after it has waited for this many ticks.
const WAITS_TICKS: usize = 10;
/// The work for a batch is that for its content, and for this many bytes more. Their sum is its cost.
const BATCH_COST: u64 = 1024;
/// A group is due at this cost. A segment with less than half of it would leave much of its page empty.
const SEGMENT_COST_MIN: u64 = MIB / 4;
/// A segment ends at this cost, so that commits wait only a few milliseconds for it.
const SEGMENT_COST_MAX: u64 = MIB / 4 * 3;
/// So many groups with small segments may share a transaction. That transaction takes up to three times as long as a full segment.
const NEIGHBOURS: usize = 6;
/// The cost that is packed after one tick at most: about 200,000 metrics.
const TICK_COST_MAX: u64 = 16 * MIB;
/// Nothing is packed after a tick in which more metrics have come or left. The spool's thread is needed for these.
const BUSY_LINES: i64 = 500_000;
/// A block ends at this cost. That is eight rounds of 200,000 series of remote write.
const BLOCK_COST_MAX: u64 = 192 * MIB;
/// A block ends at this size, or when the blocks of all groups have their share of `max_size`. Its pages are free only after its last batch.
const BLOCK_BYTES_MAX: u64 = 8 * MIB;
/// A block takes no segment whose batches were accepted this much later than its first ones. Damage may cost a whole block.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(600);
/// The memory for the tables of series of all open blocks. Packing gets the part that readers leave.
const TABLES_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The next batches between two rows, with the length of their content. The last column tells whether one has no block.
const SCAN: &str =
    "SELECT id, raw_bytes, block IS NULL FROM batch WHERE id > ?1 AND id <= ?2 ORDER BY id LIMIT 256";
/// The batches that wait between two rows, each with the row of its link.
const WAITING: &str = "
    SELECT batch, link.id FROM link CROSS JOIN delivery
    WHERE delivery.link = link.id AND state = 0 AND batch > ?1 AND batch <= ?2 ORDER BY link.id";
/// A batch that still waits for a link. The first columns are those of `BodyReader::of_row`.
const STILL_WAITING: &str = "
    SELECT id, encoding, checksum, block, bytes, accepted_last_ms FROM delivery CROSS JOIN batch CROSS JOIN body USING (id)
    WHERE link = ?1 AND state = 0 AND delivery.batch = ?2 AND id = ?2";
/// The batches of a block up to its last one, with the length of their content.
const OF_BLOCK: &str =
    "SELECT id, raw_bytes FROM batch WHERE id BETWEEN ?1 AND ?2 AND block = ?1 ORDER BY id";

/// The rows of some links, in ascending order.
type Links = Vec<i64>;

/// Knows how far the backlog is packed.
#[derive(Default)]
pub(in crate::spool) struct Compactor {
    /// The last batch at each of the latest ticks, oldest first.
    ticks: VecDeque<i64>,
    /// Batches up to this one have waited long enough.
    until: i64,
    /// Batches up to this one are packed, in a group, or left as they are.
    scanned: i64,
    /// The cost that may still be packed before the next tick.
    allowance: u64,
    segment_cost_min: u64,
    /// The lines that had come or left until the last tick.
    moved_lines: i64,
    groups: BTreeMap<Links, Group>,
    /// The block that was last checked for set-aside batches.
    swept: i64,
    /// The blocks of which batches have left lately, with the ticks since then.
    thinned: BTreeMap<i64, usize>,
    /// By block, the bytes of its batches that have left.
    spent: BTreeMap<i64, u64>,
}

/// Batches that wait for the same links.
#[derive(Default)]
struct Group {
    /// The id and the cost of the batches for the next segments, and the sum of the costs.
    next: VecDeque<(i64, u64)>,
    cost: u64,
    block: Option<GrowingBlock>,
}

/// A block that takes further segments.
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
    /// The id and the cost of each, and the sum of the costs.
    batches: Vec<(i64, u64)>,
    cost: u64,
    /// When the last of them was accepted.
    accepted: Wall,
}

/// A segment that is ready to replace the bodies of its batches.
struct Swap {
    merges: Vec<Merge>,
    contents: Contents,
    segment: Segment,
    /// The group gets this block back only after the commit.
    block: GrowingBlock,
}

impl Compactor {
    /// Goes on behind the newest block of `db`.
    pub(in crate::spool) fn new(db: &Connection) -> Result<Self, rusqlite::Error> {
        // A damaged page must not fail the start here. The link finds it later.
        let spent = segments::spent(db).unwrap_or_default().into_iter().collect();
        Ok(Self {
            scanned: segments::last_block(db)?,
            segment_cost_min: SEGMENT_COST_MIN,
            spent,
            ..Self::default()
        })
    }

    /// Notes that batches with so many `bytes` have left `block`. `None`: the block is gone with them.
    pub(in crate::spool) fn note_thinned(&mut self, block: i64, bytes: Option<u64>) {
        self.thinned.remove(&block);
        let before = self.spent.remove(&block).unwrap_or(0);
        if let Some(bytes) = bytes {
            self.thinned.insert(block, 0);
            self.spent.insert(block, before.saturating_add(bytes).min(BLOCK_BYTES_MAX));
        } else {
            for group in self.groups.values_mut() {
                group.block.take_if(|growing| growing.writer.reader.block == block);
            }
        }
    }

    /// The bytes that blocks still take for batches that have left.
    pub(in crate::spool) fn spent_bytes(&self) -> u64 {
        self.spent.values().sum()
    }

    /// Notes a tick at which batch `last` is the newest one, and `moved_lines` have ever come or left.
    fn tick(&mut self, last: i64, moved_lines: i64) {
        self.ticks.push_back(last);
        if self.ticks.len() > WAITS_TICKS {
            self.until = self.ticks.pop_front().unwrap_or(0);
        }
        let moved = moved_lines.saturating_sub(std::mem::replace(&mut self.moved_lines, moved_lines));
        self.allowance = if moved > BUSY_LINES { 0 } else { TICK_COST_MAX };
        self.groups.retain(|_, group| {
            group.block.iter_mut().for_each(|block| block.idle_ticks += 1);
            group.block.take_if(|block| block.idle_ticks >= BLOCK_TIME_MAX.as_secs());
            group.block.is_some() || !group.next.is_empty()
        });
    }

    /// The memory that the tables of series may still take. Ends all blocks if `readers` need their memory.
    fn spare_table_bytes(&mut self, readers: &BodyReaders) -> usize {
        let left = TABLES_BYTES_MAX.saturating_sub(readers.table_bytes());
        let blocks = self.groups.values().flat_map(|group| &group.block);
        left.checked_sub(blocks.map(|block| block.writer.table_bytes()).sum()).unwrap_or_else(|| {
            self.groups.values_mut().for_each(|group| group.block = None);
            left
        })
    }

    /// Sorts the next batches into their groups.
    fn scan(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        let batches: Vec<(i64, i64, bool)> = all_rows(db, SCAN, [self.scanned, self.until])?;
        let last = batches.last().map_or(self.until, |&(id, ..)| id);
        let mut waiting = BTreeMap::<i64, Links>::new();
        for (id, link) in all_rows(db, WAITING, [self.scanned, last])? {
            waiting.entry(id).or_default().push(link);
        }
        for (id, raw_bytes, is_uncompacted) in batches {
            if let Some(links) = waiting.remove(&id).filter(|_| is_uncompacted) {
                self.groups.entry(links).or_default().push(id, BATCH_COST + estimate(raw_bytes));
            }
            self.allowance = self.allowance.saturating_sub(BATCH_COST / 8);
        }
        self.scanned = last;
        Ok(())
    }

    /// Takes out a group that has enough batches for a segment. Segments are as large as the waiting batches allow.
    ///
    /// With a small group, it also takes the small groups beside it. The rows of a ring's stores share pages, and one transaction
    /// writes each page only once.
    fn take_due(&mut self) -> Vec<(Links, Group)> {
        let least = if self.scanned < self.until { SEGMENT_COST_MAX } else { self.segment_cost_min };
        let due = self.groups.iter().enumerate().find(|(_, (_, group))| group.cost >= least);
        let Some((place, (links, group))) = due else { return Vec::new() };
        let small = self.segment_cost_min.div_ceil(2)..SEGMENT_COST_MAX / 2;
        let neighbours = self.groups.iter().skip(place - place % NEIGHBOURS).take(NEIGHBOURS);
        let taken =
            neighbours.filter(|(_, group)| small.contains(&group.cost)).map(|(links, _)| links.clone());
        let taken = if small.contains(&group.cost) { taken.collect() } else { vec![links.clone()] };
        taken.iter().filter_map(|links| self.groups.remove_entry(links)).collect()
    }
}

/// The length of a batch's content by its column `raw_bytes`, which no checksum covers.
fn estimate(raw_bytes: i64) -> u64 {
    raw_bytes.unsigned_abs().min(SEGMENT_COST_MAX)
}

impl Group {
    fn push(&mut self, id: i64, cost: u64) {
        self.next.push_back((id, cost));
        self.cost += cost;
    }

    /// Takes the batches for a segment. Leaves out damaged ones, and those that wait for none of the `links` any more.
    fn take(
        &mut self,
        db: &Connection,
        links: &[i64],
        readers: &mut BodyReaders,
    ) -> Result<Taken, rusqlite::Error> {
        // Otherwise each query locks and unlocks the file.
        let _read = db.unchecked_transaction()?;
        let (mut waiting, mut taken) = (db.prepare_cached(STILL_WAITING)?, Taken::default());
        while taken.cost < SEGMENT_COST_MAX
            && let Some((id, cost)) = self.next.pop_front()
        {
            self.cost -= cost;
            let read = links.iter().find_map(|&link| {
                let read =
                    waiting.query_row([link, id], |row| Ok((readers.other.of_row(db, row)?, row.get(5)?)));
                read.optional().transpose()
            });
            let Some((Some(body), accepted_ms)) = read.transpose()? else { continue };
            let Some(bytes) = taken.contents.push(id, |content| body.append_content(content)) else {
                continue;
            };
            let cost = BATCH_COST + bytes as u64;
            taken.batches.push((id, cost));
            (taken.cost, taken.accepted) = (taken.cost + cost, taken.accepted.max(Wall(accepted_ms)));
        }
        Ok(taken)
    }
}

impl GrowingBlock {
    /// Whether a segment with batches that were accepted at `accepted` may follow.
    fn takes(&self, db: &Connection, accepted: Wall, bytes_max: u64) -> Result<bool, rusqlite::Error> {
        let reader = &self.writer.reader;
        Ok(self.cost < BLOCK_COST_MAX
            && self.bytes < bytes_max
            && reader.segments < SEGMENTS_MAX
            && (self.began - BLOCK_TIME_MAX..self.began + BLOCK_TIME_MAX).contains(&accepted)
            // It is deleted once all of its batches have left.
            && segments::last_batch(db, reader.block)? == Some(reader.last))
    }
}

impl Spool {
    /// Lets more batches be packed, and frees the memory and the room of old blocks. Call it about once a second.
    pub(in crate::spool) fn tick_compaction(&mut self) -> Result<(), SpoolError> {
        let sql = "SELECT CAST(total(lines) AS INTEGER) FROM tally WHERE reason = iif(link = 0, 'accepted', 'delivered')";
        let moved_lines = self.db.prepare_cached(sql)?.query_row([], |row| row.get(0))?;
        self.records.compactor.tick(self.records.next_id - 1, moved_lines);
        self.records.readers.tick();
        if let Some(block) = self.next_to_inspect()? {
            self.expand_if_thin(block)?;
        }
        Ok(())
    }

    /// Packs the groups that are due, or looks for their batches. Returns whether more can be done at once.
    pub(super) fn compact(&mut self) -> Result<bool, SpoolError> {
        let compactor = &mut self.records.compactor;
        let spare_bytes = compactor.spare_table_bytes(&self.records.readers);
        if compactor.allowance == 0 {
            return Ok(false);
        }
        // A limit drops the blocks of all groups together.
        let bytes_max =
            BLOCK_BYTES_MAX.min(self.disk.limits.blocks_bytes() / compactor.groups.len().max(1) as u64);
        let mut due = compactor.take_due();
        if !due.is_empty() {
            let compacted = self.compact_groups(&mut due, bytes_max, spare_bytes);
            self.records.compactor.groups.extend(due);
            compacted?;
        } else if compactor.scanned < compactor.until {
            compactor.scan(&self.db)?;
        } else {
            compactor.allowance = 0;
        }
        Ok(self.records.compactor.allowance > 0)
    }

    /// Packs the next batches of `groups` in one transaction. A block ends at `bytes_max`. The tables of series grow by at most
    /// `spare_bytes`.
    fn compact_groups(
        &mut self,
        groups: &mut [(Links, Group)],
        bytes_max: u64,
        mut spare_bytes: usize,
    ) -> Result<(), SpoolError> {
        if !self.has_room_to_swap() {
            self.records.compactor.allowance = 0;
            return Ok(());
        }
        let mut swaps = Vec::new();
        for (links, group) in groups {
            swaps.extend(
                self.prepare_swap(links, group, bytes_max, &mut spare_bytes)?.map(|swap| (group, swap)),
            );
        }
        if swaps.is_empty() {
            return Ok(());
        }
        self.transact(|transaction| {
            swaps
                .iter()
                .flat_map(|(_, swap)| &swap.merges)
                .try_for_each(|merge| transaction.apply_merge(merge))?;
            swaps.iter().try_for_each(|(_, it)| {
                transaction.compact(&it.block.writer.reader, &it.segment, &it.contents)
            })
        })?;
        swaps.into_iter().for_each(|(group, swap)| group.block = Some(swap.block));
        self.measure();
        Ok(())
    }

    /// Makes a segment with the next batches of the `group` of `links`, if they are enough. Takes the growth of its table off
    /// `spare_bytes`.
    fn prepare_swap(
        &mut self,
        links: &[i64],
        group: &mut Group,
        bytes_max: u64,
        spare_bytes: &mut usize,
    ) -> Result<Option<Swap>, SpoolError> {
        let Taken { mut contents, batches, cost, accepted } =
            group.take(&self.db, links, &mut self.records.readers)?;
        let compactor = &mut self.records.compactor;
        compactor.allowance = compactor.allowance.saturating_sub(cost);
        if cost < compactor.segment_cost_min.div_ceil(2) {
            batches.into_iter().for_each(|(id, cost)| group.push(id, cost));
            return Ok(None);
        }
        let merges = self.find_merges(links, &contents)?;
        merges.iter().for_each(|merge| contents.join(&merge.rows));
        let table_bytes_max =
            *spare_bytes + group.block.as_ref().map_or(0, |block| block.writer.table_bytes());
        let mut block = match group.block.take() {
            Some(block) if block.takes(&self.db, accepted, bytes_max)? => block,
            _ => {
                let writer = BlockWriter::new(contents.first());
                GrowingBlock { writer, began: accepted, cost: 0, bytes: 0, idle_ticks: 0 }
            }
        };
        let Some(segment) = block.writer.write(&contents, table_bytes_max - block.writer.table_bytes())
        else {
            tracing::warn!(
                batches = batches.len(),
                "packed batches did not read back the same, so they stay unpacked; please report this"
            );
            return Ok(None);
        };
        *spare_bytes = table_bytes_max.saturating_sub(block.writer.table_bytes());
        let (cost, bytes) = (block.cost + cost, block.bytes + segment.bytes.len() as u64);
        Ok(Some(Swap {
            merges,
            contents,
            segment,
            block: GrowingBlock { cost, bytes, idle_ticks: 0, ..block },
        }))
    }

    /// Whether the disk has room for a transaction that nobody needs. A reader of the file may keep the log from shrinking.
    fn has_room_to_swap(&self) -> bool {
        let is_log_long = self.disk.usage.wal_bytes > 2 * self.disk.limits.log_bytes();
        !self.disk.is_full && !is_log_long && self.claim_growth().is_ok()
    }

    /// A block that a few batches may keep for long: its others have stopped leaving, or the spool has set-aside batches.
    fn next_to_inspect(&mut self) -> Result<Option<i64>, SpoolError> {
        let Compactor { thinned, swept, .. } = &mut self.records.compactor;
        if !self.records.salvages.is_empty() {
            return Ok(None);
        }
        thinned.values_mut().for_each(|ticks| *ticks += 1);
        if let Some((&block, _)) = thinned.iter().find(|(_, ticks)| **ticks > WAITS_TICKS) {
            thinned.remove(&block);
            return Ok(Some(block));
        }
        if self.disk.usage.set_aside_bytes == 0 {
            return Ok(None);
        }
        let next = segments::next_block(&self.db, *swept)?;
        *swept = next.unwrap_or(0);
        Ok(next)
    }

    /// Unpacks the batches that are left of `block`, if that saves room.
    fn expand_if_thin(&mut self, block: i64) -> Result<(), SpoolError> {
        let bounds = params![block, segments::last_batch(&self.db, block)?];
        let left: Vec<(i64, i64)> = all_rows(&self.db, OF_BLOCK, bounds)?;
        // A body has less than a quarter of the bytes of its content.
        let bodies_bytes: u64 = left.iter().map(|&(_, raw_bytes)| estimate(raw_bytes) / 4).sum();
        if bodies_bytes < segments::bytes(&self.db, block)?.unsigned_abs() && self.has_room_to_swap() {
            let ids: Vec<i64> = left.iter().map(|&(id, ..)| id).collect();
            self.transact(|transaction| transaction.expand(block, &ids))?;
            // A later block may get the same id.
            self.records.readers = BodyReaders::default();
        }
        Ok(())
    }

    /// Packs all batches that wait, however few and young they are.
    #[cfg(test)]
    pub(in crate::spool) fn compact_all(&mut self) {
        let compactor = &mut self.records.compactor;
        (compactor.until, compactor.allowance, compactor.segment_cost_min) =
            (self.records.next_id - 1, u64::MAX, 1);
        while self.work_a_slice(Wall(0)).unwrap() {}
    }
}
