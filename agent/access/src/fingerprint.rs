//! Detects that a file was changed or replaced, without reading it.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A file's identity, size and timestamps. Every write or replacement changes at least one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileFingerprint {
    device: u64,
    inode: u64,
    size: u64,
    /// The mtime, in seconds and nanoseconds.
    mtime: (i64, i64),
    /// The ctime. It also reflects owner and mode changes, which may make the file readable.
    ctime: (i64, i64),
}

impl FileFingerprint {
    /// Takes the fingerprint of the file that `metadata` describes.
    pub fn from_metadata(metadata: &Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            ctime: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    /// When the file changed last, in whole seconds since the Unix epoch.
    pub(crate) fn ctime_seconds(&self) -> i64 {
        let (seconds, _nanoseconds) = self.ctime;
        seconds
    }
}

/// The fingerprints of several files. A file whose metadata cannot be read has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileFingerprints(Vec<Option<FileFingerprint>>);

impl FileFingerprints {
    /// Takes the fingerprints of `files`.
    pub(crate) async fn from_paths(files: impl Iterator<Item = &Path>) -> Self {
        let mut fingerprints = Vec::new();
        for file in files {
            let metadata = tokio::fs::metadata(file).await.ok();
            fingerprints.push(metadata.as_ref().map(FileFingerprint::from_metadata));
        }
        Self(fingerprints)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_way_to_replace_a_file_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a");
        let replacement = dir.path().join("b");
        let mut before = FileFingerprints::from_paths([file.as_path()].into_iter()).await;
        assert_eq!(before, FileFingerprints(vec![None]));

        let write = || std::fs::write(&file, "1").unwrap();
        let grow = || std::fs::write(&file, "22").unwrap();
        let rename = || {
            std::fs::write(&replacement, "33").unwrap();
            std::fs::rename(&replacement, &file).unwrap();
        };
        let link = || {
            std::fs::write(&replacement, "44").unwrap();
            std::fs::remove_file(&file).unwrap();
            std::os::unix::fs::symlink(&replacement, &file).unwrap();
        };
        let remove = || std::fs::remove_file(&file).unwrap();

        for change in [&write as &dyn Fn(), &grow, &rename, &link, &remove] {
            change();
            let after = FileFingerprints::from_paths([file.as_path()].into_iter()).await;
            assert_ne!(after, before);
            assert_eq!(FileFingerprints::from_paths([file.as_path()].into_iter()).await, after);
            before = after;
        }
    }
}
