//! A spool file is corrupted while the agent is running or stopped. The agent sets the file aside, salvages the
//! readable batches, and reports the corruption (I5, I18, I29).

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(30);
const PAGE_BYTES: u64 = 4096;
/// More lines than SQLite keeps in memory.
const LINES: usize = 15_000;
/// Number of lines in a batch, which spans about a dozen consecutive pages.
const LINES_OF_A_BATCH: usize = 70;

#[test]
fn commands_reach_an_agent_whose_directory_was_moved_away() {
    let fixture = AgentFixture::new("moved-away");
    let dir = fixture.spool().display().to_string();
    let _agent = fixture.agent(&fixture.topology(&format!("dir: {dir}")));
    let has_file = |file| fixture.spool().join(file).exists();
    assert!(has_file("control.sock"), "a ready agent has its socket");

    fs::rename(&dir, format!("{dir}.old")).unwrap();
    for file in ["spool.lock", "spool.db", "control.sock"] {
        until(LIMIT, file, || when(has_file(file), "missing"));
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn damage_under_a_running_agent_loses_only_the_damaged_batches() {
    let fixture = AgentFixture::new("corrupt-running");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology);
    let points = Points::bulky("corrupt", 500, LINES);
    fill_uncompacted(&fixture, &mut agent, &points);

    damage(&fixture, 1000..1008);
    fixture.sink.proxy().restore();
    fixture.drained(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    let missing = comparison.missing.len();
    let duplicates = comparison.duplicates;
    assert!((1..=3 * LINES_OF_A_BATCH).contains(&missing), "{missing} are missing");
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.strangers, 0);
    assert_eq!(duplicates, 0, "leased batches are not leased again");
    check_counters(&agent, missing);
    check_that_the_agent_recovered(&fixture, &mut agent);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn damage_before_a_start_loses_only_the_damaged_batches() {
    // The agent detects corrupt bodies while the link drains, and corruption in the first pages when it opens the file.
    for (name, pages, lost_lines) in
        [("corrupt-bodies", 1000..1008, 1..=3 * LINES_OF_A_BATCH), ("corrupt-roots", 2..8, 0..=0)]
    {
        let fixture = AgentFixture::new(name);
        let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
        fixture.sink.proxy().leave();
        let mut agent = fixture.agent(&topology);
        let points = Points::bulky("corrupt", 500, LINES);
        fill_uncompacted(&fixture, &mut agent, &points);
        assert!(agent.terminate(LIMIT).success());

        damage(&fixture, pages);
        fixture.sink.proxy().restore();
        agent.restart();
        agent.ready();
        fixture.drained(&agent);

        let comparison = fixture.sink.ledger().compare(&points, points.all());
        assert!(lost_lines.contains(&comparison.missing.len()), "{}", comparison.missing.len());
        assert_eq!(comparison.altered.len(), 0);
        assert_eq!(comparison.strangers, 0);
        check_that_the_agent_recovered(&fixture, &mut agent);
    }
}

/// SQLite detects no error in the file. The second batch is set aside, as a released version would have left it after
/// finding it corrupt.
#[test]
fn a_batch_with_damaged_bytes_is_a_loss_and_no_fault_of_the_next_hop() {
    let fixture = AgentFixture::new("corrupt-batch");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology);
    let points = Points::new("damaged", 100, 500);
    for batch in 0..5 {
        plaintext(fixture.graphite(), &points, batch * 100..(batch + 1) * 100).unwrap();
    }
    assert!(agent.terminate(LIMIT).success());

    let damage = "
        UPDATE body SET bytes = zeroblob(length(bytes)) WHERE id IN (2, 4);
        UPDATE delivery SET state = 1, reason = 'checksum' WHERE batch = 2;
        INSERT INTO tally SELECT link, origin, 'aside', 1, batch.lines, stored_bytes
            FROM tally, batch WHERE reason = 'backlog' AND id = 2;
        UPDATE tally SET (batches, lines, bytes) =
            (SELECT count(*), sum(lines), sum(stored_bytes) FROM batch WHERE id <> 2) WHERE reason = 'backlog';";
    let database = rusqlite::Connection::open(fixture.spool().join("spool.db")).unwrap();
    database.execute_batch(damage).unwrap();
    let lost_lines: usize =
        database.query_row("SELECT sum(lines) FROM batch WHERE id IN (2, 4)", [], |row| row.get(0)).unwrap();
    drop(database);

    fixture.sink.proxy().restore();
    agent.restart();
    agent.ready();
    fixture.drained(&agent);
    until(LIMIT, "both losses", || {
        let link = agent.link_status(LINK);
        when(link["dropped_corrupt"]["lines"] == lost_lines && link["aside"]["lines"] == 0, link)
    });
    assert_eq!(fixture.sink.ledger().distinct(), points.count() - lost_lines);
    check_counters(&agent, lost_lines);

    for name in ["outages", "status"] {
        until(LIMIT, name, || {
            let output =
                String::from_utf8(command(&[name, "--url", &fixture.http().to_string()]).stdout).unwrap();
            when(output.contains("spool file corrupt") && !output.contains("set aside"), output)
        });
    }

    let run = |name| command(&[name, "-t", topology.to_str().unwrap()]);
    let audit = run("audit");
    let drain = run("drain");
    assert!(String::from_utf8_lossy(&audit.stdout).contains("2 dropped"), "{audit:?}");
    assert!(audit.status.success() && drain.status.success(), "{audit:?} {drain:?}");
    assert!(set_aside(&fixture).is_empty(), "the file stays in use");
}

/// Both the counters and the batch rows are destroyed, so nothing records which batches were lost.
#[test]
#[ignore = "slow; tests/run includes it"]
fn heavy_damage_under_a_running_agent_is_listed_as_a_loss() {
    let fixture = AgentFixture::new("corrupt-heavy");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology);
    let points = Points::bulky("heavy", 500, LINES);
    fill_uncompacted(&fixture, &mut agent, &points);

    damage(&fixture, 0..1500);
    fixture.sink.proxy().restore();
    until(LIMIT, "the end of the salvage", || when(agent.log().contains("was corrupt"), agent.log()));

    let run_command =
        |name| String::from_utf8(command(&[name, "--url", &fixture.http().to_string()]).stdout).unwrap();
    for output in ["outages", "status"].map(run_command) {
        assert!(output.contains("spool file corrupt"), "{output}");
    }

    check_that_the_agent_recovered(&fixture, &mut agent);
    assert!(fixture.sink.ledger().distinct() > LINES / 4, "the batches behind the damage arrive");
}

/// The agent copies the file in slices and records its progress after each one. The test corrupts the first page, which
/// holds the schema and identifies the file as a spool.
#[test]
fn a_repeatedly_killed_salvage_loses_no_batches() {
    let fixture = AgentFixture::new("corrupt-killed");
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology);
    let points = Points::bulky("killed", 500, short_or_full(LINES, 20 * LINES));
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    assert!(agent.terminate(LIMIT).success());

    damage(&fixture, 0..1);
    for round in 0..short_or_full(5, 50) {
        agent.restart();
        if round > 0 {
            // The agent may be at any point of the replacement or of the copy.
            until(LIMIT, "a file that is set aside", || when(set_aside(&fixture).len() == 1, round));
        }
        agent.kill();
    }

    agent.restart();
    agent.ready();
    fixture.sink.proxy().restore();
    fixture.drained(&agent);

    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.strangers, 0);
    check_counters(&agent, 0);
    check_that_the_agent_recovered(&fixture, &mut agent);
}

/// Checks that accepted = delivered + dropped + set aside after draining (I3). A leased batch is in memory, so if its
/// pages are corrupted, it may count as dropped and still arrive.
fn check_counters(agent: &Packetboat, missing: usize) {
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
fn fill_uncompacted(fixture: &AgentFixture, agent: &mut Packetboat, points: &Points) {
    const PART: usize = LINES / 10;
    for first in points.all().step_by(PART) {
        plaintext(fixture.graphite(), points, first..first + PART).unwrap();
        assert!(agent.terminate(LIMIT).success());
        agent.restart();
        agent.ready();
    }
}

/// Overwrites these pages of the spool's file, counted from zero.
fn damage(fixture: &AgentFixture, pages: std::ops::Range<u64>) {
    let file = fs::File::options().write(true).open(fixture.spool().join("spool.db")).unwrap();
    assert!(file.metadata().unwrap().len() > pages.end * PAGE_BYTES, "the file has fewer pages");
    for page in pages {
        file.write_all_at(&[0xa5; 4096], page * PAGE_BYTES).unwrap();
    }
}

fn check_that_the_agent_recovered(fixture: &AgentFixture, agent: &mut Packetboat) {
    let mut session = Stomp::connect(fixture.stomp(), &[]).unwrap();
    session.send(QUEUE, b"after.the.damage 1 1700000000").unwrap();
    fixture.drained(agent);
    assert_eq!(fixture.sink.ledger().times("after.the.damage", 1_700_000_000), 1);

    let corrupt_files = set_aside(fixture);
    assert_eq!(corrupt_files.len(), 1, "{corrupt_files:?}");

    let log = agent.log();
    let name = corrupt_files[0].display().to_string();
    let line = log.lines().find(|line| line.contains("was corrupt")).unwrap_or_else(|| panic!("{log}"));
    assert!(line.contains("ERROR") && line.contains(&name) && line.contains("lines="), "{line}");
    assert!(agent.terminate(LIMIT).success());
}

/// The spool files that were set aside, without their write-ahead logs.
fn set_aside(fixture: &AgentFixture) -> Vec<PathBuf> {
    let files = fs::read_dir(fixture.spool()).unwrap().map(|file| file.unwrap().path());
    let is_aside = |file: &PathBuf| {
        let name = file.file_name().unwrap().to_string_lossy().into_owned();
        name.starts_with("spool.db.corrupt-") && !name.ends_with("-wal") && !name.ends_with("-shm")
    };
    files.filter(is_aside).collect()
}
