//! Queries that find the batches to compact or expand, and their deliveries.

use std::ops::RangeInclusive;

use forwarder::WallTime;
use rusqlite::{Connection, OptionalExtension};

use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::sqlite::query_all_rows;
use crate::tables::bodies::{BatchBody, BatchBodyReader};
use crate::tables::segments;
use crate::tables::sql::sql;

/// One link's delivery of a batch, with the columns needed to correct the link's tallies.
pub(crate) struct LinkBatchStoredSize {
    pub(crate) link: LinkRowId,
    pub(crate) identity_id: i64,
    pub(crate) stored_bytes: i64,
}

/// A batch that the compactor's scan has reached.
pub(crate) struct CompactionCandidate {
    pub(crate) id: BatchRowId,
    pub(crate) raw_bytes: i64,
    pub(crate) is_uncompacted: bool,
}

/// The body of a batch that is about to be compacted.
pub(crate) struct BodyToCompact {
    pub(crate) body: BatchBody,
    /// When its last line was accepted.
    pub(crate) accepted_at: WallTime,
    pub(crate) lines: i64,
}

/// A batch whose content is stored in a block.
pub(crate) struct CompactedBatch {
    pub(crate) id: BatchRowId,
    pub(crate) raw_bytes: i64,
}

/// The delivery states that occur in `rows`. Usually there is only one, which saves lookups per batch.
pub(crate) fn delivery_states_in_range(
    db: &Connection,
    rows: &RangeInclusive<BatchRowId>,
) -> Result<Vec<BatchDeliveryState>, rusqlite::Error> {
    let sql = sql!(
        "SELECT column1 FROM " ALL_STATES " WHERE EXISTS (
         SELECT 1 FROM link CROSS JOIN delivery WHERE link = link.id AND state = column1 AND batch BETWEEN ?1 AND ?2)"
    );
    db.prepare_cached(sql)?
        .query_map([rows.start(), rows.end()], |row| row.get(0))?
        .collect()
}

/// Each link that has batch `id` in `state`, with the identity and the stored bytes of the batch.
pub(crate) fn batch_deliveries(
    db: &Connection,
    id: BatchRowId,
    state: BatchDeliveryState,
) -> Result<Vec<LinkBatchStoredSize>, rusqlite::Error> {
    let sql = "SELECT link.id, identity, stored_bytes FROM batch CROSS JOIN link CROSS JOIN delivery
        WHERE batch.id = ?1 AND delivery.link = link.id AND delivery.state = ?2 AND delivery.batch = ?1";
    db.prepare_cached(sql)?
        .query_map((id, state), |row| {
            Ok(LinkBatchStoredSize {
                link: row.get(0)?,
                identity_id: row.get(1)?,
                stored_bytes: row.get(2)?,
            })
        })?
        .collect()
}

/// The next batches after `after` and up to `last`, with their content length and whether they are uncompacted.
pub(crate) fn read_compaction_candidates(
    db: &Connection,
    after: BatchRowId,
    last: BatchRowId,
) -> Result<Vec<CompactionCandidate>, rusqlite::Error> {
    let sql =
        "SELECT id, raw_bytes, block IS NULL FROM batch WHERE id > ?1 AND id <= ?2 ORDER BY id LIMIT 256";
    db.prepare_cached(sql)?
        .query_map([after, last], |row| {
            Ok(CompactionCandidate {
                id: row.get(0)?,
                raw_bytes: row.get(1)?,
                is_uncompacted: row.get(2)?,
            })
        })?
        .collect()
}

/// The deliveries after `after` and up to `last` that are not set aside, in link order.
pub(crate) fn compactable_deliveries(
    db: &Connection,
    after: BatchRowId,
    last: BatchRowId,
) -> Result<Vec<(BatchRowId, LinkRowId, BatchDeliveryState)>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch, link.id, state FROM link CROSS JOIN (VALUES (" WAITING "), (" HELD "), (" UNACKNOWLEDGED ")) CROSS JOIN delivery
         WHERE delivery.link = link.id AND state = column1 AND batch > ?1 AND batch <= ?2 ORDER BY link.id"
    );
    query_all_rows(db, sql, [after, last])
}

/// The body of a batch, and when its last line was accepted. `None` if the body is corrupt, or if the batch is
/// deleted or set aside for all of `links`.
pub(crate) fn read_body_to_compact(
    db: &Connection,
    bodies: &mut BatchBodyReader,
    links: &[LinkRowId],
    id: BatchRowId,
) -> Result<Option<BodyToCompact>, rusqlite::Error> {
    // The leading columns match `BatchBodyReader::read_from_row`.
    let sql = sql!(
        "SELECT id, encoding, checksum, block, bytes, accepted_last_ms, lines
         FROM delivery CROSS JOIN batch CROSS JOIN body USING (id)
         WHERE link = ?1 AND state IN (" WAITING ", " HELD ", " UNACKNOWLEDGED ") AND delivery.batch = ?2 AND id = ?2"
    );
    let mut statement = db.prepare_cached(sql)?;

    for link in links {
        let result = statement.query_row((link, id), |row| {
            Ok((bodies.read_from_row(db, row)?, WallTime(row.get(5)?), row.get(6)?))
        });
        if let Some((body, accepted_at, lines)) = result.optional()? {
            return Ok(body.map(|body| BodyToCompact { body, accepted_at, lines }));
        }
    }
    Ok(None)
}

/// The batches of a block, with their content length.
pub(crate) fn batches_in_block(
    db: &Connection,
    block: BatchRowId,
) -> Result<Vec<CompactedBatch>, rusqlite::Error> {
    let sql = "SELECT id, raw_bytes FROM batch WHERE id BETWEEN ?1 AND ?2 AND block = ?1 ORDER BY id";
    let last = segments::last_batch_in_block(db, block)?;
    db.prepare_cached(sql)?
        .query_map((block, last), |row| Ok(CompactedBatch { id: row.get(0)?, raw_bytes: row.get(1)? }))?
        .collect()
}
