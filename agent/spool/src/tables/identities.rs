//! Garbage-collects `identity` rows that no batch refers to. Every restart of a sending agent adds a row.
//!
//! `batch` has no index on `identity`, because it would slow down every commit. A mark-and-sweep pass scans the backlog
//! in slices instead.

use std::collections::HashSet;

use rusqlite::Connection;

use crate::ids::BatchRowId;

/// A sweep starts once this many rows have been added since the last sweep.
const SWEEP_THRESHOLD_ROWS: usize = 256;
/// Batches read per step, which takes a few milliseconds.
const MAX_BATCHES_PER_STEP: usize = if cfg!(test) { 100 } else { 32 * 1024 };
/// Rows deleted per step.
const MAX_DELETES_PER_STEP: usize = 8 * 1024;

/// The progress of a sweep through one file.
#[derive(Debug, Default)]
pub(crate) struct UnusedEpochSweep {
    /// Number of rows remaining after the last sweep.
    rows_after_last_sweep: usize,
    /// The last batch that this sweep has read.
    cursor: BatchRowId,
    /// The identities of the batches up to that one.
    used_ids: HashSet<i64>,
}

impl UnusedEpochSweep {
    /// Runs the next step if a sweep is due, and returns whether it deleted rows. `first_own_id` is the first row of
    /// this node's current epochs. Must not run during a salvage, which inserts batches behind the sweep's cursor.
    pub(crate) fn run_step(&mut self, db: &Connection, first_own_id: i64) -> Result<bool, rusqlite::Error> {
        let row_count: usize = db
            .prepare_cached("SELECT count(*) FROM identity")?
            .query_row([], |row| row.get(0))?;
        if row_count < self.rows_after_last_sweep + SWEEP_THRESHOLD_ROWS {
            return Ok(false);
        }

        let is_scan_complete = self.scan_next_batches(db)?;
        if !is_scan_complete {
            return Ok(false);
        }

        let unused_ids = self.find_unused_ids(db, first_own_id)?;
        let tx = db.unchecked_transaction()?;
        for id in &unused_ids {
            tx.prepare_cached("DELETE FROM identity WHERE id = ?1")?
                .execute([id])?;
        }
        tx.commit()?;

        let is_sweep_complete = unused_ids.len() < MAX_DELETES_PER_STEP;
        if is_sweep_complete {
            *self = Self {
                rows_after_last_sweep: row_count.saturating_sub(unused_ids.len()),
                ..Self::default()
            };
        }
        Ok(!unused_ids.is_empty())
    }

    /// The identities to delete in this step.
    fn find_unused_ids(&self, db: &Connection, first_own_id: i64) -> Result<Vec<i64>, rusqlite::Error> {
        // Keep this node's newer identities: a replay may assign one to an old batch behind the cursor.
        let sql =
            "SELECT id FROM identity WHERE id < ?1 OR origin <> (SELECT origin FROM identity WHERE id = ?1)";
        let mut statement = db.prepare(sql)?;
        let mut rows = statement.query([first_own_id])?;

        let mut unused_ids = Vec::new();
        while unused_ids.len() < MAX_DELETES_PER_STEP {
            let Some(row) = rows.next()? else { break };
            let id = row.get(0)?;
            if !self.used_ids.contains(&id) {
                unused_ids.push(id);
            }
        }
        Ok(unused_ids)
    }

    /// Reads the next batches. Returns whether they are the last.
    fn scan_next_batches(&mut self, db: &Connection) -> Result<bool, rusqlite::Error> {
        let mut statement = db.prepare("SELECT id, identity FROM batch WHERE id > ?1 ORDER BY id")?;
        let mut batches = statement.query([self.cursor])?;

        for _ in 0..MAX_BATCHES_PER_STEP {
            let Some(batch) = batches.next()? else { return Ok(true) };
            self.used_ids.insert(batch.get(1)?);
            self.cursor = batch.get(0)?;
        }
        Ok(false)
    }
}
