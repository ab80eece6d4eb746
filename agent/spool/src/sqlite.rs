//! SQLite itself, independent of the tables: error classification, connections, pragmas, checkpoints and vacuum.

use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use rusqlite::config::DbConfig;
use rusqlite::hooks::Wal;
use rusqlite::{Connection, ErrorCode, OpenFlags, Params, Row, ffi};
use tokio::time::Instant;

pub(crate) const PAGE_BYTES: u64 = 4096;
/// [`PAGE_BYTES`] as a buffer length.
#[expect(clippy::cast_possible_truncation, reason = "a page has 4 KiB")]
pub(crate) const PAGE_LEN: usize = PAGE_BYTES as usize;
/// Free pages that a file keeps for new batches.
pub(crate) const RETAINED_FREE_PAGES: u64 = 2048;
/// SQLite waits this long for another writer. Then the error is fatal.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum size of a WAL index. A running agent always has one.
const MIN_WAL_INDEX_BYTES: u64 = 32 * 1024;
/// The size of SQLite's page cache.
const PAGE_CACHE_KIB: i32 = 2048;
const MAX_CACHED_STATEMENTS: usize = 128;

/// Whether an error means that the disk is full. SQLite uses a separate code for the WAL index.
pub(super) fn is_disk_full(error: &rusqlite::Error) -> bool {
    let Some(error) = error.sqlite_error() else {
        return false;
    };
    error.code == ErrorCode::DiskFull || error.extended_code.get() == ffi::SQLITE_IOERR_SHMSIZE
}

/// The error for a full disk that the spool detects before SQLite does.
pub(super) fn disk_full_error() -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_FULL), None)
}

/// Whether an error means that the file is corrupt. SQLite detects some corruption itself. The rest shows up as a value
/// or missing row that no release would produce, or as an unknown table or column name.
pub(super) fn is_corrupt(error: &rusqlite::Error) -> bool {
    use rusqlite::Error::{
        FromSqlConversionFailure, IntegralValueOutOfRange, InvalidColumnType, QueryReturnedNoRows,
        SqlInputError, SqliteFailure, Utf8Error,
    };

    match error {
        SqliteFailure(failure, message) => {
            let has_corruption_code = matches!(
                failure.code,
                ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase | ErrorCode::ConstraintViolation
            );
            has_corruption_code || message.as_deref().is_some_and(is_schema_error_message)
        }
        FromSqlConversionFailure(..)
        | IntegralValueOutOfRange(..)
        | InvalidColumnType(..)
        | QueryReturnedNoRows
        | SqlInputError { .. }
        | Utf8Error(..) => true,
        _ => false,
    }
}

/// Whether `message` reports an unknown table, column or schema format. These errors have no code of their own.
fn is_schema_error_message(message: &str) -> bool {
    message.starts_with("no such ") || message == "unsupported file format"
}

/// Whether an error is a constraint violation. No release writes such a row, but a corrupt page may produce one.
pub(super) fn is_constraint_violation(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
}

/// Opens a database for reading, even on a full or read-only disk where SQLite cannot create the WAL index. In that
/// case a file without a WAL is complete and is opened as immutable, and a WAL without an index gets one in memory.
pub(super) fn open_read_only(path: &Path) -> Result<Connection, rusqlite::Error> {
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = Connection::open_with_flags(path, flags)?;

    let lacks_index = db
        .query_row("PRAGMA schema_version", [], |_| Ok(()))
        .is_err_and(|error| {
            matches!(
                error.sqlite_error_code(),
                Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly | ErrorCode::SystemIoFailure)
            )
        });
    let has_wal = file_len(&with_suffix(path, "-wal")) > 0;
    if !lacks_index {
        return Ok(db);
    }
    // The index may belong to a running agent, whose locks must not be bypassed.
    if has_wal && file_len(&with_suffix(path, "-shm")) >= MIN_WAL_INDEX_BYTES {
        return Ok(db);
    }

    let escaped_bytes: Vec<String> = path
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(|byte| format!("%{byte:02x}"))
        .collect();
    let parameters = if has_wal { "vfs=unix-none" } else { "immutable=1" };
    let uri = format!("file:{}?{parameters}", escaped_bytes.concat());
    let db = Connection::open_with_flags(uri, flags | OpenFlags::SQLITE_OPEN_URI)?;

    if has_wal {
        // In exclusive locking mode, SQLite keeps the index in memory. `unix-none` takes no real lock.
        db.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        db.pragma_update(None, "locking_mode", "EXCLUSIVE")?;
    }
    Ok(db)
}

/// Reads all rows of a query as tuples.
pub(super) fn query_all_rows<T>(
    db: &Connection,
    sql: &str,
    values: impl Params,
) -> Result<Vec<T>, rusqlite::Error>
where
    T: for<'a> TryFrom<&'a Row<'a>, Error = rusqlite::Error>,
{
    db.prepare_cached(sql)?
        .query_map(values, |row| row.try_into())?
        .collect()
}

/// Reads a timestamp that may be NULL.
pub(super) fn read_optional_time(row: &Row<'_>, column: usize) -> Result<Option<WallTime>, rusqlite::Error> {
    Ok(row.get::<_, Option<i64>>(column)?.map(WallTime))
}

/// Reads a period that may be NULL from `column` and the next one.
pub(super) fn read_optional_period(
    row: &Row<'_>,
    column: usize,
) -> Result<Option<TimeRange>, rusqlite::Error> {
    let first = read_optional_time(row, column)?;
    let last = read_optional_time(row, column + 1)?;
    Ok(first.zip(last).map(|(first, last)| TimeRange { first, last }))
}

/// The length of the file at `path`; 0 if it cannot be read.
pub(super) fn file_len(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

/// Appends `suffix` to the file name, which is how SQLite names the WAL and its index.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Sets the pragmas of the owner's connection. With `synchronous = FULL` a commit survives a power failure. With
/// `NORMAL` it could be lost after its receipt was sent.
pub(crate) fn configure_connection(db: &mut Connection, wal_bytes: u64) -> Result<(), rusqlite::Error> {
    db.pragma_update(None, "journal_mode", "WAL")?;
    db.pragma_update(None, "synchronous", "FULL")?;
    install_checkpoint_hook(db, wal_bytes / PAGE_BYTES)?;
    db.pragma_update(None, "journal_size_limit", wal_bytes)?;

    // A negative size is in KiB instead of pages.
    db.pragma_update(None, "cache_size", -PAGE_CACHE_KIB)?;
    // VACUUM rewrites little data here, and the directory for temporary files may be on any disk.
    db.pragma_update(None, "temp_store", "MEMORY")?;

    // Without this setting, SQLite replans most statements whenever a bound value changes.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    db.set_prepared_statement_cache_capacity(MAX_CACHED_STATEMENTS);
    Ok(())
}

/// The number of pages in the file, and how many of them are free.
pub(crate) fn page_counts(db: &Connection) -> Result<(u64, u64), rusqlite::Error> {
    let count = |pragma| db.prepare_cached(pragma)?.query_row([], |row| row.get(0));
    Ok((count("PRAGMA page_count")?, count("PRAGMA freelist_count")?))
}

/// The error for corruption that SQLite has not detected.
pub(crate) fn corruption_error(cause: &str) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(cause.to_owned()))
}

/// Runs a checkpoint after each commit that leaves at least `threshold_pages` in the WAL. SQLite's automatic
/// checkpoint would ignore a failed fsync.
fn install_checkpoint_hook(db: &mut Connection, threshold_pages: u64) -> Result<(), rusqlite::Error> {
    db.wal_hook(Some(move |wal: &mut Wal, pages| {
        if u64::try_from(pages).is_ok_and(|pages| pages >= threshold_pages) {
            drop(wal.checkpoint().inspect_err(exit_if_fsync_failed));
        }
        Ok(())
    }))
}

/// Runs a checkpoint in the given SQLite `mode`. If a reader or a full disk prevents it, the WAL is left unchanged.
pub(crate) fn checkpoint(db: &Connection, mode: &str) -> Result<(), rusqlite::Error> {
    db.pragma(None, "wal_checkpoint", mode, |_| Ok(()))
        .inspect_err(exit_if_fsync_failed)
}

/// Exits immediately after a failed fsync, as if killed. Another commit, or closing the database, could retry the
/// checkpoint and overwrite the WAL.
fn exit_if_fsync_failed(error: &rusqlite::Error) {
    if error
        .sqlite_error()
        .is_some_and(|error| error.extended_code.get() == ffi::SQLITE_IOERR_FSYNC)
    {
        tracing::error!(%error, "the spool failed during a checkpoint: check its disk and the kernel log");
        std::process::exit(1);
    }
}

/// Rewrites the file without its free pages.
pub(crate) fn vacuum(db: &Connection) -> Result<(), rusqlite::Error> {
    db.execute_batch("VACUUM")
}

/// Copies the content of `db` to a new file at `path`.
pub(crate) fn vacuum_into(db: &Connection, path: &Path) -> Result<(), rusqlite::Error> {
    db.execute("VACUUM INTO ?1", [path.to_string_lossy()])?;
    Ok(())
}

/// Removes free pages from the file, until none are left or the time is up.
pub(crate) fn vacuum_incrementally(db: &Connection, deadline: Instant) -> Result<(), rusqlite::Error> {
    let tx = db.unchecked_transaction()?;
    let mut vacuum = tx.prepare_cached("PRAGMA incremental_vacuum")?;
    let mut rows = vacuum.query([])?;

    // Each result row is one vacuumed page.
    while rows.next()?.is_some() {
        if Instant::now() >= deadline {
            break;
        }
    }
    drop(rows);
    drop(vacuum);

    tx.commit()
}
