//! The `packetboat` command.

use std::ffi::c_int;
use std::process::ExitCode;

fn main() -> ExitCode {
    agent::cli::main()
}

/// The linker puts this in place of `fsync`. `fdatasync` leaves out the times of a file, on which no page depends. That saves
/// a write to the file system's journal for each commit.
///
/// SQLite has a compiler flag for it, but `cargo install --git` cannot pass one on.
#[expect(unsafe_code, reason = "the linker looks for this name; the call only passes a number to the kernel")]
#[unsafe(no_mangle)]
extern "C" fn __wrap_fsync(file: c_int) -> c_int {
    // SAFETY: `fdatasync` touches no memory, and fails if `file` is not open.
    unsafe { libc::fdatasync(file) }
}
