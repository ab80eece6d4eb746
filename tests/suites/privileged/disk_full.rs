//! Another process fills the disk. The agent rejects new metrics, delivers its backlog, and recovers automatically once
//! space is freed. No acknowledged metric is lost (I1, I16).

use std::collections::HashSet;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::Scope;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::faults::small_disk::SmallDisk;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path, run_packetboat};
use tests::points::TestPoints;
use tests::process::ChildProcess;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const DISK_MIB: u64 = 96;
/// A quarter of this size is the reserve.
const SPOOL_LIMITS: &str = "max_size: 64MiB";
const RESERVE_BYTES: u64 = 16 << 20;
const PRODUCERS_PER_PROTOCOL: usize = 3;
const RELOADED_MESSAGE: &str = "topology reloaded";
const LINES_PER_SEND: usize = 20;

#[test]
fn on_a_full_disk_an_agent_rejects_lines_drains_and_recovers() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-full");
    let topology = fixture.write_topology(&spool_settings(&disk));
    fixture.sink.proxy().disconnect();
    let mut agent = fixture.start_agent(&topology);
    let load = RetryingProducers::new();

    std::thread::scope(|scope| {
        let _stop = SetFlagOnDrop(&load.stopped);
        load.start(scope, &fixture);
        poll_until(WAIT_TIMEOUT, "a backlog", || {
            ok_if(load.confirmed_lines() >= 2_000, load.confirmed_lines())
        });

        disk.fill();
        wait_for_full_spool(&agent);

        let backlog = load.confirmed_lines();
        fixture.sink.proxy().restore();
        // The agent may resume ingestion as it drains, so the backlog may never be empty.
        poll_until(WAIT_TIMEOUT, "the backlog", || {
            ok_if(fixture.sink.ledger().distinct_count() >= backlog, backlog)
        });
        assert!(disk.free_bytes() < 2 * RESERVE_BYTES, "{} bytes are free", disk.free_bytes());
        assert!(agent.is_running());

        disk.remove_filler();
        agent.wait_until_ready();
        let before = load.confirmed_lines();
        poll_until(WAIT_TIMEOUT, "more to be taken", || {
            ok_if(load.confirmed_lines() > before + 500, load.confirmed_lines())
        });
    });

    assert_confirmed_lines_arrived(&fixture, &mut agent, &load);
    assert!(agent.log().contains("has free space again"), "the log reports the recovery");
}

/// A sender without receipts never retries. Lines that the agent has already read are stored in the reserved space, and
/// the rest wait in the socket buffer.
#[test]
fn a_sender_without_receipts_loses_nothing_to_a_full_disk() {
    check_sender_without_receipts(2);
}

/// A batch is committed before the end of the flush interval if it is full or another sender is waiting for it.
#[test]
fn full_batches_of_such_a_sender_are_not_lost_either() {
    check_sender_without_receipts(140);
}

fn check_sender_without_receipts(lines_per_write: usize) {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-full-plain");
    let topology = fixture.write_topology(&spool_settings(&disk));
    fixture.sink.proxy().disconnect();
    let agent = fixture.start_agent(&topology);

    let points = TestPoints::bulky("plain", 500, 50_000);
    let mut sent_lines = 0;
    let mut connection = TcpStream::connect(fixture.graphite_address()).unwrap();
    let mut send = || {
        connection
            .write_all(points.lines(sent_lines..sent_lines + lines_per_write).as_bytes())
            .unwrap();
        sent_lines += lines_per_write;
    };

    disk.fill();
    poll_until(WAIT_TIMEOUT, "503 from /readyz", || {
        send();
        ok_if(agent.http_get("/readyz").unwrap().0 == 503, "it is ready")
    });
    send();

    disk.remove_filler();
    fixture.sink.proxy().restore();
    poll_until(WAIT_TIMEOUT, "every line", || {
        let missing = fixture.sink.ledger().compare(&points, 0..sent_lines).missing;
        ok_if(missing.is_empty(), format!("{missing:?} are missing"))
    });
}

/// The other process also consumes the reserve and keeps the disk full, so even confirming a batch can fail.
#[test]
fn an_agent_survives_a_disk_that_another_process_keeps_full() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-kept-full");
    let topology = fixture.write_topology(&spool_settings(&disk));
    fixture.sink.proxy().disconnect();
    let mut agent = fixture.start_agent(&topology);

    let load = RetryingProducers::new();
    let should_stop_filling = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetFlagOnDrop(&load.stopped);
        load.start(scope, &fixture);
        poll_until(WAIT_TIMEOUT, "a backlog", || {
            ok_if(load.confirmed_lines() >= 2_000, load.confirmed_lines())
        });

        let _stop_filling = SetFlagOnDrop(&should_stop_filling);
        let filler = scope.spawn(|| {
            while !should_stop_filling.load(Ordering::SeqCst) {
                disk.fill();
            }
        });
        wait_for_full_spool(&agent);

        fixture.sink.proxy().restore();
        fixture.wait_for_empty_backlog(&agent);
        assert!(agent.is_running());
        assert_eq!(agent.http_get("/readyz").unwrap().0, 503);

        should_stop_filling.store(true, Ordering::SeqCst);
        filler.join().unwrap();
        disk.remove_filler();
        agent.wait_until_ready();
    });

    assert_confirmed_lines_arrived(&fixture, &mut agent, &load);
}

/// The replicas need twice the space of the backlog, and more than the reserve.
#[test]
fn a_move_into_a_ring_waits_for_its_shards_on_a_full_disk() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-full-ring");
    let shards = [&fixture.sink, &MockGraphite::standalone()];
    for shard in shards {
        shard.proxy().go_offline();
    }

    let mut agent = fixture.start_agent(&fixture.write_topology(&spool_settings(&disk)));
    let points = TestPoints::incompressible("ring", 36_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    let [one, other] = shards.map(MockGraphite::address);
    let ring = format!(
        "name: ring, graphite: {{ ring: ['{one}:a', '{other}:b'], replicas: 2, diverse_replicas: false }}"
    );
    let _agent = fixture.start_agent(&fixture.write_topology_with_link(&spool_settings(&disk), &ring));

    disk.fill();
    disk.shrink_filler(4 << 20);
    let mut command = ChildProcess::command(binary_path());
    command
        .args(["spool", "move", "--from", LINK, "--to", "ring", "--dir"])
        .arg(disk.path().join("spool"));
    let log = fixture.scratch().path().join("move.log");
    let _moving = ChildProcess::spawn("spool move", &mut command, &log);
    let wait_for_output = |text: &str| {
        poll_until(4 * WAIT_TIMEOUT, text, || {
            let output = std::fs::read_to_string(&log).unwrap();
            ok_if(output.contains(text), output)
        })
    };

    wait_for_output("the rest will move as the shards drain");

    for shard in shards {
        shard.proxy().restore();
    }
    wait_for_output("done: 36,000 metrics");
    for shard in shards {
        poll_until(WAIT_TIMEOUT, "every line", || {
            ok_if(shard.ledger().distinct_count() == points.count(), shard.ledger().distinct_count())
        });
    }
}

/// Salvage copies a corrupt file into a new one. Only part of the copy fits on a full disk, so each part waits until
/// the link has drained the previous one.
#[test]
fn an_agent_salvages_a_damaged_file_on_a_full_disk() {
    check_salvage(0);
}

/// The disk never fills up, which would evict the held batches anyway.
#[test]
fn held_batches_do_not_stop_a_salvage_on_a_small_disk() {
    check_salvage(RESERVE_BYTES * 3 / 2);
}

fn check_salvage(free_bytes: u64) {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-full-salvage");
    let topology = fixture.write_topology(&spool_settings(&disk));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    // Three times the space that the reserve provides for the copy.
    let points = TestPoints::incompressible("salvage", 30_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    let database = std::fs::File::options()
        .write(true)
        .open(disk.path().join("spool/spool.db"))
        .unwrap();
    database.write_all_at(&[0xa5; 4096], 0).unwrap();
    drop(database);

    disk.fill();
    disk.shrink_filler(free_bytes);
    agent.restart();
    agent.wait_until_healthy();
    assert!(agent.backlog(LINK) > 0);

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    assert_eq!(agent.link_status(LINK)["dropped_corrupt"]["lines"], 0);

    disk.remove_filler();
    agent.wait_until_ready();
    assert!(agent.terminate(WAIT_TIMEOUT).success());
}

/// A clean shutdown removes the write-ahead log. The next start uses the reserve to create a new one.
#[test]
fn an_agent_starts_and_drains_on_a_full_disk() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-full-start");
    let topology = fixture.write_topology(&spool_settings(&disk));
    fixture.sink.proxy().disconnect();
    let mut agent = fixture.start_agent(&topology);

    let points = TestPoints::bulky("start", 500, 5_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    disk.fill();
    agent.restart();
    agent.wait_until_healthy();
    wait_for_full_spool(&agent);

    // The next start finds a write-ahead log, and no reserve.
    agent.kill();
    disk.fill();
    agent.restart();
    agent.wait_until_healthy();

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);

    disk.remove_filler();
    agent.wait_until_ready();
    let more = TestPoints::bulky("more", 500, 5_000);
    send_plaintext(fixture.graphite_address(), &more, more.all()).unwrap();
    fixture.wait_for_empty_backlog(&agent);
    assert!(agent.terminate(WAIT_TIMEOUT).success());
}

/// Without a `max_size`, the limit is half of the free disk space. Space that the spool uses already counts
/// as free.
#[test]
fn a_limit_that_follows_the_disk_does_not_shrink_with_the_backlog() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-limit");
    let topology = fixture.write_topology(&format!("dir: {}", disk.path().join("spool").display()));
    fixture.sink.proxy().disconnect();
    let mut agent = fixture.start_agent(&topology);

    let limit = |agent: &PacketboatProcess| agent.status()["spool"]["limit_bytes"].as_u64().unwrap();
    let initial_limit = limit(&agent);
    assert!((DISK_MIB << 20) / 3 < initial_limit && initial_limit <= (DISK_MIB << 20) / 2, "{initial_limit}");

    let points = TestPoints::incompressible("limit", 15_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    agent.restart();
    agent.wait_until_ready();
    let limit_after_restart = limit(&agent);
    assert!(
        limit_after_restart.abs_diff(initial_limit) < initial_limit / 20,
        "{initial_limit} bytes, after a restart {limit_after_restart}"
    );
}

/// An agent whose link is down, with `points` in its spool.
fn start_agent_with_backlog(fixture: &AgentFixture, spool: &str, points: &TestPoints) -> PacketboatProcess {
    fixture.sink.proxy().go_offline();
    let agent = fixture.start_agent(&fixture.write_topology(spool));
    send_plaintext(fixture.graphite_address(), points, points.all()).unwrap();
    agent
}

fn restore_link_and_wait_for_delivery(
    fixture: &AgentFixture,
    agent: &PacketboatProcess,
    points: &TestPoints,
) {
    fixture.sink.proxy().restore();
    poll_until(WAIT_TIMEOUT, "all metrics", || {
        let missing = fixture.sink.ledger().compare(points, points.all()).missing.len();
        ok_if(missing == 0, missing)
    });
    fixture.wait_for_empty_backlog(agent);
}

/// Sends metrics until the agent detects the full disk, then fills the space released from the reserve.
fn fill_disk_until_detected(agent: &PacketboatProcess, fixture: &AgentFixture, disk: &SmallDisk) {
    let lines = TestPoints::bulky("filling", 500, 200).lines(0..200);
    let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();

    poll_until(WAIT_TIMEOUT, "a full disk", || {
        disk.fill();
        for line in lines.split_inclusive('\n') {
            drop(udp.send_to(line.as_bytes(), fixture.graphite_address()));
        }
        ok_if(agent.status()["spool"]["is_full"] == true && disk.free_bytes() < 1 << 20, disk.free_bytes())
    });
}

/// Changes the link to force a spool write, sends SIGHUP, and waits until the reload completes or the log contains
/// `other_message`.
fn change_link_and_reload(
    agent: &mut PacketboatProcess,
    fixture: &AgentFixture,
    other_message: Option<&str>,
) {
    let earlier_reloads = agent.log().matches(RELOADED_MESSAGE).count();

    let text = std::fs::read_to_string(fixture.scratch().path().join("topology.yaml")).unwrap();
    let plain = "name: sink,";
    let changed = "max_age: 7d, name: sink,";
    assert!(text.contains(plain), "{text}");
    let text = if text.contains(changed) {
        text.replace(changed, plain)
    } else {
        text.replace(plain, changed)
    };
    fixture.scratch().write("topology.yaml", &text);

    agent.signal(Signal::HUP);
    poll_until(WAIT_TIMEOUT, RELOADED_MESSAGE, || {
        let log = agent.log();
        assert!(agent.is_running(), "the reload ended the agent: {log}");

        let has_reloaded = log.matches(RELOADED_MESSAGE).count() > earlier_reloads;
        let has_other_message = other_message.is_some_and(|message| log.contains(message));
        ok_if(has_reloaded || has_other_message, log)
    });
}

#[test]
fn an_agent_reloads_on_a_disk_that_another_process_keeps_full() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-reload");
    let points = TestPoints::bulky("reload", 500, 2_000);
    let mut agent =
        start_agent_with_backlog(&fixture, &format!("dir: {}", disk.path().join("spool").display()), &points);
    let limit = agent.status()["spool"]["limit_bytes"].clone();
    fill_disk_until_detected(&agent, &fixture, &disk);

    let should_stop_filling = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop_filling = SetFlagOnDrop(&should_stop_filling);
        scope.spawn(|| {
            while !should_stop_filling.load(Ordering::SeqCst) {
                disk.fill();
            }
        });

        for _ in 0..20 {
            change_link_and_reload(&mut agent, &fixture, None);
        }
        assert_eq!(agent.status()["spool"]["limit_bytes"], limit);
        restore_link_and_wait_for_delivery(&fixture, &agent, &points);
    });

    disk.remove_filler();
    agent.wait_until_ready();
    assert!(agent.terminate(WAIT_TIMEOUT).success());
}

/// A reader prevents the write-ahead log from being reset, so eventually every spool write fails, as it would on a
/// copy-on-write file system.
#[test]
fn a_reload_that_cannot_write_waits_for_free_space() {
    const WAITS: &str = "the reload is waiting because the spool disk is full";
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-reload-waits");
    let points = TestPoints::bulky("waits", 500, 100);
    let mut agent = start_agent_with_backlog(&fixture, &spool_settings(&disk), &points);

    let reader = rusqlite::Connection::open(disk.path().join("spool/spool.db")).unwrap();
    reader
        .execute_batch("BEGIN; SELECT 1 FROM batch WHERE id = 0")
        .unwrap();
    fill_disk_until_detected(&agent, &fixture, &disk);

    poll_until(WAIT_TIMEOUT, WAITS, || {
        disk.fill();
        change_link_and_reload(&mut agent, &fixture, Some(WAITS));
        ok_if(agent.log().contains(WAITS), "the log has room")
    });

    disk.remove_filler();
    agent.wait_until_ready();
    restore_link_and_wait_for_delivery(&fixture, &agent, &points);
}

/// There is enough space for one block in each page of SQLite's shared memory, but not for all blocks.
#[test]
fn a_start_with_a_few_free_blocks_names_the_full_disk() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-few-blocks");
    let points = TestPoints::bulky("blocks", 500, 100);
    let mut agent = start_agent_with_backlog(&fixture, &spool_settings(&disk), &points);
    assert!(agent.terminate(WAIT_TIMEOUT).success());
    std::fs::remove_file(disk.path().join("spool/spool.reserve")).unwrap();
    disk.fill();

    for starts in 1..=10 {
        disk.shrink_filler(4096);
        agent.restart();
        let status = agent.wait_for_exit(WAIT_TIMEOUT);
        assert_eq!(status.code(), Some(1), "{status} at start {starts}");
    }
    assert_eq!(agent.log().matches("its disk is full").count(), 10, "{}", agent.log());

    disk.shrink_filler(1 << 20);
    agent.restart();
    agent.wait_until_healthy();
    restore_link_and_wait_for_delivery(&fixture, &agent, &points);
}

#[test]
fn an_agent_starts_and_works_without_a_free_inode() {
    let disk = SmallDisk::with_size_mib(64);
    let fixture = AgentFixture::new("disk-inodes");
    let points = TestPoints::bulky("inodes", 500, 500);
    let mut agent = start_agent_with_backlog(&fixture, &spool_settings(&disk), &points);
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    disk.use_up_inodes();
    agent.restart();
    agent.wait_until_ready();
    assert!(agent.log().contains("no free inode"), "{}", agent.log());

    change_link_and_reload(&mut agent, &fixture, None);
    let more = TestPoints::bulky("more", 500, 500);
    send_plaintext(fixture.graphite_address(), &more, more.all()).unwrap();
    restore_link_and_wait_for_delivery(&fixture, &agent, &points);
    restore_link_and_wait_for_delivery(&fixture, &agent, &more);
}

/// The full reserve is 50 MiB, which never fits on this disk.
#[test]
fn an_agent_accepts_metrics_again_once_the_requested_space_is_free() {
    let disk = SmallDisk::with_size_mib(80);
    let fixture = AgentFixture::new("disk-room");
    let points = TestPoints::bulky("room", 500, 500);
    let mut agent =
        start_agent_with_backlog(&fixture, &spool_settings(&disk).replace("64MiB", "200MiB"), &points);
    fill_disk_until_detected(&agent, &fixture, &disk);

    let status = agent.status();
    let mib = status["spool"]["disk_lacks_bytes"]
        .as_u64()
        .unwrap()
        .div_ceil(1 << 20);
    assert!((1..=17).contains(&mib), "{mib} MiB");
    assert!(
        status["problems"]
            .to_string()
            .contains(&format!("free up {mib}.0 MiB to resume")),
        "{status}"
    );

    disk.shrink_filler(mib << 20);
    agent.wait_until_ready();
    let more = TestPoints::bulky("more", 500, 500);
    send_plaintext(fixture.graphite_address(), &more, more.all()).unwrap();
    restore_link_and_wait_for_delivery(&fixture, &agent, &points);
    restore_link_and_wait_for_delivery(&fixture, &agent, &more);
}

#[test]
fn an_agent_that_has_filled_its_disk_accepts_metrics_again_as_it_drains() {
    let disk = SmallDisk::with_size_mib(32);
    let fixture = AgentFixture::new("disk-own");
    fixture.sink.proxy().go_offline();
    let mut agent =
        fixture.start_agent(&fixture.write_topology(&spool_settings(&disk).replace("64MiB", "200MiB")));

    let points = TestPoints::incompressible("own", 40_000);
    let stopped = AtomicBool::new(false);
    let accepted_lines = std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            for first in points.all().step_by(500) {
                if stopped.load(Ordering::SeqCst) {
                    return Some(first);
                }
                // The agent either rejects the last chunk or applies backpressure.
                if send_plaintext(fixture.graphite_address(), &points, first..first + 500).is_err() {
                    return Some(first);
                }
            }
            None
        });

        wait_for_full_spool(&agent);
        stopped.store(true, Ordering::SeqCst);
        fixture.sink.proxy().restore();
        producer.join().unwrap().unwrap()
    });

    fixture.wait_for_empty_backlog(&agent);
    agent.wait_until_ready();
    assert_eq!(fixture.sink.ledger().compare(&points, 0..accepted_lines).missing, [0; 0]);
}

#[test]
fn a_limit_computed_on_a_full_disk_rises_once_space_is_free() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-limit-rises");
    let mut agent = fixture
        .start_agent(&fixture.write_topology(&format!("dir: {}", disk.path().join("spool").display())));
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    disk.fill();
    agent.restart();
    agent.wait_until_healthy();
    disk.remove_filler();

    poll_until(WAIT_TIMEOUT, "a higher limit", || {
        let limit = agent.status()["spool"]["limit_bytes"].as_u64().unwrap();
        ok_if(limit > (DISK_MIB << 20) / 4, limit)
    });
}

#[test]
fn commands_work_on_the_full_or_read_only_disk_of_a_stopped_agent() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-stopped");
    let dir = disk.path().join("spool").display().to_string();
    let mut agent = start_agent_with_backlog(
        &fixture,
        &format!("dir: {dir}, {SPOOL_LIMITS}"),
        &TestPoints::new("stopped", 10, 100),
    );
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    let run = |words: &[&str]| {
        let output = run_packetboat(&[&["spool"], words, &["--dir", &dir]].concat());
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };

    disk.make_read_only();
    assert_eq!(run(&["export"]).matches("stopped.").count(), 100);
    assert!(run(&["discard", "--waiting", "--dry-run"]).contains("to be discarded"), "a dry run only reads");

    disk.make_writable();
    disk.fill();
    assert_eq!(run(&["export"]).matches("stopped.").count(), 100);
    assert!(run(&["discard", "--waiting"]).contains("done: "));
}

/// A snapshot of a running agent includes a write-ahead log. A backup may lack the log's index.
#[test]
fn commands_read_every_kind_of_read_only_snapshot() {
    let disk = SmallDisk::with_size_mib(DISK_MIB);
    let fixture = AgentFixture::new("disk-snapshot");
    let [stopped, running, backup] = ["stopped", "running", "backup"].map(|name| disk.path().join(name));
    let spool = format!("dir: {}, {SPOOL_LIMITS}", stopped.display());
    let mut agent = start_agent_with_backlog(&fixture, &spool, &TestPoints::new("snapshot", 10, 100));

    for (copy, files) in [(&running, &["", "-wal", "-shm"][..]), (&backup, &["", "-wal"])] {
        std::fs::create_dir(copy).unwrap();
        for file in files.iter().map(|suffix| format!("spool.db{suffix}")) {
            std::fs::copy(stopped.join(&file), copy.join(&file)).unwrap();
        }
    }

    assert!(agent.terminate(WAIT_TIMEOUT).success());
    disk.make_read_only();
    for dir in [stopped, running, backup] {
        let run = |words: &[&str]| {
            let output = run_packetboat(&[words, &["--dir", dir.to_str().unwrap()]].concat());
            assert!(output.status.success(), "{dir:?}: {output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        assert_eq!(run(&["spool", "export"]).matches("snapshot.").count(), 100, "{dir:?}");
        assert!(run(&["spool", "status"]).contains(LINK));
        assert!(run(&["spool", "verify"]).contains("no errors"));
        assert!(run(&["outages"]).contains("Packetboat dropped no metrics"));
    }
}

#[test]
fn a_collector_keeps_strict_order_although_single_commits_fail() {
    assert_keeps_strict_order(&[], &["collect: { from: a, fresh_first: false }"], 500);
}

#[test]
fn pushed_batches_keep_strict_order_although_single_commits_fail() {
    assert_keeps_strict_order(&["forward: { to: b, fresh_first: false }"], &[], 1);
}

/// Agent `b` receives the backlog of agent `a`, and some of its writes fail with `ENOSPC`. Each fsync takes `sync_ms`.
/// On a slow disk, later batches queue behind the failing commit, and the spool checks for free space before reading
/// them.
fn assert_keeps_strict_order(sender_settings: &[&str], receiver_settings: &[&str], sync_ms: u32) {
    const FULL: &str = "inject=pwrite64:error=ENOSPC:when=200..1400+300";
    let sync_delay = format!("inject=fdatasync:delay_enter={sync_ms}000");
    let deployment = Deployment::new("in-order", &["a", "b"]);
    let points = TestPoints::new("ordered", 1000, 200_000);
    let topology = deployment
        .topology()
        .agent("a", sender_settings)
        .agent("b", receiver_settings)
        .write();

    let mut sender = deployment.start_agent("a", &topology);
    send_plaintext(deployment.node("a").graphite_address(), &points, points.all()).unwrap();
    // After a start, all batches are in one lane.
    assert!(sender.terminate(WAIT_TIMEOUT).success());
    sender.restart();
    sender.wait_until_ready();

    let trace = deployment.path("trace").display().to_string();
    let calls = "trace=pwrite64,fdatasync";
    let strace =
        ["strace", "-D", "-f", "--seccomp-bpf", "-o", &trace, "-e", calls, "-e", FULL, "-e", &sync_delay];
    let receiver = deployment.spawn_agent("b", &topology, &strace);
    wait_for_empty_backlog(&sender, sender.status()["spool"]["links"][0]["name"].as_str().unwrap());

    assert!(receiver.log().contains("disk is full"), "{}", receiver.log());
    let export =
        run_packetboat(&["spool", "export", "--waiting", "--dir", deployment.path("b").to_str().unwrap()]);
    assert!(export.stdout == points.lines(points.all()).as_bytes(), "the order has changed");
}

fn spool_settings(disk: &SmallDisk) -> String {
    format!("dir: {}, {SPOOL_LIMITS}", disk.path().join("spool").display())
}

fn wait_for_full_spool(agent: &PacketboatProcess) {
    poll_until(WAIT_TIMEOUT, "503 from /readyz", || {
        let (status, body) = agent.http_get("/readyz").unwrap();
        ok_if(status == 503 && agent.status()["spool"]["is_full"] == true, body)
    });
}

/// Checks that all confirmed lines have arrived, and are unchanged.
fn assert_confirmed_lines_arrived(
    fixture: &AgentFixture,
    agent: &mut PacketboatProcess,
    load: &RetryingProducers,
) {
    fixture.wait_for_empty_backlog(agent);

    let comparison = fixture
        .sink
        .ledger()
        .compare(&load.points, 0..load.next_line.load(Ordering::SeqCst));
    let confirmed_lines: HashSet<usize> = load
        .confirmed_ranges
        .lock()
        .unwrap()
        .iter()
        .cloned()
        .flatten()
        .collect();
    let lost_lines: Vec<&usize> = comparison
        .missing
        .iter()
        .filter(|number| confirmed_lines.contains(number))
        .collect();
    assert_eq!(lost_lines, [&0; 0], "no receipted line is lost");
    assert_eq!(comparison.altered, [0; 0]);
    assert_eq!((comparison.unexpected, fixture.sink.ledger().malformed_lines()), (0, Vec::new()));

    assert!(agent.terminate(WAIT_TIMEOUT).success());
}

/// Realistic producers, which send parts sequentially and retry each part until it is confirmed.
struct RetryingProducers {
    points: TestPoints,
    next_line: AtomicUsize,
    stopped: AtomicBool,
    confirmed_ranges: Mutex<Vec<Range<usize>>>,
}

impl RetryingProducers {
    fn new() -> Self {
        Self {
            points: TestPoints::bulky("full", 500, 1_000_000),
            next_line: AtomicUsize::new(0),
            stopped: AtomicBool::new(false),
            confirmed_ranges: Mutex::default(),
        }
    }

    fn start<'scope>(&'scope self, scope: &'scope Scope<'scope, '_>, fixture: &'scope AgentFixture) {
        for _ in 0..PRODUCERS_PER_PROTOCOL {
            scope.spawn(|| {
                let mut session = None;
                self.produce(|part| self.send_over_stomp(&mut session, fixture, part));
            });
            scope.spawn(|| {
                self.produce(|part| send_plaintext(fixture.graphite_address(), &self.points, part))
            });
        }
    }

    fn produce(&self, mut send: impl FnMut(Range<usize>) -> io::Result<()>) {
        while !self.stopped.load(Ordering::SeqCst) {
            let first = self.next_line.fetch_add(LINES_PER_SEND, Ordering::SeqCst);
            let part = first..first + LINES_PER_SEND;
            while send(part.clone()).is_err() {
                if self.stopped.load(Ordering::SeqCst) {
                    return;
                }
            }
            self.confirmed_ranges.lock().unwrap().push(part);
        }
    }

    fn send_over_stomp(
        &self,
        session: &mut Option<StompConnection>,
        fixture: &AgentFixture,
        part: Range<usize>,
    ) -> io::Result<()> {
        let mut connection = match session.take() {
            Some(connection) => connection,
            None => StompConnection::connect(fixture.stomp_address(), &[])?,
        };
        connection.send(QUEUE, self.points.lines(part).as_bytes())?;
        *session = Some(connection);
        Ok(())
    }

    /// Number of confirmed lines.
    fn confirmed_lines(&self) -> usize {
        self.confirmed_ranges.lock().unwrap().iter().map(Range::len).sum()
    }
}

/// Sets the flag on drop, so that the threads watching it exit whether the test passes or fails.
struct SetFlagOnDrop<'a>(&'a AtomicBool);

impl Drop for SetFlagOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}
