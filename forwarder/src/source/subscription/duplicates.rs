//! Removes duplicate batches from messages.
//!
//! After a lost connection, an agent resends its unconfirmed batches and a broker redelivers its unacknowledged
//! messages. Prometheus rejects the duplicates as out of order, together with the new samples in the same request. An
//! agent may group the batches differently the second time, so each part of a message is looked up separately.
//!
//! If the original is still being written, the duplicate's ACK waits for it. Otherwise the watermark could pass
//! unwritten metrics.

use std::collections::{BTreeSet, HashMap};

use super::{BatchId, DeliveryObserver, MessageKey};
use crate::crc::crc32c;
use crate::wire::Decoded;

/// The batches that one session is writing, and the duplicates that wait for them.
#[derive(Default)]
pub(super) struct InFlight {
    messages: HashMap<BatchId, MessageKey>,
    /// For each message, the later messages that repeat some of its batches.
    waiting: HashMap<MessageKey, Vec<MessageKey>>,
}

impl InFlight {
    /// Removes the duplicates from the message `key`. Returns all its batches, and the number of messages it waits for.
    pub(super) fn admit(
        &mut self,
        key: MessageKey,
        decoded: &mut Decoded,
        observer: &dyn DeliveryObserver,
    ) -> (Vec<BatchId>, usize) {
        let Decoded { batch, lines, .. } = decoded;
        let Some(label) = &batch.label else { return (Vec::new(), 0) };
        let (mut all, mut originals, mut start) = (Vec::new(), BTreeSet::new(), 0);
        batch.parts.retain(|part| {
            let content = start..lines.len().min(start + part.raw_bytes as usize);
            let id = BatchId { epoch: label.epoch, seq: part.seq, checksum: crc32c(&lines[content.clone()]) };
            all.push(id);
            let original = self.messages.get(&id).copied();
            if original.is_some() || observer.is_written(&label.origin, id) {
                originals.extend(original);
                lines.drain(content);
                observer.on_duplicate(&label.origin);
                return false;
            }
            self.messages.insert(id, key);

            start = content.end;
            true
        });
        originals.iter().for_each(|original| self.waiting.entry(*original).or_default().push(key));
        (all, originals.len())
    }

    /// Removes the `batches` of the finished message `key`. Returns the messages that were waiting for it.
    pub(super) fn finish(&mut self, key: MessageKey, batches: &[BatchId]) -> Vec<MessageKey> {
        for id in batches {
            if self.messages.get(id) == Some(&key) {
                self.messages.remove(id);
            }
        }
        self.waiting.remove(&key).unwrap_or_default()
    }

    /// Returns the `batches` that the message `key` writes itself, without its duplicates.
    pub(super) fn owned_by(&self, key: MessageKey, batches: &[BatchId]) -> Vec<BatchId> {
        batches.iter().copied().filter(|id| self.messages.get(id) == Some(&key)).collect()
    }
}
