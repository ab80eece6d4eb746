//! Deletes the rows left behind by old epochs and removed nodes.

use std::time::Duration;

use tokio::time::Instant;

use crate::space::budget::Purpose;
use crate::tables::tally;
use crate::{Spool, SpoolError};

/// How long after startup a removed node's records are kept. Its last batches may be resent through other agents, and
/// the removal may be a mistake.
pub(crate) const REMOVED_GRACE: Duration = Duration::from_secs(10 * 60);
/// Removed nodes purged per second.
const REMOVED_AT_ONCE: usize = 16;

/// The schedule for purging the records of removed nodes.
pub(super) struct RemovedNodes {
    /// `None` once all of them are purged.
    purge_at: Option<Instant>,
}

impl Default for RemovedNodes {
    fn default() -> Self {
        Self { purge_at: Some(Instant::now() + REMOVED_GRACE) }
    }
}

impl Spool {
    /// Trims the records and deletes unused identities. Skipped on a full disk, which has space only for confirmations.
    pub(super) fn trim_records(&mut self) -> Result<(), SpoolError> {
        if !self.may_write(Purpose::Bookkeeping) || !self.records.salvages.is_empty() {
            return Ok(());
        }

        if self.records.seen.is_trim_due() {
            let tx = self.db.transaction()?;
            self.records.seen.trim(&tx)?;
            tx.commit()?;
        }

        if self.maintenance.removed_nodes.purge_at.is_some_and(|time| time <= Instant::now()) {
            self.forget_removed_nodes()?;
        }

        Ok(self.records.names.sweep(&self.db)?)
    }

    fn forget_removed_nodes(&mut self) -> Result<(), rusqlite::Error> {
        let Some(nodes) = &self.config.nodes else { return Ok(()) };
        let removed_nodes = self.records.seen.sources_besides(nodes);

        let tx = self.db.transaction()?;
        for name in removed_nodes.iter().take(REMOVED_AT_ONCE) {
            self.records.seen.forget_source(&tx, name)?;
            tally::fold(&tx, name, &self.config.node)?;
        }
        tx.commit()?;

        if removed_nodes.len() <= REMOVED_AT_ONCE {
            self.maintenance.removed_nodes.purge_at = None;
        }
        Ok(())
    }
}
