//! An agent that cannot write to its disk fails to start and reports the cause. One whose disk is volatile fails the check.

use std::process::Command;
use std::time::Duration;

use tests::deployment::single_agent::{AgentFixture, assert_contains_all, expect_startup_failure};
use tests::faults::small_disk::SmallDisk;
use tests::packetboat::{binary_path, lossy_text};

const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const FAILURE_EXIT_CODE: i32 = 1;

#[test]
fn a_read_only_file_system_is_named_in_the_error() {
    let disk = SmallDisk::with_size_mib(64);
    let fixture = AgentFixture::new("read-only");
    let spool = disk.path().join("spool");
    let topology = fixture.write_topology(&format!("dir: {}, max_size: 16MiB", spool.display()));

    disk.make_read_only();
    assert_contains_all(
        &expect_startup_failure(&fixture, &topology, FAILURE_EXIT_CODE),
        &[&spool.display().to_string(), "cannot be written"],
    );

    // Repeat with an existing spool.
    disk.make_writable();
    assert!(fixture.start_agent(&topology).terminate(EXIT_TIMEOUT).success());
    disk.make_read_only();
    let error = expect_startup_failure(&fixture, &topology, FAILURE_EXIT_CODE);
    assert_contains_all(&error, &[&spool.join("spool.lock").display().to_string(), "is read-only", "dmesg"]);
    assert!(!error.contains("must be owned by"), "{error}");
}

#[test]
fn a_disk_without_inodes_is_named_in_the_error() {
    let disk = SmallDisk::with_size_mib(16);
    let fixture = AgentFixture::new("no-inodes");
    disk.use_up_inodes();

    let error = expect_startup_failure(
        &fixture,
        &fixture.write_topology(&format!("dir: {}/spool", disk.path().display())),
        FAILURE_EXIT_CODE,
    );
    assert_contains_all(&error, &["no free inode", "df -i"]);
}

#[test]
fn a_spool_on_an_overlay_over_a_tmpfs_fails_the_check() {
    let fixture = AgentFixture::new("overlay");
    let dir = fixture.scratch().path();
    let topology = fixture.write_topology(&format!("dir: {}/merged, max_size: 16MiB", dir.display()));

    let script = "mkdir lower memory merged
        mount -t tmpfs -o size=64m tmpfs memory
        mkdir memory/upper memory/work
        mount -t overlay -o lowerdir=$PWD/lower,upperdir=$PWD/memory/upper,workdir=$PWD/memory/work overlay merged
        $0 topology check $1 --node edge";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-ec", script])
        .arg(binary_path())
        .arg(topology);
    let check = command.current_dir(dir).output().unwrap();

    assert!(lossy_text(&check.stdout).contains("is on a tmpfs file system"), "{check:?}");
}
