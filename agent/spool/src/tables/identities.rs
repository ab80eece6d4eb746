//! Garbage-collects `identity` rows that no batch refers to. Every restart of a sending agent adds a row.
//!
//! `batch` has no index on `identity`, because it would slow down every commit. A mark-and-sweep pass scans the backlog
//! in slices instead.

use std::collections::HashSet;

use rusqlite::Connection;

use crate::ids::BatchId;

/// A sweep starts once this many rows have been added since the last sweep.
const NEW_ROWS_MAX: usize = 256;
/// Batches read per step, which takes a few milliseconds.
const SLICE_BATCHES: usize = if cfg!(test) { 100 } else { 32 * 1024 };
/// Rows deleted per step.
const SLICE_DELETED: usize = 8 * 1024;

/// The progress of a sweep through one file.
#[derive(Debug, Default)]
pub(crate) struct IdentitySweep {
    /// Number of rows remaining after the last sweep.
    left: usize,
    /// The last batch that this sweep has read.
    after: BatchId,
    /// The identities of the batches up to that one.
    used: HashSet<i64>,
}

impl IdentitySweep {
    /// Runs the next step if a sweep is due, and returns whether it deleted rows. `first_own_id` is the first row of
    /// this node's current epochs. Must not run during a salvage, which inserts batches behind the sweep's cursor.
    pub(crate) fn step(&mut self, db: &Connection, first_own_id: i64) -> Result<bool, rusqlite::Error> {
        let row_count: usize =
            db.prepare_cached("SELECT count(*) FROM identity")?.query_row([], |row| row.get(0))?;
        if row_count < self.left + NEW_ROWS_MAX {
            return Ok(false);
        }

        let is_scan_complete = self.read_slice(db)?;
        if !is_scan_complete {
            return Ok(false);
        }

        let unused_ids = self.find_unused_ids(db, first_own_id)?;
        let tx = db.unchecked_transaction()?;
        for id in &unused_ids {
            tx.prepare_cached("DELETE FROM identity WHERE id = ?1")?.execute([id])?;
        }
        tx.commit()?;

        let is_sweep_complete = unused_ids.len() < SLICE_DELETED;
        if is_sweep_complete {
            *self = Self { left: row_count.saturating_sub(unused_ids.len()), ..Self::default() };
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
        while unused_ids.len() < SLICE_DELETED {
            let Some(row) = rows.next()? else { break };
            let id = row.get(0)?;
            if !self.used.contains(&id) {
                unused_ids.push(id);
            }
        }
        Ok(unused_ids)
    }

    /// Reads the next batches. Returns whether they are the last.
    fn read_slice(&mut self, db: &Connection) -> Result<bool, rusqlite::Error> {
        let mut statement = db.prepare("SELECT id, identity FROM batch WHERE id > ?1 ORDER BY id")?;
        let mut batches = statement.query([self.after])?;

        for _ in 0..SLICE_BATCHES {
            let Some(batch) = batches.next()? else { return Ok(true) };
            self.used.insert(batch.get(1)?);
            self.after = batch.get(0)?;
        }
        Ok(false)
    }
}
