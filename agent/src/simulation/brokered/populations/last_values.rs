//! Checks that whisper ends as if every line had arrived in order (I38), for random senders, slot widths and faults.
//!
//! The senders stay within the two documented limits: a slot of less than an hour has only one timestamp, and the values
//! of a series are more than a few seconds apart.

use std::collections::BTreeMap;

use fastrand::Rng;

use super::mesh::{HUB, PopulatedMesh, Population, Route, Site, site_name};
use crate::simulation::graphite::{GraphiteReadLedger, total_line};
use crate::simulation::mesh::START_TIME_MS;
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

const HOUR: i64 = 3600;

#[derive(Debug)]
struct Sender {
    slot_seconds: i64,
    /// Whether it stamps each line with the start of its slot.
    rewrites_slot: bool,
    /// How much faster its clock runs than the simulation, so that a short run has several hours and days.
    clock_speed: i64,
    interval: u32,
    phase: u32,
    stops_at: u32,
}

impl Sender {
    fn draw(rng: &mut Rng) -> Self {
        let slot_seconds = rng.choice([10, 60, 300, HOUR, 6 * HOUR, 24 * HOUR]).unwrap();
        Self {
            slot_seconds,
            rewrites_slot: slot_seconds < HOUR || rng.bool(),
            clock_speed: rng.choice([1, 1, 100, 1000]).unwrap(),
            interval: rng.u32(6..50),
            phase: rng.u32(..50),
            stops_at: rng.u32(30..400),
        }
    }

    fn timestamp(&self, second: u32) -> i64 {
        let now = START_TIME_MS / 1000 + self.clock_speed * i64::from(second);
        if self.rewrites_slot {
            now - now % self.slot_seconds
        } else {
            now
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut,
    ConsumerStalls,
    ConsumerCrashes,
    Purge,
    SiteCrashes,
    GraphiteCrashes,
    GraphiteUnreachable,
}

struct Run {
    mesh: PopulatedMesh,
    senders: Vec<Sender>,
    accepted: Vec<String>,
}

impl Run {
    async fn start(route: Route, rate: usize, senders: Vec<Sender>) -> Self {
        let mesh = PopulatedMesh::start(Population::of(vec![Site::steady(route, rate)])).await;
        let mut run = Self { mesh, senders, accepted: Vec::new() };
        run.run_for_seconds(15).await;
        run
    }

    async fn run_for_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            let second = self.mesh.second();
            let mut lines = Vec::new();
            for (series, sender) in self.senders.iter().enumerate() {
                if second < sender.stops_at && (second + sender.phase).is_multiple_of(sender.interval) {
                    lines.push(total_line(series, second as usize, sender.timestamp(second)));
                }
            }

            if !lines.is_empty() {
                self.mesh.accept_text(0, lines.concat()).await;
            }
            self.accepted.extend(lines);
            self.mesh.run_for_seconds(1).await;
        }
    }

    /// A fault does nothing if the mesh has no such part.
    async fn inject(&mut self, fault: Fault, seconds: u32) {
        let route = self.mesh.population.sites[0].route;
        let consumers = self.mesh.population.consumer_names();
        match fault {
            Fault::Cut => {
                self.mesh.broker.lock().disconnect_node(&site_name(0));
                self.mesh
                    .path_to_hub
                    .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * seconds);
                self.run_for_seconds(seconds).await;
            }
            Fault::ConsumerStalls if route == Route::Broker => {
                self.mesh.nodes["c0"].process.set_closed(true);
                self.run_for_seconds(seconds.min(6 + seconds % 20)).await;
                self.mesh.nodes["c0"].process.set_closed(false);
            }
            Fault::ConsumerCrashes if route == Route::Broker => self.restart("c1").await,
            Fault::ConsumerCrashes if route == Route::Hub => self.restart(HUB).await,
            Fault::Purge => {
                for name in &consumers {
                    self.mesh.broker.lock().disconnect_node(name);
                }
                self.run_for_seconds(seconds.min(10)).await;
                self.mesh.broker.lock().purge();
            }
            Fault::SiteCrashes => self.restart(&site_name(0)).await,
            Fault::GraphiteCrashes => self
                .mesh
                .graphite
                .inject_fault(InjectedFaultKind::Kill, SECOND * seconds),
            Fault::GraphiteUnreachable => {
                self.mesh
                    .graphite
                    .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * seconds);
            }
            Fault::ConsumerStalls | Fault::ConsumerCrashes => {}
        }
        self.mesh.broker.lock().restore_connectivity();
    }

    async fn restart(&mut self, name: &str) {
        self.mesh.kill_node(name).await;
        self.mesh.start_node(name).await;
    }

    /// Runs until every node says that it has delivered everything.
    async fn settle(&mut self) {
        self.run_for_seconds(400_u32.saturating_sub(self.mesh.second())).await;
        self.mesh.population.sites[0].rate = 0;

        for _ in 0..1000 {
            self.run_for_seconds(1).await;
            let mut is_delivered = self.mesh.restarts().iter().all(|restart| !restart.state.is_pending());
            for node in self.mesh.nodes.values() {
                is_delivered &= node.spool.report().await.unwrap().is_delivered();
            }
            if is_delivered {
                return;
            }
        }
        panic!("the recovery does not end: {:?}", self.mesh.restarts());
    }

    /// The last value of each series and slot.
    fn write_to_whisper(&self, lines: &[String]) -> BTreeMap<(usize, i64), String> {
        let mut whisper = BTreeMap::new();
        for line in lines {
            let [name, value, timestamp] = Vec::from_iter(line.split_whitespace())[..] else {
                panic!("{line}")
            };
            let series: usize = name.rsplit('_').next().unwrap().parse().unwrap();
            let slot = timestamp.parse::<i64>().unwrap() / self.senders[series].slot_seconds;
            whisper.insert((series, slot), value.to_owned());
        }
        whisper
    }

    fn assert_whisper_is_exact(&self) {
        let whisper = self.write_to_whisper(&self.mesh.graphite.with_ledger(GraphiteReadLedger::total_lines));
        for (slot, value) in self.write_to_whisper(&self.accepted) {
            assert_eq!(whisper.get(&slot), Some(&value), "{slot:?} of {:?}", self.senders[slot.0]);
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn seeds() {
    use Fault::*;

    for seed in reduced_seed_range() {
        let rng = &mut Rng::with_seed(seed);
        let route = rng
            .choice([Route::Broker, Route::Broker, Route::Broker, Route::Hub, Route::Direct])
            .unwrap();
        let rate = rng.choice([0, 5, 300]).unwrap();
        eprintln!("PACKETBOAT_SEED={seed}: {route:?} at {rate} per second");

        run_in_virtual_time(seed, async {
            let mut run = Run::start(route, rate, (0..200).map(|_| Sender::draw(rng)).collect()).await;
            run.mesh.broker.lock().behaviour.has_priorities = rng.bool();

            for _ in 0..rng.u8(1..5) {
                let faults = [
                    Cut,
                    Cut,
                    ConsumerStalls,
                    ConsumerCrashes,
                    Purge,
                    SiteCrashes,
                    GraphiteCrashes,
                    GraphiteUnreachable,
                ];
                let (fault, seconds) = (rng.choice(faults).unwrap(), rng.u32(3..90));
                eprintln!("{fault:?} for {seconds} s at {} s", run.mesh.second());

                run.inject(fault, seconds).await;
                run.run_for_seconds(rng.u32(..40)).await;
            }
            run.settle().await;
            run.assert_whisper_is_exact();
        });
    }
}

/// The duplicates in a healthy mesh and after a cut, if `senders` keep reporting at this `interval`.
async fn count_duplicates(interval: u32, cut_seconds: u32) -> usize {
    let collectd = |phase| Sender {
        slot_seconds: interval.into(),
        rewrites_slot: false,
        clock_speed: 1,
        interval,
        phase,
        stops_at: u32::MAX,
    };
    let mut run = Run::start(Route::Broker, 0, (0..500).map(collectd).collect()).await;
    if cut_seconds > 0 {
        run.inject(Fault::Cut, cut_seconds).await;
    }
    run.run_for_seconds(300).await;

    let mut lines = run.mesh.graphite.with_ledger(GraphiteReadLedger::total_lines);
    let all_lines = lines.len();
    lines.sort_unstable();
    lines.dedup();
    all_lines - lines.len()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn collectd_gets_hardly_any_duplicates() {
    for (interval, cut_seconds) in [(1, 0), (10, 0), (60, 0), (10, 120)] {
        run_in_virtual_time(0, async {
            let backlog_lines = 500 * cut_seconds / interval;
            let duplicates = count_duplicates(interval, cut_seconds).await;
            assert!(
                duplicates <= backlog_lines as usize / 100,
                "{duplicates} at an interval of {interval} s"
            );
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_correction_ends_although_the_senders_go_on() {
    run_in_virtual_time(0, async {
        let rng = &mut Rng::with_seed(0);
        let draw_sender = |_| Sender {
            interval: rng.u32(1..70),
            stops_at: u32::MAX,
            ..Sender::draw(rng)
        };
        let mut run = Run::start(Route::Broker, 0, (0..500).map(draw_sender).collect()).await;
        run.inject(Fault::Cut, 100).await;

        let mut is_correcting = Vec::new();
        // The slowest to end is an import whose clock takes a quarter of an hour for a day.
        for _ in 0..250 {
            run.run_for_seconds(5).await;
            is_correcting.push(run.mesh.nodes["s0"].spool.report().await.unwrap().links[0].is_correcting);
        }
        is_correcting.dedup();
        assert!(is_correcting.ends_with(&[true, false]) && is_correcting.len() <= 3, "{is_correcting:?}");
    });
}
