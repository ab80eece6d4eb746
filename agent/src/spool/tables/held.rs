//! Finds held batches, and marks what replays did with them. Marks are words in `delivery.reason`.

use std::time::Duration;

use forwarder::Wall;
use rusqlite::{Connection, OptionalExtension, Row};

/// The mark of a delivery that a replay has added. It stays while the link holds the batch.
pub(crate) const REPLAYED: &str = "replayed";
/// Before a pattern: a replay has copied the lines that match it.
pub(crate) const MATCHED: &str = "match:";
/// Before the id of a held batch: this one is a copy of some of its lines.
pub(crate) const COPY_OF: &str = "copy:";

/// Adds marks to a delivery that waits or is held.
pub(crate) fn mark(tx: &Connection, link: i64, batch: i64, marks: &str) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE delivery SET reason = concat_ws(' ', reason, ?3)
               WHERE link = ?1 AND state IN (0, 2) AND batch = ?2";
    tx.prepare_cached(sql)?.execute((link, batch, marks)).map(drop)
}

/// When the next hop confirmed a batch, if the link holds it.
pub(crate) fn confirmed_at(db: &Connection, link: i64, batch: i64) -> Result<Option<Wall>, rusqlite::Error> {
    let sql = "SELECT confirmed_ms FROM delivery WHERE link = ?1 AND state = 2 AND batch = ?2";
    db.prepare_cached(sql)?.query_row([link, batch], |row| row.get(0).map(Wall)).optional()
}

/// How long the batches of a link are held, if the file knows it. The time outlives the link.
pub(crate) fn time(db: &Connection, link: i64) -> Result<Option<Duration>, rusqlite::Error> {
    let mut read = db.prepare_cached("SELECT hold_ms FROM link WHERE id = ?1")?;
    let ms: Option<i64> = read.query_row([link], |row| row.get(0))?;
    Ok(ms.map(|ms| Duration::from_millis(ms.unsigned_abs())))
}

/// A held batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HeldBatch {
    pub(crate) batch: i64,
    pub(crate) link: i64,
    /// When the next hop confirmed it.
    pub(crate) confirmed_at: Wall,
    /// The latest timestamp of its lines, in seconds since the Unix epoch.
    pub(crate) timestamp_max: i64,
}

/// The oldest batch that one of `links` holds.
pub(crate) fn oldest(db: &Connection, links: &[i64]) -> Result<Option<HeldBatch>, rusqlite::Error> {
    let mut first = db.prepare_cached(
        "SELECT batch, confirmed_ms, coalesce((SELECT timestamp_max FROM batch WHERE id = delivery.batch), 0)
         FROM delivery WHERE link = ?1 AND state = 2 ORDER BY batch LIMIT 1",
    )?;
    let mut oldest: Option<HeldBatch> = None;
    for &link in links {
        let held = |row: &Row<'_>| {
            Ok(HeldBatch {
                batch: row.get(0)?,
                link,
                confirmed_at: Wall(row.get(1)?),
                timestamp_max: row.get(2)?,
            })
        };
        let first = first.query_row([link], held).optional()?;
        oldest = oldest.into_iter().chain(first).min_by_key(|held| held.batch);
    }
    Ok(oldest)
}
