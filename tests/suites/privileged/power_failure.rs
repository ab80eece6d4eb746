//! An agent's disk loses power or temporarily fails writes. No acknowledged line is lost (I1, I17).
//!
//! The seed reproduces the injected faults, but the scheduler still decides which lines share a commit.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use fastrand::Rng;
use rusqlite::{Connection, OpenFlags};
use tests::clients::load::StompLoadGenerator;
use tests::clients::stomp::StompConnection;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::faults::faulty_disk::{DiskImage, FailingWrites, FaultyDisk, FileSystemKind, WriteCacheLoss};
use tests::faults::proxy::FaultProxy;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::{TestPoints, now_seconds};
use tests::wait::{ok_if, poll_until};
use tests::{seeded_rng, short_or_full};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const FILE_SYSTEMS: [FileSystemKind; 3] = [FileSystemKind::Ext4, FileSystemKind::Xfs, FileSystemKind::Btrfs];
const WRITE_LOSS_MODES: [WriteCacheLoss; 3] =
    [WriteCacheLoss::None, WriteCacheLoss::Half, WriteCacheLoss::All];
const PAGE_CACHE_LOSSES: [PageCacheLoss; 2] = [PageCacheLoss::PowerCut, PageCacheLoss::Unmount];
const POWER_CUTS_PER_DISK: usize = 12;
/// This spool has a 2 MiB write-ahead log, and is large enough for all lines of a test.
const SPOOL_LIMITS: &str = "max_size: 32MiB";
/// Enough lines to trigger a checkpoint.
const LINES_PER_CHECKPOINT: usize = 3_000;

#[test]
fn no_receipted_line_is_missing_after_power_cuts() {
    let mut random = seeded_rng();
    for file_system in FILE_SYSTEMS.repeat(short_or_full(1, 30)) {
        let mut site = FaultyDiskSite::new(file_system);
        for round in 0..POWER_CUTS_PER_DISK {
            cut_power_under_load(&mut site, round, &mut random);
        }
        site.drain_and_assert_no_loss();
    }
}

fn cut_power_under_load(site: &mut FaultyDiskSite, round: usize, random: &mut Rng) {
    let forget = WRITE_LOSS_MODES[round % WRITE_LOSS_MODES.len()];
    // In half of the rounds the backlog grows. In the others the link drains it.
    if round % 4 < 2 {
        site.next_hop.link.disconnect();
    } else {
        site.next_hop.link.restore();
    }

    // Some power cuts happen during startup, which creates the spool or recovers its log. The rest happen under load.
    let cuts_during_startup = round.is_multiple_of(5);
    if cuts_during_startup {
        site.disk
            .image
            .cut_power_after(random.u64(..20), forget, random.u64(..));
    }
    let mut agent = site.start_agent();
    if !cuts_during_startup {
        site.disk
            .image
            .cut_power_after(random.u64(..60), forget, random.u64(..));
    }

    site.send(LINES_PER_CHECKPOINT / 2);
    // The load may have ended before that flush.
    site.disk.image.cut_power(forget, random.u64(..));
    agent.kill();
    site.disk.remount();
}

/// While each iteration waits for its power cut, only compaction writes to the disk. The last power cut happens while
/// the compacted backlog is draining.
#[test]
fn no_receipted_line_is_missing_after_power_cuts_while_compacting() {
    let mut random = seeded_rng();
    for file_system in short_or_full(vec![random.choice(FILE_SYSTEMS).unwrap()], FILE_SYSTEMS.repeat(5)) {
        let mut site = FaultyDiskSite::new(file_system);
        // Use few series, so that a block of this small spool holds several samples for each long name.
        site.points = TestPoints::bulky("power", 100, site.points.count());
        site.next_hop.link.disconnect();

        for (round, forget) in WRITE_LOSS_MODES.into_iter().enumerate() {
            let mut agent = site.start_agent();
            assert!(site.send(3 * LINES_PER_CHECKPOINT));
            if round == WRITE_LOSS_MODES.len() - 1 {
                poll_until(WAIT_TIMEOUT, "a packed backlog", || {
                    let spool = &agent.status()["spool"];
                    let bytes = |amount: &serde_json::Value| amount["bytes"].as_i64().unwrap();
                    let backlog_bytes = bytes(&spool["links"][0]["backlog"]);
                    let accepted_bytes = bytes(&spool["accepted"]);
                    ok_if(backlog_bytes < accepted_bytes / 4 * 3, spool.clone())
                });
                site.next_hop.link.restore();
            }

            site.disk
                .image
                .cut_power_after(random.u64(1..6), forget, random.u64(..));
            poll_until(WAIT_TIMEOUT, "the power cut", || ok_if(!site.disk.image.has_power(), "power"));
            agent.kill();
            site.disk.remount();
        }
        site.drain_and_assert_no_loss();
    }
}

/// Each round counts into its own series (I33). The last power cuts happen while the results are being written.
#[test]
fn every_receipted_point_is_aggregated_once_after_power_cuts() {
    let mut random = seeded_rng();
    let mut site = FaultyDiskSite::new(FileSystemKind::Ext4);
    site.aggregates =
        "{ match: 'in.*', every: 1h, wait: 1h, outputs: { count: out.$1 }, keep_inputs: false }";
    site.next_hop.link.disconnect();
    let timestamp = now_seconds();

    let mut receipt_counts = Vec::new();
    for (round, forget) in WRITE_LOSS_MODES.into_iter().enumerate() {
        let mut agent = site.start_agent();
        let mut session = StompConnection::connect(site.fixture.stomp_address(), &[]).unwrap();
        site.disk
            .image
            .cut_power_after(random.u64(50..300), forget, random.u64(..));

        let line = format!("in.{round} 1 {timestamp}\n");
        receipt_counts.push(
            (0..1000)
                .take_while(|_| session.send(QUEUE, line.as_bytes()).is_ok())
                .count(),
        );
        agent.kill();
        site.disk.remount();
    }

    let mut agent = site.start_agent();
    let drain = run_packetboat(&["drain", "--dir", site.spool_dir().to_str().unwrap(), "--timeout=1ms"]);
    assert!(String::from_utf8_lossy(&drain.stdout).contains("persists across restarts"), "{drain:?}");
    agent.kill();

    // A draining agent without the aggregate closes the bucket at once. Each attempt gets a little further.
    site.aggregates = "";
    for flushes in (0..).step_by(2) {
        site.disk
            .image
            .cut_power_after(flushes, WriteCacheLoss::Half, random.u64(..));
        let mut agent = site.start_agent();
        let is_written = poll_until(WAIT_TIMEOUT, "the results or the power cut", || {
            match agent.http_get("/status.json") {
                Ok((_, json)) if json.replace(' ', "").contains("\"open_bucket_points\":0") => Ok(true),
                _ if !site.disk.image.has_power() => Ok(false),
                _ => Err("open buckets"),
            }
        });
        site.disk.image.cut_power(WriteCacheLoss::All, random.u64(..));
        agent.kill();
        site.disk.remount();
        if is_written {
            break;
        }
    }

    let export = run_packetboat(&["spool", "export", "--dir", site.spool_dir().to_str().unwrap()]);
    let results = String::from_utf8(export.stdout).unwrap();
    assert_eq!(results.lines().count(), receipt_counts.len(), "{results}");
    for (result, receipts) in results.lines().zip(receipt_counts) {
        // The last point may have been committed without a receipt.
        let count = result.split(' ').nth(1).unwrap().parse().unwrap();
        assert!((receipts..=receipts + 1).contains(&count), "{result} after {receipts} receipts");
    }
}

/// Linux marks pages as clean after a failed fsync, so the next start reads log content that is not on disk.
#[test]
fn receipts_after_a_failed_write_to_the_log_are_true() {
    assert_no_loss_after_failed_writes(&PAGE_CACHE_LOSSES, |site| {
        fail_wal_writes(site);
        None
    });
}

/// The reader builds SQLite's index of the log from the page cache, and it blocks every checkpoint.
#[test]
fn receipts_after_a_failed_write_are_true_beside_a_reader() {
    assert_no_loss_after_failed_writes(
        short_or_full(&[PageCacheLoss::PowerCut], &PAGE_CACHE_LOSSES),
        |site| {
            fail_wal_writes(site);
            Some(site.open_spool_reader())
        },
    );
}

/// With an active reader, a checkpoint copies only part of the log and skips the fsync. The next checkpoint's fsync
/// fails for that part, and SQLite would not copy it again. The reader preserves SQLite's checkpoint position across
/// the restart.
#[test]
fn receipts_after_a_failed_write_to_the_database_are_true() {
    assert_no_loss_after_failed_writes(
        short_or_full(&[PageCacheLoss::Unmount], &PAGE_CACHE_LOSSES),
        |site| {
            let (agent, reader) = fail_a_checkpoint(site);
            send_until_agent_exits(site, agent);
            Some(reader)
        },
    );
}

/// An idle agent truncates a long write-ahead log. If that fails, the agent closes the file, and SQLite would normally
/// delete the log on close.
#[test]
fn a_failed_write_of_an_idle_agent_loses_nothing() {
    assert_no_loss_after_failed_writes(
        short_or_full(&[PageCacheLoss::PowerCut], &PAGE_CACHE_LOSSES),
        |site| {
            let (mut agent, reader) = fail_a_checkpoint(site);
            drop(reader);
            assert_eq!(agent.wait_for_exit(WAIT_TIMEOUT).code(), Some(1));
            None
        },
    );
}

/// The event that discards the page cache.
#[derive(Debug, Clone, Copy)]
enum PageCacheLoss {
    PowerCut,
    /// The disk keeps every write that it has accepted.
    Unmount,
}

/// Runs `fail`, which may return an open reader, on each file system. Then restarts the agent as systemd would, sends
/// more lines, and discards the page cache.
fn assert_no_loss_after_failed_writes(
    endings: &[PageCacheLoss],
    fail: impl Fn(&mut FaultyDiskSite) -> Option<Connection>,
) {
    let mut random = seeded_rng();
    for file_system in FILE_SYSTEMS.repeat(short_or_full(1, 10)) {
        for ending in endings {
            println!("{ending:?}");
            let mut site = FaultyDiskSite::new(file_system);
            site.next_hop.link.disconnect();
            let reader = fail(&mut site);

            site.disk.image.restore();
            let mut agent = site.start_agent();
            assert!(site.send(random.usize(100..300)));

            if let PageCacheLoss::PowerCut = ending {
                site.disk
                    .image
                    .cut_power(random.choice(WRITE_LOSS_MODES).unwrap(), random.u64(..));
            }
            agent.kill();
            drop(reader);
            site.disk.remount();

            site.drain_and_assert_no_loss();
        }
    }
}

fn fail_wal_writes(site: &mut FaultyDiskSite) {
    let agent = site.start_agent();
    assert!(site.send(200));
    site.disk.image.fail_writes(FailingWrites::Batches, u64::MAX);
    send_until_agent_exits(site, agent);

    // systemd restarts the agent while the disk is still failing.
    let mut agent = site.spawn_agent();
    poll_until(WAIT_TIMEOUT, "the end of the start", || {
        ok_if(!agent.is_running() || agent.http_get("/readyz").is_ok(), "nothing")
    });
}

/// Returns the agent, whose next checkpoint fails, and a reader that has ended its transaction.
fn fail_a_checkpoint(site: &mut FaultyDiskSite) -> (PacketboatProcess, Connection) {
    let agent = site.start_agent();
    assert!(site.send(200));
    let reader = site.open_spool_reader();
    assert!(site.send(2 * LINES_PER_CHECKPOINT));

    site.disk.image.fail_writes(FailingWrites::DatabasePages, 1);
    reader.execute_batch("COMMIT").unwrap();
    (agent, reader)
}

fn send_until_agent_exits(site: &mut FaultyDiskSite, mut agent: PacketboatProcess) {
    site.has_ignored_error = site.send(LINES_PER_CHECKPOINT);
    assert_ne!(site.disk.image.failed_writes(), 0);
    if !site.has_ignored_error {
        assert_eq!(agent.wait_for_exit(WAIT_TIMEOUT).code(), Some(1));
        assert!(agent.log().contains("check its disk and the kernel log"), "{}", agent.log());
    }
}

/// A control test. Without it, a simulated disk that never loses data would pass every test.
#[test]
fn a_power_cut_loses_a_file_without_an_fsync() {
    for file_system in FILE_SYSTEMS {
        let disk = FaultyDisk::new(file_system);
        let write = |name| {
            let mut file = File::create(disk.path().join(name))?;
            file.write_all(b"some text")?;
            files::durable_file::fsync(&file)
        };
        write("synced").unwrap();
        files::durable_file::fsync(&File::open(disk.path()).unwrap()).unwrap();

        disk.image.cut_power_after(0, WriteCacheLoss::All, 0);
        assert!(write("unsynced").is_err(), "{file_system:?}");
        disk.remount();

        let read = |name| fs::read_to_string(disk.path().join(name)).unwrap_or_default();
        assert_eq!([read("synced"), read("unsynced")], ["some text", ""], "{file_system:?}");
    }
}

#[test]
fn a_power_cut_forgets_none_half_or_all_of_the_unflushed_blocks() {
    const BLOCK_BYTES: usize = 4096;
    let image = DiskImage::zero_filled();
    let file = File::options().read(true).write(true).open(image.path()).unwrap();

    for (forget, expected) in WRITE_LOSS_MODES.into_iter().zip([0..=0, 30..=70, 100..=100]) {
        let mut blocks = vec![b'o'; 100 * BLOCK_BYTES];
        image.cut_power_after(1, forget, 7);
        file.write_all_at(&blocks, 0).unwrap();
        files::durable_file::fsync(&file).unwrap();

        blocks.fill(b'n');
        file.write_all_at(&blocks, 0).unwrap();
        assert!(image.has_power());
        assert!(files::durable_file::fsync(&file).is_err());
        assert!(!image.has_power());

        image.restore();
        file.read_exact_at(&mut blocks, 0).unwrap();
        let old_blocks = blocks.chunks(BLOCK_BYTES).filter(|block| block[0] == b'o').count();
        assert!(expected.contains(&old_blocks), "{forget:?}: {old_blocks}");
    }
}

/// A second agent on a healthy disk. It confirms immediately, so power cuts also interrupt delete transactions.
struct NextHopAgent {
    link: FaultProxy,
    agent: PacketboatProcess,
    fixture: AgentFixture,
}

impl NextHopAgent {
    fn start() -> Self {
        let fixture = AgentFixture::new("power-cut-next-hop");
        let topology =
            fixture.write_topology(&format!("dir: {}, {SPOOL_LIMITS}", fixture.spool_dir().display()));
        // With the same name as the sender, it would treat every batch as a routing loop.
        fs::write(&topology, fs::read_to_string(&topology).unwrap().replace("  edge:", "  next:")).unwrap();
        let agent =
            PacketboatProcess::start_agent("next", &topology, fixture.http_address(), fixture.scratch());
        Self {
            link: FaultProxy::new(fixture.stomp_address()),
            agent,
            fixture,
        }
    }
}

/// The environment of an agent whose spool is on a faulty disk. Tracks which lines were acknowledged.
struct FaultyDiskSite {
    disk: FaultyDisk,
    fixture: AgentFixture,
    next_hop: NextHopAgent,
    points: TestPoints,
    sent_lines: usize,
    acknowledged_lines: HashSet<usize>,
    /// Whether the agent kept sending receipts after a failed write. `check` reports any resulting loss first.
    has_ignored_error: bool,
    /// The items in the agent's `aggregates`.
    aggregates: &'static str,
}

impl FaultyDiskSite {
    fn new(file_system: FileSystemKind) -> Self {
        println!("{file_system:?}");
        let disk = FaultyDisk::new(file_system);
        let fixture = AgentFixture::new("power-cut");
        let points = TestPoints::bulky("power", 500, POWER_CUTS_PER_DISK * LINES_PER_CHECKPOINT);
        Self {
            disk,
            fixture,
            next_hop: NextHopAgent::start(),
            points,
            sent_lines: 0,
            acknowledged_lines: HashSet::new(),
            has_ignored_error: false,
            aggregates: "",
        }
    }

    /// The agent has to create all of these directories.
    fn spool_dir(&self) -> PathBuf {
        self.disk.path().join("lib/packetboat/edge")
    }

    fn spawn_agent(&self) -> PacketboatProcess {
        let spool = format!("dir: {}, {SPOOL_LIMITS}", self.spool_dir().display());
        let topology = self
            .fixture
            .write_topology_with_link(&spool, &format!("name: {LINK}, to: next"));
        let brokers =
            format!("brokers: {{ next: {{ urls: [\"stomp://{}\"] }} }}\n", self.next_hop.link.address());
        let aggregates = format!("    aggregates: [{}]\n", self.aggregates);
        fs::write(&topology, fs::read_to_string(&topology).unwrap() + &aggregates + &brokers).unwrap();

        self.fixture.spawn_agent(&topology, &[])
    }

    /// Starts the agent, and waits until it is ready or the power is off.
    fn start_agent(&self) -> PacketboatProcess {
        let mut agent = self.spawn_agent();
        poll_until(WAIT_TIMEOUT, "a ready agent", || {
            let is_running = agent.is_running();
            if !self.disk.image.has_power() {
                return Ok(());
            }
            assert!(is_running, "the agent does not start");

            let response = agent.http_get("/readyz");
            ok_if(matches!(response, Ok((200, _))), format!("{response:?}"))
        });
        agent
    }

    /// Another program that reads the spool, in an open transaction.
    fn open_spool_reader(&self) -> Connection {
        let database = self.spool_dir().join("spool.db");
        let reader = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        reader
            .execute_batch("BEGIN; SELECT 1 FROM batch WHERE id = 0")
            .unwrap();
        reader
    }

    /// Sends new lines until the session breaks. Returns whether all have a receipt.
    fn send(&mut self, lines: usize) -> bool {
        let load = StompLoadGenerator { destination: QUEUE.to_owned(), lines_per_send: 20, window: 3 };
        let session = StompConnection::connect(self.fixture.stomp_address(), &[]);
        let numbers = self.sent_lines..self.sent_lines + lines;
        let receipts = load.run(session, &self.points, numbers, &AtomicUsize::new(0));

        let receipted = receipts.numbers().count();
        self.sent_lines += lines.min(receipted + load.window * load.lines_per_send);
        self.acknowledged_lines.extend(receipts.numbers());
        receipted == lines
    }

    /// Drains the spool. Every acknowledged line must arrive, and the agent must have found no corruption.
    fn drain_and_assert_no_loss(self) {
        self.next_hop.link.restore();
        let mut agent = self.start_agent();
        self.fixture.wait_for_empty_backlog(&agent);

        let ledger = self.next_hop.fixture.sink.ledger();
        let comparison = poll_until(WAIT_TIMEOUT, "every receipted line", || {
            let has_sent_all = self.next_hop.agent.backlog(LINK) == 0;
            let comparison = ledger.compare(&self.points, 0..self.sent_lines);
            let lost = comparison
                .missing
                .iter()
                .filter(|number| self.acknowledged_lines.contains(number))
                .count();
            assert!(
                lost == 0 || !has_sent_all,
                "{lost} of {} receipted lines are lost",
                self.acknowledged_lines.len()
            );
            ok_if(lost == 0, lost).map(|()| comparison)
        });

        println!("{} receipted lines arrived", self.acknowledged_lines.len());
        assert!(!self.has_ignored_error, "no receipt follows an I/O error");
        assert!(!self.acknowledged_lines.is_empty());
        assert_eq!(
            (comparison.altered, comparison.unexpected, ledger.malformed_lines()),
            (Vec::new(), 0, Vec::new())
        );

        assert!(agent.terminate(WAIT_TIMEOUT).success());
        assert!(!agent.log().contains(".corrupt-"), "{}", agent.log());

        let checks =
            [(&["spool", "verify"][..], "no errors"), (&["outages"], "Packetboat dropped no metrics")];
        for (args, expected_text) in checks {
            let output = run_packetboat(&[args, &["--dir", self.spool_dir().to_str().unwrap()]].concat());
            assert!(String::from_utf8_lossy(&output.stdout).contains(expected_text), "{output:?}");
        }
    }
}
