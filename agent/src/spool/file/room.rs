//! The spool's room on its disk: what it claims before it writes, when it or a queue is full, what it does on a full
//! disk, and when it takes metrics again.

use std::io;
use std::sync::Arc;

use forwarder::Wall;
use rusqlite::Connection;
use topology::model::WhenFull;

use crate::spool::file::durable::checkpoint;
use crate::spool::file::limits::SpoolLimits;
use crate::spool::file::opened::{OpenedSpool, draw_epoch};
use crate::spool::file::reserve::{Reserve, disk_free_bytes};
use crate::spool::file::{SpoolFile, lacks_inodes, lacks_room};
use crate::spool::tables::{migration, schema};
use crate::spool::{Disk, OpenError, QueueConfig, Sealed, Spool, SpoolConfig, SpoolError, sqlite};

/// Disk space that the write-ahead log has from the start. The confirmations of one group need less.
const LOG_CLAIMED_BYTES: u64 = 1024 * 1024;
/// The database grows by no more than this for a full write-ahead log and one more group.
const GROWTH_CLAIMED_BYTES: u64 = 8 * 1024 * 1024;
/// A full disk must have this much room for new batches, so that the next one does not fill it again.
const NEW_BATCHES_BYTES: u64 = 2 * 1024 * 1024;

impl Disk {
    /// The length of the database that must be claimed before batches are appended. Free pages are room, too.
    fn claimed_bytes(&self) -> u64 {
        let used_bytes = (self.usage.pages_bytes + self.unmeasured_bytes).min(self.file.database_bytes());
        used_bytes + GROWTH_CLAIMED_BYTES.min(self.limits.reserve_bytes)
    }

    /// Claims everything that the spool needs to take metrics again. Under a quota, only this attempt tells.
    fn claim_all(&mut self) -> io::Result<()> {
        self.reserve.retake()?;
        self.file.claim_log(self.limits.log_bytes())?;
        self.file.claim_database(self.claimed_bytes() + NEW_BATCHES_BYTES)
    }
}

impl Spool {
    /// Gives up the reserve because the disk is full, so that confirm, delete and checkpoint succeed. The
    /// spool takes nothing more until [`Spool::regain_room`] finds room.
    pub(crate) fn give_up_reserve(&mut self) {
        if !std::mem::replace(&mut self.disk.is_full, true) {
            log_full_disk(self.disk.reserve.release(), &self.config);
        }
        // Another process may take the free space at once. The write-ahead log has disk space of its own. It
        // starts over once a checkpoint has copied all of it into the database, which has reserved space too.
        drop(checkpoint(&self.db, "PASSIVE"));
    }

    /// Reserves disk space for the write-ahead log, so that confirmations can be written even on a full disk.
    pub(crate) fn claim_log(&self) {
        // If there is no room now, the spool gives up its reserve when it needs some.
        self.disk.file.claim_log(LOG_CLAIMED_BYTES).unwrap_or_default();
    }

    /// Reserves the disk space that the database needs when the write-ahead log is copied into it. Without
    /// that space nothing may be appended, because the log could never be emptied again. Returns
    /// [`SpoolError::Full`] if there is none.
    pub(crate) fn claim_growth(&self) -> Result<(), SpoolError> {
        match self.disk.file.claim_database(self.disk.claimed_bytes()) {
            Err(error) if lacks_room(&error) => Err(SpoolError::Full(sqlite::disk_full())),
            // SQLite reports any other error when it writes.
            _ => Ok(()),
        }
    }

    /// Bytes that a full disk lacks before the spool takes metrics again. `None` if the disk is not full.
    pub(crate) fn disk_lacks_bytes(&self) -> Option<u64> {
        let disk = &self.disk;
        disk.is_full.then(|| {
            let unclaimed =
                disk.file.unclaimed_bytes(disk.claimed_bytes() + NEW_BATCHES_BYTES, disk.limits.log_bytes());
            let free = disk_free_bytes(&self.config.dir).unwrap_or(u64::MAX);
            (disk.reserve.needed_bytes() + unclaimed).saturating_sub(free)
        })
    }

    /// Uses the room that the disk has by now: first for metrics, then for the whole reserve and a higher default limit.
    pub(crate) fn regain_room(&mut self) -> Result<(), SpoolError> {
        if self.disk.is_full {
            // Only a checkpoint cuts returned pages off the file, and without new batches no commit brings one.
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

    /// A start on a full disk finds a limit that leaves no room beside the backlog.
    fn raise_default_limit(&mut self, free: u64) -> Result<(), SpoolError> {
        let (config, disk) = (&self.config, &mut self.disk);
        let limits =
            SpoolLimits::new(config.max_size_bytes, config.when_full, free + disk.file.disk_bytes(), 0);
        // The limit does not follow small changes, so that its gauge stands still.
        if limits.max_size_bytes.saturating_sub(disk.limits.max_size_bytes) > disk.limits.max_size_bytes / 4 {
            schema::set_up(&mut self.db, limits.log_bytes())?;
            disk.limits = limits;
            disk.reserve.resize(limits.reserve_bytes);
        }
        Ok(())
    }

    pub(crate) fn log_room(&self) {
        tracing::info!(dir = %self.config.dir.display(), "the spool's disk has room again");
    }

    /// Whether the spool takes nothing more, because of its limit or a full disk.
    pub fn is_full(&self) -> bool {
        self.disk.is_full || self.disk.limits.is_full(self.disk.usage)
    }

    /// Whether a limit may drop the oldest batches before something is appended.
    pub(in crate::spool) fn drops_oldest(&self) -> bool {
        self.disk.limits.when_full == WhenFull::DropOldest
            || self.config.links.iter().any(|link| link.max_size_bytes.is_some())
    }

    /// By queue number, whether the spool takes nothing more for the queue. The reason is the queue's own
    /// limit, or [`Self::is_full`].
    pub(in crate::spool) fn full_queues(&self) -> Arc<[bool]> {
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

    /// Whether the disk is full. Then the spool takes nothing, whatever its limit.
    pub(in crate::spool) fn is_disk_full(&self) -> bool {
        self.disk.is_full
    }

    /// Bytes of the oldest batches to drop before `sealed` is appended. Lines that are yet to be joined have no stored size,
    /// so they count as excess of the next commit.
    pub(in crate::spool) fn bytes_to_drop<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> u64 {
        if self.disk.limits.when_full == WhenFull::Refuse {
            return 0;
        }
        match self.excess_bytes().saturating_sub(self.maintenance.lent_bytes) {
            0 => 0,
            excess => excess + sealed.filter(|it| !it.is_to_be_joined).map(Sealed::stored_bytes).sum::<u64>(),
        }
    }

    /// Bytes that `sealed` takes in the file, by link.
    pub(in crate::spool) fn incoming_bytes<'a>(&self, sealed: impl Iterator<Item = &'a Sealed>) -> Vec<u64> {
        let mut incoming = vec![0; self.links.len()];
        for sealed in sealed {
            let bytes = schema::file_bytes_of(1, sealed.stored_bytes());
            self.config.link_sets[sealed.link_set].links.iter().for_each(|&link| incoming[link] += bytes);
        }
        incoming
    }

    /// Bytes by which the pages in use exceed the limit.
    pub(in crate::spool) fn excess_bytes(&self) -> u64 {
        self.disk.limits.excess_bytes(self.disk.usage)
    }

    /// Like [`Spool::open`], but a full disk is no error. The spool then has no file and takes nothing, and it creates
    /// the file once there is room. So a consumer can start on a full disk. It needs its spool for bad lines only.
    pub fn open_or_wait(config: SpoolConfig, now: Wall) -> Result<Self, OpenError> {
        match Self::open(config.clone(), now) {
            Err(error) if error.is_disk_full() => {
                tracing::error!(
                    dir = %config.dir.display(), %error,
                    "the disk has no room for dead letters: messages with bad lines stay at the broker; free some space"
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

    /// Whether there is no file yet. Everything that is written now is gone once there is one.
    pub(crate) fn is_without_file(&self) -> bool {
        self.disk.file.is_missing()
    }

    /// Creates the file if there is room by now.
    pub(crate) fn make_file(&mut self, now: Wall) -> Result<(), SpoolError> {
        if self.disk_lacks_bytes() != Some(0) {
            return Ok(());
        }
        match Self::open(self.config.clone(), now) {
            Ok(mut opened) => {
                // The sources know the present leases.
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

/// Logs that the disk is full. `released` tells whether the reserve could be given up.
pub(crate) fn log_full_disk(released: io::Result<()>, config: &SpoolConfig) {
    let dir = config.dir.display();
    let effect = if config.links.is_empty() {
        "messages with bad lines stay at the broker"
    } else {
        "new metrics are refused, and the backlog is still sent"
    };
    match released {
        Ok(()) if lacks_inodes(&config.dir) => {
            tracing::error!(%dir, "the spool's disk has no free inode; delete files there, `df -i` counts them")
        }
        Ok(()) => tracing::error!(%dir, "the spool's disk is full: {effect}; free some space"),
        Err(error) => {
            tracing::error!(%dir, %error, "the spool's disk is full, and spool.reserve cannot be deleted; free some space")
        }
    }
}
