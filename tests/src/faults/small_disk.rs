//! A small loop-mounted ext4 file system that a test can fill or remount read-only.

use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::scratch::Scratch;

const MIB: u64 = 1024 * 1024;
/// The block size in bytes. It is smaller than a page of memory, as is usual on small disks.
const BLOCK: usize = 1024;

/// A mounted disk. It is unmounted when dropped.
#[derive(Debug)]
pub struct Disk {
    mount: PathBuf,
    filler: PathBuf,
    _scratch: Scratch,
}

impl Disk {
    /// Creates and mounts a disk of this size.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn of_mib(mib: u64) -> Self {
        let scratch = marked_scratch();
        let mount = scratch.path().join("mount");
        std::fs::create_dir(&mount).expect("a folder can be made in the temporary folder");

        let image = scratch.path().join("image");
        let file = File::create(&image).expect("a file can be made in the temporary folder");
        file.set_len(mib * MIB).expect("a sparse file can be made");
        // `-m 0` reserves no blocks for root, because the tests run as root.
        run_to_end("mkfs.ext4", &["-q", "-m", "0", "-b", &BLOCK.to_string(), path(&image)]);

        let disk = Self { filler: mount.join("filler"), mount, _scratch: scratch };
        run_to_end("mount", &["-o", "loop", path(&image), path(&disk.mount)]);
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Fills the disk completely.
    pub fn fill(&self) {
        let filler = File::options().create(true).append(true).open(&self.filler);
        let mut filler = filler.expect("the filler can be opened");

        // Write progressively smaller chunks, down to one block. Syncing every chunk would take minutes on a slow disk
        // if an agent released its reserve in the meantime.
        for chunk_bytes in [1024 * 1024, 64 * 1024, 4096, BLOCK] {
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

    /// Frees the space that [`Disk::fill`] took, if any.
    pub fn clear(&self) {
        match std::fs::remove_file(&self.filler) {
            Err(error) if error.kind() != ErrorKind::NotFound => panic!("the filler stays: {error}"),
            _ => {}
        }
    }

    /// Frees `bytes` of the space that [`Disk::fill`] took.
    pub fn free(&self, bytes: u64) {
        let filler = File::options().write(true).open(&self.filler).expect("the disk was filled");
        let new_length = filler.metadata().expect("the filler has a length").len() - bytes;
        filler.set_len(new_length).and_then(|()| filler.sync_all()).expect("the filler can be cut");
    }

    /// Creates empty files until the disk has no inode left.
    pub fn use_up_inodes(&self) {
        let try_create = |number| File::create(self.mount.join(format!("inode-{number}"))).err();
        let error = (0..u32::MAX).find_map(try_create).expect("a small disk has few inodes");
        assert_eq!(error.kind(), ErrorKind::StorageFull, "the inodes cannot be used up: {error}");
    }

    /// The free space in bytes.
    pub fn free_bytes(&self) -> u64 {
        let disk = rustix::fs::statvfs(&self.mount).expect("the disk is mounted");
        disk.f_bavail * disk.f_frsize
    }

    /// Remounts the disk read-only without unmounting it. Another test's mount namespace may hold a copy of the mount,
    /// and the kernel would then reject a new mount with a different mode.
    pub fn make_read_only(&self) {
        run_to_end("mount", &["-o", "remount,ro", path(&self.mount)]);
    }

    /// Makes it writable again.
    pub fn make_writable(&self) {
        run_to_end("mount", &["-o", "remount,rw", path(&self.mount)]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // `-l` unmounts lazily, because an exiting process may still be using the disk. `tests/run` reports leftover
        // mounts.
        Command::new("umount").args(["-l", path(&self.mount)]).status().ok();
    }
}

/// Creates a directory for a mount. The path contains the test run ID, so `tests/run` can unmount disks left by killed
/// tests.
pub(crate) fn marked_scratch() -> Scratch {
    let run = std::env::var("PACKETBOAT_TEST_RUN").unwrap_or_default();
    Scratch::new(&format!("disk-{run}"))
}

pub(crate) fn run_to_end(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {program}: {error}"));

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program} {arguments:?}: {stderr}\nThis test mounts a small disk, which needs root and loop devices; \
         `tests/run --without privileged` skips such tests"
    );
}

pub(crate) fn path(path: &Path) -> &str {
    path.to_str().expect("temporary folders have plain names")
}
