//! The subset of the FUSE protocol needed for a single-file file system. See `linux/fuse.h` for opcodes and layouts.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::Command;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::blocks::BlockDevice;

const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
/// FORGET, INTERRUPT and BATCH_FORGET.
const OPCODES_WITHOUT_RESPONSE: [u32; 3] = [2, 36, 42];

/// The length of `fuse_in_header`, and also of `fuse_write_in`.
const REQUEST_HEADER_BYTES: usize = 40;
/// The length of `fuse_out_header`.
const RESPONSE_HEADER_BYTES: usize = 16;
/// The length of `fuse_statfs_out`.
const STATFS_BYTES: usize = 80;
const MAX_WRITE_BYTES: u32 = 128 * 1024;
/// Without this OPEN flag, the page cache would retain blocks that the disk has lost.
const DIRECT_IO: u32 = 1;
const REGULAR_FILE_MODE: u32 = 0o100_600;

/// A mounted file.
pub(crate) struct FuseMount {
    kernel: File,
    file_bytes: usize,
}

impl FuseMount {
    /// Mounts a file of this length over `file`.
    pub(crate) fn new(file: &str, file_bytes: usize) -> anyhow::Result<Self> {
        let kernel = File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .context("/dev/fuse")?;

        let options = format!("fd=0,rootmode={REGULAR_FILE_MODE:o},user_id=0,group_id=0");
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

        Ok(Self { kernel, file_bytes })
    }

    /// Serves kernel requests until the file is unmounted.
    pub(crate) fn serve(mut self, blocks: &Mutex<BlockDevice>) -> anyhow::Result<()> {
        let mut buffer = vec![0; 2 * MAX_WRITE_BYTES as usize];
        loop {
            let request = match self.kernel.read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => return Ok(()),
                Err(error) => return Err(error.into()),
            };

            let opcode = u32::from_ne_bytes(read_field(request, 4));
            let request_id = read_field::<8>(request, 8);
            if OPCODES_WITHOUT_RESPONSE.contains(&opcode) {
                continue;
            }

            let (error, body) =
                match self.handle_request(opcode, &request[REQUEST_HEADER_BYTES..], &mut blocks.lock()) {
                    Ok(body) => (0, body),
                    Err(errno) => (-errno.raw_os_error(), Vec::new()),
                };

            let length = u32::try_from(RESPONSE_HEADER_BYTES + body.len())?;
            let response = [&length.to_ne_bytes()[..], &error.to_ne_bytes(), &request_id, &body].concat();
            // The kernel rejects responses to abandoned requests.
            drop(self.kernel.write(&response));
        }
    }

    fn handle_request(&self, opcode: u32, body: &[u8], blocks: &mut BlockDevice) -> Result<Vec<u8>, Errno> {
        match opcode {
            // Version 7.22, with no options.
            INIT => Ok(encode_u32s(&[7, 22, 0, 0, 0, MAX_WRITE_BYTES])),
            GETATTR => Ok(self.attributes()),
            OPEN => Ok(encode_u32s(&[0, 0, DIRECT_IO, 0])),
            READ => {
                let (offset, bytes) = self.requested_range(body)?;
                blocks.read(offset, bytes as usize)
            }
            WRITE => {
                let (offset, bytes) = self.requested_range(body)?;
                blocks.write(offset, &body[REQUEST_HEADER_BYTES..][..bytes as usize])?;
                Ok(encode_u32s(&[bytes, 0]))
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

        let u64_fields = [0, 0, inode, self.file_bytes as u64, 0, 0, 0, 0]
            .map(u64::to_ne_bytes)
            .concat();
        let u32_fields = encode_u32s(&[0, 0, 0, REGULAR_FILE_MODE, link_count, 0, 0, 0, 0, 0]);
        [u64_fields, u32_fields].concat()
    }

    /// The offset and length of a READ or WRITE, clamped to the end of the file.
    fn requested_range(&self, body: &[u8]) -> Result<(usize, u32), Errno> {
        let offset = usize::try_from(u64::from_ne_bytes(read_field(body, 8))).map_err(|_| Errno::INVAL)?;
        let requested_bytes = u32::from_ne_bytes(read_field(body, 16));
        let remaining_bytes = u32::try_from(self.file_bytes.saturating_sub(offset)).unwrap_or(u32::MAX);
        Ok((offset, requested_bytes.min(remaining_bytes)))
    }
}

fn read_field<const BYTES: usize>(bytes: &[u8], offset: usize) -> [u8; BYTES] {
    std::array::from_fn(|index| bytes[offset + index])
}

fn encode_u32s(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}
