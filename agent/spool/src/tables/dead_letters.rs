//! A spool's dead letters. They are a debugging aid and must not displace valid metrics, so they are bounded. The
//! oldest are evicted first, except that a sender with many dead letters does not displace those of the others.
//!
//! Some dead letters are valid lines whose producer has a receipt: those that a reader was not allowed to accept from a
//! queue, and the skipped points of aggregates. Their dead letter is the only copy, so evicting it is a loss.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use forwarder::{TimeRange, WallTime};
use line::{InputKind, RejectionReason};
use rusqlite::{Connection, OptionalExtension as _, Row, params};
use serde::Serialize;

use crate::tables::losses::InputLoss;
use crate::{DropReason, NewDeadLetter, SpoolConfig};

/// Maximum number of dead letters.
const MAX_DEAD_LETTERS: i64 = 10_000;
/// Maximum total size, regardless of the spool limit.
const MAX_DEAD_LETTER_BYTES: u64 = 64 * 1024 * 1024;
/// In a spool with links, dead letters may use the spool limit divided by this.
const SPOOL_LIMIT_DIVISOR: u64 = 8;
/// The divisor for a spool without links, which stores nothing else.
const SPOOL_LIMIT_DIVISOR_WITHOUT_LINKS: u64 = 2;

/// An empty file in the spool directory. Its modification time is the time of the last review.
const REVIEW_FILE: &str = "dead-letters.reviewed";

const INSERT_SQL: &str =
    "INSERT INTO reject (at_ms, input, sender, reason, line) VALUES (?1, ?2, ?3, ?4, ?5)";
/// The condition for a dead letter that is the only copy of valid lines.
macro_rules! is_only_copy_sql {
    () => {
        "(reason = 'not_allowed' AND input IN ('queue', 'collect') OR reason GLOB 'aggregate_*')"
    };
}
/// The sender of a dead letter. For a queue, the column names the message, so all queues count as one sender.
macro_rules! source_sql {
    () => {
        "iif(input IN ('queue', 'collect'), input, sender)"
    };
}

/// Of the 100 oldest dead letters, deletes the first with the most frequent sender and reason, or else the oldest.
const EVICT_ONE_SQL: &str = concat!(
    "DELETE FROM reject WHERE id = coalesce(
        (SELECT min(id) FROM (SELECT id, input, sender, reason FROM reject ORDER BY id LIMIT 100) WHERE NOT ",
    is_only_copy_sql!(),
    " GROUP BY ",
    source_sql!(),
    ", reason HAVING count(*) > 1 ORDER BY count(*) DESC, min(id) LIMIT 1),
        (SELECT min(id) FROM reject))
    RETURNING length(line), at_ms, iif(",
    is_only_copy_sql!(),
    ", line, NULL)"
);
/// The latest dead letter of each sender and reason, for the latest three reasons of each sender.
const LATEST_GROUPS_SQL: &str = concat!(
    "SELECT id, at_ms, input, sender, reason, substr(line, 1, ?2), letters FROM (
        SELECT max(id) AS id, count(*) AS letters,
            row_number() OVER (PARTITION BY source ORDER BY max(id) DESC) AS recency
        FROM (SELECT id, reason, ",
    source_sql!(),
    " AS source FROM reject) GROUP BY source, reason
    ) JOIN reject USING (id) WHERE recency <= 3 ORDER BY id DESC LIMIT ?1"
);
const LATEST_FORBIDDEN_SQL: &str =
    "SELECT max(id) FROM reject WHERE reason = 'not_allowed' AND input IN ('queue', 'collect')";
/// SQLite knows the length of a blob without reading it.
const COUNT_SQL: &str = "SELECT count(*), coalesce(sum(length(line)), 0) FROM reject";

/// The count, size and size limit of the dead letters. Each transaction works on a copy, which replaces the original
/// after the commit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeadLetterStore {
    pub(crate) rows: i64,
    bytes: i64,
    max_bytes: i64,
    /// Dead letters evicted since startup.
    pub(crate) evicted_count: u64,
    /// The id of the latest lines from a queue that were rejected as not allowed.
    pub(crate) last_forbidden_id: Option<i64>,
}

impl DeadLetterStore {
    /// Counts the dead letters in the file. Deletes those beyond the limits, because an earlier
    /// release may have kept more.
    pub(crate) fn load_and_trim(
        db: &Connection,
        config: &SpoolConfig,
        max_size_bytes: u64,
    ) -> Result<Self, rusqlite::Error> {
        let (rows, bytes) = db.query_row(COUNT_SQL, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
        let divisor = if config.links.is_empty() {
            SPOOL_LIMIT_DIVISOR_WITHOUT_LINKS
        } else {
            SPOOL_LIMIT_DIVISOR
        };
        let max_bytes =
            i64::try_from(MAX_DEAD_LETTER_BYTES.min(max_size_bytes / divisor)).unwrap_or(i64::MAX);
        let last_forbidden_id = db.query_row(LATEST_FORBIDDEN_SQL, [], |row| row.get(0))?;
        let mut store = Self { rows, bytes, max_bytes, evicted_count: 0, last_forbidden_id };

        // A command does not know the limits of the topology.
        if !config.is_from_spool_file {
            store.evict_excess(db)?;
        }
        Ok(store)
    }

    /// Adopts the copy from a committed transaction. Only the first eviction is logged; the self-metrics count them
    /// all.
    pub(crate) fn on_commit(&mut self, committed_copy: Self, dir: &Path) {
        if self.evicted_count == 0 && committed_copy.evicted_count > 0 {
            tracing::warn!(
                dir = %dir.display(),
                "the dead letter limit was reached; from now on the oldest are deleted"
            );
        }
        *self = committed_copy;
    }

    /// Stores `dead_letters`, and deletes the oldest dead letters beyond the limits. Returns the resulting loss.
    pub(crate) fn insert(
        &mut self,
        db: &Connection,
        dead_letters: &[NewDeadLetter],
    ) -> Result<Option<InputLoss>, rusqlite::Error> {
        for dead_letter in dead_letters {
            let line = &dead_letter.line;
            db.prepare_cached(INSERT_SQL)?.execute(params![
                dead_letter.rejected_at.0,
                dead_letter.sender.input.as_str(),
                &*dead_letter.sender.peer,
                dead_letter.reason,
                line,
            ])?;
            let is_from_queue = matches!(dead_letter.sender.input, InputKind::Queue | InputKind::Collect);
            if is_from_queue && dead_letter.reason == RejectionReason::NotAllowed.as_str() {
                self.last_forbidden_id = Some(db.last_insert_rowid());
            }

            self.rows += 1;
            self.bytes += i64::try_from(line.len()).unwrap_or(i64::MAX);
        }

        self.evict_excess(db)
    }

    /// Evicts the oldest dead letters beyond the limits. The newest is kept regardless of its size, because it may be a
    /// whole message that was removed from a queue.
    fn evict_excess(&mut self, db: &Connection) -> Result<Option<InputLoss>, rusqlite::Error> {
        let mut loss = None;
        while self.rows > 1 && (self.rows > MAX_DEAD_LETTERS || self.bytes > self.max_bytes) {
            let (bytes, rejected_at, only_copy): (i64, WallTime, Option<Vec<u8>>) = db
                .prepare_cached(EVICT_ONE_SQL)?
                .query_row([], |row| Ok((row.get(0)?, WallTime(row.get(1)?), row.get(2)?)))?;
            self.rows -= 1;
            self.bytes -= bytes;
            self.evicted_count += 1;

            if let Some(lines) = only_copy {
                let arrived_at = TimeRange::from_instant(rejected_at);
                let loss =
                    loss.get_or_insert(InputLoss { reason: DropReason::Refused, lines: 0, arrived_at });
                loss.lines += lines.split(|&byte| byte == b'\n').count() as u64;
                loss.arrived_at = loss.arrived_at.union(arrived_at);
            }
        }
        Ok(loss)
    }
}

/// The latest valid lines from a queue that became a dead letter, which is their only copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForbiddenLines {
    /// When they were rejected.
    pub rejected_at: WallTime,
    /// The sender in their dead letter.
    pub sender: String,
    /// When an operator has last reviewed the dead letters.
    pub reviewed_at: Option<WallTime>,
}

/// Reads the dead letter with this `id` from the spool in `dir`. `None` if it has been evicted.
pub(crate) fn read_forbidden(
    db: &Connection,
    id: i64,
    dir: &Path,
) -> Result<Option<ForbiddenLines>, rusqlite::Error> {
    let modified_at = fs::metadata(dir.join(REVIEW_FILE)).and_then(|file| file.modified());
    let reviewed_at = modified_at
        .ok()
        .map(|time| WallTime::EPOCH + time.duration_since(UNIX_EPOCH).unwrap_or_default());

    db.prepare_cached("SELECT at_ms, sender FROM reject WHERE id = ?1")?
        .query_row([id], |row| {
            Ok(ForbiddenLines {
                rejected_at: WallTime(row.get(0)?),
                sender: row.get(1)?,
                reviewed_at,
            })
        })
        .optional()
}

/// Records that an operator has reviewed the dead letters of the spool in `dir`. They are kept.
pub fn mark_dead_letters_reviewed(dir: &Path, now: WallTime) -> io::Result<()> {
    // Root must not follow a link that the spool's owner has put there.
    let path = dir.join(REVIEW_FILE);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    File::create_new(path)?.set_modified(UNIX_EPOCH + now.since(WallTime::EPOCH))
}

/// A rejected line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeadLetter {
    /// The id. Later letters have higher ids.
    pub id: i64,
    /// When it was rejected.
    pub at_ms: WallTime,
    /// The input that it came through.
    pub input: String,
    /// The peer's address, or the queue's name.
    pub sender: String,
    /// The reason.
    pub reason: String,
    /// The line. Bytes that are not UTF-8 are replaced.
    pub line: String,
    /// The likely cause and its remedy, unless the reason is already a description.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<&'static str>,
}

/// The dead letters with the same sender and reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeadLetterGroup {
    /// The latest of them. A long line is shortened around its fault.
    #[serde(flatten)]
    pub latest: DeadLetter,
    /// How many are stored.
    pub count: i64,
}

/// At most `limit` groups of dead letters, newest first.
pub(crate) fn read_latest_groups(
    db: &Connection,
    limit: usize,
) -> Result<Vec<DeadLetterGroup>, rusqlite::Error> {
    let group_from_row = |row: &Row<'_>| {
        let mut latest = dead_letter_from_row(row)?;
        latest.line = line::rejection_excerpt(&latest.reason, &latest.line);
        Ok(DeadLetterGroup { latest, count: row.get(6)? })
    };

    // A longer dead letter is a whole message.
    db.prepare_cached(LATEST_GROUPS_SQL)?
        .query_map([limit, line::MAX_LINE_BYTES], group_from_row)?
        .collect()
}

/// Up to `limit` dead letters after id `after` that were rejected at `since` or later, oldest first.
pub(crate) fn find_since(
    db: &Connection,
    after: i64,
    since: WallTime,
    limit: usize,
) -> Result<Vec<DeadLetter>, rusqlite::Error> {
    let sql = "SELECT id, at_ms, input, sender, reason, line FROM reject
        WHERE id > ?1 AND at_ms >= ?2 ORDER BY id LIMIT ?3";
    db.prepare_cached(sql)?
        .query_map((after, since.0, limit), dead_letter_from_row)?
        .collect()
}

fn dead_letter_from_row(row: &Row<'_>) -> Result<DeadLetter, rusqlite::Error> {
    let reason: String = row.get(4)?;
    let line = row.get_ref(5)?.as_blob()?;
    Ok(DeadLetter {
        id: row.get(0)?,
        at_ms: WallTime(row.get(1)?),
        input: row.get(2)?,
        sender: row.get(3)?,
        hint: line::rejection_hint(&reason, line),
        reason,
        line: String::from_utf8_lossy(line).into_owned(),
    })
}
