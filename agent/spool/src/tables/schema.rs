//! The spool file's tables, the schema version, and small queries that several modules share.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::batch::{BATCH_RAW_BYTES_MAX, Trust, count_metrics, decompress};
use forwarder::remote_write::{is_request, to_lines};
use forwarder::{Batch, Encoding, Epoch, Label, Part, Wall};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension, Row, ffi, params};

use crate::Amount;
use crate::file::durable;
use crate::sqlite::PAGE_BYTES;
use crate::sqlite::optional_time;
use crate::tables::bodies::{Body, BodyReader};
use crate::tables::identities::IdentitySweep;

/// `application_id` of a spool: "PKTB".
pub(crate) const APPLICATION_ID: i32 = 0x504b_5442;
/// The magic number in the `owner` table.
pub(crate) const MAGIC: [u8; 16] = 0xb7f0_4be1_6c1d_4f5e_9a31_d8c7_025f_e6a9_u128.to_be_bytes();
/// The version that this release writes.
pub(crate) const VERSION: i32 = 4;

/// Maximum decoded size of a body. A remote write piece that a consumer stores may have grown, for example through a
/// rule.
pub(crate) const CONTENT_BYTES_MAX: usize = 4 * BATCH_RAW_BYTES_MAX;

/// A delivery that is queued for its link.
pub(crate) const WAITING: i64 = 0;
/// A delivery that is set aside with a reason.
pub(crate) const ASIDE: i64 = 1;
/// A delivery that the next hop has confirmed. The batch is kept for a replay.
pub(crate) const HELD: i64 = 2;

/// Sets the pragmas of the owner's connection. With `synchronous = FULL` a commit survives a power failure. With
/// `NORMAL` it could be lost after its receipt was sent.
pub(crate) fn set_up(db: &mut Connection, log_bytes: u64) -> Result<(), rusqlite::Error> {
    db.pragma_update(None, "journal_mode", "WAL")?;
    db.pragma_update(None, "synchronous", "FULL")?;
    durable::checkpoint_at(db, log_bytes / PAGE_BYTES)?;
    db.pragma_update(None, "journal_size_limit", log_bytes)?;
    db.pragma_update(None, "cache_size", -2048)?;
    // VACUUM rewrites little data here, and the directory for temporary files may be on any disk.
    db.pragma_update(None, "temp_store", "MEMORY")?;
    // Without this setting, SQLite replans most statements whenever a bound value changes.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    db.set_prepared_statement_cache_capacity(128);
    Ok(())
}

pub(crate) const INSERT_BATCH: &str = "
    INSERT INTO batch (id, queue, identity, seq, lines, raw_bytes, stored_bytes, encoding, checksum,
                       accepted_first_ms, accepted_last_ms, timestamp_min, timestamp_max, hops, part_of, inline)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16)";
pub(crate) const INSERT_BODY: &str = "INSERT INTO body (id, bytes) VALUES (?1, ?2)";
pub(crate) const INSERT_DELIVERY: &str =
    "INSERT INTO delivery (link, state, batch, reason) VALUES (?1, ?2, ?3, ?4)";
pub(crate) const DELETE_DELIVERY: &str = "DELETE FROM delivery WHERE link = ?1 AND state = ?2 AND batch = ?3";
/// Reads the batch columns needed for the tallies, the loss list and the sequence number records.
pub(crate) const READ_BATCH: &str =
    "SELECT identity, lines, stored_bytes, accepted_first_ms, accepted_last_ms, seq FROM batch WHERE id = ?1";

/// Lists a link's deliveries within a range of batches, for the tallies and the sequence number records.
pub(crate) const LIST_DELIVERIES: &str = "
    SELECT batch.identity, batch.seq, batch.lines, batch.stored_bytes, batch.accepted_first_ms
    FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
    WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
    ORDER BY delivery.batch";
pub(crate) const DELETE_DELIVERIES: &str =
    "DELETE FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4";
/// Holds the batches that [`DELETE_DELIVERIES`] would delete, stamped with the link's last confirmation time.
pub(crate) const HOLD_DELIVERIES: &str = "
    UPDATE delivery
    SET state = 2, reason = iif(state = 0, reason, NULL),
        confirmed_ms = coalesce((SELECT confirmed_ms FROM link WHERE id = ?1), 0)
    WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4";
pub(crate) const SET_ASIDE: &str =
    "UPDATE delivery SET state = 1, reason = ?5 WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4";
/// The set-aside batches of a link after a given one, oldest first, for one reason or for any.
pub(crate) const FIND_SET_ASIDE: &str = "
    SELECT batch FROM delivery WHERE link = ?1 AND state = 1 AND (?2 IS NULL OR reason = ?2) AND batch > ?3
    ORDER BY batch LIMIT ?4";

/// Updates a link's last confirmation time. Updates are throttled because each writes a page, and only `hold` needs
/// one-second resolution.
pub(crate) const NOTE_CONFIRMED: &str = "UPDATE link SET confirmed_ms = ?2 WHERE id = ?1 AND abs(?2 - coalesce(confirmed_ms, 0)) >= iif(hold_ms > 0, 1000, 3000)";

/// Selects a link's deliveries within a range of batches, oldest first. The leading columns match
/// [`BodyReader::of_row`].
pub(crate) const LEASE: &str = "
    SELECT batch.id, batch.encoding, batch.checksum, batch.block, coalesce(body.bytes, batch.inline),
           batch.identity, batch.seq, batch.lines, batch.accepted_first_ms, batch.accepted_last_ms, batch.hops
    FROM delivery JOIN batch ON batch.id = delivery.batch LEFT JOIN body ON body.id = delivery.batch
    WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
        AND coalesce(body.id, batch.block, batch.inline) IS NOT NULL
    ORDER BY delivery.batch";

/// Reads a row of [`LEASE`]. Returns the id, and the batch unless its body is corrupt.
pub(crate) fn read_batch(
    row: &Row<'_>,
    names: &mut Names,
    bodies: &mut BodyReader,
    db: &Connection,
) -> Result<(i64, Option<Batch>), rusqlite::Error> {
    let id = row.get(0)?;
    let identity = names.identity(db, row.get(5)?)?;
    let Some(Body { bytes, encoding, raw_bytes }) = bodies.of_row(db, row)? else { return Ok((id, None)) };
    let hops = hops(row.get_ref(10)?.as_str_or_null()?);
    let part = Part { seq: row.get(6)?, lines: row.get(7)?, raw_bytes, body: bytes, plain: None };
    let label = Label { hops, ..Label::new(identity.origin, identity.epoch) };
    let accepted_ms = row.get(8)?..=row.get(9)?;
    Ok((id, Some(Batch { label: Some(label), encoding, parts: vec![part], accepted_ms })))
}

/// Recounts the lines in the bodies of `rows` and corrects the `lines` column, which no checksum covers. Skips
/// compacted batches, because a commit must not wait for a block to be decoded.
pub(crate) fn recount_lines(db: &Connection, rows: &RangeInclusive<i64>) -> Result<(), rusqlite::Error> {
    let sql =
        "SELECT id, encoding, checksum, block, coalesce(bytes, inline) FROM batch LEFT JOIN body USING (id)
               WHERE id BETWEEN ?1 AND ?2 AND block IS NULL";
    let count = |row: &Row<'_>| {
        let content = BodyReader::default().of_row(db, row)?.and_then(|body| body.content());
        Ok((row.get(0)?, content.map(|content| count_metrics(&content))))
    };
    let counted: Vec<(i64, Option<u32>)> =
        db.prepare_cached(sql)?.query_map([rows.start(), rows.end()], count)?.collect::<Result<_, _>>()?;
    let mut correct = db.prepare_cached("UPDATE batch SET lines = ?2 WHERE id = ?1 AND lines <> ?2")?;
    counted.into_iter().try_for_each(|(id, lines)| correct.execute(params![id, lines]).map(drop))
}

/// The content of `body`; `None` if it cannot be decoded.
pub(crate) fn decode(body: &[u8], encoding: Encoding) -> Option<Vec<u8>> {
    match encoding.frame(body) {
        None => Some(body.to_vec()),
        Some(frame) => {
            let stated =
                zstd::zstd_safe::get_frame_content_size(frame).ok()?.and_then(|it| it.try_into().ok());
            let mut content = Vec::with_capacity(CONTENT_BYTES_MAX.min(stated.unwrap_or(usize::MAX)));
            decompress(frame, Trust::Unchecked, &mut content).ok().map(|_| content)
        }
    }
}

/// Converts a batch's decoded `content` to lines. `None` if it is a corrupt piece of a remote write request.
pub(crate) fn lines(content: Vec<u8>) -> Option<Vec<u8>> {
    if is_request(&content) { to_lines(&content).ok().map(|(lines, _)| lines) } else { Some(content) }
}

/// Reads the names of `batch.hops`.
pub(crate) fn hops(column: Option<&str>) -> Vec<Arc<str>> {
    column.iter().flat_map(|hops| hops.split(',')).map(Arc::from).collect()
}

/// The last batch that is queued for a link, or 0.
pub(crate) fn last_waiting(db: &Connection, link: i64) -> Result<i64, rusqlite::Error> {
    let sql = "SELECT max(batch) FROM delivery WHERE link = ?1 AND state = ?2";
    Ok(db.query_row(sql, params![link, WAITING], |row| row.get::<_, Option<i64>>(0))?.unwrap_or(0))
}

/// The highest batch id, or 0.
pub(crate) fn last_batch(db: &Connection) -> Result<i64, rusqlite::Error> {
    Ok(db.query_row("SELECT max(id) FROM batch", [], |row| row.get::<_, Option<i64>>(0))?.unwrap_or(0))
}

/// The first batch after `after`.
pub(crate) fn next_batch(db: &Connection, after: i64) -> Result<Option<i64>, rusqlite::Error> {
    let sql = "SELECT id FROM batch WHERE id > ?1 ORDER BY id LIMIT 1";
    db.prepare_cached(sql)?.query_row([after], |row| row.get(0)).optional()
}

/// The first batch after `after` that is queued for `link`.
pub(crate) fn next_waiting(db: &Connection, link: i64, after: i64) -> Result<Option<i64>, rusqlite::Error> {
    let sql =
        "SELECT batch FROM delivery WHERE link = ?1 AND state = 0 AND batch > ?2 ORDER BY batch LIMIT 1";
    db.prepare_cached(sql)?.query_row([link, after], |row| row.get(0)).optional()
}

/// Records that the clock jumped after batch `last`.
pub(crate) fn note_clock_jump(db: &Connection, last: i64) -> Result<(), rusqlite::Error> {
    db.execute("UPDATE owner SET clock_jump = ?1", [last]).map(drop)
}

/// Clamps the clock jump marker to the existing batches, because ids are reused after an empty spool is opened.
pub(crate) fn bound_clock_jump(db: &Connection, last: i64) -> Result<(), rusqlite::Error> {
    db.execute("UPDATE owner SET clock_jump = min(clock_jump, ?1)", [last]).map(drop)
}

/// The size of a batch.
pub(crate) fn amount_of(db: &Connection, batch: i64) -> Result<Amount, rusqlite::Error> {
    db.prepare_cached("SELECT 1, lines, stored_bytes FROM batch WHERE id = ?1")?
        .query_row([batch], |row| Amount::read(row, 0))
}

/// The first and the last batch of a link that are set aside for a reason; 0 if there is none.
pub(crate) fn set_aside_bounds(
    db: &Connection,
    link: i64,
    reason: &str,
) -> Result<(i64, i64), rusqlite::Error> {
    let sql = "SELECT coalesce(min(batch), 0), coalesce(max(batch), 0) FROM delivery
               WHERE link = ?1 AND state = 1 AND reason = ?2";
    db.prepare_cached(sql)?.query_row(params![link, reason], |row| Ok((row.get(0)?, row.get(1)?)))
}

/// The reasons for which batches of a link are set aside.
pub(crate) fn set_aside_reasons(db: &Connection, link: i64) -> Result<Vec<String>, rusqlite::Error> {
    let mut reasons = db.prepare("SELECT DISTINCT reason FROM delivery WHERE link = ?1 AND state = 1")?;
    reasons.query_map([link], |row| row.get::<_, Option<String>>(0))?.filter_map(Result::transpose).collect()
}

/// The error for corruption that SQLite has not detected.
pub(crate) fn corrupt(cause: &str) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), Some(cause.to_owned()))
}

/// A row of the table `link`.
pub(crate) struct StoredLink {
    pub(crate) row: i64,
    pub(crate) name: String,
    pub(crate) queue: String,
    /// Whether the link is in the topology.
    pub(crate) is_declared: bool,
    pub(crate) confirmed_at: Option<Wall>,
}

/// Every link in the file, in the order in which they were first declared.
pub(crate) fn links(db: &Connection) -> Result<Vec<StoredLink>, rusqlite::Error> {
    let mut links =
        db.prepare_cached("SELECT id, name, queue, declared, confirmed_ms FROM link ORDER BY id")?;
    let link = |it: &Row<'_>| {
        Ok(StoredLink {
            row: it.get(0)?,
            name: it.get(1)?,
            queue: it.get(2)?,
            is_declared: it.get(3)?,
            confirmed_at: optional_time(it, 4)?,
        })
    };
    links.query_map([], link)?.collect()
}

/// The row of the named link, if any.
pub(crate) fn link_of_name(db: &Connection, name: &str) -> Result<Option<i64>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link WHERE name = ?1")?.query_row([name], |row| row.get(0)).optional()
}

/// The number of pages in the file, and how many of them are free.
pub(crate) fn page_counts(db: &Connection) -> Result<(u64, u64), rusqlite::Error> {
    let count = |pragma| db.prepare_cached(pragma)?.query_row([], |row| row.get(0));
    Ok((count("PRAGMA page_count")?, count("PRAGMA freelist_count")?))
}

/// The rows of all links in the file, configured or not.
pub(crate) fn link_rows(db: &Connection) -> Result<Vec<i64>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link ORDER BY id")?.query_map([], |row| row.get(0))?.collect()
}

/// The row of `queue` for `name`. It is created if there is none.
fn queue_row(db: &Connection, name: &str) -> Result<i64, rusqlite::Error> {
    db.execute("INSERT INTO queue (name) VALUES (?1) ON CONFLICT (name) DO NOTHING", [name])?;
    db.query_row("SELECT id FROM queue WHERE name = ?1", [name], |row| row.get(0))
}

/// The origin and epoch in a row of `identity`.
#[derive(Debug, Clone)]
pub(crate) struct OriginEpoch {
    pub(crate) origin: Arc<str>,
    pub(crate) epoch: Epoch,
}

/// The rows of `queue` and `identity` that `batch` refers to.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The rows of the queues, in the order of the configuration.
    pub(crate) queues: Vec<i64>,
    /// The rows for this node's current epochs, one per sequence. Never empty.
    pub(crate) own: Vec<i64>,
    known: HashMap<i64, OriginEpoch>,
    sweep: IdentitySweep,
}

impl Names {
    /// Stores the new `epochs` of `node`, and deletes epochs that no batch refers to. Every startup generates new
    /// epochs, so no sequence number is reused, even if a spool is restored from a copy or two hosts have the same
    /// name.
    pub(crate) fn start<'a>(
        db: &Connection,
        queues: impl Iterator<Item = &'a str>,
        node: &str,
        epochs: impl Iterator<Item = Epoch>,
    ) -> Result<Self, rusqlite::Error> {
        let queues = queues.map(|queue| queue_row(db, queue)).collect::<Result<_, _>>()?;
        // Finding the epochs that a backlog refers to is slow, so `Self::sweep` handles that case later.
        db.execute(
            "DELETE FROM identity WHERE NOT EXISTS (SELECT 1 FROM batch) AND NOT EXISTS (SELECT 1 FROM salvage)",
            [],
        )?;
        db.execute("UPDATE owner SET node = ?1 WHERE node <> ?1", [node])?;
        // The rows exist already if a corrupt file was replaced while the agent ran.
        let own = epochs.map(|epoch| Self::row_of(db, node, epoch)).collect::<Result<_, _>>()?;
        Ok(Self { queues, own, known: HashMap::new(), sweep: IdentitySweep::default() })
    }

    /// Runs one step of deleting the identities that no batch refers to.
    pub(crate) fn sweep(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        if self.sweep.step(db, self.own[0])? {
            // Clear the cache, because new identities reuse the deleted ids.
            self.known = HashMap::new();
        }
        Ok(())
    }

    /// Finds or creates the `identity` row for an origin and epoch. The result is not cached, because the transaction
    /// that creates it may fail.
    pub(crate) fn row_of(db: &Connection, origin: &str, epoch: Epoch) -> Result<i64, rusqlite::Error> {
        let find = "SELECT id FROM identity WHERE origin = ?1 AND epoch = ?2";
        let found =
            db.prepare_cached(find)?.query_row(params![origin, epoch.0], |row| row.get(0)).optional()?;
        if let Some(row) = found {
            return Ok(row);
        }
        db.execute("INSERT INTO identity (origin, epoch) VALUES (?1, ?2)", params![origin, epoch.0])?;
        Ok(db.last_insert_rowid())
    }

    /// The origin and the epoch of a row of `identity`.
    pub(crate) fn identity(&mut self, db: &Connection, row: i64) -> Result<OriginEpoch, rusqlite::Error> {
        if let Some(known) = self.known.get(&row) {
            return Ok(known.clone());
        }
        let identity = db.query_row("SELECT origin, epoch FROM identity WHERE id = ?1", [row], |found| {
            Ok(OriginEpoch { origin: found.get::<_, String>(0)?.into(), epoch: Epoch(found.get(1)?) })
        })?;
        self.known.insert(row, identity.clone());
        Ok(identity)
    }
}

/// The value of `batch.encoding` for an encoding.
pub(crate) fn encoding_to_row(encoding: Encoding) -> i64 {
    match encoding {
        Encoding::Plain => 0,
        Encoding::Zstd => 1,
        Encoding::Request => 2,
    }
}

/// The encoding of `body`, or `None` if this release does not support the `batch.encoding` value in `column`. The
/// encoding is detected from the body, because the column has no checksum.
pub(crate) fn encoding_of_row(column: i64, body: &[u8]) -> Option<Encoding> {
    matches!(column, 0..=2).then(|| Encoding::of(body))
}
