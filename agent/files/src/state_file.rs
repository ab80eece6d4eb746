//! Atomically replaces the state files that a node keeps beside its spool.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use forwarder::WallTime;

use crate::durable_file::{FileReplacement, sync_parent_directory};

thread_local! {
    static RUNS_INLINE: Cell<bool> = const { Cell::new(false) };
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

/// Replaces the content of `path`; see [`FileReplacement`].
pub async fn replace_atomically(path: &Path, content: Vec<u8>) -> io::Result<()> {
    replace_atomically_in_parts(path, std::iter::once(content)).await
}

/// Like [`replace_atomically`], for content that is generated part by part.
pub async fn replace_atomically_in_parts(
    path: &Path,
    parts: impl Iterator<Item = Vec<u8>> + Send + 'static,
) -> io::Result<()> {
    run_on_blocking_thread(path, move |path| {
        let mut replacement = FileReplacement::new(&path)?;
        for part in parts {
            replacement.write(&part)?;
        }
        replacement.commit()
    })
    .await
}

/// Removes `path`, if it exists. The removal survives a power failure.
pub async fn remove(path: &Path) -> io::Result<()> {
    run_on_blocking_thread(path, |path| match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => sync_parent_directory(&path),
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

    // Boxed, because tokio's task machinery is compiled again for each type of closure.
    let task: Box<dyn FnOnce() -> io::Result<T> + Send> = Box::new(|| work(path));
    tokio::task::spawn_blocking(task).await?
}
