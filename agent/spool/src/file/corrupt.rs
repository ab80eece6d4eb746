//! Opens a corrupt file, and prepares its replacement for the salvage.

use std::path::Path;

use forwarder::WallTime;
use rusqlite::{Connection, OpenFlags};

use super::interior_pages;
use super::wal::WalFiles;
use crate::ids::BatchRowId;
use crate::sqlite;
use crate::tables::migration;
use crate::tables::salvage::{corrupt_file, progress, small_tables};

/// Opens the file, even if parts of it are unreadable.
pub(crate) fn open_corrupt_database(path: &Path) -> Result<Connection, rusqlite::Error> {
    // Preallocate the WAL index, because SQLite memory-maps it and could get SIGBUS on a full disk (see `wal.rs`).
    // Close the handles before SQLite opens the files: closing them later would release SQLite's locks.
    drop(WalFiles::prepare(path)?);
    let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.busy_timeout(sqlite::BUSY_TIMEOUT)?;

    // The salvage treats read errors as corruption and skips the affected rows. But the first read also fails if there
    // is no disk space for the WAL index, so do that read here, where a full disk can be reported.
    if let Err(error) = corrupt_file::probe_schema_page(&db)
        && sqlite::is_disk_full(&error)
    {
        return Err(error);
    }

    // This may fail on a corrupt file. The salvage then reads what it can.
    drop(migration::create_compatibility_views(&db));
    Ok(db)
}

/// Whether the schema on the first page of the corrupt file at `path` is intact.
pub(crate) fn has_intact_schema(path: &Path) -> Result<bool, rusqlite::Error> {
    match migration::verify_schema(&open_corrupt_database(path)?) {
        Ok(()) => Ok(true),
        Err(error) if sqlite::is_disk_full(&error) => Err(error),
        Err(_) => Ok(false),
    }
}

/// Copies the readable rows of the small tables from the corrupt file into the empty `new_db`, and records that the
/// batches are to be copied from `name`, the corrupt file's future name. `max_id` is an upper bound on the batch ids.
/// Fails only on errors from `new_db` or on a full disk.
pub(crate) fn begin_salvage(
    corrupt_path: &Path,
    new_db: &mut Connection,
    name: &str,
    max_id: BatchRowId,
    now: WallTime,
) -> Result<(), rusqlite::Error> {
    // Check this first, because a rebuilt table no longer shows that rows are missing.
    let has_all_rows = corrupt_file::has_all_batch_rows(&open_corrupt_database(corrupt_path)?);
    if let Err(error) = interior_pages::rebuild_interior_pages(corrupt_path) {
        tracing::warn!(%error, "the corrupt file cannot be repaired, so fewer batches may be recovered");
    }

    let corrupt_db = open_corrupt_database(corrupt_path)?;
    let tx = new_db.transaction()?;
    small_tables::copy_readable_rows(&corrupt_db, &tx, has_all_rows, now)?;

    // Salvaged batches keep their ids, so new batches are numbered after the id that is recorded here. Prefer the
    // highest id in the file, because `max_id` may be a much higher estimate (see `batch_id_upper_bound`).
    progress::insert_salvage(&tx, name, corrupt_file::max_readable_batch_id(&corrupt_db).unwrap_or(max_id))?;
    tx.commit()
}
