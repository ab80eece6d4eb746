//! The first page of a spool's file. This module reads it before SQLite opens the file, to see whether the
//! file is a spool. SQLite would rewrite a foreign file that has a hot write-ahead log. The module can also
//! repair a damaged first page.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::spool::file::DATABASE;
use crate::spool::file::limits::PAGE_BYTES;
use crate::spool::{OpenError, tables::schema};

/// The mark in the table `owner` lies within this many bytes from the start of the file.
const MARK_BYTES_MAX: u64 = 1024 * 1024;

/// The kind of a file, according to its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Header {
    /// There is no file, or it is empty.
    None,
    /// A spool of a known version, or a damaged spool.
    Spool,
}

/// Reads `user_version` (byte 60) and `application_id` (byte 68) by hand; see "The Database Header" in
/// SQLite's file format. A file with a damaged first page is a spool if it contains the mark of one.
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

/// The version of the spool in `dir`, if there is one. Call it before this process opens the spool, because closing a file
/// ends SQLite's locks on it.
pub(crate) fn stored_version(dir: &Path) -> Option<i32> {
    let mut version = [0; 4];
    File::open(dir.join(DATABASE)).ok()?.read_exact_at(&mut version, 60).ok()?;
    Some(i32::from_be_bytes(version))
}

/// Reads the beginning of a file. A page that the disk cannot read counts as zeros.
fn beginning(file: &File) -> io::Result<Vec<u8>> {
    let bytes = file.metadata()?.len().min(MARK_BYTES_MAX);
    let mut start = vec![0; usize::try_from(bytes).unwrap_or(0)];
    let mut offset = 0;
    for page in start.chunks_mut(4096) {
        if let Err(error) = file.read_exact_at(page, offset) {
            tracing::warn!(%error, offset, "a part of the spool's file cannot be read");
            page.fill(0);
        }
        offset += page.len() as u64;
    }
    Ok(start)
}

/// Copies the first page of the spool `new` over that of the spool `damaged`. The first page holds the list of
/// tables, and the tables begin at the same pages in every spool.
pub(crate) fn restore(damaged: &Path, new: &Path) -> io::Result<()> {
    let mut page = Vec::new();
    File::open(new)?.take(PAGE_BYTES).read_to_end(&mut page)?;
    // The number of pages. If it is 0, SQLite asks the file system.
    page[28..32].fill(0);
    let damaged = File::options().write(true).open(damaged)?;
    // The file of an earlier release has fewer tables. SQLite reads nothing if a table begins beyond the end.
    damaged.set_len(damaged.metadata()?.len().max(new.metadata()?.len()))?;
    damaged.write_all_at(&page, 0)
}
