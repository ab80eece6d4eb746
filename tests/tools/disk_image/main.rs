//! Serves a disk image with a write cache as a single-file FUSE file system, and simulates power failures and write
//! errors. `tests::faults::faulty_disk` starts this program.
//!
//!     disk_image FILE BYTES SOCKET
//!
//! Each connection to `SOCKET` sends one command and receives the disk state. [`BlockDevice::execute_command`] lists
//! the commands.
//!
//! The server is a separate process, because a killed process cannot exit while it is blocked on a file that it serves
//! itself.

mod blocks;
mod fuse;

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use blocks::BlockDevice;
use parking_lot::Mutex;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [file, bytes, socket] = &arguments[..] else {
        bail!("usage: disk_image FILE BYTES SOCKET")
    };
    let bytes = bytes.parse().context("BYTES is a number")?;

    let blocks = Arc::new(Mutex::new(BlockDevice::default()));
    let mount = fuse::FuseMount::new(file, bytes)?;

    let listener = UnixListener::bind(socket)?;
    std::thread::spawn({
        let blocks = Arc::clone(&blocks);
        move || serve_commands(&listener, &blocks)
    });

    mount.serve(&blocks)
}

fn serve_commands(listener: &UnixListener, blocks: &Mutex<BlockDevice>) -> anyhow::Result<()> {
    loop {
        let (mut connection, _) = listener.accept()?;
        let mut command = String::new();
        connection.read_to_string(&mut command)?;

        let response = blocks
            .lock()
            .execute_command(&command)
            .unwrap_or_else(|error| format!("{command}: {error}"));
        // A client that was only probing the socket has already disconnected.
        drop(connection.write_all(response.as_bytes()));
    }
}
