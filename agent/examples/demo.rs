//! Runs `packetboat demo`.
//!
//! Cargo builds examples with the same dependency features as tests, whereas `cargo run` alone uses fewer. Running the
//! demo as an example therefore lets `cargo test` reuse everything that it has compiled.

use std::ffi::OsString;
use std::process::ExitCode;

fn main() -> ExitCode {
    let mut words: Vec<OsString> = vec!["packetboat".into(), "demo".into()];
    words.extend(std::env::args_os().skip(1));
    agent::cli::run(&words)
}
