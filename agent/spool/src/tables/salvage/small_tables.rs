//! Starts a salvage by copying the small tables of the corrupt file into its replacement.

use forwarder::{Period, Wall};
use rusqlite::types::Value;
use rusqlite::{Connection, params};

use crate::UnverifiedMetrics;
use crate::ids::LinkId;
use crate::sqlite::{all_rows, is_nonsense};
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::seen::SeenBatches;
use crate::tables::sql::sql;
use crate::tables::{links, losses, migration};

/// Limit on the dead letters to copy, newest first, so that they do not delay the metrics.
const REJECTS_BYTES_MAX: usize = 8 * 1024 * 1024;

/// This omits `purged_ms`, which the view of an older format computes from other tables.
const LINK_COLUMNS: &str = "id, name, queue, confirmed_ms, declared, patterns, hold_ms, inherited";
/// Reads the queues from their name index.
const QUEUES_OF_INDEX: &str = "SELECT id, name FROM queue INDEXED BY sqlite_autoindex_queue_1 ORDER BY name";
/// Reads the links from their name index, and infers each link's queue from its batches.
const LINKS_OF_INDEX: &str = "
    SELECT id, name, 1 AS declared, coalesce((
        SELECT queue.name FROM main.delivery CROSS JOIN batch ON batch.id = delivery.batch CROSS JOIN queue ON queue.id = batch.queue
        WHERE delivery.link = link.id), '') AS queue
    FROM main.link INDEXED BY sqlite_autoindex_link_1 ORDER BY name";

/// Copies the readable rows. `has_all_rows` is whether the `batch` table of `from` was intact.
pub(crate) fn copy(
    from: &Connection,
    tx: &Connection,
    has_all_rows: bool,
    now: Wall,
) -> Result<(), rusqlite::Error> {
    for (table, columns, of_index) in
        [("queue", "*", QUEUES_OF_INDEX), ("link", LINK_COLUMNS, LINKS_OF_INDEX)]
    {
        if !copy_table(from, tx, &format!("SELECT {columns} FROM {table} ORDER BY id"), table, usize::MAX)? {
            copy_table(from, tx, of_index, table, usize::MAX)?;
        }
    }
    for table in ["identity", "lost", "outage", "salvage"] {
        copy_table(from, tx, &format!("SELECT * FROM {table}"), table, usize::MAX)?;
    }
    if !copy_records(from, tx)? {
        SeenBatches::forget_all(tx)?;
    }
    let has_all_tallies = copy_tallies(from, tx)?;
    if !copy_table(from, tx, "SELECT * FROM loss", "loss", usize::MAX)? {
        losses::restore(tx)?;
    }
    // Either the batch rows or the tallies are enough to count the lost lines.
    if !has_all_rows && !has_all_tallies {
        losses::add_uncounted(tx, now)?;
    }
    copy_table(from, tx, "SELECT * FROM reject ORDER BY id DESC", "reject", REJECTS_BYTES_MAX)?;

    // Held batches are not copied.
    tx.execute("UPDATE link SET purged_ms = ?1", [now.0])?;
    list_unverified(tx, now)?;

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

/// Lists the undelivered metrics that the salvage cannot account for, because their tallies have no origin: evicted
/// messages, and the unacknowledged batches of format 4.
fn list_unverified(tx: &Connection, now: Wall) -> Result<(), rusqlite::Error> {
    let sql = "DELETE FROM tally WHERE origin = '' AND reason IN ('evicted', 'unacknowledged', 'unacknowledged_offset')
        RETURNING link, lines";
    for (link, lines) in all_rows(tx, sql, [])? {
        if lines > 0 {
            let accepted_at = Period { first: Wall::EPOCH, last: now };
            losses::add_unverified(tx, link, UnverifiedMetrics { lines, accepted_at, deleted_at: now })?;
        }
    }
    Ok(())
}

/// Copies the sequence number records. Returns false if some are lost. Lost checksums are ignored, because they only
/// let duplicates through.
fn copy_records(from: &Connection, tx: &Connection) -> Result<bool, rusqlite::Error> {
    if let Some(is_whole) = migration::copy_old_records(from, tx)? {
        return Ok(is_whole);
    }
    let copy = |table| copy_table(from, tx, &format!("SELECT * FROM {table}"), table, usize::MAX);
    copy("content")?;
    Ok(copy("seen")? & copy("forgotten")? & !SeenBatches::delete_nonsense(tx)?)
}

/// Copies the tallies. Returns whether all of them could be read.
fn copy_tallies(from: &Connection, tx: &Connection) -> Result<bool, rusqlite::Error> {
    if copy_table(from, tx, "SELECT * FROM main.tally", "tally", usize::MAX)? {
        return Ok(true);
    }
    // The counters of the last link and origin are incomplete. Without `delivered`, everything that was ever accepted
    // would count as lost.
    tx.execute(
        "DELETE FROM tally WHERE (link, origin) =
         (SELECT link, origin FROM tally ORDER BY link DESC, origin DESC LIMIT 1)",
        [],
    )?;
    // This empty node account flags the tallies as corrupt until the salvage finishes.
    tx.execute(
        "INSERT OR REPLACE INTO tally VALUES (?1, ?2, 'salvage', 0, 0, 0)",
        params![LinkId::NODE, UNKNOWN_ORIGIN],
    )?;
    // A renamed link takes over a backlog before it is copied, so the tallies must show that there is one.
    for link in links::ids(tx)? {
        let sql = sql!("SELECT 1 FROM delivery WHERE link = ?1 AND state IN " UNDELIVERED);
        if from.prepare_cached(sql).and_then(|mut waiting| waiting.exists([link])).unwrap_or(true) {
            tx.execute(
                "INSERT OR REPLACE INTO tally VALUES (?1, ?2, 'salvage', 1, 0, 0)",
                params![link, UNKNOWN_ORIGIN],
            )?;
        }
    }
    Ok(false)
}

/// Copies the rows of a table up to the first one that cannot be read. Stops after about `bytes_max` bytes of
/// blobs. Returns false if a row could not be read.
fn copy_table(
    from: &Connection,
    tx: &Connection,
    select: &str,
    table: &str,
    bytes_max: usize,
) -> Result<bool, rusqlite::Error> {
    let Ok(mut rows) = from.prepare(select) else {
        return Ok(false);
    };
    let columns = rows.column_count();
    let places = vec!["?"; columns].join(", ");
    let names = rows.column_names().collect::<Vec<_>>().join(", ");
    let mut insert = tx.prepare(&format!("INSERT OR IGNORE INTO {table} ({names}) VALUES ({places})"))?;
    let Ok(mut rows) = rows.query([]) else {
        return Ok(false);
    };
    let mut bytes = 0;
    loop {
        let row = match rows.next() {
            Ok(Some(row)) => row,
            Ok(None) => return Ok(true),
            Err(_) => return Ok(false),
        };
        let Ok(values) = (0..columns).map(|column| row.get(column)).collect::<Result<Vec<Value>, _>>() else {
            continue;
        };
        bytes += values
            .iter()
            .map(|value| if let Value::Blob(blob) = value { blob.len() } else { 0 })
            .sum::<usize>();
        if bytes > bytes_max {
            return Ok(true);
        }
        match insert.execute(rusqlite::params_from_iter(values)) {
            Err(error) if !is_nonsense(&error) => return Err(error),
            _ => {}
        }
    }
}
