//! Builds per-shard batches for a ring, from a moved backlog or from other nodes' batches.
//!
//! A shard gets only a few lines from each batch, so the lines of consecutive batches are joined.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use forwarder::{Lane, Period, Wall, remote_write};
use topology::exporter_label;
use topology::model::{Ring, RingPlace, Shards};

use super::{Counted, ReplayNumbers, SpoolTransaction};
use crate::ids::{BatchId, DeliveryState, LinkId, LinkIndex};
use crate::tables::deliveries;
use crate::tables::seen::Record;
use crate::{DropReason, RawBatch, Sealed};

/// Only lines of similar age are joined, because `max_age` and `--older-than` use a batch's newest line.
const AGES_APART_MAX: Duration = Duration::from_secs(10);

/// The new batches of one shard.
#[derive(Default)]
struct Share(Vec<RawBatch>);

/// Lines from other nodes that a transaction has accepted but not yet appended. They all arrived in the same lane.
#[derive(Default)]
pub(super) struct Joined {
    lane: Lane,
    /// By link set.
    shares: BTreeMap<usize, Share>,
}

impl Joined {
    pub(super) fn add(&mut self, sealed: &Sealed) {
        let share = self.shares.entry(sealed.link_set).or_default();
        let batch = share.add(&sealed.body, sealed.lines, sealed.accepted_at, sealed.timestamps);
        batch.copies += sealed.lines - sealed.originals;
    }
}

impl SpoolTransaction<'_> {
    /// Prepares to join lines that came in `lane`.
    pub(super) fn join_in(&mut self, lane: Lane) -> Result<(), rusqlite::Error> {
        if self.joined.lane != lane {
            self.append_joined()?;
            self.joined.lane = lane;
        }
        Ok(())
    }

    pub(super) fn append_joined(&mut self) -> Result<(), rusqlite::Error> {
        let first = self.written.next_id;
        let lane = self.joined.lane;

        for (link_set, Share(batches)) in std::mem::take(&mut self.joined.shares) {
            for batch in batches {
                self.append_own(&batch.seal(link_set), None, None, lane)?;
            }
        }

        self.note_lane(first, lane);
        Ok(())
    }

    /// Removes `batches`, which are in `state`, from `from`, and queues their lines for the ring of `shards`. A shard
    /// gets no copy of a batch that it already has. A corrupt batch is lost.
    ///
    /// The new batches are numbered as in a replay, so that the next hops of other links see no gaps.
    pub(crate) fn move_into_ring(
        &mut self,
        from: LinkId,
        state: DeliveryState,
        batches: &[(BatchId, Period)],
        shards: &[LinkIndex],
        numbers: &mut ReplayNumbers,
        now: Wall,
    ) -> Result<(), rusqlite::Error> {
        let config = self.config;
        let Some(RingPlace { ring, .. }) = &config.links[shards[0]].ring else { return Ok(()) };

        let mut shares: Vec<Share> = shards.iter().map(|_| Share::default()).collect();
        for &(id, accepted_at) in batches {
            let body = self.records.readers.other.of_batch(self.tx, id)?;
            let Some(content) = body.and_then(|body| body.content()) else {
                self.drop_batch(from, id, DropReason::Corrupt, now)?;
                continue;
            };

            if let Some(Counted { epoch, seqs, .. }) = self.withdraw(from, state, id)? {
                self.ends.add(Record::Renumbered, epoch, seqs);
                tracing::debug!(batch = %id, link = self.link_name(from), "batch moved into a ring");
            }

            let mut target_shards: Shards = 0;
            for (shard, &link) in shards.iter().enumerate() {
                if !deliveries::is_needed_by(self.tx, self.links[link].id, id)? {
                    target_shards |= 1 << shard;
                }
            }

            sort(&content, accepted_at, ring, target_shards, &mut shares);
            self.release(&[id])?;
        }

        for (&link, Share(batches)) in shards.iter().zip(shares) {
            for RawBatch { raw, accepted_at, .. } in batches {
                let sealed = RawBatch::of_content(raw, accepted_at).seal(config.set_of(link));
                let label = self.take_number(numbers)?;

                let id = self.written.next_id;
                self.written.late.push(id..=id);
                self.append_for(&[link], &sealed, label)?;
            }
        }
        Ok(())
    }
}

/// Distributes a batch's `content` to the `shares` of the `target_shards`. Remote write content keeps its format.
fn sort(content: &[u8], accepted_at: Period, ring: &Ring, target_shards: Shards, shares: &mut [Share]) {
    let shards_of = |name: &[u8]| target_shards & ring.shards_of(&exporter_label::for_graphite(name));

    if remote_write::is_request(content) {
        for (shard, Share(batches)) in shares.iter_mut().enumerate() {
            if let Some(raw) = remote_write::select_by_name(content, |name| has_shard(shards_of(name), shard))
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
                share.add(line, 1, accepted_at, (0, 0));
            }
        }
    }
}

fn has_shard(shards: Shards, shard: usize) -> bool {
    shards & (1 << shard) != 0
}

impl Share {
    /// Appends `raw`, which contains this many `lines`, to the last batch or to a new one. Returns that batch.
    fn add(&mut self, raw: &[u8], lines: u32, accepted_at: Period, timestamps: (i64, i64)) -> &mut RawBatch {
        if !self.fits_in_last_batch(raw, lines, accepted_at) {
            self.0.push(RawBatch { accepted_at, timestamps, ..RawBatch::default() });
        }

        let last_index = self.0.len() - 1;
        let batch = &mut self.0[last_index];
        batch.raw.extend_from_slice(raw);
        batch.lines += lines;
        batch.accepted_at = batch.accepted_at.join(accepted_at);

        let (earliest, latest) = timestamps;
        batch.timestamps.0 = batch.timestamps.0.min(earliest);
        batch.timestamps.1 = batch.timestamps.1.max(latest);
        batch
    }

    fn fits_in_last_batch(&self, raw: &[u8], lines: u32, accepted_at: Period) -> bool {
        let Some(batch) = self.0.last() else { return false };

        let joined_period = batch.accepted_at.join(accepted_at);
        let max_duration = accepted_at.last.since(accepted_at.first) + AGES_APART_MAX;
        let has_similar_age = joined_period.last.since(joined_period.first) <= max_duration;

        has_similar_age
            && batch.lines + lines <= BATCH_LINES_MAX
            && batch.raw.len() + raw.len() <= BATCH_RAW_BYTES_MAX
            && !remote_write::is_request(&batch.raw)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_of_about_the_same_age_share_a_batch() {
        let mut share = Share::default();
        let periods = [(0, 250), (100, 9000), (60_000, 60_000), (0, 0), (70_000, 130_000), (70_000, 130_000)];

        for (first, last) in periods {
            share.add(b"a 1 1\n", 1, Period::from_ms(first, last), (1, 1));
        }

        let line_counts: Vec<_> = share.0.iter().map(|batch| batch.lines).collect();
        assert_eq!(line_counts, [2, 1, 1, 2]);
    }
}
