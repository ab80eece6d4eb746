//! Reads from a corrupt file. Each query touches as few pages as possible.

use std::sync::Arc;

use forwarder::{Epoch, WallTime};
use rusqlite::{Connection, OptionalExtension, params};

use crate::ids::BatchDeliveryState::{self, Held, Queued, SetAside, Unacknowledged};
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::sql::sql;

/// Reads the schema page.
pub(crate) fn probe_schema_page(corrupt_db: &Connection) -> Result<(), rusqlite::Error> {
    corrupt_db.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))
}

/// Whether every page of `batch` is readable.
pub(crate) fn has_all_batch_rows(corrupt_db: &Connection) -> bool {
    corrupt_db
        .query_row("SELECT total(lines) FROM batch", [], |_| Ok(()))
        .is_ok()
}

/// Whether one of `links` has batch `id` in `state`.
pub(crate) fn has_delivery(
    corrupt_db: &Connection,
    links: &[LinkRowId],
    state: BatchDeliveryState,
    id: BatchRowId,
) -> Result<bool, rusqlite::Error> {
    let sql = "SELECT 1 FROM main.delivery WHERE link = ?1 AND state = ?2 AND batch = ?3";
    let mut statement = corrupt_db.prepare_cached(sql)?;

    for link in links {
        if statement.exists(params![link, state, id])? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The unverified body of batch `id`, if it is readable.
pub(crate) fn read_body(corrupt_db: &Connection, id: BatchRowId) -> Option<Vec<u8>> {
    let mut statement = corrupt_db
        .prepare_cached("SELECT bytes FROM body WHERE id = ?1")
        .ok()?;
    statement.query_row([id], |row| row.get(0)).ok()
}

/// Reads a row of `identity`, falling back to the table's covering index.
pub(crate) fn read_identity(corrupt_db: &Connection, id: i64) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
    let read = |sql| {
        corrupt_db
            .prepare_cached(sql)?
            .query_row([id], |row| Ok((row.get(0)?, Epoch(row.get(1)?))))
    };

    if let Ok(identity) = read("SELECT origin, epoch FROM identity WHERE id = ?1") {
        return Ok(identity);
    }
    read("SELECT origin, epoch FROM identity INDEXED BY sqlite_autoindex_identity_1 WHERE id = ?1")
}

/// A delivery to create in the new file.
pub(crate) struct SalvagedDelivery {
    pub(crate) link: LinkRowId,
    pub(crate) state: BatchDeliveryState,
    /// Why the batch is set aside.
    pub(crate) reason: Option<String>,
}

/// The delivery of batch `id` over `link`, if it is unfinished. A held batch is already delivered, so it yields `None`.
/// An unacknowledged batch is returned as queued, so that it is sent again.
pub(crate) fn read_unfinished_delivery(
    corrupt_db: &Connection,
    link: LinkRowId,
    id: BatchRowId,
) -> Result<Option<SalvagedDelivery>, rusqlite::Error> {
    let mut statement = corrupt_db
        .prepare_cached("SELECT reason FROM main.delivery WHERE link = ?1 AND state = ?2 AND batch = ?3")?;
    for state in [Queued, SetAside, Unacknowledged, Held] {
        let result = statement.query_row(params![link, state, id], |row| row.get::<_, Option<String>>(0));
        let Some(reason) = result.optional()? else { continue };

        // Format 4 stores an unacknowledged batch as held, with a `sent:` marker. Look for it in every file, because
        // the format cannot be recognized once the first page has been restored.
        let is_unacknowledged_in_format_4 = reason.as_ref().is_some_and(|text| text.starts_with("sent:"));
        return Ok(match state {
            SetAside => Some(SalvagedDelivery { link, state: SetAside, reason }),
            Held if !is_unacknowledged_in_format_4 => None,
            _ => Some(SalvagedDelivery { link, state: Queued, reason: None }),
        });
    }
    Ok(None)
}

/// When a replay queued batch `id` for `link`, if it did and the row is readable.
pub(crate) fn read_replay_time(corrupt_db: &Connection, link: LinkRowId, id: BatchRowId) -> Option<WallTime> {
    let sql = sql!("SELECT coalesce(replayed_ms, requeued_ms) FROM delivery WHERE link = ?1 AND state = " WAITING " AND batch = ?2");
    corrupt_db
        .prepare_cached(sql)
        .ok()?
        .query_row((link, id), |row| row.get(0).map(WallTime))
        .ok()
}

/// A table that contains batch ids.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SalvageBatchIdSource {
    Batches,
    Bodies,
    /// Needs one primary key lookup per link and state.
    Deliveries,
}

/// The id that follows `after` in `table`. A corrupt page may yield a lower id.
pub(crate) fn next_id(
    corrupt_db: &Connection,
    table: SalvageBatchIdSource,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let deliveries_sql = sql!(
        "SELECT min((SELECT min(batch) FROM main.delivery WHERE link = link.id AND state = column1 AND batch > ?1))
         FROM " ALL_STATES " CROSS JOIN link"
    );
    let sql = match table {
        SalvageBatchIdSource::Batches => "SELECT id FROM batch WHERE id > ?1 ORDER BY id LIMIT 1",
        SalvageBatchIdSource::Bodies => "SELECT id FROM body WHERE id > ?1 ORDER BY id LIMIT 1",
        SalvageBatchIdSource::Deliveries => deliveries_sql,
    };

    let next_id = corrupt_db
        .prepare_cached(sql)?
        .query_row([after], |row| row.get(0))
        .optional()?;
    Ok(next_id.flatten())
}

/// The highest batch id, as far as it can be read.
pub(crate) fn max_readable_batch_id(corrupt_db: &Connection) -> Option<BatchRowId> {
    let deliveries_sql = sql!(
        "SELECT max((SELECT max(batch) FROM main.delivery WHERE link = link.id AND state = column1))
         FROM " ALL_STATES " CROSS JOIN link"
    );
    let last_batch = query_max_id(corrupt_db, "SELECT max(id) FROM batch")
        .or_else(|| query_max_id(corrupt_db, deliveries_sql));
    let last_body = query_max_id(corrupt_db, "SELECT max(id) FROM body");

    match (last_batch, last_body) {
        (Some(batch), Some(body)) => Some(batch.max(body)),
        (Some(id), None) | (None, Some(id)) => Some(id),
        (None, None) => None,
    }
}

/// Returns [`BatchRowId::NONE`] for an empty table, and `None` for an unreadable one.
fn query_max_id(corrupt_db: &Connection, sql: &str) -> Option<BatchRowId> {
    let max_id: Option<BatchRowId> = corrupt_db.query_row(sql, [], |row| row.get(0)).ok()?;
    Some(max_id.unwrap_or(BatchRowId::NONE))
}
