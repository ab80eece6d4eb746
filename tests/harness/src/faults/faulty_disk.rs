//! Simulates power failures and write errors. A real file system runs on a loop device backed by the `disk_image`
//! helper, so the kernel itself determines what an fsync makes durable.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::faults::small_disk::{path_to_str, scratch_for_mount};
use crate::packetboat::helper_path;
use crate::process::{ChildProcess, run_privileged};
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// XFS needs 300 MB.
const IMAGE_BYTES: u64 = 512 * 1024 * 1024;

/// The file systems that a [`FaultyDisk`] can have.
#[derive(Debug, Clone, Copy)]
pub enum FileSystemKind {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs.
    Btrfs,
}

/// The percentage of unflushed blocks lost in a power failure.
#[derive(Debug, Clone, Copy)]
pub enum WriteCacheLoss {
    /// All blocks reach the disk.
    None = 0,
    /// A seed chooses the blocks.
    Half = 50,
    /// No block reaches the disk.
    All = 100,
}

/// Selects the writes to fail. File system metadata writes succeed, so the file system stays writable.
#[derive(Debug, Clone, Copy)]
pub enum FailingWrites {
    /// Writes to any file that contain a batch.
    Batches,
    /// Writes of database pages that contain a batch, which happen only during a checkpoint.
    DatabasePages,
}

/// The image of a disk with a write cache. An fsync of the file flushes that cache. Without power, every read and write
/// fails.
#[derive(Debug)]
pub struct DiskImage {
    file: PathBuf,
    socket: PathBuf,
    _server: ChildProcess,
    _scratch: ScratchDir,
}

impl DiskImage {
    /// Starts serving a zero-filled image.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn zero_filled() -> Self {
        let scratch = scratch_for_mount();
        let file = scratch.write("image", "");
        let socket = scratch.path().join("socket");

        let mut command = ChildProcess::command(helper_path("disk_image"));
        command.arg(&file).arg(IMAGE_BYTES.to_string()).arg(&socket);
        let mut server = ChildProcess::spawn("disk_image", &mut command, &scratch.path().join("log"));

        poll_until(WAIT_TIMEOUT, "the image of a disk", || {
            let requirements = "This test needs root and /dev/fuse";
            assert!(
                server.exit_status().is_none(),
                "{}{requirements}; `tests/run --without privileged` skips such tests",
                server.log()
            );
            UnixStream::connect(&socket)
        });

        Self { file, socket, _server: server, _scratch: scratch }
    }

    /// The path of the image file.
    pub fn path(&self) -> &Path {
        &self.file
    }

    /// Cuts the power now, unless it is off already.
    pub fn cut_power(&self, cache_loss: WriteCacheLoss, seed: u64) {
        self.send_command(&format!("cut {} {seed}", cache_loss as u8));
    }

    /// Lets this many flushes succeed, and cuts the power during the next one.
    pub fn cut_power_after(&self, flushes: u64, cache_loss: WriteCacheLoss, seed: u64) {
        self.send_command(&format!("cut {} {seed} {flushes}", cache_loss as u8));
    }

    /// Whether the power is on.
    pub fn has_power(&self) -> bool {
        self.send_command("state").has_power
    }

    /// Fails the next `writes` matching writes, and every retry of the last one.
    pub fn fail_writes(&self, target: FailingWrites, writes: u64) {
        let kind = match target {
            FailingWrites::Batches => "batches",
            FailingWrites::DatabasePages => "pages",
        };
        self.send_command(&format!("fail {kind} {writes}"));
    }

    /// The number of write failures injected since the last [`DiskImage::fail_writes`].
    pub fn failed_writes(&self) -> u64 {
        self.send_command("state").failed_writes
    }

    /// Restores the power and clears all injected faults.
    pub fn restore(&self) {
        self.send_command("restore");
    }

    fn send_command(&self, command: &str) -> DiskImageState {
        let socket = UnixStream::connect(&self.socket).expect("disk_image runs");
        let response = send_request(socket, command).expect("disk_image answers");
        DiskImageState::parse(&response).unwrap_or_else(|| panic!("disk_image said: {response}"))
    }
}

impl Drop for DiskImage {
    fn drop(&mut self) {
        // `tests/run` reports an image that stays mounted.
        Command::new("umount")
            .args(["-l", path_to_str(&self.file)])
            .status()
            .ok();
    }
}

/// The response of the `disk_image` helper to every command.
struct DiskImageState {
    has_power: bool,
    failed_writes: u64,
}

impl DiskImageState {
    fn parse(response: &str) -> Option<Self> {
        let (power, failed_writes) = response.split_once(' ')?;
        Some(Self {
            has_power: power == "on",
            failed_writes: failed_writes.parse().ok()?,
        })
    }
}

/// Sends `request`, half-closes the socket, and returns the response.
fn send_request(mut socket: UnixStream, request: &str) -> io::Result<String> {
    socket.write_all(request.as_bytes())?;
    socket.shutdown(Shutdown::Write)?;

    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    Ok(response)
}

/// A mounted file system on an [`DiskImage`]. It is unmounted when dropped.
#[derive(Debug)]
pub struct FaultyDisk {
    /// The disk below the file system.
    pub image: DiskImage,
    mount_point: PathBuf,
    _scratch: ScratchDir,
}

impl FaultyDisk {
    /// Creates and mounts the file system.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn new(file_system: FileSystemKind) -> Self {
        let image = DiskImage::zero_filled();
        let scratch = scratch_for_mount();

        let (program, options) = match file_system {
            // Small disks would get blocks of 1 KiB.
            FileSystemKind::Ext4 => ("mkfs.ext4", &["-q", "-b", "4096"][..]),
            FileSystemKind::Xfs => ("mkfs.xfs", &["-q"][..]),
            FileSystemKind::Btrfs => ("mkfs.btrfs", &["-q"][..]),
        };
        run_privileged(program, &[options, &[path_to_str(image.path())]].concat());

        let disk = Self {
            image,
            mount_point: scratch.path().join("mount"),
            _scratch: scratch,
        };
        disk.mount();
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Unmounts the file system, clears the disk's faults, and mounts it again. This discards its page cache, like a
    /// reboot. No process may have a file open on it.
    pub fn remount(&self) {
        // A child forked by another thread briefly holds this process's file descriptors.
        poll_until(WAIT_TIMEOUT, "an unmounted disk", || {
            let output = Command::new("umount")
                .arg(&self.mount_point)
                .output()
                .expect("umount is there");
            ok_if(output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
        });

        // Other tests' mount namespaces hold copies of this mount. Removing the directory detaches those copies.
        std::fs::remove_dir(&self.mount_point).expect("the folder is empty");
        poll_until(WAIT_TIMEOUT, "a free loop device", || {
            ok_if(!self.has_loop_device(), "the image is in use")
        });

        self.image.restore();
        self.mount();
    }

    fn mount(&self) {
        std::fs::create_dir(&self.mount_point).expect("a folder can be made in the temporary folder");
        run_privileged(
            "mount",
            &["-o", "loop", path_to_str(self.image.path()), path_to_str(&self.mount_point)],
        );
    }

    fn has_loop_device(&self) -> bool {
        for device in std::fs::read_dir("/sys/block").expect("/sys is mounted").flatten() {
            let backing_file = std::fs::read_to_string(device.path().join("loop/backing_file"));
            if backing_file.is_ok_and(|file| Path::new(file.trim_end()) == self.image.path()) {
                return true;
            }
        }
        false
    }
}

impl Drop for FaultyDisk {
    fn drop(&mut self) {
        Command::new("umount")
            .args(["-l", path_to_str(&self.mount_point)])
            .status()
            .ok();
    }
}
