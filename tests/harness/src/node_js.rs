//! Runs Node.js scripts with the modules that `tests/run` installs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::manual::REPOSITORY_ROOT;
use crate::process::ChildProcess;

/// The `node_modules` directory.
///
/// # Panics
/// If it is not there.
pub fn modules_dir() -> PathBuf {
    let default_path = Path::new(REPOSITORY_ROOT).join("target/node/node_modules");
    let modules = std::env::var_os("PACKETBOAT_NODE_MODULES").map_or(default_path, PathBuf::from);
    assert!(modules.is_dir(), "{} is not there: tests/run makes it", modules.display());
    modules
}

/// Runs a script from `tests/fixtures/browser`, which drives a real Chromium, and waits for it to exit.
///
/// # Panics
/// If it fails. The message contains its output.
pub fn run_browser_script(script: &str, arguments: &[&str]) {
    let script = Path::new(REPOSITORY_ROOT)
        .join("tests")
        .join("fixtures/browser")
        .join(script);
    let mut command: Command = ChildProcess::command("/usr/bin/node");
    command
        .arg(script)
        .args(arguments)
        .env("NODE_PATH", modules_dir())
        .stdin(Stdio::null());

    let output = command.output().expect("Node.js is installed");
    assert!(
        output.status.success(),
        "{}\n{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}
