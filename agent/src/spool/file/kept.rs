//! Keeps the file of a spool open during a reload. SQLite deletes its log when it closes the file. On a full disk,
//! another program may take that room, and then the file cannot be opened again.

use std::collections::HashMap;
use std::mem::{replace, take};

use rusqlite::Connection;

use crate::spool::file::SpoolFile;
use crate::spool::file::limits::SpoolLimits;
use crate::spool::file::opened::{OpenedSpool, draw_epoch};
use crate::spool::file::reserve::disk_free_bytes;
use crate::spool::upkeep::aside::AsideRetries;
use crate::spool::upkeep::expiry::ClockJumps;
use crate::spool::{Disk, OpenError, Spool, SpoolConfig, sqlite};

/// The open and locked file of a spool that has ended. Dropping it closes the file.
pub(crate) struct KeptFile {
    db: Connection,
    disk: Disk,
    /// The limit, if it followed the disk.
    default_limit_bytes: Option<u64>,
    /// By the row of their link.
    retries: HashMap<i64, AsideRetries>,
    clock_jumps: ClockJumps,
}

/// The result of an attempt to go on in a kept file.
pub(crate) enum Reopened {
    Open(Box<Spool>),
    /// The disk has no room for the first transaction. The caller tries again.
    NoRoom(Box<KeptFile>),
}

impl Spool {
    /// Takes the file away from a spool that does no more work. `None` if the directory must be locked anew.
    pub(in crate::spool) fn keep_file(&mut self) -> Option<Box<KeptFile>> {
        let no_db = Connection::open_in_memory().ok().filter(|_| self.disk.file.has_lock())?;
        let limits = self.disk.limits;
        let no_disk =
            Disk::new(SpoolFile::missing(&self.config.dir), self.disk.reserve.clone(), limits, true);
        let default_limit_bytes = self.config.max_size_bytes.is_none().then_some(limits.max_size_bytes);
        let (db, disk) = (replace(&mut self.db, no_db), replace(&mut self.disk, no_disk));
        let retries = self.links.iter_mut().map(|link| (link.row, take(&mut link.retries))).collect();
        let clock_jumps = take(&mut self.upkeep.clock_jumps);
        Some(Box::new(KeptFile { db, disk, default_limit_bytes, retries, clock_jumps }))
    }
}

impl KeptFile {
    /// Begins a new start with `config`, which has the same directory.
    pub(crate) fn reopen(
        mut self: Box<Self>,
        config: SpoolConfig,
        now_ms: i64,
    ) -> Result<Reopened, OpenError> {
        let io = |cause| OpenError::io(&config.dir, cause);
        let epoch = draw_epoch().map_err(io)?;
        let free_to_us = disk_free_bytes(&config.dir).map_err(io)? + self.disk.file.held_bytes();
        // A disk that is full for a while must not lower the limit, or `drop_oldest` would drop for it.
        let max_size_bytes = config.max_size_bytes.or(self.default_limit_bytes);
        let limits =
            SpoolLimits::new(max_size_bytes, config.when_full, free_to_us, self.disk.file.database_bytes());
        match OpenedSpool::record(&mut self.db, &config, &limits, epoch) {
            Ok((mut links, records)) => {
                let Self { db, mut disk, mut retries, clock_jumps, .. } = *self;
                for link in &mut links {
                    link.retries.keep_earlier(&retries.remove(&link.row).unwrap_or_default());
                }
                disk.limits = limits;
                disk.reserve.resize(limits.reserve_bytes);
                let mut spool = Spool::new(config, disk, OpenedSpool { db, links, records });
                spool.upkeep.clock_jumps = clock_jumps;
                spool.measure();
                Ok(Reopened::Open(Box::new(spool)))
            }
            Err(error) if sqlite::is_disk_full(&error) => {
                self.disk.give_up_reserve(&self.db, &config);
                Ok(Reopened::NoRoom(self))
            }
            Err(error) if sqlite::is_corrupt(&error) => {
                drop(self);
                Spool::open(config, now_ms).map(|spool| Reopened::Open(Box::new(spool)))
            }
            Err(error) => Err(OpenError::sqlite(&self.disk.file.database(), error)),
        }
    }
}
