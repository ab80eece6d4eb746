//! Persists the known series in a file next to the spool, so that they do not count as new after a restart.

use std::io;
use std::path::Path;
use std::time::Duration;

use forwarder::Reading;
use tokio::fs::File;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::known::{FILE_BYTES_MAX, KnownSeries, Unsaved};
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
    /// Loads the file from `dir`. If it is missing or corrupt and the agent `has_accepted` metrics before, starts a
    /// learning period.
    pub(crate) async fn load(&self, dir: &Path, has_accepted: bool, now: Reading) {
        let mut bytes = Vec::new();
        let read =
            async { File::open(dir.join(FILE)).await?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).await };
        let known = read.await.ok().and_then(|_| KnownSeries::read(&bytes));
        if known.is_none() && has_accepted {
            tracing::info!(file = %dir.join(FILE).display(), "the known-series file is missing or unreadable; no series counts as new for 15 minutes");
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
        let unsaved = {
            let mut state = self.0.lock();
            // Do not save while learning: after a restart, the partial set would look complete.
            if state.learns_until.is_some() { None } else { state.known.take_unsaved() }
        };
        let path = dir.join(FILE);
        let saved = async {
            match unsaved {
                None => Ok(()),
                Some(Unsaved::End(bytes)) => {
                    write(File::options().append(true).open(&path).await?, &bytes).await
                }
                Some(Unsaved::Whole(bytes)) => state_file::replace(&path, bytes).await,
            }
        };
        let saved = saved.await;
        if saved.is_err() {
            self.0.lock().known.lose_file();
        }
        saved
    }
}

async fn write(mut file: File, bytes: &[u8]) -> io::Result<()> {
    // Tokio copies each write.
    for part in bytes.chunks(64 * 1024) {
        file.write_all(part).await?;
    }
    file.flush().await?;
    file.sync_data().await
}
