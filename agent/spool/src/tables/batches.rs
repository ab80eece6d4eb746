//! The `batch` table: one narrow row per batch.

use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::batch::count_metrics;
use forwarder::{Epoch, Lane, TimeRange, WallTime};
use rusqlite::{Connection, OptionalExtension, params};

use crate::ids::BatchRowId;
use crate::tables::bodies::{self, BatchBodyReader};
use crate::tables::encoding;
use crate::{BatchTotals, SealedBatch};

/// The columns that identify a row of `batch`.
pub(crate) struct BatchIdentity<'a> {
    pub(crate) identity_id: i64,
    pub(crate) origin: Arc<str>,
    pub(crate) epoch: Epoch,
    pub(crate) seq: u64,
    pub(crate) hops: Option<&'a str>,
    pub(crate) original_id: Option<&'a str>,
    pub(crate) lane: Lane,
}

/// The batch columns needed for the tallies, the loss list and the sequence number records.
pub(crate) struct BatchAccountingColumns {
    pub(crate) identity: i64,
    pub(crate) seq: u64,
    pub(crate) amount: BatchTotals,
    pub(crate) accepted_at: TimeRange,
}

/// Inserts a batch and its body. An inline body is stored in the batch row.
pub(crate) fn insert_batch(
    tx: &Connection,
    id: BatchRowId,
    queue: i64,
    identity: &BatchIdentity<'_>,
    batch: &SealedBatch,
    is_inline: bool,
) -> Result<(), rusqlite::Error> {
    let sql = "INSERT INTO batch (id, queue, identity, seq, lines, raw_bytes, stored_bytes, encoding, checksum,
                           accepted_first_ms, accepted_last_ms, timestamp_min, timestamp_max, hops, part_of, inline)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16)";
    let inline_body = if is_inline { Some(&batch.body[..]) } else { None };

    tx.prepare_cached(sql)?.execute(params![
        id,
        queue,
        identity.identity_id,
        identity.seq,
        batch.lines,
        batch.raw_bytes,
        batch.body.len(),
        encoding::to_column_value(batch.encoding),
        batch.checksum,
        batch.accepted_at.first.0,
        batch.accepted_at.last.0,
        batch.timestamps.earliest,
        batch.timestamps.latest,
        identity.hops,
        identity.original_id,
        inline_body,
    ])?;

    if !is_inline {
        bodies::insert_body(tx, id, &batch.body)?;
    }
    Ok(())
}

pub(crate) fn read_summary(
    db: &Connection,
    id: BatchRowId,
) -> Result<BatchAccountingColumns, rusqlite::Error> {
    let sql = "SELECT identity, lines, stored_bytes, accepted_first_ms, accepted_last_ms, seq FROM batch WHERE id = ?1";
    db.prepare_cached(sql)?.query_row([id], |row| {
        Ok(BatchAccountingColumns {
            amount: BatchTotals { batches: 1, lines: row.get(1)?, bytes: row.get(2)? },
            identity: row.get(0)?,
            accepted_at: TimeRange::from_ms(row.get(3)?, row.get(4)?),
            seq: row.get(5)?,
        })
    })
}

/// The highest batch id, or [`BatchRowId::NONE`].
pub(crate) fn last_batch_id(db: &Connection) -> Result<BatchRowId, rusqlite::Error> {
    let max_id: Option<BatchRowId> = db.query_row("SELECT max(id) FROM batch", [], |row| row.get(0))?;
    Ok(max_id.unwrap_or(BatchRowId::NONE))
}

/// The first batch after `after`.
pub(crate) fn next_batch_id(
    db: &Connection,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = "SELECT id FROM batch WHERE id > ?1 ORDER BY id LIMIT 1";
    db.prepare_cached(sql)?
        .query_row([after], |row| row.get(0))
        .optional()
}

/// The size of a batch.
pub(crate) fn read_batch_totals(db: &Connection, batch: BatchRowId) -> Result<BatchTotals, rusqlite::Error> {
    db.prepare_cached("SELECT 1, lines, stored_bytes FROM batch WHERE id = ?1")?
        .query_row([batch], |row| BatchTotals::from_row(row, 0))
}

/// Recounts the lines in the bodies of `rows` and corrects the `lines` column, which no checksum covers. Skips
/// compacted batches, because a commit must not wait for a block to be decoded.
pub(crate) fn recount_lines(
    db: &Connection,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<(), rusqlite::Error> {
    let sql =
        "SELECT id, encoding, checksum, block, coalesce(bytes, inline) FROM batch LEFT JOIN body USING (id)
         WHERE id BETWEEN ?1 AND ?2 AND block IS NULL";
    let line_counts: Vec<(BatchRowId, Option<u32>)> = db
        .prepare_cached(sql)?
        .query_map([rows.start(), rows.end()], |row| {
            let content = BatchBodyReader::default()
                .read_from_row(db, row)?
                .and_then(|body| body.decode_content());
            Ok((row.get(0)?, content.map(|content| count_metrics(&content))))
        })?
        .collect::<Result<_, _>>()?;

    // The count of a corrupt body is NULL, which matches no row.
    let mut update = db.prepare_cached("UPDATE batch SET lines = ?2 WHERE id = ?1 AND lines <> ?2")?;
    for (id, lines) in line_counts {
        update.execute(params![id, lines])?;
    }
    Ok(())
}

/// Reads the names of `batch.hops`.
pub(crate) fn parse_hops(column: Option<&str>) -> Vec<Arc<str>> {
    let Some(names) = column else { return Vec::new() };
    names.split(',').map(Arc::from).collect()
}

/// Where a batch came from.
pub(crate) struct BatchProvenance {
    /// The comma-separated nodes that it passed through.
    pub(crate) hops: Option<String>,
    /// Its `ORIGIN:EPOCH:SEQ` before any split or replay.
    pub(crate) original_id: String,
}

/// The provenance of the first batch in `rows`.
pub(crate) fn read_provenance(
    db: &Connection,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<BatchProvenance, rusqlite::Error> {
    let sql = "SELECT hops, coalesce(part_of, (
            SELECT origin || ':' || lower(hex(epoch)) || ':' || batch.seq FROM identity WHERE id = batch.identity))
        FROM batch WHERE id BETWEEN ?1 AND ?2 ORDER BY id LIMIT 1";
    db.prepare_cached(sql)?.query_row([rows.start(), rows.end()], |row| {
        Ok(BatchProvenance { hops: row.get(0)?, original_id: row.get(1)? })
    })
}

/// The total lines of `rows`, and when they were accepted.
pub(crate) fn lines_and_period(
    db: &Connection,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<(u32, TimeRange), rusqlite::Error> {
    let sql = "SELECT coalesce(sum(lines), 0), coalesce(min(accepted_first_ms), 0), coalesce(max(accepted_last_ms), 0)
        FROM batch WHERE id BETWEEN ?1 AND ?2";
    db.prepare_cached(sql)?.query_row([rows.start(), rows.end()], |row| {
        let lines = row.get(0)?;
        let accepted_at = TimeRange::from_ms(row.get(1)?, row.get(2)?);
        Ok((lines, accepted_at))
    })
}

/// Records that the content of a batch has moved into `block`, or back into a body.
pub(crate) fn set_body_location(
    tx: &Connection,
    id: BatchRowId,
    bytes: u64,
    checksum: u32,
    block: Option<BatchRowId>,
) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE batch SET stored_bytes = ?2, checksum = ?3, block = ?4 WHERE id = ?1";
    tx.prepare_cached(sql)?.execute((id, bytes, checksum, block))?;
    Ok(())
}

/// Deletes a range of batches and their bodies.
pub(crate) fn delete_range(
    tx: &Connection,
    first: BatchRowId,
    last: BatchRowId,
) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("DELETE FROM batch WHERE id BETWEEN ?1 AND ?2")?
        .execute([first, last])?;
    tx.prepare_cached("DELETE FROM body WHERE id BETWEEN ?1 AND ?2")?
        .execute([first, last])?;
    Ok(())
}

/// When the first line of a batch was accepted.
pub(crate) fn read_first_accept_time(
    db: &Connection,
    batch: Option<BatchRowId>,
) -> Result<Option<WallTime>, rusqlite::Error> {
    let Some(id) = batch else { return Ok(None) };
    let mut statement = db.prepare_cached("SELECT accepted_first_ms FROM batch WHERE id = ?1")?;
    statement.query_row([id], |row| row.get(0).map(WallTime)).optional()
}
