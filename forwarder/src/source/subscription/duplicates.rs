//! Removes duplicate batches from messages.
//!
//! After a lost connection, an agent resends its unconfirmed batches and a broker redelivers its unacknowledged
//! messages. Prometheus rejects the duplicates as out of order, together with the new samples in the same request. An
//! agent may group the batches differently the second time, so each part of a message is looked up separately.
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
    /// All parts of the message, including the duplicates.
    pub(super) parts: Vec<DedupKey>,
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
    /// Removes the duplicates from the message `key`, and registers it as the writer of its other parts.
    pub(super) fn remove_duplicates(
        &mut self,
        key: ReceivedMessageId,
        decoded: &mut DecodedWireBatch,
        observer: &dyn DeliveryObserver,
    ) -> DedupResult {
        let DecodedWireBatch { batch, content, .. } = decoded;
        let Some(origin) = &batch.origin else {
            return DedupResult::default();
        };

        let mut all_parts = Vec::new();
        let mut originals = BTreeSet::new();
        let mut start = 0;
        batch.parts.retain(|part| {
            let end = content.len().min(start + part.raw_bytes as usize);
            let id = DedupKey {
                epoch: origin.epoch,
                seq: part.seq,
                checksum: crc32c(&content[start..end]),
            };
            all_parts.push(id);

            let is_duplicate = match self.owners.get(&id) {
                Some(&original) => {
                    originals.insert(original);
                    true
                }
                None => observer.is_written(&origin.node, id),
            };
            if is_duplicate {
                // This moves the content of the next part to `start`.
                content.drain(start..end);
                observer.on_duplicate(&origin.node);
                return false;
            }

            self.owners.insert(id, key);
            start = end;
            true
        });

        let duplicates = all_parts.len() - batch.parts.len();
        if duplicates > 0 {
            tracing::debug!(origin = &*origin.node, batches = duplicates, "skipping duplicate batches");
        }

        for &original in &originals {
            self.waiting_duplicates.entry(original).or_default().push(key);
        }
        DedupResult { parts: all_parts, pending_originals: originals.len() }
    }

    /// Removes the `batches` of the finished message `key`. Returns the messages that were waiting for it.
    pub(super) fn finish_and_take_duplicates(
        &mut self,
        key: ReceivedMessageId,
        batches: &[DedupKey],
    ) -> Vec<ReceivedMessageId> {
        for id in batches {
            if self.owners.get(id) == Some(&key) {
                self.owners.remove(id);
            }
        }
        self.waiting_duplicates.remove(&key).unwrap_or_default()
    }

    /// Returns the `batches` that the message `key` writes itself, without its duplicates.
    pub(super) fn batches_owned_by(&self, key: ReceivedMessageId, batches: &[DedupKey]) -> Vec<DedupKey> {
        batches
            .iter()
            .copied()
            .filter(|id| self.owners.get(id) == Some(&key))
            .collect()
    }
}
