//! Simulates aggregates at both sites of the reference deployment. Kills, reloads, outages, resends and replays must not
//! change a result (I33), and "complete until" must not pass a missing one (I30).

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use spool::DEFAULT_QUEUE;

use super::DeploymentEvent;
use super::deployment::{DeploymentSettings, SITES, SimulatedDeployment};
use super::situations::settings_with_acks;
use crate::delivery::watermark::SiteWatermarkStatus;
use crate::simulation::graphite::RESULT_PREFIX;
use crate::simulation::{reduced_seed_range, run_in_virtual_time};

const WAIT_SECONDS: i64 = 15;
/// The first point of each bucket has this value, so that all results have the same length.
const FIRST_VALUE: u32 = 1_000_000;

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
    /// The sum of the acknowledged points that were on time, by site and bucket start.
    expected_sums: BTreeMap<(usize, i64), u32>,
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
            ..settings_with_acks()
        })
        .await;

        Self {
            mesh,
            interval_seconds,
            expected_sums: BTreeMap::new(),
            rng: Rng::with_seed(seed),
        }
    }

    /// Sends a point that may be early or late, and waits for its acknowledgement.
    async fn send_point(&mut self, site: usize) {
        let now = self.mesh.now().seconds();
        let timestamp = now + self.rng.i64(-30..5);
        let start = timestamp - timestamp % self.interval_seconds;
        let is_first = !self.expected_sums.contains_key(&(site, start));
        let value = if is_first { FIRST_VALUE } else { self.rng.u32(1..1000) };

        let mut lines = ValidatedLines::default();
        line::validate_lines(format!("in.{site} {value} {timestamp}\n").as_bytes(), now, &mut lines);
        let from = LineSenderIdentity { input: InputKind::Stomp, peer: "producer".into() };
        let intake = &self.mesh.node(SITES[site]).running.context.intake;
        let commit = intake
            .accept_with_backpressure(&from, DEFAULT_QUEUE, &mut lines)
            .await;
        drop(intake.pause_and_flush().await);
        commit.expedite_and_wait().await.unwrap();

        if now < start + self.interval_seconds + WAIT_SECONDS {
            *self.expected_sums.entry((site, start)).or_default() += value;
        }
    }

    /// Kills a site in the middle of a step of its writer, and restarts it later.
    async fn kill_and_restart(&mut self, site: usize) {
        // The writer hangs first, so that it has overdue buckets.
        self.pass_time().await;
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

        self.pass_time().await;
        self.mesh.start_nodes().await;
    }

    /// Lets some time pass in which no writer runs.
    async fn pass_time(&mut self) {
        self.mesh
            .run_for_seconds(self.rng.u32(..60) >> self.rng.u8(..4))
            .await;
        self.check_watermarks();
    }

    async fn run_with_traffic(&mut self, seconds: u32) {
        for _ in 0..seconds {
            for site in 0..SITES.len() {
                self.send_point(site).await;
            }
            self.run_for_one_second().await;
        }
    }

    async fn run_for_one_second(&mut self) {
        for site in SITES {
            self.mesh.node(site).bucket_writer.step().await.unwrap();
        }
        self.mesh.run_for_seconds(1).await;
        self.check_watermarks();
    }

    fn delivered_results(&self) -> BTreeSet<String> {
        self.mesh.graphite.with_ledger(|ledger| ledger.results.clone())
    }

    fn check_watermarks(&self) {
        let delivered = self.delivered_results();
        for view in self
            .mesh
            .consumer_trackers()
            .flat_map(|tracker| tracker.views(self.mesh.now()))
        {
            let Some(until) = view.until_ms else { continue };
            let site = SITES.iter().position(|site| *site == view.origin).unwrap();
            for result in self
                .expected_sums
                .range((site, 0)..(site, until.seconds()))
                .map(result_line)
            {
                assert!(delivered.contains(&result), "{view:?} has passed {result}: {delivered:?}");
            }
        }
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
fn faults_change_no_result() {
    for seed in reduced_seed_range() {
        eprintln!("PACKETBOAT_SEED={seed}");
        run_in_virtual_time(seed, async {
            let interval_seconds = if seed % 2 == 0 { 10 } else { 120 };
            let mut sites = AggregatingSites::start(seed, interval_seconds).await;
            let rng = &mut Rng::with_seed(seed);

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

        for tracker in sites.mesh.consumer_trackers() {
            let views = tracker.views(sites.mesh.now());
            let states: Vec<_> = views
                .iter()
                .map(|view| (&*view.origin, view.state, view.aggregation_seconds))
                .collect();
            assert_eq!(
                states,
                [("asia", SiteWatermarkStatus::Current, 3615), ("us", SiteWatermarkStatus::Stalled, 3615)]
            );
            assert!(tracker.gaps().iter().all(|gap| gap.origin == SITES[0]));
        }
    });
}
