//! Preallocates disk space for SQLite's write-ahead log (WAL) and its index, the `-shm` file.
//!
//! SQLite memory-maps the index and allocates only one file system block per 4 KiB. If the block size is smaller,
//! writing to the mapping on a full disk kills the process with SIGBUS. The spool therefore allocates the space before
//! SQLite needs it.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::{allocated_disk_bytes, is_out_of_space, preallocate_range};
use crate::sqlite::{self, PAGE_BYTES, with_suffix};

/// The index grows in steps of this size.
const INDEX_STEP_BYTES: u64 = 32 * 1024;
/// The WAL length that one step can index.
const WAL_BYTES_PER_INDEX_STEP: u64 = 4062 * PAGE_BYTES;

/// The WAL and its index. Do not drop this while SQLite has the files open, because closing them releases its locks.
#[derive(Debug)]
pub(crate) struct WalFiles {
    wal: File,
    index: File,
}

impl WalFiles {
    /// Creates the files before SQLite opens `database`. Fails if the disk is out of space or inodes. Returns `None` on
    /// any other error, which SQLite will report.
    pub(crate) fn prepare(database: &Path) -> Result<Option<Self>, rusqlite::Error> {
        match Self::open_or_create(database) {
            Ok(files) => Ok(Some(files)),
            Err(error) if is_out_of_space(&error) => Err(sqlite::disk_full_error()),
            Err(_) => Ok(None),
        }
    }

    fn open_or_create(database: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o640);
        let files = Self {
            wal: options.open(with_suffix(database, "-wal"))?,
            index: options.open(with_suffix(database, "-shm"))?,
        };

        files.preallocate_index(0)?;
        Ok(files)
    }

    /// Preallocates enough of the index for the WAL to grow by `growth_bytes`.
    pub(crate) fn preallocate_index(&self, growth_bytes: u64) -> io::Result<()> {
        let wal_bytes = self.wal.metadata()?.len() + growth_bytes;
        let steps = wal_bytes / WAL_BYTES_PER_INDEX_STEP + 1;
        ensure_preallocated(&self.index, steps * INDEX_STEP_BYTES)
    }

    /// Preallocates `bytes` for the WAL, regardless of its current length.
    pub(crate) fn preallocate_wal(&self, bytes: u64) -> io::Result<()> {
        ensure_preallocated(&self.wal, bytes)
    }
}

/// Preallocates only if necessary. On a full disk, `fallocate` may fail even for space that is already allocated.
fn ensure_preallocated(file: &File, bytes: u64) -> io::Result<()> {
    if allocated_disk_bytes(&file.metadata()?) >= bytes {
        return Ok(());
    }
    preallocate_range(file, 0, bytes)
}
