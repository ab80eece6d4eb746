//! Records the sequence numbers of one transaction. They are collected first, so that each record is written once.

use std::collections::BTreeMap;

use forwarder::source::subscription::{self, ReceivedMessageInfo};
use forwarder::wire::SendSeq;
use forwarder::{Epoch, TimeRange};
use rusqlite::Connection;

use super::SpoolTransaction;
use crate::store::CachedTableState;
use crate::tables::names::OriginEpoch;
use crate::tables::seen::{SeqRecordStore, SeqSetName};

/// The sequence numbers that a transaction adds to [`SeqRecordStore`], by record and epoch.
#[derive(Debug, Default)]
pub(super) struct PendingSeqRecords {
    numbers: BTreeMap<(String, Epoch), SeqsToRecord>,
    /// The batches that a consumer has written. Their checksums are recorded too.
    pub(super) written_batches: Vec<subscription::DedupKey>,
}

/// The new sequence numbers of one record and epoch.
#[derive(Debug, Default)]
struct SeqsToRecord {
    seqs: Vec<u64>,
    accepted_at: Option<TimeRange>,
}

impl PendingSeqRecords {
    /// Adds sequence numbers of one epoch to a record.
    pub(super) fn add(&mut self, record: SeqSetName<'_>, epoch: Epoch, seqs: impl IntoIterator<Item = u64>) {
        self.numbers
            .entry((record.to_string(), epoch))
            .or_default()
            .seqs
            .extend(seqs);
    }

    /// Adds the sequence numbers of batches that were accepted within `accepted_at`.
    pub(super) fn add_with_accept_time(
        &mut self,
        record: SeqSetName<'_>,
        epoch: Epoch,
        seqs: impl IntoIterator<Item = u64>,
        accepted_at: TimeRange,
    ) {
        let numbers = self.numbers.entry((record.to_string(), epoch)).or_default();
        numbers.seqs.extend(seqs);
        numbers.accepted_at = match numbers.accepted_at {
            Some(period) => Some(period.union(accepted_at)),
            None => Some(accepted_at),
        };
    }

    /// Writes the records within the transaction `tx`.
    pub(super) fn write(
        &mut self,
        tx: &Connection,
        seen: &mut SeqRecordStore,
    ) -> Result<(), rusqlite::Error> {
        let mut records: Vec<_> = self.numbers.iter_mut().collect();
        // Write the records that have a source first, because only they can create an epoch.
        records.sort_by_key(|((record, _), _)| SeqSetName::source_name(record).is_none());

        for ((record, epoch), SeqsToRecord { seqs, accepted_at }) in records {
            seqs.sort_unstable();
            seen.add_seqs(tx, record, *epoch, seqs, *accepted_at)?;
        }

        seen.add_checksums(tx, &self.written_batches)
    }
}

impl SpoolTransaction<'_> {
    /// Records the numbers that this transaction has allocated from this node's sequences.
    pub(super) fn record_allocated_seq_ranges(&mut self) -> Result<(), rusqlite::Error> {
        let CachedTableState { names, next_seqs, .. } = &mut *self.table_cache;
        for (sequence, (&first, &next)) in next_seqs.iter().zip(&self.effects.next_seqs).enumerate() {
            if first < next {
                let OriginEpoch { origin, epoch } =
                    names.look_up_identity(self.tx, names.own_identity_ids[sequence])?;
                self.seq_records
                    .add(SeqSetName::NumberedBy(&origin), epoch, first..next);
            }
        }
        Ok(())
    }

    /// Records a processed message: its send sequence number, and the batches that a consumer has written.
    pub(crate) fn record_processed_message(&mut self, message: &ReceivedMessageInfo) {
        let ReceivedMessageInfo { origin, parts, accepted_at, send_seq, .. } = message;
        if !parts.is_empty() {
            let seqs = parts.iter().map(|part| part.seq);
            self.seq_records.add_with_accept_time(
                SeqSetName::Origin(&origin.node),
                origin.epoch,
                seqs,
                *accepted_at,
            );
            self.seq_records.written_batches.extend(parts);
        }

        if let Some(sender) = origin.hops.last()
            && let Some(send_seq) = send_seq
        {
            self.seq_records
                .add(SeqSetName::ProcessedFrom(sender), send_seq.run, [send_seq.number]);
        }
    }

    /// Records a send sequence number that a broker has confirmed for `queue`.
    pub(crate) fn record_confirmed_send_seq(&mut self, queue: &str, send_seq: SendSeq) {
        self.seq_records
            .add(SeqSetName::SentTo(queue), send_seq.run, [send_seq.number]);
    }

    /// Deletes the send sequence numbers that are recorded for `queue`.
    pub(crate) fn forget_confirmed_send_seqs(&mut self, queue: &str) -> Result<(), rusqlite::Error> {
        self.table_cache
            .seq_records
            .evict_source(self.tx, &SeqSetName::SentTo(queue).to_string())
    }
}
