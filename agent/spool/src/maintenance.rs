//! Background work between commits, and the maintenance that runs once per second.

use forwarder::{ClockReading, Lane, WallTime};

use crate::backlog::corruption::drop_corrupt_batches;
use crate::backlog::leasing;
use crate::backlog::set_aside::continue_set_aside_requeue;
use crate::compaction::{compact_within_rate_limit, tick_compaction};
use crate::ids::LinkIndex;
use crate::replay::run_replay_step;
use crate::salvage::steps::run_salvage_step;
use crate::space::reclaim::run_space_reclaim_step;
use crate::unacked::run_ack_tracker_step;
use crate::{Spool, SpoolError};

impl Spool {
    /// See [`leasing::read_ahead`].
    pub(crate) fn read_ahead(
        &mut self,
        link: LinkIndex,
        lane: Lane,
        now: ClockReading,
    ) -> Result<(), SpoolError> {
        leasing::read_ahead(&mut self.store, &mut self.expiry, link, lane, now)
    }

    /// Runs one slice of background work between commands: acknowledgements, reclaiming space, merge, replay, salvage, or compaction.
    /// Returns whether more work is ready.
    pub(crate) fn run_background_step(&mut self, now: WallTime) -> Result<bool, SpoolError> {
        // A fast producer could fill a small spool between two ticks.
        if self.store.space.budget.is_low(0) {
            self.publish_overflow_state(now)?;
        }

        if run_ack_tracker_step(&mut self.store, now)? {
            return Ok(true);
        }
        if run_space_reclaim_step(&mut self.store, 0, now)? {
            return Ok(true);
        }

        if self.merges.run_merge_step(&mut self.store, now)? || run_replay_step(&mut self.store, now)? {
            return Ok(true);
        }

        if self.store.table_cache.salvages.is_empty() {
            compact_within_rate_limit(&mut self.store)
        } else {
            run_salvage_step(&mut self.store, now)
        }
    }

    /// Runs periodic maintenance. Call this about once per second. It restores the reserve once there is space,
    /// truncates a WAL that fills the spool, and returns free pages to the file system. Most pages are returned after
    /// an idle second, when an oversized WAL is also truncated. `should_yield` returns true if other work is waiting.
    pub(crate) fn tick(
        &mut self,
        reading: ClockReading,
        should_yield: impl Fn() -> bool,
    ) -> Result<(), SpoolError> {
        let now = reading.wall;
        if self.store.space.is_without_file() {
            return self.try_create_file(now);
        }

        let Self { store, expiry, merges, recovery, .. } = self;
        store.space.resume_if_disk_has_space(&mut store.db)?;
        store.backlog.advance_lane_borders(&store.table_cache);

        // Detect and repair damage.
        recovery.recreate_file_if_deleted(store, merges, now)?;
        store
            .backlog
            .mark_corrupt_set_aside_batches(&store.db, &mut store.table_cache)?;
        drop_corrupt_batches(store, now)?;
        store
            .backlog
            .verify_backlog_is_reachable(&store.db, &store.table_cache)?;
        recovery.record_loss_if_rolled_back(store, now)?;

        // Retry and expire.
        continue_set_aside_requeue(store)?;
        expiry.drop_expired(store, reading)?;
        store
            .backlog
            .postpone_batches_older_than_a_day(&store.db, &store.config, now)?;
        self.evaluate_reader_acks(now)?;

        // Free space.
        let Self { store, expiry, held, records, .. } = self;
        held.expire_held(store, reading, expiry.clock_jumped_at())?;
        records.trim_bookkeeping_tables(store)?;
        tick_compaction(store)?;

        let is_idle = !std::mem::take(&mut store.has_committed);
        if is_idle {
            store.backlog.clear_batch_cache();
            store.space.shrink_file(&store.db, should_yield)?;
        } else {
            // A spool with a live stream is never idle, so shrink a large file by a few pages every second.
            store.space.shrink_file_if_large(&store.db)?;
        }

        store.space.shrink_file_if_disk_is_low(&store.db)?;

        store.refresh_usage();
        self.update_link_size_targets()?;

        let budget = &self.store.space.budget;
        if (is_idle && budget.is_wal_oversized()) || budget.limits.is_filled_by_wal(budget.usage) {
            self.store.truncate_wal()?;
        }
        Ok(())
    }
}
