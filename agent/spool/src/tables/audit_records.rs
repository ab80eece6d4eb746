//! Reads the sequence number records for `packetboat audit`.

use std::collections::{BTreeMap, HashMap};

use forwarder::{Epoch, WallTime};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::global_batch_id::public_epoch_name;
use crate::sqlite::read_optional_time;
use crate::tables::salvage::progress;
use crate::tables::seen::{self, SeqChunks, SeqSetName};
use crate::tables::sql::sql;

/// The batches that a node accepted, and the outcome of each.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AuditRecords {
    /// Whether batches are still being copied from a corrupt file, which makes [`Self::kept`] incomplete.
    pub is_salvaging: bool,
    /// The batches that the spool has yet to deliver.
    pub kept: SeqsByEpoch,
    /// All records in the spool, keyed by name.
    pub records: BTreeMap<String, SeqsByEpoch>,
    /// The timestamps of each recorded epoch, keyed by its public name.
    #[serde(default)]
    pub epochs: BTreeMap<String, EpochAuditTimes>,
    /// The origins for which whole epochs were evicted, each with the latest acceptance time of an evicted batch, by
    /// the origin's clock. The empty name means all origins.
    #[serde(default)]
    pub forgotten_ms: BTreeMap<String, WallTime>,
    /// When the spool was created, if the node knows that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_ms: Option<WallTime>,
    /// The brokers whose readers have acknowledged every confirmed batch that is not in [`Self::kept`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acknowledged_by: Vec<String>,
}

/// The timestamps of an epoch at one node, by the origin's clock.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct EpochAuditTimes {
    /// A lower bound on the acceptance time of the batches in the `confirmed by` records.
    pub first_ms: Option<WallTime>,
    /// The node may have evicted the records of this epoch's batches that were accepted up to this time.
    pub forgotten_ms: Option<WallTime>,
}

impl AuditRecords {
    /// The time up to which the records of received batches may be missing because their whole epoch was evicted.
    pub fn evicted_until(&self, epoch: &str, origin: Option<&str>) -> Option<WallTime> {
        if let Some(times) = self.epochs.get(epoch) {
            return times.forgotten_ms;
        }

        match origin {
            Some(origin) => [origin, seen::ANY_ORIGIN]
                .into_iter()
                .filter_map(|name| self.forgotten_ms.get(name))
                .max()
                .copied(),
            None => self.forgotten_ms.values().max().copied(),
        }
    }
}

/// Sequence numbers, keyed by the public name of their epoch.
pub type SeqsByEpoch = BTreeMap<String, Vec<SeqChunks>>;

/// Reads all records in one transaction.
pub(crate) fn read_audit_records(db: &Connection) -> Result<AuditRecords, rusqlite::Error> {
    let tx = db.unchecked_transaction()?;

    let mut records: BTreeMap<String, SeqsByEpoch> = BTreeMap::new();
    seen::visit_batch_seq_rows(&tx, |name, epoch, chunks| {
        let record = records.entry(name).or_default();
        record.entry(public_epoch_name(epoch)).or_default().push(chunks);
    })?;
    let is_salvaging = progress::has_unfinished_salvage(&tx)?;

    let lost_chunks = collect_into_chunks(tx.prepare("SELECT epoch, seq FROM lost")?.query([])?)?;
    records.insert(SeqSetName::Lost.to_string(), group_by_epoch(lost_chunks, |epoch| Some(Epoch(epoch))));

    Ok(AuditRecords {
        created_ms: None,
        acknowledged_by: Vec::new(),
        is_salvaging,
        records,
        kept: read_stored_seqs(&tx)?,
        epochs: read_epoch_times(&tx)?,
        forgotten_ms: read_seq_record_eviction_times(&tx)?,
    })
}

/// The sequence numbers of the undelivered batches.
fn read_stored_seqs(tx: &Connection) -> Result<SeqsByEpoch, rusqlite::Error> {
    let epochs_by_identity: HashMap<i64, Epoch> = tx
        .prepare("SELECT id, epoch FROM identity")?
        .query_map([], |row| Ok((row.get(0)?, Epoch(row.get(1)?))))?
        .collect::<Result<_, _>>()?;

    let sql = sql!("SELECT identity, seq FROM batch WHERE id IN (SELECT batch FROM delivery WHERE state IN " UNDELIVERED ")");
    let chunks = collect_into_chunks(tx.prepare(sql)?.query([])?)?;
    Ok(group_by_epoch(chunks, |identity: i64| epochs_by_identity.get(&identity).copied()))
}

fn read_epoch_times(tx: &Connection) -> Result<BTreeMap<String, EpochAuditTimes>, rusqlite::Error> {
    let mut statement =
        tx.prepare("SELECT epoch, min(first_ms), max(forgotten_ms) FROM seen GROUP BY epoch")?;
    let epochs = statement.query_map([], |row| {
        let name = public_epoch_name(Epoch(row.get(0)?));
        let times = EpochAuditTimes {
            first_ms: read_optional_time(row, 1)?,
            forgotten_ms: read_optional_time(row, 2)?,
        };
        Ok((name, times))
    })?;
    epochs.collect()
}

fn read_seq_record_eviction_times(tx: &Connection) -> Result<BTreeMap<String, WallTime>, rusqlite::Error> {
    let mut statement = tx.prepare("SELECT origin, until_ms FROM forgotten")?;
    statement
        .query_map([], |row| Ok((row.get(0)?, WallTime(row.get(1)?))))?
        .collect()
}

/// Collects (key, sequence number) rows into chunks.
fn collect_into_chunks<K: rusqlite::types::FromSql + Ord + Copy>(
    mut rows: rusqlite::Rows<'_>,
) -> Result<BTreeMap<(K, u64), SeqChunks>, rusqlite::Error> {
    let mut chunks = BTreeMap::new();
    while let Some(row) = rows.next()? {
        let key = row.get(0)?;
        let seq = row.get(1)?;
        let chunk = SeqChunks::chunk_index(seq);
        chunks
            .entry((key, chunk))
            .or_insert_with(|| SeqChunks::empty(chunk))
            .insert(seq);
    }
    Ok(chunks)
}

fn group_by_epoch<K>(
    chunks_by_key: BTreeMap<(K, u64), SeqChunks>,
    find_epoch: impl Fn(K) -> Option<Epoch>,
) -> SeqsByEpoch {
    let mut numbers = SeqsByEpoch::new();
    for ((key, _), chunks) in chunks_by_key {
        if let Some(epoch) = find_epoch(key) {
            numbers.entry(public_epoch_name(epoch)).or_default().push(chunks);
        }
    }
    numbers
}
