//! Moves batch content into and out of blocks, and updates the stored sizes and the tallies.

use forwarder::crc::crc32c;
use rusqlite::params;

use super::SpoolTransaction;
use crate::Amount;
use crate::block::{BlockReader, Contents, Segment};
use crate::sqlite::all_rows;
use crate::tables::schema::{self, ASIDE, HELD, OriginEpoch, WAITING};
use crate::tables::segments;
use crate::tables::tally::Account;

/// Selects the delivery states that occur in a row range. Usually there is only one, which saves lookups per batch.
const STATES: &str = "
    SELECT column1 FROM (VALUES (0), (1), (2)) WHERE EXISTS (
        SELECT 1 FROM link CROSS JOIN delivery WHERE link = link.id AND state = column1 AND batch BETWEEN ?1 AND ?2)";
/// The link of each delivery of a batch in one state, with the identity and the stored bytes of the batch.
const DELIVERIES: &str = "
    SELECT link.id, identity, stored_bytes FROM batch CROSS JOIN link CROSS JOIN delivery
    WHERE batch.id = ?1 AND delivery.link = link.id AND delivery.state = ?2 AND delivery.batch = ?1";

impl SpoolTransaction<'_> {
    /// Replaces the bodies of `contents` with `segment`, which `reader` has just verified. The segment's size is
    /// divided among the batches in proportion to their content length.
    pub(crate) fn compact(
        &mut self,
        reader: &BlockReader,
        segment: &Segment,
        contents: &Contents,
    ) -> Result<(), rusqlite::Error> {
        let mut bytes = segment.bytes.len() as u64;
        let mut raw_bytes: u64 = contents.iter().map(|(_, content)| content.len() as u64).sum();
        let states: Vec<(i64,)> = all_rows(self.tx, STATES, [contents.first(), segment.last])?;
        let states = Vec::from_iter(states.into_iter().map(|(state,)| state));
        for (id, content) in contents.iter() {
            let share = bytes * content.len() as u64 / raw_bytes.max(1);
            (bytes, raw_bytes) = (bytes - share, raw_bytes - content.len() as u64);
            // Zero the checksum to make space for the block id. A row that grew would split its page.
            self.store((id, &states), share.max(1), 0, Some(reader.block))?;
            self.tx.prepare_cached("DELETE FROM body WHERE id = ?1")?.execute([id])?;
        }
        // Insert the segment last, so that it reuses the pages freed by the bodies.
        segments::insert(self.tx, reader.block, reader.segments - 1, segment)
    }

    /// Restores separate bodies for the batches `ids` of `block`. Skips corrupt batches.
    pub(crate) fn expand(&mut self, block: i64, ids: &[i64]) -> Result<(), rusqlite::Error> {
        for &id in ids {
            let Some(body) = self.records.readers.other.of_batch(self.tx, id)? else { continue };
            self.tx.prepare_cached(schema::INSERT_BODY)?.execute(params![id, &body.bytes[..]])?;
            self.store((id, &[WAITING, ASIDE, HELD]), body.bytes.len() as u64, crc32c(&body.bytes), None)?;
        }
        self.thinned.entry(block).or_default();
        Ok(())
    }

    /// Records how batch `id` is now stored. `states` lists the states of its deliveries. For links that still need the
    /// batch, the accepted bytes are also adjusted to the new size.
    fn store(
        &mut self,
        (id, states): (i64, &[i64]),
        bytes: u64,
        checksum: u32,
        block: Option<i64>,
    ) -> Result<(), rusqlite::Error> {
        for &state in states {
            let accounts: &[Account] = match state {
                WAITING => &[Account::Accepted, Account::Backlog],
                ASIDE => &[Account::Accepted, Account::Aside],
                _ => &[Account::Held],
            };
            for (link, identity, before) in all_rows::<(i64, i64, i64)>(self.tx, DELIVERIES, [id, state])? {
                let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, identity)?;
                let change = Amount { bytes: bytes.cast_signed() - before, ..Amount::default() };
                accounts.iter().for_each(|&account| self.tallies.add(link, &origin, account, change));
            }
        }
        let sql = "UPDATE batch SET stored_bytes = ?2, checksum = ?3, block = ?4 WHERE id = ?1";
        self.tx.prepare_cached(sql)?.execute(params![id, bytes, checksum, block]).map(drop)
    }
}
