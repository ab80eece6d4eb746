//! An agent's disk loses power or temporarily fails writes. No acknowledged line is lost (I1, I17).
//!
//! The seed reproduces the injected faults, but the scheduler still decides which lines share a commit.

#![expect(clippy::print_stdout, reason = "the numbers of a run are worth reading when it passes, too")]

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use fastrand::Rng;
use rusqlite::{Connection, OpenFlags};
use tests::clients::load::StompLoad;
use tests::clients::stomp::Stomp;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::faults::faulty_disk::{Failing, FaultyDisk, FileSystem, Forget, Image};
use tests::faults::proxy::Proxy;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::wait::{until, when};
use tests::{seeded, short_or_full};

const LIMIT: Duration = Duration::from_secs(60);
const FILE_SYSTEMS: [FileSystem; 3] = [FileSystem::Ext4, FileSystem::Xfs, FileSystem::Btrfs];
const FORGETS: [Forget; 3] = [Forget::None, Forget::Half, Forget::All];
const ENDINGS: [Ending; 2] = [Ending::PowerCut, Ending::Unmount];
const CUTS_OF_A_DISK: usize = 12;
/// This spool has a 2 MiB write-ahead log, and is large enough for all lines of a test.
const SPOOL: &str = "max_size: 32MiB";
/// Enough lines to trigger a checkpoint.
const LINES_OF_A_LOG: usize = 3_000;

#[test]
fn no_receipted_line_is_missing_after_power_cuts() {
    let mut random = seeded();
    for file_system in FILE_SYSTEMS.repeat(short_or_full(1, 30)) {
        let mut site = Site::on(file_system);
        for round in 0..CUTS_OF_A_DISK {
            cut_under_load(&mut site, round, &mut random);
        }
        site.check();
    }
}

fn cut_under_load(site: &mut Site, round: usize, random: &mut Rng) {
    let forget = FORGETS[round % FORGETS.len()];
    // In half of the rounds the backlog grows. In the others the link drains it.
    if round % 4 < 2 {
        site.next_hop.link.cut();
    } else {
        site.next_hop.link.restore();
    }

    // Some power cuts happen during startup, which creates the spool or recovers its log. The rest happen under load.
    let cuts_during_startup = round.is_multiple_of(5);
    if cuts_during_startup {
        site.disk.image.cut_power_after(random.u64(..20), forget, random.u64(..));
    }
    let mut agent = site.start();
    if !cuts_during_startup {
        site.disk.image.cut_power_after(random.u64(..60), forget, random.u64(..));
    }

    site.send(LINES_OF_A_LOG / 2);
    // The load may have ended before that flush.
    site.disk.image.cut_power(forget, random.u64(..));
    agent.kill();
    site.disk.mount_again();
}

/// While each iteration waits for its power cut, only compaction writes to the disk. The last power cut happens while
/// the compacted backlog is draining.
#[test]
fn no_receipted_line_is_missing_after_power_cuts_while_packing() {
    let mut random = seeded();
    for file_system in short_or_full(vec![random.choice(FILE_SYSTEMS).unwrap()], FILE_SYSTEMS.repeat(5)) {
        let mut site = Site::on(file_system);
        // Use few series, so that a block of this small spool holds several samples for each long name.
        site.points = Points::bulky("power", 100, site.points.count());
        site.next_hop.link.cut();

        for (round, forget) in FORGETS.into_iter().enumerate() {
            let mut agent = site.start();
            assert!(site.send(3 * LINES_OF_A_LOG));
            if round == FORGETS.len() - 1 {
                until(LIMIT, "a packed backlog", || {
                    let spool = &agent.status()["spool"];
                    let bytes = |amount: &serde_json::Value| amount["bytes"].as_i64().unwrap();
                    let backlog_bytes = bytes(&spool["links"][0]["backlog"]);
                    let accepted_bytes = bytes(&spool["accepted"]);
                    when(backlog_bytes < accepted_bytes / 4 * 3, spool.clone())
                });
                site.next_hop.link.restore();
            }

            site.disk.image.cut_power_after(random.u64(1..6), forget, random.u64(..));
            until(LIMIT, "the power cut", || when(!site.disk.image.has_power(), "power"));
            agent.kill();
            site.disk.mount_again();
        }
        site.check();
    }
}

/// Linux marks pages as clean after a failed fsync, so the next start reads log content that is not on disk.
#[test]
fn receipts_after_a_failed_write_to_the_log_are_true() {
    after_failed_writes(&ENDINGS, |site| {
        fail_the_log(site);
        None
    });
}

/// The reader builds SQLite's index of the log from the page cache, and it blocks every checkpoint.
#[test]
fn receipts_after_a_failed_write_are_true_beside_a_reader() {
    after_failed_writes(short_or_full(&[Ending::PowerCut], &ENDINGS), |site| {
        fail_the_log(site);
        Some(site.reader())
    });
}

/// With an active reader, a checkpoint copies only part of the log and skips the fsync. The next checkpoint's fsync
/// fails for that part, and SQLite would not copy it again. The reader preserves SQLite's checkpoint position across
/// the restart.
#[test]
fn receipts_after_a_failed_write_to_the_database_are_true() {
    after_failed_writes(short_or_full(&[Ending::Unmount], &ENDINGS), |site| {
        let (agent, reader) = fail_a_checkpoint(site);
        send_until_the_agent_ends(site, agent);
        Some(reader)
    });
}

/// An idle agent truncates a long write-ahead log. If that fails, the agent closes the file, and SQLite would normally
/// delete the log on close.
#[test]
fn a_failed_write_of_an_idle_agent_loses_nothing() {
    after_failed_writes(short_or_full(&[Ending::PowerCut], &ENDINGS), |site| {
        let (mut agent, reader) = fail_a_checkpoint(site);
        drop(reader);
        assert_eq!(agent.wait(LIMIT).code(), Some(1));
        None
    });
}

/// The event that discards the page cache.
#[derive(Debug, Clone, Copy)]
enum Ending {
    PowerCut,
    /// The disk keeps every write that it has accepted.
    Unmount,
}

/// Runs `fail`, which may return an open reader, on each file system. Then restarts the agent as systemd would, sends
/// more lines, and discards the page cache.
fn after_failed_writes(endings: &[Ending], fail: impl Fn(&mut Site) -> Option<Connection>) {
    let mut random = seeded();
    for file_system in FILE_SYSTEMS.repeat(short_or_full(1, 10)) {
        for ending in endings {
            println!("{ending:?}");
            let mut site = Site::on(file_system);
            site.next_hop.link.cut();
            let reader = fail(&mut site);

            site.disk.image.restore();
            let mut agent = site.start();
            assert!(site.send(random.usize(100..300)));

            if let Ending::PowerCut = ending {
                site.disk.image.cut_power(random.choice(FORGETS).unwrap(), random.u64(..));
            }
            agent.kill();
            drop(reader);
            site.disk.mount_again();

            site.check();
        }
    }
}

fn fail_the_log(site: &mut Site) {
    let agent = site.start();
    assert!(site.send(200));
    site.disk.image.fail(Failing::Batches, u64::MAX);
    send_until_the_agent_ends(site, agent);

    // systemd restarts the agent while the disk is still failing.
    let mut agent = site.launch();
    until(LIMIT, "the end of the start", || {
        when(!agent.is_running() || agent.get("/readyz").is_ok(), "nothing")
    });
}

/// Returns the agent, whose next checkpoint fails, and a reader that has ended its transaction.
fn fail_a_checkpoint(site: &mut Site) -> (Packetboat, Connection) {
    let agent = site.start();
    assert!(site.send(200));
    let reader = site.reader();
    assert!(site.send(2 * LINES_OF_A_LOG));

    site.disk.image.fail(Failing::DatabasePages, 1);
    reader.execute_batch("COMMIT").unwrap();
    (agent, reader)
}

fn send_until_the_agent_ends(site: &mut Site, mut agent: Packetboat) {
    site.has_ignored_error = site.send(LINES_OF_A_LOG);
    assert_ne!(site.disk.image.failed_writes(), 0);
    if !site.has_ignored_error {
        assert_eq!(agent.wait(LIMIT).code(), Some(1));
        assert!(agent.log().contains("check its disk and the kernel log"), "{}", agent.log());
    }
}

/// A control test. Without it, a simulated disk that never loses data would pass every test.
#[test]
fn a_power_cut_loses_a_file_without_an_fsync() {
    for file_system in FILE_SYSTEMS {
        let disk = FaultyDisk::with(file_system);
        let write = |name| {
            let mut file = File::create(disk.path().join(name))?;
            file.write_all(b"some text")?;
            spool::fsync(&file)
        };
        write("synced").unwrap();
        spool::fsync(&File::open(disk.path()).unwrap()).unwrap();

        disk.image.cut_power_after(0, Forget::All, 0);
        assert!(write("unsynced").is_err(), "{file_system:?}");
        disk.mount_again();

        let read = |name| fs::read_to_string(disk.path().join(name)).unwrap_or_default();
        assert_eq!([read("synced"), read("unsynced")], ["some text", ""], "{file_system:?}");
    }
}

#[test]
fn a_power_cut_forgets_none_half_or_all_of_the_unflushed_blocks() {
    const BLOCK_BYTES: usize = 4096;
    let image = Image::of_zeros();
    let file = File::options().read(true).write(true).open(image.path()).unwrap();

    for (forget, expected) in FORGETS.into_iter().zip([0..=0, 30..=70, 100..=100]) {
        let mut blocks = vec![b'o'; 100 * BLOCK_BYTES];
        image.cut_power_after(1, forget, 7);
        file.write_all_at(&blocks, 0).unwrap();
        spool::fsync(&file).unwrap();

        blocks.fill(b'n');
        file.write_all_at(&blocks, 0).unwrap();
        assert!(image.has_power());
        assert!(spool::fsync(&file).is_err());
        assert!(!image.has_power());

        image.restore();
        file.read_exact_at(&mut blocks, 0).unwrap();
        let old_blocks = blocks.chunks(BLOCK_BYTES).filter(|block| block[0] == b'o').count();
        assert!(expected.contains(&old_blocks), "{forget:?}: {old_blocks}");
    }
}

/// A second agent on a healthy disk. It confirms immediately, so power cuts also interrupt delete transactions.
struct NextHop {
    link: Proxy,
    agent: Packetboat,
    fixture: AgentFixture,
}

impl NextHop {
    fn start() -> Self {
        let fixture = AgentFixture::new("power-cut-next-hop");
        let topology = fixture.topology(&format!("dir: {}, {SPOOL}", fixture.spool().display()));
        // With the same name as the sender, it would treat every batch as a routing loop.
        fs::write(&topology, fs::read_to_string(&topology).unwrap().replace("  edge:", "  next:")).unwrap();
        let agent = Packetboat::agent("next", &topology, fixture.http(), fixture.scratch());
        Self { link: Proxy::before(fixture.stomp()), agent, fixture }
    }
}

/// The environment of an agent whose spool is on a faulty disk. Tracks which lines were acknowledged.
struct Site {
    disk: FaultyDisk,
    fixture: AgentFixture,
    next_hop: NextHop,
    points: Points,
    sent: usize,
    receipted: HashSet<usize>,
    /// Whether the agent kept sending receipts after a failed write. `check` reports any resulting loss first.
    has_ignored_error: bool,
}

impl Site {
    fn on(file_system: FileSystem) -> Self {
        println!("{file_system:?}");
        let disk = FaultyDisk::with(file_system);
        let fixture = AgentFixture::new("power-cut");
        let points = Points::bulky("power", 500, CUTS_OF_A_DISK * LINES_OF_A_LOG);
        Self {
            disk,
            fixture,
            next_hop: NextHop::start(),
            points,
            sent: 0,
            receipted: HashSet::new(),
            has_ignored_error: false,
        }
    }

    /// The agent has to create all of these directories.
    fn spool(&self) -> PathBuf {
        self.disk.path().join("lib/packetboat/edge")
    }

    fn launch(&self) -> Packetboat {
        let spool = format!("dir: {}, {SPOOL}", self.spool().display());
        let topology = self.fixture.topology_with(&spool, &format!("name: {LINK}, to: next"));
        let brokers =
            format!("brokers: {{ next: {{ urls: [\"stomp://{}\"] }} }}\n", self.next_hop.link.address());
        fs::write(&topology, fs::read_to_string(&topology).unwrap() + &brokers).unwrap();

        self.fixture.start(&topology, &[])
    }

    /// Starts the agent, and waits until it is ready or the power is off.
    fn start(&self) -> Packetboat {
        let mut agent = self.launch();
        until(LIMIT, "a ready agent", || {
            let is_running = agent.is_running();
            if !self.disk.image.has_power() {
                return Ok(());
            }
            assert!(is_running, "the agent does not start");

            let response = agent.get("/readyz");
            when(matches!(response, Ok((200, _))), format!("{response:?}"))
        });
        agent
    }

    /// Another program that reads the spool, in an open transaction.
    fn reader(&self) -> Connection {
        let database = self.spool().join("spool.db");
        let reader = Connection::open_with_flags(database, OpenFlags::SQLITE_OPEN_READ_ONLY).unwrap();
        reader.execute_batch("BEGIN; SELECT 1 FROM batch WHERE id = 0").unwrap();
        reader
    }

    /// Sends new lines until the session breaks. Returns whether all have a receipt.
    fn send(&mut self, lines: usize) -> bool {
        let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 20, window: 3 };
        let session = Stomp::connect(self.fixture.stomp(), &[]);
        let numbers = self.sent..self.sent + lines;
        let receipts = load.run(session, &self.points, numbers, &AtomicUsize::new(0));

        let receipted = receipts.numbers().count();
        self.sent += lines.min(receipted + load.window * load.lines_per_send);
        self.receipted.extend(receipts.numbers());
        receipted == lines
    }

    /// Drains the spool. Every acknowledged line must arrive, and the agent must have found no corruption.
    fn check(self) {
        self.next_hop.link.restore();
        let mut agent = self.start();
        self.fixture.drained(&agent);

        let ledger = self.next_hop.fixture.sink.ledger();
        let comparison = until(LIMIT, "every receipted line", || {
            let has_sent_all = self.next_hop.agent.backlog(LINK) == 0;
            let comparison = ledger.compare(&self.points, 0..self.sent);
            let lost = comparison.missing.iter().filter(|number| self.receipted.contains(number)).count();
            assert!(
                lost == 0 || !has_sent_all,
                "{lost} of {} receipted lines are lost",
                self.receipted.len()
            );
            when(lost == 0, lost).map(|()| comparison)
        });

        println!("{} receipted lines arrived", self.receipted.len());
        assert!(!self.has_ignored_error, "no receipt follows an I/O error");
        assert!(!self.receipted.is_empty());
        assert_eq!((comparison.altered, comparison.strangers, ledger.bad()), (Vec::new(), 0, Vec::new()));

        assert!(agent.terminate(LIMIT).success());
        assert!(!agent.log().contains(".corrupt-"), "{}", agent.log());

        let checks =
            [(&["spool", "verify"][..], "no errors"), (&["outages"], "Packetboat dropped no metrics")];
        for (args, expected_text) in checks {
            let output = command(&[args, &["--dir", self.spool().to_str().unwrap()]].concat());
            assert!(String::from_utf8_lossy(&output.stdout).contains(expected_text), "{output:?}");
        }
    }
}
