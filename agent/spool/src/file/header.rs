//! Reads and repairs the first page of the spool file. The page is checked before SQLite opens the file, because SQLite
//! would modify another program's database if it has a hot WAL.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::sqlite::{PAGE_BYTES, PAGE_LEN};
use crate::{SpoolOpenError, tables::schema};

/// The magic number in the `owner` table is within this many bytes of the start of the file.
const MAGIC_SEARCH_BYTES: u64 = 1024 * 1024;

// The locations of fields in the first page. See "The Database Header" in SQLite's file format.
const PAGE_COUNT_FIELD: Range<usize> = 28..32;
const USER_VERSION_OFFSET: usize = 60;
const APPLICATION_ID_OFFSET: usize = 68;

/// The kind of a file, according to its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpoolFilePresence {
    /// There is no file, or it is empty.
    MissingOrEmpty,
    /// A spool of a supported version, or a corrupt spool.
    Spool,
}

/// Reads `user_version` and `application_id` without SQLite. A file with a corrupt first page counts as a spool if it
/// contains the magic number.
pub(crate) fn check_spool_file_header(
    path: &Path,
    options: &OpenOptions,
) -> Result<SpoolFilePresence, SpoolOpenError> {
    let file = match options.open(path) {
        Ok(file) => file,
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
            return Ok(SpoolFilePresence::MissingOrEmpty);
        }
        Err(cause) => return Err(SpoolOpenError::from_io(path, cause)),
    };
    let prefix = read_file_prefix(&file).map_err(|cause| SpoolOpenError::from_io(path, cause))?;
    if prefix.is_empty() {
        return Ok(SpoolFilePresence::MissingOrEmpty);
    }

    if read_i32(&prefix, APPLICATION_ID_OFFSET) != Some(schema::APPLICATION_ID) {
        let has_magic = prefix
            .windows(schema::MAGIC.len())
            .any(|bytes| bytes == schema::MAGIC);
        if has_magic {
            return Ok(SpoolFilePresence::Spool);
        }
        return Err(SpoolOpenError::NotASpool { path: path.to_owned() });
    }

    if let Some(version) = read_i32(&prefix, USER_VERSION_OFFSET)
        && version > schema::VERSION
    {
        return Err(SpoolOpenError::NewerSchema { path: path.to_owned(), found: version });
    }
    Ok(SpoolFilePresence::Spool)
}

fn read_i32(bytes: &[u8], offset: usize) -> Option<i32> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(i32::from_be_bytes(*field))
}

/// Reads the start of a file. Unreadable pages are filled with zeros.
fn read_file_prefix(file: &File) -> io::Result<Vec<u8>> {
    let bytes = file.metadata()?.len().min(MAGIC_SEARCH_BYTES);
    let mut prefix = vec![0; usize::try_from(bytes).unwrap_or(0)];

    let mut offset = 0;
    for page in prefix.chunks_mut(PAGE_LEN) {
        if let Err(error) = file.read_exact_at(page, offset) {
            tracing::warn!(%error, offset, "part of the spool file cannot be read");
            page.fill(0);
        }
        offset += page.len() as u64;
    }
    Ok(prefix)
}

/// Overwrites the first page of a corrupt spool file with the first page of a new one. This works because the first
/// page contains the schema, and the tables have the same root pages in every spool.
pub(crate) fn restore_first_page(corrupt_path: &Path, new_path: &Path) -> io::Result<()> {
    let mut page = Vec::new();
    File::open(new_path)?.take(PAGE_BYTES).read_to_end(&mut page)?;
    // Clear the page count, so that SQLite derives it from the file size.
    page[PAGE_COUNT_FIELD].fill(0);

    let corrupt_file = File::options().write(true).open(corrupt_path)?;
    // A file from an earlier release has fewer tables. SQLite reads nothing if a root page is past the end of the file.
    let length = corrupt_file.metadata()?.len().max(new_path.metadata()?.len());
    corrupt_file.set_len(length)?;
    corrupt_file.write_all_at(&page, 0)
}
