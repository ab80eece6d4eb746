//! Adds the copies of a replay to the backlog, and deletes them once they are delivered.
//!
//! A copy has a new sequence number, because the next hop would discard the original's number as a duplicate.

use forwarder::{DatabaseTag, Epoch, Lane, TimeRange, WallTime};
use rusqlite::Connection;

use super::{SameEpochDeliveries, SpoolTransaction};
use crate::ids::BatchDeliveryState::Held;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::batches::BatchIdentity;
use crate::tables::deliveries::DeliveryToChange;
use crate::tables::held::{self, ReplayCopy, ReplayedBatch};
use crate::tables::names::{self, OriginEpoch, QueueAndOriginTables};
use crate::tables::seen::SeqSetName;
use crate::{DropReason, RawBatch};

/// The sequence numbers for one replay over one link. They use a separate epoch, so that other next hops see no gaps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplaySeqAllocator {
    pub(crate) epoch: Epoch,
    pub(crate) next_seq: u64,
}

impl ReplaySeqAllocator {
    /// With a `database`, the readers write the copies only to that.
    pub(crate) fn for_database(
        db: &Connection,
        database: Option<DatabaseTag>,
    ) -> Result<Self, rusqlite::Error> {
        let epoch = names::random_epoch(db)?;
        Ok(Self {
            epoch: database.map_or(epoch, |database| database.to_epoch(epoch)),
            next_seq: 1,
        })
    }
}

impl SpoolTransaction<'_> {
    /// Queues `copy` in the backlog lane of `link`, and returns its id. It counts as accepted `now`, so that later hops
    /// keep its pace, and do not drop it for its age.
    pub(crate) fn append_replay_copy(
        &mut self,
        link: LinkIndex,
        copy: &ReplayCopy,
        original: BatchRowId,
        sequence: &mut ReplaySeqAllocator,
        now: WallTime,
    ) -> Result<BatchRowId, rusqlite::Error> {
        let id = self.append_copy(link, copy, TimeRange::from_instant(now), sequence)?;
        held::mark_as_requeued(self.tx, self.links[link].id, id, Some(original), now)?;
        Ok(id)
    }

    /// Queues `copy` in the backlog lane of `link` alone, and returns its id.
    pub(crate) fn append_copy(
        &mut self,
        link: LinkIndex,
        copy: &ReplayCopy,
        accepted_at: TimeRange,
        sequence: &mut ReplaySeqAllocator,
    ) -> Result<BatchRowId, rusqlite::Error> {
        // The cache would offer the batch to all links of its link set.
        self.effects.batches_to_cache = None;

        let batch = RawBatch::from_content(copy.content.clone(), accepted_at);
        let sealed = batch.seal(self.config.first_link_set_containing(link));
        let identity = BatchIdentity {
            hops: copy.hops.as_deref(),
            ..self.allocate_replay_seq(sequence)?
        };

        let id = self.effects.next_id;
        self.effects.backlog_lane_rows.push(id..=id);
        self.append_for_links(&[link], &sealed, identity)?;
        Ok(id)
    }

    /// Deletes the `copies` that have left the backlog since `read_at`, and records their delivery in the `originals`.
    pub(crate) fn end_replay_slice(
        &mut self,
        link: LinkRowId,
        originals: &[ReplayedBatch],
        copies: &[BatchRowId],
        read_at: WallTime,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let mut are_all_delivered = true;
        for &copy in copies {
            are_all_delivered &= self.remove_held_or_unacked(link, Held, copy)?.is_some();
        }
        self.delete_unreferenced(copies)?;

        if !are_all_delivered {
            self.effects.incomplete_replays.insert(link);
            return Ok(());
        }

        for original in originals {
            held::record_replay(self.tx, link, original, TimeRange { first: read_at, last: now })?;
            tracing::debug!(batch = %original.batch, link = self.link_name(link), "batch replayed");
        }
        Ok(())
    }

    /// Counts the corrupt batch of `delivery` as accepted again and then lost.
    pub(crate) fn drop_corrupt_replay_batch(
        &mut self,
        delivery: &DeliveryToChange,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let &DeliveryToChange { link, state, batch: id, .. } = delivery;
        let Some(SameEpochDeliveries { origin, amount, .. }) =
            self.remove_held_or_unacked(link, state, id)?
        else {
            return Ok(());
        };

        self.effects.incomplete_replays.insert(link);
        self.add_to_backlog(link, id, &origin, amount)?;
        self.drop_delivery(link, id, DropReason::Corrupt, now)?;
        self.drop_corrupt_batch(id, now)
    }

    /// Allocates the next sequence number from `sequence`, for a batch of this node in the backlog lane.
    pub(super) fn allocate_replay_seq(
        &mut self,
        sequence: &mut ReplaySeqAllocator,
    ) -> Result<BatchIdentity<'static>, rusqlite::Error> {
        let OriginEpoch { origin, .. } = self
            .table_cache
            .names
            .look_up_identity(self.tx, self.table_cache.names.own_identity_ids[0])?;
        let identity_id = QueueAndOriginTables::find_or_insert_identity(self.tx, &origin, sequence.epoch)?;

        let seq = sequence.next_seq;
        sequence.next_seq += 1;
        self.seq_records
            .add(SeqSetName::NumberedBy(&origin), sequence.epoch, [seq]);

        Ok(BatchIdentity {
            identity_id,
            origin,
            epoch: sequence.epoch,
            seq,
            hops: None,
            original_id: None,
            lane: Lane::Backlog,
        })
    }
}
