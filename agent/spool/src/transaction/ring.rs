//! Builds the batches for the shards of a ring. A shard gets only a few lines from each batch, so `ShardBatches` joins
//! the lines of consecutive batches. It has two independent users:
//!
//! - **Receiving from other nodes.** The lines are already split by shard. They collect in `PendingShardLines` until
//!   `flush_shard_lines` appends them, within the same transaction.
//! - **Moving a backlog.** `move_into_ring` reads the stored batches of a link, splits their lines by shard, and
//!   replaces the batches with new ones.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::batch::{MAX_BATCH_LINES, MAX_BATCH_RAW_BYTES};
use forwarder::{Lane, TimeRange, WallTime, remote_write};
use topology::exporter_label;
use topology::model::{HashRing, RingShard, ShardMask};

use super::{ReplaySeqAllocator, SameEpochDeliveries, SpoolTransaction};
use crate::ids::{BatchDeliveryState, BatchRowId, LinkIndex, LinkRowId};
use crate::tables::deliveries;
use crate::tables::seen::SeqSetName;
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
    by_link_set: BTreeMap<usize, ShardBatches>,
}

impl PendingShardLines {
    pub(super) fn append_batch_lines(&mut self, sealed: &SealedBatch) {
        let shard_batches = self.by_link_set.entry(sealed.link_set).or_default();
        let batch = shard_batches.add(&sealed.body, sealed.lines, sealed.accepted_at, sealed.timestamps);

        // A line that goes to several shards counts as accepted in only one of their batches.
        let copied_lines = sealed.lines - sealed.original_lines;
        batch.copied_lines += copied_lines;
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

    /// Appends the lines from other nodes that have been joined so far.
    pub(super) fn flush_shard_lines(&mut self) -> Result<(), rusqlite::Error> {
        let first_id = self.effects.next_id;
        let lane = self.pending_shard_lines.lane;

        for (link_set, ShardBatches(batches)) in std::mem::take(&mut self.pending_shard_lines.by_link_set) {
            for batch in batches {
                // The lines may come from several batches, so they have no common provenance.
                let hops = None;
                let original_id = None;
                self.append_with_own_seq(&batch.seal(link_set), hops, original_id, lane)?;
            }
        }

        self.record_arrival_lane(first_id, lane);
        Ok(())
    }

    /// Removes `batches`, which are in `state`, from the link `from`, and queues their lines for the ring that consists
    /// of `shard_links`. A shard gets no copy of a batch that it already has. A corrupt batch is lost.
    ///
    /// The new batches are numbered as in a replay, so that the next hops of other links see no gaps.
    pub(crate) fn move_into_ring(
        &mut self,
        from: LinkRowId,
        state: BatchDeliveryState,
        batches: &[(BatchRowId, TimeRange)],
        shard_links: &[LinkIndex],
        sequence: &mut ReplaySeqAllocator,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let config = self.config;
        let Some(RingShard { ring, .. }) = &config.links[shard_links[0]].ring else {
            // `BacklogToRingMove::begin` selects only links of a ring, and reports an unknown ring itself.
            return Ok(());
        };

        let mut batches_by_shard: Vec<_> = shard_links.iter().map(|_| ShardBatches::default()).collect();
        for &(id, accepted_at) in batches {
            let body = self.table_cache.body_readers.general.read_by_id(self.tx, id)?;
            let Some(content) = body.and_then(|body| body.decode_content()) else {
                self.drop_batch(from, id, DropReason::Corrupt, now)?;
                continue;
            };

            if let Some(SameEpochDeliveries { epoch, seqs, .. }) = self.withdraw_delivery(from, state, id)? {
                self.seq_records.add(SeqSetName::Renumbered, epoch, seqs);
                tracing::debug!(batch = %id, link = self.link_name(from), "batch moved into a ring");
            }

            let mut target_mask: ShardMask = 0;
            for (shard_index, &link) in shard_links.iter().enumerate() {
                let already_has_batch = deliveries::is_undelivered(self.tx, self.links[link].id, id)?;
                if !already_has_batch {
                    target_mask |= 1 << shard_index;
                }
            }

            distribute_to_shards(&content, accepted_at, ring, target_mask, &mut batches_by_shard);
            self.delete_unreferenced(&[id])?;
        }

        for (&link, ShardBatches(new_batches)) in shard_links.iter().zip(batches_by_shard) {
            for RawBatch { raw, accepted_at, .. } in new_batches {
                let sealed =
                    RawBatch::from_content(raw, accepted_at).seal(config.first_link_set_containing(link));
                let identity = self.allocate_replay_seq(sequence)?;

                // The row is new but its metrics are old, so it is sent in the backlog lane.
                let id = self.effects.next_id;
                self.effects.backlog_lane_rows.push(id..=id);
                self.append_for_links(&[link], &sealed, identity)?;
            }
        }
        Ok(())
    }
}

/// Distributes a batch's `content` to the shards in `target_mask`. Remote write content keeps its format.
///
/// Only `raw` and `accepted_at` of the resulting batches are final. The caller derives the line counts and timestamps
/// with [`RawBatch::from_content`].
fn distribute_to_shards(
    content: &[u8],
    accepted_at: TimeRange,
    ring: &HashRing,
    target_mask: ShardMask,
    batches_by_shard: &mut [ShardBatches],
) {
    let mask_for_name =
        |name: &[u8]| target_mask & ring.shards_for_name(&exporter_label::to_graphite_name(name));

    if remote_write::is_remote_write_chunk(content) {
        // Chunks are not joined: each shard's entries become a batch of their own.
        for (shard_index, ShardBatches(batches)) in batches_by_shard.iter_mut().enumerate() {
            let shard_chunk = remote_write::select_entries_by_name(content, |name| {
                has_shard(mask_for_name(name), shard_index)
            });
            if let Some(raw) = shard_chunk {
                batches.push(RawBatch { raw, accepted_at, ..RawBatch::default() });
            }
        }
        return;
    }

    let placeholder_timestamps = BatchTimestampBounds::default();
    for line in content.split_inclusive(|&byte| byte == b'\n') {
        let name_end = memchr::memchr(b' ', line).unwrap_or(line.len());
        let line_mask = mask_for_name(&line[..name_end]);

        for (shard_index, shard_batches) in batches_by_shard.iter_mut().enumerate() {
            if has_shard(line_mask, shard_index) {
                shard_batches.add(line, 1, accepted_at, placeholder_timestamps);
            }
        }
    }
}

fn has_shard(mask: ShardMask, shard_index: usize) -> bool {
    mask & (1 << shard_index) != 0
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

        let joined_bounds = timestamps.union(BatchTimestampBounds::from(batch.timestamps));
        batch.timestamps = (joined_bounds.earliest, joined_bounds.latest);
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
        let mut shard_batches = ShardBatches::default();
        let periods = [(0, 250), (100, 9000), (60_000, 60_000), (0, 0), (70_000, 130_000), (70_000, 130_000)];

        for (first, last) in periods {
            shard_batches.add(
                b"a 1 1\n",
                1,
                TimeRange::from_ms(first, last),
                BatchTimestampBounds { earliest: 1, latest: 1 },
            );
        }

        let line_counts: Vec<_> = shard_batches.0.iter().map(|batch| batch.lines).collect();
        assert_eq!(line_counts, [2, 1, 1, 2]);
    }
}
