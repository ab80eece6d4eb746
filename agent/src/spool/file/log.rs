//! Claims disk space for SQLite's write-ahead log and for its index, the file `-shm`.
//!
//! SQLite maps the index into memory, and allocates only one block of each 4 KiB. With smaller blocks, a write to that
//! memory on a full disk ends the process by SIGBUS. So the spool claims the room before SQLite needs it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use super::limits::PAGE_BYTES;
use super::{claim, lacks_room};
use crate::spool::sqlite::{self, with_suffix};

/// The index grows in steps of this size.
const INDEX_STEP_BYTES: u64 = 32 * 1024;
/// One step has room for a log of this length.
const LOG_BYTES_OF_A_STEP: u64 = 4062 * PAGE_BYTES;

/// The two files. Drop them only while SQLite does not have them open, because that releases its locks.
#[derive(Debug)]
pub(crate) struct LogFiles {
    log: File,
    index: File,
}

impl LogFiles {
    /// Creates the files before SQLite opens `database`. Fails if the disk has no room or no inodes for them. Returns
    /// `None` after any other error, which SQLite reports.
    pub(crate) fn prepare(database: &Path) -> Result<Option<Self>, rusqlite::Error> {
        match Self::open(database) {
            Err(error) if lacks_room(&error) => Err(sqlite::disk_full()),
            opened => Ok(opened.ok()),
        }
    }

    fn open(database: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o644);
        let open = |suffix| options.open(with_suffix(database, suffix));
        let files = Self { log: open("-wal")?, index: open("-shm")? };
        files.claim_index(0)?;
        Ok(files)
    }

    /// Claims room for the index of a log that is `more_bytes` longer than now.
    pub(crate) fn claim_index(&self, more_bytes: u64) -> io::Result<()> {
        let steps = (self.log.metadata()?.len() + more_bytes) / LOG_BYTES_OF_A_STEP + 1;
        claim_whole(&self.index, steps * INDEX_STEP_BYTES)
    }

    /// Claims room for a log of `bytes`, whatever it holds now.
    pub(crate) fn claim_log(&self, bytes: u64) -> io::Result<()> {
        claim_whole(&self.log, bytes)
    }
}

/// On a full disk, a claim may fail even for blocks that the file has.
fn claim_whole(file: &File, bytes: u64) -> io::Result<()> {
    if file.metadata()?.blocks() * 512 >= bytes { Ok(()) } else { claim(file, 0, bytes) }
}
