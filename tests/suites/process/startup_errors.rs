//! Startup failures. The agent exits immediately with the correct status and one message that gives the error, its
//! location and the fix. Existing files are left unchanged (I8, I15, I18, I20).

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use tests::deployment::single_agent::{AgentFixture, assert_says, refusal};

const LIMIT: Duration = Duration::from_secs(30);
const FAILED: i32 = 1;
/// EX_CONFIG. systemd does not restart the agent after this status.
const WRONG_TOPOLOGY: i32 = 78;

fn dir(dir: &Path) -> String {
    format!("dir: {}", dir.display())
}

#[test]
fn a_second_agent_on_a_spool_gets_an_error_that_names_the_first() {
    let first = AgentFixture::new("first");
    let second = AgentFixture::new("second");
    let mut owner = first.agent(&first.topology(&dir(&first.spool())));

    let error = refusal(&second, &second.topology(&dir(&first.spool())), FAILED);
    assert_says(&error, &[&format!("is in use by process {}", owner.id()), "spool.dir"]);
    assert_eq!(owner.get("/readyz").unwrap().0, 200);

    assert!(owner.terminate(LIMIT).success());
    // The lock is released when its owner exits.
    let mut agent = second.agent(&second.topology(&dir(&first.spool())));
    assert!(agent.terminate(LIMIT).success());
}

#[test]
fn all_faults_of_a_topology_are_reported_at_once() {
    let fixture = AgentFixture::new("faults");
    let text = "mesh: test\nqeue: /queue/x\nagents:\n  edge:\n    listen: { stomp: 0.0.0.0:61613 }\n    \
                spool: { dir: relative, max_size: 20 }\n    forward: { to: nobody }\n";
    let topology = fixture.scratch().write("topology.yaml", text);

    let error = refusal(&fixture, &topology, WRONG_TOPOLOGY);
    let path = topology.display().to_string();
    assert_says(&error, &[&path, "qeue", "open: true", "relative", "without a unit", "nobody", ":7: "]);
    assert!(!error.contains("panicked"), "{error}");
}

#[test]
fn a_topology_that_cannot_be_read_is_named() {
    let fixture = AgentFixture::new("no-topology");
    let error = refusal(&fixture, Path::new("/nonexistent/topology.yaml"), WRONG_TOPOLOGY);
    assert_says(&error, &["/nonexistent/topology.yaml"]);
}

#[test]
fn the_error_for_an_unknown_agent_lists_the_known_ones() {
    let fixture = AgentFixture::new("unknown");
    let topology = fixture.topology(&dir(&fixture.spool()));
    let text = fs::read_to_string(&topology).unwrap().replace("  edge:", "  edgy:");
    fs::write(&topology, text).unwrap();

    assert_says(&refusal(&fixture, &topology, WRONG_TOPOLOGY), &["`edge`", "edgy"]);
    assert!(!fixture.spool().exists(), "a wrong name creates no directory");
}

#[test]
fn the_error_for_a_taken_port_names_it_and_no_spool_is_created() {
    for port in [AgentFixture::stomp, AgentFixture::graphite, AgentFixture::http] {
        let fixture = AgentFixture::new("port");
        let address = port(&fixture);
        let _other = TcpListener::bind(address).unwrap();

        let error = refusal(&fixture, &fixture.topology(&dir(&fixture.spool())), FAILED);
        assert_says(&error, &[&address.to_string()]);
        assert!(!fixture.spool().exists(), "the agent binds its sockets before it creates the spool");
    }
}

#[test]
fn a_file_that_is_no_spool_is_left_unchanged() {
    let fixture = AgentFixture::new("not-ours");
    let spool = fixture.spool();
    let topology = fixture.topology(&dir(&fixture.spool()));
    fs::create_dir(&spool).unwrap();
    let foreign_database = rusqlite::Connection::open(spool.join("spool.db")).unwrap();
    foreign_database.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE photos (id INTEGER)").unwrap();
    drop(foreign_database);

    for content in [fs::read(spool.join("spool.db")).unwrap(), b"a letter to my aunt".to_vec(), vec![0; 8192]]
    {
        fs::write(spool.join("spool.db"), &content).unwrap();
        let error = refusal(&fixture, &topology, FAILED);
        assert_says(&error, &["spool.db is not a packetboat spool", "spool.dir"]);
        assert_eq!(fs::read(spool.join("spool.db")).unwrap(), content);
    }
}

#[test]
fn a_spool_of_a_newer_release_is_left_unchanged() {
    let fixture = AgentFixture::new("newer");
    let topology = fixture.topology(&dir(&fixture.spool()));
    assert!(fixture.agent(&topology).terminate(LIMIT).success());

    let path = fixture.spool().join("spool.db");
    // Offset 60 holds `user_version` in the file format of SQLite.
    fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0, 0, 0, 99], 60).unwrap();
    let original_content = fs::read(&path).unwrap();

    let error = refusal(&fixture, &topology, FAILED);
    assert_says(&error, &["schema version 99", "install the newer release"]);
    assert_eq!(fs::read(&path).unwrap(), original_content);
}

#[test]
fn a_file_in_place_of_the_spool_directory_is_named_in_the_error() {
    let fixture = AgentFixture::new("a-file");
    fs::write(fixture.spool(), "not a folder").unwrap();

    let error = refusal(&fixture, &fixture.topology(&dir(&fixture.spool())), FAILED);
    assert_says(&error, &[&fixture.spool().display().to_string(), "is not a directory"]);
    assert_eq!(fs::read_to_string(fixture.spool()).unwrap(), "not a folder");
}
