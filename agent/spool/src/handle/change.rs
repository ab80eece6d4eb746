//! Runs an operator's change on the spool thread, slice by slice.

use std::time::Duration;

use forwarder::{Epoch, WallTime};
use tokio::time::Instant;

use super::SpoolHandle;
use crate::{ChangedBatchTotals, SpoolChange, SpoolChangeError, SpoolChangeProgress};

/// The state of a change after one of its slices.
struct ChangeSliceOutcome {
    progress: SpoolChangeProgress,
    has_more: bool,
}

impl SpoolHandle {
    /// Applies a change once earlier ones are done. Producers and links are served between slices. If the future is
    /// dropped, the change stops after the current slice.
    pub async fn apply_change(
        &self,
        change: SpoolChange,
        now: WallTime,
    ) -> Result<Vec<ChangedBatchTotals>, SpoolChangeError> {
        let started_at = Instant::now();
        let _change_guard = self.change_lock.lock().await;

        let start = self.run_job_with_recovery(|spool| {
            let progress = spool.begin_change(change);
            Ok((progress, spool.store.table_cache.epoch))
        });
        let (progress, epoch) = start.await?.ok_or(SpoolChangeError::Failed)?;
        let mut progress = progress?;

        let mut is_retry = false;
        loop {
            let slice_time = now + Duration::from_secs(started_at.elapsed().as_secs());
            let Some(slice) = self.try_change_slice(progress.clone(), epoch, slice_time).await? else {
                // A failed slice is retried once.
                if is_retry {
                    return Err(SpoolChangeError::Failed);
                }
                is_retry = true;
                continue;
            };
            is_retry = false;

            progress = slice.progress;
            if !slice.has_more {
                return progress.into_affected_batches();
            }
        }
    }

    /// Applies the next slice of a change that began in `epoch`. Returns `None` if the slice failed.
    async fn try_change_slice(
        &self,
        mut progress: SpoolChangeProgress,
        epoch: Epoch,
        now: WallTime,
    ) -> Result<Option<ChangeSliceOutcome>, SpoolChangeError> {
        let attempt = self.run_job_with_recovery(move |spool| {
            // After a reload, the names in the command may belong to other backlogs.
            if spool.store.table_cache.epoch != epoch {
                return Ok(Err(SpoolChangeError::Reloaded));
            }

            let has_more = spool.apply_change_slice(&mut progress, now)?;
            Ok(Ok(ChangeSliceOutcome { progress, has_more }))
        });

        attempt.await?.transpose()
    }
}
