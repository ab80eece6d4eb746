//! Recognizes file systems that keep their files only in memory.

use std::path::{Path, PathBuf};

use rustix::fs::{major, minor, stat, statfs};

const TMPFS_MAGIC: i128 = 0x0102_1994;
const RAMFS_MAGIC: i128 = 0x8584_58f6;
const OVERLAY_MAGIC: i128 = 0x794c_7630;

/// The type of the file system that stores new files in `dir`, if that keeps them only in memory.
pub fn memory_file_system(dir: &Path) -> Option<&'static str> {
    let mut file_system = statfs(dir).ok()?;
    if i128::from(file_system.f_type) == OVERLAY_MAGIC {
        // An overlay reports the size of its upper layer. In a container, that path can lead to another file system.
        let upper_layer = statfs(find_upper_layer(dir)?).ok()?;
        if upper_layer.f_blocks == file_system.f_blocks {
            file_system = upper_layer;
        }
    }

    match i128::from(file_system.f_type) {
        TMPFS_MAGIC => Some("tmpfs"),
        RAMFS_MAGIC => Some("ramfs"),
        _ => None,
    }
}

/// The directory to which the overlay at `dir` writes. See proc_pid_mountinfo(5).
fn find_upper_layer(dir: &Path) -> Option<PathBuf> {
    let device = stat(dir).ok()?.st_dev;
    let device = format!("{}:{}", major(device), minor(device));

    let mounts = std::fs::read_to_string("/proc/self/mountinfo").ok()?;
    let mount = mounts
        .lines()
        .find(|mount| mount.split(' ').nth(2) == Some(&device))?;
    let path = mount
        .split([' ', ','])
        .find_map(|option| option.strip_prefix("upperdir="))?;
    Some(path.replace("\\040", " ").into())
}
