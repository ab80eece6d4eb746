//! The `owner` table: the node name and the clock jump marker.

use rusqlite::Connection;

use crate::ids::BatchRowId;

/// Records that the clock jumped after batch `last`.
pub(crate) fn record_clock_jump(db: &Connection, last: BatchRowId) -> Result<(), rusqlite::Error> {
    db.execute("UPDATE owner SET clock_jump = ?1", [last])?;
    Ok(())
}

/// The last batch before a clock jump.
pub(crate) fn clock_jump_marker(db: &Connection) -> Result<BatchRowId, rusqlite::Error> {
    db.query_row("SELECT clock_jump FROM owner", [], |row| row.get(0))
}

/// Clamps the clock jump marker to the existing batches, because ids are reused after an empty spool is opened.
pub(crate) fn clamp_clock_jump_marker(db: &Connection, last: BatchRowId) -> Result<(), rusqlite::Error> {
    db.execute("UPDATE owner SET clock_jump = min(clock_jump, ?1)", [last])?;
    Ok(())
}

/// The node that owns the spool.
pub(crate) fn node_name(db: &Connection) -> Result<String, rusqlite::Error> {
    db.query_row("SELECT node FROM owner", [], |row| row.get(0))
}
