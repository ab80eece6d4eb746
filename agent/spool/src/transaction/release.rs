//! Deletes the batches that no link needs or holds any more.

use rusqlite::params;

use super::SpoolTransaction;
use crate::sqlite::all_rows;
use crate::tables::segments;

/// Selects the batches in a row range that have a delivery. It looks up each link and state by primary key, so that
/// `delivery` needs no secondary index. For `state IN (0, 1, 2)`, SQLite would build a temporary table.
const NEEDED: &str = "
    SELECT batch FROM (VALUES (0), (1), (2)) CROSS JOIN link CROSS JOIN delivery
    WHERE link = link.id AND state = column1 AND batch BETWEEN ?1 AND ?2";

impl SpoolTransaction<'_> {
    /// Deletes the batches in `ids` that have no delivery. `ids` must be in ascending order.
    pub(super) fn release(&mut self, ids: &[i64]) -> Result<(), rusqlite::Error> {
        // The batches of different shards are interleaved. Reading all their deliveries is cheaper than one query per
        // batch.
        let apart_max = (self.links.len() as u64).max(1);
        for near in ids.chunk_by(|one, next| one.abs_diff(*next) <= apart_max) {
            let mut needed: Vec<(i64,)> = all_rows(self.tx, NEEDED, params![near.first(), near.last()])?;
            needed.sort_unstable();
            let unneeded = near.iter().copied().filter(|&id| needed.binary_search(&(id,)).is_err());
            for run in Vec::from_iter(unneeded).chunk_by(|one, next| one + 1 == *next) {
                self.delete_batches(run[0], run[run.len() - 1])?;
            }
        }
        Ok(())
    }

    fn delete_batches(&mut self, first: i64, last: i64) -> Result<(), rusqlite::Error> {
        for (block, bytes) in segments::shares(self.tx, first, last)? {
            let lost = self.thinned.entry(block).or_default();
            *lost = lost.saturating_add(bytes);
        }
        for delete in
            ["DELETE FROM batch WHERE id BETWEEN ?1 AND ?2", "DELETE FROM body WHERE id BETWEEN ?1 AND ?2"]
        {
            self.tx.prepare_cached(delete)?.execute([first, last])?;
        }
        Ok(())
    }
}
