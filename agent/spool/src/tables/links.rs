//! The `link` table. `link_rows` brings it up to date with the topology.

use forwarder::WallTime;
use rusqlite::{Connection, OptionalExtension};

use crate::ids::LinkRowId;
use crate::sqlite::read_optional_time;

/// A row of the table `link`.
pub(crate) struct StoredLink {
    pub(crate) id: LinkRowId,
    pub(crate) name: String,
    pub(crate) queue: String,
    /// Whether the link is in the topology.
    pub(crate) is_declared: bool,
    pub(crate) confirmed_at: Option<WallTime>,
}

/// Every link in the file, in the order in which they were first declared.
pub(crate) fn read_all(db: &Connection) -> Result<Vec<StoredLink>, rusqlite::Error> {
    let mut statement =
        db.prepare_cached("SELECT id, name, queue, declared, confirmed_ms FROM link ORDER BY id")?;
    let links = statement.query_map([], |row| {
        Ok(StoredLink {
            id: row.get(0)?,
            name: row.get(1)?,
            queue: row.get(2)?,
            is_declared: row.get(3)?,
            confirmed_at: read_optional_time(row, 4)?,
        })
    })?;
    links.collect()
}

/// The id of the named link, if any.
pub(crate) fn find_id_by_name(db: &Connection, name: &str) -> Result<Option<LinkRowId>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link WHERE name = ?1")?
        .query_row([name], |row| row.get(0))
        .optional()
}

/// The ids of all links in the file, configured or not.
pub(crate) fn all_ids(db: &Connection) -> Result<Vec<LinkRowId>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link ORDER BY id")?
        .query_map([], |row| row.get(0))?
        .collect()
}

/// Updates a link's last confirmation time. Updates are throttled because each writes a page, and only `hold` needs
/// one-second resolution. `is_purged` is whether the link deletes the confirmed batches.
pub(crate) fn record_confirmation(
    tx: &Connection,
    link: LinkRowId,
    is_purged: bool,
    now: WallTime,
) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE link SET confirmed_ms = ?2, purged_ms = iif(?3, ?2, purged_ms) WHERE id = ?1
        AND abs(?2 - coalesce(confirmed_ms, 0)) >= iif(hold_ms > 0, 1000, 3000)";
    tx.prepare_cached(sql)?.execute((link, now.0, is_purged))?;
    Ok(())
}

/// Records that a batch that was delivered at `delivered_at` can no longer be replayed.
pub(crate) fn advance_replay_horizon(
    tx: &Connection,
    link: LinkRowId,
    delivered_at: WallTime,
) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE link SET purged_ms = ?2 WHERE id = ?1 AND (purged_ms IS NULL OR purged_ms < ?2)";
    tx.prepare_cached(sql)?.execute((link, delivered_at.0))?;
    Ok(())
}

/// How far back a link can replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayHorizon {
    /// The name of the link.
    pub link: String,
    /// Whether the link keeps batches after the next hop's receipt.
    pub keeps_batches: bool,
    /// The latest delivery that is no longer in the spool. `None` if the link can replay everything.
    pub purged_until: Option<WallTime>,
}

/// The replay horizon of each link in the topology.
pub(crate) fn replay_horizons(db: &Connection) -> Result<Vec<ReplayHorizon>, rusqlite::Error> {
    let mut statement = db.prepare_cached(
        "SELECT name, purged_ms,
                coalesce(hold_ms, 0) > 0 OR EXISTS (SELECT 1 FROM tally WHERE link = link.id AND reason = 'unacknowledged')
         FROM link WHERE declared ORDER BY id",
    )?;
    let horizons = statement.query_map([], |row| {
        Ok(ReplayHorizon {
            link: row.get(0)?,
            purged_until: read_optional_time(row, 1)?,
            keeps_batches: row.get(2)?,
        })
    })?;
    horizons.collect()
}

/// The name of each link. Unlike [`read_all`], this tolerates corruption in the other columns.
pub(crate) fn link_names(db: &Connection) -> Result<Vec<(LinkRowId, String)>, rusqlite::Error> {
    db.prepare("SELECT id, name FROM link ORDER BY id")?
        .query_map([], |row| row.try_into())?
        .collect()
}

/// The columns of a link that determine which metrics it gets.
pub(crate) struct StoredLinkFilter {
    pub(crate) id: LinkRowId,
    pub(crate) is_declared: bool,
    pub(crate) is_subscriber_link: bool,
    /// Its `match` patterns. Empty if they are unknown.
    pub(crate) patterns: String,
}

/// The links of a queue. A removed link is included while it has batches left to salvage, or if the queue has no
/// declared link.
pub(crate) fn routes_for_queue(
    db: &Connection,
    queue: Option<i64>,
) -> Result<Vec<StoredLinkFilter>, rusqlite::Error> {
    let sql = "SELECT link.id, declared, link.name LIKE 'subscribers:%', coalesce(patterns, '')
        FROM link JOIN queue ON queue.name = link.queue
        WHERE queue.id = ?1 AND (declared
            OR EXISTS (SELECT 1 FROM tally WHERE link = link.id AND reason = 'salvage' AND batches > 0)
            OR NOT EXISTS (SELECT 1 FROM link AS other WHERE other.queue = link.queue AND other.declared))";
    let mut statement = db.prepare_cached(sql)?;
    let routes = statement.query_map([queue], |row| {
        Ok(StoredLinkFilter {
            id: row.get(0)?,
            is_declared: row.get(1)?,
            is_subscriber_link: row.get(2)?,
            patterns: row.get(3)?,
        })
    })?;
    routes.collect()
}
