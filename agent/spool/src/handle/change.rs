//! Runs an operator's change on the spool thread, slice by slice.

use std::time::Duration;

use forwarder::Wall;
use tokio::time::{Instant, sleep};

use super::SpoolHandle;
use crate::{Change, ChangeError, Touched};

/// How often a blocked replay checks for space.
const BLOCKED_RETRY: Duration = Duration::from_millis(100);
/// A blocked replay fails once its link has delivered nothing for this long.
const BLOCKED_MAX: Duration = Duration::from_secs(60);

impl SpoolHandle {
    /// Applies a change once earlier ones are done. Producers and links are served between slices. If the future is dropped, the
    /// change stops after the current slice.
    pub async fn change(&self, change: Change, now: Wall) -> Result<Vec<Touched>, ChangeError> {
        let began = Instant::now();
        let _turn = self.changing.lock().await;

        let begun = self.attempt(|spool| {
            Ok((spool.begin_change(change), spool.records.epoch, spool.config.is_from_file))
        });
        let (begun, epoch, is_agent_stopped) = begun.await?.ok_or(ChangeError::Failed)?;
        let mut progress = begun?;
        let (mut is_retried, mut moved_at) = (false, began);
        loop {
            // A replay may take hours, and the watermark depends on when each batch is queued.
            let now = now + Duration::from_secs(began.elapsed().as_secs());
            let mut next = progress.clone();
            let slice = self.attempt(move |spool| {
                // After a reload, the names in the command may belong to other backlogs.
                if spool.records.epoch != epoch {
                    return Ok(Err(ChangeError::Reloaded));
                }
                Ok(Ok((spool.change_slice(&mut next, now)?, next)))
            });
            let Some((has_more, next)) = slice.await?.transpose()? else {
                if std::mem::replace(&mut is_retried, true) {
                    return Err(ChangeError::Failed);
                }
                continue;
            };
            if next.blocked_at_delivered() != progress.blocked_at_delivered() {
                moved_at = Instant::now();
            }
            (progress, is_retried) = (next, false);
            let is_blocked = progress.blocked_at_delivered().is_some();
            if is_blocked && !is_agent_stopped && moved_at.elapsed() < BLOCKED_MAX {
                sleep(BLOCKED_RETRY).await;
            } else if !has_more {
                return progress.into_touched();
            }
        }
    }
}
