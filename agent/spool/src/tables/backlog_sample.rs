//! Reads a few rows of a backlog, however long it is.

use std::ops::{Range, RangeInclusive};

use forwarder::WallTime;
use rusqlite::{Connection, OptionalExtension as _};

use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::sql::sql;

/// A queued batch, without its content.
pub(crate) struct SampledBatch {
    pub(crate) id: BatchRowId,
    /// The nodes that it has passed. The first has accepted it.
    pub(crate) hops: Option<String>,
    /// When its last line was accepted.
    pub(crate) accepted_at: WallTime,
}

/// A few queued batches up to `last`, newest first. The copies of a replay are left out.
pub(crate) fn newest_batches(
    db: &Connection,
    link: LinkRowId,
    last: BatchRowId,
) -> Result<Vec<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch FROM delivery WHERE link = ?1 AND state = " WAITING " AND batch <= ?2 AND copy_of IS NULL
         ORDER BY batch DESC LIMIT 128"
    );
    db.prepare_cached(sql)?
        .query_map((link, last), |row| row.get(0))?
        .collect()
}

/// The first queued batch among `rows`.
pub(crate) fn first_batch(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<SampledBatch>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch.id, hops, accepted_last_ms FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " WAITING " AND delivery.batch BETWEEN ?2 AND ?3 ORDER BY delivery.batch LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, rows.start(), rows.end()), |row| {
            Ok(SampledBatch {
                id: row.get(0)?,
                hops: row.get(1)?,
                accepted_at: WallTime(row.get(2)?),
            })
        })
        .optional()
}

/// Up to about `count` queued batches among `rows`, from the first to the last.
pub(crate) fn read_evenly_spaced(
    db: &Connection,
    link: LinkRowId,
    rows: RangeInclusive<BatchRowId>,
    count: i64,
) -> Result<Vec<SampledBatch>, rusqlite::Error> {
    let (mut next, last) = rows.into_inner();
    let mut samples = Vec::new();

    for remaining in (1..=count).rev() {
        let Some(sample) = first_batch(db, link, &(next..=last))? else {
            break;
        };
        let stride = last.0.saturating_sub(sample.id.0) / (remaining - 1).max(1);
        next = BatchRowId(sample.id.0.saturating_add(stride.max(1)));
        samples.push(sample);
    }
    Ok(samples)
}

/// The queued lines among `rows`. It reads each of them.
pub(crate) fn count_lines(
    db: &Connection,
    link: LinkRowId,
    rows: Range<BatchRowId>,
) -> Result<u64, rusqlite::Error> {
    let sql = sql!(
        "SELECT coalesce(sum(abs(lines)), 0) FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " WAITING " AND delivery.batch >= ?2 AND delivery.batch < ?3"
    );
    db.query_row(sql, (link, rows.start, rows.end), |row| row.get(0))
}

/// The first queued batch among `rows` that was accepted at `time` or later, by binary search.
pub(crate) fn first_accepted_since(
    db: &Connection,
    link: LinkRowId,
    rows: RangeInclusive<BatchRowId>,
    time: WallTime,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let (mut low, mut high) = rows.into_inner();
    let mut found = None;

    while low <= high {
        let middle = BatchRowId(low.0.midpoint(high.0));
        match first_batch(db, link, &(middle..=high))? {
            // A corrupt page may yield an id outside the range.
            Some(SampledBatch { id, accepted_at, .. }) if accepted_at < time => {
                low = id.max(middle).min(high).next()
            }
            Some(SampledBatch { id, .. }) => {
                found = Some(id);
                high = middle.previous();
            }
            None => high = middle.previous(),
        }
    }
    Ok(found)
}
