//! Background work between commits, and the maintenance that runs once per second.

pub(super) mod aside;
pub(super) mod compaction;
pub(super) mod expiry;
pub(super) mod records;

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::{ClockOffset, ClockReading, SteadyTime, WallTime};
use rusqlite::{Connection, TransactionBehavior};
use tokio::time::Instant;

use crate::SpoolLink;
use crate::file::reserve::disk_free_bytes;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::leases::freshness::LaneBorderTracker;
use crate::maintenance::aside::SetAsideRequeue;
use crate::maintenance::expiry::unexpired_timestamps;
use crate::merge::SpoolMerge;
use crate::salvage::MAX_SLICE_BYTES;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::sqlite::{self, BUSY_TIMEOUT, PAGE_BYTES, RETAINED_FREE_PAGES, checkpoint};
use crate::tables::held::{self, BatchHeldForReplay};
use crate::tables::links;
use crate::tables::rejections::RejectionSummaryCache;
use crate::tables::salvage::progress::SalvageTotals;
use crate::tables::tally::{self, TallyAccount};
use crate::transaction::OutcomeAwaitingSalvage;
use crate::{Spool, SpoolError, SpoolOpenError};

/// VACUUM runs only if at most this many pages are in use, so that it takes milliseconds.
const MAX_VACUUM_USED_PAGES: u64 = 512;
/// VACUUM does not run on a file with more pages than this. Truncating a file in one step takes a quarter of a second
/// per GiB.
pub(crate) const MAX_VACUUM_FILE_PAGES: u64 = 64 * 1024 * 1024 / PAGE_BYTES;
/// SQLite keeps one pointer map page for this many other pages.
const PAGES_PER_POINTER_MAP: u64 = PAGE_BYTES / 5;
/// Approximate maximum time that commands wait for an incremental vacuum.
const MAX_SHRINK_STEP_TIME: Duration = Duration::from_millis(5);
/// Time budget for shrinking the file per idle second.
const SHRINK_TIME_PER_TICK: Duration = Duration::from_millis(100);
/// The next commits would only allocate these again.
const RETAINED_FREE_PAGES_ON_LOW_DISK: u64 = 256;
/// Time budget per second for evicting held batches.
const EVICTION_TIME_PER_TICK: Duration = Duration::from_millis(20);

/// Retention of a removed link's held batches, if its `hold` is not stored in the file.
const FALLBACK_HOLD_TIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// State carried over to the next [`Spool::tick`].
#[derive(Default)]
pub(super) struct SpoolMaintenanceState {
    pub(super) freshness: LaneBorderTracker,
    /// The sum of the clock steps seen so far.
    total_clock_step: ClockOffset,
    /// The time of the last clock step that counted as a jump.
    clock_jumped_at: Option<SteadyTime>,
    /// The row after which each link's expiry sweep resumes.
    pub(super) expiry_cursors: HashMap<LinkIndex, BatchRowId>,
    pub(super) pending_requeues: Vec<SetAsideRequeue>,
    pub(super) rejections: RefCell<RejectionSummaryCache>,
    removed_nodes: records::RemovedNodePurge,
    /// Whether the set-aside batches have been checked for corruption since startup.
    has_checked_set_aside: bool,
    /// Whether a transaction was committed since the last tick.
    pub(super) has_committed: bool,
    /// A lower bound on the file's count of accepted lines.
    pub(super) accepted_lines: i64,
    /// Whether the WAL was corrupt at startup and this is not in the loss list yet.
    pub(super) was_wal_corrupt: bool,
    pub(super) overflow_updated_at: Option<Instant>,
    /// See [`Spool::suspend_hold_expiry`].
    pub(super) held_since_by_link: BTreeMap<String, WallTime>,
}

impl SpoolMaintenanceState {
    /// Resets the state that depends on the topology.
    pub(super) fn reset_link_state(&mut self) {
        self.expiry_cursors.clear();
        self.pending_requeues.clear();
        self.removed_nodes = records::RemovedNodePurge::default();
    }
}

impl Spool {
    /// Runs one slice of background work between commands: acknowledgements, reclaiming space, merge, replay, salvage, or compaction.
    /// Returns whether more work is ready.
    pub(crate) fn run_background_step(&mut self, now: WallTime) -> Result<bool, SpoolError> {
        // A fast producer could fill a small spool between two ticks.
        if self.budget.is_low(0) {
            self.publish_overflow_state(now)?;
        }

        if self.run_ack_tracker_step(now)? {
            return Ok(true);
        }
        if self.run_space_reclaim_step(0, now)? {
            return Ok(true);
        }

        if self.run_merge_step(now)? || self.run_replay_step(now)? {
            return Ok(true);
        }

        if self.table_cache.salvages.is_empty() {
            self.compact_within_rate_limit()
        } else {
            self.run_salvage_step(now)
        }
    }

    /// Copies the next slice of a corrupt file. Returns whether more can be copied immediately. If space is short, the
    /// next slice waits until the links have drained the copied batches.
    pub(crate) fn run_salvage_step(&mut self, now: WallTime) -> Result<bool, SpoolError> {
        let Some(salvage) = self.table_cache.salvages.first_mut() else {
            return Ok(false);
        };
        if salvage.open_file().is_err() {
            return Ok(false);
        }

        // Drained batches leave free pages. A small file may also grow, so that the copying gets started.
        let (pages, free_pages) = sqlite::page_counts(&self.db)?;
        let is_small = pages * PAGE_BYTES <= self.budget.limits.reserve_bytes / 4;
        let has_free_pages = free_pages * PAGE_BYTES >= 2 * MAX_SLICE_BYTES;
        let is_drained = self.budget.excess_bytes() == 0 && (is_small || has_free_pages);

        match self.make_space(SpoolWritePurpose::Transfer { is_drained }, now)? {
            SpaceGrant::Now => {}
            SpaceGrant::Soon => return Ok(true),
            SpaceGrant::AfterDelivery if self.budget.usage.held_bytes == 0 => return Ok(false),
            SpaceGrant::AfterDelivery => {
                // The drained batches are held, but the undelivered ones in the corrupt file matter more.
                let bytes = self.budget.limits.max_slice_bytes();
                let evicted = self.transact(|transaction| {
                    transaction.replay_pins.is_enforced = false;
                    transaction.evict_held(bytes)
                })?;
                return Ok(evicted.batches > 0);
            }
        }

        match self.copy_salvage_slice(now) {
            Ok(()) => Ok(true),
            Err(SpoolError::Full(_)) => {
                self.enter_disk_full_mode();
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn copy_salvage_slice(&mut self, now: WallTime) -> Result<(), SpoolError> {
        let Some(salvage) = self.table_cache.salvages.first_mut() else {
            return Ok(());
        };
        let links: Vec<_> = self
            .links
            .iter()
            .map(|link| link.id)
            .zip(&self.config.links)
            .collect();

        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let slice = salvage.copy_slice(&tx, &links, now)?;
        tx.commit()?;
        salvage.on_slice_committed(&slice);

        if !slice.queued_ranges.is_empty() {
            // The links rewind to the salvaged rows, and some of the later cached rows are already delivered.
            self.clear_batch_cache();
        }

        for (link_id, batches) in &slice.queued_ranges {
            for link in self.links.iter().filter(|link| link.id == *link_id) {
                link.leases.rewind_for_requeued_rows(*batches.start(), *batches.end());
            }
        }
        for (link_id, reason) in &slice.set_aside {
            for link in self.links.iter_mut().filter(|link| link.id == *link_id) {
                link.retries.on_rejection(reason, Instant::now());
            }
        }

        if let Some(totals) = slice.final_totals {
            self.end_salvage(totals);
        }
        self.refresh_usage();
        self.apply_postponed_outcomes()
    }

    /// Applies the outcomes that arrived while their batches were still in the corrupt file. On error they are kept
    /// for the next call.
    fn apply_postponed_outcomes(&mut self) -> Result<(), SpoolError> {
        let outcomes = std::mem::take(&mut self.in_memory.postponed_outcomes);
        if outcomes.is_empty() {
            return Ok(());
        }

        let result = self.transact(|transaction| {
            for OutcomeAwaitingSalvage { link, rows, outcome } in &outcomes {
                transaction.apply_outcome(*link, rows.clone(), outcome)?;
            }
            Ok(())
        });
        if result.is_err() {
            self.in_memory.postponed_outcomes = outcomes;
        }
        result
    }

    fn end_salvage(&mut self, totals: SalvageTotals) {
        let salvage = self.table_cache.salvages.remove(0);
        self.table_cache.compactor.schedule_rescan_from(BatchRowId::FIRST);

        let are_losses_counted = self
            .losses(WallTime::EPOCH)
            .is_ok_and(|losses| losses.iter().all(|loss| loss.lines > 0));
        let is_complete = are_losses_counted && totals.unreadable_batches == 0 && totals.lost_lines == 0;
        let advice = if self.budget.is_disk_full {
            "the disk is full, so the old file is deleted"
        } else if is_complete {
            "delete the old file"
        } else {
            "keep the old file if you want to recover the rest"
        };

        tracing::error!(
            aside = %salvage.path().display(),
            batches = totals.batches, lines = totals.lines, unreadable = totals.unreadable_batches,
            lost_lines = totals.lost_lines,
            "the spool file was corrupt: every readable batch was copied; {advice}"
        );

        if self.budget.is_disk_full {
            salvage.delete_file();
        }
    }

    /// Recreates the file if it was deleted or replaced while the agent is running. Until then the spool keeps using
    /// the unlinked file, which exists as long as it is open.
    pub(super) fn recreate_file_if_deleted(&mut self, now: WallTime) -> Result<(), SpoolError> {
        let lock_result = self.disk.file.relock_if_deleted();
        if !self.disk.file.is_database_unlinked() {
            return Ok(());
        }

        let path = self.disk.file.database_path();
        let copy = match lock_result.and_then(|()| self.copy_file_if_it_fits()) {
            Ok(Some(copy)) => copy,
            Ok(None) => {
                self.log_recreate_failure(&path, "the disk is full");
                return Ok(());
            }
            Err(error) => {
                self.log_recreate_failure(&path, &error.to_string());
                return Ok(());
            }
        };

        // SQLite must not have the old file open any more.
        self.db = Connection::open_in_memory()?;
        let db = self.disk.file.restore_database(&copy, now)?;
        self.switch_database(db)?;
        self.in_memory.merges = SpoolMerge::open_all(&self.config);

        tracing::error!(
            file = %path.display(),
            "the spool file was deleted or replaced while the agent was running; it has been recreated with all the metrics that it held"
        );
        Ok(())
    }

    /// Copies the open database to a new file. Returns `None` if the disk has too little free space.
    fn copy_file_if_it_fits(&self) -> Result<Option<PathBuf>, SpoolOpenError> {
        // A copy that does not fit would take a long time and then fail.
        let has_space = disk_free_bytes(&self.config.dir)
            .is_ok_and(|free_bytes| free_bytes > self.budget.usage.pages_bytes);
        if !has_space {
            return Ok(None);
        }
        Ok(Some(self.disk.file.copy_database(&self.db)?))
    }

    fn log_recreate_failure(&mut self, path: &Path, error: &str) {
        if self
            .disk
            .recreate_warnings
            .record_failure(Instant::now(), error)
            .is_none()
        {
            return;
        }

        tracing::error!(
            file = %path.display(),
            error,
            needed_bytes = self.budget.usage.pages_bytes,
            "the spool file was deleted or replaced and cannot be recreated; the agent still has \
             all metrics but will lose them if it stops: free some disk space and keep the agent running"
        );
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
        if self.is_without_file() {
            return self.try_create_file(now);
        }

        self.resume_if_disk_has_space()?;
        self.advance_lane_borders();

        // Detect and repair damage.
        self.recreate_file_if_deleted(now)?;
        if !self.maintenance.has_checked_set_aside {
            self.mark_corrupt_set_aside_batches()?;
            self.maintenance.has_checked_set_aside = true;
        }
        self.drop_corrupt_batches(now)?;
        self.verify_backlog_is_reachable()?;
        self.record_loss_if_rolled_back(now)?;

        // Retry, expire and compact.
        self.continue_set_aside_requeue()?;
        self.drop_expired(reading)?;
        self.postpone_batches_older_than_a_day(now)?;
        self.evaluate_reader_acks(now)?;
        self.expire_held(reading)?;
        self.trim_bookkeeping_tables()?;
        self.tick_compaction()?;

        let is_idle = !std::mem::take(&mut self.maintenance.has_committed);
        if is_idle {
            self.clear_batch_cache();
            self.shrink_file(should_yield)?;
        } else {
            // A spool with a live stream is never idle, so shrink a large file by a few pages every second.
            self.shrink_file_if_large()?;
        }

        self.shrink_file_if_disk_is_low()?;

        self.refresh_usage();
        self.update_link_size_targets()?;

        let has_idle_oversized_wal = is_idle && self.budget.is_wal_oversized();
        if has_idle_oversized_wal || self.budget.limits.is_filled_by_wal(self.budget.usage) {
            self.truncate_wal()?;
        }
        Ok(())
    }

    /// Detects corruption that SQLite misses. A corrupt `delivery` row can hide the rows after it. The link has then
    /// sent everything that it can find, but the counters still show a backlog.
    fn verify_backlog_is_reachable(&self) -> Result<(), SpoolError> {
        if !self.table_cache.salvages.is_empty() {
            return Ok(());
        }

        for link in &self.links {
            let Some(known_rows) = link.leases.queued_row_count_if_known() else {
                continue;
            };
            let backlog = tally::link_total(&self.db, link.id, TallyAccount::Backlog)?;
            if backlog.batches > known_rows.cast_signed() {
                return Err(sqlite::corruption_error("some batches in the backlog cannot be found").into());
            }
        }
        Ok(())
    }

    /// Truncates a WAL that grew beyond its normal size while another process was reading the file. The WAL counts as
    /// used space. Usually the next commit truncates it, but there is no next commit if the WAL fills the spool and
    /// there is nothing to confirm.
    pub(crate) fn truncate_wal(&mut self) -> Result<(), SpoolError> {
        // Do not wait for a reader. The next tick retries.
        self.db.busy_timeout(Duration::ZERO)?;
        let checkpoint_result = checkpoint(&self.db, "TRUNCATE");
        self.db.busy_timeout(BUSY_TIMEOUT)?;

        self.preallocate_wal();
        checkpoint_result?;

        self.refresh_usage();
        if self.is_full() && self.budget.is_wal_oversized() {
            self.warn_about_blocking_reader();
        }
        Ok(())
    }

    fn warn_about_blocking_reader(&mut self) {
        if self
            .disk
            .reader_warnings
            .record_failure(Instant::now(), "another process reads the file")
            .is_none()
        {
            return;
        }

        let path = self.disk.file.database_path();
        tracing::warn!(
            log_bytes = self.budget.usage.wal_bytes,
            "the spool is rejecting metrics: another process is reading {0}, so the write-ahead log cannot shrink; \
             find the process with `fuser -v {0}` and stop it",
            path.display()
        );
    }

    /// Returns free pages to the file system until other work is waiting.
    fn shrink_file(&self, should_yield: impl Fn() -> bool) -> Result<(), SpoolError> {
        let deadline = Instant::now() + SHRINK_TIME_PER_TICK;
        loop {
            let can_shrink_more = self.run_shrink_step()?;
            if !can_shrink_more || should_yield() || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Returns free pages to a nearly full disk, however small their share of the file. Other programs cannot use them.
    fn shrink_file_if_disk_is_low(&self) -> Result<(), SpoolError> {
        let deadline = Instant::now() + SHRINK_TIME_PER_TICK;
        while Instant::now() < deadline {
            let (_, free_pages) = sqlite::page_counts(&self.db)?;
            let is_low = |free_bytes| free_bytes < self.budget.limits.reserve_bytes;
            if free_pages <= RETAINED_FREE_PAGES_ON_LOW_DISK
                || !disk_free_bytes(&self.config.dir).is_ok_and(is_low)
            {
                break;
            }

            sqlite::vacuum_incrementally(&self.db, Instant::now() + MAX_SHRINK_STEP_TIME)?;
            // The checkpoint truncates the file.
            checkpoint(&self.db, "PASSIVE")?;
        }
        Ok(())
    }

    /// Shrinks a large file a little. A small file would only grow again.
    fn shrink_file_if_large(&self) -> Result<(), SpoolError> {
        let (pages, _) = sqlite::page_counts(&self.db)?;
        if pages > MAX_VACUUM_FILE_PAGES {
            self.run_shrink_step()?;
        }
        Ok(())
    }

    /// Shrinks the file a little if more than a quarter of it is free. Returns whether it may shrink further.
    fn run_shrink_step(&self) -> Result<bool, SpoolError> {
        let (pages, free_pages) = sqlite::page_counts(&self.db)?;
        if free_pages <= RETAINED_FREE_PAGES || free_pages * 4 <= pages {
            return Ok(false);
        }

        let pointer_map_pages = pages / PAGES_PER_POINTER_MAP;
        let is_vacuum_quick =
            pages <= MAX_VACUUM_FILE_PAGES && pages - free_pages <= MAX_VACUUM_USED_PAGES + pointer_map_pages;
        if is_vacuum_quick {
            sqlite::vacuum(&self.db)?;
            // The checkpoint truncates the file.
            checkpoint(&self.db, "PASSIVE")?;
            return Ok(false);
        }

        let deadline = Instant::now() + MAX_SHRINK_STEP_TIME;
        sqlite::vacuum_incrementally(&self.db, deadline)?;
        Ok(true)
    }

    /// Drops the corrupt batches that reads have found. No retry can send them, so they count as a loss. On error they
    /// are kept for the next call.
    pub(super) fn drop_corrupt_batches(&mut self, now: WallTime) -> Result<(), SpoolError> {
        if self.in_memory.corrupt_batches.is_empty() {
            return Ok(());
        }

        let corrupt_ids = self.in_memory.corrupt_batches.clone();
        self.transact(|transaction| {
            for &id in &corrupt_ids {
                transaction.drop_corrupt_batch(id, now)?;
            }
            Ok(())
        })?;
        self.in_memory.corrupt_batches.clear();

        tracing::error!(
            dir = %self.config.dir.display(),
            batches = corrupt_ids.len(),
            "batches are corrupt on disk, and their metrics are lost; check the disk"
        );
        Ok(())
    }

    /// Evicts held batches that exceed their link's retention time, or that would fill the disk. Call this about once
    /// per second.
    pub(crate) fn expire_held(&mut self, now: ClockReading) -> Result<(), SpoolError> {
        if self.budget.usage.held_bytes == 0 {
            return Ok(());
        }

        // The first deletion is exempt from the deadline, so that every tick makes progress on a busy machine.
        let deadline = Instant::now() + EVICTION_TIME_PER_TICK;
        let changes_before = self.db.total_changes();
        let has_time = |spool: &Self| spool.db.total_changes() == changes_before || Instant::now() < deadline;

        for link in links::all_ids(&self.db)? {
            let cutoff = self.hold_cutoff(link, now)?;
            while has_time(self) {
                let has_evicted = self.evict_held_before(link, cutoff, now.wall)?;
                if !has_evicted {
                    break;
                }
            }
        }

        // Held batches must not fill the disk, which would block the producers and other programs.
        while has_time(self) {
            let available_bytes = self.disk_bytes_after_shrinking()?;
            let reserve_bytes = self.budget.limits.reserve_bytes;
            if available_bytes >= reserve_bytes {
                break;
            }

            let slice_bytes = self.budget.limits.max_slice_bytes();
            let evicted_amount = self.transact(|transaction| {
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
    fn hold_cutoff(&self, link: LinkRowId, now: ClockReading) -> Result<WallTime, SpoolError> {
        let hold_time = held::read_hold_duration(&self.db, link)?.unwrap_or(FALLBACK_HOLD_TIME);
        if hold_time.is_zero() {
            return Ok(WallTime::MAX);
        }

        // Batches from before a clock jump may be newer than they appear.
        if let Some(jumped_at) = self.maintenance.clock_jumped_at
            && now.steady().since(jumped_at) < hold_time
        {
            return Ok(WallTime::MIN);
        }

        let held_since = SpoolLink::index_of(&self.links, link).and_then(|index| {
            self.maintenance
                .held_since_by_link
                .get(&self.config.links[index].name)
        });
        Ok((now.wall - hold_time).min(held_since.copied().unwrap_or(WallTime::MAX)))
    }

    /// The disk's free space once the file has returned its free pages.
    fn disk_bytes_after_shrinking(&self) -> Result<u64, SpoolError> {
        let free_bytes = disk_free_bytes(&self.config.dir).unwrap_or(u64::MAX);
        let (_, free_pages) = sqlite::page_counts(&self.db)?;
        Ok(free_bytes.saturating_add(free_pages * PAGE_BYTES))
    }

    /// Evicts the oldest batches that `link` holds, if they were confirmed before `cutoff`. Returns whether there were
    /// any.
    fn evict_held_before(
        &mut self,
        link: LinkRowId,
        cutoff: WallTime,
        now: WallTime,
    ) -> Result<bool, SpoolError> {
        // The clock may have been corrected while the agent was stopped.
        let recent_range = unexpired_timestamps(cutoff, now);
        let pins = self.replay_pins();
        let policy = SpoolLink::index_of(&self.links, link).map(|index| self.config.links[index].late_data);
        let first_needed = pins.first_needed_for_correction(&self.db, link, policy.unwrap_or_default())?;
        let is_expired = |held: BatchHeldForReplay| {
            held.batch < first_needed
                && held.confirmed_at < cutoff
                && !recent_range.contains(&held.max_timestamp)
        };

        // Check before starting a transaction, so that an idle spool stays idle.
        let oldest = held::oldest_unpinned(&self.db, &[link], &pins)?;
        if !oldest.is_some_and(is_expired) {
            return Ok(false);
        }

        self.transact(|transaction| transaction.evict_held_while(&[link], |_, batch| is_expired(batch)))?;
        Ok(true)
    }
}
