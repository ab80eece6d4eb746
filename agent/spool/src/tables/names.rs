//! The `queue` and `identity` tables, which store the names that batches refer to.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::Epoch;
use rusqlite::{Connection, OptionalExtension, params};

use crate::tables::identities::UnusedEpochSweep;

/// The origin and epoch in a row of `identity`.
#[derive(Debug, Clone)]
pub(crate) struct OriginEpoch {
    pub(crate) origin: Arc<str>,
    pub(crate) epoch: Epoch,
}

/// The rows of `queue` and `identity` that `batch` refers to.
#[derive(Debug, Default)]
pub(crate) struct QueueAndOriginTables {
    /// The rows of the queues, in the order of the configuration.
    pub(crate) queue_ids: Vec<i64>,
    /// The rows for this node's current epochs, one per sequence. Never empty.
    pub(crate) own_identity_ids: Vec<i64>,
    identity_cache: HashMap<i64, OriginEpoch>,
    sweep: UnusedEpochSweep,
}

impl QueueAndOriginTables {
    /// Stores the new `epochs` of `node`, and deletes epochs that no batch refers to. Every startup generates new
    /// epochs, so no sequence number is reused, even if a spool is restored from a copy or two hosts have the same
    /// name.
    pub(crate) fn initialize<'a>(
        db: &Connection,
        queues: impl Iterator<Item = &'a str>,
        node: &str,
        epochs: impl Iterator<Item = Epoch>,
    ) -> Result<Self, rusqlite::Error> {
        let mut queue_ids = Vec::new();
        for queue in queues {
            queue_ids.push(find_or_insert_queue(db, queue)?);
        }

        // Finding the epochs that a backlog refers to is slow, so `Self::sweep_unused_identities` handles that case
        // later.
        db.execute(
            "DELETE FROM identity WHERE NOT EXISTS (SELECT 1 FROM batch) AND NOT EXISTS (SELECT 1 FROM salvage)",
            [],
        )?;
        db.execute("UPDATE owner SET node = ?1 WHERE node <> ?1", [node])?;

        // The rows exist already if a corrupt file was replaced while the agent ran.
        let mut own_ids = Vec::new();
        for epoch in epochs {
            own_ids.push(Self::find_or_insert_identity(db, node, epoch)?);
        }

        Ok(Self {
            queue_ids,
            own_identity_ids: own_ids,
            identity_cache: HashMap::new(),
            sweep: UnusedEpochSweep::default(),
        })
    }

    /// Runs one step of deleting the identities that no batch refers to.
    pub(crate) fn sweep_unused_identities(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        let has_deleted_rows = self.sweep.run_step(db, self.own_identity_ids[0])?;
        if has_deleted_rows {
            // Clear the cache, because new identities reuse the deleted ids.
            self.identity_cache = HashMap::new();
        }
        Ok(())
    }

    /// Finds or creates the `identity` row for an origin and epoch. The result is not cached, because the transaction
    /// that creates it may fail.
    pub(crate) fn find_or_insert_identity(
        db: &Connection,
        origin: &str,
        epoch: Epoch,
    ) -> Result<i64, rusqlite::Error> {
        let sql = "SELECT id FROM identity WHERE origin = ?1 AND epoch = ?2";
        let existing_id = db
            .prepare_cached(sql)?
            .query_row(params![origin, epoch.0], |row| row.get(0))
            .optional()?;
        if let Some(id) = existing_id {
            return Ok(id);
        }

        db.execute("INSERT INTO identity (origin, epoch) VALUES (?1, ?2)", params![origin, epoch.0])?;
        Ok(db.last_insert_rowid())
    }

    /// The origin and the epoch of a row of `identity`.
    pub(crate) fn look_up_identity(
        &mut self,
        db: &Connection,
        id: i64,
    ) -> Result<OriginEpoch, rusqlite::Error> {
        if let Some(identity) = self.identity_cache.get(&id) {
            return Ok(identity.clone());
        }

        let identity = db.query_row("SELECT origin, epoch FROM identity WHERE id = ?1", [id], |row| {
            Ok(OriginEpoch {
                origin: row.get::<_, String>(0)?.into(),
                epoch: Epoch(row.get(1)?),
            })
        })?;
        self.identity_cache.insert(id, identity.clone());
        Ok(identity)
    }
}

/// The row of `queue` for `name`. It is created if there is none.
fn find_or_insert_queue(db: &Connection, name: &str) -> Result<i64, rusqlite::Error> {
    db.execute("INSERT INTO queue (name) VALUES (?1) ON CONFLICT (name) DO NOTHING", [name])?;
    db.query_row("SELECT id FROM queue WHERE name = ?1", [name], |row| row.get(0))
}

/// Generates an epoch for a new identity.
pub(crate) fn random_epoch(db: &Connection) -> Result<Epoch, rusqlite::Error> {
    db.query_row("SELECT randomblob(16)", [], |row| row.get(0).map(Epoch))
}

/// The names of all queues in the file, in the order in which they were first declared.
pub(crate) fn queue_names(db: &Connection) -> Result<Vec<String>, rusqlite::Error> {
    db.prepare("SELECT name FROM queue ORDER BY id")?
        .query_map([], |row| row.get(0))?
        .collect()
}
