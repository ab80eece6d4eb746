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
        size: fn(usize) -> u64,
    ) -> Result<Vec<Self>, rusqlite::Error> {
        let (mut statement, mut all) = (db.prepare_cached(sql)?, Vec::new());
        for &epoch in epochs {
            let mut rows = statement.query([epoch.0])?;
            while let Some(row) = rows.next()? {
                let (record, first, last, grown) = (row.get(0)?, row.get(1)?, row.get(2)?, row.get(3)?);
                all.push(Self { epoch, record, first, last, grown, bytes: size(row.get(4)?) });
            }
        }
        all.sort_unstable_by_key(|row| Reverse(row.grown));
        Ok(all)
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
    let mut latest = db.prepare_cached("SELECT max(until_ms) FROM forgotten WHERE origin IN (?1, ?2)")?;
    latest.query_row([source, ANY_ORIGIN], |row| optional_time(row, 0))
}

impl Sources {
    pub(super) fn read(db: &Connection) -> Result<Self, rusqlite::Error> {
        let mut sources = Self::default();
        let mut epochs = db.prepare("SELECT DISTINCT epoch FROM seen")?;
        for epoch in epochs.query_map([], |row| row.get(0).map(Epoch))? {
            sources.read_epoch(db, epoch?)?;
        }
        Ok(sources)
    }

    /// Loads an epoch's metadata, if the epoch is in the file.
    fn read_epoch(&mut self, db: &Connection, epoch: Epoch) -> Result<(), rusqlite::Error> {
        let mut newest = db.prepare_cached(
            "SELECT source, first_ms, last_ms, forgotten_ms FROM seen WHERE epoch = ?1 ORDER BY grown DESC LIMIT 1",
        )?;
        let mut newest = newest.query([epoch.0])?;
        let Some(row) = newest.next()? else { return Ok(()) };
        let source: Arc<str> = row.get(0)?;
        let (numbers, contents) = (StoredRow::numbers(db, &[epoch])?, StoredRow::contents(db, &[epoch])?);
        let facts = EpochFacts {
            accepted_at: optional_period(row, 1)?,
            forgotten_until: optional_time(row, 3)?,
            taken: numbers.iter().find(|row| row.record == *source).map_or(0, |row| row.grown),
            bytes: numbers.iter().chain(&contents).map(|row| row.bytes).sum(),
            source,
        };
        self.insert(epoch, facts);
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
                let forgotten_until = forgotten_until(db, source)?;
                let source = source.into();
                self.insert(epoch, EpochFacts { source, accepted_at, forgotten_until, taken: 0, bytes: 0 });
            }
            // The topology now expects this origin.
            (Some(facts), Some(source))
                if Record::of(&facts.source).is_via() && !Record::of(source).is_via() =>
            {
                if let Some(facts) = self.remove(epoch) {
                    self.insert(epoch, EpochFacts { source: source.into(), ..facts });
                }
            }
            _ => {}
        }
        if let Some(facts) = self.epochs.get_mut(&epoch) {
            facts.accepted_at = facts.accepted_at.into_iter().chain(accepted_at).reduce(Period::join);
        }
        Ok(())
    }

    fn insert(&mut self, epoch: Epoch, facts: EpochFacts) {
        let source = self.by_name.entry(Arc::clone(&facts.source)).or_default();
        source.epochs.push(epoch);
        source.bytes += facts.bytes;
        source.missing.set(None);
        self.epochs.insert(epoch, facts);
    }

    /// Removes an epoch, and its source if this was the source's last epoch.
    pub(super) fn remove(&mut self, epoch: Epoch) -> Option<EpochFacts> {
        let facts = self.epochs.remove(&epoch)?;
        let source = self.by_name.get_mut(&facts.source)?;
        source.epochs.retain(|known| *known != epoch);
        source.bytes -= facts.bytes;
        source.missing.set(None);
        if source.epochs.is_empty() {
            self.by_name.remove(&facts.source);
        }
        Some(facts)
    }

    /// Updates an epoch's size after `new_bytes` of rows replaced at most `old_bytes`.
    pub(super) fn resize(&mut self, epoch: Epoch, old_bytes: u64, new_bytes: u64) {
        let Some(facts) = self.epochs.get_mut(&epoch) else { return };
        let Some(source) = self.by_name.get_mut(&facts.source) else { return };
        let old_bytes = old_bytes.min(facts.bytes);
        facts.bytes = facts.bytes - old_bytes + new_bytes;
        source.bytes = source.bytes - old_bytes + new_bytes;
        source.missing.set(None);
    }

    /// Records that a source was trimmed when the checksum growth counter was `at`.
    pub(super) fn trimmed(&mut self, name: &str, at: u64) {
        if let Some(source) = self.by_name.get_mut(name) {
            (source.trimmed_bytes, source.trimmed_at) = (source.bytes, at);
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
        epochs.sort_by_cached_key(|epoch| Reverse(self.epochs.get(epoch).map(|facts| facts.taken)));
        epochs
    }
}
