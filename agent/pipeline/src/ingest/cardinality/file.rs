//! Persists the known series in a file next to the spool, so that they do not count as new after a restart.

use std::fs::File;
use std::io::{self, BufReader, Write as _};
use std::iter;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use files::state_file;
use forwarder::ClockReading;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::known_series::KnownSeriesSet;
use super::{CardinalityTracker, LEARNING_PERIOD};

const FILE_NAME: &str = "series.bin";
/// How often new series are saved. A crash loses the series added since the last save.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the ages of existing series are saved.
const AGE_SAVE_INTERVAL: Duration = Duration::from_secs(3600);
/// The retry interval after an error.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(60);

impl CardinalityTracker {
    /// Loads the file from `dir`. If it is missing, corrupt or incomplete and the agent `has_accepted` metrics before,
    /// starts a learning period.
    pub async fn load_or_start_learning(&self, dir: &Path, has_accepted: bool, now: ClockReading) {
        let path = dir.join(FILE_NAME);
        let read = |path| Ok(KnownSeriesSet::read_from(BufReader::new(File::open(path)?)));
        // An unreadable file is treated like a corrupt file.
        let known_series = state_file::run_on_blocking_thread(&path, read).await.unwrap_or(None);

        let may_be_incomplete = known_series.as_ref().is_none_or(KnownSeriesSet::may_be_incomplete);
        if may_be_incomplete && has_accepted {
            tracing::info!(
                file = %path.display(),
                "the known-series file is missing, unreadable or incomplete; no series counts as new for 15 minutes"
            );
            self.start_learning(now);
        }

        {
            let mut state = self.0.lock();
            state.known_series = known_series.unwrap_or_default();
            state.period_started_at = now.steady();
        }
        self.tick(now);
    }

    /// Starts a period in which no series counts as new.
    pub fn start_learning(&self, now: ClockReading) {
        self.0.lock().learning_ends_at = Some(now.steady() + LEARNING_PERIOD);
    }

    /// Saves changes periodically until `stop`, then one last time. Skips the periodic saves while the spool `is_full`,
    /// because the spool has priority for disk space.
    pub async fn save_periodically(&self, dir: &Path, is_full: impl Fn() -> bool, stop: CancellationToken) {
        let mut was_failing = false;
        let mut ages_saved_at = Instant::now();
        loop {
            let is_last_save = stop.is_cancelled();
            if is_last_save || ages_saved_at.elapsed() >= AGE_SAVE_INTERVAL {
                ages_saved_at = Instant::now();
                self.0.lock().known_series.request_rewrite_if_ages_stale();
            }

            let should_skip = is_full() && !is_last_save;
            let result = if should_skip { Ok(()) } else { self.save(dir).await };
            if let Err(error) = &result
                && !was_failing
            {
                tracing::warn!(
                    file = %dir.join(FILE_NAME).display(),
                    %error,
                    "cannot save the known series, retrying; some would count as new after a restart"
                );
            }
            if is_last_save {
                return;
            }

            was_failing = result.is_err();
            let delay = if was_failing { SAVE_RETRY_DELAY } else { SAVE_INTERVAL };
            stop.run_until_cancelled(sleep(delay)).await;
        }
    }

    /// Rewrites the file if necessary, and otherwise appends the unsaved series.
    pub(super) async fn save(&self, dir: &Path) -> io::Result<()> {
        // Do not save while learning: after a restart, the partial set would look complete.
        if self.0.lock().learning_ends_at.is_some() {
            return Ok(());
        }

        let path = dir.join(FILE_NAME);
        let state = Arc::clone(&self.0);
        let header = state.lock().known_series.begin_rewrite_if_needed();
        // Lock once per part, so that senders never wait for the disk.
        let mut parts = iter::from_fn(move || state.lock().known_series.take_unsaved_file_part()).peekable();

        let result = match header {
            Some(header) => {
                state_file::replace_atomically_in_parts(&path, iter::once(header).chain(parts)).await
            }
            None if parts.peek().is_some() => {
                state_file::run_on_blocking_thread(&path, |path| append_to_file(&path, parts)).await
            }
            None => Ok(()),
        };
        if result.is_err() {
            self.0.lock().known_series.request_rewrite();
        }
        result
    }
}

fn append_to_file(path: &Path, parts: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    for part in parts {
        file.write_all(&part)?;
    }
    file.sync_data()
}
