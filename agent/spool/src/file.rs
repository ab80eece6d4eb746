//! The spool directory. This module locks it for a single owner, opens the database, and replaces a corrupt database.

pub(super) mod corrupt;
pub(super) mod durable;
pub(super) mod header;
mod inner_pages;
pub(super) mod log;
pub(super) mod reserve;
#[cfg(test)]
pub(super) mod small_disk;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use forwarder::Wall;
use rusqlite::{Connection, ErrorCode};
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock, statvfs};
use rustix::io::Errno;

use crate::file::durable::fsync;
use crate::file::header::Header;
use crate::file::log::LogFiles;
use crate::ids::BatchId;
use crate::sqlite::{self, BUSY_TIMEOUT, is_disk_full, with_suffix};
use crate::tables::salvage::progress;
use crate::tables::{migration, schema};

const DATABASE: &str = "spool.db";
const LOCK: &str = "spool.lock";
pub(super) const RESERVE: &str = "spool.reserve";
/// The socket that commands use to reach the spool's owner.
pub const CONTROL_SOCKET: &str = "control.sock";
/// The write-ahead log grows by less than this between two measurements.
const LOG_GROWTH_BYTES: u64 = 32 * 1024 * 1024;
/// The file that is about to replace a corrupt database.
const REPLACEMENT: &str = "spool.db.replacement";

/// Why a spool cannot be opened. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process owns the spool.
    #[error("the spool {} is in use by process {pid}; stop it, or give this agent its own `spool.dir`", dir.display())]
    Owned {
        /// The directory.
        dir: PathBuf,
        /// The process id that the owner wrote into the lock file.
        pid: String,
    },
    /// The file system is read-only.
    #[error(
        "{} cannot be written: its file system is read-only; if `dmesg` shows disk errors, repair the disk, or copy the spool \
         directory to another disk and set `spool.dir`; otherwise mount it writable, or add it to the unit's `ReadWritePaths=`",
        path.display()
    )]
    ReadOnly {
        /// The path.
        path: PathBuf,
    },
    /// The disk is full.
    #[error("{} cannot be written: its disk is full or over quota; free some space (check with `df -h`)", path.display())]
    NoRoom {
        /// The path.
        path: PathBuf,
    },
    /// The disk is out of inodes.
    #[error("{} cannot be opened: its disk has no free inodes; delete some files (check with `df -i`)", path.display())]
    NoInode {
        /// The path.
        path: PathBuf,
    },
    /// The user has no write permission for the path.
    #[error("{} cannot be written: {cause}; it must be owned by the user that runs packetboat", path.display())]
    Denied {
        /// The path.
        path: PathBuf,
        /// The cause.
        cause: io::Error,
    },
    /// A file exists where the directory should be.
    #[error("{} is not a directory; move it, or choose another `spool.dir`", path.display())]
    NotADirectory {
        /// The path.
        path: PathBuf,
    },
    /// There is no spool.
    #[error("there is no spool in {}; set `--dir` to an agent's `spool.dir`", dir.display())]
    Missing {
        /// The directory.
        dir: PathBuf,
    },
    /// The file is not a spool.
    #[error("{} is not a packetboat spool; move it, or choose another `spool.dir`", path.display())]
    NotOurs {
        /// The file.
        path: PathBuf,
    },
    /// A later release wrote the file.
    #[error("{} has schema version {found}, but this release supports up to {}; reinstall the newer release", path.display(), schema::VERSION)]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: i32,
    },
    /// The spool was read, but standard output could not be written.
    #[error("cannot write to standard output")]
    Output(#[source] io::Error),
    /// Any other file system error.
    #[error("{}: {cause}", path.display())]
    Io {
        /// The path.
        path: PathBuf,
        /// The cause.
        cause: io::Error,
    },
    /// Any other SQLite error.
    #[error("{}: {cause}", path.display())]
    Sqlite {
        /// The path.
        path: PathBuf,
        /// The cause.
        cause: rusqlite::Error,
    },
}

impl OpenError {
    pub(super) fn io(path: &Path, cause: io::Error) -> Self {
        let path = path.to_owned();
        match cause.kind() {
            io::ErrorKind::PermissionDenied => Self::Denied { path, cause },
            io::ErrorKind::ReadOnlyFilesystem => Self::ReadOnly { path },
            io::ErrorKind::StorageFull if lacks_inodes(&path) => Self::NoInode { path },
            _ if lacks_room(&cause) => Self::NoRoom { path },
            io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => Self::NotADirectory { path },
            _ => Self::Io { path, cause },
        }
    }

    pub(super) fn sqlite(path: &Path, cause: rusqlite::Error) -> Self {
        // SQLite does not report why it cannot create a file.
        let is_inode = cause.sqlite_error_code() == Some(ErrorCode::CannotOpen) && lacks_inodes(path);
        if is_inode || is_disk_full(&cause) {
            return Self::io(path, io::ErrorKind::StorageFull.into());
        }
        Self::Sqlite { path: path.to_owned(), cause }
    }

    /// Whether the only cause is a full disk.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::NoRoom { .. } | Self::NoInode { .. })
    }
}

/// Permissions of the spool directory. Metrics reveal a lot about a host, so they are not world-readable. systemd
/// creates the packaged spool directories with the same mode.
const DIR_MODE: u32 = 0o750;

/// Whether `dir` contains a non-empty spool database.
pub fn has_database(dir: &Path) -> bool {
    fs::metadata(dir.join(DATABASE)).is_ok_and(|file| file.len() > 0)
}

/// Whether a process owns the spool in `dir`.
pub fn is_owned(dir: &Path) -> io::Result<bool> {
    Ok(flock(File::open(dir.join(LOCK))?, FlockOperation::NonBlockingLockShared).is_err())
}

/// A spool directory that this process owns. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct SpoolFile {
    dir: PathBuf,
    /// Opened before SQLite opens the database and closed after SQLite has closed it. Closing a second handle
    /// earlier would release SQLite's locks.
    database: Option<File>,
    /// Open for as long as `database`.
    log: Option<LogFiles>,
    /// `None` if the disk was too full to create the spool.
    lock: Option<File>,
}

impl SpoolFile {
    /// Creates the directory if there is none, and locks it for this process.
    pub(super) fn lock(dir: &Path) -> Result<Self, OpenError> {
        let made = DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir);
        made.map_err(|cause| OpenError::io(dir, cause))?;
        let path = dir.join(LOCK);
        let mut lock = OpenOptions::new()
            .create(true)
            .read(true)
            .write(true)
            .truncate(false)
            .open(&path)
            .map_err(|cause| OpenError::io(&path, cause))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let pid = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                return Err(OpenError::Owned { dir: dir.to_owned(), pid });
            }
            Err(errno) => return Err(OpenError::io(&path, errno.into())),
        }
        let owner = format!("{}\n", std::process::id());
        // Overwrite in place. On a full disk, a truncated file could not be written again.
        lock.write_all(owner.as_bytes())
            .and_then(|()| lock.set_len(owner.len() as u64))
            .map_err(|cause| OpenError::io(&path, cause))?;
        Ok(Self { dir: dir.to_owned(), database: None, log: None, lock: Some(lock) })
    }

    /// A placeholder for a spool that could not be created because the disk is full.
    pub(super) fn missing(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), database: None, log: None, lock: None }
    }

    /// Whether the disk was too full to create the spool.
    pub(super) fn is_missing(&self) -> bool {
        self.lock.is_none()
    }

    /// Whether this process holds the lock and the lock file still exists.
    pub(super) fn has_lock(&self) -> bool {
        self.lock.as_ref().is_some_and(|lock| is_at(lock, &self.dir.join(LOCK)))
    }

    /// Reacquires the lock if the lock file or the whole directory was deleted.
    pub(super) fn keep_lock(&mut self) -> Result<(), OpenError> {
        if !self.is_missing() && !self.has_lock() {
            self.lock = Self::lock(&self.dir)?.lock;
        }
        Ok(())
    }

    /// Deletes the stale control socket if the disk is out of inodes. SQLite needs two inodes to open the database, and
    /// releasing the reserve frees only one.
    pub(super) fn free_an_inode(&self) {
        if lacks_inodes(&self.dir) {
            drop(fs::remove_file(self.dir.join(CONTROL_SOCKET)));
        }
    }

    /// The database's path.
    pub(super) fn database(&self) -> PathBuf {
        self.dir.join(DATABASE)
    }

    /// The size of the database's file; 0 if it cannot be read.
    pub(super) fn database_bytes(&self) -> u64 {
        fs::metadata(self.database()).map_or(0, |file| file.len())
    }

    /// The size of the write-ahead log; 0 if there is none.
    pub(super) fn wal_bytes(&self) -> u64 {
        fs::metadata(with_suffix(&self.database(), "-wal")).map_or(0, |file| file.len())
    }

    /// Preallocates `bytes` for the WAL, regardless of its current length.
    pub(super) fn claim_log(&self, bytes: u64) -> io::Result<()> {
        #[cfg(test)]
        small_disk::allocate(&self.dir, self.unclaimed_bytes(0, bytes))?;
        self.log.as_ref().map_or(Ok(()), |log| log.claim_log(bytes))
    }

    /// Preallocates space for the WAL index, well ahead of the WAL's growth.
    pub(super) fn claim_log_index(&self) {
        // If there is no space for the index, the WAL cannot grow either.
        drop(self.log.as_ref().map(|log| log.claim_index(LOG_GROWTH_BYTES)));
    }

    /// Preallocates space for the database to grow to `bytes`. A checkpoint releases the preallocation.
    pub(super) fn claim_database(&self, bytes: u64) -> io::Result<()> {
        let Some(database) = &self.database else { return Ok(()) };
        let now = database.metadata()?;
        if room_bytes(&now) >= bytes {
            return Ok(());
        }
        #[cfg(test)]
        small_disk::allocate(&self.dir, bytes - room_bytes(&now))?;
        claim(database, now.len(), bytes - now.len())
    }

    /// Free disk space needed to preallocate these lengths.
    pub(super) fn unclaimed_bytes(&self, database_bytes: u64, log_bytes: u64) -> u64 {
        let room =
            |suffix| fs::metadata(with_suffix(&self.database(), suffix)).map_or(0, |file| room_bytes(&file));
        database_bytes.saturating_sub(room("")) + log_bytes.saturating_sub(room("-wal"))
    }

    /// Whether the database file was deleted or replaced while open.
    pub(super) fn is_gone(&self) -> bool {
        self.database.as_ref().is_some_and(|database| !is_at(database, &self.database()))
    }

    /// Copies the content of `db` to a new file and returns its path. A failed copy is deleted, because the disk may be
    /// full.
    pub(super) fn copy(&self, db: &Connection) -> Result<PathBuf, OpenError> {
        let new = self.dir.join(format!("{DATABASE}.new"));
        drop(fs::remove_file(&new));
        let copied = sqlite::vacuum_into(db, &new);
        let copied = copied.map_err(|cause| OpenError::sqlite(&new, cause)).and_then(|()| {
            File::open(&new).and_then(|file| fsync(&file)).map_err(|cause| OpenError::io(&new, cause))
        });
        if copied.is_err() {
            drop(fs::remove_file(&new));
        }
        copied.map(|()| new)
    }

    /// Moves `new` to the database path and opens it. Any existing file is kept under another name.
    pub(super) fn put_back(&mut self, new: &Path, now: Wall) -> Result<Connection, OpenError> {
        let path = self.database();
        for suffix in ["", "-wal", "-shm"] {
            let other = self.dir.join(format!("{DATABASE}.replaced-{}", now.0));
            drop(fs::rename(with_suffix(&path, suffix), with_suffix(&other, suffix)));
        }
        self.rename(new, &path)?;
        self.open_existing().map_err(|cause| OpenError::sqlite(&path, cause))
    }

    /// Disk space used by the spool, including the reserve.
    pub(super) fn disk_bytes(&self) -> u64 {
        let reserve = fs::metadata(self.reserve()).map_or(0, |file| file.len());
        self.database_bytes() + self.wal_bytes() + reserve
    }

    /// The reserve's path.
    pub(super) fn reserve(&self) -> PathBuf {
        self.dir.join(RESERVE)
    }

    /// Opens the database, or creates it. Replaces a corrupt one.
    pub(super) fn open_database(&mut self, now: Wall) -> Result<Connection, OpenError> {
        let path = self.database();
        let replacement = self.dir.join(REPLACEMENT);
        if path.exists() {
            // If a replacement exists, the process crashed before it renamed the corrupt file. Start over.
            drop(fs::remove_file(&replacement));
        } else if replacement.exists() {
            self.put_in_place(&replacement)?;
        }
        if header::read(&path, OpenOptions::new().read(true).write(true))? == Header::None {
            self.rename(&self.create()?, &path)?;
        }
        durable::rewrite_log(&path)?;
        match self.open_existing() {
            Ok(db) => Ok(db),
            Err(cause) if sqlite::is_corrupt(&cause) => self.replace_corrupt(now, last_id(now)),
            Err(cause) => Err(OpenError::sqlite(&path, cause)),
        }
    }

    /// Renames the corrupt database to a timestamped name and opens a new database in its place. The new database
    /// records what to copy from the old one (see `salvage`). `last` is an upper bound on the batch ids. After a crash
    /// at any point, either the corrupt file is still in place or the next startup installs the replacement.
    pub(super) fn replace_corrupt(&mut self, now: Wall, last: BatchId) -> Result<Connection, OpenError> {
        let path = self.database();
        // SQLite has closed the database. The WAL's disk space is freed only when its last descriptor is closed.
        self.log = None;
        let mut names = (now.0..).map(|ms| format!("{DATABASE}.corrupt-{ms}"));
        let aside = names.find(|name| !self.dir.join(name).exists()).unwrap_or_default();
        let new = self.create()?;
        if !corrupt::has_tables(&path).map_err(|cause| OpenError::sqlite(&path, cause))? {
            header::restore(&path, &new).map_err(|cause| OpenError::io(&path, cause))?;
        }
        let begun = Connection::open(&new)
            .and_then(|mut db| corrupt::begin_salvage(&path, &mut db, &aside, last, now));
        begun.map_err(|cause| OpenError::sqlite(&new, cause))?;
        let replacement = self.dir.join(REPLACEMENT);
        self.rename(&new, &replacement)?;
        self.put_in_place(&replacement)?;
        tracing::warn!(
            aside = %self.dir.join(&aside).display(),
            "the spool file is corrupt; its batches are being copied to a new file"
        );
        self.open_existing().map_err(|cause| OpenError::sqlite(&path, cause))
    }

    /// Renames the corrupt database and its WAL, if they still exist, and moves `replacement` into place.
    fn put_in_place(&self, replacement: &Path) -> Result<(), OpenError> {
        let path = self.database();
        let name = Connection::open(replacement).and_then(|db| progress::replaced_by(&db));
        let aside = self.dir.join(name.map_err(|cause| OpenError::sqlite(replacement, cause))?);
        for suffix in ["", "-wal"] {
            let (from, to) = (with_suffix(&path, suffix), with_suffix(&aside, suffix));
            match fs::rename(&from, &to) {
                Err(cause) if cause.kind() != io::ErrorKind::NotFound => {
                    return Err(OpenError::io(&from, cause));
                }
                _ => {}
            }
        }
        drop(fs::remove_file(with_suffix(&path, "-shm")));
        self.rename(replacement, &path)
    }

    fn open_existing(&mut self) -> Result<Connection, rusqlite::Error> {
        let path = self.database();
        // If this fails, SQLite reports the error.
        self.database = OpenOptions::new().write(true).open(&path).ok();
        self.log = None;
        self.log = LogFiles::prepare(&path)?;
        let mut db = Connection::open(&path)?;
        db.busy_timeout(BUSY_TIMEOUT)?;
        migration::migrate(&mut db)?;
        Ok(db)
    }

    /// Creates a database under a temporary name. The caller renames it, so that a crash never leaves a partial
    /// database.
    fn create(&self) -> Result<PathBuf, OpenError> {
        let new = self.dir.join(format!("{DATABASE}.new"));
        for suffix in ["", "-journal", "-wal", "-shm"] {
            drop(fs::remove_file(with_suffix(&new, suffix)));
        }
        let make = || {
            let mut db = Connection::open(&new)?;
            migration::migrate(&mut db)
        };
        make().map_err(|cause| OpenError::sqlite(&new, cause))?;
        Ok(new)
    }

    /// Renames a new database and syncs its directories, so that the whole path survives a power failure.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), OpenError> {
        durable::sync_parents(&self.dir).map_err(|cause| OpenError::io(&self.dir, cause))?;
        fs::rename(from, to).map_err(|cause| OpenError::io(to, cause))?;
        let sync_dir = File::open(&self.dir).and_then(|dir| fsync(&dir));
        sync_dir.map_err(|cause| OpenError::io(&self.dir, cause))
    }
}

/// An upper bound for the ids of batches at `now`, for a file whose ids cannot be read. Each batch takes
/// more than a microsecond to commit, so there are fewer batches than microseconds since the Unix epoch.
pub(super) fn last_id(now: Wall) -> BatchId {
    BatchId((now.0 << 20).max(1 << 40))
}

/// The path of the database in `dir`.
pub(super) fn database(dir: &Path) -> PathBuf {
    dir.join(DATABASE)
}

/// The path of the database in `dir`, if there is one that this release can read.
pub(super) fn existing_database(dir: &Path) -> Result<PathBuf, OpenError> {
    let path = dir.join(DATABASE);
    match header::read(&path, OpenOptions::new().read(true))? {
        Header::None => Err(OpenError::Missing { dir: dir.to_owned() }),
        Header::Spool => Ok(path),
    }
}

/// Whether an error means that the disk is full or the user's quota is exceeded. SQLite cannot distinguish an exceeded
/// quota from a failing disk, so the spool preallocates before it writes where the file system supports it.
pub(super) fn lacks_room(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the file system of `path` is out of inodes. Some file systems have no fixed number of inodes.
pub(super) fn lacks_inodes(path: &Path) -> bool {
    let disk = path.ancestors().find_map(|path| statvfs(path).ok());
    disk.is_some_and(|disk| disk.f_files > 0 && disk.f_favail == 0)
}

/// Whether an open file is still at `path`.
fn is_at(open: &File, path: &Path) -> bool {
    let identity = |file: fs::Metadata| (file.dev(), file.ino());
    // If `fstat` fails on the open file, SQLite will report the error.
    let Ok(open) = open.metadata() else { return true };
    fs::metadata(path).map(identity).ok() == Some(identity(open))
}

/// The length that a file can reach on a full disk.
fn room_bytes(file: &fs::Metadata) -> u64 {
    file.len().max(file.blocks() * 512)
}

/// Preallocates disk space without changing the file's content. Succeeds if the file system does not support
/// preallocation, in which case the spool relies on its reserve.
fn claim(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, from, bytes) {
        Err(Errno::OPNOTSUPP) => Ok(()),
        done => Ok(done?),
    }
}
