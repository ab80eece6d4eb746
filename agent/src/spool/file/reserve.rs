//! A preallocated file. The spool deletes it when the disk is full, because even DELETE and a checkpoint need
//! some room. Otherwise it could never delete the batches that it has sent.
//!
//! Before the spool takes metrics again, the reserve takes back what other programs have left of it. So new metrics never
//! use up the reserve, and they do not wait for a whole one. The reserve grows to its size once the disk has twice that.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::lacks_inodes;

/// The smallest reserve. It is enough for a start.
const LEAST_BYTES: u64 = 2 * 1024 * 1024;
/// Room that stays free beside a reserve that is taken back, for the file system's own records.
const SPARE_BYTES: u64 = 512 * 1024;

/// The reserve of one spool.
#[derive(Debug, Clone)]
pub(crate) struct Reserve {
    path: PathBuf,
    /// Its whole size.
    bytes: u64,
    /// The part of the released reserve that has stayed free.
    left_bytes: u64,
    /// The size that this process has given the file. ZFS shows the blocks only later.
    given_bytes: u64,
    /// Whether the disk had room when the spool gave up the reserve. If it had, a quota is used up, and only
    /// an attempt shows how much the quota leaves.
    is_quota: bool,
}

impl Reserve {
    /// Allocates `bytes` of disk space, unless the file has them already. It is no error if the disk has no
    /// room. [`Self::grow`] tries again later.
    pub(crate) fn take(path: PathBuf, bytes: u64) -> Self {
        let mut reserve = Self { path, bytes, left_bytes: 0, given_bytes: 0, is_quota: false };
        reserve.grow();
        reserve
    }

    /// Sets the size that [`Self::grow`] gives the file.
    pub(crate) fn resize(&mut self, bytes: u64) {
        self.bytes = bytes;
    }

    /// Gives the file its whole size, or else the least one, if the disk has room for twice as much.
    pub(crate) fn grow(&mut self) {
        let present = self.allocated_bytes();
        let room = present + disk_free_bytes(&self.path).unwrap_or(0);
        let least = present.max(LEAST_BYTES.min(self.bytes));
        let Some(bytes) = [self.bytes, least].into_iter().find(|bytes| room >= 2 * bytes) else { return };
        if bytes != present {
            drop(self.allocate(bytes, if self.is_quota { 2 * bytes } else { bytes }));
        }
    }

    /// Deletes the file because the disk is full, so that the spool can use the room.
    pub(crate) fn release(&mut self) -> io::Result<()> {
        self.left_bytes = self.allocated_bytes().min(self.bytes.saturating_sub(2 * SPARE_BYTES));
        self.is_quota = disk_free_bytes(&self.path).is_ok_and(|free| free >= self.bytes * 2);
        self.delete()
    }

    /// Deletes the file, if there is one.
    pub(crate) fn delete(&self) -> io::Result<()> {
        // After this the blocks count as free at once. Those of a deleted file may take seconds.
        drop(File::options().write(true).truncate(true).open(&self.path).and_then(|file| file.sync_all()));
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Notes the free space of the disk while the reserve is released.
    pub(crate) fn note_free(&mut self, free_bytes: u64) {
        self.left_bytes = self.left_bytes.min(free_bytes);
    }

    /// The free space that [`Self::retake`] needs.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.left_bytes.max(LEAST_BYTES) + SPARE_BYTES
    }

    /// Takes back what is left of the released reserve. Without an inode for it, the spool goes on without one.
    pub(crate) fn retake(&mut self) -> io::Result<()> {
        let bytes = self.left_bytes.max(LEAST_BYTES);
        if lacks_inodes(&self.path) { Ok(()) } else { self.allocate(bytes, bytes) }
    }

    fn allocated_bytes(&self) -> u64 {
        fs::metadata(&self.path)
            .ok()
            .filter(|file| is_allocated(file) || file.len() == self.given_bytes)
            .map_or(0, |file| file.len())
    }

    /// Gives the file `bytes` if there is room for `attempted`. After an error it has its old size.
    fn allocate(&mut self, bytes: u64, attempted: u64) -> io::Result<()> {
        let present = self.allocated_bytes();
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        let allocated = match fallocate(&file, FallocateFlags::empty(), 0, attempted) {
            Ok(()) | Err(Errno::OPNOTSUPP) => file.set_len(bytes).and_then(|()| occupy(&file)),
            Err(errno) => Err(errno.into()),
        };
        allocated.and_then(|()| file.sync_all()).inspect_err(|_| drop(file.set_len(present)))?;
        self.given_bytes = bytes;
        Ok(())
    }
}

/// Whether the disk has allocated blocks for the whole length of a file. ZFS accepts `fallocate` and
/// allocates nothing.
fn is_allocated(file: &Metadata) -> bool {
    file.blocks() * 512 >= file.len()
}

/// Fills a file with random bytes if the disk has not allocated all of its blocks. Other
/// bytes might be compressed.
fn occupy(file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    if is_allocated(&found) {
        return Ok(());
    }
    let mut noise = vec![0; 1024 * 1024];
    for at in (0..found.len()).step_by(noise.len()) {
        getrandom::fill(&mut noise)?;
        let rest = usize::try_from(found.len() - at).unwrap_or(usize::MAX).min(noise.len());
        file.write_all_at(&noise[..rest], at)?;
    }
    Ok(())
}

/// Free bytes that this user can allocate on the disk that holds `path` or its directory.
pub(crate) fn disk_free_bytes(path: &Path) -> io::Result<u64> {
    let dir = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
    let disk = statvfs(dir)?;
    Ok(disk.f_bavail * disk.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes a file as ZFS leaves it after `fallocate`: it has its length, but no blocks.
    fn empty_promise(path: &Path, bytes: u64) -> File {
        let file = File::create(path).unwrap();
        file.set_len(bytes).unwrap();
        assert!(!is_allocated(&file.metadata().unwrap()));
        file
    }

    #[test]
    fn a_reserve_allocates_the_space_of_a_sparse_file() {
        const BYTES: u64 = 3 * 1024 * 1024 + 5;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reserve");
        let file = empty_promise(&path, BYTES);
        occupy(&file).unwrap();
        let found = file.metadata().unwrap();
        assert!(found.len() == BYTES && is_allocated(&found));

        empty_promise(&path, BYTES);
        assert_eq!(Reserve::take(path.clone(), BYTES).allocated_bytes(), BYTES);
        assert!(
            is_allocated(&fs::metadata(&path).unwrap()),
            "an existing file without allocated space is not enough"
        );
    }
}
