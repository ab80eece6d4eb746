//! Replaces a file atomically: write a temporary file, sync it, rename it, and sync the directory. Readers never see a
//! partial file, and after a power failure the file has either its old or its new content.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use forwarder::crc::crc32c;

/// The default permissions of a new file, before the umask.
const DEFAULT_MODE: u32 = 0o666;

/// The temporary file that is going to replace a file. Dropping it before [`Self::commit`] removes it.
#[derive(Debug)]
pub struct FileReplacement {
    file: File,
    temp_path: PathBuf,
    path: PathBuf,
}

impl FileReplacement {
    /// Starts to replace the state file `path`, which no other process writes. The next replacement removes the
    /// temporary file of a crashed one.
    pub fn new(path: &Path) -> io::Result<Self> {
        Self::create(path, path.with_extension("new"), DEFAULT_MODE)
    }

    /// Starts to replace `path` in a directory where the caller is the only writer, and writes one file at a time. The
    /// next replacement of any file there removes the temporary file of a crashed one, which may contain a secret.
    pub fn in_locked_directory(path: &Path, mode: u32) -> io::Result<Self> {
        Self::create(path, path.with_file_name(".packetboat.tmp"), mode)
    }

    /// Starts to replace `path` in a directory where other replacements may be in progress.
    pub fn in_shared_directory(path: &Path, mode: u32) -> io::Result<Self> {
        // The name must not match globs such as `*.json`, and must be short enough whatever the length of the file name.
        let name_hash = crc32c(path.file_name().unwrap_or_default().as_encoded_bytes());
        let temp_name = format!(".packetboat-{}-{name_hash:08x}.tmp", std::process::id());
        Self::create(path, path.with_file_name(temp_name), mode)
    }

    fn create(path: &Path, temp_path: PathBuf, mode: u32) -> io::Result<Self> {
        // A leftover may be a link or have other permissions. If it cannot be removed, creating the file fails.
        drop(fs::remove_file(&temp_path));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temp_path)?;
        Ok(Self { file, temp_path, path: path.to_owned() })
    }

    /// The temporary file, to set its owner or permissions.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Appends to the new content.
    pub fn write(&mut self, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content)
    }

    /// Replaces the file, and returns once that is on disk. A symbolic link is replaced, and never followed.
    pub fn commit(self) -> io::Result<()> {
        fsync(&self.file)?;
        fs::rename(&self.temp_path, &self.path)?;

        match sync_parent_directory(&self.path) {
            // Syncing needs read permission, which a drop directory does not give. The file was replaced nevertheless.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            result => result,
        }
    }
}

impl Drop for FileReplacement {
    fn drop(&mut self) {
        // After a commit, nothing is left to remove.
        drop(fs::remove_file(&self.temp_path));
    }
}

/// Flushes the content and the metadata of a file or directory to disk.
///
/// Use this instead of [`File::sync_all`]. The `packetboat` binary redirects the C library's `fsync` to `fdatasync` for
/// SQLite, and this function makes the system call directly.
pub fn fsync(file: &File) -> io::Result<()> {
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fsync(file))?)
}

/// Makes the creation, replacement or removal of `path` survive a power failure.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    fsync(&File::open(path.with_file_name("."))?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::*;

    fn file_count(dir: &Path) -> usize {
        fs::read_dir(dir).unwrap().count()
    }

    #[test]
    fn only_a_commit_changes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x".repeat(255));
        fs::write(&path, "old").unwrap();

        let mut abandoned = FileReplacement::in_shared_directory(&path, 0o644).unwrap();
        abandoned.write(b"abandoned").unwrap();
        drop(abandoned);
        assert_eq!((fs::read(&path).unwrap(), file_count(dir.path())), (b"old".into(), 1));

        let mut replacement = FileReplacement::in_shared_directory(&path, 0o644).unwrap();
        replacement.write(b"new").unwrap();
        replacement.commit().unwrap();
        assert_eq!((fs::read(&path).unwrap(), file_count(dir.path())), (b"new".into(), 1));
    }

    #[test]
    fn a_leftover_is_neither_followed_nor_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let other_path = dir.path().join("other");
        fs::write(&other_path, "other").unwrap();
        let earlier = FileReplacement::in_locked_directory(&dir.path().join("another key"), 0o600).unwrap();
        let temp_path = earlier.temp_path.clone();
        drop(earlier);
        symlink(&other_path, temp_path).unwrap();

        let mut replacement = FileReplacement::in_locked_directory(&path, 0o600).unwrap();
        replacement.write(b"secret").unwrap();
        replacement.commit().unwrap();

        assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!((fs::read(&other_path).unwrap(), file_count(dir.path())), (b"other".into(), 2));
    }

    #[test]
    fn a_directory_need_not_be_readable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("targets.json");
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o300)).unwrap();

        let result = FileReplacement::in_shared_directory(&path, 0o644).unwrap().commit();

        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)).unwrap();
        assert!(result.is_ok() && path.exists(), "{result:?}");
    }
}
