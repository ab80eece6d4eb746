//! Copies one batch from a corrupt file into the new one.
//!
//! A batch consists of a row, a body, and one delivery for each of its links. They usually lie on different pages, so
//! one may be corrupt while the others are intact:
//!
//! | row | body | outcome |
//! |---|---|---|
//! | intact | intact | the batch is copied |
//! | corrupt | intact | the row is reconstructed with a new sequence number, and the batch is copied |
//! | intact | corrupt | the batch is recorded as lost |
//! | corrupt | corrupt | its size is unknown, so `balance` derives the loss from the tallies at the end |
//!
//! Corrupt deliveries do not lose the batch, because `routing` chooses its links again.

use std::sync::Arc;

use forwarder::crc::crc32c;
use forwarder::{Epoch, TimeRange, WallTime};
use rusqlite::Connection;
use rusqlite::types::Value;

use super::body::{BatchBodyMetadata, SalvageSeqAllocator};
use super::context::SalvageContext;
use super::routing;
use crate::ids::BatchDeliveryState::{Held, Queued};
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::bodies::{self, BatchBodyReader};
use crate::tables::held;
use crate::tables::losses::{self, DroppedMetrics};
use crate::tables::names::QueueAndOriginTables;
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::salvage::batch_row::{ChecksumAndInlineBody, SalvagedBatchRow, SalvagedEpochSource};
use crate::tables::salvage::corrupt_file::{self, SalvagedDelivery};
use crate::tables::tally::{self, TallyAccount, TallyChanges};
use crate::tables::{deliveries, encoding, links, seen, segments};
use crate::{BatchTotals, DropReason};

/// A batch in the corrupt file.
pub(super) enum SalvagedBatch {
    /// Its body is intact.
    Intact(SalvagedBatchRow, Vec<u8>),
    /// Its body is corrupt.
    CorruptBody(SalvagedBatchRow),
}

/// The batch's row is corrupt.
pub(super) struct CorruptRowError;

impl From<rusqlite::Error> for CorruptRowError {
    fn from(_: rusqlite::Error) -> Self {
        Self
    }
}

/// Whether batch `id` is kept only for replays, so that the salvage can skip it.
///
/// Each link has its own state for a batch: one may have delivered it and hold it, while another still has it queued.
/// On a read error, the batch counts as undelivered.
pub(super) fn is_kept_only_for_replay(context: SalvageContext<'_>, id: BatchRowId) -> bool {
    let SalvageContext { corrupt_db, new_db, .. } = context;
    let Ok(links) = links::all_ids(new_db) else {
        return false;
    };

    let is_held_by_any_link = corrupt_file::has_delivery(corrupt_db, &links, Held, id).unwrap_or(false);
    if !is_held_by_any_link {
        return false;
    }

    links.iter().all(|&link| {
        // A held delivery is finished, so this lookup does not return it.
        let unfinished_delivery = corrupt_file::read_unfinished_delivery(corrupt_db, link, id);
        matches!(unfinished_delivery, Ok(None))
    })
}

/// Reads batch `id`; `None` if there is none.
pub(super) fn read_batch_to_salvage(
    corrupt_db: &Connection,
    id: BatchRowId,
    bodies: &mut BatchBodyReader,
) -> Result<Option<SalvagedBatch>, CorruptRowError> {
    let Some((mut row, ChecksumAndInlineBody { checksum, inline })) = SalvagedBatchRow::read(corrupt_db, id)?
    else {
        return Ok(None);
    };

    // An uncompacted body is in the `body` table or, if it is small, inline in the row.
    let stored_body = corrupt_file::read_body(corrupt_db, id).or(inline);
    if let Some(body) = stored_body
        && crc32c(&body) == checksum
    {
        // The batch has a body of its own, so its copy must not refer to a block.
        row.block = None;
        return Ok(Some(SalvagedBatch::Intact(row, body)));
    }

    // The batch may have been compacted into a block, which has its own checksums.
    let Some(block) = row.block else {
        return Ok(Some(SalvagedBatch::CorruptBody(row)));
    };
    match bodies.read_from_block(corrupt_db, id, block) {
        Ok(Some(body)) => Ok(Some(SalvagedBatch::Intact(row, Vec::from(body)))),
        Ok(None) | Err(_) => Ok(Some(SalvagedBatch::CorruptBody(row))),
    }
}

/// A batch that was copied into the new file.
pub(super) struct CopiedBatchInfo {
    pub(super) lines: u64,
    pub(super) accepted_at: TimeRange,
    pub(super) bytes: u64,
    pub(super) queued_links: Vec<LinkRowId>,
    /// The links that have set it aside, each with the reason.
    pub(super) set_aside: Vec<(LinkRowId, String)>,
}

impl SalvagedBatchRow {
    /// Reconstructs the row of batch `id` from its body, if the body is intact. The acceptance time is set to `now`, so
    /// that `max_age` drops nothing based on a guess.
    pub(super) fn reconstruct_from_body(
        corrupt_db: &Connection,
        id: BatchRowId,
        new_seqs: &mut SalvageSeqAllocator,
        now: WallTime,
    ) -> Option<SalvagedBatch> {
        let body = corrupt_file::read_body(corrupt_db, id)?;
        let BatchBodyMetadata { encoding, lines, raw_bytes, timestamps } =
            BatchBodyMetadata::from_body(&body)?;
        let lines = i64::from(lines);
        let stored_bytes = i64::try_from(body.len()).ok()?;
        let (epoch, seq) = new_seqs.allocate();

        // In column order. The queue and the identity are filled in when the row is copied.
        let columns = [
            id.0,
            0, // queue
            0, // identity
            seq.into(),
            lines,
            raw_bytes.into(),
            stored_bytes,
            encoding::to_column_value(encoding),
            crc32c(&body).into(),
            now.0, // accepted_first_ms
            now.0, // accepted_last_ms
            timestamps.earliest,
            timestamps.latest,
        ];
        let row = Self {
            id,
            columns: columns.into_iter().map(Value::Integer).collect(),
            identity: SalvagedEpochSource::New(epoch),
            seq: seq.into(),
            original_id: None,
            queue: None,
            block: None,
            lines,
            stored_bytes,
            accepted_at: TimeRange::from_instant(now),
        };
        Some(SalvagedBatch::Intact(row, body))
    }

    /// Copies the batch with its `body` and unfinished deliveries. For a compacted batch, copies its block instead of
    /// the body.
    pub(super) fn copy_to_new_file(
        mut self,
        body: &[u8],
        context: SalvageContext<'_>,
        tallies: &mut TallyChanges,
    ) -> Result<CopiedBatchInfo, rusqlite::Error> {
        let SalvageContext { corrupt_db, new_db, .. } = context;
        let (origin, epoch) = self.resolve_identity(context)?;
        let identity_id = QueueAndOriginTables::find_or_insert_identity(new_db, &origin, epoch)?;
        let deliveries = routing::recover_deliveries(context, self.id, self.queue, Some(body))?;

        // A reconstructed row has no queue yet.
        if self.queue.is_none()
            && let Some(delivery) = deliveries.first()
        {
            self.set_queue_from_link(new_db, delivery.link)?;
        }

        self.insert(new_db, identity_id)?;
        match self.block {
            Some(block) => segments::salvage_block(corrupt_db, new_db, block)?,
            None => bodies::insert_body(new_db, self.id, body)?,
        }

        let mut queued_links = Vec::new();
        let mut set_aside = Vec::new();
        for SalvagedDelivery { link, state, reason } in deliveries {
            deliveries::insert_delivery(new_db, link, state, self.id, reason.as_deref())?;

            // The replay time exempts a replayed batch from `max_age`. It becomes an original, because held batches are not
            // salvaged.
            if let Some(time) = corrupt_file::read_replay_time(corrupt_db, link, self.id) {
                held::mark_as_requeued(new_db, link, self.id, None, time)?;
            }

            // The salvage account counts only the batches that are not copied yet.
            tallies.transfer(
                link,
                &origin,
                TallyAccount::Salvage,
                TallyAccount::from_state(state),
                self.totals(),
            );

            if state == Queued {
                queued_links.push(link);
            } else if let Some(reason) = reason {
                set_aside.push((link, reason));
            }
        }

        Ok(CopiedBatchInfo {
            lines: self.lines.unsigned_abs(),
            accepted_at: self.accepted_at,
            bytes: body.len() as u64,
            queued_links,
            set_aside,
        })
    }

    /// Records the batch as lost in the new file, and exempts its sequence number from deduplication so that a
    /// resend is accepted. Returns the lost lines, summed over all links.
    pub(super) fn record_loss(
        &self,
        context: SalvageContext<'_>,
        tallies: &mut TallyChanges,
        now: WallTime,
    ) -> Result<i64, rusqlite::Error> {
        let (origin, stored_epoch) = self.resolve_identity(context)?;

        // A resend would have the number under which the batch first arrived.
        let (epoch, seq) = self.original_epoch_and_seq().unwrap_or((stored_epoch, self.seq));
        seen::mark_batch_lost(context.new_db, epoch, seq)?;

        let intact_body = None;
        let deliveries = routing::recover_deliveries(context, self.id, self.queue, intact_body)?;
        let loss = DroppedMetrics {
            origin,
            reason: DropReason::Corrupt,
            amount: self.totals(),
            accepted_at: self.accepted_at,
            dropped_at: now,
        };
        for &SalvagedDelivery { link, .. } in &deliveries {
            tallies.transfer(
                link,
                &loss.origin,
                TallyAccount::Salvage,
                TallyAccount::Dropped(loss.reason),
                loss.amount,
            );
            losses::record_drop(context.new_db, link, &loss)?;
        }

        Ok(self.lines * i64::try_from(deliveries.len()).unwrap_or(i64::MAX))
    }

    /// The epoch and sequence number under which the batch arrived, if this node renumbered it.
    fn original_epoch_and_seq(&self) -> Option<(Epoch, u64)> {
        // The format is `ORIGIN:EPOCH:SEQ`.
        let (origin_and_epoch, seq) = self.original_id.as_deref()?.rsplit_once(':')?;
        let (_origin, epoch) = origin_and_epoch.rsplit_once(':')?;
        Some((Epoch::parse(epoch)?, seq.parse().ok()?))
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.unsigned_abs()
    }

    fn totals(&self) -> BatchTotals {
        BatchTotals { batches: 1, lines: self.lines, bytes: self.stored_bytes }
    }

    /// The batch's origin and epoch. If they are unreadable, the batch gets an epoch derived from `salvage_epoch`, so
    /// that it is never mistaken for another node's batch. Its origin is then the only origin in the tallies, or
    /// `unknown` if there is not exactly one.
    fn resolve_identity(&self, context: SalvageContext<'_>) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
        let SalvageContext { corrupt_db, new_db, salvage_epoch, .. } = context;
        let epoch = match self.identity {
            SalvagedEpochSource::New(epoch) => epoch,
            SalvagedEpochSource::Stored(identity_id) => {
                if let Ok(identity) = corrupt_file::read_identity(corrupt_db, identity_id) {
                    return Ok(identity);
                }

                // The batch keeps its sequence number, which is unique only within its identity. Each unreadable
                // identity therefore gets a different epoch.
                let epoch_bits =
                    u128::from_be_bytes(salvage_epoch.0) ^ u128::from(identity_id.unsigned_abs());
                Epoch(epoch_bits.to_be_bytes())
            }
        };

        let origin = tally::sole_origin_or_fallback(new_db, UNKNOWN_ORIGIN)?;
        Ok((origin, epoch))
    }
}
