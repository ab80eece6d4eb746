//! Returns the free pages of the file to the file system.

use std::time::Duration;

use rusqlite::Connection;
use tokio::time::Instant;

use crate::space::Space;
use crate::sqlite::{self, PAGE_BYTES, RETAINED_FREE_PAGES, checkpoint};
use crate::{SpoolError, disk_free_bytes};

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

impl Space {
    /// Returns free pages to the file system until other work is waiting.
    pub(crate) fn shrink_file(
        &self,
        db: &Connection,
        should_yield: impl Fn() -> bool,
    ) -> Result<(), SpoolError> {
        let deadline = Instant::now() + SHRINK_TIME_PER_TICK;
        loop {
            let can_shrink_more = self.run_shrink_step(db)?;
            if !can_shrink_more || should_yield() || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Returns free pages to a nearly full disk, however small their share of the file. Other programs cannot use them.
    pub(crate) fn shrink_file_if_disk_is_low(&self, db: &Connection) -> Result<(), SpoolError> {
        let deadline = Instant::now() + SHRINK_TIME_PER_TICK;
        while Instant::now() < deadline {
            let (_, free_pages) = sqlite::page_counts(db)?;
            let is_low = |free_bytes| free_bytes < self.budget.limits.reserve_bytes;
            if free_pages <= RETAINED_FREE_PAGES_ON_LOW_DISK
                || !disk_free_bytes(&self.settings.dir).is_ok_and(is_low)
            {
                break;
            }

            sqlite::vacuum_incrementally(db, Instant::now() + MAX_SHRINK_STEP_TIME)?;
            // The checkpoint truncates the file.
            checkpoint(db, "PASSIVE")?;
        }
        Ok(())
    }

    /// Shrinks a large file a little. A small file would only grow again.
    pub(crate) fn shrink_file_if_large(&self, db: &Connection) -> Result<(), SpoolError> {
        let (pages, _) = sqlite::page_counts(db)?;
        if pages > MAX_VACUUM_FILE_PAGES {
            self.run_shrink_step(db)?;
        }
        Ok(())
    }

    /// Shrinks the file a little if more than a quarter of it is free. Returns whether it may shrink further.
    fn run_shrink_step(&self, db: &Connection) -> Result<bool, SpoolError> {
        let (pages, free_pages) = sqlite::page_counts(db)?;
        if free_pages <= RETAINED_FREE_PAGES || free_pages * 4 <= pages {
            return Ok(false);
        }

        let pointer_map_pages = pages / PAGES_PER_POINTER_MAP;
        let is_vacuum_quick =
            pages <= MAX_VACUUM_FILE_PAGES && pages - free_pages <= MAX_VACUUM_USED_PAGES + pointer_map_pages;
        if is_vacuum_quick {
            sqlite::vacuum(db)?;
            // The checkpoint truncates the file.
            checkpoint(db, "PASSIVE")?;
            return Ok(false);
        }

        let deadline = Instant::now() + MAX_SHRINK_STEP_TIME;
        sqlite::vacuum_incrementally(db, deadline)?;
        Ok(true)
    }

    /// The disk's free space once the file has returned its free pages.
    pub(crate) fn disk_bytes_after_shrinking(&self, db: &Connection) -> Result<u64, SpoolError> {
        let free_bytes = disk_free_bytes(&self.settings.dir).unwrap_or(u64::MAX);
        let (_, free_pages) = sqlite::page_counts(db)?;
        Ok(free_bytes.saturating_add(free_pages * PAGE_BYTES))
    }

    pub(crate) fn warn_about_blocking_reader(&mut self) {
        if self
            .reader_warnings
            .record_failure(Instant::now(), "another process reads the file")
            .is_none()
        {
            return;
        }

        let path = self.file.database_path();
        tracing::warn!(
            log_bytes = self.budget.usage.wal_bytes,
            "the spool is rejecting metrics: another process is reading {0}, so the write-ahead log cannot shrink; \
             find the process with `fuser -v {0}` and stop it",
            path.display()
        );
    }
}
