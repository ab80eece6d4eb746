//! The disk under the spool: preallocation before writes, handling a full disk, and resuming once space is free.

use std::io;

use rusqlite::Connection;

use crate::SpoolError;
use crate::file::reserve::disk_free_bytes;
use crate::file::{is_out_of_inodes, is_out_of_space};
use crate::space::budget::{FreeDiskSpaceLevel, SpaceBudget};
use crate::space::limits::SpoolLimits;
use crate::space::{Space, SpaceSettings};
use crate::sqlite::{self, checkpoint};

/// Space preallocated for the WAL at startup. It is enough for the confirmations of one group commit.
const PREALLOCATED_WAL_BYTES: u64 = 1024 * 1024;
/// Maximum database growth from a full WAL plus one more group commit.
const PREALLOCATED_GROWTH_BYTES: u64 = 8 * 1024 * 1024;
/// Free space for new batches that a full disk must regain, so that the next batch does not fill it again.
const RESUME_HEADROOM_BYTES: u64 = 2 * 1024 * 1024;

impl Space {
    /// The file length that the pages in use need. Free pages count as available space.
    fn occupied_bytes(&self) -> u64 {
        let estimated_bytes = self.budget.usage.pages_bytes + self.budget.unmeasured_bytes;
        estimated_bytes.min(self.file.database_bytes())
    }

    /// The database length to preallocate before appending batches.
    fn preallocation_bytes(&self) -> u64 {
        self.occupied_bytes() + PREALLOCATED_GROWTH_BYTES.min(self.budget.limits.reserve_bytes)
    }

    /// Preallocates everything that the spool needs to accept metrics again. Under a quota, trying is the only way to
    /// find out whether there is enough space.
    fn preallocate_all(&mut self) -> io::Result<()> {
        self.reserve.reallocate()?;
        self.file.preallocate_wal(self.budget.limits.normal_wal_bytes())?;
        self.file
            .preallocate_database(self.preallocation_bytes() + RESUME_HEADROOM_BYTES)
    }

    /// Preallocates space for one slice of a large operation. On a full disk, the slice may borrow from the released
    /// reserve as long as a whole WAL still fits.
    pub(super) fn preallocate_for_slice(&mut self, db: &Connection) -> FreeDiskSpaceLevel {
        if !self.budget.is_disk_full && self.preallocate_growth().is_err() {
            self.enter_disk_full_mode(db);
        }

        let SpaceBudget { limits, usage, is_disk_full, .. } = self.budget;
        let file = &self.file;
        let free_bytes = disk_free_bytes(&self.settings.dir).unwrap_or(u64::MAX);

        if !is_disk_full {
            let free_page_bytes = file.database_bytes().saturating_sub(usage.pages_bytes);
            let is_ample = free_bytes.saturating_add(free_page_bytes) >= 2 * limits.reserve_bytes;
            return if is_ample {
                FreeDiskSpaceLevel::Ample
            } else {
                FreeDiskSpaceLevel::Low
            };
        }

        let database_bytes = usage.pages_bytes + 2 * limits.max_slice_bytes();
        if free_bytes < file.bytes_to_preallocate(database_bytes, limits.normal_wal_bytes()) {
            return FreeDiskSpaceLevel::Exhausted;
        }

        if file.preallocate_wal(limits.normal_wal_bytes()).is_err() {
            return FreeDiskSpaceLevel::Exhausted;
        }
        match file.preallocate_database(database_bytes) {
            Ok(()) => FreeDiskSpaceLevel::Low,
            Err(_) => FreeDiskSpaceLevel::Exhausted,
        }
    }

    /// Preallocates space for a transaction that adds `bytes` and cannot be split into slices. Returns false if the disk
    /// is too full.
    pub(crate) fn try_preallocate_bytes(&mut self, db: &Connection, bytes: u64) -> bool {
        if self.preallocate_for_slice(db) == FreeDiskSpaceLevel::Exhausted {
            return false;
        }

        let database_bytes = self.occupied_bytes() + self.budget.limits.max_slice_bytes() + bytes;
        let result = self.file.preallocate_database(database_bytes);
        if result.is_err_and(|error| is_out_of_space(&error)) {
            self.enter_disk_full_mode(db);
            return false;
        }
        true
    }

    /// Releases the reserve on a full disk, so that confirmations, deletes and checkpoints succeed. The spool accepts
    /// nothing more until [`Self::resume_if_disk_has_space`] finds free space.
    pub(crate) fn enter_disk_full_mode(&mut self, db: &Connection) {
        if !self.budget.is_disk_full {
            self.budget.is_disk_full = true;
            let release_result = self.reserve.release();
            log_full_disk(release_result, &self.settings);
        }

        // Another process may use up the freed space immediately. A checkpoint lets the WAL start over in the space
        // that it already has, and the database has preallocated space for the copied pages.
        drop(checkpoint(db, "PASSIVE"));
    }

    /// Preallocates space for the WAL, so that confirmations can be written even on a full disk.
    pub(crate) fn preallocate_wal(&self) {
        // If this fails, the spool releases its reserve when it needs the space.
        drop(self.file.preallocate_wal(PREALLOCATED_WAL_BYTES));
    }

    /// Preallocates the space that the database needs for the next checkpoint, or returns [`SpoolError::Full`]. Nothing
    /// may be appended without that space, because the WAL could never be emptied again.
    pub(crate) fn preallocate_growth(&self) -> Result<(), SpoolError> {
        match self.file.preallocate_database(self.preallocation_bytes()) {
            Err(error) if is_out_of_space(&error) => Err(SpoolError::Full(sqlite::disk_full_error())),
            // SQLite reports any other error when it writes.
            _ => Ok(()),
        }
    }

    /// Bytes that must be freed before the spool accepts metrics again. `None` if the disk is not full.
    pub(crate) fn disk_bytes_needed_to_resume(&self) -> Option<u64> {
        if !self.budget.is_disk_full {
            return None;
        }

        let database_bytes = self.preallocation_bytes() + RESUME_HEADROOM_BYTES;
        let unallocated_bytes = self
            .file
            .bytes_to_preallocate(database_bytes, self.budget.limits.normal_wal_bytes());
        let needed_bytes = self.reserve.bytes_needed_to_reallocate() + unallocated_bytes;

        let free_bytes = disk_free_bytes(&self.settings.dir).unwrap_or(u64::MAX);
        Some(needed_bytes.saturating_sub(free_bytes))
    }

    /// Uses newly freed disk space: first to accept metrics again, then to restore the full reserve and raise the
    /// default limit.
    pub(crate) fn resume_if_disk_has_space(&mut self, db: &mut Connection) -> Result<(), SpoolError> {
        if self.budget.is_disk_full {
            // Only a checkpoint truncates vacuumed pages from the file, and without new batches no commit triggers one.
            drop(checkpoint(db, "PASSIVE"));
        }

        let Ok(free_bytes) = disk_free_bytes(&self.settings.dir) else {
            return Ok(());
        };
        if self.budget.is_disk_full {
            self.reserve.record_free_space(free_bytes);
            if self.disk_bytes_needed_to_resume() != Some(0) {
                return Ok(());
            }

            if let Err(error) = self.preallocate_all()
                && is_out_of_space(&error)
            {
                drop(self.reserve.delete());
                return Ok(());
            }

            self.budget.is_disk_full = false;
            self.log_disk_space_recovered();
        }

        self.raise_default_limit(db, free_bytes)?;
        self.reserve.grow_to_target_size();
        Ok(())
    }

    /// Raises the default limit. If it was computed on a full disk, it leaves no space beyond the existing backlog.
    fn raise_default_limit(&mut self, db: &mut Connection, free_bytes: u64) -> Result<(), SpoolError> {
        let available_bytes = free_bytes + self.file.disk_bytes();
        let limits =
            SpoolLimits::new(self.settings.max_size_bytes, self.settings.when_full, available_bytes, 0);

        // Ignore small changes to keep the limit gauge stable.
        let current_limit = self.budget.limits.max_size_bytes;
        let increase = limits.max_size_bytes.saturating_sub(current_limit);
        if increase <= current_limit / 4 {
            return Ok(());
        }

        sqlite::configure_connection(db, limits.normal_wal_bytes())?;
        self.budget.limits = limits;
        self.reserve.set_target_bytes(limits.reserve_bytes);
        Ok(())
    }

    pub(crate) fn log_disk_space_recovered(&self) {
        tracing::info!(dir = %self.settings.dir.display(), "the spool's disk has free space again");
    }

    /// Whether the disk is full, in which case the spool accepts nothing regardless of its limit.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.budget.is_disk_full
    }
}

/// Logs that the disk is full. `release_result` is the result of releasing the reserve.
pub(crate) fn log_full_disk(release_result: io::Result<()>, settings: &SpaceSettings) {
    let dir = settings.dir.display();
    let effect = if !settings.has_links {
        "messages with invalid lines stay at the broker"
    } else {
        "new metrics are rejected, but the backlog is still being sent"
    };

    match release_result {
        Ok(()) if is_out_of_inodes(&settings.dir) => {
            tracing::error!(%dir, "the spool's disk has no free inodes; delete some files (check with `df -i`)")
        }
        Ok(()) => tracing::error!(%dir, "the spool's disk is full: {effect}; free some space"),
        Err(error) => {
            tracing::error!(%dir, %error, "the spool's disk is full, and spool.reserve cannot be deleted; free some space")
        }
    }
}
