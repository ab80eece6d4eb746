//! Simulates power failures and write errors. A real file system runs on a loop device backed by the `disk_image`
//! helper, so the kernel itself determines what an fsync makes durable.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::faults::small_disk::{marked_scratch, path, run_to_end};
use crate::packetboat::helper;
use crate::process::Process;
use crate::scratch::Scratch;
use crate::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
/// XFS needs 300 MB.
const IMAGE_BYTES: u64 = 512 * 1024 * 1024;

/// The file systems that a [`FaultyDisk`] can have.
#[derive(Debug, Clone, Copy)]
pub enum FileSystem {
    /// ext4.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs.
    Btrfs,
}

/// The percentage of unflushed blocks lost in a power failure.
#[derive(Debug, Clone, Copy)]
pub enum Forget {
    /// All blocks reach the disk.
    None = 0,
    /// A seed chooses the blocks.
    Half = 50,
    /// No block reaches the disk.
    All = 100,
}

/// Selects the writes to fail. File system metadata writes succeed, so the file system stays writable.
#[derive(Debug, Clone, Copy)]
pub enum Failing {
    /// Writes to any file that contain a batch.
    Batches,
    /// Writes of database pages that contain a batch, which happen only during a checkpoint.
    DatabasePages,
}

/// The image of a disk with a write cache. An fsync of the file flushes that cache. Without power, every read and write fails.
#[derive(Debug)]
pub struct Image {
    file: PathBuf,
    socket: PathBuf,
    _server: Process,
    _scratch: Scratch,
}

impl Image {
    /// Starts serving a zero-filled image.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn of_zeros() -> Self {
        let scratch = marked_scratch();
        let file = scratch.write("image", "");
        let socket = scratch.path().join("socket");

        let mut command = Process::command(helper("disk_image"));
        command.arg(&file).arg(IMAGE_BYTES.to_string()).arg(&socket);
        let mut server = Process::spawn("disk_image", &mut command, &scratch.path().join("log"));

        until(LIMIT, "the image of a disk", || {
            let requirements = "This test needs root and /dev/fuse";
            assert!(
                server.ended().is_none(),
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
    pub fn cut_power(&self, cache_loss: Forget, seed: u64) {
        self.command(&format!("cut {} {seed}", cache_loss as u8));
    }

    /// Lets this many flushes succeed, and cuts the power during the next one.
    pub fn cut_power_after(&self, flushes: u64, cache_loss: Forget, seed: u64) {
        self.command(&format!("cut {} {seed} {flushes}", cache_loss as u8));
    }

    /// Whether the power is on.
    pub fn has_power(&self) -> bool {
        self.command("state").has_power
    }

    /// Fails the next `writes` matching writes, and every retry of the last one.
    pub fn fail(&self, target: Failing, writes: u64) {
        let kind = match target {
            Failing::Batches => "batches",
            Failing::DatabasePages => "pages",
        };
        self.command(&format!("fail {kind} {writes}"));
    }

    /// The number of write failures injected since the last [`Image::fail`].
    pub fn failed_writes(&self) -> u64 {
        self.command("state").failed_writes
    }

    /// Restores the power and clears all injected faults.
    pub fn restore(&self) {
        self.command("mend");
    }

    fn command(&self, command: &str) -> DiskImageState {
        let socket = UnixStream::connect(&self.socket).expect("disk_image runs");
        let response = send_request(socket, command).expect("disk_image answers");
        DiskImageState::parse(&response).unwrap_or_else(|| panic!("disk_image said: {response}"))
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // `tests/run` reports an image that stays mounted.
        Command::new("umount").args(["-l", path(&self.file)]).status().ok();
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
        Some(Self { has_power: power == "on", failed_writes: failed_writes.parse().ok()? })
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

/// A mounted file system on an [`Image`]. It is unmounted when dropped.
#[derive(Debug)]
pub struct FaultyDisk {
    /// The disk below the file system.
    pub image: Image,
    mount: PathBuf,
    _scratch: Scratch,
}

impl FaultyDisk {
    /// Creates and mounts the file system.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn with(file_system: FileSystem) -> Self {
        let image = Image::of_zeros();
        let scratch = marked_scratch();

        let (program, options) = match file_system {
            // Small disks would get blocks of 1 KiB.
            FileSystem::Ext4 => ("mkfs.ext4", &["-q", "-b", "4096"][..]),
            FileSystem::Xfs => ("mkfs.xfs", &["-q"][..]),
            FileSystem::Btrfs => ("mkfs.btrfs", &["-q"][..]),
        };
        run_to_end(program, &[options, &[path(image.path())]].concat());

        let disk = Self { image, mount: scratch.path().join("mount"), _scratch: scratch };
        disk.mount();
        disk
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Unmounts the file system, clears the disk's faults, and mounts it again. This discards its page cache, like a
    /// reboot. No process may have a file open on it.
    pub fn mount_again(&self) {
        // A child forked by another thread briefly holds this process's file descriptors.
        until(LIMIT, "an unmounted disk", || {
            let output = Command::new("umount").arg(&self.mount).output().expect("umount is there");
            when(output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
        });

        // Other tests' mount namespaces hold copies of this mount. Removing the directory detaches those copies.
        std::fs::remove_dir(&self.mount).expect("the folder is empty");
        until(LIMIT, "a free loop device", || when(!self.has_loop_device(), "the image is in use"));

        self.image.restore();
        self.mount();
    }

    fn mount(&self) {
        std::fs::create_dir(&self.mount).expect("a folder can be made in the temporary folder");
        run_to_end("mount", &["-o", "loop", path(self.image.path()), path(&self.mount)]);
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
        Command::new("umount").args(["-l", path(&self.mount)]).status().ok();
    }
}
