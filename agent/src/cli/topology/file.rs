//! Atomic file replacement (write, then rename), so that readers never see a partial file.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// World-readable, because these files contain no secrets and are read by programs running as other users.
const DEFAULT_FILE_MODE: u32 = 0o644;

/// Replaces the contents of `file` with `text`. Preserves the owner and mode of an existing file, and follows symlinks.
pub(super) fn replace_atomically(file: &Path, text: &str) -> io::Result<()> {
    let old_metadata = fs::metadata(file).ok();
    if old_metadata.as_ref().is_some_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }

    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    // The temporary name must not match globs such as `*.json`.
    let temp_path = file.with_file_name(format!(".packetboat-{}.tmp", std::process::id()));
    let temp_file = File::create_new(&temp_path)?;

    let result =
        write_temp_file(temp_file, text, old_metadata.as_ref()).and_then(|()| fs::rename(&temp_path, &file));
    if result.is_err() {
        // The first error is the one to report.
        drop(fs::remove_file(&temp_path));
    }
    result
}

fn write_temp_file(mut temp_file: File, text: &str, old_metadata: Option<&Metadata>) -> io::Result<()> {
    if let Some(metadata) = old_metadata {
        // Only root can change the owner. Other users can preserve the group if they belong to it.
        let result = fchown(&temp_file, Some(metadata.uid()), Some(metadata.gid()));
        if result.is_err() {
            drop(fchown(&temp_file, None, Some(metadata.gid())));
        }
    }

    temp_file.set_permissions(fs::Permissions::from_mode(
        old_metadata.map_or(DEFAULT_FILE_MODE, Metadata::mode),
    ))?;
    temp_file.write_all(text.as_bytes())?;
    spool::fsync(&temp_file)
}
