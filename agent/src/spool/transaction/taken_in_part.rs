//! Keeps the lines that a next hop did not take while it took the rest of their batch.
//!
//! They become a batch of their own, which is set aside. So the spool does not fill with metrics that have arrived, and
//! only the missing ones are sent again.

use std::ops::RangeInclusive;

use rusqlite::params;

use super::{RowLabel, SpoolTransaction};
use crate::spool::seal::CompressorPool;
use crate::spool::tables::schema::WAITING;
use crate::spool::{RawBatch, Verdict};

/// The hops of the first batch between two rows, and its number, or the one that it had before.
const READ_FIRST: &str = "
    SELECT hops, coalesce(part_of, (
        SELECT origin || ':' || lower(hex(epoch)) || ':' || batch.seq FROM identity WHERE id = batch.identity))
    FROM batch WHERE id BETWEEN ?1 AND ?2 ORDER BY id LIMIT 1";

impl SpoolTransaction<'_> {
    /// Settles `rows` as delivered over link number `link`, except for the lines `left`. If no more lines than these are in
    /// the rows, the next hop took nothing, and the rows themselves are set aside.
    pub(super) fn settle_in_part(
        &mut self,
        link: usize,
        rows: RangeInclusive<i64>,
        left: &[u8],
        reason: &str,
    ) -> Result<(), rusqlite::Error> {
        let count = memchr::memchr_iter(b'\n', left).count();
        let (first, last) = (*rows.start(), *rows.end());
        let sql = "SELECT coalesce(sum(lines), 0), min(accepted_first_ms), max(accepted_last_ms), min(timestamp_min),
                       max(timestamp_max)
                   FROM batch WHERE id BETWEEN ?1 AND ?2";
        let read = |row: &rusqlite::Row<'_>| {
            let lines: usize = row.get(0)?;
            if lines <= count {
                return Ok(None);
            }
            let (accepted_ms, timestamps) = ((row.get(1)?, row.get(2)?), (row.get(3)?, row.get(4)?));
            let lines = u32::try_from(count).unwrap_or(u32::MAX);
            Ok(Some(RawBatch { raw: left.to_vec(), lines, accepted_ms, timestamps, ..RawBatch::default() }))
        };
        let Some(batch) = self.tx.prepare_cached(sql)?.query_row([first, last], read)? else {
            return self.settle(link, rows, &Verdict::SetAside(reason.to_owned()));
        };
        let first_of: (Option<String>, String) = self
            .tx
            .prepare_cached(READ_FIRST)?
            .query_row(params![first, last], |row| Ok((row.get(0)?, row.get(1)?)))?;
        self.settle(link, rows, &Verdict::Delivered)?;

        // The batches in memory would include the new one, which does not wait.
        self.written.recent = None;
        // Each link is in a set, and the links of a set carry the same queue.
        let link_set = self.config.link_sets.iter().position(|set| set.links.contains(&link)).unwrap_or(0);
        let sealed = CompressorPool::default().seal(batch, link_set);
        let (id, label) = (self.written.next_id, self.next_label(link_set)?);
        let (hops, part_of, lane) = (first_of.0.as_deref(), Some(&*first_of.1), forwarder::Lane::Backlog);
        self.append_for(&[link], &sealed, RowLabel { hops, part_of, lane, ..label })?;
        self.settle_state(link, WAITING, &(id..=id), Some(reason))?;
        Ok(())
    }
}
