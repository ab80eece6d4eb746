//! Reads the batches of a link in the order of their acceptance, a few at a time.

use forwarder::Batch;
use rusqlite::OptionalExtension as _;

use crate::SpoolError;
use crate::block::MAX_SEGMENTS_PER_BLOCK;
use crate::ids::BatchDeliveryState::{Held, Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkRowId};
use crate::store::{CachedTableState, Store};
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::leased_batch;

/// The limits of one step, during which commits have to wait.
const MAX_BATCHES_PER_STEP: usize = 200;
const MAX_BYTES_PER_STEP: u64 = 1024 * 1024;

/// A position among the batches of one link.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchCursor {
    link: LinkRowId,
    pub(super) next_batch: BatchRowId,
    /// The steps spent on decoding toward that batch. Other work shares the reader, and may undo that progress.
    decode_steps: i64,
}

impl BatchCursor {
    pub(super) fn new(link: LinkRowId, next_batch: BatchRowId) -> Self {
        Self { link, next_batch, decode_steps: 0 }
    }

    /// Up to `limit` deliveries from the cursor on. Those that are still on their way count too.
    pub(super) fn peek(&self, store: &Store, limit: usize) -> Result<Vec<DeliveryToChange>, SpoolError> {
        let rows = self.next_batch..=BatchRowId::MAX;
        Ok(deliveries::find_in_states(&store.db, self.link, &[Queued, Unacknowledged, Held], &rows, limit)?)
    }

    /// Returns about `max_bytes` of the next batches that `is_wanted` selects. A corrupt batch is `None`.
    pub(super) fn read(
        &mut self,
        store: &mut Store,
        max_bytes: u64,
        is_wanted: impl Fn(&DeliveryToChange) -> bool,
    ) -> Result<Vec<(DeliveryToChange, Option<Batch>)>, SpoolError> {
        let deliveries = self.peek(store, MAX_BATCHES_PER_STEP)?;
        let mut next_batch = match deliveries.get(MAX_BATCHES_PER_STEP - 1) {
            Some(last) => last.batch.next(),
            None => store.table_cache.next_id,
        };

        let mut batches = Vec::new();
        let mut bytes = 0;
        for delivery in deliveries.into_iter().filter(is_wanted) {
            if bytes > max_bytes.min(MAX_BYTES_PER_STEP) || !self.decode_toward(store, &delivery)? {
                next_batch = delivery.batch;
                break;
            }

            let CachedTableState { names, body_readers, .. } = &mut store.table_cache;
            let DeliveryToChange { link, state, batch: id, .. } = delivery;
            let batch =
                leased_batch::read_single_batch(&store.db, names, &mut body_readers.general, link, state, id);
            bytes += delivery.raw_bytes;
            batches.push((delivery, batch.optional()?.flatten()));
            self.decode_steps = 0;
        }

        self.next_batch = next_batch;
        Ok(batches)
    }

    /// Decodes a part of the block that contains `delivery`. Returns whether the batch can now be read quickly.
    fn decode_toward(&mut self, store: &mut Store, delivery: &DeliveryToChange) -> Result<bool, SpoolError> {
        let Some(block) = delivery.block else { return Ok(true) };
        self.decode_steps += 1;

        let reader = &mut store.table_cache.body_readers.general;
        Ok(self.decode_steps > MAX_SEGMENTS_PER_BLOCK
            || reader.decode_slice_toward(&store.db, block, delivery.batch)?)
    }
}
