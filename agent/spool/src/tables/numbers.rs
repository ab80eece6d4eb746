//! Reads the sequence number records for `packetboat audit`.

use std::collections::{BTreeMap, HashMap};

use forwarder::{Epoch, Wall};
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use crate::number::public_name;
use crate::sqlite::optional_time;
use crate::tables::salvage::progress;
use crate::tables::seen::{self, Chunks, Record};

/// The batches that a node accepted, and the outcome of each.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct NumberAccount {
    /// Whether batches are still being copied from a corrupt file, which makes [`Self::kept`] incomplete.
    pub is_salvaging: bool,
    /// The batches that the spool keeps.
    pub kept: EpochNumbers,
    /// All records in the spool, keyed by name.
    pub records: BTreeMap<String, EpochNumbers>,
    /// The timestamps of each recorded epoch, keyed by its public name.
    #[serde(default)]
    pub epochs: BTreeMap<String, EpochTimes>,
    /// The origins for which whole epochs were evicted, each with the latest acceptance time of an evicted batch, by
    /// the origin's clock. The empty name means all origins.
    #[serde(default)]
    pub forgotten_ms: BTreeMap<String, Wall>,
}

/// The timestamps of an epoch at one node, by the origin's clock.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct EpochTimes {
    /// A lower bound on the acceptance time of the batches in the `confirmed by` records.
    pub first_ms: Option<Wall>,
    /// The node may have evicted the records of this epoch's batches that were accepted up to this time.
    pub forgotten_ms: Option<Wall>,
}

impl NumberAccount {
    /// The time up to which the records of received batches may be missing because their whole epoch was evicted.
    pub fn forgotten_until(&self, epoch: &str, origin: Option<&str>) -> Option<Wall> {
        match (self.epochs.get(epoch), origin) {
            (Some(times), _) => times.forgotten_ms,
            (None, Some(origin)) => {
                self.forgotten_ms.get(origin).max(self.forgotten_ms.get(seen::ANY_ORIGIN)).copied()
            }
            (None, None) => self.forgotten_ms.values().max().copied(),
        }
    }
}

/// Sequence numbers, keyed by the public name of their epoch.
pub type EpochNumbers = BTreeMap<String, Vec<Chunks>>;

/// Reads all records in one transaction.
pub(crate) fn read(db: &Connection) -> Result<NumberAccount, rusqlite::Error> {
    let read = db.unchecked_transaction()?;
    let mut records: BTreeMap<String, EpochNumbers> = BTreeMap::new();
    seen::each_row(&read, |record, epoch, chunks| {
        let record = records.entry(record).or_default();
        record.entry(public_name(epoch)).or_default().push(chunks);
    })?;
    let is_salvaging = progress::any(&read)?;
    let lost = collect(read.prepare("SELECT epoch, seq FROM lost")?.query([])?)?;
    records.insert(Record::Lost.to_string(), by_epoch(lost, |epoch| Some(Epoch(epoch))));
    let mut identities = read.prepare("SELECT id, epoch FROM identity")?;
    let identities = identities.query_map([], |row| Ok((row.get(0)?, Epoch(row.get(1)?))))?;
    let identities: HashMap<i64, Epoch> = identities.collect::<Result<_, _>>()?;
    let kept = collect(read.prepare("SELECT identity, seq FROM batch")?.query([])?)?;
    let mut epochs =
        read.prepare("SELECT epoch, min(first_ms), max(forgotten_ms) FROM seen GROUP BY epoch")?;
    let epochs = epochs.query_map([], |row| {
        Ok((
            public_name(Epoch(row.get(0)?)),
            EpochTimes { first_ms: optional_time(row, 1)?, forgotten_ms: optional_time(row, 2)? },
        ))
    })?;
    let mut forgotten = read.prepare("SELECT origin, until_ms FROM forgotten")?;
    let forgotten = forgotten.query_map([], |row| Ok((row.get(0)?, Wall(row.get(1)?))))?;
    Ok(NumberAccount {
        epochs: epochs.collect::<Result<_, _>>()?,
        forgotten_ms: forgotten.collect::<Result<_, _>>()?,
        is_salvaging,
        kept: by_epoch(kept, |id: i64| identities.get(&id).copied()),
        records,
    })
}

/// Collects (key, sequence number) rows into chunks.
fn collect<K: rusqlite::types::FromSql + Ord + Copy>(
    mut rows: rusqlite::Rows<'_>,
) -> Result<BTreeMap<(K, u64), Chunks>, rusqlite::Error> {
    let mut chunks = BTreeMap::new();
    while let Some(row) = rows.next()? {
        let (key, seq) = (row.get(0)?, row.get(1)?);
        let chunk = Chunks::of(seq);
        chunks.entry((key, chunk)).or_insert_with(|| Chunks::empty(chunk)).insert(seq);
    }
    Ok(chunks)
}

fn by_epoch<K>(chunks: BTreeMap<(K, u64), Chunks>, epoch: impl Fn(K) -> Option<Epoch>) -> EpochNumbers {
    let mut numbers = EpochNumbers::new();
    for ((key, _), chunks) in chunks {
        if let Some(epoch) = epoch(key) {
            numbers.entry(public_name(epoch)).or_default().push(chunks);
        }
    }
    numbers
}
