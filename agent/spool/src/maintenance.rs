//! Background work between commits, and the maintenance that runs once per second.

pub(super) mod aside;
pub(super) mod compaction;
pub(super) mod expiry;
pub(super) mod records;

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::{Offset, Reading, Steady, Wall};
use rusqlite::{Connection, TransactionBehavior};
use tokio::time::Instant;

use crate::file::reserve::disk_free_bytes;
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::leases::freshness::Freshness;
use crate::maintenance::aside::ReturningBatches;
use crate::maintenance::expiry::young_timestamps;
use crate::salvage::SLICE_BYTES;
use crate::space::Grant;
use crate::space::budget::Purpose;
use crate::sqlite::{self, BUSY_TIMEOUT, FREE_PAGES_KEPT, PAGE_BYTES, checkpoint};
use crate::tables::held::{self, HeldBatch};
use crate::tables::refusals::KnownRefusals;
use crate::tables::salvage::progress::Salvaged;
use crate::tables::tally::{self, Account};
use crate::tables::{links, set_aside};
use crate::{OpenError, Spool, SpoolError};

/// VACUUM runs only if at most this many pages are in use, so that it takes milliseconds.
const REWRITE_PAGES_MAX: u64 = 512;
/// VACUUM does not run on a file with more pages than this. Truncating a file in one step takes a quarter of a second
/// per GiB.
pub(crate) const REWRITE_FILE_PAGES_MAX: u64 = 64 * 1024 * 1024 / PAGE_BYTES;
/// SQLite keeps one pointer map page for this many other pages.
const PAGES_OF_A_MAP: u64 = PAGE_BYTES / 5;
/// Approximate maximum time that commands wait for an incremental vacuum.
const SHRINK_SLICE: Duration = Duration::from_millis(5);
/// Time budget for shrinking the file per idle second.
const SHRINK_IN_A_SECOND: Duration = Duration::from_millis(100);
/// The reason under which earlier releases set a corrupt batch aside.
const RELEASED_REASON: &str = "checksum";
/// Time budget per second for evicting held batches.
const DELETES_FOR: Duration = Duration::from_millis(20);

/// Retention of a removed link's held batches, if its `hold` is not stored in the file.
const UNKNOWN_HOLD: Duration = Duration::from_secs(7 * 24 * 3600);

/// State carried over to the next [`Spool::tick`].
#[derive(Default)]
pub(super) struct Maintenance {
    pub(super) freshness: Freshness,
    /// The sum of the clock steps seen so far.
    stepped: Offset,
    /// The time of the last clock step that counted as a jump.
    jumped_at: Option<Steady>,
    /// The row after which each link's expiry sweep resumes.
    pub(super) swept_for_expired: HashMap<LinkIndex, BatchId>,
    pub(super) returning: Vec<ReturningBatches>,
    pub(super) refusals: RefCell<KnownRefusals>,
    removed_nodes: records::RemovedNodes,
    /// Whether the set-aside batches have been checked for corruption since startup.
    has_checked_set_aside: bool,
    /// Whether a transaction was committed since the last tick.
    pub(super) was_used: bool,
    /// A lower bound on the file's count of accepted lines.
    pub(super) accepted_lines: i64,
    /// Whether the WAL was corrupt at startup and this is not in the loss list yet.
    pub(super) was_log_damaged: bool,
    pub(super) overflow_updated_at: Option<Instant>,
}

impl Maintenance {
    /// Resets the state that depends on the topology.
    pub(super) fn forget_links(&mut self) {
        self.swept_for_expired.clear();
        self.returning.clear();
        self.removed_nodes = records::RemovedNodes::default();
    }
}

impl Spool {
    /// Runs one slice of background work between commands: acknowledgements, reclaiming space, salvage, or compaction.
    /// Returns whether more work is ready.
    pub(crate) fn work_a_slice(&mut self, now: Wall) -> Result<bool, SpoolError> {
        // A fast producer could fill a small spool between two ticks.
        if self.budget.is_low(0) {
            self.update_overflow(now)?;
        }

        if self.work_on_retention(now)? {
            return Ok(true);
        }
        if self.reclaim(0, now)? {
            return Ok(true);
        }

        if self.records.salvages.is_empty() { self.compact() } else { self.salvage(now) }
    }

    /// Copies the next slice of a corrupt file. Returns whether more can be copied immediately. If space is short, the
    /// next slice waits until the links have drained the copied batches.
    pub(crate) fn salvage(&mut self, now: Wall) -> Result<bool, SpoolError> {
        let Some(salvage) = self.records.salvages.first_mut() else { return Ok(false) };
        if salvage.open_file().is_err() {
            return Ok(false);
        }

        // Drained batches leave free pages. A small file may also grow, so that the copying gets started.
        let (pages, free_pages) = sqlite::page_counts(&self.db)?;
        let is_small = pages * PAGE_BYTES <= self.budget.limits.reserve_bytes / 4;
        let has_free_pages = free_pages * PAGE_BYTES >= 2 * SLICE_BYTES;
        let is_drained = self.budget.excess_bytes() == 0 && (is_small || has_free_pages);

        match self.make_space(Purpose::Transfer { is_drained }, now)? {
            Grant::Now => {}
            Grant::Soon => return Ok(true),
            Grant::AfterDelivery => return Ok(false),
        }

        match self.copy_slice(now) {
            Ok(()) => Ok(true),
            Err(SpoolError::Full(_)) => {
                self.give_up_reserve();
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    fn copy_slice(&mut self, now: Wall) -> Result<(), SpoolError> {
        let Some(salvage) = self.records.salvages.first_mut() else { return Ok(()) };
        let links: Vec<_> = self.links.iter().map(|link| link.id).zip(&self.config.links).collect();

        let tx = self.db.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let slice = salvage.copy_slice(&tx, &links, now)?;
        tx.commit()?;
        salvage.committed(&slice);

        if !slice.waiting.is_empty() {
            // The links rewind to the salvaged rows, and some of the later cached rows are already delivered.
            self.forget_recent();
        }

        for (link_id, batches) in &slice.waiting {
            for link in self.links.iter().filter(|link| link.id == *link_id) {
                link.leases.added(*batches.start(), *batches.end());
            }
        }
        for (link_id, reason) in &slice.set_aside {
            for link in self.links.iter_mut().filter(|link| link.id == *link_id) {
                link.retries.set_aside(reason, Instant::now());
            }
        }

        if let Some(totals) = slice.end {
            self.end_salvage(totals);
        }
        self.measure();
        self.apply_postponed_outcomes()
    }

    /// Applies the outcomes that arrived while their batches were still in the corrupt file. On error they are kept
    /// for the next call.
    fn apply_postponed_outcomes(&mut self) -> Result<(), SpoolError> {
        let outcomes = std::mem::take(&mut self.in_memory.postponed);
        if outcomes.is_empty() {
            return Ok(());
        }

        let result = self.transact(|transaction| {
            for (link, rows, outcome) in &outcomes {
                transaction.settle(*link, rows.clone(), outcome)?;
            }
            Ok(())
        });
        if result.is_err() {
            self.in_memory.postponed = outcomes;
        }
        result
    }

    fn end_salvage(&mut self, totals: Salvaged) {
        let salvage = self.records.salvages.remove(0);
        self.records.compactor.rescan_from(BatchId::FIRST);

        let are_losses_counted =
            self.losses(Wall::EPOCH).is_ok_and(|losses| losses.iter().all(|loss| loss.lines > 0));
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
    pub(super) fn put_back_if_gone(&mut self, now: Wall) -> Result<(), SpoolError> {
        let lock_result = self.disk.file.keep_lock();
        if !self.disk.file.is_gone() {
            return Ok(());
        }

        let path = self.disk.file.database();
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
        let db = self.disk.file.put_back(&copy, now)?;
        self.switch_to(db)?;

        tracing::error!(
            file = %path.display(),
            "the spool file was deleted or replaced while the agent was running; it has been recreated, and nothing is lost"
        );
        Ok(())
    }

    /// Copies the open database to a new file. Returns `None` if the disk has too little free space.
    fn copy_file_if_it_fits(&self) -> Result<Option<PathBuf>, OpenError> {
        // A copy that does not fit would take a long time and then fail.
        let has_space = disk_free_bytes(&self.config.dir)
            .is_ok_and(|free_bytes| free_bytes > self.budget.usage.pages_bytes);
        if !has_space {
            return Ok(None);
        }
        Ok(Some(self.disk.file.copy(&self.db)?))
    }

    fn log_recreate_failure(&mut self, path: &Path, error: &str) {
        if self.disk.copy_warnings.failed(Instant::now(), error).is_none() {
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
        reading: Reading,
        should_yield: impl Fn() -> bool,
    ) -> Result<(), SpoolError> {
        let now = reading.wall;
        if self.is_without_file() {
            return self.make_file(now);
        }

        self.regain_disk_space()?;
        self.move_borders();

        // Detect and repair damage.
        self.put_back_if_gone(now)?;
        self.find_damaged_set_aside()?;
        self.drop_damaged(now)?;
        self.find_hidden_batches()?;
        self.detect_setback(now)?;

        // Retry, expire and compact.
        self.tick_set_aside()?;
        self.drop_expired(reading)?;
        self.tick_retention(now)?;
        self.expire_held(reading)?;
        self.trim_records()?;
        self.tick_compaction()?;

        let is_idle = !std::mem::take(&mut self.maintenance.was_used);
        if is_idle {
            self.forget_recent();
            self.shrink(should_yield)?;
        } else {
            // A spool with a live stream is never idle, so shrink a large file by a few pages every second.
            self.shrink_large()?;
        }

        self.measure();
        self.tick_limits()?;

        let has_idle_oversized_wal = is_idle && self.budget.is_log_long();
        if has_idle_oversized_wal || self.budget.limits.is_full_of_log(self.budget.usage) {
            self.cut_log()?;
        }
        Ok(())
    }

    /// Detects corruption that SQLite misses. A corrupt `delivery` row can hide the rows after it. The link has then
    /// sent everything that it can find, but the counters still show a backlog.
    fn find_hidden_batches(&self) -> Result<(), SpoolError> {
        if !self.records.salvages.is_empty() {
            return Ok(());
        }

        for link in &self.links {
            let Some(known_rows) = link.leases.known_rows() else { continue };
            let backlog = tally::amount(&self.db, link.id, Account::Backlog)?;
            if backlog.batches > known_rows.cast_signed() {
                return Err(sqlite::corrupt("some batches in the backlog cannot be found").into());
            }
        }
        Ok(())
    }

    /// Truncates a WAL that grew beyond its normal size while another process was reading the file. The WAL counts as
    /// used space. Usually the next commit truncates it, but there is no next commit if the WAL fills the spool and
    /// there is nothing to confirm.
    pub(crate) fn cut_log(&mut self) -> Result<(), SpoolError> {
        // Do not wait for a reader. The next tick retries.
        self.db.busy_timeout(Duration::ZERO)?;
        let checkpoint_result = checkpoint(&self.db, "TRUNCATE");
        self.db.busy_timeout(BUSY_TIMEOUT)?;

        self.claim_log();
        checkpoint_result?;

        self.measure();
        if self.budget.limits.is_full_of_log(self.budget.usage) {
            self.warn_of_reader();
        }
        Ok(())
    }

    fn warn_of_reader(&mut self) {
        if self.disk.reader_warnings.failed(Instant::now(), "another process reads the file").is_none() {
            return;
        }

        let path = self.disk.file.database();
        tracing::warn!(
            log_bytes = self.budget.usage.wal_bytes,
            "the spool is rejecting metrics: another process is reading {0}, so the write-ahead log cannot shrink; \
             find the process with `fuser -v {0}` and stop it",
            path.display()
        );
    }

    /// Returns free pages to the file system until other work is waiting.
    fn shrink(&self, should_yield: impl Fn() -> bool) -> Result<(), SpoolError> {
        let deadline = Instant::now() + SHRINK_IN_A_SECOND;
        loop {
            let can_shrink_more = self.shrink_a_little()?;
            if !can_shrink_more || should_yield() || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Shrinks a large file a little. A small file would only grow again.
    fn shrink_large(&self) -> Result<(), SpoolError> {
        let (pages, _) = sqlite::page_counts(&self.db)?;
        if pages > REWRITE_FILE_PAGES_MAX {
            self.shrink_a_little()?;
        }
        Ok(())
    }

    /// Shrinks the file a little if more than a quarter of it is free. Returns whether it may shrink further.
    fn shrink_a_little(&self) -> Result<bool, SpoolError> {
        let (pages, free_pages) = sqlite::page_counts(&self.db)?;
        if free_pages <= FREE_PAGES_KEPT || free_pages * 4 <= pages {
            return Ok(false);
        }

        let pointer_map_pages = pages / PAGES_OF_A_MAP;
        let is_vacuum_quick =
            pages <= REWRITE_FILE_PAGES_MAX && pages - free_pages <= REWRITE_PAGES_MAX + pointer_map_pages;
        if is_vacuum_quick {
            sqlite::vacuum(&self.db)?;
            // The checkpoint truncates the file.
            checkpoint(&self.db, "PASSIVE")?;
            return Ok(false);
        }

        let deadline = Instant::now() + SHRINK_SLICE;
        sqlite::vacuum_incrementally(&self.db, deadline)?;
        Ok(true)
    }

    /// Finds corrupt batches that an earlier release set aside. Runs once after startup.
    fn find_damaged_set_aside(&mut self) -> Result<(), SpoolError> {
        if self.maintenance.has_checked_set_aside {
            return Ok(());
        }

        // Links that are no longer configured may have some, too.
        for link in links::ids(&self.db)? {
            for id in set_aside::find(&self.db, link, Some(RELEASED_REASON), BatchId::NONE, i64::MAX)? {
                let is_damaged = self.records.readers.other.of_batch(&self.db, id)?.is_none();
                if is_damaged {
                    self.in_memory.damaged.insert(id);
                }
            }
        }

        self.maintenance.has_checked_set_aside = true;
        Ok(())
    }

    /// Drops the corrupt batches that reads have found. No retry can send them, so they count as a loss. On error they
    /// are kept for the next call.
    pub(super) fn drop_damaged(&mut self, now: Wall) -> Result<(), SpoolError> {
        if self.in_memory.damaged.is_empty() {
            return Ok(());
        }

        let corrupt_ids = self.in_memory.damaged.clone();
        self.transact(|transaction| {
            for &id in &corrupt_ids {
                transaction.drop_damaged(id, now)?;
            }
            Ok(())
        })?;
        self.in_memory.damaged.clear();

        tracing::error!(
            dir = %self.config.dir.display(),
            batches = corrupt_ids.len(),
            "batches are corrupt on disk, and their metrics are lost; check the disk"
        );
        Ok(())
    }

    /// Evicts held batches that exceed their link's retention time, or that would fill the disk. Call this about once
    /// per second.
    pub(crate) fn expire_held(&mut self, now: Reading) -> Result<(), SpoolError> {
        self.expire_pin(now.steady());
        if self.budget.usage.held_bytes == 0 {
            return Ok(());
        }

        // The first deletion is exempt from the deadline, so that every tick makes progress on a busy machine.
        let deadline = Instant::now() + DELETES_FOR;
        let changes_before = self.db.total_changes();
        let has_time = |spool: &Self| spool.db.total_changes() == changes_before || Instant::now() < deadline;

        for link in links::ids(&self.db)? {
            let cutoff = self.hold_cutoff(link, now)?;
            while has_time(self) {
                let has_evicted = self.expire_some_held(link, cutoff, now.wall)?;
                if !has_evicted {
                    break;
                }
            }
        }

        // Held batches must not fill a disk that is smaller than the limit, because a full disk blocks the producers.
        while has_time(self) && self.is_disk_nearly_full()? {
            let slice_bytes = self.budget.limits.slice_bytes();
            let evicted_amount = self.transact(|transaction| transaction.evict_held(slice_bytes))?;
            if evicted_amount.batches == 0 {
                break;
            }
        }
        Ok(())
    }

    /// The held batches of `link` that were confirmed before this time have expired.
    fn hold_cutoff(&self, link: LinkId, now: Reading) -> Result<Wall, SpoolError> {
        let hold_time = held::time(&self.db, link)?.unwrap_or(UNKNOWN_HOLD);
        if hold_time.is_zero() {
            return Ok(Wall::MAX);
        }

        // Batches from before a clock jump may be newer than they appear.
        if let Some(jumped_at) = self.maintenance.jumped_at
            && now.steady().since(jumped_at) < hold_time
        {
            return Ok(Wall::MIN);
        }
        Ok(now.wall - hold_time)
    }

    fn is_disk_nearly_full(&self) -> Result<bool, SpoolError> {
        let Ok(free_bytes) = disk_free_bytes(&self.config.dir) else { return Ok(false) };
        let (_, free_pages) = sqlite::page_counts(&self.db)?;
        let available_bytes = free_bytes + free_pages * PAGE_BYTES;
        Ok(available_bytes < self.budget.limits.reserve_bytes / 2)
    }

    /// Evicts the oldest batches that `link` holds, if they were confirmed before `cutoff`. Returns whether there were
    /// any.
    fn expire_some_held(&mut self, link: LinkId, cutoff: Wall, now: Wall) -> Result<bool, SpoolError> {
        // The clock may have been corrected while the agent was stopped.
        let recent_range = young_timestamps(cutoff, now);
        let is_expired =
            |batch: HeldBatch| batch.confirmed_at < cutoff && !recent_range.contains(&batch.timestamp_max);

        // Check before starting a transaction, so that an idle spool stays idle.
        let oldest = held::oldest(&self.db, &[link], &self.pinned())?;
        if !oldest.is_some_and(is_expired) {
            return Ok(false);
        }

        self.transact(|transaction| transaction.evict_while(&[link], |_, batch| is_expired(batch)))?;
        Ok(true)
    }
}
