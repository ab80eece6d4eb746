//! Keeps the known series in a file beside the spool, so that they are not new after a restart.

use std::io;
use std::path::Path;
use std::time::Duration;

use forwarder::Reading;
use tokio::fs::{self, File};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::known::{FILE_BYTES_MAX, KnownSeries, Unsaved};
use super::{CardinalityTracker, LEARNING};

const FILE: &str = "series.bin";
/// A crash forgets the series that were new within this time.
const SAVED_EVERY: Duration = Duration::from_secs(5);
/// It forgets for this long that old series have come again.
const AGES_SAVED_EVERY: Duration = Duration::from_secs(3600);
/// The time between two attempts after an error.
const RETRY: Duration = Duration::from_secs(60);

impl CardinalityTracker {
    /// Reads the file in `dir`. If that is missing or damaged, an agent that `has_accepted` metrics before learns its series anew.
    pub(crate) async fn load(&self, dir: &Path, has_accepted: bool, now: Reading) {
        let mut bytes = Vec::new();
        let read =
            async { File::open(dir.join(FILE)).await?.take(FILE_BYTES_MAX).read_to_end(&mut bytes).await };
        let known = read.await.ok().and_then(|_| KnownSeries::read(&bytes));
        if known.is_none() && has_accepted {
            tracing::info!(file = %dir.join(FILE).display(), "the file of the known series is missing or damaged; for 15 minutes no series counts as new");
        }
        {
            let mut state = self.0.lock();
            state.learns_until = (known.is_none() && has_accepted).then(|| now.steady() + LEARNING);
            state.known = known.unwrap_or_default();
            state.period_began = now.steady();
        }
        self.tick(now);
    }

    /// Saves the changes until `stop`, and once more after it. The spool needs the disk more, so it waits while that `is_full`.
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
                tracing::warn!(file = %file.display(), %error, "cannot save the known series, retrying; a restart would count some as new");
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
            // A restart would take a part of the series for all of them.
            if state.learns_until.is_some() { None } else { state.known.take_unsaved() }
        };
        let (path, new) = (dir.join(FILE), dir.join(FILE).with_extension("new"));
        let saved = async {
            match unsaved {
                None => Ok(()),
                Some(Unsaved::End(bytes)) => {
                    write(File::options().append(true).open(&path).await?, &bytes).await
                }
                Some(Unsaved::Whole(bytes)) => {
                    write(File::create(&new).await?, &bytes).await?;
                    fs::rename(&new, &path).await
                }
            }
        };
        let saved = saved.await;
        if saved.is_err() {
            self.0.lock().known.lose_file();
            // There may be none.
            drop(fs::remove_file(&new).await);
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
