//! Replays held and unacknowledged batches.
//!
//! A replay assigns each batch a new sequence number, because the next hop would discard the old one as a duplicate.

use forwarder::{Epoch, Lane, TimeRange, WallTime};
use rusqlite::Connection;
use topology::model::NamePattern;

use super::{SameEpochDeliveries, SpoolTransaction};
use crate::ids::BatchDeliveryState::Held;
use crate::ids::LinkIndex;
use crate::tables::batches::{self, BatchIdentity};
use crate::tables::deliveries::DeliveryToChange;
use crate::tables::held::{self, DeliveryReplayTimes, LinesToReplay};
use crate::tables::names::{self, OriginEpoch, QueueAndOriginTables};
use crate::tables::seen::SeqSetName;
use crate::{CachedTableState, DropReason, GlobalBatchId, RawBatch};

/// The sequence numbers for one replay over one link. They use a separate epoch, so that other next hops see no gaps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplaySeqAllocator {
    pub(crate) epoch: Epoch,
    pub(crate) next_seq: u64,
}

/// The result of replaying a held batch.
pub(crate) struct BatchReplayOutcome {
    /// Number of lines replayed.
    pub(crate) lines: u64,
    /// Whether the held batch itself was requeued. Otherwise its lines were copied.
    pub(crate) is_in_place: bool,
}

impl ReplaySeqAllocator {
    pub(crate) fn with_random_epoch(db: &Connection) -> Result<Self, rusqlite::Error> {
        Ok(Self { epoch: names::random_epoch(db)?, next_seq: 1 })
    }
}

impl SpoolTransaction<'_> {
    /// Requeues `delivery` for `link`, with the next sequence number from `sequence`. With a `pattern`, only the
    /// matching lines are copied and the original stays. If another link shares the batch, all lines are copied. A
    /// corrupt batch is lost as a whole.
    pub(crate) fn replay_delivery(
        &mut self,
        link: LinkIndex,
        delivery: &DeliveryToChange,
        pattern: Option<&NamePattern>,
        is_by_spool_command: bool,
        sequence: &mut ReplaySeqAllocator,
        now: WallTime,
    ) -> Result<BatchReplayOutcome, rusqlite::Error> {
        let &DeliveryToChange { link: link_id, state, batch: id, .. } = delivery;
        // Clear the cache, which has the old sequence numbers.
        self.effects.batches_to_cache = None;

        if self
            .table_cache
            .body_readers
            .general
            .read_by_id(self.tx, id)?
            .is_none()
        {
            self.drop_corrupt_replay_batch(delivery, now)?;
            return Ok(BatchReplayOutcome { lines: 0, is_in_place: false });
        }

        let replayed_at = if is_by_spool_command {
            Some(now)
        } else {
            delivery.replayed_at
        };
        let mut history = DeliveryReplayTimes {
            requeued_at: Some(now),
            replayed_at,
            ..DeliveryReplayTimes::default()
        };
        if let Some(pattern) = pattern {
            history.copy_of = Some(id);
            let lines = self.append_replay_copy(
                link,
                delivery,
                Some(pattern),
                TimeRange::from_instant(now),
                history,
                sequence,
            )?;
            if lines > 0 {
                held::add_matched_pattern(self.tx, delivery, pattern)?;
            }
            return Ok(BatchReplayOutcome { lines, is_in_place: false });
        }

        // A held batch counts as accepted now, so that no later hop drops it for its age. An unacknowledged batch may
        // not have reached the database, so it keeps its original time, which holds back the watermark.
        let accepted_at = if state == Held {
            TimeRange::from_instant(now)
        } else {
            delivery.accepted_at
        };
        history.sent_at = Some(delivery.delivered_at.first);

        if held::is_used_by_other_link(self.tx, link_id, id)? {
            let lines = self.append_replay_copy(link, delivery, None, accepted_at, history, sequence)?;
            if lines > 0 {
                self.remove_held_or_unacked(link_id, state, id)?;
            }
            return Ok(BatchReplayOutcome { lines, is_in_place: false });
        }

        let Some(SameEpochDeliveries { amount, .. }) = self.remove_held_or_unacked(link_id, state, id)?
        else {
            return Ok(BatchReplayOutcome { lines: 0, is_in_place: false });
        };

        let BatchIdentity { origin, identity_id, seq, .. } = self.allocate_replay_seq(sequence)?;
        batches::renumber(self.tx, id, identity_id, seq, accepted_at)?;
        self.add_to_backlog(link_id, id, &origin, amount)?;
        held::set_replay_history(self.tx, link_id, id, history)?;

        tracing::debug!(
            batch = %id,
            link = self.config.links[link].name,
            number = GlobalBatchId { origin, epoch: sequence.epoch, seq }.to_public_string(),
            "batch replayed"
        );
        Ok(BatchReplayOutcome { lines: amount.lines.unsigned_abs(), is_in_place: true })
    }

    /// Counts the corrupt batch of `delivery` as accepted again and then lost.
    fn drop_corrupt_replay_batch(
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

        self.add_to_backlog(link, id, &origin, amount)?;
        self.drop_delivery(link, id, DropReason::Corrupt, now)?;
        self.drop_corrupt_batch(id, now)
    }

    /// Copies the lines of `delivery` that match `pattern` into a new batch for `link`. Returns the line count.
    fn append_replay_copy(
        &mut self,
        link: LinkIndex,
        delivery: &DeliveryToChange,
        pattern: Option<&NamePattern>,
        accepted_at: TimeRange,
        history: DeliveryReplayTimes,
        sequence: &mut ReplaySeqAllocator,
    ) -> Result<u64, rusqlite::Error> {
        let CachedTableState { names, body_readers, .. } = &mut *self.table_cache;
        let lines = LinesToReplay::read(self.tx, names, &mut body_readers.general, delivery, pattern)?;
        let Some(LinesToReplay { global_id, hops, batch }) = lines else {
            return Ok(0);
        };
        let sealed = RawBatch { accepted_at, ..batch }.seal(self.config.first_link_set_containing(link));

        let identity = self.allocate_replay_seq(sequence)?;
        let original_id = global_id.to_string();
        let identity = BatchIdentity {
            hops: hops.as_deref(),
            original_id: Some(&original_id),
            ..identity
        };

        let copy = self.effects.next_id;
        self.effects.backlog_lane_rows.push(copy..=copy);
        self.append_for_links(&[link], &sealed, identity)?;
        held::set_replay_history(self.tx, delivery.link, copy, history)?;
        tracing::debug!(batch = %delivery.batch, link = self.config.links[link].name, %copy, "batch replayed");
        Ok(sealed.lines.into())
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
