//! Expires the batches that the links hold for a replay.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use tokio::time::Instant;

use crate::SpoolError;
use crate::backlog::SpoolLink;
use crate::expiry::unexpired_timestamps;
use crate::ids::LinkRowId;
use crate::store::Store;
use crate::tables::held::{self, BatchHeldForReplay};
use crate::tables::links;

/// Time budget per second for evicting held batches.
const EVICTION_TIME_PER_TICK: Duration = Duration::from_millis(20);
/// Retention of a removed link's held batches, if its `hold` is not stored in the file.
const FALLBACK_HOLD_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Decides how long held batches stay.
#[derive(Default)]
pub(crate) struct HeldBatches {
    needed_since_by_link: BTreeMap<String, WallTime>,
}

impl HeldBatches {
    /// See [`crate::Spool::suspend_hold_expiry`].
    pub(crate) fn suspend_expiry(&mut self, needed_since_by_link: BTreeMap<String, WallTime>) {
        self.needed_since_by_link = needed_since_by_link;
    }

    /// Evicts held batches that exceed their link's retention time, or that would fill the disk. Call this about once
    /// per second.
    pub(crate) fn expire_held(
        &self,
        store: &mut Store,
        now: ClockReading,
        clock_jumped_at: Option<SteadyTime>,
    ) -> Result<(), SpoolError> {
        if store.space.budget.usage.held_bytes == 0 {
            return Ok(());
        }

        // The first deletion is exempt from the deadline, so that every tick makes progress on a busy machine.
        let deadline = Instant::now() + EVICTION_TIME_PER_TICK;
        let changes_before = store.db.total_changes();
        let has_time =
            |store: &Store| store.db.total_changes() == changes_before || Instant::now() < deadline;

        for link in links::all_ids(&store.db)? {
            let cutoff = self.hold_cutoff(store, link, now, clock_jumped_at)?;
            while has_time(store) {
                let has_evicted = evict_held_before(store, link, cutoff, now.wall)?;
                if !has_evicted {
                    break;
                }
            }
        }

        // Held batches must not fill the disk, which would block the producers and other programs.
        while has_time(store) {
            let available_bytes = store.space.disk_bytes_after_shrinking(&store.db)?;
            let reserve_bytes = store.space.budget.limits.reserve_bytes;
            if available_bytes >= reserve_bytes {
                break;
            }

            let slice_bytes = store.space.budget.limits.max_slice_bytes();
            let evicted_amount = store.transact(|transaction| {
                // Replays give way only when half of that margin is used up.
                transaction.replay_pins.is_enforced &= available_bytes >= reserve_bytes / 2;
                transaction.evict_held(slice_bytes)
            })?;
            if evicted_amount.batches == 0 {
                break;
            }
        }
        Ok(())
    }

    /// The held batches of `link` that were confirmed before this time have expired.
    fn hold_cutoff(
        &self,
        store: &Store,
        link: LinkRowId,
        now: ClockReading,
        clock_jumped_at: Option<SteadyTime>,
    ) -> Result<WallTime, SpoolError> {
        let hold_time = held::read_hold_duration(&store.db, link)?.unwrap_or(FALLBACK_HOLD_TIME);
        if hold_time.is_zero() {
            return Ok(WallTime::MAX);
        }

        // Batches from before a clock jump may be newer than they appear.
        if let Some(jumped_at) = clock_jumped_at
            && now.steady().since(jumped_at) < hold_time
        {
            return Ok(WallTime::MIN);
        }

        let held_since = SpoolLink::index_of(&store.backlog.links, link)
            .and_then(|index| self.needed_since_by_link.get(&store.config.links[index].name));
        Ok((now.wall - hold_time).min(held_since.copied().unwrap_or(WallTime::MAX)))
    }
}

/// Evicts the oldest batches that `link` holds, if they were confirmed before `cutoff`. Returns whether there were
/// any.
fn evict_held_before(
    store: &mut Store,
    link: LinkRowId,
    cutoff: WallTime,
    now: WallTime,
) -> Result<bool, SpoolError> {
    // The clock may have been corrected while the agent was stopped.
    let recent_range = unexpired_timestamps(cutoff, now);
    let pins = store.replay_pins();
    let policy =
        SpoolLink::index_of(&store.backlog.links, link).map(|index| store.config.links[index].late_data);
    let first_needed = pins.first_needed_for_correction(&store.db, link, policy.unwrap_or_default())?;
    let is_expired = |held: BatchHeldForReplay| {
        held.batch < first_needed && held.confirmed_at < cutoff && !recent_range.contains(&held.max_timestamp)
    };

    // Check before starting a transaction, so that an idle spool stays idle.
    let oldest = held::oldest_unpinned(&store.db, &[link], &pins)?;
    if !oldest.is_some_and(is_expired) {
        return Ok(false);
    }

    store.transact(|transaction| transaction.evict_held_while(&[link], |_, batch| is_expired(batch)))?;
    Ok(true)
}
