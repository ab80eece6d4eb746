//! A spool's dead letters. They are a debugging aid and must not displace valid metrics, so they are bounded and the
//! oldest are evicted first.

use std::path::Path;

use rusqlite::{Connection, params};

use crate::space::limits::SpoolLimits;
use crate::{NewDeadLetter, SpoolConfig};

/// Maximum number of dead letters.
const ROWS_MAX: i64 = 10_000;
/// Maximum total size, regardless of the spool limit.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// In a spool with links, dead letters may use the spool limit divided by this.
const SHARE: u64 = 8;
/// The divisor for a spool without links, which stores nothing else.
const SHARE_ALONE: u64 = 2;

const INSERT: &str = "INSERT INTO reject (at_ms, input, sender, reason, line) VALUES (?1, ?2, ?3, ?4, ?5)";
const DELETE_OLDEST: &str =
    "DELETE FROM reject WHERE id = (SELECT min(id) FROM reject) RETURNING length(line)";
/// SQLite knows the length of a blob without reading it.
const COUNT: &str = "SELECT count(*), coalesce(sum(length(line)), 0) FROM reject";

/// The count, size and size limit of the dead letters. Each transaction works on a copy, which replaces the original
/// after the commit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeadLetters {
    rows: i64,
    bytes: i64,
    bytes_max: i64,
    /// Dead letters evicted since startup.
    pub(crate) trimmed: u64,
}

impl DeadLetters {
    /// Counts the dead letters in the file. Deletes those beyond the limits, because an earlier
    /// release may have kept more.
    pub(crate) fn count(
        db: &Connection,
        config: &SpoolConfig,
        limits: &SpoolLimits,
    ) -> Result<Self, rusqlite::Error> {
        let (rows, bytes) = db.query_row(COUNT, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let share = if config.links.is_empty() { SHARE_ALONE } else { SHARE };
        let bytes_max = i64::try_from(BYTES_MAX.min(limits.max_size_bytes / share)).unwrap_or(i64::MAX);
        let mut counted = Self { rows, bytes, bytes_max, trimmed: 0 };
        // A command does not know the limits of the topology.
        if !config.is_from_file {
            counted.trim(db)?;
        }
        Ok(counted)
    }

    /// Adopts the copy from a committed transaction. Only the first eviction is logged; the self-metrics count them
    /// all.
    pub(crate) fn committed(&mut self, left: Self, dir: &Path) {
        if self.trimmed == 0 && left.trimmed > 0 {
            tracing::warn!(
                dir = %dir.display(),
                "the dead letter limit was reached; from now on the oldest are deleted"
            );
        }
        *self = left;
    }

    /// Stores `dead_letters`, and deletes the oldest dead letters beyond the limits.
    pub(crate) fn keep(
        &mut self,
        db: &Connection,
        dead_letters: &[NewDeadLetter],
    ) -> Result<(), rusqlite::Error> {
        for dead_letter in dead_letters {
            let line = &dead_letter.line;
            db.prepare_cached(INSERT)?.execute(params![
                dead_letter.at.0,
                dead_letter.from.input.as_str(),
                &*dead_letter.from.peer,
                dead_letter.reason,
                line,
            ])?;
            self.rows += 1;
            self.bytes += i64::try_from(line.len()).unwrap_or(i64::MAX);
        }
        self.trim(db)
    }

    /// Evicts the oldest dead letters beyond the limits. The newest is kept regardless of its size, because it may be a
    /// whole message that was removed from a queue.
    fn trim(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        while self.rows > 1 && (self.rows > ROWS_MAX || self.bytes > self.bytes_max) {
            let bytes: i64 = db.prepare_cached(DELETE_OLDEST)?.query_row([], |row| row.get(0))?;
            self.rows -= 1;
            self.bytes -= bytes;
            self.trimmed += 1;
        }
        Ok(())
    }
}
