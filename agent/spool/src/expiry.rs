//! Drops batches that have waited longer than the `max_age` of their link.
//!
//! A batch's age is reliable only while the clock is correct. Batches from before a clock jump may have incorrect
//! acceptance times, so they never expire. The agent cannot detect a clock correction while it was stopped, or clock
//! skew on the agent that ingested a batch, so a batch is also kept while one of its lines has a recent timestamp.
//!
//! Old batches usually come first, but a batch from another agent may be anywhere in the backlog, so a slow sweep
//! checks them all. A link may outrun the sweep, so the spool also checks each batch that it reads for the link.
//!
//! Only queued and set-aside batches expire, so an unacknowledged batch expires only if it has to be resent.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{ClockOffset, ClockReading, SteadyTime, WallTime};
use tokio::time::Instant;

use crate::ids::BatchDeliveryState::{self, Queued, SetAside};
use crate::ids::{BatchRowId, LinkIndex};
use crate::store::Store;
use crate::tables::{deliveries, owner};
use crate::{DropReason, LeasedBatch, SpoolError};

/// A clock step larger than this counts as a jump.
const CLOCK_JUMP_THRESHOLD: Duration = Duration::from_secs(60);
/// Batches checked per slice. The expired ones are dropped in one transaction. No lease has more rows than this.
const BATCHES_PER_SLICE: usize = forwarder::batch::MAX_BATCH_PARTS;
/// The sweep of a link pauses for a second after this many slices without an expired batch.
const MAX_CLEAN_SLICES_PER_TICK: usize = 10;
/// Approximate time budget for dropping batches, per link and second.
const EXPIRY_TIME_PER_TICK: Duration = Duration::from_millis(20);

/// The range of timestamps, in seconds, that show a batch to be newer than `cutoff`. Future timestamps are excluded,
/// because they would keep a batch forever.
pub(super) fn unexpired_timestamps(cutoff: WallTime, now: WallTime) -> RangeInclusive<i64> {
    cutoff.seconds() + 1..=(now + CLOCK_JUMP_THRESHOLD).seconds()
}

/// One tick's search for the expired batches of one link.
struct ExpirySweep {
    link: LinkIndex,
    /// Batches from before this time are expired.
    cutoff: WallTime,
    now: WallTime,
    deadline: Instant,
    /// The last row checked. It starts at [`BatchRowId::NONE`] and wraps around at the end of the backlog.
    cursor: BatchRowId,
}

/// Follows the clock, and sweeps the backlogs.
#[derive(Default)]
pub(crate) struct BacklogExpiry {
    /// The sum of the clock steps seen so far.
    total_clock_step: ClockOffset,
    clock_jumped_at: Option<SteadyTime>,
    /// The row after which each link's sweep resumes.
    cursors: HashMap<LinkIndex, BatchRowId>,
}

impl BacklogExpiry {
    /// The time of the last clock step that counted as a jump.
    pub(crate) fn clock_jumped_at(&self) -> Option<SteadyTime> {
        self.clock_jumped_at
    }

    /// Starts the sweeps over, because the links have changed.
    pub(crate) fn restart_sweeps(&mut self) {
        self.cursors.clear();
    }

    /// Drops the batches that are too old for their link. Call this about once per second.
    pub(crate) fn drop_expired(&mut self, store: &mut Store, now: ClockReading) -> Result<(), SpoolError> {
        self.record_clock_jump_if_any(store, now)?;

        for link in LinkIndex::all(store.backlog.links.len()) {
            let Some(cutoff) = expiry_cutoff(store, link, now.wall) else {
                continue;
            };
            store.backlog.links[link].leases.recall_read_ahead_older_than(cutoff);

            // Always check the head of the backlog, where old batches usually are.
            let previous_cursor = self.cursors.get(&link).copied().unwrap_or(BatchRowId::NONE);
            let mut sweep = ExpirySweep {
                link,
                cutoff,
                now: now.wall,
                deadline: Instant::now() + EXPIRY_TIME_PER_TICK,
                cursor: BatchRowId::NONE,
            };
            run_expiry_sweep(store, &mut sweep, 1)?;

            // If the backlog is longer, resume where the last tick stopped.
            if sweep.cursor > BatchRowId::NONE {
                sweep.cursor = sweep.cursor.max(previous_cursor);
                run_expiry_sweep(store, &mut sweep, MAX_CLEAN_SLICES_PER_TICK)?;
            }
            self.cursors.insert(link, sweep.cursor);
        }
        Ok(())
    }

    /// Drops the expired rows of batches that were just leased for `link`. Returns whether there were any.
    pub(crate) fn drop_expired_in_leases(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        leases: &[LeasedBatch],
        now: ClockReading,
    ) -> Result<bool, SpoolError> {
        let Some(cutoff) = expiry_cutoff(store, link, now.wall) else {
            return Ok(false);
        };

        let mut expired_ids = Vec::new();
        for lease in leases
            .iter()
            .filter(|lease| lease.batch.accepted_time_range().first < cutoff)
        {
            self.record_clock_jump_if_any(store, now)?;

            for state in [Queued, SetAside] {
                let rows = read_expiry_flags(store, link, state, lease.first..=lease.last, cutoff, now.wall)?;
                for (id, is_expired) in rows {
                    if is_expired {
                        expired_ids.push(id);
                    }
                }
            }
        }

        drop_as_expired(store, link, &expired_ids, now.wall)?;
        Ok(!expired_ids.is_empty())
    }

    fn record_clock_jump_if_any(&mut self, store: &Store, now: ClockReading) -> Result<(), SpoolError> {
        let step = now.wall_offset - self.total_clock_step;
        self.total_clock_step = now.wall_offset;

        if step.abs() > CLOCK_JUMP_THRESHOLD {
            self.clock_jumped_at = Some(now.steady());
            owner::record_clock_jump(&store.db, store.table_cache.next_id.previous())?;
        }
        Ok(())
    }
}

/// Batches of `link` from before this time are expired. `None` if the link has no `max_age`.
fn expiry_cutoff(store: &Store, link: LinkIndex, now: WallTime) -> Option<WallTime> {
    let max_age = store.config.links[link].max_age?;
    Some(now - max_age)
}

/// One slice of the `rows` that `link` has in `state`, and whether each is expired.
fn read_expiry_flags(
    store: &Store,
    link: LinkIndex,
    state: BatchDeliveryState,
    rows: RangeInclusive<BatchRowId>,
    cutoff: WallTime,
    now: WallTime,
) -> Result<Vec<(BatchRowId, bool)>, rusqlite::Error> {
    let recent_range = unexpired_timestamps(cutoff, now);
    deliveries::read_expiry_flags(
        &store.db,
        store.backlog.links[link].id,
        state,
        &rows,
        cutoff,
        &recent_range,
        BATCHES_PER_SLICE,
    )
}

fn drop_as_expired(
    store: &mut Store,
    link: LinkIndex,
    ids: &[BatchRowId],
    now: WallTime,
) -> Result<(), SpoolError> {
    if ids.is_empty() {
        return Ok(());
    }

    let link_id = store.backlog.links[link].id;
    store.transact(|transaction| {
        for &id in ids {
            transaction.drop_batch(link_id, id, DropReason::Expired, now)?;
        }
        Ok(())
    })
}

/// Drops expired batches until the backlog ends, time runs out, or `max_clean_slices` slices contained none.
fn run_expiry_sweep(
    store: &mut Store,
    sweep: &mut ExpirySweep,
    max_clean_slices: usize,
) -> Result<(), SpoolError> {
    let mut clean_slices = 0;
    loop {
        let has_expired_batches = expire_next_slice(store, sweep)?;
        if !has_expired_batches {
            clean_slices += 1;
        }

        let has_wrapped = sweep.cursor == BatchRowId::NONE;
        if clean_slices == max_clean_slices || has_wrapped || Instant::now() >= sweep.deadline {
            return Ok(());
        }
    }
}

/// Drops the expired batches in the next slice, except those in flight. Returns whether any were expired.
fn expire_next_slice(store: &mut Store, sweep: &mut ExpirySweep) -> Result<bool, SpoolError> {
    let ExpirySweep { link, cutoff, now, cursor, .. } = *sweep;
    let rows = read_expiry_flags(store, link, Queued, cursor.next()..=BatchRowId::MAX, cutoff, now)?;

    // A short slice is the end of the backlog, so the sweep wraps around.
    sweep.cursor = rows
        .get(BATCHES_PER_SLICE - 1)
        .map_or(BatchRowId::NONE, |&(id, _)| id);

    let ids_to_drop: Vec<BatchRowId> = rows
        .iter()
        .filter(|&&(id, is_expired)| is_expired && !store.backlog.links[link].leases.is_in_flight(id))
        .map(|&(id, _)| id)
        .collect();
    drop_as_expired(store, link, &ids_to_drop, now)?;

    Ok(rows.iter().any(|&(_, is_expired)| is_expired))
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use super::*;
    use crate::Spool;
    use crate::SpoolConfig;

    #[test]
    fn only_a_jump_of_more_than_a_minute_counts() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool =
            Spool::open(SpoolConfig::with_one_link(dir.path(), "us-east", "eu"), WallTime(0)).unwrap();
        let mut has_jumped = |second: i64, ms| {
            let now = ClockReading {
                wall: WallTime(ms),
                wall_offset: ClockOffset(ms - 1000 - second * 1000),
            };
            spool.expiry.record_clock_jump_if_any(&spool.store, now).unwrap();
            spool.expiry.clock_jumped_at == Some(now.steady())
        };

        assert!(!has_jumped(0, 1_000));
        assert!(!has_jumped(3600, 3_601_000));
        assert!(!has_jumped(3601, 3_661_000), "the clock was corrected a little");
        assert!(has_jumped(3602, 1_700_000_000_000));
        assert!(!has_jumped(3603, 1_700_000_001_000));
        assert!(has_jumped(3604, 5));
    }
}
