//! Drops batches that have waited longer than the `max_age` of their link.
//!
//! A batch's age is reliable only while the clock is correct. Batches from before a clock jump may have incorrect
//! acceptance times, so they never expire. The agent cannot detect a clock correction while it was stopped, or clock
//! skew on the agent that ingested a batch, so a batch is also kept while one of its lines has a recent timestamp.
//!
//! Old batches usually come first, but a batch from another agent may be anywhere in the backlog, so a slow sweep
//! checks them all. A link may outrun the sweep, so the spool also checks each batch that it reads for the link.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{Reading, Wall};
use tokio::time::Instant;

use crate::ids::DeliveryState::{self, Aside, Waiting};
use crate::ids::{BatchId, LinkIndex};
use crate::tables::{deliveries, owner};
use crate::{DropReason, LeasedBatch, Spool, SpoolError};

/// A clock step larger than this counts as a jump.
const JUMP: Duration = Duration::from_secs(60);
/// Batches checked per slice. The expired ones are dropped in one transaction. No lease has more rows than this.
const SLICE: usize = forwarder::batch::BATCH_PARTS_MAX;
/// The sweep of a link pauses for a second after this many slices without an expired batch.
const SWEPT_SLICES: usize = 10;
/// Approximate time budget for dropping batches, per link and second.
const DROPS_FOR: Duration = Duration::from_millis(20);

/// The range of timestamps, in seconds, that show a batch to be newer than `cutoff`. Future timestamps are excluded,
/// because they would keep a batch forever.
pub(super) fn young_timestamps(cutoff: Wall, now: Wall) -> RangeInclusive<i64> {
    cutoff.seconds() + 1..=(now + JUMP).seconds()
}

/// One tick's search for the expired batches of one link.
struct Sweep {
    link: LinkIndex,
    /// Batches from before this time are expired.
    before: Wall,
    now: Wall,
    until: Instant,
    /// The last row checked. It starts at [`BatchId::NONE`] and wraps around at the end of the backlog.
    after: BatchId,
}

impl Spool {
    /// Drops the batches that are too old for their link. Call this about once per second.
    pub(crate) fn drop_expired(&mut self, now: Reading) -> Result<(), SpoolError> {
        self.note_clock_jump(now)?;

        for link in LinkIndex::all(self.links.len()) {
            let Some(cutoff) = self.expired_before(link, now.wall) else { continue };
            self.links[link].leases.recall_older(cutoff);

            // Always check the head of the backlog, where old batches usually are.
            let previous_cursor =
                self.maintenance.swept_for_expired.get(&link).copied().unwrap_or(BatchId::NONE);
            let mut sweep = Sweep {
                link,
                before: cutoff,
                now: now.wall,
                until: Instant::now() + DROPS_FOR,
                after: BatchId::NONE,
            };
            self.sweep(&mut sweep, 1)?;

            // If the backlog is longer, resume where the last tick stopped.
            if sweep.after > BatchId::NONE {
                sweep.after = sweep.after.max(previous_cursor);
                self.sweep(&mut sweep, SWEPT_SLICES)?;
            }
            self.maintenance.swept_for_expired.insert(link, sweep.after);
        }
        Ok(())
    }

    /// Drops the expired rows of batches that were just leased for `link`. Returns whether there were any.
    pub(crate) fn drop_expired_of(
        &mut self,
        link: LinkIndex,
        leases: &[LeasedBatch],
        now: Reading,
    ) -> Result<bool, SpoolError> {
        let Some(cutoff) = self.expired_before(link, now.wall) else { return Ok(false) };

        let mut expired_ids = Vec::new();
        for lease in leases.iter().filter(|lease| lease.batch.accepted().first < cutoff) {
            self.note_clock_jump(now)?;

            for state in [Waiting, Aside] {
                let rows = self.find_expired(link, state, lease.first..=lease.last, cutoff, now.wall)?;
                for (id, is_expired) in rows {
                    if is_expired {
                        expired_ids.push(id);
                    }
                }
            }
        }

        self.expire(link, &expired_ids, now.wall)?;
        Ok(!expired_ids.is_empty())
    }

    fn note_clock_jump(&mut self, now: Reading) -> Result<(), SpoolError> {
        let step = now.stepped - self.maintenance.stepped;
        self.maintenance.stepped = now.stepped;

        if step.abs() > JUMP {
            self.maintenance.jumped_at = Some(now.steady());
            owner::note_clock_jump(&self.db, self.records.next_id.previous())?;
        }
        Ok(())
    }

    /// Batches of `link` from before this time are expired. `None` if the link has no `max_age`.
    fn expired_before(&self, link: LinkIndex, now: Wall) -> Option<Wall> {
        let max_age = self.config.links[link].max_age?;
        Some(now - max_age)
    }

    /// One slice of the `rows` that `link` has in `state`, and whether each is expired.
    fn find_expired(
        &self,
        link: LinkIndex,
        state: DeliveryState,
        rows: RangeInclusive<BatchId>,
        cutoff: Wall,
        now: Wall,
    ) -> Result<Vec<(BatchId, bool)>, rusqlite::Error> {
        let recent_range = young_timestamps(cutoff, now);
        deliveries::find_expired(&self.db, self.links[link].id, state, &rows, cutoff, &recent_range, SLICE)
    }

    fn expire(&mut self, link: LinkIndex, ids: &[BatchId], now: Wall) -> Result<(), SpoolError> {
        if ids.is_empty() {
            return Ok(());
        }

        let link_id = self.links[link].id;
        self.transact(|transaction| {
            for &id in ids {
                transaction.drop_batch(link_id, id, DropReason::Expired, now)?;
            }
            Ok(())
        })
    }

    /// Drops expired batches until the backlog ends, time runs out, or `max_clean_slices` slices contained none.
    fn sweep(&mut self, sweep: &mut Sweep, max_clean_slices: usize) -> Result<(), SpoolError> {
        let mut clean_slices = 0;
        loop {
            let has_expired_batches = self.sweep_slice(sweep)?;
            if !has_expired_batches {
                clean_slices += 1;
            }

            let has_wrapped = sweep.after == BatchId::NONE;
            if clean_slices == max_clean_slices || has_wrapped || Instant::now() >= sweep.until {
                return Ok(());
            }
        }
    }

    /// Drops the expired batches in the next slice, except those in flight. Returns whether any were expired.
    fn sweep_slice(&mut self, sweep: &mut Sweep) -> Result<bool, SpoolError> {
        let Sweep { link, before: cutoff, now, after, .. } = *sweep;
        let rows = self.find_expired(link, Waiting, after.next()..=BatchId::MAX, cutoff, now)?;

        // A short slice is the end of the backlog, so the sweep wraps around.
        sweep.after = rows.get(SLICE - 1).map_or(BatchId::NONE, |&(id, _)| id);

        let ids_to_drop: Vec<BatchId> = rows
            .iter()
            .filter(|&&(id, is_expired)| is_expired && !self.links[link].leases.is_out(id))
            .map(|&(id, _)| id)
            .collect();
        self.expire(link, &ids_to_drop, now)?;

        Ok(rows.iter().any(|&(_, is_expired)| is_expired))
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;
    use crate::SpoolConfig;

    #[test]
    fn only_a_jump_of_more_than_a_minute_counts() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool =
            Spool::open(SpoolConfig::with_one_link(dir.path(), "us-east", "eu"), Wall(0)).unwrap();
        let mut has_jumped = |second: i64, ms| {
            let now = Reading { wall: Wall(ms), stepped: Offset(ms - 1000 - second * 1000) };
            spool.note_clock_jump(now).unwrap();
            spool.maintenance.jumped_at == Some(now.steady())
        };

        assert!(!has_jumped(0, 1_000));
        assert!(!has_jumped(3600, 3_601_000));
        assert!(!has_jumped(3601, 3_661_000), "the clock was corrected a little");
        assert!(has_jumped(3602, 1_700_000_000_000));
        assert!(!has_jumped(3603, 1_700_000_001_000));
        assert!(has_jumped(3604, 5));
    }
}
