//! Deterministic simulation testing: runs the spool, the pump and the sinks for hours of virtual time from one seed.
//!
//! The seed generates a [`Scenario`]: the traffic, receiver, network path, settings and injected faults. Production
//! code runs on tokio's paused clock over a simulated [`network`]. Each run asserts:
//!
//! - No line with a receipt is lost, and the counters balance (I2, I3).
//! - After the last fault, a backlog drains at 80% or more of the bottleneck rate.
//! - Without faults, Graphite reads at most 1.05 copies per line. One seed in thirty may exceed this by up to
//!   [`MAX_EXCESS_DUPLICATES`] lines.
//! - Strict ordering holds where it is configured, except with `confirm: kernel` (I27).
//! - Graphite has every line older than its watermark, and the watermark of an idle mesh lags by less than 90 s (I30).
//! - A link that is making progress is never reported as down or stalled (I6).
//!
//! A failure prints its seed. `PACKETBOAT_SEED=N cargo test simulation::seeds::part_0` reproduces it with logging.
//!
//! [`brokered`] simulates the reference deployment, with several sites, a broker and competing consumers.

mod bounded_cache;
mod brokered;
mod gate;
mod graphite;
mod links;
mod mesh;
mod network;
mod node;
mod remote_write;
mod scenario;

use std::fmt;
use std::time::Duration;

use delivery::LATE_THRESHOLD;
use forwarder::{LinkState, WallTime};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use self::graphite::GraphiteReadLedger;
use self::mesh::SimulatedMesh;
use self::network::SimulatedNetwork;
use self::scenario::{Scenario, TrafficEpisode};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
/// The size of each line. The metric name contains the line number.
const LINE_BYTES: usize = 64;

/// Occasionally an acknowledgement arrives just when a proxy or a timeout would close the connection. Its lines must be
/// resent, and in a short run they exceed 5%.
const MAX_EXCESS_DUPLICATES: usize = 8192;
/// A link may be reported as down once Graphite has been unresponsive for this long.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(26);
/// How long a link may still be down after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// One run of a scenario.
struct ScenarioRun<'a> {
    scenario: &'a Scenario,
    network: SimulatedNetwork,
    mesh: SimulatedMesh,
    /// The lines that the spool has committed.
    accepted_lines: usize,
    /// The value of `accepted` over time.
    accepted_history: Vec<(WallTime, usize)>,
    /// When the last fault has ended, or will end.
    faults_end_at: Option<Instant>,
    /// From this time on, every link that is making progress must be up.
    recovery_deadline: Instant,
    started_at: Instant,
}

/// The result of a run.
#[derive(Debug, PartialEq)]
struct ScenarioOutcome {
    duration: Duration,
    lines_read: usize,
    /// Whether Graphite has read more than 1.05 copies of a line without a fault.
    has_excess_duplicates: bool,
    connections_opened: u64,
    /// Whether the first link delivered fewer stored bytes than the spool accepted, which indicates compaction.
    has_compacted: bool,
}

/// Runs `simulation` on a paused clock.
fn run_in_virtual_time<T>(seed: u64, simulation: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    // Seed the reconnect jitter.
    fastrand::seed(seed);
    files::state_file::run_inline_on_this_thread();

    tokio::task::LocalSet::new().block_on(&runtime, async {
        let _log = std::env::var_os("PACKETBOAT_SEED").map(|_| log_in_virtual_time());
        simulation.await
    })
}

/// Starts a part of the simulated world. Unlike `spawn_local`, this also works within the tasks of a node.
#[expect(clippy::disallowed_methods, reason = "it ends with the simulation")]
fn spawn_detached(task: impl Future<Output: Send> + Send + 'static) {
    tokio::spawn(task);
}

/// Returns the value of the environment variable `name`, which must be a number if it is set.
fn number_from_env(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap())
}

/// The seeds for one of the smaller simulations, which gets a twentieth of `PACKETBOAT_SEEDS`.
fn reduced_seed_range() -> std::ops::Range<u64> {
    let count = match number_from_env("PACKETBOAT_SEEDS") {
        Some(total) => total / 20,
        None => test_support::scaled_cases(60).into(),
    };
    match number_from_env("PACKETBOAT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..count,
    }
}

/// Creates a directory for spools, if possible on tmpfs, where an fsync is free.
fn create_spool_dir() -> TempDir {
    tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Runs `scenario`, and panics if an assertion fails.
fn simulate(scenario: &Scenario) -> ScenarioOutcome {
    run_in_virtual_time(scenario.seed, async {
        let network = SimulatedNetwork::start(scenario);
        let mesh = SimulatedMesh::start(scenario, &network).await;
        let started_at = Instant::now();
        let mut run = ScenarioRun {
            scenario,
            network,
            mesh,
            accepted_lines: 0,
            accepted_history: Vec::new(),
            faults_end_at: None,
            recovery_deadline: started_at + SECOND * 5,
            started_at,
        };

        for episode in &scenario.episodes {
            run.run_episode(episode).await;
        }

        run.check_delivery_and_order().await;
        let excess_lines = if scenario.has_faults() {
            0
        } else {
            run.network.with_ledger(GraphiteReadLedger::excess_duplicates)
        };
        assert!(excess_lines <= MAX_EXCESS_DUPLICATES, "{excess_lines} lines beyond 1.05 copies");

        ScenarioOutcome {
            duration: run.started_at.elapsed(),
            lines_read: run.network.with_ledger(|ledger| ledger.lines_read),
            has_excess_duplicates: excess_lines > 0,
            connections_opened: run.network.connections_opened(),
            has_compacted: run.mesh.has_compacted().await,
        }
    })
}

fn log_in_virtual_time() -> DefaultGuard {
    struct ElapsedTimeFormat(Instant);

    impl FormatTime for ElapsedTimeFormat {
        fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
            write!(writer, "{:9.3}", self.0.elapsed().as_secs_f64())
        }
    }

    let subscriber = tracing_subscriber::fmt()
        .with_test_writer()
        .with_ansi(false)
        .with_max_level(tracing::Level::DEBUG)
        .with_timer(ElapsedTimeFormat(Instant::now()))
        .finish();
    tracing::subscriber::set_default(subscriber)
}

impl ScenarioRun<'_> {
    async fn run_episode(&mut self, episode: &TrafficEpisode) {
        let started_at = Instant::now();
        for fault in &episode.faults {
            let fault_start = started_at + fault.start;
            self.network.schedule_fault(fault_start, *fault);

            let fault_end = fault_start + fault.duration;
            if self.faults_end_at.is_none_or(|latest_end| latest_end < fault_end) {
                self.faults_end_at = Some(fault_end);
            }
        }

        self.accept_lines(episode.backlog_lines, episode).await;
        for _ in 0..episode.traffic_seconds {
            self.accept_lines(episode.lines_per_second, episode).await;
            self.advance_one_second().await;
        }

        while self.faults_end_at.is_some_and(|end| Instant::now() < end) {
            self.advance_one_second().await;
        }
        let follows_fault = !episode.faults.is_empty() || self.scenario.has_timeouts();
        self.check_drain_rate(follows_fault).await;

        let deadline = Instant::now() + MINUTE * 30;
        while self.mesh.undelivered_lines().await > 0 {
            assert!(
                Instant::now() < deadline,
                "{} lines get no receipt",
                self.mesh.undelivered_lines().await
            );
            self.advance_one_second().await;
        }

        if !episode.idle_time.is_zero() {
            self.mesh.idle_for(episode.idle_time).await;
            self.check_idle_watermark().await;
        }
    }

    /// Checks that the watermark keeps up without traffic.
    async fn check_idle_watermark(&mut self) {
        // The clock moves only with a tick.
        for _ in 0..LATE_THRESHOLD.as_secs() / 2 {
            self.advance_one_second().await;
        }

        let lag = self
            .mesh
            .watermark()
            .map(|watermark| self.mesh.now().since(watermark));
        assert!(lag.is_some_and(|lag| lag < LATE_THRESHOLD), "the watermark is {lag:?} behind");
    }

    async fn accept_lines(&mut self, lines: usize, episode: &TrafficEpisode) {
        self.mesh
            .accept_lines(self.accepted_lines..self.accepted_lines + lines, episode)
            .await;
        self.accepted_lines += lines;
        self.accepted_history.push((self.mesh.now(), self.accepted_lines));
    }

    /// Checks that Graphite has read every line that was accepted before the watermark (I30).
    fn check_watermark(&self) {
        let Some(watermark) = self.mesh.watermark() else { return };
        // With `confirm: kernel`, a batch is confirmed before Graphite reads it.
        if self.scenario.may_drop_lines() || self.scenario.has_kernel_confirmation() {
            return;
        }

        let due_lines = self
            .accepted_history
            .iter()
            .rfind(|(time, _)| *time < watermark)
            .map_or(0, |(_, lines)| *lines);
        let first_unread = self.network.with_ledger(|ledger| ledger.first_unread);
        assert!(
            first_unread >= due_lines,
            "line {first_unread} is missing, and complete until {watermark:?}"
        );
    }

    /// Lets a second pass, and checks the state of the links.
    async fn advance_one_second(&mut self) {
        let lines_read_before = self.network.with_ledger(|ledger| ledger.lines_read);
        sleep(SECOND).await;
        self.mesh.tick().await;

        self.check_watermark();
        tracing::debug!(
            read = ?self.network.with_ledger(|ledger| (ledger.distinct_lines, ledger.lines_read)),
            accepted = self.accepted_lines,
            dials = self.network.connections_opened()
        );

        let now = Instant::now();
        let has_pending_fault = self.faults_end_at.is_some_and(|end| now <= end + SECOND);
        if has_pending_fault || self.network.is_graphite_unresponsive_for(UNRESPONSIVE_TIMEOUT) {
            self.recovery_deadline = now + RECOVERY_TIMEOUT;
        }

        let is_fault_free = self.faults_end_at.is_none();
        let has_progressed = self.network.with_ledger(|ledger| ledger.lines_read) > lines_read_before;
        if now >= self.recovery_deadline && (is_fault_free || has_progressed) {
            for watch in self.mesh.link_watches() {
                let status = watch.status();
                assert_eq!(status.state, LinkState::Up, "after {:?}: {status:?}", self.started_at.elapsed());
            }
        }
    }

    /// The lines that Graphite has not read, and that no limit has dropped.
    async fn unread_lines(&self) -> usize {
        let dropped_lines = if self.scenario.may_drop_lines() {
            self.mesh.dropped_lines().await
        } else {
            0
        };
        let delivered_lines = self.network.with_ledger(|ledger| ledger.distinct_lines);
        self.accepted_lines.saturating_sub(delivered_lines + dropped_lines)
    }

    /// Checks that the backlog drains at 80% or more of the bottleneck rate.
    async fn check_drain_rate(&mut self, follows_fault: bool) {
        let backlog = self.unread_lines().await;
        let started_at = Instant::now();

        // A link needs a few round trips to start. After a fault it may still be in reconnect backoff.
        let connect_time = if follows_fault { MINUTE * 2 } else { SECOND * 10 };
        let startup_time = self.scenario.read_pause * 2 + connect_time;
        // A batch suspected of causing the failure has a longer retry backoff.
        let max_lines_in_backoff = if follows_fault { backlog / 20 } else { 0 };

        while self.unread_lines().await > max_lines_in_backoff {
            let unread_lines = self.unread_lines().await;
            let duplicates = self
                .network
                .with_ledger(GraphiteReadLedger::duplicates)
                .min(MAX_EXCESS_DUPLICATES);
            let ideal_time =
                Duration::from_secs_f64((backlog + duplicates) as f64 / self.scenario.bottleneck_rate());
            assert!(
                started_at.elapsed() <= startup_time + ideal_time * 5 / 4,
                "{unread_lines} of {backlog} lines are left, ideal: {ideal_time:?}"
            );

            self.advance_one_second().await;
        }
    }

    async fn check_delivery_and_order(&self) {
        self.mesh.check_counters(self.accepted_lines).await;
        assert_eq!(self.unread_lines().await, 0, "lines with a receipt are lost");

        // `confirm: kernel` does not guarantee order across a reconnect. A consumer's replay can include lines that it
        // has copied, but not written yet.
        let may_reorder = self.scenario.fresh_first
            || (self.scenario.route == scenario::ScenarioRoute::Consumer && self.scenario.has_faults())
            || self.scenario.may_drop_lines()
            || self.scenario.has_kernel_confirmation();
        if !may_reorder {
            assert_eq!(
                self.network.with_ledger(|ledger| ledger.out_of_order_lines),
                0,
                "lines are out of order"
            );
        }
    }
}

/// Prints the scenario if its run panics.
struct FailingSeedReporter<'a>(&'a Scenario);

impl Drop for FailingSeedReporter<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("PACKETBOAT_SEED={} reproduces this run: {:?}", self.0.seed, self.0);
        }
    }
}

fn check_scenario(scenario: &Scenario) -> ScenarioOutcome {
    let _reporter = FailingSeedReporter(scenario);
    simulate(scenario)
}

mod seeds {
    use super::*;

    const SEED_PARTITIONS: u64 = 4;

    /// Runs every fourth seed. `PACKETBOAT_SEEDS` overrides their total number.
    fn run_seed_partition(part: u64) {
        if let Some(seed) = number_from_env("PACKETBOAT_SEED") {
            let outcome = check_scenario(&Scenario::from_seed(seed));
            assert!(!outcome.has_excess_duplicates, "{outcome:?}");
            return;
        }

        let count = number_from_env("PACKETBOAT_SEEDS").unwrap_or(test_support::scaled_cases(120).into());
        let seeds: Vec<u64> = (0..count).filter(|seed| seed % SEED_PARTITIONS == part).collect();

        let mut wasteful_seeds = Vec::new();
        for &seed in &seeds {
            let outcome = check_scenario(&Scenario::from_seed(seed));
            if outcome.has_excess_duplicates {
                wasteful_seeds.push(seed);
            }
        }

        let max_wasteful_seeds = (seeds.len() / 30).max(1);
        assert!(
            wasteful_seeds.len() <= max_wasteful_seeds,
            "more than 1.05 copies with PACKETBOAT_SEED={wasteful_seeds:?}"
        );
    }

    #[test]
    fn part_0() {
        run_seed_partition(0);
    }

    #[test]
    fn part_1() {
        run_seed_partition(1);
    }

    #[test]
    fn part_2() {
        run_seed_partition(2);
    }

    #[test]
    fn part_3() {
        run_seed_partition(3);
    }

    /// These seeds hit a timeout, a pickle port or a slow Graphite at the worst possible moment.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn rare_seeds_lose_nothing_and_keep_their_order() {
        for seed in [354, 392, 611, 1544, 4436, 5029, 8744, 9163, 9204, 9729] {
            check_scenario(&Scenario::from_seed(seed));
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_seed_repeats_its_run() {
        for scenario in (0..test_support::scaled_cases(20).into()).map(Scenario::from_seed) {
            assert_eq!(check_scenario(&scenario), check_scenario(&scenario), "seed {}", scenario.seed);
        }
    }
}

/// Realistic scenarios at full scale.
mod situations {
    use super::scenario::{InjectedFault, InjectedFaultKind, ScenarioRoute};
    use super::*;

    fn backlog_episode(lines: usize, lines_per_batch: usize) -> TrafficEpisode {
        TrafficEpisode {
            backlog_lines: lines,
            lines_per_batch,
            ..TrafficEpisode::default()
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_carbon_whose_cache_fills_gets_each_line_once() {
        for (rate, pause) in [(2000, 1), (500, 10), (200, 25)] {
            let receiver = Scenario {
                graphite_rate: rate,
                read_pause: SECOND * pause,
                cache_lines: 100_000,
                reads_oldest_first: true,
                ..Scenario::default()
            };

            let outcome =
                check_scenario(&Scenario { episodes: vec![backlog_episode(200_000, 1000)], ..receiver });
            assert_eq!(outcome.lines_read, 200_000);
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_slow_reader_gets_each_line_once_and_is_never_idle() {
        for (rate, lines, seconds) in [(10_000, 200_000, 23), (200, 400_000, 2100)] {
            let outcome = check_scenario(&Scenario {
                graphite_rate: rate,
                episodes: vec![backlog_episode(lines, 1000)],
                ..Scenario::default()
            });
            assert!(outcome.lines_read < lines + 10 && outcome.duration <= SECOND * seconds, "{outcome:?}");
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_consumer_with_a_high_max_rate_keeps_up_with_a_trickle() {
        let trickle = TrafficEpisode {
            traffic_seconds: 60,
            lines_per_second: 200,
            is_interleaved: true,
            ..TrafficEpisode::default()
        };
        let consumer = Scenario {
            route: ScenarioRoute::Consumer,
            max_rate: Some(20_000),
            ..Scenario::default()
        };
        check_scenario(&Scenario { episodes: vec![trickle], latency: SECOND / 20, ..consumer });
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_consumer_in_strict_order_reaches_its_max_rate_with_batches_of_one_line() {
        for max_rate in [200, 1000] {
            let episodes = vec![TrafficEpisode {
                backlog_lines: 20_000,
                is_interleaved: true,
                ..TrafficEpisode::default()
            }];
            let consumer = Scenario {
                route: ScenarioRoute::Consumer,
                fresh_first: false,
                ..Scenario::default()
            };
            check_scenario(&Scenario { max_rate: Some(max_rate), episodes, ..consumer });
        }
    }

    /// Many agents may share one slow Graphite, so that each gets very little throughput.
    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_graphite_that_reads_a_few_lines_per_second_gets_each_line_once() {
        for (rate, fresh_first) in [(10, true), (10, false), (20, true)] {
            let episodes = vec![backlog_episode(10_000, 1000)];
            let receiver = Scenario {
                graphite_rate: rate,
                read_pause: SECOND / 10,
                ..Scenario::default()
            };

            let outcome = check_scenario(&Scenario { fresh_first, episodes, ..receiver });
            assert!(!outcome.has_excess_duplicates, "{outcome:?}");
        }
    }

    #[test]
    fn a_dead_endpoint_causes_no_repeats_at_another() {
        let fault = InjectedFault {
            kind: InjectedFaultKind::Kill,
            port: Some(1),
            start: Duration::ZERO,
            duration: MINUTE * 10,
        };
        let episodes = vec![TrafficEpisode { faults: vec![fault], ..backlog_episode(20_000, 1000) }];
        let consumer = Scenario {
            route: ScenarioRoute::Consumer,
            endpoints: 2,
            ..Scenario::default()
        };

        let outcome =
            check_scenario(&Scenario { graphite_rate: 100, fresh_first: false, episodes, ..consumer });
        assert!(outcome.lines_read < 20_010, "{outcome:?}");
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn small_batches_that_cannot_be_merged_are_sent_within_seconds() {
        for (route, shards) in [
            (ScenarioRoute::Direct, 1),
            (ScenarioRoute::Direct, 12),
            (ScenarioRoute::Consumer, 1),
            (ScenarioRoute::Hub, 1),
        ] {
            let episodes = vec![TrafficEpisode {
                backlog_lines: 15_000,
                is_interleaved: true,
                ..TrafficEpisode::default()
            }];
            let outcome = check_scenario(&Scenario { route, shards, episodes, ..Scenario::default() });
            assert!(outcome.duration <= SECOND * 2, "{route:?}: {outcome:?}");
        }
    }

    #[test]
    fn a_graphite_that_limits_its_connections_gets_everything() {
        // The watch for automatic replays takes two connections.
        for (max_connections, link_keys) in [(2, "replay_window: off"), (3, ""), (4, ""), (5, "")] {
            let episode = TrafficEpisode {
                traffic_seconds: 30,
                lines_per_second: 20,
                ..backlog_episode(50_000, 100)
            };
            check_scenario(&Scenario {
                max_connections,
                link_keys,
                episodes: vec![episode],
                ..Scenario::default()
            });
        }
    }

    #[test]
    fn a_timeout_is_no_receipt_while_graphite_serves_only_empty_connections() {
        let fault = InjectedFault {
            kind: InjectedFaultKind::Block,
            port: None,
            start: SECOND,
            duration: MINUTE * 3,
        };
        let traffic = TrafficEpisode {
            traffic_seconds: 10,
            lines_per_second: 2000,
            ..backlog_episode(10, 100)
        };
        let episodes = vec![TrafficEpisode { faults: vec![fault], ..traffic }];
        check_scenario(&Scenario {
            fin_timeout: Some(SECOND * 30),
            episodes,
            ..Scenario::default()
        });
    }

    #[test]
    fn lines_on_a_connection_that_graphite_forgets_are_sent_again_soon() {
        for fresh_first in [true, false] {
            let fault = InjectedFault {
                kind: InjectedFaultKind::IgnoreNewConnections,
                port: None,
                start: SECOND * 9,
                duration: SECOND * 6,
            };
            let episodes = vec![TrafficEpisode { faults: vec![fault], ..backlog_episode(50_000, 100) }];

            let outcome = check_scenario(&Scenario {
                graphite_rate: 2000,
                read_pause: SECOND * 5,
                fresh_first,
                episodes,
                ..Scenario::default()
            });
            assert!(outcome.duration <= MINUTE * 3, "{outcome:?}");
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_balancer_with_a_dead_or_frozen_graphite_loses_nothing() {
        for (backends, port) in [(2, 0), (2, 1), (3, 0), (3, 1), (3, 2)] {
            for kind in [InjectedFaultKind::ProxyWithoutBackend, InjectedFaultKind::Freeze] {
                for (lines, seconds) in [(0, 120), (50_000, 0)] {
                    let fault = InjectedFault {
                        kind,
                        port: Some(port),
                        start: Duration::ZERO,
                        duration: MINUTE * 5,
                    };
                    let traffic = TrafficEpisode {
                        traffic_seconds: seconds,
                        lines_per_second: 200,
                        ..backlog_episode(lines, 100)
                    };
                    let episodes = vec![TrafficEpisode { faults: vec![fault], ..traffic }];

                    check_scenario(&Scenario {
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
        for route in [ScenarioRoute::Direct, ScenarioRoute::Consumer, ScenarioRoute::Hub] {
            for fresh_first in [true, false] {
                let fault = |kind, at| InjectedFault { kind, port: None, start: at, duration: MINUTE };
                let faults = vec![
                    fault(InjectedFaultKind::NetworkOutage, Duration::ZERO),
                    fault(InjectedFaultKind::Kill, SECOND * 100),
                ];
                let traffic = TrafficEpisode {
                    traffic_seconds: 150,
                    lines_per_second: 200,
                    ..backlog_episode(100_000, 100)
                };
                let episodes = vec![TrafficEpisode { faults, ..traffic }];

                let outcome = check_scenario(&Scenario {
                    route,
                    fresh_first,
                    graphite_rate: 2000,
                    episodes,
                    ..Scenario::default()
                });
                assert!(outcome.has_compacted, "{route:?}: {outcome:?}");
            }
        }
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_frozen_graphite_does_not_stop_another() {
        let fault = InjectedFault {
            kind: InjectedFaultKind::Freeze,
            port: Some(0),
            start: Duration::ZERO,
            duration: MINUTE * 60,
        };
        let episodes = vec![TrafficEpisode { faults: vec![fault], ..backlog_episode(50_000, 100) }];
        let scenario = Scenario {
            route: ScenarioRoute::Consumer,
            endpoints: 2,
            episodes,
            ..Scenario::default()
        };
        assert!(check_scenario(&scenario).lines_read < 53_000);
    }
}
