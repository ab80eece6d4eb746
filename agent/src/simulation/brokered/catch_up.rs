//! Scenarios in which a recovery could overflow Graphite, which has a bounded cache and a slow disk here (I36).

use fastrand::Rng;

use super::deployment::{CONSUMERS, DeploymentSettings, SITES, SMALL_SPOOL_BYTES, SimulatedDeployment};
use super::situations::settings_with_acks;
use crate::simulation::bounded_cache::BoundedCache;
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

const GRAPHITE_WEB: &str = "graphite_web: 'http://graphite'";
/// At a lower rate, the floor would apply instead of the usual rate.
const SITE_RATE: usize = 1100;
/// Each seed simulates millions of lines.
const SEED_COST: usize = 10;

#[derive(Debug, Clone, Copy)]
enum Disruption {
    WanCut,
    ConsumerOutage,
    GraphiteUnreachable,
    GraphiteKill,
    ConsumerCrash,
}

impl Disruption {
    const ALL: [Self; 5] = [
        Self::WanCut,
        Self::ConsumerOutage,
        Self::GraphiteUnreachable,
        Self::GraphiteKill,
        Self::ConsumerCrash,
    ];

    async fn run(self, mesh: &mut SimulatedDeployment, seconds: u32) {
        match self {
            Self::WanCut => disconnect_sites(mesh),
            Self::ConsumerOutage => {
                for consumer in CONSUMERS {
                    mesh.stop_node(consumer).await;
                }
            }
            Self::GraphiteUnreachable => mesh
                .graphite
                .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * seconds),
            Self::GraphiteKill => mesh.graphite.inject_fault(InjectedFaultKind::Kill, SECOND),
            Self::ConsumerCrash => {
                mesh.kill_node(CONSUMERS[0]).await;
                mesh.start_nodes().await;
            }
        }

        mesh.run_for_seconds(seconds).await;
        mesh.broker().restore_connectivity();
        mesh.start_nodes().await;
    }
}

fn disconnect_sites(mesh: &SimulatedDeployment) {
    for site in SITES {
        mesh.broker().disconnect_node(site);
    }
}

fn settings(consumer_keys: &'static str) -> DeploymentSettings {
    DeploymentSettings {
        site_rate: SITE_RATE,
        graphite_rate: 1_000_000,
        consumer_keys,
        ..settings_with_acks()
    }
}

/// Starts a deployment whose cache is normally `percent_full`, and runs it until carbon has reported twice.
async fn start(settings: DeploymentSettings, pass_seconds: u32, percent_full: usize) -> SimulatedDeployment {
    let cache = BoundedCache::new(settings.site_rate * SITES.len(), SECOND * pass_seconds, percent_full);
    let mut mesh = SimulatedDeployment::start(settings).await;
    mesh.graphite.set_bounded_cache(cache);
    mesh.run_for_seconds(130).await;
    mesh
}

fn with_cache<T>(mesh: &SimulatedDeployment, read: impl FnOnce(&BoundedCache) -> T) -> T {
    mesh.graphite
        .with_ledger(|ledger| read(ledger.bounded_cache.as_ref().unwrap()))
}

/// Checks that the recovery ends within `seconds` beside the usual traffic, without an overflow or a loss.
async fn verify_recovery(mesh: &mut SimulatedDeployment, seconds: u32) {
    mesh.wait_for_watermarks(seconds).await;
    assert!(mesh.wait_for_replays(seconds).await, "{:?}", mesh.restarts());
    mesh.drain_and_verify(60).await;

    eprintln!("the cache was at most {} % full", with_cache(mesh, BoundedCache::peak_percent));
    assert_eq!((with_cache(mesh, |cache| cache.dropped_points), mesh.lost_in_graphite()), (0, 0));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn no_seed_overflows_a_cache_that_is_normally_under_45_percent_full() {
    for seed in reduced_seed_range().step_by(SEED_COST) {
        eprintln!("PACKETBOAT_SEED={seed}");
        run_in_virtual_time(seed, async {
            let rng = &mut Rng::with_seed(seed);
            let mut settings = settings(rng.choice(["", GRAPHITE_WEB]).unwrap());
            settings.broker.has_priorities = rng.bool();
            let mesh = &mut start(settings, rng.u32(40..120), rng.choice([10, 30, 44]).unwrap()).await;

            for _ in 0..rng.u8(1..3) {
                rng.choice(Disruption::ALL).unwrap().run(mesh, rng.u32(20..120)).await;
                mesh.run_for_seconds(rng.u32(..60)).await;
            }
            verify_recovery(mesh, 3000).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn fresh_metrics_are_on_time_within_a_minute_after_an_outage_of_the_consumers_or_graphite() {
    for (seed, disruption, consumer_keys) in [
        (0, Disruption::ConsumerOutage, GRAPHITE_WEB),
        (0, Disruption::GraphiteUnreachable, ""),
        (1, Disruption::GraphiteUnreachable, ""),
        (2, Disruption::GraphiteUnreachable, ""),
    ] {
        run_in_virtual_time(seed, async {
            let mut settings = settings(consumer_keys);
            settings.broker.has_priorities = false;
            let mesh = &mut start(settings, 60, 40).await;

            disruption.run(mesh, 240).await;
            mesh.run_for_seconds(60).await;
            let recovered_at = mesh.now();
            for _ in 0..120 {
                mesh.run_for_seconds(1).await;
                let lag = mesh.delivery_lag(recovered_at);
                assert!(lag < SECOND * 5, "{disruption:?} with seed {seed}: {lag:?}");
            }
            verify_recovery(mesh, 1500).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn with_broker_acks_a_site_keeps_its_backlog_and_the_consumers_pace_what_has_piled_up() {
    run_in_virtual_time(0, async {
        let mut settings =
            DeploymentSettings { has_acks: false, can_query_competitors: true, ..settings("") };
        settings.broker.has_priorities = false;
        let mesh = &mut start(settings, 60, 40).await;

        Disruption::WanCut.run(mesh, 120).await;
        for _ in 0..150 {
            mesh.run_for_seconds(1).await;
            assert!(mesh.broker().queued_lines() < 10 * SITE_RATE);
        }

        Disruption::ConsumerOutage.run(mesh, 120).await;
        mesh.wait_for_watermarks(200).await;
        mesh.drain_and_verify(200).await;
        assert_eq!(with_cache(mesh, |cache| cache.dropped_points), 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_half_full_cache_is_replayed_without_an_overflow() {
    for consumer_keys in ["", GRAPHITE_WEB] {
        run_in_virtual_time(0, async {
            let settings = DeploymentSettings { site_rate: 2000, ..settings(consumer_keys) };
            let mesh = &mut start(settings, 100, 53).await;
            Disruption::GraphiteKill.run(mesh, 2).await;
            assert!(mesh.lost_in_graphite() > 0);
            verify_recovery(mesh, 900).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn with_graphite_web_a_cache_with_room_is_used() {
    run_in_virtual_time(0, async {
        let mesh = &mut start(settings(GRAPHITE_WEB), 10, 1).await;
        Disruption::WanCut.run(mesh, 600).await;
        verify_recovery(mesh, 240).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_reported_overflow_is_replayed_once_the_cache_has_room() {
    run_in_virtual_time(0, async {
        let mesh = &mut start(settings(GRAPHITE_WEB), 60, 30).await;
        mesh.accept_lines(0, 200_000).await;
        mesh.run_for_seconds(30).await;
        assert!(mesh.lost_in_graphite() > 0);

        mesh.run_for_seconds(150).await;
        assert!(mesh.wait_for_replays(1500).await);
        assert_eq!((mesh.lost_in_graphite(), mesh.restarts().len()), (0, CONSUMERS.len()));
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_link_that_is_mostly_down_catches_up() {
    for (up_seconds, down_seconds, periods) in [(5, 55, 20), (30, 690, 6)] {
        run_in_virtual_time(0, async {
            let mesh = &mut start(settings(""), 60, 40).await;
            let mut backlogs = Vec::new();
            for _ in 0..periods {
                Disruption::WanCut.run(mesh, down_seconds).await;
                mesh.run_for_seconds(up_seconds).await;
                backlogs.push(
                    mesh.link_reports()
                        .await
                        .iter()
                        .map(|link| link.backlog.lines)
                        .sum::<i64>(),
                );
            }

            assert!(backlogs[periods - 1] < backlogs[1], "{backlogs:?}");
            assert_eq!(with_cache(mesh, |cache| cache.dropped_points), 0);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_nearly_full_spool_blocks_no_producer_during_its_catch_up() {
    run_in_virtual_time(0, async {
        let settings = DeploymentSettings {
            spool_bytes: SMALL_SPOOL_BYTES,
            site_rate: 100,
            ..settings("")
        };
        let mesh = &mut SimulatedDeployment::start(settings).await;
        Disruption::WanCut.run(mesh, 200).await;
        mesh.settings.site_rate = 2000;
        mesh.run_for_seconds(20).await;

        let accepted_before = mesh.accepted_lines();
        mesh.run_for_seconds(30).await;
        assert_eq!(mesh.accepted_lines() - accepted_before, 30 * 2000 * SITES.len());
        mesh.drain_and_verify(120).await;
    });
}
