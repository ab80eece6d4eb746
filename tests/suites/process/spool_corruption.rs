//! A spool file is corrupted while the agent is running or stopped. The agent sets the file aside, salvages the
//! readable batches, and reports the corruption (I5, I18, I29).

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const PAGE_BYTES: u64 = 4096;
/// More lines than SQLite keeps in memory.
const LINE_COUNT: usize = 15_000;
/// Number of lines in a batch, which spans about a dozen consecutive pages.
const LINES_PER_BATCH: usize = 70;

#[test]
fn commands_reach_an_agent_whose_directory_was_moved_away() {
    let fixture = AgentFixture::new("moved-away");
    let dir = fixture.spool_dir().display().to_string();
    let _agent = fixture.start_agent(&fixture.write_topology(&format!("dir: {dir}")));
    let has_file = |file| fixture.spool_dir().join(file).exists();
    assert!(has_file("control.sock"), "a ready agent has its socket");

    fs::rename(&dir, format!("{dir}.old")).unwrap();
    for file in ["spool.lock", "spool.db", "control.sock"] {
        poll_until(TEST_TIMEOUT, file, || ok_if(has_file(file), "missing"));
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn damage_under_a_running_agent_loses_only_the_damaged_batches() {
    let fixture = AgentFixture::new("corrupt-running");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::incompressible("corrupt", LINE_COUNT);
    fill_uncompacted(&fixture, &mut agent, &points);

    corrupt_pages(&fixture, 1000..1008);
    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    let missing = comparison.missing.len();
    let duplicates = comparison.duplicates;
    assert!((1..=3 * LINES_PER_BATCH).contains(&missing), "{missing} are missing");
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 0);
    assert_eq!(duplicates, 0, "leased batches are not leased again");
    assert_counters_balance(&agent, missing);
    assert_recovered_and_stop(&fixture, &mut agent);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn damage_before_a_start_loses_only_the_damaged_batches() {
    // The agent detects corrupt bodies while the link drains, and corruption in the first pages when it opens the file.
    for (name, pages, lost_lines) in
        [("corrupt-bodies", 1000..1008, 1..=3 * LINES_PER_BATCH), ("corrupt-roots", 2..8, 0..=0)]
    {
        let fixture = AgentFixture::new(name);
        let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
        fixture.sink.proxy().go_offline();
        let mut agent = fixture.start_agent(&topology);
        let points = TestPoints::bulky("corrupt", 500, LINE_COUNT);
        fill_uncompacted(&fixture, &mut agent, &points);
        assert!(agent.terminate(TEST_TIMEOUT).success());

        corrupt_pages(&fixture, pages);
        fixture.sink.proxy().restore();
        agent.restart();
        agent.wait_until_ready();
        fixture.wait_for_empty_backlog(&agent);

        let comparison = fixture.sink.ledger().compare(&points, points.all());
        assert!(lost_lines.contains(&comparison.missing.len()), "{}", comparison.missing.len());
        assert_eq!(comparison.altered.len(), 0);
        assert_eq!(comparison.unexpected, 0);
        assert_recovered_and_stop(&fixture, &mut agent);
    }
}

/// SQLite detects no error in the file. The second batch is set aside, as a released version would have left it after
/// finding it corrupt.
#[test]
fn a_batch_with_damaged_bytes_is_a_loss_and_no_fault_of_the_next_hop() {
    let fixture = AgentFixture::new("corrupt-batch");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::new("damaged", 100, 500);
    for batch in 0..5 {
        send_plaintext(fixture.graphite_address(), &points, batch * 100..(batch + 1) * 100).unwrap();
    }
    assert!(agent.terminate(TEST_TIMEOUT).success());

    let damage = "
        UPDATE body SET bytes = zeroblob(length(bytes)) WHERE id IN (2, 4);
        UPDATE delivery SET state = 1, reason = 'checksum' WHERE batch = 2;
        INSERT INTO tally SELECT link, origin, 'aside', 1, batch.lines, stored_bytes
            FROM tally, batch WHERE reason = 'backlog' AND id = 2;
        UPDATE tally SET (batches, lines, bytes) =
            (SELECT count(*), sum(lines), sum(stored_bytes) FROM batch WHERE id <> 2) WHERE reason = 'backlog';";
    let database = rusqlite::Connection::open(fixture.spool_dir().join("spool.db")).unwrap();
    database.execute_batch(damage).unwrap();
    let lost_lines: usize = database
        .query_row("SELECT sum(lines) FROM batch WHERE id IN (2, 4)", [], |row| row.get(0))
        .unwrap();
    drop(database);

    fixture.sink.proxy().restore();
    agent.restart();
    agent.wait_until_ready();
    fixture.wait_for_empty_backlog(&agent);
    poll_until(TEST_TIMEOUT, "both losses", || {
        let link = agent.link_status(LINK);
        ok_if(link["dropped_corrupt"]["lines"] == lost_lines && link["aside"]["lines"] == 0, link)
    });
    assert_eq!(fixture.sink.ledger().distinct_count(), points.count() - lost_lines);
    assert_counters_balance(&agent, lost_lines);

    for name in ["outages", "status"] {
        poll_until(TEST_TIMEOUT, name, || {
            let output = String::from_utf8(
                run_packetboat(&[name, "--url", &fixture.http_address().to_string()]).stdout,
            )
            .unwrap();
            ok_if(output.contains("spool file corrupt") && !output.contains("set aside"), output)
        });
    }

    let run = |name| run_packetboat(&[name, "-t", topology.to_str().unwrap()]);
    let audit = run("audit");
    let drain = run("drain");
    assert!(String::from_utf8_lossy(&audit.stdout).contains("2 dropped"), "{audit:?}");
    assert!(audit.status.success() && drain.status.success(), "{audit:?} {drain:?}");
    assert!(list_set_aside_files(&fixture).is_empty(), "the file stays in use");
}

/// Both the counters and the batch rows are destroyed, so nothing records which batches were lost.
#[test]
#[ignore = "slow; tests/run includes it"]
fn heavy_damage_under_a_running_agent_is_listed_as_a_loss() {
    let fixture = AgentFixture::new("corrupt-heavy");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::bulky("heavy", 500, LINE_COUNT);
    fill_uncompacted(&fixture, &mut agent, &points);

    corrupt_pages(&fixture, 0..1500);
    fixture.sink.proxy().restore();
    poll_until(TEST_TIMEOUT, "the end of the salvage", || {
        ok_if(agent.log().contains("was corrupt"), agent.log())
    });

    let run_command = |name| {
        String::from_utf8(run_packetboat(&[name, "--url", &fixture.http_address().to_string()]).stdout)
            .unwrap()
    };
    for output in ["outages", "status"].map(run_command) {
        assert!(output.contains("spool file corrupt"), "{output}");
    }

    assert_recovered_and_stop(&fixture, &mut agent);
    assert!(fixture.sink.ledger().distinct_count() > LINE_COUNT / 4, "the batches behind the damage arrive");
}

/// The agent copies the file in slices and records its progress after each one. The test corrupts the first page, which
/// holds the schema and identifies the file as a spool.
#[test]
fn a_repeatedly_killed_salvage_loses_no_batches() {
    let fixture = AgentFixture::new("corrupt-killed");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::bulky("killed", 500, short_or_full(LINE_COUNT, 20 * LINE_COUNT));
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(TEST_TIMEOUT).success());

    corrupt_pages(&fixture, 0..1);
    for round in 0..short_or_full(5, 50) {
        agent.restart();
        if round > 0 {
            // The agent may be at any point of the replacement or of the copy.
            poll_until(TEST_TIMEOUT, "a file that is set aside", || {
                ok_if(list_set_aside_files(&fixture).len() == 1, round)
            });
        }
        agent.kill();
    }

    agent.restart();
    agent.wait_until_ready();
    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 0);
    assert_counters_balance(&agent, 0);
    assert_recovered_and_stop(&fixture, &mut agent);
}

/// Checks that accepted = delivered + dropped + set aside after draining (I3). A leased batch is in memory, so if its
/// pages are corrupted, it may count as dropped and still arrive.
fn assert_counters_balance(agent: &PacketboatProcess, missing: usize) {
    let status = agent.status();
    let link = agent.link_status(LINK);
    let lines = |amount: &serde_json::Value| amount["lines"].as_u64().unwrap();
    let accepted = lines(&status["spool"]["accepted"]);
    let dropped = lines(&link["dropped_corrupt"]);
    assert_eq!(accepted, lines(&link["delivered"]) + dropped + lines(&link["aside"]), "{status}");
    assert!(dropped >= missing as u64, "{missing} are missing: {status}");

    let counter = format!("packetboat_dropped_metrics_total{{reason=\"corrupt\",to=\"{LINK}\"}}");
    assert_eq!(agent.metrics().get(&counter), Some(dropped as f64));
}

/// Spools `points` in small parts, and restarts the agent after each part.
///
/// Compaction begins ten seconds after startup, and would move the batches out of the pages that a test corrupts. The
/// last restart also empties the write-ahead log, which would otherwise contain intact copies of these pages.
fn fill_uncompacted(fixture: &AgentFixture, agent: &mut PacketboatProcess, points: &TestPoints) {
    const PART: usize = LINE_COUNT / 10;
    for first in points.all().step_by(PART) {
        send_plaintext(fixture.graphite_address(), points, first..first + PART).unwrap();
        assert!(agent.terminate(TEST_TIMEOUT).success());
        agent.restart();
        agent.wait_until_ready();
    }
}

/// Overwrites these pages of the spool's file, counted from zero.
fn corrupt_pages(fixture: &AgentFixture, pages: std::ops::Range<u64>) {
    let file = fs::File::options()
        .write(true)
        .open(fixture.spool_dir().join("spool.db"))
        .unwrap();
    assert!(file.metadata().unwrap().len() > pages.end * PAGE_BYTES, "the file has fewer pages");
    for page in pages {
        file.write_all_at(&[0xa5; 4096], page * PAGE_BYTES).unwrap();
    }
}

fn assert_recovered_and_stop(fixture: &AgentFixture, agent: &mut PacketboatProcess) {
    let mut session = StompConnection::connect(fixture.stomp_address(), &[]).unwrap();
    session.send(QUEUE, b"after.the.damage 1 1700000000").unwrap();
    fixture.wait_for_empty_backlog(agent);
    assert_eq!(fixture.sink.ledger().arrival_count("after.the.damage", 1_700_000_000), 1);

    let corrupt_files = list_set_aside_files(fixture);
    assert_eq!(corrupt_files.len(), 1, "{corrupt_files:?}");

    let log = agent.log();
    let name = corrupt_files[0].display().to_string();
    let line = log
        .lines()
        .find(|line| line.contains("was corrupt"))
        .unwrap_or_else(|| panic!("{log}"));
    assert!(line.contains("ERROR") && line.contains(&name) && line.contains("lines="), "{line}");
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// The spool files that were set aside, without their write-ahead logs.
fn list_set_aside_files(fixture: &AgentFixture) -> Vec<PathBuf> {
    let files = fs::read_dir(fixture.spool_dir())
        .unwrap()
        .map(|file| file.unwrap().path());
    let is_aside = |file: &PathBuf| {
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        name.starts_with("spool.db.corrupt-") && !name.ends_with("-wal") && !name.ends_with("-shm")
    };
    files.filter(is_aside).collect()
}
