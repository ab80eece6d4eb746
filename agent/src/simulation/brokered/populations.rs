//! Draws whole meshes, and checks the three properties of the default pace against a Graphite with a bounded cache (I36):
//!
//! - **Safe.** In any minute, each site adds at most its usual rate or its share of the floor, apart from two bursts.
//! - **Live.** A backlog ends in about the time that it took to build up, and replays end within a few windows.
//! - **Fresh.** The metrics of a site with a working path are on time, whatever the others are catching up on.
//!
//! `PACKETBOAT_SEED=N cargo test simulation::brokered::populations::seeds -- --ignored` reproduces a run with logging.

mod last_values;
mod mesh;
mod recovery;

use fastrand::Rng;

use self::mesh::{HUB, PopulatedMesh, Population, Route, Site, site_name};
use crate::simulation::bounded_cache::BoundedCache;
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

const FLOOR: usize = 1000;
/// The seconds within which a fresh metric is on time.
const MAX_FRESH_LAG: u32 = 5;
/// The seconds that a link may need to notice the end of an outage.
const RECONNECT_SECONDS: u32 = 45;
const REPLAY_WINDOW_SECONDS: u32 = 600;
const CACHE_PASS_SECONDS: u32 = 100;

impl Site {
    fn steady(route: Route, rate: usize) -> Self {
        Self { route, rate, interval: 1, phase: 0, clock_skew_seconds: 0 }
    }
}

impl Population {
    fn of(sites: Vec<Site>) -> Self {
        Self {
            sites,
            consumers: 2,
            trusts_broker: false,
            has_priorities: false,
            graphite_rate: 1_000_000,
        }
    }

    fn draw(rng: &mut Rng) -> Self {
        let count = rng.choice([1, 2, 3, 5, 8, 20, 50]).unwrap();
        let total_rate = rng.choice([100, 600, 1500]).unwrap();
        let routes: &[_] = rng
            .choice([
                &[Route::Broker][..],
                &[Route::Broker],
                &[Route::Direct],
                &[Route::Hub],
                &[Route::Broker, Route::Direct, Route::Hub],
            ])
            .unwrap();

        let draw_site = |_| Site {
            route: *rng.choice(routes).unwrap(),
            rate: rng.usize(1..=2 * total_rate / count),
            interval: rng.choice([1, 1, 10, 20, 60]).unwrap(),
            phase: rng.u32(..60),
            clock_skew_seconds: rng.choice([0, 0, -600, 600]).unwrap(),
        };
        let sites = (0..count).map(draw_site).collect();
        Self {
            consumers: rng.usize(1..=3),
            trusts_broker: rng.bool(),
            has_priorities: rng.bool(),
            ..Self::of(sites)
        }
    }

    fn safe_rate_of(&self, site: &Site) -> usize {
        site.rate + site.rate.max(FLOOR / self.sites.len())
    }

    fn safe_rate(&self) -> usize {
        self.sites.iter().map(|site| self.safe_rate_of(site)).sum()
    }

    /// Twice the depth of all token buckets.
    fn safe_burst(&self) -> usize {
        let depth =
            |site: &Site| (site.rate * site.interval.max(5) as usize).max(2 * self.safe_rate_of(site));
        2 * self.sites.iter().map(depth).sum::<usize>()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Cuts off the first sites at the broker, or all sites of the hub.
    SitesCutOff(usize),
    GraphiteUnreachable,
    GraphiteKilled,
    ConsumersDown,
    ConsumerRestart,
    /// Restarts the hub, and the first site while it has a backlog.
    AgentRestarts,
}

impl Fault {
    fn draw(rng: &mut Rng, population: &Population) -> Self {
        let cut = Self::SitesCutOff(rng.usize(1..=population.sites.len()));
        let others =
            [Self::GraphiteUnreachable, Self::GraphiteKilled, Self::ConsumersDown, Self::ConsumerRestart];
        rng.choice([[cut, cut, Self::AgentRestarts].as_slice(), &others].concat())
            .unwrap()
    }

    fn affects(self, index: usize, site: &Site) -> bool {
        match self {
            Self::SitesCutOff(count) => {
                site.route == Route::Hub || (site.route == Route::Broker && index < count)
            }
            Self::GraphiteUnreachable | Self::GraphiteKilled => true,
            Self::ConsumersDown | Self::ConsumerRestart => site.route == Route::Broker,
            Self::AgentRestarts => site.route == Route::Hub || index == 0,
        }
    }

    /// Whether fresh metrics pile up at a broker whose receipts the sites trust.
    fn fills_the_queue(self, population: &Population) -> bool {
        let stops_consumers = matches!(self, Self::GraphiteUnreachable | Self::ConsumersDown);
        stops_consumers && population.trusts_broker
    }
}

/// A mesh, and since when the metrics of each site must be on time.
struct PaceCheck {
    mesh: PopulatedMesh,
    on_time_since: Vec<u32>,
    max_fresh_lag: u32,
    outage_seconds: u32,
}

impl PaceCheck {
    /// Starts a mesh whose cache is 40% full at half of the safe rate.
    async fn start(population: Population, warm_up_seconds: u32) -> Self {
        let usual_rate = population.safe_rate() / 2 + population.safe_burst() / CACHE_PASS_SECONDS as usize;
        let on_time_since = vec![10; population.sites.len()];

        let mesh = PopulatedMesh::start(population).await;
        mesh.graphite
            .set_bounded_cache(BoundedCache::new(usual_rate, SECOND * CACHE_PASS_SECONDS, 40));

        let mut check = Self {
            mesh,
            on_time_since,
            max_fresh_lag: MAX_FRESH_LAG,
            outage_seconds: 0,
        };
        check.run_for_seconds(warm_up_seconds).await;
        check
    }

    /// Asserts "fresh".
    async fn run_for_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.mesh.run_for_seconds(1).await;
            for (site, &since) in self.on_time_since.iter().enumerate() {
                let lag = self.mesh.lag_of(site, since);
                assert!(lag <= self.max_fresh_lag, "site {site} is {lag} s late at {} s", self.mesh.second());
            }
        }
    }

    async fn inject(&mut self, fault: Fault, seconds: u32) {
        let population = self.mesh.population.clone();
        self.outage_seconds += seconds + RECONNECT_SECONDS;

        let mut recovered_at = self.mesh.second() + seconds + RECONNECT_SECONDS;
        if fault.fills_the_queue(&population) {
            recovered_at += 2 * self.outage_seconds;
        }
        for (index, site) in population.sites.iter().enumerate() {
            if fault.affects(index, site) {
                self.on_time_since[index] = self.on_time_since[index].max(recovered_at);
            }
        }

        let consumers = population.consumer_names();
        let mut stopped_nodes = Vec::new();
        match fault {
            Fault::SitesCutOff(count) => self.cut_off_sites(count, seconds),
            Fault::GraphiteUnreachable => {
                self.mesh
                    .graphite
                    .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * seconds);
            }
            Fault::GraphiteKilled => self.mesh.graphite.inject_fault(InjectedFaultKind::Kill, SECOND),
            Fault::ConsumersDown => stopped_nodes = consumers,
            Fault::ConsumerRestart => self.restart(consumers.first().map_or("", String::as_str)).await,
            Fault::AgentRestarts => self.cut_off_sites(1, seconds),
        }
        for name in &stopped_nodes {
            self.mesh.kill_node(name).await;
        }

        self.run_for_seconds(seconds).await;
        if fault == Fault::AgentRestarts {
            self.restart(HUB).await;
            self.restart(&site_name(0)).await;
        }

        self.mesh.broker.lock().restore_connectivity();
        for name in &stopped_nodes {
            self.mesh.start_node(name).await;
        }
    }

    fn cut_off_sites(&self, count: usize, seconds: u32) {
        for index in 0..count {
            self.mesh.broker.lock().disconnect_node(&site_name(index));
        }
        self.mesh
            .path_to_hub
            .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * seconds);
    }

    /// Does nothing if the mesh has no such node.
    async fn restart(&mut self, name: &str) {
        if self.mesh.nodes.contains_key(name) {
            self.mesh.kill_node(name).await;
            self.mesh.start_node(name).await;
        }
    }

    /// Asserts "live" for the backlogs.
    async fn wait_for_backlogs(&mut self) {
        let deadline = self.mesh.second() + 2 * self.outage_seconds + 60;
        while self.mesh.lag(0) > self.max_fresh_lag {
            assert!(self.mesh.second() < deadline, "the backlog is still {} s old", self.mesh.lag(0));
            self.run_for_seconds(1).await;
        }
    }

    /// Asserts "live" for the replays.
    async fn wait_for_replays(&mut self, windows: u32) {
        let deadline = self.mesh.second() + windows * REPLAY_WINDOW_SECONDS;
        while self.mesh.restarts().iter().any(|restart| restart.state.is_pending()) {
            assert!(self.mesh.second() < deadline, "{:?}", self.mesh.restarts());
            self.run_for_seconds(5).await;
        }
    }

    /// Asserts "safe" for each period of this length.
    fn assert_safe_within(&self, seconds: usize) {
        let population = &self.mesh.population;
        let max_lines = seconds * population.safe_rate() + population.safe_burst();

        for (second, totals) in self.mesh.lines_read.windows(seconds + 1).enumerate() {
            let lines = totals[seconds] - totals[0];
            assert!(lines <= max_lines * 11 / 10, "{lines} lines instead of {max_lines} from {second} s on");
        }
        let dropped_points = self
            .mesh
            .graphite
            .with_ledger(|ledger| Some(ledger.bounded_cache.as_ref()?.dropped_points));
        assert_eq!(dropped_points, Some(0));
    }

    async fn verify_recovery(&mut self) {
        self.wait_for_backlogs().await;
        self.run_for_seconds(20).await;
        self.wait_for_replays(4).await;
        self.assert_safe_within(60);
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn seeds() {
    // Each seed simulates up to fifty nodes.
    for seed in reduced_seed_range().step_by(5) {
        let rng = &mut Rng::with_seed(seed);
        let population = Population::draw(rng);
        eprintln!("PACKETBOAT_SEED={seed}: {population:?}");

        run_in_virtual_time(seed, async {
            let mut check = PaceCheck::start(population.clone(), rng.u32(70..200)).await;
            for _ in 0..rng.u8(1..3) {
                let fault = Fault::draw(rng, &population);
                let seconds = rng.u32(20..150);
                eprintln!("{fault:?} for {seconds} s at {} s", check.mesh.second());

                check.inject(fault, seconds).await;
                check.run_for_seconds(rng.u32(..100)).await;
            }
            check.verify_recovery().await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn many_small_sites_share_one_pace() {
    for (route, count, trusts_broker, fault) in [
        (Route::Broker, 40, false, Fault::ConsumerRestart),
        (Route::Direct, 24, false, Fault::GraphiteUnreachable),
        (Route::Broker, 30, true, Fault::SitesCutOff(29)),
    ] {
        run_in_virtual_time(0, async {
            let population = Population {
                trusts_broker,
                ..Population::of(vec![Site::steady(route, 50); count])
            };
            let mut check = PaceCheck::start(population, 70).await;
            check.inject(fault, 45).await;
            check.verify_recovery().await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_tail_of_a_burst_that_graphite_reads_slowly_is_not_delayed() {
    for route in [Route::Broker, Route::Direct] {
        run_in_virtual_time(0, async {
            let site = Site { interval: 20, ..Site::steady(route, 5000) };
            let population = Population { graphite_rate: 7700, ..Population::of(vec![site]) };

            let mut mesh = PopulatedMesh::start(population).await;
            mesh.run_for_seconds(100).await;
            for _ in 0..200 {
                mesh.run_for_seconds(1).await;
                assert!(mesh.lag(0) < 20, "{route:?} at {} s", mesh.second());
            }
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_graphite_that_is_mostly_unreachable_catches_up() {
    for (route, trusts_broker) in [(Route::Broker, false), (Route::Broker, true), (Route::Direct, false)] {
        run_in_virtual_time(0, async {
            let population = Population {
                trusts_broker,
                ..Population::of(vec![Site::steady(route, 1100); 2])
            };
            let mut mesh = PopulatedMesh::start(population).await;
            mesh.run_for_seconds(70).await;

            let mut lags = Vec::new();
            for _ in 0..25 {
                mesh.graphite
                    .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * 20);
                mesh.run_for_seconds(32).await;
                lags.push(mesh.lag(0));
            }
            assert!(lags[20..].iter().all(|&lag| lag < 32), "{route:?} {trusts_broker}: {lags:?}");
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn replays_do_not_pile_up_if_graphite_keeps_breaking() {
    for (interval, breaks) in [(900, 6), (120, 30)] {
        run_in_virtual_time(0, async {
            // The other sites take most of the floor, so that the first one needs few lines to exceed its share.
            let mut sites = vec![Site { interval: 60, ..Site::steady(Route::Broker, 1) }; 5];
            sites[0] = Site::steady(Route::Broker, 400);

            let mut check = PaceCheck::start(Population::of(sites), REPLAY_WINDOW_SECONDS).await;
            for _ in 0..breaks {
                check.inject(Fault::GraphiteKilled, 1).await;
                check.run_for_seconds(interval).await;
            }

            // Two replays of up to four windows each remain, at half of the usual rate.
            check.wait_for_replays(16).await;
            check.assert_safe_within(60);
        });
    }
}
