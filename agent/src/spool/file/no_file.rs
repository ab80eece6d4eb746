//! A spool whose disk has no room for its file. It holds nothing and takes nothing, and it creates the file
//! once there is room. So a consumer can start on a full disk. It needs its spool for bad lines only.

use std::sync::Arc;

use forwarder::Wall;
use rusqlite::Connection;

use crate::spool::file::SpoolFile;
use crate::spool::file::limits::SpoolLimits;
use crate::spool::file::opened::{OpenedSpool, draw_epoch};
use crate::spool::file::reserve::Reserve;
use crate::spool::{Disk, OpenError, Spool, SpoolConfig, SpoolError, tables::migration};

impl Spool {
    /// Like [`Spool::open`], but a full disk is no error. For the spool of a consumer.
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
