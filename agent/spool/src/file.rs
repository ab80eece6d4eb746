//! The spool directory. This module locks it for a single owner, opens the database, and replaces a corrupt database.

pub(super) mod corrupt;
pub(super) mod durable;
pub(super) mod header;
pub(super) mod interior_pages;
pub(super) mod reserve;
#[cfg(test)]
pub(super) mod small_disk;
pub(super) mod volatile;
pub(super) mod wal;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use files::durable_file::fsync;
use forwarder::WallTime;
use rusqlite::{Connection, ErrorCode};
use rustix::fs::{FallocateFlags, FlockOperation, fallocate, flock, statvfs};
use rustix::io::Errno;

use crate::file::header::SpoolFilePresence;
use crate::file::wal::WalFiles;
use crate::ids::BatchRowId;
use crate::sqlite::{self, BUSY_TIMEOUT, file_len, is_disk_full, with_suffix};
use crate::tables::salvage::progress;
use crate::tables::{migration, schema};

const DATABASE_FILE: &str = "spool.db";
const LOCK_FILE: &str = "spool.lock";
pub(super) const RESERVE_FILE: &str = "spool.reserve";
/// The socket that commands use to reach the spool's owner.
pub const CONTROL_SOCKET: &str = "control.sock";
/// The write-ahead log grows by less than this between two measurements.
const MAX_WAL_GROWTH_BYTES: u64 = 32 * 1024 * 1024;
/// The file that is about to replace a corrupt database.
const REPLACEMENT_FILE: &str = "spool.db.replacement";
/// A spool that was found in the place of the open one has this prefix until its backlog is merged.
pub(super) const UNMERGED_PREFIX: &str = "spool.db.unmerged-";
/// The prefix of such a file afterwards, and of any other file that was found there.
pub(super) const REPLACED_PREFIX: &str = "spool.db.replaced-";
/// The unit of `st_blocks`, regardless of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;

/// Why a spool cannot be opened. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum SpoolOpenError {
    /// Another process owns the spool.
    #[error("the spool {} is in use by process {pid}; stop it, or give this agent its own `spool.dir`", dir.display())]
    InUse {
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
    DiskFull {
        /// The path.
        path: PathBuf,
    },
    /// The disk is out of inodes.
    #[error("{} cannot be opened: its disk has no free inodes; delete some files (check with `df -i`)", path.display())]
    OutOfInodes {
        /// The path.
        path: PathBuf,
    },
    /// The user has no write permission for the path.
    #[error("{} cannot be written: {cause}; it must be owned by the user that runs packetboat", path.display())]
    PermissionDenied {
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
    NotASpool {
        /// The file.
        path: PathBuf,
    },
    /// A later release wrote the file.
    #[error("{} has schema version {found}, but this release supports up to {}; reinstall the newer release", path.display(), schema::VERSION)]
    NewerSchema {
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

impl SpoolOpenError {
    pub(super) fn from_io(path: &Path, cause: io::Error) -> Self {
        let path = path.to_owned();
        match cause.kind() {
            io::ErrorKind::PermissionDenied => Self::PermissionDenied { path, cause },
            io::ErrorKind::ReadOnlyFilesystem => Self::ReadOnly { path },
            io::ErrorKind::StorageFull if is_out_of_inodes(&path) => Self::OutOfInodes { path },
            _ if is_out_of_space(&cause) => Self::DiskFull { path },
            io::ErrorKind::AlreadyExists | io::ErrorKind::NotADirectory => Self::NotADirectory { path },
            _ => Self::Io { path, cause },
        }
    }

    pub(super) fn from_sqlite(path: &Path, cause: rusqlite::Error) -> Self {
        // SQLite does not report why it cannot create a file.
        let is_inode_error =
            cause.sqlite_error_code() == Some(ErrorCode::CannotOpen) && is_out_of_inodes(path);
        if is_inode_error || is_disk_full(&cause) {
            return Self::from_io(path, io::ErrorKind::StorageFull.into());
        }
        Self::Sqlite { path: path.to_owned(), cause }
    }

    /// Whether the only cause is a full disk.
    pub(super) fn is_disk_full(&self) -> bool {
        matches!(self, Self::DiskFull { .. } | Self::OutOfInodes { .. })
    }
}

/// Permissions of the spool directory. Metrics reveal a lot about a host, so they are not world-readable. systemd
/// creates the packaged spool directories with the same mode.
const DIR_MODE: u32 = 0o750;

/// Whether `dir` contains a non-empty spool database.
pub fn has_database(dir: &Path) -> bool {
    file_len(&dir.join(DATABASE_FILE)) > 0
}

/// Whether a process owns the spool in `dir`.
pub fn is_spool_locked(dir: &Path) -> io::Result<bool> {
    let lock = File::open(dir.join(LOCK_FILE))?;
    Ok(flock(lock, FlockOperation::NonBlockingLockShared).is_err())
}

/// A spool directory that this process owns. Dropping it releases the lock.
#[derive(Debug)]
pub(super) struct SpoolDirectory {
    dir: PathBuf,
    /// Opened before SQLite opens the database and closed after SQLite has closed it. Closing a second handle
    /// earlier would release SQLite's locks.
    database: Option<File>,
    /// Open for as long as `database`.
    wal_files: Option<WalFiles>,
    /// `None` if the disk was too full to create the spool.
    lock: Option<File>,
}

impl SpoolDirectory {
    /// Creates the directory if there is none, and locks it for this process.
    pub(super) fn lock(dir: &Path) -> Result<Self, SpoolOpenError> {
        DirBuilder::new()
            .recursive(true)
            .mode(DIR_MODE)
            .create(dir)
            .map_err(|cause| SpoolOpenError::from_io(dir, cause))?;

        let path = dir.join(LOCK_FILE);
        let mut lock = OpenOptions::new()
            .create(true)
            .read(true)
            .write(true)
            .truncate(false)
            .open(&path)
            .map_err(|cause| SpoolOpenError::from_io(&path, cause))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => {
                let pid = fs::read_to_string(&path).unwrap_or_default().trim().to_owned();
                return Err(SpoolOpenError::InUse { dir: dir.to_owned(), pid });
            }
            Err(errno) => return Err(SpoolOpenError::from_io(&path, errno.into())),
        }

        // Overwrite in place. On a full disk, a truncated file could not be written again.
        let pid_line = format!("{}\n", std::process::id());
        lock.write_all(pid_line.as_bytes())
            .map_err(|cause| SpoolOpenError::from_io(&path, cause))?;
        lock.set_len(pid_line.len() as u64)
            .map_err(|cause| SpoolOpenError::from_io(&path, cause))?;

        deny_access_to_others(dir);
        Ok(Self {
            dir: dir.to_owned(),
            database: None,
            wal_files: None,
            lock: Some(lock),
        })
    }

    /// A placeholder for a spool that could not be created because the disk is full.
    pub(super) fn new_placeholder(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            database: None,
            wal_files: None,
            lock: None,
        }
    }

    /// Whether the disk was too full to create the spool.
    pub(super) fn is_placeholder(&self) -> bool {
        self.lock.is_none()
    }

    /// Whether this process holds the lock and the lock file still exists.
    pub(super) fn has_lock(&self) -> bool {
        self.lock
            .as_ref()
            .is_some_and(|lock| is_file_at_path(lock, &self.dir.join(LOCK_FILE)))
    }

    /// Reacquires the lock if the lock file or the whole directory was deleted.
    pub(super) fn relock_if_deleted(&mut self) -> Result<(), SpoolOpenError> {
        if !self.is_placeholder() && !self.has_lock() {
            self.lock = Self::lock(&self.dir)?.lock;
        }
        Ok(())
    }

    /// Deletes the stale control socket if the disk is out of inodes. SQLite needs two inodes to open the database, and
    /// releasing the reserve frees only one.
    pub(super) fn delete_socket_if_out_of_inodes(&self) {
        if is_out_of_inodes(&self.dir) {
            drop(fs::remove_file(self.dir.join(CONTROL_SOCKET)));
        }
    }

    /// The database's path.
    pub(super) fn database_path(&self) -> PathBuf {
        self.dir.join(DATABASE_FILE)
    }

    /// The size of the database's file; 0 if it cannot be read.
    pub(super) fn database_bytes(&self) -> u64 {
        file_len(&self.database_path())
    }

    /// The size of the write-ahead log; 0 if there is none.
    pub(super) fn wal_bytes(&self) -> u64 {
        file_len(&with_suffix(&self.database_path(), "-wal"))
    }

    /// Preallocates `bytes` for the WAL, regardless of its current length.
    pub(super) fn preallocate_wal(&self, bytes: u64) -> io::Result<()> {
        #[cfg(test)]
        small_disk::check_simulated_free_space(&self.dir, self.bytes_to_preallocate(0, bytes))?;

        let Some(wal_files) = &self.wal_files else {
            return Ok(());
        };
        wal_files.preallocate_wal(bytes)
    }

    /// Preallocates space for the WAL index, well ahead of the WAL's growth.
    pub(super) fn preallocate_wal_index(&self) {
        if let Some(wal_files) = &self.wal_files {
            // If there is no space for the index, the WAL cannot grow either.
            drop(wal_files.preallocate_index(MAX_WAL_GROWTH_BYTES));
        }
    }

    /// Preallocates space for the database to grow to `bytes`. A checkpoint releases the preallocation.
    pub(super) fn preallocate_database(&self, bytes: u64) -> io::Result<()> {
        let Some(database) = &self.database else { return Ok(()) };
        let metadata = database.metadata()?;
        if file_capacity_bytes(&metadata) >= bytes {
            return Ok(());
        }

        #[cfg(test)]
        small_disk::check_simulated_free_space(&self.dir, bytes - file_capacity_bytes(&metadata))?;
        preallocate_range(database, metadata.len(), bytes - metadata.len())
    }

    /// Free disk space needed to preallocate these lengths.
    pub(super) fn bytes_to_preallocate(&self, database_bytes: u64, wal_bytes: u64) -> u64 {
        let path = self.database_path();
        let database_capacity = fs::metadata(&path).map_or(0, |metadata| file_capacity_bytes(&metadata));
        let wal_capacity =
            fs::metadata(with_suffix(&path, "-wal")).map_or(0, |metadata| file_capacity_bytes(&metadata));
        database_bytes.saturating_sub(database_capacity) + wal_bytes.saturating_sub(wal_capacity)
    }

    /// Whether the database file was deleted or replaced while open.
    pub(super) fn is_database_unlinked(&self) -> bool {
        self.database
            .as_ref()
            .is_some_and(|database| !is_file_at_path(database, &self.database_path()))
    }

    /// Copies the content of `db` to a new file and returns its path. A failed copy is deleted, because the disk may be
    /// full.
    pub(super) fn copy_database(&self, db: &Connection) -> Result<PathBuf, SpoolOpenError> {
        let new_path = self.dir.join(format!("{DATABASE_FILE}.new"));
        drop(fs::remove_file(&new_path));

        if let Err(error) = write_durable_copy(db, &new_path) {
            drop(fs::remove_file(&new_path));
            return Err(error);
        }
        Ok(new_path)
    }

    /// Moves `new_path` to the database path and opens it. Any existing file is kept under another name, and
    /// waits to be merged if it is a spool.
    pub(super) fn restore_database(
        &mut self,
        new_path: &Path,
        now: WallTime,
    ) -> Result<Connection, SpoolOpenError> {
        let path = self.database_path();
        let is_spool = existing_database_path(&self.dir).is_ok();
        let prefix = if is_spool { UNMERGED_PREFIX } else { REPLACED_PREFIX };
        let backup_path = self.dir.join(format!("{prefix}{}", now.0));
        for suffix in ["", "-wal", "-shm"] {
            drop(fs::rename(with_suffix(&path, suffix), with_suffix(&backup_path, suffix)));
        }

        self.rename_durably(new_path, &path)?;
        self.open_existing()
            .map_err(|cause| SpoolOpenError::from_sqlite(&path, cause))
    }

    /// Disk space used by the spool, including the reserve.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.database_bytes() + self.wal_bytes() + file_len(&self.reserve_path())
    }

    /// The reserve's path.
    pub(super) fn reserve_path(&self) -> PathBuf {
        self.dir.join(RESERVE_FILE)
    }

    /// Opens the database, or creates it. Replaces a corrupt one.
    pub(super) fn open_database(&mut self, now: WallTime) -> Result<Connection, SpoolOpenError> {
        let path = self.database_path();
        let replacement = self.dir.join(REPLACEMENT_FILE);
        if path.exists() {
            // If a replacement exists, the process crashed before it renamed the corrupt file. Start over.
            drop(fs::remove_file(&replacement));
        } else if replacement.exists() {
            self.install_replacement(&replacement)?;
        }

        if header::check_spool_file_header(&path, OpenOptions::new().read(true).write(true))?
            == SpoolFilePresence::MissingOrEmpty
        {
            let new_path = self.create_temp_database()?;
            self.rename_durably(&new_path, &path)?;
        }

        durable::rewrite_wal(&path)?;
        match self.open_existing() {
            Ok(db) => Ok(db),
            Err(cause) if sqlite::is_corrupt(&cause) => {
                self.replace_corrupt_database(now, batch_id_upper_bound(now))
            }
            Err(cause) => Err(SpoolOpenError::from_sqlite(&path, cause)),
        }
    }

    /// Renames the corrupt database to a timestamped name and opens a new database in its place. The new database
    /// records what to copy from the old one (see `salvage`). No batch id is higher than `max_id`. After a crash
    /// at any point, either the corrupt file is still in place or the next startup installs the replacement.
    pub(super) fn replace_corrupt_database(
        &mut self,
        now: WallTime,
        max_id: BatchRowId,
    ) -> Result<Connection, SpoolOpenError> {
        let path = self.database_path();
        // SQLite has closed the database. The WAL's disk space is freed only when its last descriptor is closed.
        self.wal_files = None;

        // If the name is taken, try the following milliseconds.
        let corrupt_name = (now.0..)
            .map(|ms| format!("{DATABASE_FILE}.corrupt-{ms}"))
            .find(|name| !self.dir.join(name).exists())
            .unwrap_or_default();
        let new_path = self.create_temp_database()?;

        let has_schema =
            corrupt::has_intact_schema(&path).map_err(|cause| SpoolOpenError::from_sqlite(&path, cause))?;
        if !has_schema {
            header::restore_first_page(&path, &new_path)
                .map_err(|cause| SpoolOpenError::from_io(&path, cause))?;
        }
        Connection::open(&new_path)
            .and_then(|mut db| corrupt::begin_salvage(&path, &mut db, &corrupt_name, max_id, now))
            .map_err(|cause| SpoolOpenError::from_sqlite(&new_path, cause))?;

        let replacement = self.dir.join(REPLACEMENT_FILE);
        self.rename_durably(&new_path, &replacement)?;
        self.install_replacement(&replacement)?;

        tracing::warn!(
            aside = %self.dir.join(&corrupt_name).display(),
            "the spool file is corrupt; its batches are being copied to a new file"
        );
        self.open_existing()
            .map_err(|cause| SpoolOpenError::from_sqlite(&path, cause))
    }

    /// Renames the corrupt database and its WAL, if they still exist, and moves `replacement` into place.
    fn install_replacement(&self, replacement: &Path) -> Result<(), SpoolOpenError> {
        let path = self.database_path();
        let corrupt_name = Connection::open(replacement)
            .and_then(|db| progress::corrupt_file_name(&db))
            .map_err(|cause| SpoolOpenError::from_sqlite(replacement, cause))?;
        let corrupt_path = self.dir.join(corrupt_name);

        for suffix in ["", "-wal"] {
            let old_path = with_suffix(&path, suffix);
            if let Err(cause) = fs::rename(&old_path, with_suffix(&corrupt_path, suffix))
                && cause.kind() != io::ErrorKind::NotFound
            {
                return Err(SpoolOpenError::from_io(&old_path, cause));
            }
        }
        drop(fs::remove_file(with_suffix(&path, "-shm")));

        self.rename_durably(replacement, &path)
    }

    fn open_existing(&mut self) -> Result<Connection, rusqlite::Error> {
        let path = self.database_path();
        // If this fails, SQLite reports the error.
        self.database = OpenOptions::new().write(true).open(&path).ok();
        self.wal_files = None;
        self.wal_files = WalFiles::prepare(&path)?;

        let mut db = Connection::open(&path)?;
        db.busy_timeout(BUSY_TIMEOUT)?;
        migration::migrate(&mut db)?;
        Ok(db)
    }

    /// Creates a database under a temporary name. The caller renames it, so that a crash never leaves a partial
    /// database.
    fn create_temp_database(&self) -> Result<PathBuf, SpoolOpenError> {
        let new_path = self.dir.join(format!("{DATABASE_FILE}.new"));
        for suffix in ["", "-journal", "-wal", "-shm"] {
            drop(fs::remove_file(with_suffix(&new_path, suffix)));
        }

        Connection::open(&new_path)
            .and_then(|mut db| migration::migrate(&mut db))
            .map_err(|cause| SpoolOpenError::from_sqlite(&new_path, cause))?;
        Ok(new_path)
    }

    /// Renames a new database and syncs its directories, so that the whole path survives a power failure.
    fn rename_durably(&self, from: &Path, to: &Path) -> Result<(), SpoolOpenError> {
        durable::sync_parent_dirs(&self.dir).map_err(|cause| SpoolOpenError::from_io(&self.dir, cause))?;
        fs::rename(from, to).map_err(|cause| SpoolOpenError::from_io(to, cause))?;
        fsync_path(&self.dir)
    }
}

/// Makes the spool files in `dir` private, whatever the umask of the process that has created them.
fn deny_access_to_others(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().as_encoded_bytes().starts_with(b"spool.")
            && let Ok(metadata) = entry.metadata()
            && metadata.mode() & 0o007 != 0
        {
            // Only the owner may change the mode.
            drop(fs::set_permissions(entry.path(), fs::Permissions::from_mode(metadata.mode() & 0o770)));
        }
    }
}

/// Copies the content of `db` to a new file at `path`, and flushes the copy to disk.
fn write_durable_copy(db: &Connection, path: &Path) -> Result<(), SpoolOpenError> {
    sqlite::vacuum_into(db, path).map_err(|cause| SpoolOpenError::from_sqlite(path, cause))?;
    fsync_path(path)
}

fn fsync_path(path: &Path) -> Result<(), SpoolOpenError> {
    File::open(path)
        .and_then(|file| fsync(&file))
        .map_err(|cause| SpoolOpenError::from_io(path, cause))
}

/// An upper bound for the ids of batches at `now`, for a file whose ids cannot be read. Each batch takes
/// more than a microsecond to commit, so there are fewer batches than microseconds since the Unix epoch.
pub(super) fn batch_id_upper_bound(now: WallTime) -> BatchRowId {
    const IDS_PER_MS: i64 = 1000;
    /// Applies if the clock is not set.
    const MIN_BOUND: i64 = 1 << 40;
    /// Leaves room for segment ids, which are 1024 times as high as batch ids.
    const MAX_BOUND: i64 = 1 << 52;

    BatchRowId(now.0.saturating_mul(IDS_PER_MS).clamp(MIN_BOUND, MAX_BOUND))
}

/// The path of the database in `dir`.
pub(super) fn database_path(dir: &Path) -> PathBuf {
    dir.join(DATABASE_FILE)
}

/// The path of the database in `dir`, if there is one that this release can read.
pub(super) fn existing_database_path(dir: &Path) -> Result<PathBuf, SpoolOpenError> {
    let path = dir.join(DATABASE_FILE);
    match header::check_spool_file_header(&path, OpenOptions::new().read(true))? {
        SpoolFilePresence::MissingOrEmpty => Err(SpoolOpenError::Missing { dir: dir.to_owned() }),
        SpoolFilePresence::Spool => Ok(path),
    }
}

/// Whether an error means that the disk is full or the user's quota is exceeded. SQLite cannot distinguish an exceeded
/// quota from a failing disk, so the spool preallocates before it writes where the file system supports it.
pub(super) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the file system of `path` is out of inodes. Some file systems have no fixed number of inodes.
pub(super) fn is_out_of_inodes(path: &Path) -> bool {
    let disk = path.ancestors().find_map(|path| statvfs(path).ok());
    disk.is_some_and(|disk| disk.f_files > 0 && disk.f_favail == 0)
}

/// Whether an open file is still at `path`.
fn is_file_at_path(file: &File, path: &Path) -> bool {
    // If `fstat` fails on the open file, SQLite will report the error.
    let Ok(file_metadata) = file.metadata() else {
        return true;
    };
    let Ok(path_metadata) = fs::metadata(path) else {
        return false;
    };
    file_metadata.dev() == path_metadata.dev() && file_metadata.ino() == path_metadata.ino()
}

/// The disk space that is allocated to a file.
fn allocated_disk_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.blocks() * STAT_BLOCK_BYTES
}

/// The length that a file can reach on a full disk.
fn file_capacity_bytes(metadata: &fs::Metadata) -> u64 {
    metadata.len().max(allocated_disk_bytes(metadata))
}

/// Preallocates disk space without changing the file's content. Succeeds if the file system does not support
/// preallocation, in which case the spool relies on its reserve.
fn preallocate_range(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, offset, bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}
