//! Preserves the durability guarantee of receipts after a disk write error (I17).
//!
//! Linux marks the pages of a failed fsync as clean. They stay readable in the page cache, and the next fsync succeeds
//! without writing them. The spool therefore never retries a failed fsync. The process exits and leaves the WAL in
//! place, and the next startup rewrites it.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use files::durable_file::fsync;
use rustix::fs::{Advice, fadvise};

use super::is_out_of_space;
use crate::SpoolOpenError;
use crate::sqlite::with_suffix;

/// The WAL is rewritten in chunks of this size. Linux evicts only whole folios, which are up to 2 MiB.
const REWRITE_CHUNK_BYTES: u64 = 2 * 1024 * 1024;
/// The WAL index starts with two copies of its 48-byte header.
const WAL_INDEX_HEADER_BYTES: usize = 96;

/// Rewrites the WAL of `database` to disk, if there is one. The next checkpoint then copies all of it. Call this before
/// SQLite opens the file.
///
/// A checkpoint is no substitute: a reader can block it, it needs free space, and it hides WAL corruption.
pub(super) fn rewrite_wal(database: &Path) -> Result<(), SpoolOpenError> {
    rewrite_wal_and_reset_index(database).map_err(|cause| SpoolOpenError::from_io(database, cause))
}

fn rewrite_wal_and_reset_index(database: &Path) -> io::Result<()> {
    let open = |suffix| {
        File::options()
            .read(true)
            .write(true)
            .open(with_suffix(database, suffix))
    };
    // If a file exists but cannot be opened, SQLite reports the error.
    let (Ok(database_file), Ok(wal)) = (open(""), open("-wal")) else {
        return Ok(());
    };

    match rewrite_in_place(&wal) {
        Ok(()) => {}
        // A copy-on-write file system needs free space for the rewrite. If there is none, make SQLite read the WAL from
        // disk instead of the page cache.
        Err(error) if is_out_of_space(&error) => {
            wal.sync_data()?;
            evict_from_page_cache(&wal, 0, None)?;
        }
        Err(error) => return Err(error),
    }

    // The WAL contains every page of a failed checkpoint, so the database does not need to be rewritten.
    evict_from_page_cache(&database_file, 0, None)?;

    if let Ok(index) = open("-shm") {
        reset_wal_index(&index)?;
    }
    Ok(())
}

/// Zeroes the WAL index header, which makes SQLite rebuild the index. The index records checkpoint progress even before
/// the fsync, and an open reader would preserve that state across a restart.
fn reset_wal_index(index: &File) -> io::Result<()> {
    if index.metadata()?.len() == 0 {
        return Ok(());
    }
    index.write_all_at(&[0; WAL_INDEX_HEADER_BYTES], 0)
}

fn rewrite_in_place(file: &File) -> io::Result<()> {
    let length = file.metadata()?.len();
    let mut chunk = Vec::new();
    for index in 0..length.div_ceil(REWRITE_CHUNK_BYTES) {
        let offset = index * REWRITE_CHUNK_BYTES;
        let chunk_bytes = REWRITE_CHUNK_BYTES.min(length - offset);
        chunk.resize(usize::try_from(chunk_bytes).unwrap_or(0), 0);

        file.read_exact_at(&mut chunk, offset)?;
        evict_from_page_cache(file, offset, NonZeroU64::new(REWRITE_CHUNK_BYTES))?;
        file.write_all_at(&chunk, offset)?;
    }
    file.sync_data()
}

/// Evicts the clean pages in a range from the page cache, so that the next write cannot rely on state left by a failed
/// write. Without `bytes`, the range extends to the end of the file.
fn evict_from_page_cache(file: &File, offset: u64, bytes: Option<NonZeroU64>) -> io::Result<()> {
    Ok(fadvise(file, offset, bytes, Advice::DontNeed)?)
}

/// Syncs the ancestors of `dir` on the same file system. Any of them may be new, and losing one in a power failure
/// would lose the spool.
pub(super) fn sync_parent_dirs(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = fs::metadata(&dir)?.dev();

    // Skip unreadable directories, which this user did not create.
    for parent in dir.ancestors().skip(1).flat_map(File::open) {
        if parent.metadata()?.dev() == device {
            fsync(&parent)?;
        }
    }
    Ok(())
}
