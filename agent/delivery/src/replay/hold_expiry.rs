//! Keeps held batches from expiring while a replay request could not have reached the spool.
//!
//! A writer that is stopped or cut off sends its request when it returns, which may be long after `hold` has passed.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{Clock, WallTime};
use spool::{ReadConsistency, SpoolHandle, SpoolReadError};
use tokio::time::{Instant, sleep};

use super::ReplayManager;
use crate::acks::AckTracker;
use crate::timeouts::{MAX_CLOCK_UNCERTAINTY, WATERMARK_UPDATE_INTERVAL};

/// Readers that have kept up for this long have received a current watermark, and responded with their requests.
const REQUEST_DELAY: Duration = MAX_CLOCK_UNCERTAINTY;
/// A site selects a replay by the time of this node's acknowledgement, so it would miss a batch that was delivered much later.
const MAX_DELAY_FOR_SITE_REPLAY: Duration = Duration::from_secs(30);
const UPDATE_INTERVAL: Duration = WATERMARK_UPDATE_INTERVAL;

/// Suspends and resumes the expiry of each link.
pub struct HoldExpiryGuard {
    replays: ReplayManager,
    acks: AckTracker,
    spool: SpoolHandle,
    /// When the readers of each link with end-to-end acknowledgements were last absent or behind.
    out_of_contact_at: BTreeMap<String, Instant>,
}

impl HoldExpiryGuard {
    /// Creates a guard for the held batches in `spool`.
    pub fn new(replays: ReplayManager, acks: AckTracker, spool: SpoolHandle) -> Self {
        Self { replays, acks, spool, out_of_contact_at: BTreeMap::new() }
    }

    /// Call this once before the spool's first maintenance.
    pub async fn update(&mut self, now: WallTime) -> Result<(), SpoolReadError> {
        let report = self
            .spool
            .read_with_consistency(ReadConsistency::Recent, |spool| spool.report())
            .await?;

        let mut held_since = self.replays.coordinator.lock().own_copies_needed_since();
        for link in report.links {
            if link
                .oldest_ms
                .is_some_and(|time| now.since(time) > MAX_DELAY_FOR_SITE_REPLAY)
            {
                self.replays
                    .coordinator
                    .lock()
                    .record_late_deliveries(&link.name, now);
            }

            let Some(is_queue_read) = self.acks.is_queue_read(&link.name) else {
                continue;
            };
            let is_behind = link
                .unacknowledged_since_ms
                .is_some_and(|time| now.since(time) > REQUEST_DELAY / 2);

            let out_of_contact_at = self
                .out_of_contact_at
                .entry(link.name.clone())
                .or_insert_with(Instant::now);
            if !is_queue_read || is_behind {
                *out_of_contact_at = Instant::now();
            }
            if out_of_contact_at.elapsed() < REQUEST_DELAY {
                held_since.insert(link.name, WallTime::MIN);
            }
        }

        let suspend = move |spool: &mut spool::Spool| {
            spool.suspend_hold_expiry(held_since.clone());
            Ok(())
        };
        self.spool
            .read_with_consistency(ReadConsistency::Recent, suspend)
            .await
    }

    /// Never returns.
    pub async fn run(mut self, clock: Clock) {
        loop {
            sleep(UPDATE_INTERVAL).await;
            // The status already reports spool errors.
            self.update(clock.now()).await.ok();
        }
    }
}
