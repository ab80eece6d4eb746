//! Runs an operator's change on the spool thread, slice by slice.

use std::time::Duration;

use forwarder::{Epoch, WallTime};
use tokio::time::{Instant, sleep};

use super::SpoolHandle;
use crate::{ChangedBatchTotals, SpoolChange, SpoolChangeError, SpoolChangeProgress};

/// How often a blocked replay checks for space.
const BLOCKED_REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A blocked replay fails once its link has delivered nothing for this long.
const BLOCKED_REPLAY_TIMEOUT: Duration = Duration::from_secs(60);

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
            Ok((progress, spool.table_cache.epoch, spool.config.is_from_spool_file))
        });
        let (progress, epoch, is_agent_stopped) = start.await?.ok_or(SpoolChangeError::Failed)?;
        let mut progress = progress?;

        let mut is_retry = false;
        let mut last_progress_at = started_at;
        loop {
            // A replay may take hours, and the watermark depends on when each batch is queued.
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

            if slice.progress.delivered_lines_if_blocked() != progress.delivered_lines_if_blocked() {
                last_progress_at = Instant::now();
            }
            progress = slice.progress;

            // Only a running agent frees space by delivering.
            let is_blocked = progress.delivered_lines_if_blocked().is_some();
            if is_blocked && !is_agent_stopped && last_progress_at.elapsed() < BLOCKED_REPLAY_TIMEOUT {
                sleep(BLOCKED_REPLAY_POLL_INTERVAL).await;
            } else if !slice.has_more {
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
            if spool.table_cache.epoch != epoch {
                return Ok(Err(SpoolChangeError::Reloaded));
            }

            let has_more = spool.apply_change_slice(&mut progress, now)?;
            Ok(Ok(ChangeSliceOutcome { progress, has_more }))
        });

        attempt.await?.transpose()
    }
}
