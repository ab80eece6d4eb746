//! Deletes the batches that no link needs or holds any more.

use super::SpoolTransaction;
use crate::ids::BatchId;
use crate::tables::{batches, deliveries, segments};

impl SpoolTransaction<'_> {
    /// Deletes the batches in `ids` that have no delivery. `ids` must be in ascending order.
    pub(super) fn release(&mut self, ids: &[BatchId]) -> Result<(), rusqlite::Error> {
        debug_assert!(ids.is_sorted_by(|one, next| one < next), "ids ascend: {ids:?}");
        // The batches of different shards are interleaved. Reading all their deliveries is cheaper than one query per
        // batch.
        let apart_max = (self.links.len() as u64).max(1);
        for near in ids.chunk_by(|one, next| one.abs_diff(*next) <= apart_max) {
            let mut needed = deliveries::batches_in(self.tx, &(near[0]..=near[near.len() - 1]))?;
            needed.sort_unstable();
            let unneeded = near.iter().copied().filter(|id| needed.binary_search(id).is_err());
            for run in Vec::from_iter(unneeded).chunk_by(|one, next| one.next() == *next) {
                self.delete_batches(run[0], run[run.len() - 1])?;
            }
        }
        Ok(())
    }

    fn delete_batches(&mut self, first: BatchId, last: BatchId) -> Result<(), rusqlite::Error> {
        for (block, bytes) in segments::shares(self.tx, first, last)? {
            let lost = self.thinned.entry(block).or_default();
            *lost = lost.saturating_add(bytes);
        }
        tracing::debug!(%first, %last, "batches deleted");
        batches::delete(self.tx, first, last)
    }
}
