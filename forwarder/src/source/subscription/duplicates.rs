//! Removes duplicate batches from messages.
//!
//! After a lost connection, an agent resends its unconfirmed batches and a broker redelivers its unacknowledged
//! messages. Prometheus rejects the duplicates as out of order, together with the new samples in the same request. An
//! agent may group the batches differently the second time, so each batch is looked up separately. A decoded message
//! lists its batches in `parts`.
//!
//! If the original is still being written, the duplicate's ACK waits for it. Otherwise the watermark could pass
//! unwritten metrics.

use std::collections::{BTreeSet, HashMap};

use super::{DedupKey, DeliveryObserver, ReceivedMessageId};
use crate::crc::crc32c;
use crate::wire::DecodedWireBatch;

/// The result of removing the duplicates from a message.
#[derive(Default)]
pub(super) struct DedupResult {
    /// The keys of all batches in the message, including the duplicates.
    pub(super) batch_keys: Vec<DedupKey>,
    /// The number of unfinished messages whose batches it duplicates.
    pub(super) pending_originals: usize,
}

/// The batches that one session is writing, and the duplicates that wait for them.
#[derive(Default)]
pub(super) struct InFlightDuplicateTracker {
    /// The message that is writing each batch.
    owners: HashMap<DedupKey, ReceivedMessageId>,
    /// For each message, the later messages that repeat some of its batches.
    waiting_duplicates: HashMap<ReceivedMessageId, Vec<ReceivedMessageId>>,
}

impl InFlightDuplicateTracker {
    /// Removes the duplicates from a message, and registers it as the writer of its other batches.
    pub(super) fn remove_duplicates(
        &mut self,
        message_id: ReceivedMessageId,
        decoded: &mut DecodedWireBatch,
        observer: &dyn DeliveryObserver,
    ) -> DedupResult {
        let DecodedWireBatch { batch, content, .. } = decoded;
        let Some(origin) = &batch.origin else {
            return DedupResult::default();
        };

        let mut batch_keys = Vec::new();
        let mut originals = BTreeSet::new();
        let mut start = 0;
        batch.parts.retain(|part| {
            let end = content.len().min(start + part.raw_bytes as usize);
            let batch_key = DedupKey {
                epoch: origin.epoch,
                seq: part.seq,
                checksum: crc32c(&content[start..end]),
            };
            batch_keys.push(batch_key);

            let is_duplicate = match self.owners.get(&batch_key) {
                Some(&original) => {
                    originals.insert(original);
                    true
                }
                None => observer.is_written(&origin.node, batch_key),
            };
            if is_duplicate {
                // This moves the content of the next part to `start`.
                content.drain(start..end);
                observer.on_duplicate(&origin.node);
                return false;
            }

            self.owners.insert(batch_key, message_id);
            start = end;
            true
        });

        let duplicates = batch_keys.len() - batch.parts.len();
        if duplicates > 0 {
            tracing::debug!(origin = &*origin.node, batches = duplicates, "skipping duplicate batches");
        }

        for &original in &originals {
            self.waiting_duplicates.entry(original).or_default().push(message_id);
        }
        DedupResult { batch_keys, pending_originals: originals.len() }
    }

    /// Forgets the batches that a finished message was writing. Returns the messages that were waiting for it.
    pub(super) fn finish_and_take_duplicates(
        &mut self,
        message_id: ReceivedMessageId,
        batch_keys: &[DedupKey],
    ) -> Vec<ReceivedMessageId> {
        for batch_key in batch_keys {
            if self.owners.get(batch_key) == Some(&message_id) {
                self.owners.remove(batch_key);
            }
        }
        self.waiting_duplicates.remove(&message_id).unwrap_or_default()
    }

    /// Returns those of `batch_keys` that the message writes itself, without its duplicates.
    pub(super) fn batches_owned_by(
        &self,
        message_id: ReceivedMessageId,
        batch_keys: &[DedupKey],
    ) -> Vec<DedupKey> {
        batch_keys
            .iter()
            .copied()
            .filter(|batch_key| self.owners.get(batch_key) == Some(&message_id))
            .collect()
    }
}
