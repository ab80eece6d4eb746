//! Notices that the file has lost its latest commits. SQLite ignores a log from its first damaged page on. The rows and
//! the counters of the older state then agree with each other. Only the running agent knows better, or the rest of the log.

use forwarder::Wall;

use crate::spool::file::durable::checkpoint;
use crate::spool::tables::losses;
use crate::spool::tables::tally::NODE;
use crate::spool::{Spool, SpoolError};

impl Spool {
    /// Lists a loss, because the log was damaged before this start.
    pub(in crate::spool) fn note_damaged_log(&mut self, now: Wall) {
        self.maintenance.was_log_damaged = true;
        // After an error, the next tick tries again.
        if self.detect_setback(now).is_ok() {
            // The next start must not find the same damage.
            drop(checkpoint(&self.db, "TRUNCATE"));
        }
    }

    /// Lists a loss if the file has accepted fewer lines than this process has seen. Its size is unknown, because the
    /// links may have delivered these lines.
    pub(in crate::spool) fn detect_setback(&mut self, now: Wall) -> Result<(), SpoolError> {
        let sql = "SELECT coalesce(sum(lines), 0), coalesce(max(reason = 'salvage'), 0) FROM tally
                   WHERE link = ?1 AND reason IN ('accepted', 'salvage')";
        let (lines, are_tallies_damaged): (i64, bool) =
            self.db.prepare_cached(sql)?.query_row([NODE], |row| Ok((row.get(0)?, row.get(1)?)))?;
        if self.maintenance.was_log_damaged || lines < self.maintenance.accepted_lines && !are_tallies_damaged
        {
            losses::add_uncounted(&self.db, now)?;
        }
        self.maintenance.accepted_lines = lines;
        self.maintenance.was_log_damaged = false;
        Ok(())
    }
}
