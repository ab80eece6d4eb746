//! Drops batches whose bytes are damaged in a file that is otherwise sound. No retry can send them, so they are a loss.

use forwarder::Wall;
use rusqlite::params;

use crate::spool::tables::schema;
use crate::spool::{Spool, SpoolError};

/// The reason with which released versions set a damaged batch aside.
const RELEASED_REASON: &str = "checksum";

impl Spool {
    /// Notes the damaged batches that a released version has set aside. It looks once after each start.
    pub(super) fn find_damaged_set_aside(&mut self) -> Result<(), SpoolError> {
        if self.upkeep.has_checked_set_aside {
            return Ok(());
        }
        // Links that are no longer configured may have some, too.
        for link in schema::link_rows(&self.db)? {
            let mut find = self.db.prepare_cached(schema::FIND_SET_ASIDE)?;
            for id in find.query_map(params![link, RELEASED_REASON, 0, i64::MAX], |row| row.get(0))? {
                let id = id?;
                self.in_memory.damaged.extend(schema::is_damaged(&self.db, id)?.then_some(id));
            }
        }
        self.upkeep.has_checked_set_aside = true;
        Ok(())
    }

    /// Drops the damaged batches that reads have found. After an error they stay noted for the next call.
    pub(in crate::spool) fn drop_damaged(&mut self, now: Wall) -> Result<(), SpoolError> {
        if self.in_memory.damaged.is_empty() {
            return Ok(());
        }
        let damaged = self.in_memory.damaged.clone();
        self.transact(|transaction| damaged.iter().try_for_each(|&id| transaction.drop_damaged(id, now)))?;
        self.in_memory.damaged.clear();
        tracing::error!(
            dir = %self.config.dir.display(),
            batches = damaged.len(),
            "batches are damaged on disk, and their metrics are lost; check the disk"
        );
        Ok(())
    }
}
