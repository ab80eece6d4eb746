//! Atomically replaces the state files that a node keeps beside its spool.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use forwarder::WallTime;

use spool::fsync;

thread_local! {
    static RUNS_INLINE: Cell<bool> = const { Cell::new(cfg!(test)) };
}

/// Makes the current thread do its own file I/O. Another thread would make a simulation depend on more than its seed.
#[cfg(feature = "test-util")]
pub fn run_inline_on_this_thread() {
    RUNS_INLINE.set(true);
}

/// Reads the content of `path`.
pub async fn read(path: &Path) -> io::Result<Vec<u8>> {
    run_on_blocking_thread(path, fs::read).await
}

/// Replaces the content of `path`. After a power failure, the file has either the old or the new content.
pub async fn replace_atomically(path: &Path, content: Vec<u8>) -> io::Result<()> {
    replace_atomically_in_parts(path, std::iter::once(content)).await
}

/// Like [`replace_atomically`], for content that is generated part by part.
pub(crate) async fn replace_atomically_in_parts(
    path: &Path,
    parts: impl Iterator<Item = Vec<u8>> + Send + 'static,
) -> io::Result<()> {
    run_on_blocking_thread(path, move |path| {
        let temp_path = path.with_extension("new");
        let mut file = File::create(&temp_path)?;

        let write_and_rename = || {
            for part in parts {
                file.write_all(&part)?;
            }
            fsync(&file)?;
            fs::rename(&temp_path, path)
        };

        let result = write_and_rename();
        if result.is_err() {
            // The cleanup is best effort. The caller needs the original error.
            drop(fs::remove_file(&temp_path));
        }
        result
    })
    .await
}

/// Makes the latest replacement or removal of `path` survive a power failure.
pub async fn sync_parent_directory(path: &Path) -> io::Result<()> {
    run_on_blocking_thread(path, |path| {
        let directory = File::open(path.with_file_name("."))?;
        fsync(&directory)
    })
    .await
}

/// Stores `time` as the modification time of an empty file. That needs no free space, and is not synced.
pub async fn write_time(path: &Path, time: WallTime) {
    let modified_at = UNIX_EPOCH + time.since(WallTime::EPOCH);
    let set_time = move |path| {
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)?
            .set_modified(modified_at)
    };

    if let Err(error) = run_on_blocking_thread(path, set_time).await {
        tracing::debug!(file = %path.display(), %error, "cannot set the modification time");
    }
}

/// Returns the time that [`write_time`] has stored, if any.
pub async fn read_time(path: &Path) -> Option<WallTime> {
    let metadata = run_on_blocking_thread(path, std::fs::metadata).await.ok()?;
    Some(WallTime::EPOCH + metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?)
}

/// Runs `work` on the file at `path`.
#[expect(clippy::disallowed_methods, reason = "commits on the spool thread must not wait for these files")]
pub async fn run_on_blocking_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = path.to_owned();
    if RUNS_INLINE.get() {
        return work(path);
    }
    tokio::task::spawn_blocking(|| work(path)).await?
}
