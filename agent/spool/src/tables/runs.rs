//! The `run` table. Unacknowledged deliveries refer to it, which keeps their rows narrow.

use forwarder::{Epoch, Lane};
use rusqlite::{Connection, OptionalExtension};

use crate::tables::sql::sql;

/// The number of recent rows that are kept although nothing refers to them, because readers may still echo their runs.
const RETAINED_RECENT_ROWS: i64 = 256;

/// A row of the `run` table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkRunRowId(pub(super) i64);

/// Finds or adds the row for the messages that `run` sends in `lane`.
pub(crate) fn find_or_insert(
    tx: &Connection,
    run: Epoch,
    lane: Lane,
) -> Result<LinkRunRowId, rusqlite::Error> {
    let mut select =
        tx.prepare_cached("SELECT id FROM run WHERE epoch = ?1 AND lane = ?2 ORDER BY id DESC")?;
    if let Some(id) = select
        .query_row((run.0, lane as usize), |row| row.get(0))
        .optional()?
    {
        return Ok(LinkRunRowId(id));
    }

    tx.execute("INSERT INTO run (epoch, lane) VALUES (?1, ?2)", (run.0, lane as usize))?;
    Ok(LinkRunRowId(tx.last_insert_rowid()))
}

/// All stored runs.
pub(crate) fn all_run_epochs(db: &Connection) -> Result<Vec<Epoch>, rusqlite::Error> {
    db.prepare("SELECT epoch FROM run")?
        .query_map([], |row| row.get(0).map(Epoch))?
        .collect()
}

/// Deletes the old rows that no message refers to.
pub(crate) fn delete_unused_runs(tx: &Connection) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "DELETE FROM run WHERE id <= (SELECT max(id) FROM run) - ?1 AND id NOT IN (
             SELECT run FROM link CROSS JOIN delivery
             WHERE link = link.id AND state IN (" UNACKNOWLEDGED ", " HELD ") AND run IS NOT NULL
             UNION SELECT run FROM evicted)"
    );
    tx.execute(sql, [RETAINED_RECENT_ROWS])?;
    Ok(())
}
