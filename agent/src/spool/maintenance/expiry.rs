//! Drops batches that have waited longer than the `max_age` of their link.
//!
//! The age of a batch is only known while the clock is right. If the clock jumps, the batches from before the
//! jump may have wrong times, so they never expire. The agent does not see a correction of its clock between two starts,
//! nor the clock of the agent that took a batch in. So a batch also stays while the timestamp of one of its lines is young.
//!
//! Old batches usually come first. But one from another agent may lie anywhere, so a slow sweep looks at all of them.
//! A link may be quicker than the sweep, so the spool also checks each batch that it reads for the link.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::{Reading, Wall};
use rusqlite::params;
use tokio::time::Instant;

use crate::spool::sqlite::all_rows;
use crate::spool::{DropReason, LeasedBatch, Spool, SpoolError, tables::schema};

/// A step of the clock by more than this is a jump.
const JUMP: Duration = Duration::from_secs(60);
/// Batches that one slice looks at. One transaction drops the expired ones. No lease has more rows.
const SLICE: usize = forwarder::batch::BATCH_PARTS_MAX;
/// The sweep of a link pauses for a second after this many slices without an expired batch.
const SWEPT_SLICES: usize = 10;
/// The batches of a link in state `?7` after row `?2` and up to row `?8`, and whether they are from before `?3`. `?4` and `?5` are the
/// bounds of [`young_timestamps`]. Replayed batches never expire, because the operator has asked for them.
const FIND: &str = "
    SELECT batch.id, accepted_last_ms < ?3 AND timestamp_max NOT BETWEEN ?4 AND ?5 AND coalesce(reason, '') NOT LIKE '%replayed'
    FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
    WHERE delivery.link = ?1 AND delivery.state = ?7
      AND delivery.batch > max(?2, (SELECT clock_jump FROM owner)) AND delivery.batch <= ?8
    ORDER BY delivery.batch LIMIT ?6";
/// The spool drops batches of a link for about this long in a second.
const DROPS_FOR: Duration = Duration::from_millis(20);

/// The timestamps that show that a batch is not from before `before`, in seconds. A line from the future does not count,
/// because it would keep its batch for ever.
pub(super) fn young_timestamps(before: Wall, now: Wall) -> RangeInclusive<i64> {
    before.seconds() + 1..=(now + JUMP).seconds()
}

/// The search for the expired batches of one link, in one second.
struct Sweep {
    link: usize,
    /// Batches from before this time are expired.
    before: Wall,
    now: Wall,
    until: Instant,
    /// The last row that was looked at. It is 0 at the start, and again at the end of the backlog.
    after: i64,
}

impl Spool {
    /// Drops the batches that are too old for their link. Call it about once a second.
    pub(crate) fn drop_expired(&mut self, now: Reading) -> Result<(), SpoolError> {
        self.note_clock_jump(now)?;
        let now = now.wall;
        for link in 0..self.links.len() {
            let Some(before) = self.expired_before(link, now) else { continue };
            self.links[link].leases.recall_older(before);
            let swept = self.maintenance.swept_for_expired.get(&link).copied().unwrap_or(0);
            let mut sweep = Sweep { link, before, now, until: Instant::now() + DROPS_FOR, after: 0 };
            self.sweep(&mut sweep, 1)?;
            if sweep.after > 0 {
                sweep.after = sweep.after.max(swept);
                self.sweep(&mut sweep, SWEPT_SLICES)?;
            }
            self.maintenance.swept_for_expired.insert(link, sweep.after);
        }
        Ok(())
    }

    /// Drops the expired rows of batches that were just leased for link number `link`. Returns whether there were any.
    pub(in crate::spool) fn drop_expired_of(
        &mut self,
        link: usize,
        leased: &[LeasedBatch],
        now: Reading,
    ) -> Result<bool, SpoolError> {
        let Some(before) = self.expired_before(link, now.wall) else { return Ok(false) };
        let mut expired = Vec::new();
        for old in leased.iter().filter(|leased| leased.batch.accepted().first < before) {
            self.note_clock_jump(now)?;
            for state in [schema::WAITING, schema::ASIDE] {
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
            schema::note_clock_jump(&self.db, self.records.next_id - 1)?;
        }
        Ok(())
    }

    /// Batches of link number `link` from before this time are expired. `None` if the link has no `max_age`.
    fn expired_before(&self, link: usize, now: Wall) -> Option<Wall> {
        Some(now - self.config.links[link].max_age?)
    }

    /// One slice of the `rows` that link number `link` has in `state`, and whether each is expired.
    fn find_expired(
        &self,
        link: usize,
        state: i64,
        rows: RangeInclusive<i64>,
        before: Wall,
        now: Wall,
    ) -> Result<Vec<(i64, bool)>, rusqlite::Error> {
        let row = self.links[link].row;
        let young = young_timestamps(before, now);
        let values =
            params![row, rows.start() - 1, before.0, young.start(), young.end(), SLICE, state, rows.end()];
        all_rows(&self.db, FIND, values)
    }

    fn expire(&mut self, link: usize, ids: &[i64], now: Wall) -> Result<(), SpoolError> {
        if ids.is_empty() {
            return Ok(());
        }
        let row = self.links[link].row;
        self.transact(|transaction| {
            ids.iter().try_for_each(|&id| transaction.drop_batch(row, id, DropReason::Expired, now))
        })
    }

    /// Drops expired batches until the backlog ends, the time is up, or so many slices had none.
    fn sweep(&mut self, sweep: &mut Sweep, mut young_slices: usize) -> Result<(), SpoolError> {
        loop {
            young_slices -= usize::from(!self.sweep_slice(sweep)?);
            if young_slices == 0 || sweep.after == 0 || Instant::now() >= sweep.until {
                return Ok(());
            }
        }
    }

    /// Drops the expired batches of the next slice, except those that have left. Returns whether any were expired.
    fn sweep_slice(&mut self, sweep: &mut Sweep) -> Result<bool, SpoolError> {
        let Sweep { link, before, now, after, .. } = *sweep;
        let found = self.find_expired(link, schema::WAITING, after + 1..=i64::MAX, before, now)?;
        sweep.after = found.get(SLICE - 1).map_or(0, |&(id, _)| id);
        let mut expired = found.iter().filter(|(_, is_expired)| *is_expired).map(|&(id, _)| id);
        let dropped: Vec<i64> = expired.clone().filter(|&id| !self.links[link].leases.is_out(id)).collect();
        self.expire(link, &dropped, now)?;
        Ok(expired.next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;
    use crate::spool::SpoolConfig;

    #[test]
    fn only_a_jump_of_more_than_a_minute_counts() {
        let dir = tempfile::tempdir().unwrap();
        let mut spool = Spool::open(SpoolConfig::for_test(dir.path()), Wall(0)).unwrap();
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
