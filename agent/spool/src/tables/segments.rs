//! The `segment` table. The segments of a block have consecutive ids.

use rusqlite::{Connection, OptionalExtension, params};

use crate::block::{BlockSegment, MAX_SEGMENTS_PER_BLOCK};
use crate::ids::BatchRowId;
use crate::sqlite::query_all_rows;
use crate::tables::sql::sql;

/// The first and the last id that the segments of a block can have.
fn segment_id_bounds(block: BatchRowId) -> [i64; 2] {
    let first = block.0.saturating_mul(MAX_SEGMENTS_PER_BLOCK);
    [first, first.saturating_add(MAX_SEGMENTS_PER_BLOCK - 1)]
}

/// Adds segment `number` to a block. Segments are numbered from 0.
pub(crate) fn insert(
    tx: &Connection,
    block: BatchRowId,
    number: i64,
    segment: &BlockSegment,
) -> Result<(), rusqlite::Error> {
    let [first_id, _] = segment_id_bounds(block);
    let BlockSegment { last, checksum, bytes } = segment;
    let sql = "INSERT INTO segment (id, last, checksum, bytes) VALUES (?1, ?2, ?3, ?4)";
    tx.prepare_cached(sql)?
        .execute(params![first_id + number, last, checksum, bytes])?;
    Ok(())
}

/// Reads segment `number` of a block, if it exists.
pub(crate) fn read(
    db: &Connection,
    block: BatchRowId,
    number: i64,
) -> Result<Option<BlockSegment>, rusqlite::Error> {
    let [first_id, _] = segment_id_bounds(block);
    let mut statement = db.prepare_cached("SELECT last, checksum, bytes FROM segment WHERE id = ?1")?;
    let segment = statement.query_row([first_id.saturating_add(number)], |row| {
        Ok(BlockSegment { last: row.get(0)?, checksum: row.get(1)?, bytes: row.get(2)? })
    });
    segment.optional()
}

/// The last batch added to a block. `None` if there is no such block.
pub(crate) fn last_batch_in_block(
    db: &Connection,
    block: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let sql = "SELECT last FROM segment WHERE id BETWEEN ?1 AND ?2 ORDER BY id DESC LIMIT 1";
    db.prepare_cached(sql)?
        .query_row(segment_id_bounds(block), |row| row.get(0))
        .optional()
}

/// The newest block; [`BatchRowId::NONE`] if there is none.
pub(crate) fn last_block(db: &Connection) -> Result<BatchRowId, rusqlite::Error> {
    db.query_row("SELECT coalesce(max(id), 0) / ?1 FROM segment", [MAX_SEGMENTS_PER_BLOCK], |row| row.get(0))
}

/// The first block after `after`.
pub(crate) fn next_block(db: &Connection, after: BatchRowId) -> Result<Option<BatchRowId>, rusqlite::Error> {
    let [_, last_id] = segment_id_bounds(after);
    let sql = "SELECT min(id) / ?2 FROM segment WHERE id > ?1";
    db.prepare_cached(sql)?
        .query_row([last_id, MAX_SEGMENTS_PER_BLOCK], |row| row.get(0))
}

/// The size of a block in bytes.
pub(crate) fn block_size_bytes(db: &Connection, block: BatchRowId) -> Result<i64, rusqlite::Error> {
    let sql = "SELECT coalesce(sum(length(bytes)), 0) FROM segment WHERE id BETWEEN ?1 AND ?2";
    db.prepare_cached(sql)?
        .query_row(segment_id_bounds(block), |row| row.get(0))
}

/// The block at the head of each link's backlog and held batches, with the bytes of its deleted batches.
pub(crate) fn dead_bytes_in_head_blocks(db: &Connection) -> Result<Vec<(BatchRowId, u64)>, rusqlite::Error> {
    let head_blocks_sql = sql!(
        "SELECT DISTINCT block FROM link CROSS JOIN (VALUES (" WAITING "), (" HELD "), (" UNACKNOWLEDGED ")) CROSS JOIN batch
         WHERE block IS NOT NULL
         AND batch.id = (SELECT min(batch) FROM delivery WHERE link = link.id AND state = column1)"
    );
    let live_bytes_sql =
        "SELECT CAST(total(stored_bytes) AS INTEGER) FROM batch WHERE id BETWEEN ?1 AND ?2 AND block = ?1";

    let mut blocks = Vec::new();
    for (block,) in query_all_rows::<(BatchRowId,)>(db, head_blocks_sql, [])? {
        let last = last_batch_in_block(db, block)?;
        let live_bytes: i64 = db.query_row(live_bytes_sql, params![block, last], |row| row.get(0))?;
        let dead_bytes = block_size_bytes(db, block)?
            .unsigned_abs()
            .saturating_sub(live_bytes.unsigned_abs());
        blocks.push((block, dead_bytes));
    }
    Ok(blocks)
}

/// The block of each compacted batch in a row range, and the batch's share of the block's bytes.
pub(crate) fn block_bytes_per_batch(
    db: &Connection,
    first: BatchRowId,
    last: BatchRowId,
) -> Result<Vec<(BatchRowId, i64)>, rusqlite::Error> {
    let sql = "SELECT block, stored_bytes FROM batch WHERE id BETWEEN ?1 AND ?2 AND block IS NOT NULL";
    query_all_rows(db, sql, [first, last])
}

/// Deletes a block if no batch refers to it. Returns whether the block is gone.
pub(crate) fn delete_block_if_unused(tx: &Connection, block: BatchRowId) -> Result<bool, rusqlite::Error> {
    let Some(last) = last_batch_in_block(tx, block)? else {
        return Ok(true);
    };

    // The oldest batches are deleted first, so search from the newest.
    let sql = "SELECT 1 FROM batch WHERE id BETWEEN ?1 AND ?2 AND block = ?1 ORDER BY id DESC";
    if tx.prepare_cached(sql)?.exists([block, last])? {
        return Ok(false);
    }

    // Also look past `last`, because no checksum covers it.
    let sql = "SELECT 1 FROM (SELECT block FROM batch WHERE id > ?2 ORDER BY id LIMIT 1024) WHERE block = ?1";
    if tx.prepare_cached(sql)?.exists([block, last])? {
        return Ok(false);
    }

    tx.prepare_cached("DELETE FROM segment WHERE id BETWEEN ?1 AND ?2")?
        .execute(segment_id_bounds(block))?;
    Ok(true)
}

/// Copies a block from a corrupt file up to the first segment that cannot be read, unless `tx` has it already.
pub(crate) fn salvage_block(
    corrupt_db: &Connection,
    tx: &Connection,
    block: BatchRowId,
) -> Result<(), rusqlite::Error> {
    if last_batch_in_block(tx, block)?.is_some() {
        return Ok(());
    }

    for number in 0..MAX_SEGMENTS_PER_BLOCK {
        let Ok(Some(segment)) = read(corrupt_db, block, number) else {
            break;
        };
        insert(tx, block, number, &segment)?;
    }
    Ok(())
}
