//! The `salvage` table: the corrupt files that are being copied into this file.

use forwarder::{Epoch, TimeRange};
use rusqlite::{Connection, params};

use crate::ids::BatchRowId;
use crate::sqlite;

/// The result of a salvage.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SalvageTotals {
    pub(crate) batches: u64,
    pub(crate) lines: u64,
    /// Batches that were found but have a corrupt row or body.
    pub(crate) unreadable_batches: u64,
    /// Lost lines, summed over all links.
    pub(crate) lost_lines: i64,
    /// When the first and the last of the copied lines were accepted.
    pub(crate) accepted_at: Option<TimeRange>,
}

impl SalvageTotals {
    pub(crate) fn extend_accepted_period(&mut self, period: TimeRange) {
        let previous = self.accepted_at.unwrap_or(period);
        self.accepted_at = Some(previous.union(period));
    }
}

/// A salvage that has not finished.
pub(crate) struct UnfinishedSalvage {
    /// The name of the corrupt file.
    pub(crate) name: String,
    /// Batches up to this one are done.
    pub(crate) last_processed_id: BatchRowId,
    /// An upper bound on the batch ids.
    pub(crate) max_id: BatchRowId,
    /// A random epoch, from which the replacements for unreadable batch epochs are derived.
    pub(crate) epoch: Epoch,
}

/// Records that the batches up to `last` are to be copied from the file `name`.
pub(crate) fn insert_salvage(tx: &Connection, name: &str, last: BatchRowId) -> Result<(), rusqlite::Error> {
    let sql = "INSERT INTO salvage (file, last, epoch) VALUES (?1, ?2, randomblob(16))";
    tx.execute(sql, (name, last))?;
    Ok(())
}

/// The unfinished salvages, oldest first.
pub(crate) fn read_unfinished(db: &Connection) -> Result<Vec<UnfinishedSalvage>, rusqlite::Error> {
    let mut statement = db.prepare("SELECT file, after, last, epoch FROM salvage ORDER BY rowid")?;
    let salvages = statement.query_map([], |row| {
        Ok(UnfinishedSalvage {
            name: row.get(0)?,
            last_processed_id: row.get(1)?,
            max_id: row.get(2)?,
            epoch: Epoch(row.get(3)?),
        })
    })?;
    salvages.collect()
}

/// Whether any salvage is unfinished.
pub(crate) fn has_unfinished_salvage(db: &Connection) -> Result<bool, rusqlite::Error> {
    db.query_row("SELECT EXISTS (SELECT 1 FROM salvage)", [], |row| row.get(0))
}

pub(crate) fn delete_salvage(tx: &Connection, name: &str) -> Result<(), rusqlite::Error> {
    tx.execute("DELETE FROM salvage WHERE file = ?1", [name])?;
    Ok(())
}

/// Records a salvage's progress. Returns its totals so far.
pub(crate) fn record_progress(
    tx: &Connection,
    name: &str,
    after: BatchRowId,
    slice_totals: SalvageTotals,
) -> Result<SalvageTotals, rusqlite::Error> {
    // `first_ms` and `last_ms` are NULL until a batch has been copied, and ?7 and ?8 are NULL if this slice copied
    // none. SQLite's scalar `min` and `max` return NULL if any argument is NULL, so each side falls back to the other:
    // NULL and 5 give min(5, 5), whereas 3 and 5 give min(3, 5).
    let sql = "UPDATE salvage SET after = ?2, batches = batches + ?3, lines = lines + ?4, unreadable = unreadable + ?5,
            lost = lost + ?6,
            first_ms = min(coalesce(first_ms, ?7), coalesce(?7, first_ms)),
            last_ms = max(coalesce(last_ms, ?8), coalesce(?8, last_ms))
        WHERE file = ?1 RETURNING batches, lines, unreadable, lost, first_ms, last_ms";
    let SalvageTotals { batches, lines, unreadable_batches, lost_lines, accepted_at } = slice_totals;
    let first_ms = accepted_at.map(|period| period.first.0);
    let last_ms = accepted_at.map(|period| period.last.0);
    let values = params![name, after, batches, lines, unreadable_batches, lost_lines, first_ms, last_ms];

    tx.query_row(sql, values, |row| {
        Ok(SalvageTotals {
            accepted_at: sqlite::read_optional_period(row, 4)?,
            batches: row.get(0)?,
            lines: row.get(1)?,
            unreadable_batches: row.get(2)?,
            lost_lines: row.get(3)?,
        })
    })
}

/// The name under which the corrupt file is set aside, as recorded in its `replacement`.
pub(crate) fn corrupt_file_name(replacement: &Connection) -> Result<String, rusqlite::Error> {
    replacement.query_row("SELECT file FROM salvage ORDER BY rowid DESC LIMIT 1", [], |row| row.get(0))
}
