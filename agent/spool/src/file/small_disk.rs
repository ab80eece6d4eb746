//! Gives the spool of the current test thread a small disk, which would otherwise take root to mount.
//!
//! SQLite's own writes never fail here. A test compares [`used_bytes`] with the size instead.

use std::cell::Cell;
use std::path::Path;
use std::{fs, io};

use super::allocated_disk_bytes;

thread_local! {
    /// The disk size in bytes. `None` means the real disk.
    pub(crate) static SIZE: Cell<Option<u64>> = const { Cell::new(None) };
}

pub(crate) fn used_bytes(dir: &Path) -> u64 {
    fs::read_dir(dir)
        .unwrap()
        .map(|entry| allocated_disk_bytes(&entry.unwrap().metadata().unwrap()))
        .sum()
}

pub(super) fn simulated_free_bytes(dir: &Path) -> Option<u64> {
    Some(SIZE.get()?.saturating_sub(used_bytes(dir)))
}

pub(super) fn check_simulated_free_space(dir: &Path, bytes: u64) -> io::Result<()> {
    if simulated_free_bytes(dir).is_some_and(|free| free < bytes) {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}
