//! Deterministic simulation testing: runs the spool, the pump and the sinks for hours of virtual time from one seed.
//!
//! The seed generates a [`Scenario`]: the traffic, receiver, network path, settings and injected faults. Production
//! code runs on tokio's paused clock over a simulated [`network`]. Each run asserts:
//!
//! - No line with a receipt is lost, and the counters balance (I2, I3).
//! - After the last fault, a backlog drains at 80% or more of the bottleneck rate.
//! - Without faults, Graphite reads at most 1.05 copies per line. One seed in thirty may exceed this by up to
//!   [`REPEATED_MAX`] lines.
//! - Strict ordering holds where it is configured, except with `confirm: kernel` (I27).
//! - Graphite has every line older than its watermark, and the watermark of an idle mesh lags by less than 90 s (I30).
//! - A link that is making progress is never reported as down or stalled (I6).
//!
//! A failure prints its seed. `PACKETBOAT_SEED=N cargo test simulation::seeds::part_0` reproduces it with logging.
//!
//! [`brokered`] simulates the reference deployment, with several sites, a broker and competing consumers.

mod brokered;
mod graphite;
mod links;
mod mesh;
mod network;
mod remote_write;
mod scenario;

use std::fmt;
use std::time::Duration;

use forwarder::{LinkState, Wall};
use tokio::time::{Instant, sleep};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use self::graphite::Ledger;
use self::mesh::Mesh;
use self::network::World;
use self::scenario::{Episode, Scenario};
use crate::delivery::watermark::LATE_AFTER;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The size of each line. The metric name contains the line number.
const LINE_BYTES: usize = 64;

/// Occasionally an acknowledgement arrives just when a proxy or a timeout would close the connection. Its lines must be
/// resent, and in a short run they exceed 5%.
const REPEATED_MAX: usize = 8192;

/// One run of a scenario.
struct Run<'a> {
    scenario: &'a Scenario,
    world: World,
    mesh: Mesh,
    /// The lines that the spool has committed.
    accepted: usize,
    /// The value of `accepted` over time.
    accepted_by: Vec<(Wall, usize)>,
    /// When the last fault has ended, or will end.
    healed_at: Option<Instant>,
    /// From this time on, every link that is making progress must be up.
    calm_at: Instant,
    began: Instant,
}

/// The result of a run.
#[derive(Debug, PartialEq)]
struct Outcome {
    lasted: Duration,
    lines_read: usize,
    /// Whether Graphite has read more than 1.05 copies of a line without a fault.
    is_wasteful: bool,
    dials: u64,
    /// Whether the first link delivered fewer stored bytes than the spool accepted, which indicates compaction.
    has_shrunk: bool,
}

/// Runs `simulation` on a paused clock.
fn in_virtual_time<T>(seed: u64, simulation: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    // Seed the reconnect jitter.
    fastrand::seed(seed);
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let _log = std::env::var_os("PACKETBOAT_SEED").map(|_| log_in_virtual_time());
        simulation.await
    })
}

/// The seeds for one of the smaller simulations, which gets a twentieth of `PACKETBOAT_SEEDS`.
fn some_seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().unwrap());
    let count = number("PACKETBOAT_SEEDS").map_or(crate::cases::scaled(60).into(), |all| all / 20);
    number("PACKETBOAT_SEED").map_or(0..count, |seed| seed..seed + 1)
}

/// Runs `scenario`, and panics if an assertion fails.
fn simulate(scenario: &Scenario) -> Outcome {
    in_virtual_time(scenario.seed, async {
        let world = World::start(scenario);
        let mesh = Mesh::start(scenario, &world);
        let began = Instant::now();
        let mut run = Run {
            scenario,
            world,
            mesh,
            accepted: 0,
            accepted_by: Vec::new(),
            healed_at: None,
            calm_at: began + SECOND * 5,
            began,
        };
        for episode in &scenario.episodes {
            run.play(episode).await;
        }
        run.check_lines().await;
        let repeated = if scenario.has_faults() { 0 } else { run.world.ledger(Ledger::beyond_allowance) };
        assert!(repeated <= REPEATED_MAX, "{repeated} lines beyond 1.05 copies");
        Outcome {
            lasted: run.began.elapsed(),
            lines_read: run.world.ledger(|it| it.read),
            is_wasteful: repeated > 0,
            dials: run.world.dials(),
            has_shrunk: run.mesh.has_shrunk().await,
        }
    })
}

fn log_in_virtual_time() -> DefaultGuard {
    struct Since(Instant);
    impl FormatTime for Since {
        fn format_time(&self, into: &mut Writer<'_>) -> fmt::Result {
            write!(into, "{:9.3}", self.0.elapsed().as_secs_f64())
        }
    }
    let log =
        tracing_subscriber::fmt().with_test_writer().with_ansi(false).with_max_level(tracing::Level::DEBUG);
    tracing::subscriber::set_default(log.with_timer(Since(Instant::now())).finish())
}

impl Run<'_> {
    async fn play(&mut self, episode: &Episode) {
        let began = Instant::now();
        for fault in &episode.faults {
            self.world.plan(began + fault.at, *fault);
            self.healed_at = self.healed_at.max(Some(began + fault.at + fault.lasts));
        }
        self.accept(episode.backlog, episode).await;
        for _ in 0..episode.seconds {
            self.accept(episode.lines_a_second, episode).await;
            self.second().await;
        }
        while self.healed_at.is_some_and(|at| Instant::now() < at) {
            self.second().await;
        }
        self.check_progress(!episode.faults.is_empty() || self.scenario.has_timeouts()).await;
        let limit = Instant::now() + MINUTE * 30;
        while self.mesh.waiting().await > 0 {
            assert!(Instant::now() < limit, "{} lines get no receipt", self.mesh.waiting().await);
            self.second().await;
        }
        self.mesh.idle(episode.idle).await;
        if !episode.idle.is_zero() {
            // The clock moves only with a tick.
            for _ in 0..LATE_AFTER.as_secs() / 2 {
                self.second().await;
            }
            let behind = self.mesh.complete_until().map(|until| self.mesh.now().since(until));
            assert!(behind.is_some_and(|behind| behind < LATE_AFTER), "the watermark is {behind:?} behind");
        }
    }

    async fn accept(&mut self, lines: usize, episode: &Episode) {
        self.mesh.accept(self.accepted..self.accepted + lines, episode).await;
        self.accepted += lines;
        self.accepted_by.push((self.mesh.now(), self.accepted));
    }

    fn check_complete(&self) {
        let Some(until) = self.mesh.complete_until().filter(|_| !self.scenario.may_drop()) else { return };
        let due = self.accepted_by.iter().rfind(|(time, _)| *time < until).map_or(0, |(_, lines)| *lines);
        let read = self.world.ledger(|it| it.first_unread);
        // With `confirm: kernel`, a batch is confirmed before Graphite reads it.
        assert!(
            read >= due || self.scenario.keys == "confirm: kernel",
            "line {read} is missing, and complete until {until:?}"
        );
    }

    /// Lets a second pass, and checks the state of the links.
    async fn second(&mut self) {
        let read = self.world.ledger(|it| it.read);
        sleep(SECOND).await;
        self.mesh.tick().await;
        self.check_complete();
        tracing::debug!(read = ?self.world.ledger(|it| (it.distinct, it.read)), self.accepted, dials = self.world.dials());
        if self.healed_at.is_some_and(|at| Instant::now() <= at + SECOND)
            || self.world.is_mute_for(SECOND * 26)
        {
            self.calm_at = Instant::now() + MINUTE * 3;
        }
        let is_calm = Instant::now() >= self.calm_at
            && (self.healed_at.is_none() || self.world.ledger(|it| it.read) > read);
        for watch in self.mesh.watches().iter().filter(|_| is_calm) {
            let status = watch.status();
            assert_eq!(status.state, LinkState::Up, "after {:?}: {status:?}", self.began.elapsed());
        }
    }

    /// The lines that Graphite has not read, and that no limit has dropped.
    async fn unread(&self) -> usize {
        let dropped = if self.scenario.may_drop() { self.mesh.dropped().await } else { 0 };
        self.accepted.saturating_sub(self.world.ledger(|it| it.distinct) + dropped)
    }

    async fn check_progress(&mut self, follows_fault: bool) {
        let (backlog, began) = (self.unread().await, Instant::now());
        // A link needs a few round trips to start. After a fault it may still be in reconnect backoff.
        let start = self.scenario.pause * 2 + if follows_fault { MINUTE * 2 } else { SECOND * 10 };
        // A batch suspected of causing the failure has a longer retry backoff.
        let resting = if follows_fault { backlog / 20 } else { 0 };
        while self.unread().await > resting {
            let unread = self.unread().await;
            let repeated = self.world.ledger(|it| it.read - it.distinct).min(REPEATED_MAX);
            let ideal = Duration::from_secs_f64((backlog + repeated) as f64 / self.scenario.slowest_rate());
            assert!(
                began.elapsed() <= start + ideal * 5 / 4,
                "{unread} of {backlog} lines are left, ideal: {ideal:?}"
            );
            self.second().await;
        }
    }

    async fn check_lines(&self) {
        self.mesh.check_counters(self.accepted).await;
        assert_eq!(self.unread().await, 0, "lines with a receipt are lost");
        // `confirm: kernel` does not guarantee order across a reconnect.
        if !self.scenario.fresh_first && !self.scenario.may_drop() && self.scenario.keys != "confirm: kernel"
        {
            assert_eq!(self.world.ledger(|it| it.overtaken), 0, "lines are out of order");
        }
    }
}

/// Prints the scenario if its run panics.
struct Blamed<'a>(&'a Scenario);

impl Drop for Blamed<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("PACKETBOAT_SEED={} reproduces this run: {:?}", self.0.seed, self.0);
        }
    }
}

fn check(scenario: &Scenario) -> Outcome {
    let _blamed = Blamed(scenario);
    simulate(scenario)
}

mod seeds {
    use super::*;

    const PARTS: u64 = 4;

    /// Runs every fourth seed. `PACKETBOAT_SEEDS` overrides their total number.
    fn run_part(part: u64) {
        if let Ok(seed) = std::env::var("PACKETBOAT_SEED") {
            let outcome = check(&Scenario::draw(seed.parse().unwrap()));
            assert!(!outcome.is_wasteful, "{outcome:?}");
            return;
        }
        let count = std::env::var("PACKETBOAT_SEEDS")
            .map_or(crate::cases::scaled(240).into(), |count| count.parse().unwrap());
        let seeds = Vec::from_iter((0..count).filter(|seed| seed % PARTS == part));
        let wasteful = Vec::from_iter(seeds.iter().filter(|&&seed| check(&Scenario::draw(seed)).is_wasteful));
        assert!(
            wasteful.len() <= (seeds.len() / 30).max(1),
            "more than 1.05 copies with PACKETBOAT_SEED={wasteful:?}"
        );
    }

    #[test]
    fn part_0() {
        run_part(0);
    }

    #[test]
    fn part_1() {
        run_part(1);
    }

    #[test]
    fn part_2() {
        run_part(2);
    }

    #[test]
    fn part_3() {
        run_part(3);
    }

    /// These seeds hit a timeout, a pickle port or a slow Graphite at the worst possible moment.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn rare_seeds_lose_nothing_and_keep_their_order() {
        for seed in [354, 392, 611, 1544, 4436, 5029, 8744, 9163, 9204, 9729] {
            check(&Scenario::draw(seed));
        }
    }

    #[test]
    fn a_seed_repeats_its_run() {
        for scenario in (0..crate::cases::scaled(20).into()).map(Scenario::draw) {
            assert_eq!(check(&scenario), check(&scenario), "seed {}", scenario.seed);
        }
    }
}

/// Realistic scenarios at full scale.
mod situations {
    use super::scenario::{Fault, FaultKind, Route};
    use super::*;

    fn backlog(lines: usize, lines_a_batch: usize) -> Vec<Episode> {
        vec![Episode { backlog: lines, lines_a_batch, ..Episode::default() }]
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_carbon_whose_cache_fills_gets_each_line_once() {
        for (rate, pause) in [(2000, 1), (500, 10), (200, 25)] {
            let receiver = Scenario {
                rate,
                pause: SECOND * pause,
                cache: 100_000,
                reads_oldest_first: true,
                ..Scenario::default()
            };
            let outcome = check(&Scenario { episodes: backlog(200_000, 1000), ..receiver });
            assert_eq!(outcome.lines_read, 200_000);
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_slow_reader_gets_each_line_once_and_is_never_idle() {
        for (rate, lines, seconds) in [(10_000, 200_000, 23), (200, 400_000, 2100)] {
            let outcome = check(&Scenario { rate, episodes: backlog(lines, 1000), ..Scenario::default() });
            assert!(outcome.lines_read < lines + 10 && outcome.lasted <= SECOND * seconds, "{outcome:?}");
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_consumer_with_a_high_max_rate_keeps_up_with_a_trickle() {
        let trickle =
            Episode { seconds: 60, lines_a_second: 200, is_interleaved: true, ..Episode::default() };
        let consumer = Scenario { route: Route::Consumer, max_rate: Some(20_000), ..Scenario::default() };
        check(&Scenario { episodes: vec![trickle], delay: SECOND / 20, ..consumer });
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_consumer_in_strict_order_reaches_its_max_rate_with_batches_of_one_line() {
        for max_rate in [200, 1000] {
            let episodes = vec![Episode { backlog: 20_000, is_interleaved: true, ..Episode::default() }];
            let consumer = Scenario { route: Route::Consumer, fresh_first: false, ..Scenario::default() };
            check(&Scenario { max_rate: Some(max_rate), episodes, ..consumer });
        }
    }

    /// Many agents may share one slow Graphite, so that each gets very little throughput.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_graphite_that_reads_a_few_lines_per_second_gets_each_line_once() {
        for (rate, fresh_first) in [(10, true), (10, false), (20, true)] {
            let episodes = backlog(10_000, 1000);
            let receiver = Scenario { rate, pause: SECOND / 10, ..Scenario::default() };
            let outcome = check(&Scenario { fresh_first, episodes, ..receiver });
            assert!(!outcome.is_wasteful, "{outcome:?}");
        }
    }

    #[test]
    fn a_dead_endpoint_causes_no_repeats_at_another() {
        let dead = Fault { kind: FaultKind::Kill, port: Some(1), at: Duration::ZERO, lasts: MINUTE * 10 };
        let episodes = vec![Episode { faults: vec![dead], ..backlog(20_000, 1000).remove(0) }];
        let consumer = Scenario { route: Route::Consumer, endpoints: 2, ..Scenario::default() };
        let outcome = check(&Scenario { rate: 100, fresh_first: false, episodes, ..consumer });
        assert!(outcome.lines_read < 20_010, "{outcome:?}");
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn small_batches_that_cannot_be_merged_are_sent_within_seconds() {
        for (route, shards) in
            [(Route::Direct, 1), (Route::Direct, 12), (Route::Consumer, 1), (Route::Hub, 1)]
        {
            let episodes = vec![Episode { backlog: 15_000, is_interleaved: true, ..Episode::default() }];
            let outcome = check(&Scenario { route, shards, episodes, ..Scenario::default() });
            assert!(outcome.lasted <= SECOND * 2, "{route:?}: {outcome:?}");
        }
    }

    #[test]
    fn a_graphite_that_limits_its_connections_gets_everything() {
        for connections_max in 2..5 {
            let episode = Episode { seconds: 30, lines_a_second: 20, ..backlog(50_000, 100).remove(0) };
            check(&Scenario { connections_max, episodes: vec![episode], ..Scenario::default() });
        }
    }

    #[test]
    fn a_timeout_is_no_receipt_while_graphite_serves_only_empty_connections() {
        let blocked = Fault { kind: FaultKind::Block, port: None, at: SECOND, lasts: MINUTE * 3 };
        let traffic = Episode { seconds: 10, lines_a_second: 2000, ..backlog(10, 100).remove(0) };
        let episodes = vec![Episode { faults: vec![blocked], ..traffic }];
        check(&Scenario { fin_timeout: Some(SECOND * 30), episodes, ..Scenario::default() });
    }

    #[test]
    fn lines_on_a_connection_that_graphite_forgets_are_sent_again_soon() {
        for fresh_first in [true, false] {
            let forgets = Fault { kind: FaultKind::Forget, port: None, at: SECOND * 9, lasts: SECOND * 6 };
            let episodes = vec![Episode { faults: vec![forgets], ..backlog(50_000, 100).remove(0) }];
            let outcome = check(&Scenario {
                rate: 2000,
                pause: SECOND * 5,
                fresh_first,
                episodes,
                ..Scenario::default()
            });
            assert!(outcome.lasted <= MINUTE * 3, "{outcome:?}");
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_balancer_with_a_dead_or_frozen_graphite_loses_nothing() {
        for (backends, port) in [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)] {
            for kind in [FaultKind::ProxyAlone, FaultKind::Freeze] {
                for (lines, seconds) in [(0, 120), (50_000, 0)] {
                    let fault = Fault { kind, port: Some(port), at: Duration::ZERO, lasts: MINUTE * 5 };
                    let traffic = Episode { seconds, lines_a_second: 200, ..backlog(lines, 100).remove(0) };
                    let episodes = vec![Episode { faults: vec![fault], ..traffic }];
                    check(&Scenario {
                        backends,
                        fin_timeout: Some(SECOND * 30),
                        episodes,
                        ..Scenario::default()
                    });
                }
            }
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_compacted_backlog_arrives_through_further_faults() {
        for route in [Route::Direct, Route::Consumer, Route::Hub] {
            for fresh_first in [true, false] {
                let fault = |kind, at| Fault { kind, port: None, at, lasts: MINUTE };
                let faults =
                    vec![fault(FaultKind::Cut, Duration::ZERO), fault(FaultKind::Kill, SECOND * 100)];
                let traffic =
                    Episode { seconds: 150, lines_a_second: 200, ..backlog(100_000, 100).remove(0) };
                let episodes = vec![Episode { faults, ..traffic }];
                let outcome =
                    check(&Scenario { route, fresh_first, rate: 2000, episodes, ..Scenario::default() });
                assert!(outcome.has_shrunk, "{route:?}: {outcome:?}");
            }
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_frozen_graphite_does_not_stop_another() {
        let frozen = Fault { kind: FaultKind::Freeze, port: Some(0), at: Duration::ZERO, lasts: MINUTE * 60 };
        let episodes = vec![Episode { faults: vec![frozen], ..backlog(50_000, 100).remove(0) }];
        let scenario = Scenario { route: Route::Consumer, endpoints: 2, episodes, ..Scenario::default() };
        assert!(check(&scenario).lines_read < 53_000);
    }
}
