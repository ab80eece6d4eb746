//! The `link` table. `link_rows` brings it up to date with the topology.

use forwarder::Wall;
use rusqlite::{Connection, OptionalExtension, Row};

use crate::ids::LinkId;
use crate::sqlite::optional_time;

/// A row of the table `link`.
pub(crate) struct StoredLink {
    pub(crate) id: LinkId,
    pub(crate) name: String,
    pub(crate) queue: String,
    /// Whether the link is in the topology.
    pub(crate) is_declared: bool,
    pub(crate) confirmed_at: Option<Wall>,
}

/// Every link in the file, in the order in which they were first declared.
pub(crate) fn all(db: &Connection) -> Result<Vec<StoredLink>, rusqlite::Error> {
    let mut links =
        db.prepare_cached("SELECT id, name, queue, declared, confirmed_ms FROM link ORDER BY id")?;
    let link = |it: &Row<'_>| {
        Ok(StoredLink {
            id: it.get(0)?,
            name: it.get(1)?,
            queue: it.get(2)?,
            is_declared: it.get(3)?,
            confirmed_at: optional_time(it, 4)?,
        })
    };
    links.query_map([], link)?.collect()
}

/// The id of the named link, if any.
pub(crate) fn id_of(db: &Connection, name: &str) -> Result<Option<LinkId>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link WHERE name = ?1")?.query_row([name], |row| row.get(0)).optional()
}

/// The ids of all links in the file, configured or not.
pub(crate) fn ids(db: &Connection) -> Result<Vec<LinkId>, rusqlite::Error> {
    db.prepare_cached("SELECT id FROM link ORDER BY id")?.query_map([], |row| row.get(0))?.collect()
}

/// Updates a link's last confirmation time. Updates are throttled because each writes a page, and only `hold` needs
/// one-second resolution.
pub(crate) fn note_confirmed(tx: &Connection, link: LinkId, now: Wall) -> Result<(), rusqlite::Error> {
    let sql = "UPDATE link SET confirmed_ms = ?2 WHERE id = ?1
        AND abs(?2 - coalesce(confirmed_ms, 0)) >= iif(hold_ms > 0, 1000, 3000)";
    tx.prepare_cached(sql)?.execute((link, now.0)).map(drop)
}

/// The name of each link. Unlike [`all`], this tolerates corruption in the other columns.
pub(crate) fn names(db: &Connection) -> Result<Vec<(LinkId, String)>, rusqlite::Error> {
    db.prepare("SELECT id, name FROM link ORDER BY id")?.query_map([], |row| row.try_into())?.collect()
}

/// The columns of a link that determine which metrics it gets.
pub(crate) struct StoredRoute {
    pub(crate) id: LinkId,
    pub(crate) is_declared: bool,
    pub(crate) is_of_subscribers: bool,
    /// Its `match` patterns. Empty if they are unknown.
    pub(crate) patterns: String,
}

/// The links of a queue. A removed link is included while it has batches left to salvage, or if the queue has no
/// declared link.
pub(crate) fn of_queue(db: &Connection, queue: Option<i64>) -> Result<Vec<StoredRoute>, rusqlite::Error> {
    let sql = "SELECT link.id, declared, link.name LIKE 'subscribers:%', coalesce(patterns, '')
        FROM link JOIN queue ON queue.name = link.queue
        WHERE queue.id = ?1 AND (declared
            OR EXISTS (SELECT 1 FROM tally WHERE link = link.id AND reason = 'salvage' AND batches > 0)
            OR NOT EXISTS (SELECT 1 FROM link AS other WHERE other.queue = link.queue AND other.declared))";
    let read = |row: &Row<'_>| {
        Ok(StoredRoute {
            id: row.get(0)?,
            is_declared: row.get(1)?,
            is_of_subscribers: row.get(2)?,
            patterns: row.get(3)?,
        })
    };
    db.prepare_cached(sql)?.query_map([queue], read)?.collect()
}
