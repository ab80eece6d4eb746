//! Protects the selection of a replay from eviction and expiry.
//!
//! A replay may fill the spool beyond the limit for held batches. If it is then interrupted, maintenance would evict
//! exactly the batches that it has not sent yet. The pin therefore survives a failed replay and a restart, which gives
//! the operator time to run the replay again.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use forwarder::{SteadyTime, WallTime};

use crate::ids::BatchRowId;
use crate::tables::held;
use crate::{Spool, SpoolError};

/// The file in the spool directory that stores the pinned ids.
const PIN_FILE_NAME: &str = "replay.json";
/// How long the pin of an interrupted replay lasts.
const PIN_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The pin of a replay that has not finished.
#[derive(Debug)]
pub(crate) struct ReplayPin {
    /// The ids from the first selected batch to the newest batch when the replay started.
    ids: Range<BatchRowId>,
    /// Time of the first maintenance tick after the replay's last slice.
    idle_since: Option<SteadyTime>,
}

impl ReplayPin {
    /// Loads the pin that an earlier process left in `dir`.
    pub(crate) fn load(dir: &Path) -> Option<Self> {
        let json = fs::read(dir.join(PIN_FILE_NAME)).ok()?;
        let ids = serde_json::from_slice(&json).ok()?;
        Some(Self { ids, idle_since: None })
    }
}

impl Spool {
    /// Pins the held batches that were confirmed at `from` or later.
    pub(super) fn pin_for_replay(&mut self, from: WallTime) -> Result<(), SpoolError> {
        let first = held::first_held_confirmed_since(&self.db, from)?.unwrap_or(BatchRowId::MAX);
        let ids = first..self.table_cache.next_id;

        // Only the running agent exceeds the limit for held batches.
        if !self.config.is_from_spool_file {
            let file = self.config.dir.join(PIN_FILE_NAME);
            if let Err(error) = fs::write(&file, serde_json::json!(ids).to_string()) {
                tracing::warn!(file = %file.display(), %error, "cannot protect the replay's selection across a restart");
            }
        }

        self.in_memory.replay_pin = Some(ReplayPin { ids, idle_since: None });
        Ok(())
    }

    /// Records that the replay is still running.
    pub(super) fn renew_replay_pin(&mut self) {
        if let Some(pin) = &mut self.in_memory.replay_pin {
            pin.idle_since = None;
        }
    }

    /// Removes the pin of a replay that was interrupted long ago.
    pub(crate) fn expire_replay_pin(&mut self, now: SteadyTime) {
        let Some(pin) = &mut self.in_memory.replay_pin else {
            return;
        };

        let idle_since = *pin.idle_since.get_or_insert(now);
        if now.since(idle_since) >= PIN_IDLE_TIMEOUT {
            self.remove_replay_pin();
        }
    }

    pub(super) fn remove_replay_pin(&mut self) {
        self.in_memory.replay_pin = None;
        // A leftover file only delays evictions after the next restart.
        _ = fs::remove_file(self.config.dir.join(PIN_FILE_NAME));
    }

    /// The ids of the pinned batches. Undelivered metrics take precedence, so nothing is pinned while the disk or the
    /// spool is full (I19).
    pub(crate) fn replay_pinned_ids(&self) -> Range<BatchRowId> {
        let has_space = !self.budget.is_disk_full && self.budget.limits.fits_with_held(self.budget.usage);
        match &self.in_memory.replay_pin {
            Some(pin) if has_space => pin.ids.clone(),
            _ => Range::default(),
        }
    }
}
