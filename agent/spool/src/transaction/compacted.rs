//! Moves batch content into and out of blocks, and updates the stored sizes and the tallies.

use forwarder::crc::crc32c;

use super::SpoolTransaction;
use crate::Amount;
use crate::block::{BlockReader, Contents, Segment};
use crate::ids::BatchId;
use crate::ids::DeliveryState::{self, Aside, Held, Unacknowledged, Waiting};
use crate::tables::names::OriginEpoch;
use crate::tables::tally::Account;
use crate::tables::{batches, bodies, compaction, segments};

impl SpoolTransaction<'_> {
    /// Replaces the bodies of `contents` with `segment`, which `reader` has just verified. The segment's size is
    /// divided among the batches in proportion to their content length.
    pub(crate) fn compact(
        &mut self,
        reader: &BlockReader,
        segment: &Segment,
        contents: &Contents,
    ) -> Result<(), rusqlite::Error> {
        let mut remaining_bytes = segment.bytes.len() as u64;
        let mut remaining_raw_bytes: u64 = contents.iter().map(|(_, content)| content.len() as u64).sum();
        let states = compaction::states(self.tx, &(contents.first()..=segment.last))?;

        for (id, content) in contents.iter() {
            let raw_bytes = content.len() as u64;
            let share = remaining_bytes * raw_bytes / remaining_raw_bytes.max(1);
            remaining_bytes -= share;
            remaining_raw_bytes -= raw_bytes;

            // Zero the checksum to make space for the block id. A row that grew would split its page.
            self.store(id, &states, share.max(1), 0, Some(reader.block))?;
            bodies::delete(self.tx, id)?;
            tracing::debug!(batch = %id, block = %reader.block, "batch compacted");
        }

        // Insert the segment last, so that it reuses the pages freed by the bodies.
        segments::insert(self.tx, reader.block, reader.segments - 1, segment)
    }

    /// Restores separate bodies for the batches `ids` of `block`. Skips corrupt batches.
    pub(crate) fn expand(&mut self, block: BatchId, ids: &[BatchId]) -> Result<(), rusqlite::Error> {
        for &id in ids {
            let Some(body) = self.records.readers.expansion.of_batch(self.tx, id)? else { continue };
            bodies::insert(self.tx, id, &body.bytes)?;
            self.store(id, &DeliveryState::ALL, body.bytes.len() as u64, crc32c(&body.bytes), None)?;
            tracing::debug!(batch = %id, %block, "batch expanded");
        }

        // The block may be empty now, which `finish` checks.
        self.thinned.entry(block).or_default();
        Ok(())
    }

    /// Records how batch `id` is now stored. `states` lists the states of its deliveries. For links that still need the
    /// batch, the accepted bytes are also adjusted to the new size.
    fn store(
        &mut self,
        id: BatchId,
        states: &[DeliveryState],
        bytes: u64,
        checksum: u32,
        block: Option<BatchId>,
    ) -> Result<(), rusqlite::Error> {
        for &state in states {
            let accounts: &[Account] = match state {
                Waiting => &[Account::Accepted, Account::Backlog],
                Aside => &[Account::Accepted, Account::Aside],
                Held => &[Account::Held],
                Unacknowledged => &[Account::Unacknowledged],
            };

            for (link, identity, old_bytes) in compaction::deliveries_of(self.tx, id, state)? {
                let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, identity)?;
                let change = Amount { bytes: bytes.cast_signed() - old_bytes, ..Amount::default() };
                for &account in accounts {
                    self.tallies.add(link, &origin, account, change);
                }
            }
        }

        batches::set_storage(self.tx, id, bytes, checksum, block)
    }
}
