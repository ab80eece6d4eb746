//! Collects the batch outcomes of one transaction, so that each sequence number record is written once.

use std::collections::BTreeMap;

use forwarder::source::subscription;
use forwarder::{Epoch, TimeRange};
use rusqlite::Connection;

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
