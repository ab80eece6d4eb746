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

/// The range of timestamps, in seconds, that show a batch to be newer than `before`. Future timestamps are excluded,
/// because they would keep a batch forever.
pub(super) fn young_timestamps(before: Wall, now: Wall) -> RangeInclusive<i64> {
    before.seconds() + 1..=(now + JUMP).seconds()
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
        let now = now.wall;
        for link in LinkIndex::all(self.links.len()) {
            let Some(before) = self.expired_before(link, now) else { continue };
            self.links[link].leases.recall_older(before);
            let swept = self.maintenance.swept_for_expired.get(&link).copied().unwrap_or(BatchId::NONE);
            let mut sweep =
                Sweep { link, before, now, until: Instant::now() + DROPS_FOR, after: BatchId::NONE };
            self.sweep(&mut sweep, 1)?;
            if sweep.after > BatchId::NONE {
                sweep.after = sweep.after.max(swept);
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
        leased: &[LeasedBatch],
        now: Reading,
    ) -> Result<bool, SpoolError> {
        let Some(before) = self.expired_before(link, now.wall) else { return Ok(false) };
        let mut expired = Vec::new();
        for old in leased.iter().filter(|leased| leased.batch.accepted().first < before) {
            self.note_clock_jump(now)?;
            for state in [Waiting, Aside] {
                let found = self.find_expired(link, state, old.first..=old.last, before, now.wall)?;
                expired.extend(found.into_iter().filter_map(|(id, is_expired)| is_expired.then_some(id)));
            }
        }
        self.expire(link, &expired, now.wall)?;
        Ok(!expired.is_empty())
    }

    fn note_clock_jump(&mut self, now: Reading) -> Result<(), SpoolError> {
        let step = now.stepped - std::mem::replace(&mut self.maintenance.stepped, now.stepped);
        if step.abs() > JUMP {
            self.maintenance.jumped_at = Some(now.steady());
            owner::note_clock_jump(&self.db, self.records.next_id.previous())?;
        }
        Ok(())
    }

    /// Batches of `link` from before this time are expired. `None` if the link has no `max_age`.
    fn expired_before(&self, link: LinkIndex, now: Wall) -> Option<Wall> {
        Some(now - self.config.links[link].max_age?)
    }

    /// One slice of the `rows` that `link` has in `state`, and whether each is expired.
    fn find_expired(
        &self,
        link: LinkIndex,
        state: DeliveryState,
        rows: RangeInclusive<BatchId>,
        before: Wall,
        now: Wall,
    ) -> Result<Vec<(BatchId, bool)>, rusqlite::Error> {
        let young = young_timestamps(before, now);
        deliveries::find_expired(&self.db, self.links[link].id, state, &rows, before, &young, SLICE)
    }

    fn expire(&mut self, link: LinkIndex, ids: &[BatchId], now: Wall) -> Result<(), SpoolError> {
        if ids.is_empty() {
            return Ok(());
        }
        let link = self.links[link].id;
        self.transact(|transaction| {
            ids.iter().try_for_each(|&id| transaction.drop_batch(link, id, DropReason::Expired, now))
        })
    }

    /// Drops expired batches until the backlog ends, time runs out, or `young_slices` slices contained none.
    fn sweep(&mut self, sweep: &mut Sweep, mut young_slices: usize) -> Result<(), SpoolError> {
        loop {
            young_slices -= usize::from(!self.sweep_slice(sweep)?);
            if young_slices == 0 || sweep.after == BatchId::NONE || Instant::now() >= sweep.until {
                return Ok(());
            }
        }
    }

    /// Drops the expired batches in the next slice, except those in flight. Returns whether any were expired.
    fn sweep_slice(&mut self, sweep: &mut Sweep) -> Result<bool, SpoolError> {
        let Sweep { link, before, now, after, .. } = *sweep;
        let found = self.find_expired(link, Waiting, after.next()..=BatchId::MAX, before, now)?;
        sweep.after = found.get(SLICE - 1).map_or(BatchId::NONE, |&(id, _)| id);
        let mut expired = found.iter().filter(|(_, is_expired)| *is_expired).map(|&(id, _)| id);
        let dropped: Vec<BatchId> =
            expired.clone().filter(|&id| !self.links[link].leases.is_out(id)).collect();
        self.expire(link, &dropped, now)?;
        Ok(expired.next().is_some())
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
