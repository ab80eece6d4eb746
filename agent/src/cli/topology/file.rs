//! Atomic file replacement (write, then rename), so that readers never see a partial file.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// World-readable, because these files contain no secrets and are read by programs running as other users.
const MODE: u32 = 0o644;

/// Replaces the contents of `file` with `text`. Preserves the owner and mode of an existing file, and follows symlinks.
pub(super) fn replace(file: &Path, text: &str) -> io::Result<()> {
    let old = fs::metadata(file).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    // The temporary name must not match globs such as `*.json`.
    let draft = file.with_file_name(format!(".packetboat-{}.tmp", std::process::id()));
    let opened = File::create_new(&draft)?;
    let written = fill(opened, text, old.as_ref()).and_then(|()| fs::rename(&draft, &file));
    if written.is_err() {
        // The first error is the one to report.
        drop(fs::remove_file(&draft));
    }
    written
}

fn fill(mut draft: File, text: &str, old: Option<&Metadata>) -> io::Result<()> {
    if let Some(old) = old {
        // Only root can change the owner. Other users can preserve the group if they belong to it.
        drop(
            fchown(&draft, Some(old.uid()), Some(old.gid()))
                .or_else(|_| fchown(&draft, None, Some(old.gid()))),
        );
    }
    draft.set_permissions(fs::Permissions::from_mode(old.map_or(MODE, Metadata::mode)))?;
    draft.write_all(text.as_bytes())?;
    spool::fsync(&draft)
}
