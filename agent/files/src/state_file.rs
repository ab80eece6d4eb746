//! Loads and atomically replaces the state files that a node keeps beside its spool.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::{fs, io};

use forwarder::WallTime;
use serde::de::DeserializeOwned;

use crate::durable_file::{FileReplacement, sync_parent_directory};

thread_local! {
    static RUNS_INLINE: Cell<bool> = const { Cell::new(false) };
}

/// Makes the current thread do its own file I/O. Another thread would make a simulation depend on more than its seed.
#[cfg(feature = "test-util")]
pub fn run_inline_on_this_thread() {
    RUNS_INLINE.set(true);
}

/// A state file that exists, but whose content is lost.
#[derive(Debug, Clone, Copy)]
pub struct UnreadableFile {
    /// When it was last written, if that is known.
    pub modified_at: Option<WallTime>,
}

/// Loads a JSON file at startup. A missing file has the default content.
///
/// An unreadable file is kept as `NAME.corrupt`, and is logged with the `consequence` of its loss.
pub fn load<T: DeserializeOwned + Default>(path: &Path, consequence: &str) -> Result<T, UnreadableFile> {
    read_json(path).map_err(|error| {
        let modified_at = modification_time(path);

        // The file also keeps its name until it is replaced, so that a crash before then cannot hide the loss.
        let kept_path = path.with_added_extension("corrupt");
        let is_kept = fs::rename(path, &kept_path).is_ok();
        fs::hard_link(&kept_path, path).ok();

        let kept_as = is_kept.then(|| tracing::field::display(kept_path.display()));
        tracing::warn!(file = %path.display(), kept_as, %error, "cannot read a state file, so {consequence}");
        UnreadableFile { modified_at }
    })
}

/// Like [`load`], for a file whose loss needs no further record. It is therefore reported only once.
pub fn load_or_default<T: DeserializeOwned + Default>(path: &Path, consequence: &str) -> T {
    load(path, consequence).unwrap_or_else(|_| {
        fs::remove_file(path).ok();
        T::default()
    })
}

/// Reads a JSON file without changing anything, as a command does. A missing file has the default content.
pub fn read_json<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match fs::read(path) {
        Ok(json) => Ok(serde_json::from_slice(&json)?),
        // A problem with the directory is reported when the spool is opened.
        Err(_) if !path.exists() => Ok(T::default()),
        Err(error) => Err(error),
    }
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
    run_on_blocking_thread(path, |path| Ok(modification_time(&path)))
        .await
        .ok()?
}

fn modification_time(path: &Path) -> Option<WallTime> {
    let modified_at = fs::metadata(path).ok()?.modified().ok()?;
    Some(WallTime::EPOCH + modified_at.duration_since(UNIX_EPOCH).ok()?)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_file_is_kept_and_stays_unreadable_until_it_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.json");
        let load = || load::<Vec<u8>>(&path, "nothing is known");
        assert!(load().unwrap().is_empty());

        for content in ["", "[1,", "{}", "\0\0"] {
            fs::write(&path, content).unwrap();
            assert!(load().unwrap_err().modified_at.is_some());
            assert!(load().is_err());

            let mut replacement = FileReplacement::new(&path).unwrap();
            replacement.write(b"[7]").unwrap();
            replacement.commit().unwrap();
            assert_eq!(load().unwrap(), [7]);
            assert_eq!(fs::read_to_string(dir.path().join("state.json.corrupt")).unwrap(), content);
        }
    }
}
