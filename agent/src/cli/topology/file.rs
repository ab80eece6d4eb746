//! Replaces a file in one step, so that its readers never see half of it.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

/// The programs that read these files run as other users. The files hold no secret.
const MODE: u32 = 0o644;

/// Makes `text` the content of `file`. A file that exists keeps its owner and its mode, and a symbolic link stays one.
pub(super) fn replace(file: &Path, text: &str) -> io::Result<()> {
    let old = fs::metadata(file).ok();
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    // No pattern such as `*.json` fits this name.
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
        // Only root may give a file away. Other users keep the group, if they belong to it.
        drop(
            fchown(&draft, Some(old.uid()), Some(old.gid()))
                .or_else(|_| fchown(&draft, None, Some(old.gid()))),
        );
    }
    draft.set_permissions(fs::Permissions::from_mode(old.map_or(MODE, Metadata::mode)))?;
    draft.write_all(text.as_bytes())?;
    draft.sync_all()
}
