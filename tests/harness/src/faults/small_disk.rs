//! A small loop-mounted ext4 file system that a test can fill or remount read-only.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::run_privileged;
use crate::scratch::ScratchDir;

const MIB: u64 = 1024 * 1024;
/// The block size in bytes. It is smaller than a page of memory, as is usual on small disks.
const BLOCK_BYTES: usize = 1024;

/// A mounted disk. It is unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    mount_point: PathBuf,
    filler: PathBuf,
    _scratch: ScratchDir,
}

impl SmallDisk {
    /// Creates and mounts a disk of this size.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn with_size_mib(mib: u64) -> Self {
        let scratch = scratch_for_mount();
        let mount_point = scratch.path().join("mount");
        std::fs::create_dir(&mount_point).expect("a folder can be made in the temporary folder");

        let image = scratch.path().join("image");
        let file = File::create(&image).expect("a file can be made in the temporary folder");
        file.set_len(mib * MIB).expect("a sparse file can be made");
        // `-m 0` reserves no blocks for root, because the tests run as root.
        run_privileged("mkfs.ext4", &["-q", "-m", "0", "-b", &BLOCK_BYTES.to_string(), path_to_str(&image)]);

        let disk = Self {
            filler: mount_point.join("filler"),
            mount_point,
            _scratch: scratch,
        };
        run_privileged("mount", &["-o", "loop", path_to_str(&image), path_to_str(&disk.mount_point)]);
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Fills the disk completely.
    pub fn fill(&self) {
        let filler = File::options().create(true).append(true).open(&self.filler);
        let mut filler = filler.expect("the filler can be opened");

        // Write progressively smaller chunks, down to one block. Syncing every chunk would take minutes on a slow disk
        // if an agent released its reserve in the meantime.
        for chunk_bytes in [1024 * 1024, 64 * 1024, 4096, BLOCK_BYTES] {
            let chunk = vec![0; chunk_bytes];
            let write_error = loop {
                if let Err(error) = filler.write_all(&chunk) {
                    break error;
                }
            };

            let error = filler.sync_all().err().unwrap_or(write_error);
            assert_eq!(error.kind(), ErrorKind::StorageFull, "the disk cannot be filled: {error}");
        }
    }

    /// Frees the space that [`SmallDisk::fill`] took, if any.
    pub fn remove_filler(&self) {
        match std::fs::remove_file(&self.filler) {
            Err(error) if error.kind() != ErrorKind::NotFound => panic!("the filler stays: {error}"),
            _ => {}
        }
    }

    /// Frees `bytes` of the space that [`SmallDisk::fill`] took.
    pub fn shrink_filler(&self, bytes: u64) {
        let filler = File::options()
            .write(true)
            .open(&self.filler)
            .expect("the disk was filled");
        let new_length = filler.metadata().expect("the filler has a length").len() - bytes;
        filler
            .set_len(new_length)
            .and_then(|()| filler.sync_all())
            .expect("the filler can be cut");
    }

    /// Creates empty files until the disk has no inode left.
    pub fn use_up_inodes(&self) {
        let try_create = |number| File::create(self.mount_point.join(format!("inode-{number}"))).err();
        let error = (0..u32::MAX)
            .find_map(try_create)
            .expect("a small disk has few inodes");
        assert_eq!(error.kind(), ErrorKind::StorageFull, "the inodes cannot be used up: {error}");
    }

    /// The free space in bytes.
    pub fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.mount_point).expect("the disk is mounted");
        disk.f_bavail * disk.f_frsize
    }

    /// Remounts the disk read-only without unmounting it. Another test's mount namespace may hold a copy of the mount,
    /// and the kernel would then reject a new mount with a different mode.
    pub fn make_read_only(&self) {
        run_privileged("mount", &["-o", "remount,ro", path_to_str(&self.mount_point)]);
    }

    /// Makes it writable again.
    pub fn make_writable(&self) {
        run_privileged("mount", &["-o", "remount,rw", path_to_str(&self.mount_point)]);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // `-l` unmounts lazily, because an exiting process may still be using the disk. `tests/run` reports leftover
        // mounts.
        Command::new("umount")
            .args(["-l", path_to_str(&self.mount_point)])
            .status()
            .ok();
    }
}

/// Creates a directory for a mount. The path contains the test run ID, so `tests/run` can unmount disks left by killed
/// tests.
pub(crate) fn scratch_for_mount() -> ScratchDir {
    let run = std::env::var("PACKETBOAT_TEST_RUN").unwrap_or_default();
    ScratchDir::new(&format!("disk-{run}"))
}

pub(crate) fn path_to_str(path: &Path) -> &str {
    path.to_str().expect("temporary folders have plain names")
}
