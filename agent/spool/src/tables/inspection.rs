//! Queries that verify a file and show its batches to an operator.

use std::io;

use forwarder::remote_write::LineConversionOmissions;
use forwarder::{Epoch, TimeRange};
use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::ids::BatchRowId;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::encoding;
use crate::tables::sql::sql;
use crate::{BatchTotals, GlobalBatchId};

/// A batch that a spool keeps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// Its origin, epoch and sequence number.
    pub global_id: GlobalBatchId,
    /// Its queue.
    pub queue: String,
    /// The nodes that it passed through before this one.
    pub hops: Option<String>,
    /// Its original sequence number, if it was split.
    pub original_id: Option<String>,
    /// The LF-terminated lines, or the reason why they cannot be read.
    pub lines: Result<Vec<u8>, String>,
    /// The remote write data that lines cannot represent.
    pub omitted: LineConversionOmissions,
}

/// Compares the rows with the tallies in a single query, so that both come from one snapshot. 100,000 batches take
/// a second or two.
pub(crate) fn find_tally_mismatches(db: &Connection) -> Result<Vec<String>, rusqlite::Error> {
    let sql = sql!(
        "WITH rows AS (
             SELECT link, CASE state WHEN " WAITING " THEN 'backlog' WHEN " ASIDE " THEN 'aside'
                    WHEN " HELD " THEN 'held' ELSE 'unacknowledged' END AS reason,
                    count(*) AS batches, sum(lines) AS lines, sum(stored_bytes) AS bytes
             FROM delivery JOIN batch ON batch.id = delivery.batch GROUP BY link, state
         ), tallies AS (
             SELECT link, reason, sum(batches) AS batches, sum(lines) AS lines, sum(bytes) AS bytes
             FROM tally WHERE reason IN ('backlog', 'aside', 'held', 'unacknowledged') GROUP BY link, reason
         )
         SELECT name, reason, coalesce(rows.batches, 0), coalesce(rows.lines, 0), coalesce(rows.bytes, 0),
                coalesce(tallies.batches, 0), coalesce(tallies.lines, 0), coalesce(tallies.bytes, 0)
         FROM rows FULL JOIN tallies USING (link, reason) LEFT JOIN link ON link.id = link"
    );
    let mut statement = db.prepare(sql)?;
    let mut rows = statement.query([])?;

    let mut errors = Vec::new();
    while let Some(row) = rows.next()? {
        let row_total = BatchTotals::from_row(row, 2)?;
        let tally_total = BatchTotals::from_row(row, 5)?;
        if row_total != tally_total {
            let link = row
                .get::<_, Option<String>>(0)?
                .unwrap_or_else(|| "unknown".to_owned());
            let account: String = row.get(1)?;
            errors.push(format!(
                "link {link}, {account}: found {row_total}, but the counters show {tally_total}"
            ));
        }
    }
    Ok(errors)
}

/// Checks that everything each link has accepted is delivered, dropped or still in the spool. Skipped during a
/// salvage, when this does not hold.
pub(crate) fn describe_unbalanced_links(db: &Connection) -> Result<Vec<String>, rusqlite::Error> {
    let mut statement = db.prepare(
        "SELECT name, total(lines) FILTER (WHERE reason = 'accepted') AS accepted,
                total(lines) FILTER (WHERE reason NOT IN ('accepted', 'held', 'unacknowledged', 'evicted')) AS rest
         FROM tally JOIN link ON link.id = link WHERE NOT EXISTS (SELECT 1 FROM salvage)
         GROUP BY link.id HAVING accepted <> rest",
    )?;

    let errors = statement.query_map([], |row| {
        let link: String = row.get(0)?;
        let accepted: f64 = row.get(1)?;
        let rest: f64 = row.get(2)?;
        Ok(format!(
            "link {link}: the accepted line count is {accepted}, but delivered, dropped and stored lines add up to {rest}"
        ))
    })?;
    errors.collect()
}

/// Verifies the bodies of up to `limit` batches after `after`. Returns the last id, or `None` at the end.
pub(crate) fn verify_bodies(
    db: &Connection,
    after: BatchRowId,
    limit: usize,
    bodies: &mut BatchBodyReader,
    errors: &mut Vec<String>,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT batch.id, encoding, checksum, block, coalesce(bytes, inline)
         FROM batch LEFT JOIN body ON body.id = batch.id WHERE batch.id > ?1 ORDER BY batch.id LIMIT ?2",
    )?;
    let mut rows = statement.query(params![after, limit])?;

    let mut last = None;
    while let Some(row) = rows.next()? {
        let id: BatchRowId = row.get(0)?;
        if bodies.read_from_row(db, row)?.is_none() {
            errors.push(format!("batch {id}: its data is missing or corrupt"));
        }
        last = Some(id);
    }
    Ok(last)
}

/// The first batch from `first_id` onward whose timestamps overlap `range`.
pub(crate) fn first_batch_overlapping(
    db: &Connection,
    first_id: BatchRowId,
    range: TimeRange,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = "SELECT id FROM batch WHERE id >= ?1 AND timestamp_max >= ?2 AND timestamp_min <= ?3 ORDER BY id LIMIT 1";
    db.prepare_cached(sql)?
        .query_row((first_id, range.first.seconds(), range.last.seconds()), |row| row.get(0))
        .optional()
}

/// Reads a batch without verifying its checksum. `None` if there is no such batch.
pub(crate) fn read_stored_batch(
    db: &Connection,
    id: BatchRowId,
    bodies: &mut BatchBodyReader,
) -> Result<Option<StoredBatch>, rusqlite::Error> {
    let sql = "SELECT queue.name, origin, epoch, seq, raw_bytes, encoding, hops, part_of, coalesce(bytes, inline), block
        FROM batch JOIN queue ON queue.id = batch.queue JOIN identity ON identity.id = batch.identity
        LEFT JOIN body ON body.id = batch.id WHERE batch.id = ?1";
    db.prepare_cached(sql)?
        .query_row([id], |row| stored_batch_from_row(db, id, bodies, row))
        .optional()
}

fn stored_batch_from_row(
    db: &Connection,
    id: BatchRowId,
    bodies: &mut BatchBodyReader,
    row: &Row<'_>,
) -> Result<StoredBatch, rusqlite::Error> {
    let block = row.get(9)?;
    let stored_body = row.get_ref(8)?.as_blob_or_null()?;
    let body = bodies.read_unverified(db, id, block, stored_body)?;

    let invalid_data = || io::Error::from(io::ErrorKind::InvalidData);
    let content = if let Some(body) = &body
        && let Some(encoding) = encoding::detect_encoding(row.get(5)?, body)
    {
        match encoding.zstd_frame(body) {
            Some(frame) => zstd::bulk::decompress(frame, row.get(4)?),
            None => Ok(body.to_vec()),
        }
    } else {
        Err(invalid_data())
    };
    let (lines, omitted) =
        match content.and_then(|content| encoding::content_to_lines(content).ok_or_else(invalid_data)) {
            Ok((lines, omitted)) => (Ok(lines), omitted),
            Err(error) => (Err(error.to_string()), LineConversionOmissions::default()),
        };

    Ok(StoredBatch {
        global_id: GlobalBatchId {
            origin: row.get::<_, String>(1)?.into(),
            epoch: Epoch(row.get(2)?),
            seq: row.get(3)?,
        },
        queue: row.get(0)?,
        hops: row.get(6)?,
        original_id: row.get(7)?,
        lines,
        omitted,
    })
}
