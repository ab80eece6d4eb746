//! Simulates aggregates at both sites of the reference deployment. Kills, downtime, backpressure, reloads, outages, resends
//! and replays must not change a result (I33).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use fastrand::Rng;
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use spool::DEFAULT_QUEUE;
use status::NodeStatus;
use status::sites::SiteWatermarkStatus;

use super::DeploymentEvent;
use super::deployment::{CONSUMERS, DeploymentSettings, SITES, SMALL_SPOOL_BYTES, SimulatedDeployment};
use super::situations::settings_with_acks;
use crate::simulation::graphite::RESULT_PREFIX;
use crate::simulation::{reduced_seed_range, run_in_virtual_time};

const WAIT_SECONDS: i64 = 15;
/// The first point of each bucket has this value, so that all results have the same length.
const FIRST_VALUE: u32 = 1_000_000;

/// A sender creates one point per second, and sends this many per second while it has buffered points.
const CATCH_UP_RATE: usize = 4;

/// The events besides the kill of a site.
const EVENTS: [DeploymentEvent; 7] = [
    DeploymentEvent::Outage,
    DeploymentEvent::Outage,
    DeploymentEvent::Reload,
    DeploymentEvent::BrokerWipe,
    DeploymentEvent::LostReplies,
    DeploymentEvent::GraphiteKill,
    DeploymentEvent::Repair,
];

struct AggregatingSites {
    mesh: SimulatedDeployment,
    interval_seconds: i64,
    /// The sum of all points, by site and bucket start.
    expected_sums: BTreeMap<(usize, i64), u32>,
    /// The timestamp and value of each point that the sender at each site has not sent yet.
    buffers: [VecDeque<(i64, u32)>; SITES.len()],
    rng: Rng,
}

fn result_line((&(site, start), sum): (&(usize, i64), &u32)) -> String {
    format!("{RESULT_PREFIX}{site} {sum} {start}\n")
}

impl AggregatingSites {
    async fn start(seed: u64, interval_seconds: i64) -> Self {
        let aggregates = format!(
            "{{ match: 'in.*', every: {interval_seconds}s, wait: {WAIT_SECONDS}s, outputs: {{ sum: {RESULT_PREFIX}$1 }}, keep_inputs: false }}"
        );
        let mesh = SimulatedDeployment::start(DeploymentSettings {
            aggregates,
            site_rate: 0,
            spool_bytes: SMALL_SPOOL_BYTES,
            ..settings_with_acks()
        })
        .await;

        Self {
            mesh,
            interval_seconds,
            expected_sums: BTreeMap::new(),
            buffers: Default::default(),
            rng: Rng::with_seed(seed),
        }
    }

    /// Creates a point at each site, with a timestamp that is within the wait.
    fn create_points(&mut self) {
        for site in 0..SITES.len() {
            let timestamp = self.mesh.now().seconds() + self.rng.i64(-WAIT_SECONDS + 3..5);
            let start = timestamp - timestamp % self.interval_seconds;
            let is_first = !self.expected_sums.contains_key(&(site, start));
            let value = if is_first { FIRST_VALUE } else { self.rng.u32(1..1000) };

            *self.expected_sums.entry((site, start)).or_default() += value;
            self.buffers[site].push_back((timestamp, value));
        }
    }

    /// Sends some buffered points unless the spool is full, and waits for their acknowledgements.
    async fn send_points(&mut self, site: usize) {
        let intake = &self.mesh.node(SITES[site]).running.context.intake;
        for _ in 0..CATCH_UP_RATE {
            if intake.full_queues().are_all_full() {
                return;
            }
            let Some((timestamp, value)) = self.buffers[site].pop_front() else {
                return;
            };

            let mut lines = ValidatedLines::default();
            let line = format!("in.{site} {value} {timestamp}\n");
            line::validate_lines(line.as_bytes(), self.mesh.now().seconds(), &mut lines);
            let from = LineSenderIdentity { input: InputKind::Stomp, peer: "producer".into() };
            let commit = intake
                .accept_without_backpressure(&from, DEFAULT_QUEUE, &mut lines)
                .await;
            drop(intake.pause_and_flush().await);
            commit.expedite_and_wait().await.unwrap();
        }
    }

    /// Fills the spool of a site that is cut off, and repairs the link later.
    async fn apply_backpressure(&mut self, site: usize) {
        self.mesh.broker().disconnect_node(SITES[site]);
        self.run_with_traffic(5).await;
        self.mesh.accept_lines(site, 100_000).await;

        let seconds = self.rng.u32(30..150);
        self.run_with_traffic(seconds).await;
        assert!(self.buffers[site].len() >= seconds as usize, "the sender was blocked");

        self.mesh.broker().restore_connectivity();
        self.run_with_traffic(120).await;
    }

    /// Kills a site in the middle of a step of its writer, and restarts it later.
    async fn kill_and_restart(&mut self, site: usize) {
        self.mesh.run_for_seconds(1).await;
        let task_switches = async {
            for _ in 0..self.rng.u8(..16) {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = task_switches => {}
            result = self.mesh.node(SITES[site]).bucket_writer.step() => result.unwrap(),
        }
        self.mesh.kill_node(SITES[site]).await;

        let other_site = 1 - site;
        for _ in 0..self.rng.u32(..120) >> self.rng.u8(..4) {
            self.create_points();
            self.run_site(other_site).await;
            self.mesh.run_for_seconds(1).await;
        }
        self.mesh.start_nodes().await;
    }

    async fn run_with_traffic(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.create_points();
            self.run_for_one_second().await;
        }
    }

    async fn run_for_one_second(&mut self) {
        for site in 0..SITES.len() {
            self.run_site(site).await;
        }
        self.mesh.run_for_seconds(1).await;
    }

    async fn run_site(&mut self, site: usize) {
        self.send_points(site).await;
        self.mesh.node(SITES[site]).bucket_writer.step().await.unwrap();
    }

    fn delivered_results(&self) -> BTreeSet<String> {
        self.mesh.graphite.with_ledger(|ledger| ledger.results.clone())
    }

    /// Checks that Graphite gets each expected result, and never another value.
    async fn finish(mut self) {
        let expected: BTreeSet<_> = self.expected_sums.iter().map(result_line).collect();
        for _ in 0..600 {
            self.run_for_one_second().await;
            if self.delivered_results().is_superset(&expected) {
                break;
            }
        }
        assert_eq!(self.delivered_results(), expected);
        self.mesh.drain_and_verify(600).await;
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn faults_change_no_result() {
    for seed in reduced_seed_range() {
        eprintln!("PACKETBOAT_SEED={seed}");
        run_in_virtual_time(seed, async {
            let interval_seconds = if seed % 2 == 0 { 10 } else { 120 };
            let mut sites = AggregatingSites::start(seed, interval_seconds).await;
            let rng = &mut Rng::with_seed(seed);

            sites.apply_backpressure(rng.usize(..SITES.len())).await;
            for _ in 0..5 {
                rng.choice(EVENTS).unwrap().apply(&mut sites.mesh, rng).await;
                sites.run_with_traffic(rng.u32(1..60)).await;
                sites.kill_and_restart(rng.usize(..SITES.len())).await;
            }

            DeploymentEvent::Repair.apply(&mut sites.mesh, rng).await;
            sites.finish().await;
        });
    }
}

#[test]
fn a_long_interval_neither_looks_like_an_outage_nor_hides_one() {
    run_in_virtual_time(0, async {
        let mut sites = AggregatingSites::start(0, 3600).await;
        sites.run_with_traffic(60).await;
        sites.mesh.broker().disconnect_node(SITES[0]);
        sites.run_with_traffic(240).await;

        for consumer in CONSUMERS {
            let NodeStatus { watermarks: views, gaps, .. } = sites.mesh.node(consumer).status().await;
            let states: Vec<_> = views.iter().map(|view| (&*view.origin, view.state)).collect();
            assert_eq!(
                states,
                [("asia", SiteWatermarkStatus::Current), ("us", SiteWatermarkStatus::Stalled)]
            );
            for view in &views {
                assert!(sites.mesh.now().since(view.until_ms.unwrap()).as_secs() < 300, "{view:?}");
            }
            assert!(gaps.iter().all(|gap| gap.origin == SITES[0]));
        }
    });
}

#[test]
fn the_range_of_a_lost_spool_includes_its_open_buckets() {
    run_in_virtual_time(0, async {
        let mut sites = AggregatingSites::start(0, 3600).await;
        let first_point_at = sites.mesh.now();
        sites.run_with_traffic(300).await;

        sites.mesh.kill_node(SITES[0]).await;
        sites.mesh.wipe_node(SITES[0]);
        sites.mesh.start_nodes().await;
        let tracker = &sites.mesh.node(SITES[0]).delivery.watermarks;
        tracker.set_spool_created_at(Some(sites.mesh.now()));
        sites.run_with_traffic(120).await;

        let ranges = sites.mesh.unverified_ranges();
        assert!(ranges.iter().any(|range| range.first_ms <= first_point_at), "{ranges:?}");
    });
}
