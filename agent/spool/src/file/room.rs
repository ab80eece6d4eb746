//! Disk space management: preallocation before writes, detecting a full spool or queue, handling a full disk, and
//! resuming once space is free.

use std::io;
use std::sync::Arc;

use forwarder::Wall;
use rusqlite::Connection;
use topology::model::WhenFull;

use crate::file::durable::checkpoint;
use crate::file::limits::SpoolLimits;
use crate::file::opened::{OpenedSpool, draw_epoch};
use crate::file::reserve::{Reserve, disk_free_bytes};
use crate::file::{SpoolFile, lacks_inodes, lacks_room};
use crate::tables::{migration, schema};
use crate::{Disk, OpenError, QueueConfig, Sealed, Spool, SpoolConfig, SpoolError, sqlite};

/// Space preallocated for the WAL at startup. It is enough for the confirmations of one group commit.
const LOG_CLAIMED_BYTES: u64 = 1024 * 1024;
/// Maximum database growth from a full WAL plus one more group commit.
const GROWTH_CLAIMED_BYTES: u64 = 8 * 1024 * 1024;
/// Free space for new batches that a full disk must regain, so that the next batch does not fill it again.
const NEW_BATCHES_BYTES: u64 = 2 * 1024 * 1024;

impl Disk {
    /// The database length to preallocate before appending batches. Free pages count as available space.
    fn claimed_bytes(&self) -> u64 {
        let used_bytes = (self.usage.pages_bytes + self.unmeasured_bytes).min(self.file.database_bytes());
        used_bytes + GROWTH_CLAIMED_BYTES.min(self.limits.reserve_bytes)
    }

    /// Preallocates everything that the spool needs to accept metrics again. Under a quota, trying is the only way to
    /// find out whether there is enough space.
    fn claim_all(&mut self) -> io::Result<()> {
        self.reserve.retake()?;
        self.file.claim_log(self.limits.log_bytes())?;
        self.file.claim_database(self.claimed_bytes() + NEW_BATCHES_BYTES)
    }
}

impl Spool {
    /// Releases the reserve on a full disk, so that confirmations, deletes and checkpoints succeed. The spool accepts
    /// nothing more until [`Spool::regain_room`] finds free space.
    pub(crate) fn give_up_reserve(&mut self) {
        if !std::mem::replace(&mut self.disk.is_full, true) {
            log_full_disk(self.disk.reserve.release(), &self.config);
        }
        // Another process may use up the freed space immediately. A checkpoint lets the WAL start over in the space
        // that it already has, and the database has preallocated space for the copied pages.
        drop(checkpoint(&self.db, "PASSIVE"));
    }

    /// Preallocates space for the WAL, so that confirmations can be written even on a full disk.
    pub(crate) fn claim_log(&self) {
        // If this fails, the spool releases its reserve when it needs the space.
        self.disk.file.claim_log(LOG_CLAIMED_BYTES).unwrap_or_default();
    }

    /// Preallocates the space that the database needs for the next checkpoint, or returns [`SpoolError::Full`]. Nothing
    /// may be appended without that space, because the WAL could never be emptied again.
    pub(crate) fn claim_growth(&self) -> Result<(), SpoolError> {
        match self.disk.file.claim_database(self.disk.claimed_bytes()) {
            Err(error) if lacks_room(&error) => Err(SpoolError::Full(sqlite::disk_full())),
            // SQLite reports any other error when it writes.
            _ => Ok(()),
        }
    }

    /// Bytes that must be freed before the spool accepts metrics again. `None` if the disk is not full.
    pub(crate) fn disk_lacks_bytes(&self) -> Option<u64> {
        let disk = &self.disk;
        disk.is_full.then(|| {
            let unclaimed =
                disk.file.unclaimed_bytes(disk.claimed_bytes() + NEW_BATCHES_BYTES, disk.limits.log_bytes());
            let free = disk_free_bytes(&self.config.dir).unwrap_or(u64::MAX);
            (disk.reserve.needed_bytes() + unclaimed).saturating_sub(free)
        })
    }

    /// Uses newly freed disk space: first to accept metrics again, then to restore the full reserve and raise the
    /// default limit.
    pub(crate) fn regain_room(&mut self) -> Result<(), SpoolError> {
        if self.disk.is_full {
            // Only a checkpoint truncates vacuumed pages from the file, and without new batches no commit triggers one.
            drop(checkpoint(&self.db, "PASSIVE"));
        }
        let Ok(free) = disk_free_bytes(&self.config.dir) else { return Ok(()) };
        if self.disk.is_full {
            self.disk.reserve.note_free(free);
            if self.disk_lacks_bytes() != Some(0) {
                return Ok(());
            }
            if self.disk.claim_all().is_err_and(|error| lacks_room(&error)) {
                drop(self.disk.reserve.delete());
                return Ok(());
            }
            self.disk.is_full = false;
            self.log_room();
        }
        self.raise_default_limit(free)?;
        self.disk.reserve.grow();
        Ok(())
    }

    /// Raises the default limit. If it was computed on a full disk, it leaves no space beyond the existing backlog.
    fn raise_default_limit(&mut self, free: u64) -> Result<(), SpoolError> {
        let (config, disk) = (&self.config, &mut self.disk);
        let limits =
            SpoolLimits::new(config.max_size_bytes, config.when_full, free + disk.file.disk_bytes(), 0);
        // Ignore small changes to keep the limit gauge stable.
        if limits.max_size_bytes.saturating_sub(disk.limits.max_size_bytes) > disk.limits.max_size_bytes / 4 {
            schema::set_up(&mut self.db, limits.log_bytes())?;
            disk.limits = limits;
            disk.reserve.resize(limits.reserve_bytes);
        }
        Ok(())
    }

    pub(crate) fn log_room(&self) {
        tracing::info!(dir = %self.config.dir.display(), "the spool's disk has free space again");
    }

    /// Whether the spool has stopped accepting metrics, because of its limit or a full disk.
    pub fn is_full(&self) -> bool {
        self.disk.is_full || self.disk.limits.is_full(self.disk.usage)
    }

    /// Whether each queue is full, indexed by queue number. A queue is full if it is at its own limit or if
    /// [`Self::is_full`] is true.
    pub(crate) fn full_queues(&self) -> Arc<[bool]> {
        let is_full = self.is_full();
        let queues = self.config.queues.iter().enumerate();
        queues.map(|(number, queue)| is_full || self.is_at_limit(number, queue)).collect()
    }

    fn is_at_limit(&self, number: usize, queue: &QueueConfig) -> bool {
        let Some(limit) = queue.refuse_at_bytes else { return false };
        let sets = self.config.link_sets.iter().filter(|set| set.queue == number);
        let waits = |link: &usize| {
            // If the tallies cannot be read, the next transaction reports the error.
            let bytes = schema::backlog_bytes(&self.db, self.links[*link].row).unwrap_or(0);
            u64::try_from(bytes).unwrap_or(0) >= limit
        };
        sets.flat_map(|set| &set.links).any(waits)
    }

    /// Whether the disk is full, in which case the spool accepts nothing regardless of its limit.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.is_full
    }

    /// Bytes of the oldest batches to drop before `sealed` is appended. Lines that are still to be joined have no
    /// stored size yet, so they count toward the excess of the next commit.
    pub(crate) fn bytes_to_drop<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> u64 {
        if self.disk.limits.when_full == WhenFull::Refuse {
            return 0;
        }
        match self.excess_bytes().saturating_sub(self.maintenance.lent_bytes) {
            0 => 0,
            excess => excess + sealed.filter(|it| !it.is_to_be_joined).map(Sealed::stored_bytes).sum::<u64>(),
        }
    }

    /// Bytes that `sealed` will use in the file, per link.
    pub(crate) fn incoming_bytes<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> Vec<u64> {
        let mut incoming = vec![0; self.links.len()];
        for sealed in sealed {
            let bytes = schema::file_bytes_of(1, sealed.stored_bytes());
            self.config.link_sets[sealed.link_set].links.iter().for_each(|&link| incoming[link] += bytes);
        }
        incoming
    }

    /// Bytes by which the pages in use exceed the limit.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.disk.limits.excess_bytes(self.disk.usage)
    }

    /// Like [`Spool::open`], but tolerates a full disk: the spool then has no file and accepts nothing until there is
    /// space to create one. This lets a consumer, which needs its spool only for invalid lines, start on a full disk.
    pub fn open_or_wait(config: SpoolConfig, now: Wall) -> Result<Self, OpenError> {
        match Self::open(config.clone(), now) {
            Err(error) if error.is_disk_full() => {
                tracing::error!(
                    dir = %config.dir.display(), %error,
                    "no disk space for dead letters: messages with invalid lines stay at the broker; free some space"
                );
                Self::without_file(config)
            }
            opened => opened,
        }
    }

    fn without_file(config: SpoolConfig) -> Result<Self, OpenError> {
        let file = SpoolFile::missing(&config.dir);
        let epoch = draw_epoch().map_err(|cause| OpenError::io(&config.dir, cause))?;
        let limits = SpoolLimits::new(config.max_size_bytes, config.when_full, 0, 0);
        let reserve = Reserve::take(file.reserve(), limits.reserve_bytes);
        let begun = Connection::open_in_memory().and_then(|mut db| {
            migration::migrate(&mut db)?;
            OpenedSpool::enter(db, &config, &limits, epoch)
        });
        let begun = begun.map_err(|cause| OpenError::sqlite(&file.database(), cause))?;
        Ok(Self::new(config, Disk::new(file, reserve, limits, true), begun))
    }

    /// Whether the file has not been created yet. Anything written in this state is discarded when it is created.
    pub(crate) fn is_without_file(&self) -> bool {
        self.disk.file.is_missing()
    }

    /// Creates the file if there is enough free space now.
    pub(crate) fn make_file(&mut self, now: Wall) -> Result<(), SpoolError> {
        if self.disk_lacks_bytes() != Some(0) {
            return Ok(());
        }
        match Self::open(self.config.clone(), now) {
            Ok(mut opened) => {
                // Keep the current leases, because the sources hold references to them.
                for (link, present) in opened.links.iter_mut().zip(&self.links) {
                    present.leases.added(1, link.leases.last_committed());
                    link.leases = Arc::clone(&present.leases);
                }
                *self = opened;
                self.log_room();
                Ok(())
            }
            Err(error) if error.is_disk_full() => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Logs that the disk is full. `released` is the result of releasing the reserve.
pub(crate) fn log_full_disk(released: io::Result<()>, config: &SpoolConfig) {
    let dir = config.dir.display();
    let effect = if config.links.is_empty() {
        "messages with invalid lines stay at the broker"
    } else {
        "new metrics are rejected, but the backlog is still being sent"
    };
    match released {
        Ok(()) if lacks_inodes(&config.dir) => {
            tracing::error!(%dir, "the spool's disk has no free inodes; delete some files (check with `df -i`)")
        }
        Ok(()) => tracing::error!(%dir, "the spool's disk is full: {effect}; free some space"),
        Err(error) => {
            tracing::error!(%dir, %error, "the spool's disk is full, and spool.reserve cannot be deleted; free some space")
        }
    }
}
