//! Deletes the rows left behind by old epochs and removed nodes.

use std::time::Duration;

use tokio::time::Instant;

use crate::SpoolError;
use crate::space::budget::SpoolWritePurpose;
use crate::store::Store;
use crate::tables::tally;

/// How long after startup a removed node's records are kept. Its last batches may be resent through other agents, and
/// the removal may be a mistake.
pub(crate) const REMOVED_NODE_PURGE_DELAY: Duration = Duration::from_secs(10 * 60);
/// Removed nodes purged per second.
const MAX_PURGED_NODES_PER_TICK: usize = 16;

/// Keeps the sequence records within their budget, and purges those of removed nodes.
pub(super) struct RecordTrimmer {
    /// `None` once all removed nodes are purged.
    purge_at: Option<Instant>,
}

impl Default for RecordTrimmer {
    fn default() -> Self {
        Self { purge_at: Some(Instant::now() + REMOVED_NODE_PURGE_DELAY) }
    }
}

impl RecordTrimmer {
    /// Trims the records and deletes unused identities. Skipped on a full disk, which has space only for confirmations.
    pub(crate) fn trim_bookkeeping_tables(&mut self, store: &mut Store) -> Result<(), SpoolError> {
        if !store
            .space
            .try_reserve_space(&store.db, SpoolWritePurpose::Bookkeeping)
            || !store.table_cache.salvages.is_empty()
        {
            return Ok(());
        }

        if store.table_cache.seq_records.is_trim_due() {
            let tx = store.db.transaction()?;
            store.table_cache.seq_records.trim_to_budget(&tx)?;
            tx.commit()?;
        }

        if self.purge_at.is_some_and(|time| time <= Instant::now()) {
            self.purge_removed_nodes(store)?;
        }

        Ok(store.table_cache.names.sweep_unused_identities(&store.db)?)
    }

    fn purge_removed_nodes(&mut self, store: &mut Store) -> Result<(), rusqlite::Error> {
        let Some(nodes) = &store.config.nodes else {
            return Ok(());
        };
        let removed_nodes = store.table_cache.seq_records.sources_excluding_nodes(nodes);

        let tx = store.db.transaction()?;
        for name in removed_nodes.iter().take(MAX_PURGED_NODES_PER_TICK) {
            store.table_cache.seq_records.evict_source(&tx, name)?;
            tally::merge_drained_origin_tallies(&tx, name, &store.config.node)?;
        }
        tx.commit()?;

        if removed_nodes.len() <= MAX_PURGED_NODES_PER_TICK {
            self.purge_at = None;
        }
        Ok(())
    }
}
