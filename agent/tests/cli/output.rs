//! Tests commands whose output cannot be written.

use std::fs::{self, OpenOptions};
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use forwarder::{Clock, TimeRange};
use spool::{RawBatch, ReadOnlySpool, Spool, SpoolConfig, SpoolHandle};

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

#[test]
fn a_closed_pipe_hides_no_failure() {
    let dir = tempfile::tempdir().unwrap();
    // The port is taken, and nothing responds on it.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let topology = format!(
        "mesh: m\nagents: {{ a: {{ listen: {{ graphite: '127.0.0.2:{}', http: '{address}' }}, spool: {{ dir: /dev/null/a }} }} }}",
        address.port()
    );
    let relay_config = format!("cluster c forward {address}; match ^web send to c;");
    fs::write(dir.path().join("topology.yaml"), topology).unwrap();
    fs::write(dir.path().join("relay.conf"), relay_config).unwrap();
    fs::write(dir.path().join("names"), "other.a").unwrap();

    for arguments in [
        "audit -t topology.yaml --timeout 100ms",
        "topology check topology.yaml --node a",
        "topology convert relay.conf --verify names",
    ] {
        assert_eq!(run_with_closed_pipe(dir.path(), arguments).unwrap(), Some(1), "{arguments}");
    }
}

#[tokio::test]
async fn a_closed_pipe_fails_an_export_and_does_not_stop_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let now = Clock::system().now();
    let spool = Spool::open(SpoolConfig::with_one_link(dir.path(), "us", "eu"), now).unwrap();
    let (handle, thread) = SpoolHandle::new(spool, ().into(), Clock::system());
    let stopped = thread.spawn().unwrap();
    let batch = RawBatch::from_content(b"a 1 1\n".to_vec(), TimeRange::from_instant(now));
    handle.write(batch.seal(0)).await.unwrap();
    drop(handle);
    stopped.await.unwrap().unwrap();

    assert_eq!(run_with_closed_pipe(dir.path(), "spool export --dir .").unwrap(), Some(1));

    let discard = "spool discard --dir . --link eu --waiting";
    assert_eq!(run_with_closed_pipe(dir.path(), discard).unwrap(), Some(0));
    let links = ReadOnlySpool::open(dir.path()).unwrap().link_reports().unwrap();
    assert_eq!(links[0].dropped_lines(), 1);
}

/// Runs a command in `dir` whose standard output has no reader, and returns its exit code.
fn run_with_closed_pipe(dir: &Path, arguments: &str) -> io::Result<Option<i32>> {
    let (reader, writer) = io::pipe()?;
    drop(reader);

    let output = Command::new(env!("CARGO_BIN_EXE_packetboat"))
        .args(arguments.split(' '))
        .current_dir(dir)
        .stdout(writer)
        .output()?;
    Ok(output.status.code())
}
