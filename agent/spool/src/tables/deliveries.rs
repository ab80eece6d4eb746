//! The `delivery` table: the state of each batch per link. `set_aside`, `unacknowledged` and `held` have the queries for
//! those states.

use std::ops::RangeInclusive;

use forwarder::{TimeRange, WallTime};
use rusqlite::{Connection, OptionalExtension, params};

use crate::BatchTotals;
use crate::ids::BatchDeliveryState::{self, Held, Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkRowId};
use crate::sqlite::{self, query_all_rows};
use crate::tables::sql::sql;

/// The batch columns that the tallies and the sequence number records need when a delivery ends.
pub(crate) struct DeliverySeqAndTotals {
    pub(crate) identity: i64,
    pub(crate) seq: u64,
    /// When the first line was accepted.
    pub(crate) first_accepted_at: WallTime,
    pub(crate) amount: BatchTotals,
}

/// A delivery that an operator's change examines.
pub(crate) struct DeliveryToChange {
    pub(crate) link: LinkRowId,
    pub(crate) state: BatchDeliveryState,
    pub(crate) batch: BatchRowId,
    pub(crate) lines: u64,
    pub(crate) accepted_at: TimeRange,
    pub(crate) raw_bytes: u64,
    pub(crate) block: Option<BatchRowId>,
    /// From the next hop's first receipt to the latest delivery. The end is [`WallTime::MAX`] while it is undelivered.
    pub(crate) delivered_at: TimeRange,
    /// When any replay last queued it.
    pub(crate) requeued_at: Option<WallTime>,
    /// When `spool replay` last queued it.
    pub(crate) replayed_at: Option<WallTime>,
    /// The first batch from which a replay has copied its lines.
    pub(crate) copy_of: Option<BatchRowId>,
    /// The space-separated patterns whose lines a replay has copied from it.
    pub(crate) matched_patterns: String,
}

impl DeliveryToChange {
    /// Whether a finished correction has sent it.
    pub(crate) fn is_correction(&self) -> bool {
        self.copy_of == Some(self.batch)
    }
}

/// Adds a delivery. `reason` is why it is set aside.
pub(crate) fn insert_delivery(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    id: BatchRowId,
    reason: Option<&str>,
) -> Result<(), rusqlite::Error> {
    let sql = "INSERT INTO delivery (link, state, batch, reason) VALUES (?1, ?2, ?3, ?4)";
    tx.prepare_cached(sql)?.execute((link, state, id, reason))?;
    Ok(())
}

/// Deletes a delivery. Returns whether it existed.
pub(crate) fn delete_delivery(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    id: BatchRowId,
) -> Result<bool, rusqlite::Error> {
    let sql = "DELETE FROM delivery WHERE link = ?1 AND state = ?2 AND batch = ?3";
    let deleted_rows = tx.prepare_cached(sql)?.execute((link, state, id))?;
    Ok(deleted_rows > 0)
}

/// Deletes the deliveries of `rows` that are in `state`. Returns their count.
pub(crate) fn delete_range(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<usize, rusqlite::Error> {
    let sql = "DELETE FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4";
    tx.prepare_cached(sql)?
        .execute((link, state, rows.start(), rows.end()))
}

/// Calls `visit` with each delivery of `rows` that is in `state`, oldest first.
pub(crate) fn visit_deliveries(
    db: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
    mut visit: impl FnMut(DeliverySeqAndTotals) -> Result<(), rusqlite::Error>,
) -> Result<(), rusqlite::Error> {
    let sql = "SELECT batch.identity, batch.seq, batch.lines, batch.stored_bytes, batch.accepted_first_ms
        FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
        WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
        ORDER BY delivery.batch";
    let mut statement = db.prepare_cached(sql)?;

    let mut results = statement.query((link, state, rows.start(), rows.end()))?;
    while let Some(row) = results.next()? {
        visit(DeliverySeqAndTotals {
            identity: row.get(0)?,
            seq: row.get(1)?,
            first_accepted_at: WallTime(row.get(4)?),
            amount: BatchTotals { batches: 1, lines: row.get(2)?, bytes: row.get(3)? },
        })?;
    }
    Ok(())
}

/// The last batch that is queued for a link, or [`BatchRowId::NONE`].
pub(crate) fn last_queued_batch(db: &Connection, link: LinkRowId) -> Result<BatchRowId, rusqlite::Error> {
    let sql = "SELECT max(batch) FROM delivery WHERE link = ?1 AND state = ?2";
    let max_id: Option<BatchRowId> = db.query_row(sql, params![link, Queued], |row| row.get(0))?;
    Ok(max_id.unwrap_or(BatchRowId::NONE))
}

/// The first batch after `after` that is queued for `link`.
pub(crate) fn next_queued_batch(
    db: &Connection,
    link: LinkRowId,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch FROM delivery WHERE link = ?1 AND state = " WAITING " AND batch > ?2 ORDER BY batch LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, after), |row| row.get(0))
        .optional()
}

/// Whether batch `id` is undelivered for `link`.
pub(crate) fn is_undelivered(
    db: &Connection,
    link: LinkRowId,
    id: BatchRowId,
) -> Result<bool, rusqlite::Error> {
    let sql = sql!(
        "SELECT EXISTS (SELECT 1 FROM delivery WHERE link = ?1 AND state IN " UNDELIVERED " AND batch = ?2)"
    );
    db.prepare_cached(sql)?.query_row((link, id), |row| row.get(0))
}

/// Whether any link has yet to send batch `id`.
pub(crate) fn is_unsent_on_any_link(db: &Connection, id: BatchRowId) -> Result<bool, rusqlite::Error> {
    let sql = sql!(
        "SELECT 1 FROM link CROSS JOIN delivery WHERE link = link.id AND state IN (" WAITING ", " ASIDE ") AND batch = ?1"
    );
    db.prepare_cached(sql)?.exists([id])
}

/// The batches in `rows` that have a delivery, unsorted and once per delivery.
pub(crate) fn batches_with_deliveries(
    db: &Connection,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Vec<BatchRowId>, rusqlite::Error> {
    // Look up each link and state by primary key, so that `delivery` needs no secondary index. For `state IN`, SQLite
    // would build a temporary table.
    let sql = sql!(
        "SELECT batch FROM " ALL_STATES " CROSS JOIN link CROSS JOIN delivery
         WHERE link = link.id AND state = column1 AND batch BETWEEN ?1 AND ?2"
    );
    db.prepare_cached(sql)?
        .query_map([rows.start(), rows.end()], |row| row.get(0))?
        .collect()
}

/// The first batch in `rows` that is queued for `link`, and its block if it is compacted.
pub(crate) fn first_queued_with_block(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<(BatchRowId, Option<BatchRowId>)>, rusqlite::Error> {
    let sql = sql!(
        "SELECT id, block FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state = " WAITING " AND delivery.batch BETWEEN ?2 AND ?3 ORDER BY delivery.batch LIMIT 1"
    );
    db.prepare_cached(sql)?
        .query_row((link, rows.start(), rows.end()), |row| row.try_into())
        .optional()
}

/// Up to `limit` of the `rows` that are in `state`, and whether each is expired: accepted before `cutoff`, with its
/// latest timestamp outside `recent_timestamps`. Skips batches from before a clock jump. Replayed batches never expire,
/// because the operator requested them.
pub(crate) fn read_expiry_flags(
    db: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
    cutoff: WallTime,
    recent_timestamps: &RangeInclusive<i64>,
    limit: usize,
) -> Result<Vec<(BatchRowId, bool)>, rusqlite::Error> {
    let sql = "SELECT batch.id, accepted_last_ms < ?3 AND timestamp_max NOT BETWEEN ?4 AND ?5
        AND coalesce(replayed_ms, requeued_ms) IS NULL
        FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
        WHERE delivery.link = ?1 AND delivery.state = ?7
          AND delivery.batch > max(?2, (SELECT clock_jump FROM owner)) AND delivery.batch <= ?8
        ORDER BY delivery.batch LIMIT ?6";
    let after = rows.start().previous();
    let values =
        (link, after, cutoff.0, recent_timestamps.start(), recent_timestamps.end(), limit, state, rows.end());
    query_all_rows(db, sql, values)
}

/// Up to `limit` deliveries of `rows` that are in one of `states`, oldest first.
pub(crate) fn find_in_states(
    db: &Connection,
    link: LinkRowId,
    states: &[BatchDeliveryState],
    rows: &RangeInclusive<BatchRowId>,
    limit: usize,
) -> Result<Vec<DeliveryToChange>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT batch.id, lines, accepted_first_ms, accepted_last_ms, abs(raw_bytes), block,
                coalesce(sent_ms, confirmed_ms, 0), confirmed_ms, replayed_ms, copy_of, coalesce(matched, ''), requeued_ms
         FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
         WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
         ORDER BY delivery.batch LIMIT ?5",
    )?;

    let mut deliveries = Vec::new();
    for &state in states {
        let mut results = statement.query(params![link, state, rows.start(), rows.end(), limit])?;
        while let Some(row) = results.next()? {
            let sent_at = WallTime(row.get(6)?);
            let delivered_at = if state == Held {
                WallTime(row.get(7)?)
            } else {
                WallTime::MAX
            };
            deliveries.push(DeliveryToChange {
                link,
                state,
                batch: row.get(0)?,
                lines: row.get(1)?,
                accepted_at: TimeRange::from_ms(row.get(2)?, row.get(3)?),
                raw_bytes: row.get(4)?,
                block: row.get(5)?,
                delivered_at: TimeRange::from_instant(sent_at).union(TimeRange::from_instant(delivered_at)),
                replayed_at: sqlite::read_optional_time(row, 8)?,
                copy_of: row.get(9)?,
                matched_patterns: row.get(10)?,
                requeued_at: sqlite::read_optional_time(row, 11)?,
            });
        }
    }

    deliveries.sort_by_key(|delivery| delivery.batch);
    deliveries.truncate(limit);
    Ok(deliveries)
}

/// The first batch after `after` that is undelivered for `link`.
pub(crate) fn next_undelivered(
    db: &Connection,
    link: LinkRowId,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = sql!(
        "SELECT min((SELECT min(batch) FROM delivery WHERE link = ?1 AND state = column1 AND batch > ?2))
         FROM " ALL_STATES " WHERE column1 IN " UNDELIVERED
    );
    db.prepare_cached(sql)?.query_row((link, after), |row| row.get(0))
}

/// Groups the queued, set-aside and unacknowledged `rows` by their hops. Calls `visit` with the hops of each group, the
/// period in which the first lines of its batches were accepted, and whether they are set aside.
pub(crate) fn visit_undelivered_by_hops(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    mut visit: impl FnMut(Option<&str>, TimeRange, bool),
) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "SELECT hops, min(accepted_first_ms), max(accepted_first_ms), state = " ASIDE " AS is_aside
         FROM delivery JOIN batch ON batch.id = delivery.batch
         WHERE link = ?1 AND state IN " UNDELIVERED " AND delivery.batch BETWEEN ?2 AND ?3
         GROUP BY hops, is_aside"
    );
    let mut statement = db.prepare_cached(sql)?;

    let mut groups = statement.query((link, rows.start(), rows.end()))?;
    while let Some(row) = groups.next()? {
        let accepted_at = TimeRange::from_ms(row.get(1)?, row.get(2)?);
        let hops = row.get_ref(0)?.as_str_or_null()?;
        visit(hops, accepted_at, row.get(3)?);
    }
    Ok(())
}

/// The first batch in `rows` that `link` has in `state`.
pub(crate) fn first_batch_in_state(
    db: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = "SELECT batch FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4 ORDER BY batch LIMIT 1";
    db.prepare_cached(sql)?
        .query_row((link, state, rows.start(), rows.end()), |row| row.get(0))
        .optional()
}

/// The first batch in `rows` that `link` has queued or is awaiting an acknowledgement for.
pub(crate) fn first_in_transit(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let queued = first_batch_in_state(db, link, Queued, rows)?;
    Ok(queued
        .into_iter()
        .chain(first_batch_in_state(db, link, Unacknowledged, rows)?)
        .min())
}

/// The number of lines that `link` has in `state` from the batch `first` on, and when they were accepted. Unlike the tallies, it reads every row.
pub(crate) fn count_lines_in_state(
    db: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    first: BatchRowId,
) -> Result<Option<(i64, TimeRange)>, rusqlite::Error> {
    let sql = "SELECT sum(lines), min(accepted_first_ms), max(accepted_last_ms)
               FROM delivery JOIN batch ON batch.id = delivery.batch
               WHERE link = ?1 AND state = ?2 AND delivery.batch >= ?3 GROUP BY link";
    db.query_row(sql, (link, state, first), |row| {
        Ok((row.get(0)?, TimeRange { first: WallTime(row.get(1)?), last: WallTime(row.get(2)?) }))
    })
    .optional()
}
