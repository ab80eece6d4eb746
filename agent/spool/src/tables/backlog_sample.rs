//! Reads a few rows of a backlog, however long it is.

use std::ops::RangeInclusive;

use forwarder::{TimeRange, WallTime};
use rusqlite::{Connection, OptionalExtension as _};

use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::sql::sql;

/// A queued batch, without its content.
pub(crate) struct SampledBatch {
    pub(crate) id: BatchRowId,
    /// The nodes that it has passed. The first has accepted it.
    pub(crate) hops: Option<String>,
    pub(crate) accepted_at: TimeRange,
    /// In seconds.
    pub(crate) latest_timestamp: i64,
}

#[derive(Clone, Copy)]
pub(crate) enum BacklogEnd {
    Oldest,
    Newest,
}

/// The queued batches at one `end` of `rows`, starting from that end. The copies of a replay are left out.
pub(crate) fn read(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    end: BacklogEnd,
) -> Result<Vec<SampledBatch>, rusqlite::Error> {
    let order = match end {
        BacklogEnd::Oldest => "ASC",
        BacklogEnd::Newest => "DESC",
    };
    let select = sql!(
        "SELECT batch.id, hops, accepted_first_ms, accepted_last_ms, timestamp_max
         FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " WAITING " AND delivery.batch BETWEEN ?2 AND ?3 AND copy_of IS NULL"
    );

    let mut statement = db.prepare_cached(&format!("{select} ORDER BY delivery.batch {order} LIMIT 128"))?;
    let batches = statement.query_map((link, rows.start(), rows.end()), |row| {
        Ok(SampledBatch {
            id: row.get(0)?,
            hops: row.get(1)?,
            accepted_at: TimeRange::from_ms(row.get(2)?, row.get(3)?),
            latest_timestamp: row.get(4)?,
        })
    })?;
    batches.collect()
}

/// The first queued batch among `rows`, and when its last line was accepted.
pub(crate) fn first_accept_time(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<(BatchRowId, WallTime)>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch.id, accepted_last_ms FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " WAITING " AND delivery.batch BETWEEN ?2 AND ?3 ORDER BY delivery.batch LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, rows.start(), rows.end()), |row| Ok((row.get(0)?, WallTime(row.get(1)?))))
        .optional()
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
        match first_accept_time(db, link, &(middle..=high))? {
            // A corrupt page may yield an id outside the range.
            Some((id, accepted_at)) if accepted_at < time => low = id.max(middle).min(high).next(),
            Some((id, _)) => {
                found = Some(id);
                high = middle.previous();
            }
            None => high = middle.previous(),
        }
    }
    Ok(found)
}
