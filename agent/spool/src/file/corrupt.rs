//! Opens a corrupt file, and prepares its replacement for the salvage.

use std::path::Path;

use forwarder::Wall;
use rusqlite::{Connection, OpenFlags};

use super::inner_pages;
use super::log::LogFiles;
use crate::ids::BatchId;
use crate::sqlite;
use crate::tables::migration;
use crate::tables::salvage::{damaged, progress, small_tables};

/// Opens the file, even if parts of it are unreadable.
pub(crate) fn open(path: &Path) -> Result<Connection, rusqlite::Error> {
    drop(LogFiles::prepare(path)?);
    let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.busy_timeout(sqlite::BUSY_TIMEOUT)?;
    // The first read needs disk space for the WAL index. After that, only corruption makes a page unreadable.
    match damaged::probe(&db) {
        Err(error) if sqlite::is_disk_full(&error) => Err(error),
        _ => {
            // This may fail on a corrupt file. The salvage then reads what it can.
            drop(migration::read_as_present(&db));
            Ok(db)
        }
    }
}

/// Whether the schema on the first page of the file `corrupt` is intact.
pub(crate) fn has_tables(corrupt: &Path) -> Result<bool, rusqlite::Error> {
    match migration::check_tables(&open(corrupt)?) {
        Err(error) if sqlite::is_disk_full(&error) => Err(error),
        checked => Ok(checked.is_ok()),
    }
}

/// Copies the readable rows of the small tables from `corrupt` into the empty database `into`, and records that the
/// batches are to be copied from `name`, the future name of `corrupt`. `last` is an upper bound on the batch ids. Fails
/// only on errors from `into` or on a full disk.
pub(crate) fn begin_salvage(
    corrupt: &Path,
    into: &mut Connection,
    name: &str,
    last: BatchId,
    now: Wall,
) -> Result<(), rusqlite::Error> {
    // Check this first, because a rebuilt table no longer shows that rows are missing.
    let has_all_rows = damaged::has_all_batch_rows(&open(corrupt)?);
    if let Err(error) = inner_pages::rebuild(corrupt) {
        tracing::warn!(%error, "the corrupt file cannot be repaired, so fewer batches may be recovered");
    }
    let from = open(corrupt)?;
    let tx = into.transaction()?;
    small_tables::copy(&from, &tx, has_all_rows, now)?;
    progress::insert(&tx, name, damaged::last_id(&from).unwrap_or(last))?;
    tx.commit()
}
