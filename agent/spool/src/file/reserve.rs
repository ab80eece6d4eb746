//! A preallocated ballast file that the spool deletes when the disk is full. Even DELETE and checkpoints need free
//! space, so without it the spool could never delete the batches that it has sent.
//!
//! Before the spool accepts metrics again, it reclaims whatever part of the reserve other programs have not used. New
//! metrics therefore never consume the reserve, and do not have to wait until all of it is restored. The reserve grows
//! back to full size once twice that much space is available.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use files::durable_file::fsync;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::{allocated_disk_bytes, is_out_of_inodes};

/// The minimum reserve, which is enough to start the agent.
const MIN_RESERVE_BYTES: u64 = 2 * 1024 * 1024;
/// Space left free for file system metadata when the reserve is reclaimed.
const METADATA_HEADROOM_BYTES: u64 = 512 * 1024;
/// A sparse file is filled in chunks of this size.
const FILL_CHUNK_BYTES: usize = 1024 * 1024;

/// The reserve of one spool.
#[derive(Debug, Clone)]
pub(crate) struct DiskReserve {
    path: PathBuf,
    /// Its full size.
    target_bytes: u64,
    /// The part of the released reserve that has stayed free.
    reclaimable_bytes: u64,
    /// The size that this process allocated. ZFS reports allocations only after a delay.
    last_allocated_bytes: u64,
    /// Whether the disk still had free space when the reserve was released. If so, a quota was exceeded, and the only
    /// way to find the remaining quota is to try allocating.
    is_quota_limited: bool,
}

impl DiskReserve {
    /// Allocates `target_bytes`, unless the file already has that size. A full disk is not an error:
    /// [`Self::grow_to_target_size`] retries later.
    pub(crate) fn create(path: PathBuf, target_bytes: u64) -> Self {
        let mut reserve = Self {
            path,
            target_bytes,
            reclaimable_bytes: 0,
            last_allocated_bytes: 0,
            is_quota_limited: false,
        };
        reserve.grow_to_target_size();
        reserve
    }

    /// Sets the target size for [`Self::grow_to_target_size`].
    pub(crate) fn set_target_bytes(&mut self, bytes: u64) {
        self.target_bytes = bytes;
    }

    /// Grows the file to its full size, or failing that to the minimum size, if twice as much space is available.
    pub(crate) fn grow_to_target_size(&mut self) {
        let current_bytes = self.allocated_bytes();
        let available_bytes = current_bytes + disk_free_bytes(&self.path).unwrap_or(0);
        let fallback_bytes = current_bytes.max(MIN_RESERVE_BYTES.min(self.target_bytes));

        let new_bytes = if available_bytes >= 2 * self.target_bytes {
            self.target_bytes
        } else if available_bytes >= 2 * fallback_bytes {
            fallback_bytes
        } else {
            return;
        };
        if new_bytes == current_bytes {
            return;
        }

        // The free disk space does not reflect a quota, so test for twice the size by allocating it.
        let probe_bytes = if self.is_quota_limited {
            2 * new_bytes
        } else {
            new_bytes
        };
        drop(self.allocate(new_bytes, probe_bytes));
    }

    /// Deletes the file so that the spool can use its space on a full disk.
    pub(crate) fn release(&mut self) -> io::Result<()> {
        let max_reclaimable_bytes = self.target_bytes.saturating_sub(2 * METADATA_HEADROOM_BYTES);
        self.reclaimable_bytes = self.allocated_bytes().min(max_reclaimable_bytes);
        self.is_quota_limited =
            disk_free_bytes(&self.path).is_ok_and(|free_bytes| free_bytes >= self.target_bytes * 2);
        self.delete()
    }

    /// Deletes the file, if there is one.
    pub(crate) fn delete(&self) -> io::Result<()> {
        // Truncating and syncing frees the space immediately. After a plain delete it may take seconds.
        if let Ok(file) = File::options().write(true).truncate(true).open(&self.path) {
            drop(fsync(&file));
        }

        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Records the free disk space while the reserve is released.
    pub(crate) fn record_free_space(&mut self, free_bytes: u64) {
        self.reclaimable_bytes = self.reclaimable_bytes.min(free_bytes);
    }

    /// The free space that [`Self::reallocate`] needs.
    pub(crate) fn bytes_needed_to_reallocate(&self) -> u64 {
        self.reclaimable_bytes.max(MIN_RESERVE_BYTES) + METADATA_HEADROOM_BYTES
    }

    /// Reclaims what is left of the released reserve. If no inode is free, the spool continues without a reserve.
    pub(crate) fn reallocate(&mut self) -> io::Result<()> {
        if is_out_of_inodes(&self.path) {
            return Ok(());
        }

        let bytes = self.reclaimable_bytes.max(MIN_RESERVE_BYTES);
        self.allocate(bytes, bytes)
    }

    fn allocated_bytes(&self) -> u64 {
        match fs::metadata(&self.path) {
            Ok(metadata) if is_fully_allocated(&metadata) || metadata.len() == self.last_allocated_bytes => {
                metadata.len()
            }
            _ => 0,
        }
    }

    /// Resizes the file to `bytes` if `probe_bytes` can be allocated. On error, the file keeps its old size.
    fn allocate(&mut self, bytes: u64, probe_bytes: u64) -> io::Result<()> {
        let old_bytes = self.allocated_bytes();
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&self.path)?;
        if let Err(error) = allocate_and_sync(&file, bytes, probe_bytes) {
            drop(file.set_len(old_bytes));
            return Err(error);
        }

        self.last_allocated_bytes = bytes;
        Ok(())
    }
}

/// Allocates `probe_bytes` for `file`, keeps `bytes` of them, and flushes the file to disk.
fn allocate_and_sync(file: &File, bytes: u64, probe_bytes: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::empty(), 0, probe_bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(errno) => return Err(errno.into()),
    }

    file.set_len(bytes)?;
    fill_if_sparse(file)?;
    fsync(file)
}

/// Whether disk space is allocated for the file's whole length. On ZFS, `fallocate` succeeds but allocates nothing.
fn is_fully_allocated(metadata: &Metadata) -> bool {
    allocated_disk_bytes(metadata) >= metadata.len()
}

/// Fills a sparse file with random bytes, which the file system cannot compress.
fn fill_if_sparse(file: &File) -> io::Result<()> {
    let metadata = file.metadata()?;
    if is_fully_allocated(&metadata) {
        return Ok(());
    }

    let mut chunk = vec![0; FILL_CHUNK_BYTES];
    for offset in (0..metadata.len()).step_by(chunk.len()) {
        getrandom::fill(&mut chunk)?;
        let length = usize::try_from(metadata.len() - offset)
            .unwrap_or(usize::MAX)
            .min(chunk.len());
        file.write_all_at(&chunk[..length], offset)?;
    }
    Ok(())
}

/// Free bytes that this user can allocate on the disk that holds `path` or its directory.
pub fn disk_free_bytes(path: &Path) -> io::Result<u64> {
    let dir = if path.is_dir() {
        path
    } else {
        path.parent().unwrap_or(path)
    };
    #[cfg(test)]
    if let Some(free) = super::small_disk::simulated_free_bytes(dir) {
        return Ok(free);
    }

    let disk = statvfs(dir)?;
    Ok(disk.f_bavail * disk.f_frsize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a sparse file, as `fallocate` does on ZFS.
    fn create_sparse_file(path: &Path, bytes: u64) -> File {
        let file = File::create(path).unwrap();
        file.set_len(bytes).unwrap();
        assert!(!is_fully_allocated(&file.metadata().unwrap()));
        file
    }

    #[test]
    fn a_reserve_allocates_the_space_of_a_sparse_file() {
        const BYTES: u64 = 3 * 1024 * 1024 + 5;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reserve");

        let file = create_sparse_file(&path, BYTES);
        fill_if_sparse(&file).unwrap();
        let metadata = file.metadata().unwrap();
        assert!(metadata.len() == BYTES && is_fully_allocated(&metadata));

        create_sparse_file(&path, BYTES);
        assert_eq!(DiskReserve::create(path.clone(), BYTES).allocated_bytes(), BYTES);
        assert!(
            is_fully_allocated(&fs::metadata(&path).unwrap()),
            "an existing file without allocated space is not enough"
        );
    }
}
