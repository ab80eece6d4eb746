//! The `packetboat` command.

use std::ffi::c_int;
use std::process::ExitCode;

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    agent::cli::run(&words)
}

/// Replaces the C library's `fsync` at link time (see `build.rs`), for SQLite. `fdatasync` does not flush file
/// timestamps, which no database page depends on. That saves one file system journal write per commit.
///
/// SQLite has a compile-time option for this, but `cargo install --git` cannot set it. Our own files and
/// directories need their metadata on disk, so they use [`files::durable_file::fsync`], which bypasses the C library.
#[expect(unsafe_code, reason = "the linker looks for this name; the call only passes a number to the kernel")]
#[unsafe(no_mangle)]
extern "C" fn __wrap_fsync(file: c_int) -> c_int {
    // SAFETY: `fdatasync` touches no memory, and fails if `file` is not open.
    unsafe { libc::fdatasync(file) }
}
