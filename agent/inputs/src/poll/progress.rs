//! Lets each target contribute to an aggregate once per interval, through restarts and reloads.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use files::durable_file::fsync;
use files::state_file;
use forwarder::WallTime;
use sha2::{Digest as _, Sha256};

/// One target's file. Its modification time is the scheduled time of the latest poll, and it contains the poller's state.
///
/// The time is synced before the commit, so that no crash lets a poll count twice. The state follows the commit, so that it
/// never hides a value that was not stored.
pub struct PollProgressFile(PathBuf);

impl PollProgressFile {
    /// The file for `target` in the spool directory `dir`.
    pub fn new(dir: &Path, target: &str) -> Self {
        let hash = Sha256::digest(target);
        let name: String = hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        Self(dir.join(format!("poll-{name}")))
    }

    pub(super) async fn read_time(&self) -> Option<WallTime> {
        state_file::read_time(&self.0).await
    }

    pub(super) async fn read_state(&self) -> Vec<u8> {
        state_file::read(&self.0).await.unwrap_or_default()
    }

    pub(super) async fn write_time(&self, due_at: WallTime) {
        self.update(due_at, None).await;
    }

    pub(super) async fn write_state(&self, due_at: WallTime, state: Vec<u8>) {
        if !state.is_empty() {
            self.update(due_at, Some(state)).await;
        }
    }

    async fn update(&self, due_at: WallTime, state: Option<Vec<u8>>) {
        let write = move |path| {
            let mut file = File::options().create(true).write(true).truncate(false).open(path)?;
            if let Some(state) = state {
                file.write_all(&state)?;
                file.set_len(state.len() as u64)?;
            }
            file.set_modified(UNIX_EPOCH + due_at.since(WallTime::EPOCH))?;
            fsync(&file)
        };

        if let Err(error) = state_file::run_on_blocking_thread(&self.0, write).await {
            tracing::debug!(file = %self.0.display(), %error, "cannot save the progress of a poll");
        }
    }
}

/// Chooses the interval of the next poll. Intervals are numbered from the Unix epoch, like buckets.
///
/// Other targets have contributed to the current interval, and after a short interruption to the previous one, so these are
/// polled even if their time has passed.
pub(super) fn next_aggregated_interval(last_polled: Option<i64>, current: i64) -> i64 {
    match last_polled {
        // The timer may fire just before the wall clock reaches the next interval.
        Some(last_polled) if (current - 2..=current + 1).contains(&last_polled) => last_polled + 1,
        _ => current,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_interval_is_polled_twice_and_recent_ones_are_made_up_for() {
        let last_polled = [None, Some(1), Some(8), Some(9), Some(10), Some(11), Some(99)];
        assert_eq!(last_polled.map(|last| next_aggregated_interval(last, 10)), [10, 10, 9, 10, 11, 12, 10]);
    }
}
