//! Startup failures. The agent exits immediately with the correct status and one message that gives the error, its
//! location and the fix. Existing files are left unchanged (I8, I15, I18, I20).

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tests::deployment::single_agent::{AgentFixture, assert_contains_all, expect_startup_failure};
use tests::packetboat::binary_path;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_FAILURE: i32 = 1;
/// EX_CONFIG. systemd does not restart the agent after this status.
const EXIT_INVALID_TOPOLOGY: i32 = 78;

fn spool_dir_setting(dir: &Path) -> String {
    format!("dir: {}", dir.display())
}

#[test]
fn a_second_agent_on_a_spool_gets_an_error_that_names_the_first() {
    let first = AgentFixture::new("first");
    let second = AgentFixture::new("second");
    let mut owner = first.start_agent(&first.write_topology(&spool_dir_setting(&first.spool_dir())));

    let error = expect_startup_failure(
        &second,
        &second.write_topology(&spool_dir_setting(&first.spool_dir())),
        EXIT_FAILURE,
    );
    assert_contains_all(&error, &[&format!("is in use by process {}", owner.pid()), "spool.dir"]);
    assert_eq!(owner.http_get("/readyz").unwrap().0, 200);

    assert!(owner.terminate(TEST_TIMEOUT).success());
    // The lock is released when its owner exits.
    let mut agent = second.start_agent(&second.write_topology(&spool_dir_setting(&first.spool_dir())));
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
fn all_errors_of_a_topology_are_reported_at_once() {
    let fixture = AgentFixture::new("faults");
    let text = "mesh: test\nqeue: /queue/x\nagents:\n  edge:\n    listen: { stomp: 0.0.0.0:61613 }\n    \
                spool: { dir: relative, max_size: 20 }\n    forward: { to: nobody }\n";
    let topology = fixture.scratch().write("topology.yaml", text);

    let error = expect_startup_failure(&fixture, &topology, EXIT_INVALID_TOPOLOGY);
    let path = topology.display().to_string();
    assert_contains_all(&error, &[&path, "qeue", "`open: [", "relative", "without a unit", "nobody", ":7: "]);
    assert!(!error.contains("panicked"), "{error}");
}

#[test]
fn a_topology_that_cannot_be_read_is_named() {
    let fixture = AgentFixture::new("no-topology");
    let error =
        expect_startup_failure(&fixture, Path::new("/nonexistent/topology.yaml"), EXIT_INVALID_TOPOLOGY);
    assert_contains_all(&error, &["/nonexistent/topology.yaml"]);
}

#[test]
fn the_error_for_an_unknown_agent_lists_the_known_ones() {
    let fixture = AgentFixture::new("unknown");
    let topology = fixture.write_topology(&spool_dir_setting(&fixture.spool_dir()));
    let text = fs::read_to_string(&topology).unwrap().replace("  edge:", "  edgy:");
    fs::write(&topology, text).unwrap();

    assert_contains_all(
        &expect_startup_failure(&fixture, &topology, EXIT_INVALID_TOPOLOGY),
        &["`edge`", "edgy"],
    );
    assert!(!fixture.spool_dir().exists(), "a wrong name creates no directory");
}

#[test]
fn the_error_for_a_taken_port_names_it_and_no_spool_is_created() {
    for port in [AgentFixture::stomp_address, AgentFixture::graphite_address, AgentFixture::http_address] {
        let fixture = AgentFixture::new("port");
        let address = port(&fixture);
        let _other = TcpListener::bind(address).unwrap();

        let error = expect_startup_failure(
            &fixture,
            &fixture.write_topology(&spool_dir_setting(&fixture.spool_dir())),
            EXIT_FAILURE,
        );
        assert_contains_all(&error, &[&address.to_string()]);
        assert!(!fixture.spool_dir().exists(), "the agent binds its sockets before it creates the spool");
    }
}

#[test]
fn a_file_that_is_no_spool_is_left_unchanged() {
    let fixture = AgentFixture::new("not-ours");
    let spool = fixture.spool_dir();
    let topology = fixture.write_topology(&spool_dir_setting(&fixture.spool_dir()));
    fs::create_dir(&spool).unwrap();
    let foreign_database = rusqlite::Connection::open(spool.join("spool.db")).unwrap();
    foreign_database
        .execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE photos (id INTEGER)")
        .unwrap();
    drop(foreign_database);

    for content in [fs::read(spool.join("spool.db")).unwrap(), b"a letter to my aunt".to_vec(), vec![0; 8192]]
    {
        fs::write(spool.join("spool.db"), &content).unwrap();
        let error = expect_startup_failure(&fixture, &topology, EXIT_FAILURE);
        assert_contains_all(&error, &["spool.db is not a packetboat spool", "spool.dir"]);
        assert_eq!(fs::read(spool.join("spool.db")).unwrap(), content);
    }
}

#[test]
fn a_spool_of_a_newer_release_is_left_unchanged() {
    let fixture = AgentFixture::new("newer");
    let topology = fixture.write_topology(&spool_dir_setting(&fixture.spool_dir()));
    assert!(fixture.start_agent(&topology).terminate(TEST_TIMEOUT).success());

    let path = fixture.spool_dir().join("spool.db");
    // Offset 60 holds `user_version` in the file format of SQLite.
    fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .write_all_at(&[0, 0, 0, 99], 60)
        .unwrap();
    let original_content = fs::read(&path).unwrap();

    let error = expect_startup_failure(&fixture, &topology, EXIT_FAILURE);
    assert_contains_all(&error, &["schema version 99", "install the newer release"]);
    assert_eq!(fs::read(&path).unwrap(), original_content);
}

#[test]
fn a_file_in_place_of_the_spool_directory_is_named_in_the_error() {
    let fixture = AgentFixture::new("a-file");
    fs::write(fixture.spool_dir(), "not a folder").unwrap();

    let error = expect_startup_failure(
        &fixture,
        &fixture.write_topology(&spool_dir_setting(&fixture.spool_dir())),
        EXIT_FAILURE,
    );
    assert_contains_all(&error, &[&fixture.spool_dir().display().to_string(), "is not a directory"]);
    assert_eq!(fs::read_to_string(fixture.spool_dir()).unwrap(), "not a folder");
}

#[test]
fn errors_have_syslog_priorities_only_if_standard_error_is_the_journal_stream() {
    let fixture = AgentFixture::new("journal");
    let topology = fixture
        .scratch()
        .write("invalid.yaml", "mesh: test\nqeue: a\nagnets: b\n");
    let journal = fixture.scratch().write("journal", "");
    let metadata = fs::metadata(&journal).unwrap();

    let run_with_stderr = |path: &Path| {
        let status = Command::new(binary_path())
            .args(["agent", "edge", "-t"])
            .arg(&topology)
            .env("JOURNAL_STREAM", format!("{}:{}", metadata.dev(), metadata.ino()))
            .env("PACKETBOAT_LOG", "invalid")
            .stderr(fs::File::create(path).unwrap())
            .status()
            .unwrap();
        assert_eq!(status.code(), Some(EXIT_INVALID_TOPOLOGY));
        fs::read_to_string(path).unwrap()
    };

    let log = run_with_stderr(&journal);
    assert!(log.starts_with("<4> WARN the log filter is not valid"), "{log}");
    assert!(log.lines().count() > 2 && log.lines().skip(1).all(|line| line.starts_with("<3>")), "{log}");

    let log = run_with_stderr(&fixture.scratch().path().join("redirected"));
    assert!(log.contains("Z  WARN") && !log.lines().any(|line| line.starts_with('<')), "{log}");
}

#[test]
fn a_spool_on_a_tmpfs_fails_the_check_and_is_a_problem() {
    let fixture = AgentFixture::new("tmpfs");
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let topology = fixture.write_topology(&format!("dir: {}, max_size: 16MiB", dir.path().display()));

    let check = tests::packetboat::run_packetboat(&[
        "topology",
        "check",
        topology.to_str().unwrap(),
        "--node",
        "edge",
    ]);
    assert!(!check.status.success() && String::from_utf8_lossy(&check.stdout).contains("tmpfs"), "{check:?}");

    let problems = fixture.start_agent(&topology).status()["problems"].to_string();
    assert!(problems.contains("is on a tmpfs file system"), "{problems}");
}
