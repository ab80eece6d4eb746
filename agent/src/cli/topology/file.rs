//! Replaces a file that the user names, and keeps its owner and permissions.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use files::durable_file::FileReplacement;

/// World-readable, because these files contain no secrets and are read by programs running as other users.
const DEFAULT_FILE_MODE: u32 = 0o644;

/// Replaces the contents of `file` with `text`. Preserves the owner and mode of an existing file, and follows symlinks.
pub(super) fn replace_atomically(file: &Path, text: &str) -> io::Result<()> {
    let old_metadata = fs::metadata(file).ok();
    if old_metadata.as_ref().is_some_and(|metadata| !metadata.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }

    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    let mut replacement = FileReplacement::in_shared_directory(&file, 0o600)?;
    copy_owner_and_mode(replacement.file(), old_metadata.as_ref())?;
    replacement.write(text.as_bytes())?;
    replacement.commit()
}

fn copy_owner_and_mode(temp_file: &File, old_metadata: Option<&Metadata>) -> io::Result<()> {
    if let Some(metadata) = old_metadata {
        // Only root can change the owner. Other users can preserve the group if they belong to it.
        let result = fchown(temp_file, Some(metadata.uid()), Some(metadata.gid()));
        if result.is_err() {
            drop(fchown(temp_file, None, Some(metadata.gid())));
        }
    }

    let mode = old_metadata.map_or(DEFAULT_FILE_MODE, Metadata::mode);
    temp_file.set_permissions(fs::Permissions::from_mode(mode))
}
