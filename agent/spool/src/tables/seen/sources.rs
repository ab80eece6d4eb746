//! An in-memory index of the sources and their epochs, so that commits and reports do not have to count rows.
//!
//! Deduplication relies only on the file. After a failed transaction, the sizes here may be inaccurate until the source
//! is trimmed.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use forwarder::{Epoch, TimeRange, WallTime};
use rusqlite::Connection;

use super::{ANY_ORIGIN, SeqSetName, checksums, estimate_row_bytes};
use crate::sqlite::{read_optional_period, read_optional_time};

/// All sources that have records.
#[derive(Debug, Default)]
pub(super) struct SeqRecordIndex {
    by_name: HashMap<Arc<str>, OriginSeqRecordStats>,
    epochs: HashMap<Epoch, EpochSeqRecordMetadata>,
}

/// The records of one source.
#[derive(Debug, Default)]
pub(super) struct OriginSeqRecordStats {
    pub(super) epochs: Vec<Epoch>,
    pub(super) bytes: u64,
    /// Its size after the last trim.
    pub(super) bytes_after_trim: u64,
    /// The total bytes of checksums ever added, as of the last trim.
    pub(super) checksum_growth_at_trim: u64,
    /// The cached count of missing batches, cleared on every change.
    pub(super) cached_missing_count: Cell<Option<i64>>,
}

/// An epoch's metadata. It is repeated in each `seen` row, so that a commit writes no extra page for it.
#[derive(Debug)]
pub(super) struct EpochSeqRecordMetadata {
    pub(super) source: Arc<str>,
    /// By the origin's clock.
    pub(super) accepted_at: Option<TimeRange>,
    pub(super) evicted_until: Option<WallTime>,
    /// `seen.grown` of the last batch received from the source.
    pub(super) last_arrival_counter: i64,
    pub(super) bytes: u64,
}

/// The key, the age and the size of a row of `seen` or `content`.
pub(super) struct SeqRecordRowInfo {
    pub(super) epoch: Epoch,
    /// Empty for a row of `content`.
    pub(super) record: String,
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) update_counter: i64,
    pub(super) bytes: u64,
}

impl SeqRecordRowInfo {
    /// The `seen` rows of these epochs, newest first.
    pub(super) fn read_seq_rows(db: &Connection, epochs: &[Epoch]) -> Result<Vec<Self>, rusqlite::Error> {
        let sql = "SELECT record, first, last, grown, length(record) + length(bits) + length(source)
                   FROM seen WHERE epoch = ?1";
        Self::read(db, sql, epochs, estimate_row_bytes)
    }

    /// The `content` rows of these epochs, newest first.
    pub(super) fn read_checksum_rows(
        db: &Connection,
        epochs: &[Epoch],
    ) -> Result<Vec<Self>, rusqlite::Error> {
        let sql = "SELECT '', chunk, chunk, grown, length(entries) FROM content WHERE epoch = ?1";
        Self::read(db, sql, epochs, checksums::estimate_row_bytes)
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
                    update_counter: row.get(3)?,
                    bytes: estimate_bytes(row.get(4)?),
                });
            }
        }

        stored_rows.sort_unstable_by_key(|row| Reverse(row.update_counter));
        Ok(stored_rows)
    }

    /// Whether the row is a record's eviction marker, which is kept as long as its epoch.
    pub(super) fn is_eviction_marker(&self) -> bool {
        matches!(SeqSetName::parse(&self.record), SeqSetName::EvictedFrom(_)) && self.first == 0
    }
}

/// The time up to which entries for batches of `source` may have been evicted.
pub(super) fn read_evicted_until(db: &Connection, source: &str) -> Result<Option<WallTime>, rusqlite::Error> {
    if SeqSetName::parse(source).has_unexpected_origin() {
        return db.query_row("SELECT max(until_ms) FROM forgotten", [], |row| read_optional_time(row, 0));
    }

    let mut statement = db.prepare_cached("SELECT max(until_ms) FROM forgotten WHERE origin IN (?1, ?2)")?;
    statement.query_row([source, ANY_ORIGIN], |row| read_optional_time(row, 0))
}

impl SeqRecordIndex {
    pub(super) fn load(db: &Connection) -> Result<Self, rusqlite::Error> {
        let mut sources = Self::default();
        let mut statement = db.prepare("SELECT DISTINCT epoch FROM seen")?;
        for epoch in statement.query_map([], |row| row.get(0).map(Epoch))? {
            sources.load_epoch(db, epoch?)?;
        }
        Ok(sources)
    }

    /// Loads an epoch's metadata, if the epoch is in the file.
    fn load_epoch(&mut self, db: &Connection, epoch: Epoch) -> Result<(), rusqlite::Error> {
        let mut statement = db.prepare_cached(
            "SELECT source, first_ms, last_ms, forgotten_ms FROM seen WHERE epoch = ?1 ORDER BY grown DESC LIMIT 1",
        )?;
        let mut rows = statement.query([epoch.0])?;
        let Some(newest_row) = rows.next()? else { return Ok(()) };
        let source: Arc<str> = newest_row.get(0)?;

        let seq_rows = SeqRecordRowInfo::read_seq_rows(db, &[epoch])?;
        let checksum_rows = SeqRecordRowInfo::read_checksum_rows(db, &[epoch])?;
        let metadata = EpochSeqRecordMetadata {
            accepted_at: read_optional_period(newest_row, 1)?,
            evicted_until: read_optional_time(newest_row, 3)?,
            last_arrival_counter: seq_rows
                .iter()
                .find(|row| row.record == *source)
                .map_or(0, |row| row.update_counter),
            bytes: seq_rows.iter().chain(&checksum_rows).map(|row| row.bytes).sum(),
            source,
        };
        self.insert_epoch(epoch, metadata);
        Ok(())
    }

    /// Updates the metadata for batches of `epoch`. An unknown epoch is created only if `source` is given.
    pub(super) fn upsert_epoch(
        &mut self,
        db: &Connection,
        epoch: Epoch,
        source: Option<&str>,
        accepted_at: Option<TimeRange>,
    ) -> Result<(), rusqlite::Error> {
        if !self.epochs.contains_key(&epoch) {
            // The transaction that evicted the epoch may have failed.
            self.load_epoch(db, epoch)?;
        }

        match (self.epochs.get(&epoch), source) {
            (None, Some(source)) => {
                let metadata = EpochSeqRecordMetadata {
                    source: source.into(),
                    accepted_at,
                    evicted_until: read_evicted_until(db, source)?,
                    last_arrival_counter: 0,
                    bytes: 0,
                };
                self.insert_epoch(epoch, metadata);
            }
            // The topology now expects this origin.
            (Some(metadata), Some(source))
                if SeqSetName::parse(&metadata.source).has_unexpected_origin()
                    && !SeqSetName::parse(source).has_unexpected_origin() =>
            {
                if let Some(metadata) = self.remove_epoch(epoch) {
                    self.insert_epoch(epoch, EpochSeqRecordMetadata { source: source.into(), ..metadata });
                }
            }
            _ => {}
        }

        if let Some(period) = accepted_at
            && let Some(metadata) = self.epochs.get_mut(&epoch)
        {
            metadata.accepted_at = match metadata.accepted_at {
                Some(previous) => Some(previous.union(period)),
                None => Some(period),
            };
        }
        Ok(())
    }

    fn insert_epoch(&mut self, epoch: Epoch, metadata: EpochSeqRecordMetadata) {
        let source = self.by_name.entry(Arc::clone(&metadata.source)).or_default();
        source.epochs.push(epoch);
        source.bytes += metadata.bytes;
        source.cached_missing_count.set(None);
        self.epochs.insert(epoch, metadata);
    }

    /// Removes an epoch, and its source if this was the source's last epoch.
    pub(super) fn remove_epoch(&mut self, epoch: Epoch) -> Option<EpochSeqRecordMetadata> {
        let metadata = self.epochs.remove(&epoch)?;
        let source = self.by_name.get_mut(&metadata.source)?;
        source.epochs.retain(|source_epoch| *source_epoch != epoch);
        source.bytes -= metadata.bytes;
        source.cached_missing_count.set(None);

        if source.epochs.is_empty() {
            self.by_name.remove(&metadata.source);
        }
        Some(metadata)
    }

    /// Updates an epoch's size after `new_bytes` of rows replaced at most `old_bytes`.
    pub(super) fn update_epoch_size(&mut self, epoch: Epoch, old_bytes: u64, new_bytes: u64) {
        let Some(metadata) = self.epochs.get_mut(&epoch) else {
            return;
        };
        let Some(source) = self.by_name.get_mut(&metadata.source) else {
            return;
        };

        let old_bytes = old_bytes.min(metadata.bytes);
        metadata.bytes = metadata.bytes - old_bytes + new_bytes;
        source.bytes = source.bytes - old_bytes + new_bytes;
        source.cached_missing_count.set(None);
    }

    /// Records that a source was trimmed, with the current value of the checksum growth counter.
    pub(super) fn on_source_trimmed(&mut self, name: &str, checksum_growth: u64) {
        if let Some(source) = self.by_name.get_mut(name) {
            source.bytes_after_trim = source.bytes;
            source.checksum_growth_at_trim = checksum_growth;
        }
    }

    pub(super) fn epoch_metadata_mut(&mut self, epoch: Epoch) -> Option<&mut EpochSeqRecordMetadata> {
        self.epochs.get_mut(&epoch)
    }

    pub(super) fn get(&self, name: &str) -> Option<&OriginSeqRecordStats> {
        self.by_name.get(name)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &OriginSeqRecordStats)> {
        self.by_name.iter()
    }

    /// A source's epochs, most recently active first.
    pub(super) fn epochs_by_recency(&self, source: &OriginSeqRecordStats) -> Vec<Epoch> {
        let mut epochs = source.epochs.clone();
        epochs.sort_by_cached_key(|epoch| {
            Reverse(self.epochs.get(epoch).map(|metadata| metadata.last_arrival_counter))
        });
        epochs
    }
}
