//! The deliveries that a broker has confirmed, and that are waiting for an end-to-end acknowledgement.

use std::ops::RangeInclusive;

use forwarder::wire::SendSeq;
use forwarder::{Epoch, Lane, WallTime};
use rusqlite::{Connection, Row};

use crate::ids::{BatchDeliveryState, BatchRowId, LinkRowId};
use crate::tables::runs::LinkRunRowId;
use crate::tables::sql::sql;

/// A batch that is waiting for an acknowledgement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnacknowledgedBatch {
    pub(crate) id: BatchRowId,
    pub(crate) run_id: LinkRunRowId,
    pub(crate) send_seq: SendSeq,
    pub(crate) lane: Lane,
    /// How often the batch has been resent.
    pub(crate) resends: u32,
    pub(crate) confirmed_at: WallTime,
}

impl UnacknowledgedBatch {
    /// Reads the columns `batch`, `run`, `epoch`, `number`, `lane`, `resends` and `confirmed_ms`.
    pub(super) fn from_row(row: &Row<'_>) -> Result<Self, rusqlite::Error> {
        let is_fresh = row.get::<_, usize>(4)? == Lane::Fresh as usize;
        Ok(Self {
            id: row.get(0)?,
            run_id: LinkRunRowId(row.get(1)?),
            send_seq: SendSeq { run: Epoch(row.get(2)?), number: row.get(3)? },
            lane: if is_fresh { Lane::Fresh } else { Lane::Backlog },
            resends: row.get(5)?,
            confirmed_at: WallTime(row.get(6)?),
        })
    }
}

/// Records that the broker has confirmed the `rows` in `state` as message `number` of `run`. Returns their count.
pub(crate) fn mark_sent(
    tx: &Connection,
    link: LinkRowId,
    state: BatchDeliveryState,
    rows: &RangeInclusive<BatchRowId>,
    run: LinkRunRowId,
    number: u64,
) -> Result<usize, rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET state = " UNACKNOWLEDGED ", reason = NULL, run = ?5, number = ?6,
             confirmed_ms = coalesce((SELECT confirmed_ms FROM link WHERE id = ?1), 0)
         WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4"
    );
    tx.prepare_cached(sql)?
        .execute((link, state, rows.start(), rows.end(), run.0, number))
}

/// Turns batch `id`, which a reader has acknowledged at `now`, into a held batch.
pub(crate) fn mark_held(
    tx: &Connection,
    link: LinkRowId,
    id: BatchRowId,
    now: WallTime,
) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET state = " HELD ", sent_ms = coalesce(sent_ms, confirmed_ms), confirmed_ms = ?3,
             run = NULL, number = NULL, resends = NULL
         WHERE link = ?1 AND state = " UNACKNOWLEDGED " AND batch = ?2"
    );
    tx.prepare_cached(sql)?.execute((link, id, now.0))?;
    Ok(())
}

/// Returns batch `id` to the backlog.
pub(crate) fn requeue(tx: &Connection, link: LinkRowId, id: BatchRowId) -> Result<(), rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery
         SET state = " WAITING ", sent_ms = coalesce(sent_ms, confirmed_ms), confirmed_ms = NULL,
             run = NULL, number = NULL, resends = coalesce(resends, 0) + 1
         WHERE link = ?1 AND state = " UNACKNOWLEDGED " AND batch = ?2"
    );
    tx.prepare_cached(sql)?.execute((link, id))?;
    Ok(())
}

/// Up to `limit` unacknowledged batches among `rows`, oldest first.
pub(crate) fn find(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    limit: usize,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    // With the outer join, a missing run is reported as corruption instead of hiding its batches.
    let sql = sql!(
        "SELECT batch, run, epoch, number, lane, coalesce(resends, 0), confirmed_ms
         FROM delivery LEFT JOIN run ON run.id = delivery.run
         WHERE link = ?1 AND state = " UNACKNOWLEDGED " AND batch BETWEEN ?2 AND ?3 ORDER BY batch"
    );
    let mut statement = db.prepare_cached(sql)?;
    let batches = statement.query_map((link, rows.start(), rows.end()), UnacknowledgedBatch::from_row)?;
    batches.take(limit).collect()
}

/// The batches among `rows` that are waiting for the acknowledgement of message `send_seq`.
pub(crate) fn find_by_send_seq(
    db: &Connection,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    send_seq: SendSeq,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let mut batches = find(db, link, rows, usize::MAX)?;
    batches.retain(|batch| batch.send_seq == send_seq);
    Ok(batches)
}

/// The messages that held batches name. Only 0.7.0 has written such rows.
pub(crate) fn find_provisional_messages(
    db: &Connection,
) -> Result<Vec<(LinkRowId, SendSeq)>, rusqlite::Error> {
    let sql = sql!(
        "SELECT DISTINCT link, epoch, number FROM link CROSS JOIN delivery CROSS JOIN run ON run.id = delivery.run
         WHERE link = link.id AND state = " HELD
    );
    db.prepare(sql)?
        .query_map([], |row| Ok((row.get(0)?, SendSeq { run: Epoch(row.get(1)?), number: row.get(2)? })))?
        .collect()
}

/// Turns the batches of [`find_provisional_messages`] into ordinary held batches.
pub(crate) fn forget_provisional_messages(tx: &Connection) -> Result<(), rusqlite::Error> {
    tx.execute(
        sql!("UPDATE delivery SET run = NULL, number = NULL WHERE run IS NOT NULL AND state = " HELD),
        [],
    )?;
    Ok(())
}
