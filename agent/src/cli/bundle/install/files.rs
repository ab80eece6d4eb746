//! Replaces a set of files, each atomically, and can restore their previous versions.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use files::durable_file::FileReplacement;
use rustix::process::{getegid, geteuid};

/// The user and group that the units run as.
const SERVICE_USER: &str = "packetboat";
const PUBLIC_MODE: u32 = 0o644;
const SECRET_MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o755;

/// The files that differ from what the bundles contain.
pub(super) struct FileChanges {
    /// The group that may read secrets.
    service_group: u32,
    changes: Vec<FileChange>,
}

struct FileChange {
    path: PathBuf,
    old: Option<FileVersion>,
    new: FileVersion,
}

#[derive(PartialEq, Eq)]
struct FileVersion {
    content: Vec<u8>,
    mode: u32,
    owner: u32,
    group: u32,
}

impl FileChanges {
    pub(super) fn new(service_group: Option<u32>) -> Self {
        Self {
            service_group: service_group.unwrap_or(getegid().as_raw()),
            changes: Vec::new(),
        }
    }

    /// Records the change, unless `path` already has this content and the right permissions.
    pub(super) fn add(&mut self, path: &Path, content: &[u8], is_secret: bool) -> Result<()> {
        let new = FileVersion {
            content: content.to_vec(),
            mode: if is_secret { SECRET_MODE } else { PUBLIC_MODE },
            owner: geteuid().as_raw(),
            group: if is_secret {
                self.service_group
            } else {
                getegid().as_raw()
            },
        };

        let old = FileVersion::read(path).with_context(|| format!("cannot replace {}", path.display()))?;
        if old.as_ref() != Some(&new) {
            self.changes.push(FileChange { path: path.to_owned(), old, new });
        }
        Ok(())
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.changes.iter().map(|change| change.path.as_path())
    }

    /// Whether `path` exists and gets other content.
    pub(super) fn overwrites(&self, path: &Path) -> bool {
        self.changes.iter().any(|change| {
            change.path == path
                && change
                    .old
                    .as_ref()
                    .is_some_and(|old| old.content != change.new.content)
        })
    }

    /// Writes all files before it renames the first one, so that a full disk cannot separate a key from its certificate.
    pub(super) fn apply(&self) -> Result<()> {
        let mut written = Vec::new();
        for FileChange { path, new, .. } in &self.changes {
            let file = new
                .write_beside(path)
                .with_context(|| format!("nothing was changed: cannot write {}", path.display()))?;
            written.push((file, path));
        }

        for (file, path) in written {
            if let Err(error) = file.commit() {
                self.restore()?;
                return Err(error).context(format!("nothing was changed: cannot replace {}", path.display()));
            }
        }
        Ok(())
    }

    /// Puts the previous versions back, and removes the new files.
    pub(super) fn restore(&self) -> Result<()> {
        for FileChange { path, old, .. } in self.changes.iter().rev() {
            if FileVersion::read(path).is_ok_and(|current| current == *old) {
                continue;
            }

            let result = match old {
                Some(old) => old.write_beside(path).and_then(FileReplacement::commit),
                None => fs::remove_file(path),
            };
            result.with_context(|| format!("cannot restore {}", path.display()))?;
        }
        Ok(())
    }
}

impl FileVersion {
    fn read(path: &Path) -> Result<Option<Self>> {
        let metadata = match fs::symlink_metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        ensure!(
            metadata.is_file(),
            "it is a link or directory, which another program may manage; remove it first"
        );

        Ok(Some(Self {
            content: fs::read(path)?,
            mode: metadata.mode() & 0o7777,
            owner: metadata.uid(),
            group: metadata.gid(),
        }))
    }

    /// Writes a temporary file in the directory of `path`. It is private until it has its final owner.
    fn write_beside(&self, path: &Path) -> io::Result<FileReplacement> {
        create_public_dir(path.parent().unwrap_or(path))?;

        let mut replacement = FileReplacement::in_shared_directory(path, 0o600)?;
        replacement.write(&self.content)?;
        let file = replacement.file();
        fchown(file, Some(self.owner), Some(self.group))?;
        file.set_permissions(Permissions::from_mode(self.mode))?;

        // Some file systems report a full disk only when they sync.
        files::durable_file::fsync(file)?;
        Ok(replacement)
    }
}

/// Creates `dir` and its parents regardless of the umask, because the node must be able to enter them.
fn create_public_dir(dir: &Path) -> io::Result<()> {
    if !dir.exists()
        && let Some(parent) = dir.parent()
    {
        create_public_dir(parent)?;
        fs::create_dir(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(DIRECTORY_MODE))?;
        files::durable_file::sync_parent_directory(dir)?;
    }
    Ok(())
}

/// Whether `path` exists and is not world-readable.
pub(super) fn is_private(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o004 == 0)
}

/// Returns the service user's group, or `None` if the user does not exist. A static binary cannot query NSS itself.
pub(super) fn find_service_group() -> Result<Option<u32>> {
    let output = Command::new("id")
        .args(["-g", SERVICE_USER])
        .output()
        .context("cannot run id")?;
    Ok(String::from_utf8_lossy(&output.stdout).trim().parse().ok())
}

/// Whether the service user can read the file `path`, or enter the directory `path`.
pub(super) fn can_service_user_access(path: &Path) -> Result<bool> {
    let status = Command::new("setpriv")
        .args(["--reuid", SERVICE_USER, "--regid", SERVICE_USER, "--init-groups", "test"])
        .arg(if path.is_dir() { "-x" } else { "-r" })
        .arg(path)
        .status()
        .context("cannot run setpriv; install util-linux")?;
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applied_changes_are_not_repeated_and_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let certificate = dir.path().join("node.pem");
        let key = dir.path().join("keys/node.key");
        fs::write(&certificate, "old").unwrap();
        let plan = || {
            let mut changes = FileChanges::new(None);
            changes.add(&certificate, b"new", false).unwrap();
            changes.add(&key, b"key", true).unwrap();
            changes
        };

        let changes = plan();
        changes.apply().unwrap();
        assert_eq!(fs::read(&certificate).unwrap(), b"new");
        assert!(is_private(&key) && !is_private(&certificate));
        assert_eq!(plan().paths().count(), 0);

        changes.restore().unwrap();
        assert_eq!(fs::read(&certificate).unwrap(), b"old");
        assert!(!key.exists());
    }

    #[test]
    fn one_unwritable_file_prevents_all_changes() {
        let dir = tempfile::tempdir().unwrap();
        let first = dir.path().join("first");
        let second = dir.path().join("second/file");
        let mut changes = FileChanges::new(None);
        changes.add(&first, b"1", false).unwrap();
        changes.add(&second, b"2", false).unwrap();

        fs::write(dir.path().join("second"), "not a directory").unwrap();
        assert!(changes.apply().is_err());
        assert!(!first.exists());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
