//! Detects that the file has lost its latest commits. SQLite ignores the WAL from its first corrupt page onward, which
//! rolls the file back to an older but consistent state. Only the running agent's counters or the rest of the WAL
//! reveal the rollback.

use forwarder::WallTime;

use crate::sqlite::checkpoint;
use crate::tables::{losses, tally};
use crate::{Spool, SpoolError};

impl Spool {
    /// Records a loss because the WAL was corrupt at startup.
    pub(crate) fn record_wal_corruption(&mut self, now: WallTime) {
        self.maintenance.was_wal_corrupt = true;

        // On error, the next tick retries.
        if self.record_loss_if_rolled_back(now).is_ok() {
            // Truncate the WAL, so that the next startup does not report the same corruption.
            drop(checkpoint(&self.db, "TRUNCATE"));
        }
    }

    /// Records a loss if the file counts fewer accepted lines than this process has seen. The size of the loss is
    /// unknown, because the links may have delivered those lines.
    pub(crate) fn record_loss_if_rolled_back(&mut self, now: WallTime) -> Result<(), SpoolError> {
        let (lines, are_tallies_corrupt) = tally::accepted_lines_and_corruption(&self.db)?;
        let is_rolled_back = lines < self.maintenance.accepted_lines && !are_tallies_corrupt;
        if self.maintenance.was_wal_corrupt || is_rolled_back {
            losses::record_uncounted_loss(&self.db, now)?;
        }

        self.maintenance.accepted_lines = lines;
        self.maintenance.was_wal_corrupt = false;
        Ok(())
    }
}
