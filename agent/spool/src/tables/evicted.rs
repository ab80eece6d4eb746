//! The `evicted` table: tombstones for unacknowledged messages whose batches were evicted on overflow. A tombstone
//! stays until the readers acknowledge its message or show that the broker has lost it.

use std::ops::RangeInclusive;

use forwarder::wire::SendSeq;
use forwarder::{TimeRange, WallTime};
use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::DeletedUnackedMetrics;
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::unacknowledged::UnacknowledgedBatch;

/// Adds a tombstone for the `metrics` of one message. `first` is the first of their batches.
pub(crate) fn insert_tombstone(
    tx: &Connection,
    link: LinkRowId,
    first: &UnacknowledgedBatch,
    metrics: DeletedUnackedMetrics,
) -> Result<(), rusqlite::Error> {
    let DeletedUnackedMetrics { lines, accepted_at, deleted_at } = metrics;
    let values = params![
        link,
        first.id,
        first.run_id.0,
        first.send_seq.number,
        lines,
        accepted_at.first.0,
        accepted_at.last.0,
        deleted_at.0
    ];
    tx.prepare_cached("INSERT INTO evicted VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)")?
        .execute(values)?;
    Ok(())
}

/// The first batches of up to `limit` tombstones among `rows`, oldest first.
pub(crate) fn find_tombstones(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    limit: usize,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT batch, run, epoch, number, lane, 0, evicted_ms FROM evicted LEFT JOIN run ON run.id = evicted.run
         WHERE link = ?1 AND batch BETWEEN ?2 AND ?3 ORDER BY batch",
    )?;
    let batches = statement.query_map((link, rows.start(), rows.end()), UnacknowledgedBatch::from_row)?;
    batches.take(limit).collect()
}

/// Deletes and returns the tombstones of message `send_seq`, whose batches were among `rows`.
pub(crate) fn remove_tombstones(
    tx: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    send_seq: SendSeq,
) -> Result<Vec<DeletedUnackedMetrics>, rusqlite::Error> {
    let mut statement = tx.prepare_cached(
        "DELETE FROM evicted
         WHERE link = ?1 AND batch BETWEEN ?2 AND ?3 AND number = ?4 AND (SELECT epoch FROM run WHERE id = run) = ?5
         RETURNING lines, first_ms, last_ms, evicted_ms",
    )?;
    statement
        .query_map((link, rows.start(), rows.end(), send_seq.number, send_seq.run.0), read_metrics)?
        .collect()
}

/// The metrics in all tombstones of `link`, or `None` if it has none.
pub(crate) fn evicted_metrics_for_link(
    db: &Connection,
    link: LinkRowId,
) -> Result<Option<DeletedUnackedMetrics>, rusqlite::Error> {
    let sql = "SELECT sum(lines), min(first_ms), max(last_ms), max(evicted_ms) FROM evicted WHERE link = ?1 GROUP BY link";
    db.prepare_cached(sql)?.query_row([link], read_metrics).optional()
}

/// The [`evicted_metrics_for_link`] of each link that has tombstones.
pub(crate) fn evicted_metrics_per_link(
    db: &Connection,
) -> Result<Vec<DeletedUnackedMetrics>, rusqlite::Error> {
    let sql = "SELECT sum(lines), min(first_ms), max(last_ms), max(evicted_ms) FROM evicted GROUP BY link";
    db.prepare_cached(sql)?.query_map([], read_metrics)?.collect()
}

fn read_metrics(row: &Row<'_>) -> Result<DeletedUnackedMetrics, rusqlite::Error> {
    Ok(DeletedUnackedMetrics {
        lines: row.get(0)?,
        accepted_at: TimeRange::from_ms(row.get(1)?, row.get(2)?),
        deleted_at: WallTime(row.get(3)?),
    })
}
