//! Starts a salvage by copying the small tables of the corrupt file into its replacement.

use forwarder::{TimeRange, WallTime};
use rusqlite::types::Value;
use rusqlite::{Connection, params};

use crate::DeletedUnackedMetrics;
use crate::ids::LinkRowId;
use crate::sqlite::{is_constraint_violation, query_all_rows};
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::seen::SeqRecordStore;
use crate::tables::sql::sql;
use crate::tables::{links, losses, migration, owner};

/// Limit on the dead letters to copy, newest first, so that they do not delay the metrics.
const MAX_DEAD_LETTER_BYTES: usize = 8 * 1024 * 1024;

/// This omits `purged_ms`, which the view of an older format computes from other tables.
const LINK_COLUMNS: &str = "id, name, queue, confirmed_ms, declared, patterns, hold_ms, inherited";
/// Reads the queues from their name index.
const QUEUES_FROM_INDEX_SQL: &str =
    "SELECT id, name FROM queue INDEXED BY sqlite_autoindex_queue_1 ORDER BY name";
/// Reads the links from their name index, and infers each link's queue from its batches.
const LINKS_FROM_INDEX_SQL: &str = "
    SELECT id, name, 1 AS declared, coalesce((
        SELECT queue.name FROM main.delivery CROSS JOIN batch ON batch.id = delivery.batch CROSS JOIN queue ON queue.id = batch.queue
        WHERE delivery.link = link.id), '') AS queue
    FROM main.link INDEXED BY sqlite_autoindex_link_1 ORDER BY name";

/// Copies the readable rows. `has_all_rows` is whether the `batch` table of `corrupt_db` was intact.
pub(crate) fn copy_readable_rows(
    corrupt_db: &Connection,
    tx: &Connection,
    has_all_rows: bool,
    now: WallTime,
) -> Result<(), rusqlite::Error> {
    for (table, columns, index_sql) in
        [("queue", "*", QUEUES_FROM_INDEX_SQL), ("link", LINK_COLUMNS, LINKS_FROM_INDEX_SQL)]
    {
        let table_sql = format!("SELECT {columns} FROM {table} ORDER BY id");
        let is_complete = copy_table(corrupt_db, tx, &table_sql, table, usize::MAX)?;
        if !is_complete {
            copy_table(corrupt_db, tx, index_sql, table, usize::MAX)?;
        }
    }
    for table in ["identity", "lost", "outage", "salvage"] {
        copy_whole_table(corrupt_db, tx, table)?;
    }
    copy_bucket_fragments(corrupt_db, tx)?;
    if let Ok(last) = owner::clock_jump_marker(corrupt_db) {
        owner::record_clock_jump(tx, last)?;
    }

    let has_all_records = copy_seq_records(corrupt_db, tx)?;
    if !has_all_records {
        SeqRecordStore::mark_all_incomplete(tx)?;
    }

    let has_all_tallies = copy_tallies(corrupt_db, tx)?;
    let has_all_losses = copy_whole_table(corrupt_db, tx, "loss")?;
    if !has_all_losses {
        losses::restore_losses_from_tallies(tx)?;
    }
    // Either the batch rows or the tallies are enough to count the lost lines.
    if !has_all_rows && !has_all_tallies {
        losses::record_uncounted_loss(tx, now)?;
    }

    copy_table(corrupt_db, tx, "SELECT * FROM reject ORDER BY id DESC", "reject", MAX_DEAD_LETTER_BYTES)?;

    // Held batches are not copied.
    tx.execute("UPDATE link SET purged_ms = ?1", [now.0])?;
    record_unverified_metrics(tx, now)?;

    // The salvage recounts the undelivered batches as it copies them. Unacknowledged batches return to the backlog, so
    // they count as accepted again.
    tx.execute_batch(
        "INSERT OR REPLACE INTO tally
             SELECT link, origin, 'accepted', sum(batches), sum(lines), sum(bytes) FROM tally
             WHERE reason IN ('accepted', 'unacknowledged') GROUP BY link, origin;
         INSERT OR REPLACE INTO tally
             SELECT link, origin, 'salvage', sum(batches), sum(lines), sum(bytes) FROM tally
             WHERE reason IN ('backlog', 'aside', 'unacknowledged', 'salvage') GROUP BY link, origin;
         DELETE FROM tally WHERE reason IN ('backlog', 'aside', 'held', 'unacknowledged');",
    )
}

/// Copies the fragments on both sides of a corrupt page. The tallies show later how many points are missing.
fn copy_bucket_fragments(corrupt_db: &Connection, tx: &Connection) -> Result<(), rusqlite::Error> {
    let is_complete = copy_whole_table(corrupt_db, tx, "bucket")?;
    if !is_complete {
        copy_table(corrupt_db, tx, "SELECT * FROM bucket ORDER BY id DESC", "bucket", usize::MAX)?;
    }
    Ok(())
}

/// Lists the undelivered metrics that the salvage cannot account for, because their tallies have no origin: evicted
/// messages, and the unacknowledged batches of format 4.
fn record_unverified_metrics(tx: &Connection, now: WallTime) -> Result<(), rusqlite::Error> {
    let sql = "DELETE FROM tally WHERE origin = '' AND reason IN ('evicted', 'unacknowledged', 'unacknowledged_offset')
        RETURNING link, lines";
    for (link, lines) in query_all_rows(tx, sql, [])? {
        if lines > 0 {
            let accepted_at = TimeRange { first: WallTime::EPOCH, last: now };
            losses::record_unverified(
                tx,
                link,
                DeletedUnackedMetrics { lines, accepted_at, deleted_at: now },
            )?;
        }
    }
    Ok(())
}

/// Copies the sequence number records. Returns false if some are lost. Lost checksums are ignored, because they only
/// let duplicates through.
fn copy_seq_records(corrupt_db: &Connection, tx: &Connection) -> Result<bool, rusqlite::Error> {
    if let Some(is_complete) = migration::copy_v1_seq_records(corrupt_db, tx)? {
        return Ok(is_complete);
    }

    copy_whole_table(corrupt_db, tx, "content")?;
    let has_all_records = copy_whole_table(corrupt_db, tx, "seen")?;
    let has_all_evictions = copy_whole_table(corrupt_db, tx, "forgotten")?;
    let had_invalid_rows = SeqRecordStore::delete_invalid_rows(tx)?;
    Ok(has_all_records && has_all_evictions && !had_invalid_rows)
}

/// Copies the tallies. Returns whether all of them could be read.
fn copy_tallies(corrupt_db: &Connection, tx: &Connection) -> Result<bool, rusqlite::Error> {
    let is_complete = copy_table(corrupt_db, tx, "SELECT * FROM main.tally", "tally", usize::MAX)?;
    if is_complete {
        return Ok(true);
    }

    // The copy stopped at an unreadable row, so the last link and origin may have only some of their counters. Discard
    // them: with `accepted` but without `delivered`, everything that was ever accepted would count as lost.
    tx.execute(
        "DELETE FROM tally WHERE (link, origin) =
         (SELECT link, origin FROM tally ORDER BY link DESC, origin DESC LIMIT 1)",
        [],
    )?;

    // This empty node account flags the tallies as corrupt until the salvage finishes.
    tx.execute(
        "INSERT OR REPLACE INTO tally VALUES (?1, ?2, 'salvage', 0, 0, 0)",
        params![LinkRowId::NODE, UNKNOWN_ORIGIN],
    )?;

    // A renamed link takes over a backlog before it is copied, so the tallies must show that there is one.
    for link in links::all_ids(tx)? {
        let sql = sql!("SELECT 1 FROM delivery WHERE link = ?1 AND state IN " UNDELIVERED);
        let may_have_backlog = corrupt_db
            .prepare_cached(sql)
            .and_then(|mut statement| statement.exists([link]))
            .unwrap_or(true);
        if may_have_backlog {
            tx.execute(
                "INSERT OR REPLACE INTO tally VALUES (?1, ?2, 'salvage', 1, 0, 0)",
                params![link, UNKNOWN_ORIGIN],
            )?;
        }
    }
    Ok(false)
}

/// Copies all columns of `table`, without a size limit. Returns false if a row could not be read.
fn copy_whole_table(corrupt_db: &Connection, tx: &Connection, table: &str) -> Result<bool, rusqlite::Error> {
    copy_table(corrupt_db, tx, &format!("SELECT * FROM {table}"), table, usize::MAX)
}

/// Copies the rows of a table up to the first one that cannot be read. Stops after about `max_bytes` bytes of
/// blobs. Returns false if a row could not be read.
fn copy_table(
    corrupt_db: &Connection,
    tx: &Connection,
    select: &str,
    table: &str,
    max_bytes: usize,
) -> Result<bool, rusqlite::Error> {
    let Ok(mut statement) = corrupt_db.prepare(select) else {
        return Ok(false);
    };
    let columns = statement.column_count();
    let placeholders = vec!["?"; columns].join(", ");
    let names = statement.column_names().collect::<Vec<_>>().join(", ");
    let mut insert =
        tx.prepare(&format!("INSERT OR IGNORE INTO {table} ({names}) VALUES ({placeholders})"))?;

    let Ok(mut rows) = statement.query([]) else {
        return Ok(false);
    };
    let mut blob_bytes = 0;
    loop {
        let row = match rows.next() {
            Ok(Some(row)) => row,
            Ok(None) => return Ok(true),
            Err(_) => return Ok(false),
        };
        let Ok(values) = (0..columns)
            .map(|column| row.get(column))
            .collect::<Result<Vec<Value>, _>>()
        else {
            continue;
        };

        for value in &values {
            if let Value::Blob(blob) = value {
                blob_bytes += blob.len();
            }
        }
        if blob_bytes > max_bytes {
            return Ok(true);
        }

        // A row that violates a constraint is corrupt, and is skipped.
        if let Err(error) = insert.execute(rusqlite::params_from_iter(values))
            && !is_constraint_violation(&error)
        {
            return Err(error);
        }
    }
}
