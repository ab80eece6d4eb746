//! Tests commands whose output cannot be written.

use std::fs::OpenOptions;
use std::io;
use std::process::{Command, Stdio};

/// Checks a valid topology with this standard output. Returns the exit code and the text on standard error.
fn run_topology_check(stdout: Stdio) -> io::Result<(Option<i32>, String)> {
    let topology = concat!(env!("CARGO_MANIFEST_DIR"), "/../topology/examples/world.yaml");
    let mut command = Command::new(env!("CARGO_BIN_EXE_packetboat"));
    let child = command
        .args(["topology", "check", topology])
        .stdout(stdout)
        .stderr(Stdio::piped())
        .spawn()?;

    let output = child.wait_with_output()?;
    Ok((output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned()))
}

/// `head` closes the pipe like this, once it has read enough.
#[test]
fn a_closed_pipe_is_no_failure() {
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    assert_eq!(run_topology_check(writer.into()).unwrap(), (Some(0), String::new()));
}

#[test]
fn a_full_disk_is_a_failure() {
    let full_device = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let (code, stderr) = run_topology_check(full_device.into()).unwrap();
    assert_eq!(code, Some(1));
    assert!(stderr.contains("No space left on device"), "{stderr}");
}
