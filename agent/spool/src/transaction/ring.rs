//! Builds per-shard batches for a ring, from a moved backlog or from other nodes' batches.
//!
//! A shard gets only a few lines from each batch, so the lines of consecutive batches are joined.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::batch::{MAX_BATCH_LINES, MAX_BATCH_RAW_BYTES};
use forwarder::{Lane, TimeRange, WallTime, remote_write};
use topology::exporter_label;
use topology::model::{HashRing, RingShard, ShardMask};

use super::{ReplaySeqAllocator, SameEpochDeliveries, SpoolTransaction};
use crate::ids::{BatchDeliveryState, BatchRowId, LinkIndex, LinkRowId};
use crate::tables::deliveries;
use crate::tables::seen::SeqRecordKind;
use crate::timestamp_bounds::BatchTimestampBounds;
use crate::{DropReason, RawBatch, SealedBatch};

/// Only lines of similar age are joined, because `max_age` and `--older-than` use a batch's newest line.
const MAX_JOINED_AGE_DIFFERENCE: Duration = Duration::from_secs(10);

/// The new batches of one shard.
#[derive(Default)]
struct ShardBatches(Vec<RawBatch>);

/// Lines from other nodes that a transaction has accepted but not yet appended. They all arrived in the same lane.
#[derive(Default)]
pub(super) struct PendingShardLines {
    lane: Lane,
    /// By link set.
    by_link_set: BTreeMap<usize, ShardBatches>,
}

impl PendingShardLines {
    pub(super) fn add(&mut self, sealed: &SealedBatch) {
        let share = self.by_link_set.entry(sealed.link_set).or_default();
        let batch = share.add(&sealed.body, sealed.lines, sealed.accepted_at, sealed.timestamps);
        batch.copies += sealed.lines - sealed.original_lines;
    }
}

impl SpoolTransaction<'_> {
    /// Prepares to join lines that came in `lane`.
    pub(super) fn switch_shard_lines_lane(&mut self, lane: Lane) -> Result<(), rusqlite::Error> {
        if self.pending_shard_lines.lane != lane {
            self.flush_shard_lines()?;
            self.pending_shard_lines.lane = lane;
        }
        Ok(())
    }

    pub(super) fn flush_shard_lines(&mut self) -> Result<(), rusqlite::Error> {
        let first = self.effects.next_id;
        let lane = self.pending_shard_lines.lane;

        for (link_set, ShardBatches(batches)) in std::mem::take(&mut self.pending_shard_lines.by_link_set) {
            for batch in batches {
                // The lines may come from several batches, so they have no common provenance.
                let hops = None;
                let original_id = None;
                self.append_with_own_seq(&batch.seal(link_set), hops, original_id, lane)?;
            }
        }

        self.record_arrival_lane(first, lane);
        Ok(())
    }

    /// Removes `batches`, which are in `state`, from `from`, and queues their lines for the ring of `shards`. A shard
    /// gets no copy of a batch that it already has. A corrupt batch is lost.
    ///
    /// The new batches are numbered as in a replay, so that the next hops of other links see no gaps.
    pub(crate) fn move_into_ring(
        &mut self,
        from: LinkRowId,
        state: BatchDeliveryState,
        batches: &[(BatchRowId, TimeRange)],
        shards: &[LinkIndex],
        sequence: &mut ReplaySeqAllocator,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let config = self.config;
        let Some(RingShard { ring, .. }) = &config.links[shards[0]].ring else {
            return Ok(());
        };

        let mut shares: Vec<ShardBatches> = shards.iter().map(|_| ShardBatches::default()).collect();
        for &(id, accepted_at) in batches {
            let body = self.table_cache.body_readers.general.read_by_id(self.tx, id)?;
            let Some(content) = body.and_then(|body| body.decode_content()) else {
                self.drop_batch(from, id, DropReason::Corrupt, now)?;
                continue;
            };

            if let Some(SameEpochDeliveries { epoch, seqs, .. }) = self.withdraw_delivery(from, state, id)? {
                self.seq_records.add(SeqRecordKind::Renumbered, epoch, seqs);
                tracing::debug!(batch = %id, link = self.link_name(from), "batch moved into a ring");
            }

            let mut target_shards: ShardMask = 0;
            for (shard, &link) in shards.iter().enumerate() {
                if !deliveries::is_undelivered(self.tx, self.links[link].id, id)? {
                    target_shards |= 1 << shard;
                }
            }

            distribute_to_shards(&content, accepted_at, ring, target_shards, &mut shares);
            self.delete_unreferenced(&[id])?;
        }

        for (&link, ShardBatches(batches)) in shards.iter().zip(shares) {
            for RawBatch { raw, accepted_at, .. } in batches {
                let sealed = RawBatch::from_content(raw, accepted_at).seal(config.link_set_index(link));
                let identity = self.allocate_replay_seq(sequence)?;

                let id = self.effects.next_id;
                self.effects.late_rows.push(id..=id);
                self.append_for_links(&[link], &sealed, identity)?;
            }
        }
        Ok(())
    }
}

/// Distributes a batch's `content` to the `shares` of the `target_shards`. Remote write content keeps its format.
fn distribute_to_shards(
    content: &[u8],
    accepted_at: TimeRange,
    ring: &HashRing,
    target_shards: ShardMask,
    shares: &mut [ShardBatches],
) {
    let shards_of =
        |name: &[u8]| target_shards & ring.shards_for_name(&exporter_label::to_graphite_name(name));

    if remote_write::is_remote_write_chunk(content) {
        for (shard, ShardBatches(batches)) in shares.iter_mut().enumerate() {
            if let Some(raw) =
                remote_write::select_entries_by_name(content, |name| has_shard(shards_of(name), shard))
            {
                batches.push(RawBatch { raw, accepted_at, ..RawBatch::default() });
            }
        }
        return;
    }

    for line in content.split_inclusive(|&byte| byte == b'\n') {
        let name_end = memchr::memchr(b' ', line).unwrap_or(line.len());
        let shards = shards_of(&line[..name_end]);

        for (shard, share) in shares.iter_mut().enumerate() {
            if has_shard(shards, shard) {
                // The timestamps are read from the lines before the batch is sealed.
                share.add(line, 1, accepted_at, BatchTimestampBounds::default());
            }
        }
    }
}

fn has_shard(shards: ShardMask, shard: usize) -> bool {
    shards & (1 << shard) != 0
}

impl ShardBatches {
    /// Appends `raw`, which contains this many `lines`, to the last batch or to a new one. Returns that batch.
    fn add(
        &mut self,
        raw: &[u8],
        lines: u32,
        accepted_at: TimeRange,
        timestamps: BatchTimestampBounds,
    ) -> &mut RawBatch {
        if !self.fits_in_last_batch(raw, lines, accepted_at) {
            self.0.push(RawBatch {
                accepted_at,
                timestamps: timestamps.into(),
                ..RawBatch::default()
            });
        }

        let last_index = self.0.len() - 1;
        let batch = &mut self.0[last_index];
        batch.raw.extend_from_slice(raw);
        batch.lines += lines;
        batch.accepted_at = batch.accepted_at.union(accepted_at);
        batch.timestamps = timestamps.union(batch.timestamps.into()).into();
        batch
    }

    fn fits_in_last_batch(&self, raw: &[u8], lines: u32, accepted_at: TimeRange) -> bool {
        let Some(batch) = self.0.last() else { return false };

        let joined_period = batch.accepted_at.union(accepted_at);
        let max_duration = accepted_at.last.since(accepted_at.first) + MAX_JOINED_AGE_DIFFERENCE;
        let has_similar_age = joined_period.last.since(joined_period.first) <= max_duration;

        has_similar_age
            && batch.lines + lines <= MAX_BATCH_LINES
            && batch.raw.len() + raw.len() <= MAX_BATCH_RAW_BYTES
            && !remote_write::is_remote_write_chunk(&batch.raw)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_about_the_same_age_share_a_batch() {
        let mut share = ShardBatches::default();
        let periods = [(0, 250), (100, 9000), (60_000, 60_000), (0, 0), (70_000, 130_000), (70_000, 130_000)];

        for (first, last) in periods {
            share.add(
                b"a 1 1\n",
                1,
                TimeRange::from_ms(first, last),
                BatchTimestampBounds { earliest: 1, latest: 1 },
            );
        }

        let line_counts: Vec<_> = share.0.iter().map(|batch| batch.lines).collect();
        assert_eq!(line_counts, [2, 1, 1, 2]);
    }
}
