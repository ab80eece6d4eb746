//! Queries that find the batches to compact or expand, and their deliveries.

use std::ops::RangeInclusive;

use forwarder::Wall;
use rusqlite::{Connection, OptionalExtension};

use crate::ids::{BatchId, DeliveryState, LinkId};
use crate::sqlite::all_rows;
use crate::tables::bodies::{Body, BodyReader};
use crate::tables::segments;
use crate::tables::sql::sql;

/// The delivery states that occur in `rows`. Usually there is only one, which saves lookups per batch.
pub(crate) fn states(
    db: &Connection,
    rows: &RangeInclusive<BatchId>,
) -> Result<Vec<DeliveryState>, rusqlite::Error> {
    let sql = sql!(
        "SELECT column1 FROM " ALL_STATES " WHERE EXISTS (
         SELECT 1 FROM link CROSS JOIN delivery WHERE link = link.id AND state = column1 AND batch BETWEEN ?1 AND ?2)"
    );
    db.prepare_cached(sql)?.query_map([rows.start(), rows.end()], |row| row.get(0))?.collect()
}

/// Each link that has batch `id` in `state`, with the identity and the stored bytes of the batch.
pub(crate) fn deliveries_of(
    db: &Connection,
    id: BatchId,
    state: DeliveryState,
) -> Result<Vec<(LinkId, i64, i64)>, rusqlite::Error> {
    let sql = "SELECT link.id, identity, stored_bytes FROM batch CROSS JOIN link CROSS JOIN delivery
        WHERE batch.id = ?1 AND delivery.link = link.id AND delivery.state = ?2 AND delivery.batch = ?1";
    all_rows(db, sql, (id, state))
}

/// The next batches after `after` and up to `last`, with their content length and whether they are uncompacted.
pub(crate) fn scan(
    db: &Connection,
    after: BatchId,
    last: BatchId,
) -> Result<Vec<(BatchId, i64, bool)>, rusqlite::Error> {
    let sql =
        "SELECT id, raw_bytes, block IS NULL FROM batch WHERE id > ?1 AND id <= ?2 ORDER BY id LIMIT 256";
    all_rows(db, sql, [after, last])
}

/// The deliveries after `after` and up to `last` that are not set aside, in link order.
pub(crate) fn compactable(
    db: &Connection,
    after: BatchId,
    last: BatchId,
) -> Result<Vec<(BatchId, LinkId)>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch, link.id FROM link CROSS JOIN (VALUES (" WAITING "), (" HELD "), (" UNACKNOWLEDGED ")) CROSS JOIN delivery
         WHERE delivery.link = link.id AND state = column1 AND batch > ?1 AND batch <= ?2 ORDER BY link.id"
    );
    all_rows(db, sql, [after, last])
}

/// The body of a batch, and when its last line was accepted. `None` if the body is corrupt, or if the batch is
/// deleted or set aside for all of `links`.
pub(crate) fn read_body(
    db: &Connection,
    bodies: &mut BodyReader,
    links: &[LinkId],
    id: BatchId,
) -> Result<Option<(Body, Wall)>, rusqlite::Error> {
    // The leading columns match `BodyReader::of_row`.
    let sql = sql!(
        "SELECT id, encoding, checksum, block, bytes, accepted_last_ms
         FROM delivery CROSS JOIN batch CROSS JOIN body USING (id)
         WHERE link = ?1 AND state IN (" WAITING ", " HELD ", " UNACKNOWLEDGED ") AND delivery.batch = ?2 AND id = ?2"
    );
    let mut statement = db.prepare_cached(sql)?;

    for link in links {
        let result = statement.query_row((link, id), |row| Ok((bodies.of_row(db, row)?, Wall(row.get(5)?))));
        if let Some((body, accepted_at)) = result.optional()? {
            return Ok(body.map(|body| (body, accepted_at)));
        }
    }
    Ok(None)
}

/// The batches of a block, with their content length.
pub(crate) fn batches_of(db: &Connection, block: BatchId) -> Result<Vec<(BatchId, i64)>, rusqlite::Error> {
    let sql = "SELECT id, raw_bytes FROM batch WHERE id BETWEEN ?1 AND ?2 AND block = ?1 ORDER BY id";
    all_rows(db, sql, (block, segments::last_batch(db, block)?))
}
