//! Replaces a spool file that is corrupt or was deleted, and detects one that has lost its latest commits.
//!
//! SQLite ignores the WAL from its first corrupt page onward, which rolls the file back to an older but consistent state.
//! Only the running agent's counters or the rest of the WAL reveal such a rollback.

use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::{LogThrottle, WallTime};
use rusqlite::Connection;
use tokio::time::Instant;

use crate::merge::SpoolMerges;
use crate::sqlite::checkpoint;
use crate::store::Store;
use crate::tables::{losses, tally};
use crate::{SpoolError, SpoolOpenError, disk_free_bytes};

/// A second corruption within this time is fatal. A disk that corrupts each new file would otherwise fill up with
/// corrupt files.
const MIN_REPLACEMENT_INTERVAL: Duration = Duration::from_secs(60);

/// Watches over the spool file.
#[derive(Default)]
pub(crate) struct FileRecovery {
    /// When a corrupt file was last replaced.
    pub(crate) replaced_at: Option<WallTime>,
    /// Throttles errors about a deleted file that cannot be recreated.
    recreate_warnings: LogThrottle,
    /// Whether the WAL was corrupt at startup and this is not in the loss list yet.
    was_wal_corrupt: bool,
}

impl FileRecovery {
    /// Switches to a new file. The salvage then copies the readable batches from the corrupt file.
    /// Leases stay valid.
    pub(crate) fn replace_corrupt_file(
        &mut self,
        store: &mut Store,
        now: WallTime,
        cause: rusqlite::Error,
    ) -> Result<(), SpoolError> {
        if self
            .replaced_at
            .is_some_and(|time| now < time + MIN_REPLACEMENT_INTERVAL)
        {
            return Err(SpoolError::Fatal(cause));
        }
        self.replaced_at = Some(now);

        // Held batches are not salvaged.
        for link in store.replays.unfinished_links() {
            store.replays.mark_incomplete(link);
        }

        // SQLite must not have the file open while it is moved.
        store.db = Connection::open_in_memory()?;

        let last_id = store.table_cache.next_id.previous();
        let db = match store.space.file.replace_corrupt_database(now, last_id) {
            Err(error) if error.is_disk_full() => {
                store.space.enter_disk_full_mode(&store.db);
                store.space.file.replace_corrupt_database(now, last_id)?
            }
            result => result?,
        };
        store.switch_database(db)
    }

    /// Recreates the file if it was deleted or replaced while the agent is running. Until then the spool keeps using
    /// the unlinked file, which exists as long as it is open.
    pub(crate) fn recreate_file_if_deleted(
        &mut self,
        store: &mut Store,
        merges: &mut SpoolMerges,
        now: WallTime,
    ) -> Result<(), SpoolError> {
        let lock_result = store.space.file.relock_if_deleted();
        if !store.space.file.is_database_unlinked() {
            return Ok(());
        }

        let path = store.space.file.database_path();
        let copy = match lock_result.and_then(|()| copy_file_if_it_fits(store)) {
            Ok(Some(copy)) => copy,
            Ok(None) => {
                self.log_recreate_failure(store, &path, "the disk is full");
                return Ok(());
            }
            Err(error) => {
                self.log_recreate_failure(store, &path, &error.to_string());
                return Ok(());
            }
        };

        // SQLite must not have the old file open any more.
        store.db = Connection::open_in_memory()?;
        let db = store.space.file.restore_database(&copy, now)?;
        store.switch_database(db)?;
        *merges = SpoolMerges::open(&store.config);

        tracing::error!(
            file = %path.display(),
            "the spool file was deleted or replaced while the agent was running; it has been recreated with all the metrics that it held"
        );
        Ok(())
    }

    fn log_recreate_failure(&mut self, store: &Store, path: &Path, error: &str) {
        if self.recreate_warnings.record_failure(Instant::now(), error).is_none() {
            return;
        }

        tracing::error!(
            file = %path.display(),
            error,
            needed_bytes = store.space.budget.usage.pages_bytes,
            "the spool file was deleted or replaced and cannot be recreated; the agent still has \
             all metrics but will lose them if it stops: free some disk space and keep the agent running"
        );
    }

    /// Records a loss because the WAL was corrupt at startup.
    pub(crate) fn record_wal_corruption(&mut self, store: &mut Store, now: WallTime) {
        self.was_wal_corrupt = true;

        // On error, the next tick retries.
        if self.record_loss_if_rolled_back(store, now).is_ok() {
            // Truncate the WAL, so that the next startup does not report the same corruption.
            drop(checkpoint(&store.db, "TRUNCATE"));
        }
    }

    /// Records a loss if the file counts fewer accepted lines than this process has seen. The size of the loss is
    /// unknown, because the links may have delivered those lines.
    pub(crate) fn record_loss_if_rolled_back(
        &mut self,
        store: &mut Store,
        now: WallTime,
    ) -> Result<(), SpoolError> {
        let (lines, are_tallies_corrupt) = tally::accepted_lines_and_corruption(&store.db)?;
        let is_rolled_back = lines < store.accepted_lines && !are_tallies_corrupt;
        if self.was_wal_corrupt || is_rolled_back {
            losses::record_uncounted_loss(&store.db, now)?;
        }

        store.accepted_lines = lines;
        self.was_wal_corrupt = false;
        Ok(())
    }
}

/// Copies the open database to a new file. Returns `None` if the disk has too little free space.
fn copy_file_if_it_fits(store: &Store) -> Result<Option<PathBuf>, SpoolOpenError> {
    // A copy that does not fit would take a long time and then fail.
    let has_space = disk_free_bytes(&store.config.dir)
        .is_ok_and(|free_bytes| free_bytes > store.space.budget.usage.pages_bytes);
    if !has_space {
        return Ok(None);
    }
    Ok(Some(store.space.file.copy_database(&store.db)?))
}
