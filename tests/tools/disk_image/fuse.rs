//! The subset of the FUSE protocol needed for a single-file file system. See `linux/fuse.h` for opcodes and layouts.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::Command;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::blocks::Blocks;

const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
/// FORGET, INTERRUPT and BATCH_FORGET.
const WITHOUT_ANSWER: [u32; 3] = [2, 36, 42];

/// The length of `fuse_in_header`, and also of `fuse_write_in`.
const HEAD_BYTES: usize = 40;
/// The length of `fuse_out_header`.
const RESPONSE_HEADER_BYTES: usize = 16;
/// The length of `fuse_statfs_out`.
const STATFS_BYTES: usize = 80;
const WRITE_BYTES_MAX: u32 = 128 * 1024;
/// Without this OPEN flag, the page cache would retain blocks that the disk has lost.
const DIRECT_IO: u32 = 1;
const REGULAR_FILE: u32 = 0o100_600;

/// A mounted file.
pub(crate) struct Mount {
    kernel: File,
    bytes: usize,
}

impl Mount {
    /// Mounts a file of this length over `file`.
    pub(crate) fn on(file: &str, bytes: usize) -> anyhow::Result<Self> {
        let kernel = File::options().read(true).write(true).open("/dev/fuse").context("/dev/fuse")?;

        let options = format!("fd=0,rootmode={REGULAR_FILE:o},user_id=0,group_id=0");
        let mut mount = Command::new("mount");
        mount.args([
            "--internal-only",
            "--no-canonicalize",
            "-t",
            "fuse",
            "-o",
            &options,
            "disk_image",
            file,
        ]);
        let status = mount.stdin(kernel.try_clone()?).status()?;
        ensure!(status.success(), "cannot mount {file}");

        Ok(Self { kernel, bytes })
    }

    /// Serves kernel requests until the file is unmounted.
    pub(crate) fn serve(mut self, blocks: &Mutex<Blocks>) -> anyhow::Result<()> {
        let mut buffer = vec![0; 2 * WRITE_BYTES_MAX as usize];
        loop {
            let request = match self.kernel.read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => return Ok(()),
                Err(error) => return Err(error.into()),
            };

            let opcode = u32::from_ne_bytes(field(request, 4));
            let request_id = field::<8>(request, 8);
            if WITHOUT_ANSWER.contains(&opcode) {
                continue;
            }

            let (error, body) = match self.answer(opcode, &request[HEAD_BYTES..], &mut blocks.lock()) {
                Ok(body) => (0, body),
                Err(errno) => (-errno.raw_os_error(), Vec::new()),
            };

            let length = u32::try_from(RESPONSE_HEADER_BYTES + body.len())?;
            let response = [&length.to_ne_bytes()[..], &error.to_ne_bytes(), &request_id, &body].concat();
            // The kernel rejects responses to abandoned requests.
            drop(self.kernel.write(&response));
        }
    }

    fn answer(&self, opcode: u32, body: &[u8], blocks: &mut Blocks) -> Result<Vec<u8>, Errno> {
        match opcode {
            // Version 7.22, with no options.
            INIT => Ok(words(&[7, 22, 0, 0, 0, WRITE_BYTES_MAX])),
            GETATTR => Ok(self.attributes()),
            OPEN => Ok(words(&[0, 0, DIRECT_IO, 0])),
            READ => {
                let (offset, bytes) = self.range(body)?;
                blocks.read(offset, bytes as usize)
            }
            WRITE => {
                let (offset, bytes) = self.range(body)?;
                blocks.write(offset, &body[HEAD_BYTES..][..bytes as usize])?;
                Ok(words(&[bytes, 0]))
            }
            FSYNC => {
                blocks.flush()?;
                Ok(Vec::new())
            }
            STATFS => Ok(vec![0; STATFS_BYTES]),
            RELEASE => Ok(Vec::new()),
            _ => Err(Errno::NOSYS),
        }
    }

    /// `fuse_attr_out`, with the inode's number, the length, the mode and the number of links.
    fn attributes(&self) -> Vec<u8> {
        let inode = 1;
        let link_count = 1;

        let u64_fields = [0, 0, inode, self.bytes as u64, 0, 0, 0, 0].map(u64::to_ne_bytes).concat();
        let u32_fields = words(&[0, 0, 0, REGULAR_FILE, link_count, 0, 0, 0, 0, 0]);
        [u64_fields, u32_fields].concat()
    }

    /// The offset and length of a READ or WRITE, clamped to the end of the file.
    fn range(&self, body: &[u8]) -> Result<(usize, u32), Errno> {
        let offset = usize::try_from(u64::from_ne_bytes(field(body, 8))).map_err(|_| Errno::INVAL)?;
        let requested_bytes = u32::from_ne_bytes(field(body, 16));
        let remaining_bytes = u32::try_from(self.bytes.saturating_sub(offset)).unwrap_or(u32::MAX);
        Ok((offset, requested_bytes.min(remaining_bytes)))
    }
}

fn field<const BYTES: usize>(bytes: &[u8], offset: usize) -> [u8; BYTES] {
    std::array::from_fn(|index| bytes[offset + index])
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}
