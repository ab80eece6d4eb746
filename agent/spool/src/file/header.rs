//! Reads and repairs the first page of the spool file. The page is checked before SQLite opens the file, because SQLite
//! would modify another program's database if it has a hot WAL.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::file::DATABASE;
use crate::sqlite::PAGE_BYTES;
use crate::{OpenError, tables::schema};

/// The magic number in the `owner` table is within this many bytes of the start of the file.
const MARK_BYTES_MAX: u64 = 1024 * 1024;

/// The kind of a file, according to its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    /// There is no file, or it is empty.
    None,
    /// A spool of a supported version, or a corrupt spool.
    Spool,
}

/// Reads `user_version` (byte 60) and `application_id` (byte 68) directly; see "The Database Header" in SQLite's file
/// format. A file with a corrupt first page counts as a spool if it contains the magic number.
pub(crate) fn read(path: &Path, options: &OpenOptions) -> Result<Header, OpenError> {
    let file = match options.open(path) {
        Ok(file) => file,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(Header::None),
        Err(cause) => return Err(OpenError::io(path, cause)),
    };
    let start = beginning(&file).map_err(|cause| OpenError::io(path, cause))?;
    if start.is_empty() {
        return Ok(Header::None);
    }
    let number = |at: usize| start.get(at..at + 4)?.try_into().ok().map(i32::from_be_bytes);
    if number(68) != Some(schema::APPLICATION_ID) {
        let is_marked = start.windows(schema::MAGIC.len()).any(|bytes| bytes == schema::MAGIC);
        return if is_marked { Ok(Header::Spool) } else { Err(OpenError::NotOurs { path: path.to_owned() }) };
    }
    match number(60) {
        Some(found) if found > schema::VERSION => Err(OpenError::Newer { path: path.to_owned(), found }),
        _ => Ok(Header::Spool),
    }
}

/// The schema version of the spool in `dir`, if any. Call this before the process opens the spool, because closing a
/// file releases SQLite's locks on it.
pub fn stored_version(dir: &Path) -> Option<i32> {
    let mut version = [0; 4];
    File::open(dir.join(DATABASE)).ok()?.read_exact_at(&mut version, 60).ok()?;
    Some(i32::from_be_bytes(version))
}

/// Reads the start of a file. Unreadable pages are filled with zeros.
fn beginning(file: &File) -> io::Result<Vec<u8>> {
    let bytes = file.metadata()?.len().min(MARK_BYTES_MAX);
    let mut start = vec![0; usize::try_from(bytes).unwrap_or(0)];
    let mut offset = 0;
    for page in start.chunks_mut(4096) {
        if let Err(error) = file.read_exact_at(page, offset) {
            tracing::warn!(%error, offset, "part of the spool file cannot be read");
            page.fill(0);
        }
        offset += page.len() as u64;
    }
    Ok(start)
}

/// Overwrites the first page of `damaged` with the first page of `new`. This works because the first page contains the
/// schema, and the tables have the same root pages in every spool.
pub(crate) fn restore(damaged: &Path, new: &Path) -> io::Result<()> {
    let mut page = Vec::new();
    File::open(new)?.take(PAGE_BYTES).read_to_end(&mut page)?;
    // Clear the page count, so that SQLite derives it from the file size.
    page[28..32].fill(0);
    let damaged = File::options().write(true).open(damaged)?;
    // A file from an earlier release has fewer tables. SQLite reads nothing if a root page is past the end of the file.
    damaged.set_len(damaged.metadata()?.len().max(new.metadata()?.len()))?;
    damaged.write_all_at(&page, 0)
}
