//! Deletes the rows of `identity` that no batch refers to. Each start of a neighbour adds one.
//!
//! `batch` has no index for that, because each commit would pay for it. So a sweep reads the backlog in slices.

use std::collections::HashSet;

use rusqlite::Connection;

/// A sweep begins once there are this many rows more than after the last one.
const NEW_ROWS_MAX: usize = 256;
/// Batches that one step reads. That takes some ms.
const SLICE_BATCHES: usize = if cfg!(test) { 100 } else { 32 * 1024 };
/// Rows that one step deletes.
const SLICE_DELETED: usize = 8 * 1024;

/// The progress of a sweep through one file.
#[derive(Debug, Default)]
pub(crate) struct IdentitySweep {
    /// The rows that the last sweep left.
    left: usize,
    /// The last batch that this sweep has read.
    after: i64,
    /// The identities of the batches up to that one.
    used: HashSet<i64>,
}

impl IdentitySweep {
    /// Takes the next step, if a sweep is due. Returns whether it deleted rows. `own` is the first row of this start. No salvage
    /// may run, because it adds batches behind the sweep.
    pub(crate) fn step(&mut self, db: &Connection, own: i64) -> Result<bool, rusqlite::Error> {
        let rows: usize =
            db.prepare_cached("SELECT count(*) FROM identity")?.query_row([], |row| row.get(0))?;
        if rows < self.left + NEW_ROWS_MAX || !self.read_slice(db)? {
            return Ok(false);
        }
        // A replay gives an old batch a new identity of this node, maybe behind the sweep.
        let sql =
            "SELECT id FROM identity WHERE id < ?1 OR origin <> (SELECT origin FROM identity WHERE id = ?1)";
        let mut all = db.prepare(sql)?;
        let all = all.query_map([own], |row| row.get(0))?;
        let unused = all.filter(|id| !id.as_ref().is_ok_and(|id| self.used.contains(id)));
        let unused: Vec<i64> = unused.take(SLICE_DELETED).collect::<Result<_, _>>()?;
        let tx = db.unchecked_transaction()?;
        for id in &unused {
            tx.prepare_cached("DELETE FROM identity WHERE id = ?1")?.execute([id])?;
        }
        tx.commit()?;
        if unused.len() < SLICE_DELETED {
            *self = Self { left: rows.saturating_sub(unused.len()), ..Self::default() };
        }
        Ok(!unused.is_empty())
    }

    /// Reads the next batches. Returns whether they are the last.
    fn read_slice(&mut self, db: &Connection) -> Result<bool, rusqlite::Error> {
        let mut batches = db.prepare("SELECT id, identity FROM batch WHERE id > ?1 ORDER BY id")?;
        let mut batches = batches.query([self.after])?;
        for _ in 0..SLICE_BATCHES {
            let Some(batch) = batches.next()? else { return Ok(true) };
            self.used.insert(batch.get(1)?);
            self.after = batch.get(0)?;
        }
        Ok(false)
    }
}
