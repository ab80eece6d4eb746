//! The deliveries that are set aside, with their reasons.

use std::ops::RangeInclusive;

use rusqlite::{Connection, OptionalExtension, params};

use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::tables::sql::sql;

/// Sets aside the `rows` that are in `state`. Returns their count.
pub(crate) fn mark_set_aside(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
    reason: &str,
) -> Result<usize, rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery SET state = " ASIDE ", reason = ?5 WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4"
    );
    tx.prepare_cached(sql)?
        .execute((link, state, rows.start(), rows.end(), reason))
}

/// Up to `limit` set-aside batches after `after`, oldest first, for one reason or for any.
pub(crate) fn find_set_aside(
    db: &Connection,
    link: LinkRowId,
    reason: Option<&str>,
    after: BatchRowId,
    limit: i64,
) -> Result<Vec<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch FROM delivery WHERE link = ?1 AND state = " ASIDE " AND (?2 IS NULL OR reason = ?2) AND batch > ?3
         ORDER BY batch LIMIT ?4"
    );
    db.prepare_cached(sql)?
        .query_map((link, reason, after, limit), |row| row.get(0))?
        .collect()
}

/// The first set-aside batch after `after`, for one reason or for any.
pub(crate) fn next_set_aside(
    db: &Connection,
    link: LinkRowId,
    reason: Option<&str>,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    Ok(find_set_aside(db, link, reason, after, 1)?.pop())
}

/// The first and the last batch of a link that are set aside for a reason; [`BatchRowId::NONE`] if there is none.
pub(crate) fn id_bounds_for_reason(
    db: &Connection,
    link: LinkRowId,
    reason: &str,
) -> Result<(BatchRowId, BatchRowId), rusqlite::Error> {
    let sql = sql!(
        "SELECT coalesce(min(batch), 0), coalesce(max(batch), 0) FROM delivery
         WHERE link = ?1 AND state = " ASIDE " AND reason = ?2"
    );
    db.prepare_cached(sql)?
        .query_row(params![link, reason], |row| Ok((row.get(0)?, row.get(1)?)))
}

/// The reasons for which batches of a link are set aside.
pub(crate) fn distinct_reasons(db: &Connection, link: LinkRowId) -> Result<Vec<String>, rusqlite::Error> {
    let mut statement =
        db.prepare(sql!("SELECT DISTINCT reason FROM delivery WHERE link = ?1 AND state = " ASIDE))?;
    let reasons = statement.query_map([link], |row| row.get::<_, Option<String>>(0))?;
    reasons.filter_map(Result::transpose).collect()
}

/// The reasons for which batches in `rows` are set aside.
pub(crate) fn reasons_in_range(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Vec<String>, rusqlite::Error> {
    let sql = sql!(
        "SELECT DISTINCT reason FROM delivery
         WHERE link = ?1 AND state = " ASIDE " AND batch BETWEEN ?2 AND ?3 AND reason IS NOT NULL"
    );
    db.prepare_cached(sql)?
        .query_map((link, rows.start(), rows.end()), |row| row.get(0))?
        .collect()
}

/// The batch with the earliest sample among those set aside for `reason`.
pub(crate) fn batch_with_earliest_sample(
    db: &Connection,
    link: LinkRowId,
    reason: &str,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT id FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " ASIDE " AND reason = ?2 ORDER BY timestamp_min, id LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, reason), |row| row.get(0))
        .optional()
}
