//! Deletes the rows left behind by old epochs and removed nodes.

use std::time::Duration;

use tokio::time::Instant;

use crate::space::budget::SpoolWritePurpose;
use crate::tables::tally;
use crate::{Spool, SpoolError};

/// How long after startup a removed node's records are kept. Its last batches may be resent through other agents, and
/// the removal may be a mistake.
pub(crate) const REMOVED_NODE_PURGE_DELAY: Duration = Duration::from_secs(10 * 60);
/// Removed nodes purged per second.
const MAX_PURGED_NODES_PER_TICK: usize = 16;

/// The schedule for purging the records of removed nodes.
pub(super) struct RemovedNodePurge {
    /// `None` once all of them are purged.
    purge_at: Option<Instant>,
}

impl Default for RemovedNodePurge {
    fn default() -> Self {
        Self { purge_at: Some(Instant::now() + REMOVED_NODE_PURGE_DELAY) }
    }
}

impl Spool {
    /// Trims the records and deletes unused identities. Skipped on a full disk, which has space only for confirmations.
    pub(super) fn trim_bookkeeping_tables(&mut self) -> Result<(), SpoolError> {
        if !self.try_reserve_space(SpoolWritePurpose::Bookkeeping) || !self.table_cache.salvages.is_empty() {
            return Ok(());
        }

        if self.table_cache.seq_records.is_trim_due() {
            let tx = self.db.transaction()?;
            self.table_cache.seq_records.trim_to_budget(&tx)?;
            tx.commit()?;
        }

        if self
            .maintenance
            .removed_nodes
            .purge_at
            .is_some_and(|time| time <= Instant::now())
        {
            self.purge_removed_nodes()?;
        }

        Ok(self.table_cache.names.sweep_unused_identities(&self.db)?)
    }

    fn purge_removed_nodes(&mut self) -> Result<(), rusqlite::Error> {
        let Some(nodes) = &self.config.nodes else { return Ok(()) };
        let removed_nodes = self.table_cache.seq_records.sources_excluding_nodes(nodes);

        let tx = self.db.transaction()?;
        for name in removed_nodes.iter().take(MAX_PURGED_NODES_PER_TICK) {
            self.table_cache.seq_records.evict_source(&tx, name)?;
            tally::merge_drained_origin_tallies(&tx, name, &self.config.node)?;
        }
        tx.commit()?;

        if removed_nodes.len() <= MAX_PURGED_NODES_PER_TICK {
            self.maintenance.removed_nodes.purge_at = None;
        }
        Ok(())
    }
}
