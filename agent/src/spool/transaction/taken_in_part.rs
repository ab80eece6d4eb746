//! Keeps the lines that a next hop did not take while it took the rest of their batch.
//!
//! They become a batch of their own, which is set aside. So the spool does not fill with metrics that have arrived, and
//! only the missing ones are sent again.

use std::ops::RangeInclusive;

use forwarder::Period;
use rusqlite::params;

use super::{Counted, RowLabel, SpoolTransaction};
use crate::spool::seal::CompressorPool;
use crate::spool::tables::schema::{ASIDE, WAITING};
use crate::spool::tables::tally::Account;
use crate::spool::{Amount, RawBatch, Verdict};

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
        let (first, last) = (*rows.start(), *rows.end());
        let sql = "SELECT coalesce(sum(lines), 0), coalesce(min(accepted_first_ms), 0), coalesce(max(accepted_last_ms), 0)
                   FROM batch WHERE id BETWEEN ?1 AND ?2";
        let read = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, Period::from_ms(row.get(1)?, row.get(2)?)));
        let (lines, accepted_at): (u32, _) = self.tx.prepare_cached(sql)?.query_row([first, last], read)?;
        let batch = RawBatch::of_content(left.to_vec(), accepted_at);
        if lines <= batch.lines {
            return self.settle(link, rows, &Verdict::SetAside(reason.to_owned()));
        }
        let counted = self.list_deliveries(self.links[link].row, WAITING, first, last)?;
        let counted =
            counted.into_iter().chain(self.list_deliveries(self.links[link].row, ASIDE, first, last)?).next();
        let first_of: (Option<String>, String) = self
            .tx
            .prepare_cached(READ_FIRST)?
            .query_row(params![first, last], |row| Ok((row.get(0)?, row.get(1)?)))?;
        self.settle(link, rows, &Verdict::Delivered)?;

        if let Some(Counted { origin, .. }) = counted {
            // The link accepts the rest anew, as a batch of its own.
            let rest = Amount { lines: -i64::from(batch.lines), ..Amount::default() };
            self.tallies.add(self.links[link].row, &origin, Account::Accepted, rest);
            self.tallies.add(self.links[link].row, &origin, Account::Delivered, rest);
        }
        // The batches in memory would include the new one, which does not wait.
        self.written.recent = None;
        // Each link is in a set, and the links of a set carry the same queue.
        let link_set = self.config.link_sets.iter().position(|set| set.links.contains(&link)).unwrap_or(0);
        let sealed = CompressorPool::default().seal(batch, link_set);
        let (id, label) = (self.written.next_id, self.next_label(link_set)?);
        let (hops, part_of, lane) = (first_of.0.as_deref(), Some(&*first_of.1), forwarder::Lane::Backlog);
        self.append_for(&[link], &sealed, RowLabel { hops, part_of, lane, ..label })?;
        self.written.by_site.retain(|&(_, row, _)| row != id);
        self.settle_state(link, WAITING, &(id..=id), Some(reason))?;
        Ok(())
    }
}
