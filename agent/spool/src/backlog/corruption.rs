//! Finds and drops the queued batches that are corrupt on disk.

use forwarder::WallTime;
use rusqlite::Connection;

use crate::backlog::Backlog;
use crate::store::{CachedTableState, Store};
use crate::tables::tally::{self, TallyAccount};
use crate::tables::{links, set_aside};
use crate::{BatchRowId, SpoolError, sqlite};

/// The reason under which earlier releases set corrupt batches aside. They are now dropped, and listed as a loss.
const REASON: &str = "checksum";

impl Backlog {
    /// Detects corruption that SQLite misses. A corrupt `delivery` row can hide the rows after it. The link has then
    /// sent everything that it can find, but the counters still show a backlog.
    pub(crate) fn verify_backlog_is_reachable(
        &self,
        db: &Connection,
        table_cache: &CachedTableState,
    ) -> Result<(), SpoolError> {
        if !table_cache.salvages.is_empty() {
            return Ok(());
        }

        for link in &self.links {
            let Some(known_rows) = link.leases.queued_row_count_if_known() else {
                continue;
            };
            let backlog = tally::link_total(db, link.id, TallyAccount::Backlog)?;
            if backlog.batches > known_rows.cast_signed() {
                return Err(sqlite::corruption_error("some batches in the backlog cannot be found").into());
            }
        }
        Ok(())
    }

    /// Marks the corrupt set-aside batches of all links for [`drop_corrupt_batches`], once after startup.
    pub(crate) fn mark_corrupt_set_aside_batches(
        &mut self,
        db: &Connection,
        table_cache: &mut CachedTableState,
    ) -> Result<(), SpoolError> {
        if self.has_checked_set_aside {
            return Ok(());
        }

        for link in links::all_ids(db)? {
            for id in set_aside::find_set_aside(db, link, Some(REASON), BatchRowId::NONE, i64::MAX)? {
                let batch = table_cache.body_readers.general.read_by_id(db, id)?;
                if batch.is_none() {
                    self.corrupt_batches.insert(id);
                }
            }
        }
        self.has_checked_set_aside = true;
        Ok(())
    }
}

/// Drops the corrupt batches that reads have found. No retry can send them, so they count as a loss. On error they
/// are kept for the next call.
pub(crate) fn drop_corrupt_batches(store: &mut Store, now: WallTime) -> Result<(), SpoolError> {
    if store.backlog.corrupt_batches.is_empty() {
        return Ok(());
    }

    let corrupt_ids = store.backlog.corrupt_batches.clone();
    store.transact(|transaction| {
        for &id in &corrupt_ids {
            transaction.drop_corrupt_batch(id, now)?;
        }
        Ok(())
    })?;
    store.backlog.corrupt_batches.clear();

    tracing::error!(
        dir = %store.config.dir.display(),
        batches = corrupt_ids.len(),
        "batches are corrupt on disk, and their metrics are lost; check the disk"
    );
    Ok(())
}
