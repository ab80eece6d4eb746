//! Deletes the batches that no link needs or holds any more.

use super::SpoolTransaction;
use crate::ids::BatchRowId;
use crate::tables::{batches, deliveries, segments};

impl SpoolTransaction<'_> {
    /// Deletes the batches in `ids` that have no delivery. `ids` must be in ascending order.
    pub(super) fn delete_unreferenced(&mut self, ids: &[BatchRowId]) -> Result<(), rusqlite::Error> {
        debug_assert!(ids.is_sorted_by(|id, next| id < next), "ids ascend: {ids:?}");

        // The batches of different shards are interleaved. Reading all their deliveries is cheaper than one query per
        // batch.
        let max_gap = (self.links.len() as u64).max(1);
        for cluster in ids.chunk_by(|id, next| id.abs_diff(*next) <= max_gap) {
            let rows = cluster[0]..=cluster[cluster.len() - 1];
            let mut needed_ids = deliveries::batches_with_deliveries(self.tx, &rows)?;
            needed_ids.sort_unstable();

            let unneeded_ids: Vec<_> = cluster
                .iter()
                .copied()
                .filter(|id| needed_ids.binary_search(id).is_err())
                .collect();
            for run in unneeded_ids.chunk_by(|id, next| id.next() == *next) {
                self.delete_batches(run[0], run[run.len() - 1])?;
            }
        }
        Ok(())
    }

    fn delete_batches(&mut self, first: BatchRowId, last: BatchRowId) -> Result<(), rusqlite::Error> {
        for (block, bytes) in segments::block_bytes_per_batch(self.tx, first, last)? {
            let deleted_bytes = self.deleted_bytes_by_block.entry(block).or_default();
            *deleted_bytes = deleted_bytes.saturating_add(bytes);
        }

        tracing::debug!(%first, %last, "batches deleted");
        batches::delete_range(self.tx, first, last)
    }
}
