//! An agent that cannot write to its disk fails to start and reports the cause.

use std::time::Duration;

use tests::deployment::single_agent::{AgentFixture, assert_says, refusal};
use tests::faults::small_disk::Disk;

const LIMIT: Duration = Duration::from_secs(30);
const FAILED: i32 = 1;

#[test]
fn a_read_only_file_system_is_named_in_the_error() {
    let disk = Disk::of_mib(64);
    let fixture = AgentFixture::new("read-only");
    let spool = disk.path().join("spool");
    let topology = fixture.topology(&format!("dir: {}, max_size: 16MiB", spool.display()));

    disk.make_read_only();
    assert_says(&refusal(&fixture, &topology, FAILED), &[&spool.display().to_string(), "cannot be written"]);

    // Repeat with an existing spool.
    disk.make_writable();
    assert!(fixture.agent(&topology).terminate(LIMIT).success());
    disk.make_read_only();
    let error = refusal(&fixture, &topology, FAILED);
    assert_says(&error, &[&spool.join("spool.lock").display().to_string(), "is read-only", "dmesg"]);
    assert!(!error.contains("must be owned by"), "{error}");
}

#[test]
fn a_disk_without_inodes_is_named_in_the_error() {
    let disk = Disk::of_mib(16);
    let fixture = AgentFixture::new("no-inodes");
    disk.use_up_inodes();

    let error =
        refusal(&fixture, &fixture.topology(&format!("dir: {}/spool", disk.path().display())), FAILED);
    assert_says(&error, &["no free inode", "df -i"]);
}
