//! Moves batch content into and out of blocks, and updates the stored sizes and the tallies.

use forwarder::crc::crc32c;

use super::SpoolTransaction;
use crate::BatchTotals;
use crate::block::{BlockReader, BlockSegment, SegmentContents};
use crate::ids::BatchDeliveryState::{self, Held, Queued, SetAside, Unacknowledged};
use crate::ids::BatchRowId;
use crate::tables::names::OriginEpoch;
use crate::tables::tally::TallyAccount;
use crate::tables::{batches, bodies, compaction, segments};

impl SpoolTransaction<'_> {
    /// Replaces the bodies of `contents` with `segment`, which `reader` has just verified. The segment's size is
    /// divided among the batches in proportion to their content length.
    pub(crate) fn replace_bodies_with_segment(
        &mut self,
        reader: &BlockReader,
        segment: &BlockSegment,
        contents: &SegmentContents,
    ) -> Result<(), rusqlite::Error> {
        let mut remaining_bytes = segment.bytes.len() as u64;
        let mut remaining_raw_bytes: u64 = contents.iter().map(|(_, content)| content.len() as u64).sum();
        let states =
            compaction::delivery_states_in_range(self.tx, &(contents.first_batch_id()..=segment.last))?;

        for (id, content) in contents.iter() {
            let raw_bytes = content.len() as u64;
            let share = remaining_bytes * raw_bytes / remaining_raw_bytes.max(1);
            remaining_bytes -= share;
            remaining_raw_bytes -= raw_bytes;

            // Zero the checksum to make space for the block id. A row that grew would split its page.
            self.update_batch_storage(id, &states, share.max(1), 0, Some(reader.block))?;
            bodies::delete_body(self.tx, id)?;
            tracing::debug!(batch = %id, block = %reader.block, "batch compacted");
        }

        // Insert the segment last, so that it reuses the pages freed by the bodies.
        segments::insert(self.tx, reader.block, reader.segment_count - 1, segment)
    }

    /// Restores separate bodies for the batches `ids` of `block`. Skips corrupt batches.
    pub(crate) fn restore_bodies_from_block(
        &mut self,
        block: BatchRowId,
        ids: &[BatchRowId],
    ) -> Result<(), rusqlite::Error> {
        for &id in ids {
            let Some(body) = self.table_cache.body_readers.expansion.read_by_id(self.tx, id)? else {
                continue;
            };
            bodies::insert_body(self.tx, id, &body.bytes)?;
            self.update_batch_storage(
                id,
                &BatchDeliveryState::ALL,
                body.bytes.len() as u64,
                crc32c(&body.bytes),
                None,
            )?;
            tracing::debug!(batch = %id, %block, "batch expanded");
        }

        // The block may be empty now, which `finish` checks.
        self.deleted_bytes_by_block.entry(block).or_default();
        Ok(())
    }

    /// Records how batch `id` is now stored. `states` lists the states of its deliveries. For links that still need the
    /// batch, the accepted bytes are also adjusted to the new size.
    fn update_batch_storage(
        &mut self,
        id: BatchRowId,
        states: &[BatchDeliveryState],
        bytes: u64,
        checksum: u32,
        block: Option<BatchRowId>,
    ) -> Result<(), rusqlite::Error> {
        for &state in states {
            let accounts: &[TallyAccount] = match state {
                Queued => &[TallyAccount::Accepted, TallyAccount::Backlog],
                SetAside => &[TallyAccount::Accepted, TallyAccount::Aside],
                Held => &[TallyAccount::Held],
                Unacknowledged => &[TallyAccount::Unacknowledged],
            };

            for delivery in compaction::batch_deliveries(self.tx, id, state)? {
                let OriginEpoch { origin, .. } = self
                    .table_cache
                    .names
                    .look_up_identity(self.tx, delivery.identity_id)?;
                let change = BatchTotals {
                    bytes: bytes.cast_signed() - delivery.stored_bytes,
                    ..BatchTotals::default()
                };
                for &account in accounts {
                    self.tallies.add(delivery.link, &origin, account, change);
                }
            }
        }

        batches::set_body_location(self.tx, id, bytes, checksum, block)
    }
}
