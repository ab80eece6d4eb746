//! A per-test temporary directory that is kept if the test fails.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// A temporary directory, deleted on drop. If the test fails, the directory is kept and its path is printed to stderr.
#[derive(Debug)]
pub struct ScratchDir(Option<TempDir>);

impl ScratchDir {
    /// Creates a directory whose name contains `name`.
    pub fn new(name: &str) -> Self {
        // An agent warns about a spool that is only in memory.
        let mut parent = std::env::temp_dir();
        if rustix::fs::statfs(&parent).is_ok_and(|disk| disk.f_type == TMPFS_MAGIC) {
            parent = PathBuf::from("/var/tmp");
        }

        let dir = tempfile::Builder::new()
            .prefix(&format!("packetboat-{name}-"))
            .tempdir_in(parent)
            .expect("a temporary folder can be made");
        Self(Some(dir))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        self.0.as_ref().expect("taken in drop only").path()
    }

    /// Writes `text` to the file `name` in this directory, and returns the file's path.
    pub fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.path().join(name);
        std::fs::write(&path, text).expect("a file can be written into the temporary folder");
        path
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let Some(dir) = self.0.take() else { return };
        if std::thread::panicking() {
            let kept_path = dir.keep();
            // A failure to write to stderr cannot be reported.
            writeln!(std::io::stderr(), "kept for a look: {}", kept_path.display()).ok();
        }
    }
}
