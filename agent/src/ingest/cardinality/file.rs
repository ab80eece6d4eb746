//! Persists the known series in a file next to the spool, so that they do not count as new after a restart.

use std::fs::File;
use std::io::{self, BufReader, Write as _};
use std::iter;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Reading;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::known::KnownSeries;
use super::{CardinalityTracker, LEARNING};
use crate::state_file;

const FILE: &str = "series.bin";
/// How often new series are saved. A crash loses the series added since the last save.
const SAVED_EVERY: Duration = Duration::from_secs(5);
/// How often the ages of existing series are saved.
const AGES_SAVED_EVERY: Duration = Duration::from_secs(3600);
/// The retry interval after an error.
const RETRY: Duration = Duration::from_secs(60);

impl CardinalityTracker {
    /// Loads the file from `dir`. If it is missing, corrupt or incomplete and the agent `has_accepted` metrics before, starts a
    /// learning period.
    pub(crate) async fn load(&self, dir: &Path, has_accepted: bool, now: Reading) {
        let read = |path| Ok(KnownSeries::read(BufReader::new(File::open(path)?)));
        let known = state_file::on_blocking_thread(&dir.join(FILE), read).await.ok().flatten();
        if known.as_ref().is_none_or(KnownSeries::may_be_incomplete) && has_accepted {
            tracing::info!(file = %dir.join(FILE).display(), "the known-series file is missing, unreadable or incomplete; no series counts as new for 15 minutes");
            self.start_learning(now);
        }
        {
            let mut state = self.0.lock();
            state.known = known.unwrap_or_default();
            state.period_began = now.steady();
        }
        self.tick(now);
    }

    /// Starts a period in which no series counts as new.
    pub(crate) fn start_learning(&self, now: Reading) {
        self.0.lock().learns_until = Some(now.steady() + LEARNING);
    }

    /// Saves changes periodically until `stop`, then one last time. Skips the periodic saves while the spool `is_full`,
    /// because the spool has priority for disk space.
    pub(crate) async fn keep_saving(&self, dir: &Path, is_full: impl Fn() -> bool, stop: CancellationToken) {
        let (mut has_failed, mut renewed_at) = (false, Instant::now());
        loop {
            let is_last = stop.is_cancelled();
            if is_last || renewed_at.elapsed() >= AGES_SAVED_EVERY {
                renewed_at = Instant::now();
                self.0.lock().known.renew_ages();
            }
            let saved = if is_full() && !is_last { Ok(()) } else { self.save(dir).await };
            if let (Err(error), false) = (&saved, has_failed) {
                let file = dir.join(FILE);
                tracing::warn!(file = %file.display(), %error, "cannot save the known series, retrying; some would count as new after a restart");
            }
            if is_last {
                return;
            }
            has_failed = saved.is_err();
            stop.run_until_cancelled(sleep(if has_failed { RETRY } else { SAVED_EVERY })).await;
        }
    }

    pub(super) async fn save(&self, dir: &Path) -> io::Result<()> {
        // Do not save while learning: after a restart, the partial set would look complete.
        if self.0.lock().learns_until.is_some() {
            return Ok(());
        }
        let (path, state) = (dir.join(FILE), Arc::clone(&self.0));
        let head = state.lock().known.begin_file();
        let mut parts = iter::from_fn(move || state.lock().known.take_unsaved()).peekable();
        let saved = match head {
            Some(head) => state_file::replace_in_parts(&path, iter::once(head).chain(parts)).await,
            None if parts.peek().is_some() => {
                state_file::on_blocking_thread(&path, |path| append(&path, parts)).await
            }
            None => Ok(()),
        };
        saved.inspect_err(|_| self.0.lock().known.lose_file())
    }
}

fn append(path: &Path, mut parts: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    let mut file = File::options().append(true).open(path)?;
    parts.try_for_each(|part| file.write_all(&part))?;
    file.sync_data()
}
