//! An in-memory index of the sources and their epochs, so that commits and reports do not have to count rows.
//!
//! Deduplication relies only on the file. After a failed transaction, the sizes here may be inaccurate until the source
//! is trimmed.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use forwarder::{Epoch, Period, Wall};
use rusqlite::Connection;

use super::{ANY_ORIGIN, Record, contents, row_bytes};
use crate::sqlite::{optional_period, optional_time};

/// All sources that have records.
#[derive(Debug, Default)]
pub(super) struct Sources {
    by_name: HashMap<Arc<str>, Source>,
    epochs: HashMap<Epoch, EpochFacts>,
}

/// The records of one source.
#[derive(Debug, Default)]
pub(super) struct Source {
    pub(super) epochs: Vec<Epoch>,
    pub(super) bytes: u64,
    /// Its size after the last trim.
    pub(super) trimmed_bytes: u64,
    /// The total bytes of checksums ever added, as of the last trim.
    pub(super) trimmed_at: u64,
    /// The cached count of missing batches, cleared on every change.
    pub(super) missing: Cell<Option<i64>>,
}

/// An epoch's metadata. It is repeated in each `seen` row, so that a commit writes no extra page for it.
#[derive(Debug)]
pub(super) struct EpochFacts {
    pub(super) source: Arc<str>,
    /// By the origin's clock.
    pub(super) accepted_at: Option<Period>,
    pub(super) forgotten_until: Option<Wall>,
    /// `seen.grown` of the last batch received from the source.
    pub(super) taken: i64,
    pub(super) bytes: u64,
}

/// The key, the age and the size of a row of `seen` or `content`.
pub(super) struct StoredRow {
    pub(super) epoch: Epoch,
    /// Empty for a row of `content`.
    pub(super) record: String,
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) grown: i64,
    pub(super) bytes: u64,
}

impl StoredRow {
    /// The `seen` rows of these epochs, newest first.
    pub(super) fn numbers(db: &Connection, epochs: &[Epoch]) -> Result<Vec<Self>, rusqlite::Error> {
        let sql = "SELECT record, first, last, grown, length(record) + length(bits) + length(source)
                   FROM seen WHERE epoch = ?1";
        Self::read(db, sql, epochs, row_bytes)
    }

    /// The `content` rows of these epochs, newest first.
    pub(super) fn contents(db: &Connection, epochs: &[Epoch]) -> Result<Vec<Self>, rusqlite::Error> {
        let sql = "SELECT '', chunk, chunk, grown, length(entries) FROM content WHERE epoch = ?1";
        Self::read(db, sql, epochs, contents::row_bytes)
    }

    fn read(
        db: &Connection,
        sql: &str,
        epochs: &[Epoch],
        estimate_bytes: fn(usize) -> u64,
    ) -> Result<Vec<Self>, rusqlite::Error> {
        let mut statement = db.prepare_cached(sql)?;
        let mut stored_rows = Vec::new();
        for &epoch in epochs {
            let mut rows = statement.query([epoch.0])?;
            while let Some(row) = rows.next()? {
                stored_rows.push(Self {
                    epoch,
                    record: row.get(0)?,
                    first: row.get(1)?,
                    last: row.get(2)?,
                    grown: row.get(3)?,
                    bytes: estimate_bytes(row.get(4)?),
                });
            }
        }

        stored_rows.sort_unstable_by_key(|row| Reverse(row.grown));
        Ok(stored_rows)
    }

    /// Whether the row is a record's eviction marker, which is kept as long as its epoch.
    pub(super) fn is_note(&self) -> bool {
        matches!(Record::of(&self.record), Record::Forgotten(_)) && self.first == 0
    }
}

/// The time up to which entries for batches of `source` may have been evicted.
pub(super) fn forgotten_until(db: &Connection, source: &str) -> Result<Option<Wall>, rusqlite::Error> {
    if Record::of(source).is_via() {
        return db.query_row("SELECT max(until_ms) FROM forgotten", [], |row| optional_time(row, 0));
    }

    let mut statement = db.prepare_cached("SELECT max(until_ms) FROM forgotten WHERE origin IN (?1, ?2)")?;
    statement.query_row([source, ANY_ORIGIN], |row| optional_time(row, 0))
}

impl Sources {
    pub(super) fn read(db: &Connection) -> Result<Self, rusqlite::Error> {
        let mut sources = Self::default();
        let mut statement = db.prepare("SELECT DISTINCT epoch FROM seen")?;
        for epoch in statement.query_map([], |row| row.get(0).map(Epoch))? {
            sources.read_epoch(db, epoch?)?;
        }
        Ok(sources)
    }

    /// Loads an epoch's metadata, if the epoch is in the file.
    fn read_epoch(&mut self, db: &Connection, epoch: Epoch) -> Result<(), rusqlite::Error> {
        let mut statement = db.prepare_cached(
            "SELECT source, first_ms, last_ms, forgotten_ms FROM seen WHERE epoch = ?1 ORDER BY grown DESC LIMIT 1",
        )?;
        let mut rows = statement.query([epoch.0])?;
        let Some(newest_row) = rows.next()? else { return Ok(()) };
        let source: Arc<str> = newest_row.get(0)?;

        let seq_rows = StoredRow::numbers(db, &[epoch])?;
        let checksum_rows = StoredRow::contents(db, &[epoch])?;
        let metadata = EpochFacts {
            accepted_at: optional_period(newest_row, 1)?,
            forgotten_until: optional_time(newest_row, 3)?,
            taken: seq_rows.iter().find(|row| row.record == *source).map_or(0, |row| row.grown),
            bytes: seq_rows.iter().chain(&checksum_rows).map(|row| row.bytes).sum(),
            source,
        };
        self.insert(epoch, metadata);
        Ok(())
    }

    /// Updates the metadata for batches of `epoch`. An unknown epoch is created only if `source` is given.
    pub(super) fn meet(
        &mut self,
        db: &Connection,
        epoch: Epoch,
        source: Option<&str>,
        accepted_at: Option<Period>,
    ) -> Result<(), rusqlite::Error> {
        if !self.epochs.contains_key(&epoch) {
            // The transaction that evicted the epoch may have failed.
            self.read_epoch(db, epoch)?;
        }

        match (self.epochs.get(&epoch), source) {
            (None, Some(source)) => {
                let metadata = EpochFacts {
                    source: source.into(),
                    accepted_at,
                    forgotten_until: forgotten_until(db, source)?,
                    taken: 0,
                    bytes: 0,
                };
                self.insert(epoch, metadata);
            }
            // The topology now expects this origin.
            (Some(metadata), Some(source))
                if Record::of(&metadata.source).is_via() && !Record::of(source).is_via() =>
            {
                if let Some(metadata) = self.remove(epoch) {
                    self.insert(epoch, EpochFacts { source: source.into(), ..metadata });
                }
            }
            _ => {}
        }

        if let Some(period) = accepted_at
            && let Some(metadata) = self.epochs.get_mut(&epoch)
        {
            metadata.accepted_at = match metadata.accepted_at {
                Some(previous) => Some(previous.join(period)),
                None => Some(period),
            };
        }
        Ok(())
    }

    fn insert(&mut self, epoch: Epoch, metadata: EpochFacts) {
        let source = self.by_name.entry(Arc::clone(&metadata.source)).or_default();
        source.epochs.push(epoch);
        source.bytes += metadata.bytes;
        source.missing.set(None);
        self.epochs.insert(epoch, metadata);
    }

    /// Removes an epoch, and its source if this was the source's last epoch.
    pub(super) fn remove(&mut self, epoch: Epoch) -> Option<EpochFacts> {
        let metadata = self.epochs.remove(&epoch)?;
        let source = self.by_name.get_mut(&metadata.source)?;
        source.epochs.retain(|source_epoch| *source_epoch != epoch);
        source.bytes -= metadata.bytes;
        source.missing.set(None);

        if source.epochs.is_empty() {
            self.by_name.remove(&metadata.source);
        }
        Some(metadata)
    }

    /// Updates an epoch's size after `new_bytes` of rows replaced at most `old_bytes`.
    pub(super) fn resize(&mut self, epoch: Epoch, old_bytes: u64, new_bytes: u64) {
        let Some(metadata) = self.epochs.get_mut(&epoch) else { return };
        let Some(source) = self.by_name.get_mut(&metadata.source) else { return };

        let old_bytes = old_bytes.min(metadata.bytes);
        metadata.bytes = metadata.bytes - old_bytes + new_bytes;
        source.bytes = source.bytes - old_bytes + new_bytes;
        source.missing.set(None);
    }

    /// Records that a source was trimmed, with the current value of the checksum growth counter.
    pub(super) fn trimmed(&mut self, name: &str, checksum_growth: u64) {
        if let Some(source) = self.by_name.get_mut(name) {
            source.trimmed_bytes = source.bytes;
            source.trimmed_at = checksum_growth;
        }
    }

    pub(super) fn facts_mut(&mut self, epoch: Epoch) -> Option<&mut EpochFacts> {
        self.epochs.get_mut(&epoch)
    }

    pub(super) fn get(&self, name: &str) -> Option<&Source> {
        self.by_name.get(name)
    }

    pub(super) fn all(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Source)> {
        self.by_name.iter()
    }

    /// A source's epochs, most recently active first.
    pub(super) fn last_taken(&self, source: &Source) -> Vec<Epoch> {
        let mut epochs = source.epochs.clone();
        epochs.sort_by_cached_key(|epoch| Reverse(self.epochs.get(epoch).map(|metadata| metadata.taken)));
        epochs
    }
}
