//! Runs random operations on a nearly full spool and disk, and checks the promises of the space budget after each step.

use std::fmt::Write as _;

use fastrand::Rng;
use tempfile::TempDir;

use super::change::{assert_consistent, command_for_link};
use super::hold::with_hold;
use super::*;
use crate::file::small_disk;

const KIB: u64 = 1024;
const MAX_SPOOL_BYTES: u64 = 2048 * KIB;
const SERIES_COUNT: usize = 200;
/// Lines per batch: tiny, typical and full.
const BATCH_LINES: [usize; 3] = [10, 150, 1000];
/// New metrics go to `a`, and in some spools to `b` as well. The two shards of the ring get only what is moved to them.
const LINKS_YAML: &str = "forward: [{ to: a }, { to: b }, { graphite: { ring: [x:1, y:1], replicas: 2 } }]";
/// The content that may stay uncompacted: less than one segment for each of the five possible sets of links.
const MAX_UNCOMPACTED_BYTES: u64 = 5 * 256 * KIB;

#[derive(Debug, Clone, Copy)]
enum NextHopResponse {
    Accept,
    Reject,
    AcceptOneLine,
}

/// The number of lines that each kind of limit has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DroppedLineCounts {
    spool_limit: i64,
    link_limit: i64,
}

struct SpaceModel {
    spool: Option<Spool>,
    dir: TempDir,
    random: Rng,
    generated_lines: usize,
    /// The lowest usage since the limit was lowered, as long as that is above the limit.
    inherited_bytes: u64,
}

impl SpaceModel {
    fn new(seed: u64, adjust: impl FnOnce(SpoolConfig) -> SpoolConfig) -> Self {
        small_disk::SIZE.set(None);
        let dir = tempfile::tempdir().unwrap();

        let mut config = SpoolConfig {
            max_size_bytes: Some(MAX_SPOOL_BYTES),
            ..links::config_from_topology(dir.path(), "", LINKS_YAML)
        };
        for link in &mut config.links {
            link.fresh_first = false;
        }
        config.link_sets = (0..4)
            .map(|link| LinkSet { queue: 0, links: vec![LinkIndex(link)] })
            .collect();

        let spool = Spool::open(adjust(config), WallTime(0)).unwrap();
        Self {
            spool: Some(spool),
            dir,
            random: Rng::with_seed(seed),
            generated_lines: 0,
            inherited_bytes: 0,
        }
    }

    fn spool(&mut self) -> &mut Spool {
        self.spool.as_mut().unwrap()
    }

    fn query_number(&mut self, sql: &str) -> u64 {
        self.spool().store.db.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// The pages in use, read independently of the budget.
    fn used_bytes(&mut self) -> u64 {
        self.query_number(
            "SELECT (page_count - freelist_count) * 4096 FROM pragma_page_count, pragma_freelist_count",
        )
    }

    fn sum_lines(&mut self, select: impl Fn(&SpoolLinkReport) -> BatchTotals) -> i64 {
        self.spool()
            .report()
            .unwrap()
            .links
            .iter()
            .map(|link| select(link).lines)
            .sum()
    }

    fn dropped_lines(&mut self) -> DroppedLineCounts {
        DroppedLineCounts {
            spool_limit: self.sum_lines(|link| link.dropped(DropReason::SpoolLimit)),
            link_limit: self.sum_lines(|link| link.dropped(DropReason::LinkLimit)),
        }
    }

    /// Runs `operation` and the background work that follows, and checks the invariants.
    fn run_and_check<T>(&mut self, operation: impl FnOnce(&mut Spool) -> T) -> T {
        let drops_before = self.dropped_lines();

        let result = operation(self.spool());
        run_background_work(self.spool());

        self.assert_drops_were_necessary(drops_before);
        self.assert_within_size_limit();
        self.assert_fits_on_disk();
        result
    }

    fn assert_drops_were_necessary(&mut self, drops_before: DroppedLineCounts) {
        let drops = self.dropped_lines();

        if drops != drops_before && !self.spool().store.space.is_disk_full() {
            let sql = "SELECT coalesce(sum(raw_bytes), 0) FROM batch WHERE block IS NULL
                       AND id IN (SELECT batch FROM delivery WHERE state <> 1)";
            assert!(self.query_number(sql) < MAX_UNCOMPACTED_BYTES, "compaction could have made space");
        }

        if drops.spool_limit > drops_before.spool_limit {
            let used_bytes = self.used_bytes();
            let limits = self.spool().store.space.budget.limits;
            assert_eq!(limits.when_full, OverflowPolicy::DropOldest);
            assert_eq!(self.sum_lines(|link| link.held), 0, "eviction could have made space");
            assert!(
                used_bytes + 96 * KIB > limits.full_at_bytes,
                "too much was dropped: {used_bytes} bytes remain"
            );
        }

        if drops.link_limit > drops_before.link_limit {
            let backlog_bytes = self.spool().store.backlog_bytes(LinkIndex(1)).unwrap();
            if let Some(limit_bytes) = self.spool().store.config.links[1].max_size_bytes {
                assert!(backlog_bytes + 32 * KIB > limit_bytes, "{backlog_bytes} bytes remain");
            }
        }
    }

    /// A spool whose limit was lowered may exceed the limit, but must not grow.
    fn assert_within_size_limit(&mut self) {
        let used_bytes = self.used_bytes();
        let limits = self.spool().store.space.budget.limits;
        self.inherited_bytes = self.inherited_bytes.min(used_bytes + limits.headroom_bytes());

        let bound = self.inherited_bytes.max(limits.max_size_bytes) + limits.max_size_bytes / 8;
        assert!(used_bytes <= bound, "{used_bytes} bytes in use: {:?}", self.spool().store.space.budget);
    }

    fn assert_fits_on_disk(&mut self) {
        let Some(disk_bytes) = small_disk::SIZE.get() else {
            return;
        };

        let reserve_bytes =
            std::fs::metadata(self.dir.path().join("spool.reserve")).map_or(0, |file| file.len());
        let used_bytes = small_disk::used_bytes(self.dir.path()) - reserve_bytes;
        assert!(
            used_bytes <= disk_bytes,
            "{used_bytes} of {disk_bytes} bytes used, without the reserve: {:?}",
            self.spool().store.space.budget
        );
    }

    /// A batch of counters that are reported every ten seconds.
    fn generate_batch(&mut self, lines: usize) -> SealedBatch {
        let mut text = String::new();
        for line in self.generated_lines..self.generated_lines + lines {
            let series = line % SERIES_COUNT;
            let round = line / SERIES_COUNT;
            let value = series * 7_777_777_777_777 + round * 100_000_000 + self.random.usize(..100_000_000);
            let timestamp = 1_700_000_000 + 10 * round;
            writeln!(text, "web{}.if{}.octets {value} {timestamp}", series / 9, series % 9).unwrap();
        }

        self.generated_lines += lines;
        raw_batch(&text).seal(0)
    }

    /// Commits 3,000 lines as the spool thread would. Returns false if the spool applies backpressure.
    fn ingest(&mut self, batch_lines: usize) -> bool {
        if !self.spool().store.space.is_full() {
            let preallocation = self.spool().store.space.preallocate_growth();
            if preallocation.is_err() {
                self.run_and_check(|spool| spool.store.space.enter_disk_full_mode(&spool.store.db));
            }
        }
        if self.spool().store.space.is_full() {
            return false;
        }

        let batches: Vec<_> = (0..3000 / batch_lines)
            .map(|_| self.generate_batch(batch_lines))
            .collect();
        self.run_and_check(|spool| append_in_one_commit(spool, batches));
        true
    }

    /// Ingests until the spool blocks or drops.
    fn fill_spool(&mut self, batch_lines: usize) {
        let drops_before = self.dropped_lines().spool_limit;
        while self.ingest(batch_lines) {
            if self.dropped_lines().spool_limit != drops_before {
                break;
            }
        }
    }

    /// Sends some of the backlog of `link`. Returns false if it has none.
    fn deliver(&mut self, link: usize, response: NextHopResponse) -> bool {
        self.run_and_check(|spool| {
            let has_backlog = spool.store.backlog.links[link]
                .leases
                .has_leasable_batch(Lane::Backlog);
            for lease in spool.lease(LinkIndex(link), Lane::Backlog, 512 * 1024).unwrap() {
                let mut lines = Vec::new();
                lease.batch.append_lines(&mut lines).unwrap();
                let first_line_end = memchr::memchr(b'\n', &lines).unwrap() + 1;
                let other_lines = lines.split_off(first_line_end).into();

                let reason = "no".to_owned();
                let outcome = match response {
                    NextHopResponse::Accept => DeliveryOutcome::Delivered,
                    NextHopResponse::Reject => DeliveryOutcome::SetAside(reason),
                    NextHopResponse::AcceptOneLine => {
                        DeliveryOutcome::PartiallyAccepted { rejected_lines: other_lines, reason }
                    }
                };
                finish_lease(spool, LinkIndex(link), lease.first, &outcome);
            }
            has_backlog
        })
    }

    /// Runs a command until it is done or has to wait. Returns whether it is done.
    fn run_command(&mut self, change: SpoolChange) -> bool {
        println!("{}", change.action);
        let mut progress = self.spool().begin_change(change).unwrap();
        while self.run_and_check(|spool| spool.apply_change_slice(&mut progress, WallTime(0)).unwrap()) {}
        progress
            .into_affected_batches()
            .is_ok_and(|summaries| summaries.iter().all(|summary| !summary.is_unfinished))
    }

    fn move_backlog_to(&mut self, target: &str) -> bool {
        self.run_command(command_for_link("a", SpoolChangeAction::MoveTo(target.to_owned())))
    }

    fn reload(&mut self, max_size_bytes: u64) {
        self.inherited_bytes = self.used_bytes() + self.spool().store.space.budget.limits.headroom_bytes();
        let config = SpoolConfig {
            max_size_bytes: Some(max_size_bytes),
            ..self.spool().store.config.clone()
        };
        self.run_and_check(|spool| spool.reconfigure(config, &[]).unwrap());
    }

    /// Another program takes all but `free_bytes` of the disk.
    fn fill_disk(&mut self, free_bytes: u64) {
        if small_disk::SIZE.get().is_none() {
            let used_bytes = small_disk::used_bytes(self.dir.path());
            small_disk::SIZE.set(Some(used_bytes + free_bytes));
        }
    }

    fn tick(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.run_and_check(|spool| spool.tick(clock_at(0), || false).unwrap());
        }
    }

    fn run_random_operation(&mut self) {
        let mut random = self.random.fork();
        let batch_lines = random.choice(BATCH_LINES).unwrap();
        let times = random.usize(1..20);
        let mut deliver = |link, response| {
            for _ in 0..times {
                self.deliver(link, response);
            }
        };

        match random.u8(..20) {
            0..3 => deliver(0, NextHopResponse::Accept),
            3..5 => deliver(random.usize(1..4), NextHopResponse::Accept),
            5 => deliver(0, NextHopResponse::Reject),
            6 => deliver(0, NextHopResponse::AcceptOneLine),
            7..9 => {
                for _ in 0..times {
                    self.ingest(batch_lines);
                }
            }
            9 => self.fill_spool(batch_lines),
            10 => self.tick(times),
            11 => {
                let pattern = if random.bool() { Some("web1*.**") } else { None };
                self.run_command(replay_space::replay_all_command(pattern));
            }
            12 => _ = self.move_backlog_to("graphite"),
            13 => _ = self.move_backlog_to("b"),
            14 => _ = self.run_command(command_for_link("a", SpoolChangeAction::RetrySetAside)),
            15 => _ = self.run_command(command_for_link("b", SpoolChangeAction::Discard)),
            16 => self.reload(random.u64(MAX_SPOOL_BYTES / 4 * 3..=MAX_SPOOL_BYTES)),
            17 => self.fill_disk(random.u64(..256 * KIB)),
            18 => {
                small_disk::SIZE.set(None);
                self.tick(1);
            }
            _ => {
                let config = self.spool.take().unwrap().store.config.clone();
                self.spool = Some(Spool::open(config, WallTime(0)).unwrap());
            }
        }
    }

    /// Drains `a` through the ring, which needs the most space, and all other links directly.
    fn drain(mut self) {
        // A replay stays with its link.
        let link = self.spool().store.backlog.links[0].id;
        self.spool().store.replays.cancel(link);

        loop {
            let is_moved = self.move_backlog_to("graphite");

            let mut had_backlog = false;
            for link in 1..4 {
                had_backlog |= self.deliver(link, NextHopResponse::Accept);
            }
            if !had_backlog {
                assert!(is_moved, "the move is stuck: {:?}", self.spool().store.space.budget);
                break;
            }
        }

        assert_eq!(self.sum_lines(|link| link.backlog.plus(link.set_aside)), 0);
        assert_consistent(self.dir.path());
    }
}

fn with_drop_oldest(config: SpoolConfig) -> SpoolConfig {
    SpoolConfig { when_full: OverflowPolicy::DropOldest, ..config }
}

/// The low bits of the seed select the configuration.
fn run_with_seed(seed: u64) {
    println!("seed {seed}");
    let drops_oldest = seed & 1 == 0;
    let holds_batches = seed & 2 == 0;
    let sends_to_both_links = seed & 4 != 0;
    let has_link_limit = seed & 8 != 0;

    let mut model = SpaceModel::new(seed, |mut config| {
        if sends_to_both_links {
            config.link_sets[0].links.push(LinkIndex(1));
        }
        if has_link_limit {
            config.links[1].max_size_bytes = Some(MAX_SPOOL_BYTES / 2);
        }
        if drops_oldest {
            config = with_drop_oldest(config);
        }
        if holds_batches {
            config = with_hold(config);
        }
        config
    });

    let batch_lines = model.random.choice(BATCH_LINES).unwrap();
    model.fill_spool(batch_lines);
    for _ in 0..25 {
        model.run_random_operation();
    }
    model.drain();
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn random_operations_keep_the_budget() {
    if let Ok(seed) = std::env::var("PACKETBOAT_SEED") {
        run_with_seed(seed.parse().unwrap());
        return;
    }

    for seed in 0..test_support::scaled_cases(16) {
        run_with_seed(seed.into());
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_lower_limit_drops_about_what_an_inspection_predicts() {
    let mut model = SpaceModel::new(0, |config| SpoolConfig {
        max_size_bytes: Some(1 << 32),
        ..with_drop_oldest(config)
    });
    while model.used_bytes() < MAX_SPOOL_BYTES / 8 * 5 {
        model.ingest(10);
        model.spool().compact_all();
    }

    let usage = ReadOnlySpool::open_in_owner_process(model.dir.path())
        .unwrap()
        .usage()
        .unwrap();
    let limits = SpoolLimits::with_max_size(MAX_SPOOL_BYTES / 2, OverflowPolicy::DropOldest);
    let prediction =
        model.generated_lines as u64 * limits.excess_bytes(usage) / limits.unevictable_bytes(usage);

    model.reload(MAX_SPOOL_BYTES / 2);
    let fresh_batch = model.generate_batch(1);
    model.run_and_check(|spool| ingest(spool, &fresh_batch));

    let dropped_lines = model.dropped_lines().spool_limit.unsigned_abs();
    assert!(
        dropped_lines.abs_diff(prediction) < prediction / 5,
        "{dropped_lines} dropped, {prediction} predicted"
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_move_into_a_ring_drains_a_full_disk_without_using_up_the_reserve() {
    let mut model =
        SpaceModel::new(0, |config| SpoolConfig { max_size_bytes: Some(4 * MAX_SPOOL_BYTES), ..config });
    for _ in 0..60 {
        model.ingest(1000);
    }
    model.tick(12);
    model.fill_disk(0);

    assert!(!model.move_backlog_to("graphite"), "the move waits for the shards");
    model.drain();
}

#[test]
fn held_batches_are_compacted_like_a_backlog() {
    let [backlog, held] = [false, true].map(|is_delivered| {
        let mut model = SpaceModel::new(0, with_hold);
        for _ in 0..6 {
            model.ingest(1000);
            if is_delivered {
                while model.deliver(0, NextHopResponse::Accept) {}
            }
        }
        model.tick(12);
        model.query_number("SELECT count(*) FROM batch WHERE block IS NOT NULL")
    });

    assert_eq!([backlog, held], [18; 2]);
}
