//! Converts a spool to format 4, so that every release since 0.2.0 can open it after a rollback.

use forwarder::WallTime;

use crate::tables::migration::format_4;
use crate::{
    BatchSelection, Spool, SpoolChange, SpoolChangeAction, SpoolChangeError, SpoolError, read_schema_version,
};

/// Why a spool still has the current format. It remains usable by this release.
#[derive(Debug, thiserror::Error)]
pub enum SpoolDowngradeError {
    /// An older release would skip the unacknowledged batches in the corrupt file.
    #[error(
        "a corrupt spool file is still being salvaged: start the agent, and wait until its log says that every readable batch was copied"
    )]
    Salvaging,
    /// An older release cannot aggregate the stored points.
    #[error(
        "aggregates have open buckets: remove `aggregates` from the topology, start this version of the agent, and run `packetboat drain` to write their results"
    )]
    OpenBuckets,
    /// The new format number is only in the write-ahead log.
    #[error("another process is reading the spool: stop it, and run the command again")]
    InUse,
    /// The unacknowledged batches could not be requeued.
    #[error(transparent)]
    Change(#[from] SpoolChangeError),
    /// The file could not be written.
    #[error(transparent)]
    Spool(#[from] SpoolError),
}

impl Spool {
    /// Returns the unacknowledged batches to the backlog, converts the file to format 4 and closes it. Returns the
    /// number of requeued metrics.
    pub fn downgrade(mut self, now: WallTime) -> Result<u64, SpoolDowngradeError> {
        if !self.table_cache.salvages.is_empty() {
            return Err(SpoolDowngradeError::Salvaging);
        }

        if self.has_open_buckets()? {
            return Err(SpoolDowngradeError::OpenBuckets);
        }

        let requeue = SpoolChange {
            selection: BatchSelection::default(),
            action: SpoolChangeAction::RequeueUnacknowledged,
            is_dry_run: false,
        };
        let mut progress = self.begin_change(requeue)?;
        while self.apply_change_slice(&mut progress, now)? {}
        let requeued_lines = progress.into_affected_batches()?.iter().map(|link| link.lines).sum();

        self.delete_overtaking_values()?;
        format_4::downgrade_to_format_4(&mut self.db).map_err(SpoolError::from)?;

        // Closing the spool checkpoints the write-ahead log, unless another process has the file open.
        let dir = self.config.dir.clone();
        drop(self);
        if read_schema_version(&dir) != Some(4) {
            return Err(SpoolDowngradeError::InUse);
        }
        Ok(requeued_lines)
    }
}
